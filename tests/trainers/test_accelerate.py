"""`tw.attach` in an Accelerate loop: only updates cross, and a run goes on in the same bits."""

from __future__ import annotations

import importlib.util
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from tests.trainers.two_ranks import run
from thinwire.trainers import accelerate

PROGRAM = "accelerate_program.py"
pytestmark = [
    pytest.mark.network,
    pytest.mark.xdist_group("trainers"),
    pytest.mark.skipif(importlib.util.find_spec("accelerate") is None, reason="no accelerate"),
]


@pytest.mark.exhaustive
def test_only_updates_cross_and_a_run_goes_on_in_the_same_bits(tmp_path) -> None:
    (tmp_path / "again").mkdir()
    ranks, crossed = run(PROGRAM, tmp_path, 12)
    assert torch.equal(ranks[0]["model"], ranks[1]["model"])
    assert ranks[0]["rounds"] == 4
    assert ranks[0]["loss"] < 2
    sent, gradients = sum(rank["sent"] for rank in ranks), 4 * len(ranks[0]["model"])
    if crossed is not None:
        # The wrapper sends the model once, where it is made; the rest is what torch's store says.
        assert sent < crossed < sent + 3 * gradients, (sent, crossed, gradients)
    again, _ = run(PROGRAM, tmp_path / "again", 12, str(tmp_path))
    assert torch.equal(again[0]["model"], ranks[0]["model"])


@pytest.mark.exhaustive
def test_an_accelerator_that_gives_each_rank_all_data_is_refused(monkeypatch) -> None:
    model = torch.nn.Linear(2, 1)
    alone = SimpleNamespace(num_processes=1, _dataloaders=[[]])
    monkeypatch.setattr("thinwire.trainers.attach.accelerator_of", lambda _: (alone, 0))
    monkeypatch.setattr(accelerate, "global_place", lambda: (0, 2))
    with pytest.raises(tw.ConfigError, match=r"2 ranks train together.*use_cpu=True"):
        tw.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
