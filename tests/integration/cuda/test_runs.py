"""The judge of a run finds each kind of fault. This needs no CUDA build."""

from __future__ import annotations

import pytest

from tests.integration.cuda.runs import faults

END = {"scores": [1.0, 0.4], "model": "a"}
LOG = "INFO thinwire: The global model and a float32 residual are on the GPU; rounds may overlap\n"


@pytest.mark.parametrize(
    ("end", "output", "fault"),
    [
        ({"model": "b"}, LOG, "different models"),
        ({"scores": [1.0, 0.6]}, LOG, "has not halved"),
        ({"scores": [1.0, float("nan")]}, LOG, "has not halved"),
        ({}, "", "rounds have run on []"),
        ({}, LOG + "INFO thinwire: The global model is on the host", "on ['GPU', 'host']"),
        ({}, LOG + "WARNING thinwire: the kernels do not work", "the kernels do not work"),
        ({}, LOG + "loop.py:3: UserWarning: the model was saved", "the model was saved"),
        ({}, LOG + "[rank1]: Traceback (most recent call last):", "Traceback"),
    ],
)
def test_a_fault_is_named(end: dict, output: str, fault: str) -> None:
    (found,) = faults([END, END | end], output, ["GPU"], [])
    assert fault in found


def test_a_good_run_may_give_the_warnings_that_are_expected() -> None:
    assert faults([END, END], LOG + "WARNING thinwire: it rains", ["GPU"], ["rains"]) == []
