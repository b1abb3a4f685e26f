"""Ranks that hold one replica together are one worker of a hub, as a rank that holds it alone."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import torch

from tests.helpers import forked
from tests.hub import hub_site_program as program
from tests.hub.live_hub import live

pytestmark = pytest.mark.network


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["fsdp", "copies"])
def test_a_site_is_one_worker_and_ends_in_the_bits_of_one_rank(kind: str, tmp_path: Path) -> None:
    with live(tmp_path / "alone", model=program.net()) as hub:
        model = program.net(seed=1)

        def whole() -> torch.Tensor:
            return torch.cat(
                [p.detach().flatten() for p in (*model.parameters(), *model.buffers())]
            )

        alone = program.lives(hub.address, model, whole)
    command = [*forked.torchrun(2), program.__file__]
    with live(tmp_path / "site", model=program.net()) as hub:
        done = subprocess.run(
            [*command, hub.address, kind, str(tmp_path)],
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            capture_output=True, text=True, timeout=200, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr[-4000:]
        assert len(hub.state.members) == 1
    ranks = [torch.load(tmp_path / f"rank{rank}.pt", weights_only=True) for rank in range(2)]
    for rank in ranks:
        assert rank["round"] == alone["round"] > 5
        assert torch.equal(rank["held"], alone["held"])
    assert [rank["sent"] for rank in ranks] == [alone["sent"], 0]
