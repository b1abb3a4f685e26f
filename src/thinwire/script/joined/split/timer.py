"""Times this machine's steps, and derives how long the script would need for a whole one.

Half of a step takes more than half of the time: the optimizer's work stays, and a small batch may
not fill a GPU. In a window the micro-batches are timed by themselves. For a batch, the run lets one
machine take nearly all of a few steps, and a line goes through both times.

A batch of sequences is padded to its longest one. So times vary far too much for a few steps to
show their mean, and a whole batch has more padding than its parts. The line therefore gives the
time by a step's entries, and the machines tell each other how wide their parts were.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from thinwire.base.streams import has_streams, mark
from thinwire.base.system import REAL

KEPT_STEPS = 32
KEPT_WIDTHS = 256
MIN_STEPS = 3
"""Fewer steps say too little."""
PAUSE_FACTOR = 2.5
"""A step that takes so many times as long as usual has had a pause, as for a checkpoint."""
NEARLY_WHOLE = 0.9
MIN_FIXED_SHARE = -0.3
"""It can be negative, since a larger batch may leave the cache, or have hidden padding."""
MIN_DISTANCE = 0.05
"""Two steps whose sizes are closer say nothing of the line's slope."""


class Step(NamedTuple):
    """One step, without the round that may follow it.

    Args:
        fraction: of the whole step that this machine has computed.
        plan: the number of its plan.
        is_for_timing: whether that plan only serves to time a whole step.
        has_evaluated: whether the script has evaluated since the step before.
        is_beside_round: whether an overlapped round may have slowed it.
        seconds: what it has taken.
        in_micro_batches: the seconds of its passes, if it has a window.
        width: the mean `Part.width` of its batches.
    """

    fraction: float
    plan: int = 0
    is_for_timing: bool = False
    has_evaluated: bool = False
    is_beside_round: bool = False
    seconds: float = 0.0
    in_micro_batches: float = 0.0
    width: float = 0.0


