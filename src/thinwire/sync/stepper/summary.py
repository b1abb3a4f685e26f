"""Logs the bits of synchronous steps, a forecast, and the speedup that they have reached.

A *review* is an exchange in which all members report their timings; see membership/review.py.
"""

from __future__ import annotations

from typing import NamedTuple

from thinwire.base.log import LOG
from thinwire.base.units import format_poor_speedup, format_seconds, format_size
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.speed_up import Clock, SpeedUp
from thinwire.coordination.plans.streak import MIN_SPEEDUP
from thinwire.coordination.plans.timer import StepTimes
from thinwire.sync.costs.choice import LOCAL, MIN_GAIN, StepCosts
from thinwire.sync.costs.contention import FIRST_SOLO_STEP, shares_kernel, whole_steps_alone
from thinwire.sync.gradients.widths import LOW_RANK_COST, is_low_rank
from thinwire.sync.reducer.frames import Frames, Reports

FORECAST_STEPS = 8
"""A forecast is made once this many steps in a row have had the same plan and bits."""
SLOW_REVIEWS = 4
"""After this many reviews in a row on a slow link, the log says what would be faster."""
COARSE_BITS = 2
"""With this many bits or fewer, the log says once that the model's quality may suffer."""


class Advice(NamedTuple):
    """The fixes that warnings suggest, which depend on how a program uses thinwire.

    Args:
        for_other_data: what to do if the machines read different batches.
        for_slow_link: how to get local steps; "" if the run turns to them by itself.
    """

    for_other_data: str = ""
    for_slow_link: str = ""


def _quality_note(bits: float) -> str:
    """Returns a sentence to append to a log line if this bit width can harm the model, or ""."""
    if is_low_rank(bits):
        return f". {LOW_RANK_COST}"
    return ". So few bits can raise the final loss" if bits <= COARSE_BITS else ""


