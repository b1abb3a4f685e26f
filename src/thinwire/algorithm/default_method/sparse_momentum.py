"""Lets the momentum of `SparseAdam` keep up, although each worker sees only a part of the data.

`SparseAdam` moves a row, and its momentum m, only in steps that touch the row. One of N workers
touches a rare row N times less often than DDP does, so its progress would wait in m for much of the
run. So each touch counts as N touches:

    m = beta1^N m + (1 - beta1^N) g

The optimizer's own step applies one of the N, and the optimizer's settings stay unchanged.
"""

from __future__ import annotations

import torch


@torch.no_grad()
def advance_momentum(inner: torch.optim.Optimizer, N: int) -> None:
    """Moves the momentum of the rows that the next step touches, as N - 1 such steps would."""
    if N < 2 or not isinstance(inner, torch.optim.SparseAdam):
        return
    for group in inner.param_groups:
        share, sign = 1 - group["betas"][0] ** (N - 1), -1 if group.get("maximize") else 1
        for p in group["params"]:
            momentum = inner.state.get(p, {}).get("exp_avg")
            if momentum is not None and p.grad is not None and p.grad.is_sparse:
                p.grad = grad = p.grad.coalesce()
                rows = tuple(grad.indices())
                momentum[rows] = momentum[rows].lerp_(sign * grad.values(), share)
