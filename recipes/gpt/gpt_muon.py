"""Muon for the hidden matrices and AdamW for the rest, as one optimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


class MuonAndAdamW(torch.optim.AdamW):
    """AdamW, except that groups with `"muon": True` step by their orthogonalized momentum.

    Such a step is as long as AdamW's usual one, so both share a learning rate. It differs from
    `torch.optim.Muon` in computing in float32, like all else in the comparison.
    """

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Steps all groups, and clears the gradients of Muon's."""
        for group in (group for group in self.param_groups if group.get("muon")):
            lr, momentum = group["lr"], group["betas"][0]
            for p in group["params"]:
                mean = self.state[p].setdefault("momentum_buffer", torch.zeros_like(p))
                mean.lerp_(p.grad, 1 - momentum)
                p.mul_(1 - lr * group["weight_decay"])
                p.sub_(
                    orthogonal(p.grad.lerp(mean, momentum)), alpha=0.2 * lr * max(p.shape) ** 0.5
                )
                p.grad = None  # AdamW passes over a tensor without a gradient.
        # Once a plain AdamW exists, torch has wrapped its step with the hooks, as it has this one.
        # They would run twice, and a method that counts steps in a hook would halve its H.
        adamw = torch.optim.AdamW.step
        while getattr(adamw, "hooked", False):
            adamw = adamw.__wrapped__
        adamw(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        # AdamW's own expects its moments in the state of every tensor.
        torch.optim.Optimizer.__setstate__(self, state)


def orthogonal(X: Tensor) -> Tensor:
    """Returns the matrix with singular values near 1, by Muon's five Newton-Schulz steps."""
    if len(X) > X.shape[1]:
        return orthogonal(X.T).T
    X = X / X.norm().clamp(min=1e-7)
    for _ in range(5):
        A = X @ X.T
        X = torch.addmm(X, torch.addmm(A, A, A, beta=-4.775, alpha=2.0315), X, beta=3.4445)
    return X
