"""Compares a run with the user's own command on its fastest machine."""

from __future__ import annotations

from collections.abc import Iterable

from thinwire.algorithm.step_report import StepReport
from thinwire.base.units import format_seconds
from thinwire.script.joined.watch.advice import option_for_shards

MAY_BE_LESS = (
    "If its steps were no quicker than alone, as on a GPU that the batch does not fill, give %s"
)


class SpeedUp:
    """Adds up what the fastest machine alone would have needed for a run's steps.

    Attributes:
        whole: its seconds for a step, as of the last round; 0 before that is known.
        is_measured: False if they assume that time is proportional to samples.
    """

    def __init__(self) -> None:
        self.whole = 0.0
        self.is_measured = False
        self._seconds = 0.0
        self._rounds = 0

    def after_round(self, times: Iterable[StepReport], covered: float) -> None:
        """Takes the machines' times in a round that has had this share of its steps' samples."""
        known = [each for each in times if each.whole]
        measured = [each for each in known if each.is_measured]
        if measured and not self.is_measured:
            self.is_measured = True
            self._seconds = 0.0
            self._rounds = 0
        trusted = measured if self.is_measured else known
        self.whole = min((each.whole for each in trusted), default=self.whole)
        if self.whole:
            self._seconds += covered * self.whole
            self._rounds += 1

    def ratio_in_words(self, ratio: float) -> str:
        """Returns the words for a speed-up that is computed from `whole`."""
        # It is no bound: a whole batch can fill a GPU better than its parts, but has more padding.
        about = "" if self.is_measured else "about "
        return f"{about}{ratio:.2f} times as fast as the fastest machine alone"

    def in_words(self, steps: int, seconds: float, paused: float) -> str:
        """Returns a sentence on so many steps in these seconds, with pauses; "" if unknown."""
        if not (self._rounds and seconds > 0):
            return ""
        alone = steps * self._seconds / self._rounds + paused
        text = f"It took {format_seconds(seconds)}, and was {self.ratio_in_words(alone / seconds)}"
        return text if self.is_measured else f"{text}. {MAY_BE_LESS % option_for_shards()}"
