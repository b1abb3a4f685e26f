"""Finds the last step of a script's loops, and the last step of each epoch.

A script usually evaluates or saves its model after such a step. So the machines must combine their
updates right then, in a *closing round*; see closer.py.

To *look* is to read the loops' counters and bounds from the local variables on the script's call
stack. That takes time, so it is done as rarely as possible.
"""

from __future__ import annotations

import inspect
from collections.abc import Container
from typing import NamedTuple

from thinwire.script.loops import MAX_ESTIMATE_INTERVAL, Loop, loop_progress

MIN_STEPS_OF_EPOCH = 8
"""The fewest steps with which a loop without a loader counts as an epoch. This excludes short
inner loops, such as a GAN's few discriminator steps for each generator step."""


class Ends(NamedTuple):
    """Whether a step ends an epoch, and whether it ends the training."""

    epoch: bool = False
    training: bool = False


class LoopPlan:
    """Tracks the loops in which one optimizer steps.

    Attributes:
        steps_of_epoch: the number of steps in the innermost loop; 0 if that loop is not an epoch.
    """

    def __init__(self) -> None:
        self.steps_of_epoch = 0
        self._steps = 0
        self._next_look = 1
        self._iterations_per_step = 1
        self._knows_end = False
        # The step of the last `look`, and the iterations that the innermost loop had left then.
        self._last_look = (0, 0)

    def stepped(self) -> bool:
        """Counts a step, and returns whether it may end a loop."""
        self._steps += 1
        return self._steps >= self._next_look

    @property
    def may_end_with_epoch(self) -> bool:
        """Whether an epoch that ends now may be the last one."""
        # Looks get more frequent toward a known end, so that end is near only if a look is, too.
        return not self._knows_end or self._next_look - self._steps <= 2

    def look(self, loops: Container[Loop], step: int, batches: tuple[int, int] | None) -> Ends:
        """Inspects the loops, and returns whether the latest step ends an epoch or the training.

        Args:
            loops: the loops that belong to this training.
            step: the script's step count.
            batches: the remaining and the total batches of the epoch, if a loader feeds it.
        """
        progress = loop_progress(inspect.currentframe(), loops, step, batches)
        # innermost: the remaining and the total iterations of the innermost loop, if known.
        # left: how often that loop's body will still run in the whole training, if known.
        # limits: the steps at which a condition, such as `step >= max_steps`, ends a loop.
        remaining, total = progress.innermost or batches or (0, 0)
        last_step, last_remaining = self._last_look
        self._last_look = (self._steps, remaining)
        if last_step == self._steps - 1 and 0 < remaining < last_remaining:
            self._iterations_per_step = last_remaining - remaining
        per_step = self._iterations_per_step
        is_epoch = progress.innermost is not None and total // per_step >= MIN_STEPS_OF_EPOCH
        self.steps_of_epoch = total // per_step if is_epoch else 0

        # The nearest of these distances, in steps, gives the next look.
        # Back off exponentially: wait for at most as many steps as have been taken so far.
        distances = [self._steps, MAX_ESTIMATE_INTERVAL]
        # Look again halfway to the end, since a script may skip steps.
        distances += [(limit - step) // 2 for limit in progress.limits]
        if progress.left is not None:
            distances.append(progress.left // per_step // 2)
        if is_epoch:
            distances.append((remaining or total) // per_step)
        self._next_look = self._steps + max(1, min(distances))
        self._knows_end = progress.left is not None
        return Ends(is_epoch and not remaining, progress.left == 0 or step in progress.limits)
