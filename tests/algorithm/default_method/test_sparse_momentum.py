"""With N workers, each touch of a sparse row counts as N in its momentum."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw


def momentum_after(touched, beta1, N=0, preset=tw.isoloco, maximize=False):
    """Returns a table's momentum after steps that touch these rows; N=0 trains without rounds."""
    tables = [nn.Embedding(4, 2, sparse=True) for _ in range(max(1, N))]
    inner = [
        torch.optim.SparseAdam(table.parameters(), betas=(beta1, 0.999), maximize=maximize)
        for table in tables
    ]
    seats = (
        tw.LocalSGD(table, own, group=tw.Seat(rank, N), **preset(len(touched)))
        for rank, (table, own) in enumerate(zip(tables, inner, strict=True))
    )
    stepped = tw.LockStep(list(seats)) if N else inner[0]
    for rows in touched:
        for table in tables:
            table.zero_grad()
            table(torch.tensor(rows)).sum().backward()
        stepped.step()
    assert inner[0].param_groups[0]["betas"] == (beta1, 0.999)
    return inner[0].state[tables[0].weight]["exp_avg"]


@pytest.mark.parametrize("maximize", [False, True])
def test_a_touch_counts_once_for_each_worker(maximize) -> None:
    # The optimizer has no state before its first step, so that touches a row of its own.
    touched = [[0], [1, 1, 2], [1], [2]]
    found = momentum_after(touched, 0.9, N=3, maximize=maximize)
    torch.testing.assert_close(found[1:], momentum_after(touched, 0.9**3, maximize=maximize)[1:])


@pytest.mark.parametrize(("N", "preset"), [(1, tw.isoloco), (3, tw.qsparse_local_sgd)])
def test_one_worker_and_other_presets_keep_the_momentum(N, preset) -> None:
    touched = [[0], [1], [1]]
    assert torch.equal(momentum_after(touched, 0.9, N, preset), momentum_after(touched, 0.9))
