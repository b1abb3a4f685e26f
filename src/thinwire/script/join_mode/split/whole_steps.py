"""Keeps a training's first batches whole, so that each machine can time a step of its script.

Half a batch takes more than half the time, so partial batches cannot show a run's speedup. All
machines compute the same gradient in these steps, and the model is the same as with split batches.
"""

from __future__ import annotations

from thinwire.coordination.plans.timer import MIN_STEPS


class WholeSteps:
    """Decides which batches of one process stay whole.

    After `first_step_ends`, `takes_whole` is asked once for each batch that is about to be loaded.

    Attributes:
        seconds: the duration of a whole step before the present rounds; 0 if it is unknown.
        steps_alone: the steps that the training has taken alone before those rounds.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self.steps_alone = 0
        self._parameters = 0
        self._batches_of_step = 0
        self._has_whole_start = False
        # For each loader: how many batches are still to be cut, and how many then stay whole.
        self._left: dict[object, tuple[int, int]] = {}

    def first_step_ends(self, parameters: int, batches: int, was_whole: bool) -> bool:
        """Records a training's first (warm-up) step; returns whether to measure step times anew."""
        self.steps_alone = 0
        if parameters == self._parameters:  # A script may make a new optimizer for each epoch.
            return False
        self.seconds = 0.0
        self._parameters = parameters
        self._batches_of_step = max(1, batches)
        self._has_whole_start = was_whole
        self._left = {}
        return True

    def record_seconds(self, seconds: float) -> None:
        """Keeps the duration of a whole step for later rounds of local steps, unless it is 0."""
        self.seconds = seconds or self.seconds

    def record_steps_alone(self, steps: int) -> None:
        """Records that rounds begin after so many steps alone."""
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
        cut, whole = self._left.get(loader) or self._first_counts(read_ahead, ranks)
        self._left[loader] = (cut - 1, whole) if cut else (0, max(0, whole - 1))
        return not cut and whole > 0

    def takes_whole_step(self) -> bool:
        """Like `takes_whole`, for all batches of a step that is divided only when it begins."""
        answers = [self.takes_whole(self, read_ahead=0) for _ in range(self._batches_of_step)]
        return any(answers)

    def _first_counts(self, read_ahead: int, ranks: int) -> tuple[int, int]:
        """Returns how many of a loader's next batches are cut, and how many then stay whole."""
        batches_of_step = self._batches_of_step * ranks
        # A step that mixes whole and cut batches would count the whole batches twice.
        rest_of_step = -read_ahead % batches_of_step
        timed = MIN_STEPS * batches_of_step
        if self._has_whole_start:
            return 0, max(timed - read_ahead, rest_of_step)
        return rest_of_step, timed
