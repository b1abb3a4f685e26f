"""Keeps a training's first batches whole, so that each machine can time a step of its script.

Half of a batch takes more than half of its time, so parts cannot show what a run gains. All
machines compute the same gradient in these steps, and the model is the same as with parts.
"""

from __future__ import annotations

from thinwire.coordination.plans.timer import MIN_STEPS


class WholeSteps:
    """Counts the whole batches of one process.

    Attributes:
        seconds: of a whole step, as an earlier kind of steps has timed it; 0 if none has.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._parameters = 0
        self._batches_of_step = 0
        self._has_whole_start = False
        # For each loader: the batches that are still to be cut, and then those that stay whole.
        self._left: dict[object, tuple[int, int]] = {}

    def first_step_ends(self, parameters: int, batches: int, was_whole: bool) -> bool:
        """Takes a training's first step, which has the warm-up; returns whether to time anew."""
        if parameters == self._parameters:  # A script may make a new optimizer for each epoch.
            return False
        self.seconds = 0.0
        self._parameters = parameters
        self._batches_of_step = max(1, batches)
        self._has_whole_start = was_whole
        self._left = {}
        return True

    @property
    def has_ended(self) -> bool:
        """Whether no batch is to stay whole at present."""
        return not self._batches_of_step

    def end(self) -> None:
        """Keeps no further batch whole, since other machines have trained before this one."""
        self._batches_of_step = 0

    def takes_whole(self, loader: object, read_ahead: int) -> bool:
        """Returns whether a loader's next batch stays whole; so many others precede it."""
        if not self._batches_of_step:
            return False
        cut, whole = self._left.get(loader) or self._first_counts(read_ahead)
        self._left[loader] = (cut - 1, whole) if cut else (0, max(0, whole - 1))
        return not cut and whole > 0

    def _first_counts(self, read_ahead: int) -> tuple[int, int]:
        # A step of whole batches and parts would count the whole ones twice.
        rest_of_step = -read_ahead % self._batches_of_step
        timed = MIN_STEPS * self._batches_of_step
        if self._has_whole_start:
            return 0, max(timed - read_ahead, rest_of_step)
        return rest_of_step, timed
