"""A trainer resumes on all ranks at the step of the newest checkpoint that any disk holds."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest
import torch

from tests.trainers.two_ranks import run

SAVED_AT = {"huggingface": 6, "lightning": 26, "accelerate": 6}


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("trainers")
@pytest.mark.parametrize("kind", SAVED_AT)
def test_all_ranks_continue_at_the_step_and_rate_of_the_newest(kind: str, tmp_path: Path) -> None:
    if importlib.util.find_spec(kind.replace("huggingface", "transformers")) is None:
        pytest.skip(f"no {kind}")
    ranks, _ = run("lost_disks.py", tmp_path, kind)
    for rank in ranks if kind == "lightning" else ():
        assert "the run would start from the beginning. Nothing was deleted" in rank.pop("afresh")
    whole = ranks[0]["never stopped"]
    rates = {step: rate for step, rate in whole["rates"].items() if step >= SAVED_AT[kind]}
    for story in ranks[0].keys() - {"never stopped"}:
        first, second = (rank[story] for rank in ranks)
        assert first["rates"] == second["rates"] == rates, story
        assert first["rounds"] == second["rounds"] == whole["rounds"], story
        assert torch.equal(first["end"], second["end"]), story
        # Accelerate's program loads only where it finds a whole checkpoint.
        exact = story in ("calm", "swapped") and kind != "accelerate"
        assert torch.equal(first["end"], whole["end"]) == exact, story
        assert (first["end"] - whole["end"]).norm() < 0.5 * whole["end"].norm(), story
