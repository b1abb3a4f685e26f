"""Times this machine's steps, and estimates how long the script would need for a whole step.

Half of a step takes more than half of the time: the optimizer's work stays, and a small batch may
not fill a GPU. Micro-batches are timed separately. If a batch is split, the time of a whole step
can only be measured on whole steps, which the machine takes when it is alone or at the start of a
training. If the partial steps later become slower or faster, because of the data or the host, a
whole step is assumed to change by the same factor.

Machines on one computer slow each other down. Steps in which they take turns measure by how much.
Such a step, during which only one machine computes, is a *solo step*.

A `StepTimer` measures each `TimedStep`, and `StepTimes` derives the estimates from them. A step's
*rate* is its seconds divided by the fraction of the whole step that this machine has computed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.streams import has_streams, mark
from thinwire.base.system import REAL

KERNEL_POLL = 1e-3
"""The seconds between two polls of a GPU whose queue is awaited."""
KEPT_STEPS = 32
MIN_STEPS = 3
"""The minimum number of steps for a meaningful timing."""
LONG_TIMING = 2.0
"""Fewer whole steps suffice if they take so many seconds, since jitter then matters little."""
MIN_STEPS_OF_MEAN = 8
"""The minimum number of steps for a mean. With fewer, a one-time cost would distort it."""
PAUSE_FACTOR = 2.5
"""A step that is longer than usual by this factor contains a pause, such as for a checkpoint."""
NEARLY_WHOLE = 0.9
MIN_SECONDS = 1e-6
STALE_SECONDS = 1.0
"""The seconds after which the usual step time, which is the baseline for pauses, is recomputed."""
KEPT_SOLO_STEPS = 5
MAX_DRIFT = 1.2
MAX_SPREAD = 0.15
"""A few whole steps stand for later ones only while the time of a part stays within `MAX_DRIFT` of
what it was then, and its standard deviation is at most `MAX_SPREAD` of it."""


class TimedStep(NamedTuple):
    """The timing of one step, excluding the round that may follow it.

    Args:
        fraction: the fraction of the whole step that this machine computed.
        plan: the number of the step's plan.
        has_evaluated: whether the script has evaluated since the previous step.
        is_beside_round: whether an overlapped round may have slowed the step down.
        is_exclusive: whether no other machine of the run used this computer during the step.
        seconds: the duration of the step.
        in_micro_batches: the seconds spent in micro-batches, if the step accumulates gradients.
        own, own_in_micro_batches: the seconds of thinwire's own work within `seconds` and within
            `in_micro_batches`. They are 0 on a GPU, which keeps computing during that work.
        exchange: with synchronous steps, the index of the exchange that precedes the step.
        waited: the seconds of that exchange, and of the gaps that `seconds` leaves out.
    """

    fraction: float
    plan: int = 0
    has_evaluated: bool = False
    is_beside_round: bool = False
    is_exclusive: bool = False
    seconds: float = 0.0
    in_micro_batches: float = 0.0
    own: float = 0.0
    own_in_micro_batches: float = 0.0
    exchange: int = -1
    waited: float = 0.0


class StepTimes:
    """The times of the latest steps.

    Attributes:
        steps: the timed steps under the latest plan.
        paused: the total seconds of evaluations and other pauses, which a single machine also has.
        shared: the seconds by which other machines have shortened those pauses.
        alone: the script's seconds per step in the last whole steps before partial steps began;
            0 if there were none.
    """

    def __init__(self) -> None:
        self.steps: deque[TimedStep] = deque(maxlen=KEPT_STEPS)
        self.paused = 0.0
        self.shared = 0.0
        self.alone = 0.0
        self._usual = 0.0  # The median rate, against which pauses are detected.
        self._pauses_in_a_row = 0
        self._summary: _Summary | None = None
        self._stale_seconds = 0.0
        # The seconds of the first partial steps after `alone` was timed, divided by their fraction.
        self._first_rate = 0.0
        self._was_alone_exclusive = False
        self._solo_steps: deque[_SoloTime] = deque(maxlen=KEPT_SOLO_STEPS)

    def forget(self) -> None:
        """Discards the times of all steps so far."""
        self.steps.clear()
        self.alone = 0.0
        self._first_rate = 0.0

    def add(self, step: TimedStep) -> None:
        """Records a timed step. A single long step counts towards `paused` instead of `steps`."""
        # If the division of the work has changed, keep only `alone` from the earlier steps.
        has_new_plan = bool(self.steps) and self.steps[-1].plan != step.plan
        if (has_new_plan or step.fraction < 1) and self._has_only_whole_steps():
            self.alone = self.seconds_alone()
            self._was_alone_exclusive = all(earlier.is_exclusive for earlier in self.steps)
            self._first_rate = 0.0
            self.steps.clear()  # Whole steps would make this machine seem faster at its part.
        elif has_new_plan:
            self.alone = self._alone_now()
            self._first_rate = 0.0
            self._solo_steps.clear()
            self.steps.clear()
        usual = self._usual * step.fraction
        is_long = step.seconds > PAUSE_FACTOR * usual and not step.is_beside_round
        is_pause = len(self.steps) >= MIN_STEPS and (step.has_evaluated or is_long)
        is_pause |= step.has_evaluated and self.alone > 0
        self._pauses_in_a_row = self._pauses_in_a_row + 1 if is_pause else 0
        if self._pauses_in_a_row == 1:  # Repeated pauses mean that the machine has become slower.
            self.paused += max(0.0, step.seconds - usual)
            return
        count = len(self.steps)
        is_solo = step.is_exclusive and step.fraction < 1 and not is_pause
        if is_solo and count >= MIN_STEPS_OF_MEAN and not self.steps[-1].is_exclusive:
            rate = _scaled_seconds(step)
            quickest = min(
                _scaled_seconds(earlier) for earlier in self.steps if not earlier.is_exclusive
            )
            self._solo_steps.append(_SoloTime(rate / self._rate(), rate < quickest))
        self.steps.append(step)
        self._summary = None
        self._stale_seconds += step.seconds
        if count < MIN_STEPS_OF_MEAN or self._stale_seconds > STALE_SECONDS:
            self._stale_seconds = 0.0
            self._usual = median([earlier.seconds / earlier.fraction for earlier in self.steps])
        if count + 1 == MIN_STEPS_OF_MEAN and step.fraction < 1:
            self._first_rate = self._rate()

    def _rate(self) -> float:
        """Returns the script's seconds for a usual partial step, divided by its fraction."""
        usual = self._summarized().usual
        return usual.seconds / usual.fraction

    def _alone_now(self) -> float:
        """Returns `alone`, scaled by how much the partial steps' time has changed since then."""
        return self.alone * self._rate() / self._first_rate if self._first_rate else self.alone

    def _has_only_whole_steps(self) -> bool:
        steps = self.steps
        if not (steps and steps[-1].fraction == 1 and all(step.fraction == 1 for step in steps)):
            return False
        return len(steps) >= MIN_STEPS or sum(step.seconds for step in steps) >= LONG_TIMING

    @property
    def solo_steps(self) -> int:
        """The number of steps from which `contention` is computed."""
        return len(self._solo_steps)

    def contention(self) -> float:
        """Returns the factor by which a step shrinks if this computer runs no other machine."""
        ratios = [step.ratio for step in self._solo_steps]
        return min(1.0, median(ratios)) if ratios else 1.0

    @property
    def is_contention_clear(self) -> bool:
        """Whether most solo steps were faster than all the non-solo steps that preceded them."""
        return 2 * sum(step.is_quickest for step in self._solo_steps) > len(self._solo_steps)

    @property
    def was_timed_alone(self) -> bool:
        """Whether `whole` was timed with the computer to itself, so `contention` does not apply."""
        is_timed_alone = bool(self.alone) and self._was_alone_exclusive
        return is_timed_alone and not self.steps[-1].in_micro_batches

    @property
    def is_whole_current(self) -> bool:
        """Whether `whole` is a measurement of the present work. There must be timed steps."""
        usual = self._summarized().usual
        if usual.in_micro_batches or usual.fraction >= NEARLY_WHOLE:
            return True
        rate = self._rate()
        first_rate = self._first_rate or rate
        has_drifted = max(rate / first_rate, first_rate / rate) > MAX_DRIFT
        seconds = [*map(_scaled_seconds, _typical(self.steps))]
        # `statistics.pstdev` computes with fractions, which takes hundreds of calls.
        spread = math.dist(seconds, [fmean(seconds)] * len(seconds)) / len(seconds) ** 0.5 / rate
        return bool(self.alone) and not has_drifted and spread <= MAX_SPREAD

    def seconds_alone(self) -> float:
        """Returns the script's seconds per step in its last whole steps; 0 if there are too few."""
        if not self._has_only_whole_steps():
            return self.alone
        if len(self.steps) < MIN_STEPS_OF_MEAN:
            return median(step.seconds - step.own for step in self.steps)
        return self.usual_seconds()

    def quick(self) -> tuple[float, float]:
        """Returns the seconds of a step that no other program delays, and that step's fraction."""
        return self._summarized().quick

    def usual_seconds(self) -> float:
        """Returns the script's mean seconds over the steps from which `whole` is derived."""
        return self._summarized().usual.seconds

    def whole(self) -> tuple[float, bool]:
        """Returns the seconds of a whole step, and whether they are measured, not extrapolated."""
        usual = self._summarized().usual
        fraction = usual.fraction
        seconds = usual.seconds
        if usual.in_micro_batches:  # A whole step only adds the other machines' micro-batches.
            return seconds + usual.in_micro_batches * (1 / fraction - 1), True
        if self.alone and fraction < NEARLY_WHOLE:
            # Warm-up may have lengthened the few whole steps, so cap them at the extrapolated time.
            return min(self._alone_now(), seconds / fraction), True
        return seconds / fraction, fraction >= NEARLY_WHOLE

    def _summarized(self) -> _Summary:
        if self._summary is None:
            fraction = fmean([step.fraction for step in self.steps])
            rates = sorted(step.seconds / step.fraction for step in self.steps)
            quick = rates[len(rates) // 4] * fraction, fraction  # The lower quartile.
            self._summary = _Summary(quick, _mean_step(_typical(self.steps)))
        return self._summary


class _SoloTime(NamedTuple):
    """A solo step's time relative to a usual step, and whether it beat all non-solo steps."""

    ratio: float
    is_quickest: bool


def _scaled_seconds(step: TimedStep) -> float:
    """Returns the script's seconds in a step, divided by the fraction of the step it computed."""
    return (step.seconds - step.own) / step.fraction


class _Summary(NamedTuple):
    """The result of `StepTimes.quick`, and the mean of the script's typical steps."""

    quick: tuple[float, float]
    usual: TimedStep


def _typical(steps: Iterable[TimedStep]) -> list[TimedStep]:
    """Returns the steps that are typical of a machine training alone, without outliers."""
    quiet = [step for step in steps if not step.is_beside_round] or list(steps)
    usual = median(step.seconds / step.fraction for step in quiet)
    return [step for step in quiet if step.seconds <= 2 * usual * step.fraction]


def _mean_step(steps: Sequence[TimedStep]) -> TimedStep:
    """Returns the mean of the steps, excluding the time of thinwire's own work."""
    inner = [step.in_micro_batches - step.own_in_micro_batches for step in steps]
    return TimedStep(
        fraction=fmean([step.fraction for step in steps]),
        seconds=fmean([step.seconds - step.own for step in steps]),
        in_micro_batches=fmean(inner),
    )


class _Marked(NamedTuple):
    """A step whose events a GPU may not have reached yet; the fields come from `StepTimer`."""

    step: TimedStep
    previous_end: Any
    waited: float
    gaps: list[Any]
    marks: list[Any]
    own: list[float]


class StepTimer:
    """Times steps on a device, and passes each timed step to `take`. It never waits for a GPU.

    Call `step_begins`, any of the marking methods, and then `step_ends`. A *mark* is an event on a
    GPU, and otherwise a time. So a GPU's step may reach `take` only in a later `step_ends`.
    """

    def __init__(self, device: torch.device, take: Callable[[TimedStep], None]) -> None:
        self._device = device
        self._take = take
        self._has_events = has_streams(device)
        # The start of the current step, and the points between its micro-batches.
        self._marks: list[Any] = []
        self._own_times: list[float] = []  # The `OWN_TIME` total at each mark.
        self._waited = 0.0
        self._previous_end: Any = None
        # The start and the end of each exchange during the step.
        self._gaps: list[Any] = []
        self._queued: deque[_Marked] = deque(maxlen=KEPT_STEPS)

    def step_begins(self) -> None:
        """Marks the start of a step, when the script has control again."""
        self._marks = [self._now()]
        self._own_times = [OWN_TIME.total()]
        self._waited = 0.0
        self._gaps = []

    def mark_exchange(self) -> None:
        """Marks the start or the end of a gap that is not timed, such as an exchange."""
        if self._marks:
            self._gaps.append(self._now())

    def leave_out(self, seconds: float) -> None:
        """Excludes a wait for other machines from the current step's time."""
        self._waited += seconds

    def mark_micro_batch(self) -> None:
        """Marks the start of a step's first micro-batch, or the end of any micro-batch."""
        if self._marks:
            # Keep the step's start and the first of these marks; of the others, only the latest.
            self._marks[2:] = [self._now()]
            self._own_times[2:] = [OWN_TIME.total()]

    def step_ends(self, step: TimedStep) -> None:
        """Marks the end of a step, before its round."""
        if self._marks:
            marks = [*self._marks, self._now()]
            own_times = [*self._own_times, OWN_TIME.total()]
            previous_end = marks[0] if self._previous_end is None else self._previous_end
            self._queued.append(
                _Marked(step, previous_end, self._waited, self._gaps, marks, own_times)
            )
            self._previous_end = marks[-1]
            self._marks = []
        while self._queued and (not self._has_events or self._queued[0].marks[-1].query()):
            self._take(self._timed(self._queued.popleft()))

    def _timed(self, marked: _Marked) -> TimedStep:
        """Converts a step's marks to seconds, without the waits for other machines."""
        step, previous_end, waited, gaps, (start, *passes, end), own_times = marked
        inner = own_inner = 0.0  # The seconds in micro-batches, and thinwire's part of them.
        if passes:
            inner = max(0.0, self._between(passes[0], passes[-1]) - waited)
            own_inner = self._overhead_seconds(own_times[-2] - own_times[1] - waited, inner)
        if gaps:
            waited += sum(map(self._between, gaps[::2], gaps[1::2]))
        seconds = max(MIN_SECONDS, self._between(start, end) - waited)
        return step._replace(
            seconds=seconds,
            in_micro_batches=inner,
            own=self._overhead_seconds(own_times[-1] - own_times[0] - waited, seconds),
            own_in_micro_batches=own_inner,
            waited=self._between(previous_end, start) + waited,
        )

    def _overhead_seconds(self, own_seconds: float, seconds: float) -> float:
        """Returns how much of `seconds` is due to `own_seconds` of thinwire's work on the host."""
        # The host runs ahead of a GPU, and mostly waits for the script's kernels in that time.
        return 0.0 if self._has_events else max(0.0, min(own_seconds, seconds - MIN_SECONDS))

    def _now(self) -> Any:
        return mark(self._device, timed=True) if self._has_events else REAL.monotonic()

    def _between(self, start: Any, end: Any) -> float:
        return float(start.elapsed_time(end) / 1e3 if self._has_events else end - start)


def time_after_kernels(device: torch.device) -> float:
    """Waits for the kernels that are queued on a device, and returns the time."""
    if has_streams(device) and not is_capturing():
        event = mark(device)
        while not event.query():
            REAL.sleep(KERNEL_POLL)
    return REAL.monotonic()
