"""Keeps a training's first batches whole, so that each machine can time a step of its script.

Half a batch takes more than half the time, so partial batches cannot show a run's speedup. All
machines compute the same gradient in these steps, and the model is the same as with split batches.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isclose
from typing import NamedTuple

from thinwire.coordination.plans.timer import LONG_TIMING, MIN_STEPS, TimedStep

AGREEMENT = 0.2
"""Two steps whose times differ by less than this share contain no warm-up."""


class _Countdown(NamedTuple):
    """How many of a loader's next batches are cut into parts, and how many then stay whole."""

    cut_batches: int
    whole_batches: int


class WholeSteps:
    """Decides which batches of one process stay whole.

    After `first_step_ends`, `takes_whole` is asked once for each batch that is about to be loaded.

    A machine that begins alone needs no such batches. It has timed its whole steps anyway, and
    leaves the result here for the split steps that follow.

    Attributes:
        seconds: the duration of a whole step; 0 if it is unknown.
        steps_alone: the steps that this machine took alone, before it began to split them.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self.steps_alone = 0
        self._parameters = 0
        self._batches_of_step = 0
        self._has_whole_start = False
        self._countdowns: dict[object, _Countdown] = {}  # By loader.

    def first_step_ends(self, parameters: int, batches: int, was_whole: bool) -> bool:
        """Records a training's first (warm-up) step; returns whether to measure step times anew.

        Args:
            parameters: the number of trained parameters, which tells one training from the next.
            batches: the number of batches that the step has taken.
            was_whole: whether the step was whole, so that no cut batch has been read ahead.
        """
        self.steps_alone = 0
        if parameters == self._parameters:  # A script may make a new optimizer for each epoch.
            return False
        self.seconds = 0.0
        self._parameters = parameters
        self._batches_of_step = max(1, batches)
        self._has_whole_start = was_whole
        self._countdowns = {}
        return True

    def follow_times(self, first_seconds: float, steps: Sequence[TimedStep]) -> None:
        """Ends the whole steps early, once two long ones have taken the same time.

        Args:
            first_seconds: the duration of the training's first step.
            steps: the steps that have been timed since.
        """
        if len(steps) >= MIN_STEPS or sum(step.seconds for step in steps) < LONG_TIMING:
            return
        seconds = [first_seconds, *(step.seconds - step.own for step in steps)]
        is_whole = all(step.fraction == 1 for step in steps)
        if is_whole and self._batches_of_step and isclose(*seconds[-2:], rel_tol=AGREEMENT):
            self._countdowns = {
                loader: left._replace(whole_batches=left.whole_batches % self._batches_of_step)
                for loader, left in self._countdowns.items()
            }

    def record_seconds(self, seconds: float) -> None:
        """Keeps the duration of a whole step, unless it is 0."""
        self.seconds = seconds or self.seconds

    def record_steps_alone(self, steps: int) -> None:
        """Records that split steps begin after so many steps alone."""
        self.steps_alone = steps

    @property
    def has_ended(self) -> bool:
        """Whether keeping batches whole is currently turned off."""
        return not self._batches_of_step

    def end(self) -> None:
        """Stops keeping batches whole, since other machines have trained before this one."""
        self._batches_of_step = 0

    def takes_whole(self, loader: object, read_ahead: int, ranks: int = 1) -> bool:
        """Returns whether a loader's next batch stays whole.

        Args:
            loader: identifies the loader.
            read_ahead: the number of loaded batches that the script has not trained on yet.
            ranks: the number of ranks for which this process reads the loader.
        """
        if not self._batches_of_step:
            return False
        left = self._countdowns.get(loader) or self._first_countdown(read_ahead, ranks)
        if left.cut_batches:
            self._countdowns[loader] = _Countdown(left.cut_batches - 1, left.whole_batches)
            return False
        self._countdowns[loader] = _Countdown(0, max(0, left.whole_batches - 1))
        return left.whole_batches > 0

    def takes_whole_step(self) -> bool:
        """Like `takes_whole`, for all batches of a step that is divided only when it begins."""
        answers = [self.takes_whole(self, read_ahead=0) for _ in range(self._batches_of_step)]
        return any(answers)

    def _first_countdown(self, read_ahead: int, ranks: int) -> _Countdown:
        batches_of_step = self._batches_of_step * ranks
        # A step that mixes whole and cut batches would count the whole batches twice. If a step has
        # 4 batches and 5 were read ahead, the next 3 must be of the same kind as those.
        rest_of_step = -read_ahead % batches_of_step
        timed = MIN_STEPS * batches_of_step
        if self._has_whole_start:
            return _Countdown(0, max(timed - read_ahead, rest_of_step))
        return _Countdown(rest_of_step, timed)
