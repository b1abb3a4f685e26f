"""Overrides an optimizer's learning rates for one step, while its script is behind the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

Rates = Sequence[Any]
"""The learning rate of each parameter group, or None for a group without one."""


class LearningRates:
    """Replaces an optimizer's learning rates before a step, and restores them after it.

    Attributes:
        saved: each parameter group with the script's own rate, while a step has other rates.
        keeps_up: whether the script's own schedule keeps up with the run's.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self.saved: list[tuple[dict[str, Any], Any]] = []
        self.keeps_up = True

    def compare(self, own: Rates, earlier: Rates, later: Rates) -> None:
        """Records whether the script's rates lie between the run's rates in two rounds."""
        self.keeps_up = _lie_between(own, earlier, later)

    def override(self, rates: Rates) -> None:
        """Overrides the learning rates until `restore`."""
        for group, rate in zip(self._optimizer.param_groups, rates, strict=False):
            if rate is not None and (old_rate := group.get("lr")) is not None:
                self.saved.append((group, old_rate))
                group["lr"] = (
                    torch.full_like(old_rate, rate) if isinstance(old_rate, Tensor) else rate
                )

    def restore(self) -> None:
        """Restores the optimizer's own rates, from which a scheduler may compute the next ones."""
        while self.saved:
            group, rate = self.saved.pop()
            group["lr"] = rate


def _lie_between(current: Rates, earlier: Rates, later: Rates) -> bool:
    """Returns whether each current rate lies between the earlier and the later rate, within 1 %.

    Example:
        >>> _lie_between([0.5], [0.6], [0.4]), _lie_between([0.9], [0.6], [0.4])
        (True, False)
    """
    triples = (rates for rates in zip(current, earlier, later, strict=False) if None not in rates)
    return all(0.99 * min(a, b) <= rate <= 1.01 * max(a, b) for rate, a, b in triples)
