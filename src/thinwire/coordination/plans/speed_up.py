"""Compares a run's speed with the speed of the user's command on a single machine.

Each machine times the steps that it takes with other machines, and sends that `Span` in its
reports. All machines log the longest span in the last reports, so they log the same result.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.base.units import format_seconds
from thinwire.coordination.plans.streak import MIN_SPEEDUP

FASTEST = -1
"""Stands for a machine's number if the baseline can be called "the fastest machine"."""


class Span(NamedTuple):
    """The steps taken together with other machines, as timed by one machine.

    Args:
        seconds: the duration of the steps, including the evaluations and checkpoints between them.
        alone: the seconds that a single machine needs for the same work.
        machine: the number of that single machine, or `FASTEST`.
    """

    seconds: float
    alone: float
    machine: float


class Clock(NamedTuple):
    """One machine's counters at the end of a step; see `StepTimes` for `paused` and `shared`."""

    steps: int = 0
    seconds: float = 0.0
    paused: float = 0.0
    shared: float = 0.0


class SpeedUp:
    """Tracks one machine's steps to compute the run's speedup.

    Call `step_ends` after each step, send `span()` with this machine's report, and pass all
    machines' reports to `take_reports`. `in_words` then has the result.

    Attributes:
        whole: the latest measured seconds per step on a single machine; 0 before any measurement.
        limit: the speedup that the machines could reach together; no larger one is reported.
    """

    def __init__(self) -> None:
        self.whole = 0.0
        self.limit = math.inf
        self._machine = FASTEST
        self._whole_sum = 0.0  # Divided by `_weight`, this is the mean single-machine step time.
        self._weight = 0.0
        self._total = Clock()
        self._last: Clock | None = None
        self._longest: Span | None = None

    def step_ends(self, now: Clock) -> None:
        """Records a step taken with other machines. The first call only starts the span."""
        if self._last is not None:
            columns = zip(self._total, now, self._last, strict=True)
            steps, seconds, paused, shared = (total + new - old for total, new, old in columns)
            # A GPU's steps are timed late, so a pause may be older than the span.
            self._total = Clock(int(steps), seconds, min(paused, seconds), shared)
        self._last = now

    def add_first_step(self, seconds: float, alone: float) -> None:
        """Adds a first step that took `seconds`, of which the script itself needs `alone`."""
        total = self._total
        paused = total.paused + min(alone, seconds)
        self._total = total._replace(seconds=total.seconds + seconds, paused=paused)

    def correct(self, factor: float) -> None:
        """Multiplies all single-machine step times recorded so far by `factor`."""
        self._whole_sum *= factor

    def is_alone(self) -> None:
        """Leaves the time until the next `step_ends` out of the span."""
        self._last = None

    def span(self) -> tuple[float, ...]:
        """Returns `StepReport.span`: the step count, then the fields of `Span`; () if unknown."""
        steps, seconds, paused, shared = self._total
        if not (self._weight and seconds > 0):
            return ()
        alone = steps * self._whole_sum / self._weight + paused + shared
        return steps, *Span(round(seconds, 4), round(alone, 4), self._machine)

    def take_reports(
        self, reports: Mapping[int, StepReport], covered: float = 1.0, weight: float = 1.0
    ) -> None:
        """Updates the single-machine step time and the longest span from the machines' reports.

        Args:
            reports: the reports, keyed by machine number.
            covered: the fraction of the samples that the reporting machines have trained on.
            weight: the weight of these reports in the mean single-machine step time.
        """
        measured = {
            m: report.whole for m, report in reports.items() if report.is_measured and report.whole
        }
        if measured:
            machine = min(measured, key=measured.__getitem__)
            self.whole = measured[machine]
            self._machine = machine if _is_outpaced(machine, reports) else FASTEST
        if self.whole:
            self._whole_sum += weight * covered * self.whole
            self._weight += weight
        # Each span is a step count, followed by the three fields of `Span`.
        spans = {m: report.span for m, report in reports.items() if len(report.span) == 4}
        if spans:
            # Ties go to the fastest machine's span, since its evaluations are the baseline.
            best = min(spans, key=lambda m: (-spans[m][0], measured.get(m, math.inf), m))
            self._longest = Span(*spans[best][1:])

    def ratio_in_words(self, ratio: float) -> str:
        """Formats a speedup that was computed from `whole`, for the log."""
        return _in_words(min(ratio, self.limit), self._machine)

    def in_words(self) -> str:
        """Returns a sentence with the run's duration and speedup; "" if the speedup is unknown."""
        if self._longest is None or not self._longest.seconds > 0:
            return ""
        seconds, alone, machine = self._longest
        ratio = min(alone / seconds, self.limit)
        return f"Training took {format_seconds(seconds)} and was {_in_words(ratio, machine)}"


def _is_outpaced(machine: int, reports: Mapping[int, StepReport]) -> bool:
    """Returns whether a machine without a measured whole step seems faster than `machine`."""
    baseline = reports[machine]
    unmeasured = (
        report for report in reports.values() if report.seconds and not report.is_measured
    )
    rates = (report.seconds / report.fraction for report in unmeasured)
    return any(MIN_SPEEDUP * rate < baseline.seconds / baseline.fraction for rate in rates)


def _in_words(ratio: float, machine: float) -> str:
    name = "the fastest machine" if machine == FASTEST else f"machine {machine:.0f}"
    return f"{ratio:.2f} times as fast as {name} alone"
