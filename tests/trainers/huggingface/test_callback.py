"""Hugging Face's `Trainer` with a callback: only updates cross, and a checkpoint holds all."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.trainers.two_ranks import example, run

PROGRAM = "huggingface_program.py"
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.xdist_group("trainers"),
    pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="no transformers"),
]


@pytest.fixture(scope="module")
def whole(
    tmp_path_factory: pytest.TempPathFactory,
) -> tuple[Path, list[dict[str, Any]], int | None]:
    folder = tmp_path_factory.mktemp("trainer")
    return folder, *run(PROGRAM, folder, 10)


def test_ranks_end_with_one_model_that_has_learned(whole) -> None:
    _, ranks, _ = whole
    assert torch.equal(ranks[0]["model"], ranks[1]["model"])
    losses = [log["loss"] for log in ranks[0]["logs"]]
    assert losses[-1] < losses[0]
    assert ranks[0]["rounds"] == 4


def test_no_gradient_crosses_beside_the_updates(whole) -> None:
    _, ranks, crossed = whole
    if crossed is None:
        pytest.skip("only root has a network of its own here")
    sent, gradients = sum(rank["sent"] for rank in ranks), 4 * len(ranks[0]["model"])
    # The trainer gathers losses, and torch's store is asked for: some hundred kilobytes.
    assert sent < crossed < sent + 2 * gradients, (sent, crossed, gradients)


def test_the_trainers_logs_have_rounds_and_bytes(whole) -> None:
    _, ranks, _ = whole
    logs = ranks[0]["logs"]
    # A round after each third step, and a last one; none for the checkpoint after step 4.
    assert [log["rounds"] for log in logs] == [0, 1, 2, 2, 4]
    assert logs[-1]["sent_megabytes"] > logs[1]["sent_megabytes"] > 0
    assert logs[-1]["link_megabytes"] >= logs[-1]["sent_megabytes"]
    assert "fewer_than_ddp" not in logs[0]
    assert logs[-1]["fewer_than_ddp"] > 0


def test_a_run_goes_on_from_the_trainers_checkpoint_in_the_same_bits(whole, tmp_path) -> None:
    folder, ranks, _ = whole
    again, _ = run(PROGRAM, tmp_path, 10, str(folder / "checkpoint-4"))
    assert torch.equal(again[0]["model"], ranks[0]["model"])
    assert torch.equal(again[1]["model"], ranks[1]["model"])


def test_the_example_runs(tmp_path) -> None:
    told = example(tmp_path, "huggingface_trainer.py")
    assert "'rounds': 15" in told