class StepSummary:
    """Tracks and logs the exchanges of one machine. `times` holds the durations of its steps."""

    def __init__(self, times: StepTimes, advice: Advice) -> None:
        self._times = times
        self._advice = advice
        self._speed_up = SpeedUp()
        self._bits = 0.0
        self._logged_notes: set[str] = set()
        self._steps = 0
        self._steps_at_review = 0
        self._contention = 1.0
        self._max_speedup = 1.0
        # The clock at the end of the last step. It is recorded at the next report or step alone.
        self._latest_clock: Clock | None = None
        self._script_steps = 0
        # The batch of the script's last step, and the optimizers that have stepped in it.
        self._place: object = None
        self._stepped: set[int] = set()
        # The plan and the bits of the last review, and the step since which they have applied.
        self._steady = (-1, 0.0)
        self._steady_since = 0
        self._slow_reviews = 0
        self._has_forecast = False
        self._has_warned_of_data = False

    def exchange_begins(self, bits: float) -> None:
        """Logs the kind of steps at the first exchange, and any later change of the bits."""
        if bits == self._bits:
            return
        note = _quality_note(bits)
        if note in self._logged_notes:
            note = ""
        self._logged_notes.add(note)
        if self._bits:
            LOG.info("switching to %g-bit gradients to suit the measured link%s", bits, note)
        else:
            LOG.info("the machines take synchronous steps with %g-bit gradients%s", bits, note)
        self._bits = bits

    def add_first_step(self, seconds: float, seconds_alone: float) -> None:
        """Counts a training's first step, including the wait for the other machines to connect."""
        self._speed_up.add_first_step(seconds, seconds_alone)

    def step_ends(self, now: float) -> None:
        """Records the first exchange of a step that is taken with other machines."""
        self._steps += 1
        clock = Clock(self._steps, now, self._times.paused, self._times.shared)
        if self._latest_clock is None:
            self._speed_up.step_ends(clock)
        self._latest_clock = clock

    def count_step(self, optimizer: int, place: object) -> None:
        """Counts a shared step. Several optimizers' steps on one batch, as in a GAN, count once."""
        if optimizer in self._stepped or place != self._place:
            self._script_steps += 1
            self._place = place
            self._stepped = set()
        self._stepped.add(optimizer)

    def is_alone(self) -> None:
        """Notes a step without other machines, which says nothing about the speedup."""
        if self._latest_clock is not None:
            self._speed_up.step_ends(self._latest_clock)
            self._speed_up.is_alone()
            self._latest_clock = None

    def span(self) -> tuple[float, ...]:
        """Returns the count and the times of the shared steps, for `StepReport.span`."""
        if self._latest_clock is not None:
            self._speed_up.step_ends(self._latest_clock)
        return self._speed_up.span()

    def review_ends(self, reports: Reports, plan: int, costs: StepCosts) -> None:
        """Records a review's reports, and the resulting plan number and step costs."""
        active_reports = {
            machine: report for machine, report in reports.items() if report.has_share
        }
        if not active_reports:
            return
        whole_seconds = whole_steps_alone(reports)
        solo_reports = {
            m: report.step._replace(whole=whole_seconds[m]) for m, report in reports.items()
        }
        timed_machines = [
            m for m, report in solo_reports.items() if report.is_measured and report.whole
        ]
        contention = self._contention
        # Only the fastest machine is the baseline, so only its correction counts.
        if timed_machines:
            contention = min(whole_seconds[m] for m in timed_machines) / min(
                reports[m].step.whole for m in timed_machines
            )
        # Machines that share a host have slowed each other in the earlier steps, too.
        if plan == self._steady[0]:
            self._speed_up.correct(contention / self._contention)
        self._contention = contention
        if (plan, self._bits) != self._steady:
            self._steady = plan, self._bits
            self._steady_since = self._steps
        self._speed_up.take_reports(
            solo_reports, weight=max(1, self._steps - self._steps_at_review)
        )
        self._steps_at_review = self._steps
        if measured := [
            solo_reports[machine] for machine in active_reports if solo_reports[machine].is_measured
        ]:
            # The run cannot be faster than its fastest machine is at its own share.
            self._max_speedup = max(
                self._max_speedup, 1 / min(measured, key=lambda report: report.whole).fraction
            )
            self._speed_up.limit = self._max_speedup
        if not self._has_forecast and self._speed_up.whole:
            self._forecast(active_reports)
        if self._advice.for_slow_link and self._slow_reviews < SLOW_REVIEWS:
            self._watch_link(costs)

    def _forecast(self, active_reports: Reports) -> None:
        period = max(report.period for report in active_reports.values())
        steps = self._steps - self._steady_since
        shares_host = shares_kernel(active_reports)
        awaits_solo_step = shares_host and self._contention == 1 and steps < 2 * FIRST_SOLO_STEP
        if not period or steps < FORECAST_STEPS or awaits_solo_step:
            return
        self._has_forecast = True
        shared_work = min(report.shared_work for report in active_reports.values())
        speed_up = (self._speed_up.whole + shared_work) / period
        step = format_seconds(period)
        if speed_up >= MIN_SPEEDUP:
            LOG.info("forecast: %s, at %s per step", self._speed_up.ratio_in_words(speed_up), step)
        else:
            log_warning(
                "slow-rounds", "forecast: %s, at %s per step. Try a larger batch",
                format_poor_speedup(min(speed_up, self._speed_up.limit)), step,
            )  # fmt: skip

    def _watch_link(self, costs: StepCosts) -> None:
        seconds = costs.seconds(self._bits)
        is_slow = seconds > MIN_GAIN * costs.seconds(LOCAL)
        self._slow_reviews = self._slow_reviews + 1 if is_slow else 0
        if self._slow_reviews == SLOW_REVIEWS:
            log_warning(
                "slow-rounds",
                "the link adds %s to each step of %s, but the steps stay synchronous. A larger "
                "batch would reduce this overhead. %s",
                format_seconds(seconds - costs.step), format_seconds(costs.step),
                self._advice.for_slow_link,
            )  # fmt: skip

    def compare_data(self, frames: Frames) -> None:
        """Warns once if the checks in these frames show different data."""
        checks = ((machine, header.check) for machine, header in frames.headers.items())
        checksums = {machine: check.data for machine, check in checks if check and check.data}
        if len({*checksums.values()}) > 1 and not self._has_warned_of_data:
            self._has_warned_of_data = True
            log_warning(
                "machines-differ",
                "machines %s have different data, or read it in different orders, so their shares "
                "do not add up to one machine's step. %s",
                sorted(checksums), self._advice.for_other_data,
            )  # fmt: skip

    def log_end(self, sent: int, received: int) -> None:
        """Logs the bytes sent and received, and the speedup of the shared steps."""
        if self._steps > 1:
            gain = self._speed_up.in_words()
            LOG.info(
                "finished %s synchronous steps: sent %s, received %s%s",
                f"{self._script_steps:,}", format_size(sent), format_size(received),
                f". {gain}" if gain else "",
            )  # fmt: skip
        self._speed_up = SpeedUp()
        self._latest_clock = None
        self._max_speedup = 1.0
        self._steps = 0
        self._steps_at_review = 0
        self._steady_since = 0
        self._script_steps = 0
