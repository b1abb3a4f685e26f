"""A run that ended before it could learn is told what to change, and no other is."""

from __future__ import annotations

import re

import pytest
import torch

import thinwire as tw
from thinwire.local_steps.worker.summary import ENTRIES, sampled, too_much_unsent

START, END = torch.zeros(4), torch.tensor([0.0, 3.0, 0.0, 4.0])


def test_a_small_residual_is_as_it_should_be() -> None:
    for left in (0.0, 2.5):
        residual = torch.tensor([left, 0.0, 0.0, 0.0])
        assert too_much_unsent(START, END, residual, tw.TopK(density=0.01), 5) is None
    assert too_much_unsent(START, START, START, tw.TopK(density=0.01), 5) is None
    assert too_much_unsent(START, START, END, tw.TopK(density=0.01), 0) is None


@pytest.mark.parametrize(
    ("C", "way_out"),
    [
        (tw.TopK(density=0.02) >> tw.Sign(), r"TopK\(density=0.02, thinning=0.75\) in place of"),
        (tw.TopK(k=3), r"TopK\(density=0.01, thinning=0.75\) in place of TopK\(k=3\)"),
        (tw.TopK(density=0.02, thinning=1.0), "more rounds, with fewer local steps"),
        (tw.Sign(), "more rounds, with fewer local steps"),
        (tw.ByTensor({"*": tw.Sign()}), "more rounds, with fewer local steps"),
    ],
    ids=repr,
)
def test_a_large_residual_names_what_to_change(C: tw.Compressor, way_out: str) -> None:
    told = str(too_much_unsent(START, END, 2 * END, C, 5))
    assert "residual (what it has not sent yet) is 2.0 times as large as all that" in told
    assert re.search(way_out, told)
    assert "is more than all that" in str(too_much_unsent(START, START, END, C, 5))


@pytest.mark.parametrize("n", [0, 1, ENTRIES, ENTRIES + 1, 5 * ENTRIES - 1])
def test_samples_are_short_and_of_their_own_memory(n: int) -> None:
    vector = torch.arange(float(n))
    sample = sampled(vector)
    assert min(n, ENTRIES // 2) <= len(sample) <= ENTRIES
    vector.add_(1)
    assert not len(sample) or sample[0] == 0
