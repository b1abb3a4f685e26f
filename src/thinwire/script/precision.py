"""Warns of a regression whose loss falls by orders of magnitude, and of any loss that rises.

Local steps leave some noise in the model. Usually the data's own noise hides it, but not in a
noise-free regression; see the SIREN and the PINN of bench/results/jobs.md.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Any

from thinwire.algorithm.default_method.loss_rise import LossRise
from thinwire.base.warning import log_warning

FIRST_STEPS = 4
"""The number of steps over which the initial loss is averaged."""
WINDOW = 32
"""The number of steps over which each later loss is averaged."""
DEEP_FALL = 100.0
CROSS_ENTROPY = re.compile(r"NllLoss|LogSoftmax|Cross_?Entropy|Fused(Linear|Loss)", re.IGNORECASE)
"""Matches autograd's names for cross-entropy operations, including those fused with a layer."""
SEARCHED_PASSES = 16
"""The number of initial backward passes whose losses are searched for a cross-entropy."""
MAX_NODES = 32
"""The maximum number of autograd nodes that are searched for one, from the loss on."""


def ends_in_cross_entropy(losses: Any) -> bool:
    """Returns whether one of the last operations before these losses is a cross-entropy."""
    roots = losses if isinstance(losses, (list, tuple)) else (losses,)
    nodes = deque(getattr(loss, "grad_fn", None) for loss in roots)
    for _ in range(MAX_NODES):
        node = nodes.popleft() if nodes else None
        if node is None:
            continue
        if CROSS_ENTROPY.search(node.name()):
            return True
        nodes.extend(parent for parent, _ in node.next_functions if parent is not None)
    return False


class LossFall:
    """Tracks the training loss, and warns once it has fallen by a factor of `DEEP_FALL`.

    Attributes:
        is_over: whether the warning has been logged or ruled out.
    """

    def __init__(self) -> None:
        self.is_over = False
        self._first: float | None = None
        self._sum = 0.0
        self._steps = 0
        self._passes = 0

    def look_at(self, losses: Any) -> None:
        """Inspects the losses of a backward pass, and rules out the warning for a cross-entropy."""
        self._passes += 1
        if self._first is None and not self.is_over and self._passes <= SEARCHED_PASSES:
            # A classifier's training loss falls that far by memorizing, which needs no precision.
            self.is_over = ends_in_cross_entropy(losses)

    def step_ends(self, total: float, steps: int) -> None:
        """Warns at most once of a deep fall. `total` is the summed loss of all `steps` steps."""
        count = steps - self._steps
        if self.is_over or count < (FIRST_STEPS if self._first is None else WINDOW):
            return
        mean = (total - self._sum) / count
        self._sum = total
        self._steps = steps
        if self._first is None:
            self._first = mean
        if mean <= 0:  # A loss that can be negative does not measure the distance from an optimum.
            self.is_over = True
        elif DEEP_FALL * mean <= self._first:
            self.is_over = True
            log_warning(
                "precise-regression",
                "the training loss has fallen from %.3g to %.3g. If its last digits matter, as in "
                "a regression without noise, compare with one machine alone: local steps can end "
                "at many times that machine's loss", self._first, mean,
            )  # fmt: skip


class LossWatch:
    """Warns of a deep fall and of a rise in the training loss, at most once each."""

    def __init__(self) -> None:
        self._fall = LossFall()
        self._rise = LossRise()
        self._total = 0.0
        self._steps = 0

    @property
    def is_over(self) -> bool:
        """Whether both checks have finished, so that no further losses are needed."""
        return self._fall.is_over and self._rise.is_found

    def training_begins(self) -> None:
        """Forgets the first and the best loss, since a new optimizer may train another model."""
        if not self._rise.is_found:
            self._rise = LossRise(total=self._total, steps=self._steps)

    def look_at(self, losses: Any) -> None:
        """Inspects the losses of a backward pass, to find out which kind of loss they are."""
        self._fall.look_at(losses)

    def step_ends(self, total: float, steps: int) -> None:
        """Runs both checks. `total` is the summed loss of all `steps` steps so far."""
        self._total = total
        self._steps = steps
        self._fall.step_ends(total, steps)
        if self._rise.is_found:
            return
        self._rise = rise = self._rise.after(total, steps)
        if rise.is_found:
            log_warning(
                "rising-loss",
                "after %d steps the training loss stays near %.3g, though it began at %.3g and "
                "its best was %.3g. Unless it also rises on one machine, resume from an earlier "
                "checkpoint with a lower learning rate, or start again with --H 8, which waits "
                "for the link", steps, rise.latest, rise.first, rise.best,
            )  # fmt: skip