class StepTimes:
    """The times of the latest steps.

    Attributes:
        steps: those under the latest plan.
        paused: the seconds of all evaluations and other pauses, which one machine has, too.
    """

    def __init__(self) -> None:
        self.steps: deque[Step] = deque(maxlen=KEPT_STEPS)
        self.paused = 0.0
        self._timed: list[Step] = []
        # Of a whole step's time, the share that does not depend on its samples.
        self._fixed_share: float | None = None
        self._usual = 0.0
        self._pauses_in_a_row = 0
        self._whole_widths: deque[int] = deque(maxlen=KEPT_WIDTHS)
        self._whole_width = 0.0

    def add_widths(self, widths: Sequence[Sequence[int]]) -> None:
        """Takes each machine's widths of its parts of the same batches."""
        if all(widths) and len({len(each) for each in widths}) == 1:
            self._whole_widths.extend(map(max, zip(*widths, strict=True)))
            self._whole_width = fmean(self._whole_widths)

    def _sized(self, steps: Iterable[Step]) -> list[Step]:
        """Returns the typical steps, with their fractions of a mean whole step's entries."""
        whole = self._whole_width
        if whole:
            steps = [
                each._replace(fraction=each.fraction * (each.width or whole) / whole)
                for each in steps
            ]
        return _typical(steps)

    def add(self, step: Step) -> None:
        """Takes a step whose times are known."""
        if step.is_for_timing:
            self._timed.append(step)
            return
        if self.steps and self.steps[-1].plan != step.plan:
            self._fit_line()
            self.steps.clear()
        usual = self._usual * step.fraction
        is_long = step.seconds > PAUSE_FACTOR * usual and not step.is_beside_round
        is_pause = len(self.steps) >= MIN_STEPS and (step.has_evaluated or is_long)
        self._pauses_in_a_row = self._pauses_in_a_row + 1 if is_pause else 0
        if self._pauses_in_a_row == 1:  # More of them mean that the machine has become slower.
            self.paused += max(0.0, step.seconds - usual)
            return
        self.steps.append(step)
        self._usual = median([each.seconds / each.fraction for each in self.steps])

    def _fit_line(self) -> None:
        timed = self._timed
        self._timed = []
        if not timed:
            return
        usual = median(each.fraction for each in self.steps)
        if fmean(each.fraction for each in timed) - usual <= (1 - usual) / 3:
            return  # On the other machines, those steps were smaller than usual.
        timed = self._sized(timed)
        slopes = [
            (one.seconds - other.seconds) / (one.fraction - other.fraction)
            for one, other in product(timed, self._sized(self.steps))
            if abs(one.fraction - other.fraction) >= MIN_DISTANCE
        ]
        if slopes:
            size, seconds = _means(timed)
            slope = max(0.0, median(slopes))
            whole = max(seconds + slope * (1 - size), slope / (1 - MIN_FIXED_SHARE))
            self._fixed_share = 1 - slope / whole

    def quick(self) -> tuple[float, float]:
        """Returns the seconds of a step that no other program holds up, and its fraction."""
        fraction = fmean(each.fraction for each in self.steps)
        rates = sorted(each.seconds / each.fraction for each in self.steps)
        return rates[len(rates) // 4] * fraction, fraction

    def usual_seconds(self) -> float:
        """Returns the mean time of those steps from which `whole` is derived."""
        return _means(self._sized(self.steps))[1]

    def whole(self) -> tuple[float, bool]:
        """Returns the seconds of a whole step, and False if those are only an upper bound."""
        steps = self._sized(self.steps)
        fraction, seconds = _means(steps)
        if in_micro_batches := fmean(each.in_micro_batches for each in steps):
            return seconds + in_micro_batches * (1 / fraction - 1), True
        if self._fixed_share is None:
            return seconds / fraction, _means(_typical(self.steps))[0] >= NEARLY_WHOLE
        share = self._fixed_share + (1 - self._fixed_share) * fraction
        return seconds / max(share, min(1.0, fraction) ** 2), True


def _typical(steps: Iterable[Step]) -> list[Step]:
    """Returns the steps that one machine alone might have had, without the outliers."""
    quiet = [each for each in steps if not each.is_beside_round] or list(steps)
    usual = median(each.seconds / each.fraction for each in quiet)
    return [each for each in quiet if each.seconds <= 2 * usual * each.fraction]


def _means(steps: Sequence[Step]) -> tuple[float, float]:
    return fmean(each.fraction for each in steps), fmean(each.seconds for each in steps)


class StepTimer:
    """Times steps on a device, and gives each to `take`. It never waits for a GPU."""

    def __init__(self, device: torch.device, take: Callable[[Step], None]) -> None:
        self._device = device
        self._take = take
        self._has_events = has_streams(device)
        # The start of the present step, and the points between its micro-batches.
        self._marks: list[Any] = []
        self._queued: deque[tuple[Step, list[Any]]] = deque(maxlen=KEPT_STEPS)

    def step_begins(self) -> None:
        """Notes that the script has control again."""
        self._marks = [self._now()]

    def mark_micro_batch(self) -> None:
        """Notes the start of a window's first micro-batch, or the end of any."""
        if self._marks:
            self._marks[2:] = [self._now()]

    def step_ends(self, step: Step) -> None:
        """Notes the end of a step, before its round."""
        if self._marks:
            self._queued.append((step, [*self._marks, self._now()]))
            self._marks = []
        while self._queued and (not self._has_events or self._queued[0][1][-1].query()):
            step, (began, *passes, ended) = self._queued.popleft()
            inner = self._between(passes[0], passes[-1]) if passes else 0.0
            self._take(step._replace(seconds=self._between(began, ended), in_micro_batches=inner))

    def _now(self) -> Any:
        return mark(self._device, timed=True) if self._has_events else REAL.monotonic()

    def _between(self, began: Any, ended: Any) -> float:
        return float(began.elapsed_time(ended) / 1e3 if self._has_events else ended - began)
