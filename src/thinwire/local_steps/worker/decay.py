"""Adds up the weight decay of each tensor's local steps, so that a round can tell it apart."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from thinwire.local_steps.worker.probe import Behaviour


@dataclass
class _Steps:
    """Consecutive steps of one parameter group, in which the same tensors had gradients.

    Args:
        params: those tensors.
        ids: their identities.
        behaviour: of the optimizer.
        shares: for each step, its learning rate times its weight decay.
    """

    params: list[Tensor]
    ids: list[int]
    behaviour: Behaviour
    shares: list[Any] = field(default_factory=list)


class DecaySums:
    """Records one number for each group in a step, and goes through the tensors only when asked."""

    def __init__(self) -> None:
        self._sums: dict[int, Any] = {}
        self._steps: dict[int, _Steps] = {}

    def add_step(self, inner: torch.optim.Optimizer, behaviour: Behaviour, of_all: bool) -> None:
        """Adds the decay of the last step: of parameters with a gradient, or of all."""
        for number, group in enumerate(inner.param_groups) if behaviour.decays else ():
            if group.get("lr") is None or not group.get("weight_decay"):
                continue
            params = [p for p in group["params"] if of_all or p.grad is not None]
            ids = list(map(id, params))
            if number in self._steps and self._steps[number].ids != ids:
                self._add_up(number)
            steps = self._steps.setdefault(number, _Steps(params, ids, behaviour))
            # A rate that is a tensor stays one until the round, since to read it may be a wait.
            steps.shares.append(group["lr"] * group["weight_decay"])

    def sums(self) -> dict[int, Any]:
        """Returns the sum of each tensor by its identity, in a table that the caller may change."""
        for number in list(self._steps):
            self._add_up(number)
        return self._sums

    def _add_up(self, number: int) -> None:
        steps = self._steps.pop(number)
        known: dict[tuple[Any, float], Any] = {}
        for p in steps.params:
            kind = (number, p.dim())
            if kind not in steps.behaviour.decays:
                continue
            # To count a decay that rounding has undone would make the weights grow.
            is_rounded = p.element_size() == 2 and kind in steps.behaviour.rounds_decay
            least = torch.finfo(p.dtype).eps / 2 if is_rounded else 0.0
            total = self._sums.get(id(p), 0.0)
            key = (total, least)
            if key not in known:
                for share in steps.shares:
                    total = total + (share * (share >= least) if is_rounded else share)
                known[key] = total
            self._sums[id(p)] = known[key]
