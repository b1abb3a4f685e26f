"""Finds the last step of a script's loops, and looks at their variables as seldom as it can."""

from __future__ import annotations

import inspect
from collections.abc import Container
from typing import NamedTuple

from thinwire.script.loops import MAX_ESTIMATE_INTERVAL, Loop, progress_of

MIN_STEPS_OF_EPOCH = 8
"""A loop without a loader counts as an epoch if it has so many steps. A critic's has fewer."""


class Ends(NamedTuple):
    """What ends with a step."""

    epoch: bool = False
    training: bool = False


class LoopPlan:
    """Follows the loops in which one optimizer steps.

    Attributes:
        steps_of_epoch: those of the innermost loop; 0 if it does not count as an epoch.
    """

    def __init__(self) -> None:
        self.steps_of_epoch = 0
        self._steps = 0
        self._next_look = 1
        self._iterations_per_step = 1
        self._knows_end = False
        # The step of the last look, and the iterations that the innermost loop had left.
        self._last_look = (0, 0)

    def stepped(self) -> bool:
        """Counts a step, and returns whether it may end a loop."""
        self._steps += 1
        return self._steps >= self._next_look

    @property
    def may_end_with_epoch(self) -> bool:
        """Whether an epoch that ends now may be the last one."""
        return not self._knows_end or self._next_look - self._steps <= 2

    def look(self, loops: Container[Loop], step: int, batches: tuple[int, int] | None) -> Ends:
        """Returns what ends with the last step.

        Args:
            loops: those that belong to this training.
            step: the script's step count.
            batches: the remaining and the total batches of the epoch, if a loader feeds it.
        """
        progress = progress_of(inspect.currentframe(), loops, step, batches)
        remaining, total = progress.innermost or batches or (0, 0)
        last_step, last_remaining = self._last_look
        self._last_look = (self._steps, remaining)
        if last_step == self._steps - 1 and 0 < remaining < last_remaining:
            self._iterations_per_step = last_remaining - remaining
        each = self._iterations_per_step
        is_epoch = progress.innermost is not None and total // each >= MIN_STEPS_OF_EPOCH
        self.steps_of_epoch = total // each if is_epoch else 0

        # Half the way at a time, since a script may skip steps.
        distances = [self._steps, MAX_ESTIMATE_INTERVAL]
        distances += [(limit - step) // 2 for limit in progress.limits]
        if progress.left is not None:
            distances.append(progress.left // each // 2)
        if is_epoch:
            distances.append((remaining or total) // each)
        self._next_look = self._steps + max(1, min(distances))
        self._knows_end = progress.left is not None
        return Ends(is_epoch and not remaining, progress.left == 0 or step in progress.limits)
