"""A script that captures CUDA graphs gets one machine's model, or is stopped with the reason."""

from __future__ import annotations

import json

import pytest

from tests.integration.cuda.host import PATIENCE, Host, python
from tests.integration.cuda.runs import SCRIPTS, Run

SYNCHRONOUS = ("--sync", "gradients", "--speed", "1", "--min-bits", "16")


@pytest.mark.parametrize("kind", ["passes", "step", "late step"])
def test_a_captured_graph_trains_on_whole_batches(host: Host, kind: str) -> None:
    run = Run(host, "default", (1, 1), ["graphed.py", kind], SYNCHRONOUS)
    alone = host.start([python(), SCRIPTS / "graphed.py", host.folder, kind], run.cards[0])
    host.finish(alone)
    host.finish(*run.start_all())
    expected, found = (
        json.loads((folder / "weights.json").read_text()) for folder in (host.folder, run.out(0))
    )
    assert found == pytest.approx(expected, abs=1e-4)
    assert "in a CUDA graph" in run.commands[0].output


def test_a_graph_of_a_cut_batch_is_refused(host: Host) -> None:
    options = *SYNCHRONOUS, "--batch", "split"
    run = Run(host, "default", (1, 1), ["graphed.py", "late step"], options)
    first, _ = run.start_all()
    assert first.process.wait(PATIENCE)
    assert "has already been cut to this machine's part" in first.output


def test_local_steps_refuse_a_captured_step(host: Host) -> None:
    run = Run(
        host, "listen", (1, 1), ["graphed.py", "late step"], ("--sync", "updates", "--H", "4")
    )
    first, _ = run.start_all()
    assert first.process.wait(PATIENCE)
    assert "cannot capture an optimizer that takes local steps" in first.output
