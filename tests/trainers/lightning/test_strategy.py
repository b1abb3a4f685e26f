"""Lightning with thinwire's strategy: one model, no hidden gradients, checkpoints that hold all."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.trainers.two_ranks import example, run

PROGRAM = "lightning_program.py"
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.xdist_group("trainers"),
    pytest.mark.skipif(importlib.util.find_spec("lightning") is None, reason="no lightning"),
]


def test_only_updates_cross_and_a_run_goes_on_in_the_same_bits(tmp_path) -> None:
    (tmp_path / "again").mkdir()
    ranks, crossed = run(PROGRAM, tmp_path, 12)
    assert torch.equal(ranks[0]["model"], ranks[1]["model"])
    assert ranks[0]["judged"] == ranks[1]["judged"]
    assert ranks[0]["losses"][-1] < 0.8 * ranks[0]["losses"][0]
    sent, gradients = sum(rank["sent"] for rank in ranks), 4 * len(ranks[0]["model"])
    if crossed is not None:
        assert sent < crossed < sent + 3 * gradients, (sent, crossed, gradients)
    again, _ = run(PROGRAM, tmp_path / "again", 12, str(tmp_path / "step=4.ckpt"))
    assert torch.equal(again[0]["model"], ranks[0]["model"])
    assert again[1]["losses"] == ranks[1]["losses"][4:]


def test_the_example_learns(tmp_path) -> None:
    said = example(tmp_path, "lightning_trainer.py", ranks=2)
    assert float(said.split("accuracy ")[1].split()[0]) > 0.9
    assert "56 rounds" in said


def test_a_trainer_that_torchrun_starts_again_goes_on_from_its_last_checkpoint(tmp_path) -> None:
    # As a file, it would import the folder of these tests in place of Lightning.
    program = "-m", "tests.trainers.lightning_restarts"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    done = subprocess.run(
        [*torchrun, "--nproc-per-node", "2", "--max-restarts", "2", *program, str(tmp_path)],
        capture_output=True, text=True, timeout=600, check=False,
        cwd=Path(__file__).parents[3], env={**os.environ, "OMP_NUM_THREADS": "1"},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:]
    stopped = [torch.load(tmp_path / f"life-0-{rank}.pt") for rank in range(2)]
    # Step 18 comes before the fifth round, and after that all see the signal.
    assert stopped == [{"stopped": True, "steps": 21, "rounds": 5}] * 2
    one, other = (torch.load(tmp_path / f"life-2-{rank}.pt") for rank in range(2))
    assert (one["steps"], other["steps"]) == (39, 39)
    assert torch.equal(one["end"], other["end"])
