"""`position`: a worker's own steps, and those of the rounds that it has missed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw


def trained(steps: int, **settings: Any) -> tw.LocalSGD:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = tw.LocalSGD(model, inner, **{**tw.qsparse_local_sgd(H=4), **settings})
    model(torch.ones(4)).sum().backward()
    for _ in range(steps):
        optimizer.step()
    return optimizer


@pytest.mark.parametrize(
    "settings",
    [{}, {"H": ((0, 1), (2, 3))}, {"late": 2}, {"fragments": 2}, {"H": tw.Timed(600, at_most=3)}],
    ids=str,
)
def test_it_counts_own_steps_across_a_sync_and_a_resume(settings: dict[str, Any]) -> None:
    optimizer = trained(5, **settings)
    optimizer.sync()
    for step in range(5, 10):
        assert optimizer.position == step
        optimizer.step()
    resumed = trained(0, **settings)
    resumed.load_state_dict(optimizer.state_dict())
    assert resumed.position == optimizer.position == 10


@pytest.mark.parametrize(
    ("H", "at_start", "later"), [(4, 8, 11), (((0, 1), (2, 3)), 8, 11), (tw.Timed(600, 3), 0, 12)]
)
def test_a_late_worker_counts_the_rounds_before_it(tmp_path: Path, H, at_start, later) -> None:
    trained(9, H=H, group=tw.Bucket(tmp_path, 0, 1)).leave()
    late = trained(0, H=H, group=tw.Bucket(tmp_path, 0, 1))
    assert late.position == at_start
    for _ in range(3):
        late.step()
    assert late.position == later
