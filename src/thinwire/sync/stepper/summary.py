"""Logs the speed of synchronous steps: once it is steady, and at their end.

A *review* is an exchange in which all members report their timings; see membership/review.py. The
*speedup* compares a step with the time that the fastest machine would need for a *whole* batch.
*Contention* is the factor by which that time shrinks once other machines on the same computer are
idle. `Stepper` calls `step_ends` in each step, `review_ends` after a review, and `log_end` at the
end.
"""

from __future__ import annotations

from thinwire.base.log import LOG
from thinwire.base.units import format_poor_speedup, format_seconds, format_size
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.speed_up import Clock, SpeedUp
from thinwire.coordination.plans.streak import MIN_SPEEDUP
from thinwire.coordination.plans.timer import StepTimes
from thinwire.sync.costs.contention import FIRST_SOLO_STEP, shares_kernel, whole_steps_alone
from thinwire.sync.costs.subsets import script_seconds
from thinwire.sync.membership.review import Reviewer
from thinwire.sync.reducer.frames import Frames, Reports, StepSample
from thinwire.sync.stepper.width_log import WidthLog

FORECAST_STEPS = 8
"""A forecast is made once this many steps in a row have had the same plan and bits."""
FORECAST_SECONDS = 45.0
"""A run with long steps makes its forecast after this time instead."""
GOOD_EFFICIENCY = 0.75
"""A run names its bottleneck if it reaches less than this share of the ideal speedup."""
MAX_DOUBTFUL_SHARE = 0.1
"""A speedup is logged only if one machine's time was known for all but this share of the steps."""


class StepSummary:
    """Tracks and logs the exchanges of one machine.

    Args:
        times: the durations of the machine's steps.
        data_advice: what the user should do if the machines read different batches.

    Attributes:
        widths: counts the steps at each width.
    """

    def __init__(self, times: StepTimes, data_advice: str) -> None:
        self._times = times
        self._data_advice = data_advice
        self._contention = 1.0
        # The batch of the script's last step, and the optimizers that have stepped in it.
        self._place: object = None
        self._stepped: set[int] = set()
        # The plan and the bits of the last review.
        self._steady = (-1, 0.0)
        self._has_forecast = False
        self._has_warned_of_data = False
        self._reset_training()

    def _reset_training(self) -> None:
        self.widths = WidthLog()
        self._speed_up = SpeedUp()
        self._max_speedup = 1.0
        # The clock at the end of the last step. It is recorded at the next report or step alone.
        self._latest_clock: Clock | None = None
        self._steps = 0
        self._script_steps = 0
        self._steps_at_review = 0
        self._steady_since = 0
        # The steps for which the time of one machine was not known well enough.
        self._doubtful_steps = 0
        self._samples = 0
        self._script_seconds = 0.0
        self._overhead_seconds = 0.0

    def add_sample(self, sample: StepSample) -> None:
        """Records this machine's times in a step with others."""
        self._samples += 1
        self._script_seconds += sample.script
        self._overhead_seconds += sample.overhead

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

    def review_ends(self, reports: Reports, plan: int, reviewer: Reviewer) -> None:
        """Records a review's reports, and the number of the resulting plan."""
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
        previous_plan, _ = self._steady
        if plan == previous_plan:
            self._speed_up.correct(contention / self._contention)
        self._contention = contention
        if (plan, reviewer.controller.bits) != self._steady:
            self._steady = plan, reviewer.controller.bits
            self._steady_since = self._steps
        self._speed_up.take_reports(
            solo_reports, weight=max(1, self._steps - self._steps_at_review)
        )
        baseline = min(timed_machines, key=whole_seconds.__getitem__, default=None)
        is_current = baseline is not None and reports[baseline].is_whole_current
        if not is_current and all(report.step.seconds for report in reports.values()):
            self._doubtful_steps += self._steps - self._steps_at_review
        self._steps_at_review = self._steps
        if measured := [
            solo_reports[machine] for machine in active_reports if solo_reports[machine].is_measured
        ]:
            # The run cannot be faster than its fastest machine is at its own share.
            self._max_speedup = max(
                self._max_speedup, 1 / min(measured, key=lambda report: report.whole).fraction
            )
            self._speed_up.limit = self._max_speedup
        if not self._has_forecast and reviewer.controller.timings.period:
            self._forecast(active_reports, is_current, reviewer)

    def _forecast(self, reports: Reports, is_current: bool, reviewer: Reviewer) -> None:
        """Logs the speed of the steps once it is steady, and the bottleneck of slow ones."""
        steps = self._steps - self._steady_since
        shares_host = shares_kernel(reports)
        # A solo step, in which the other machines wait, has yet to measure the contention.
        awaits_solo_step = shares_host and self._contention == 1 and steps < 2 * FIRST_SOLO_STEP
        is_early = self._script_seconds + self._overhead_seconds < FORECAST_SECONDS
        if (is_early and (steps < FORECAST_STEPS or awaits_solo_step)) or len(reports) < 2:
            return
        self._has_forecast = True
        period = reviewer.controller.timings.period
        if is_current:  # One machine's time for a whole step is known.
            shared_work = min(report.shared_work for report in reports.values())
            speed_up = (self._speed_up.whole + shared_work) / period
            efficiency = speed_up / self._max_speedup
            gain = self._speed_up.ratio_in_words(speed_up)
            text = f"forecast: {gain}, at {format_seconds(period)} per step"
        else:
            efficiency = min(script_seconds(reviewer.controller.timings.steps).values()) / period
            speed_up = efficiency * len(reports)  # At best.
            text = f"a step takes {_step_in_words(period, 1 - efficiency)}"
        if speed_up < MIN_SPEEDUP and is_current:
            gain = format_poor_speedup(min(speed_up, self._speed_up.limit))
            text = f"forecast: {gain}, at {format_seconds(period)} per step"
        if efficiency < GOOD_EFFICIENCY or speed_up < MIN_SPEEDUP:
            text = f"{text}. {reviewer.bottleneck(reports)}"
        log_warning("slow-rounds", "%s", text, mild=speed_up >= MIN_SPEEDUP)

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
                sorted(checksums), self._data_advice,
            )  # fmt: skip

    def log_end(self, sent: int, received: int, is_complete: bool) -> None:
        """Logs the bytes sent and received, the speed of the shared steps, and their widths."""
        if self._steps > 1:
            LOG.info(
                "%s %s synchronous steps: sent %s, received %s%s. Compression: %s",
                "finished" if is_complete else "stopped after",
                f"{self._script_steps:,}", format_size(sent), format_size(received),
                self._speed_in_words(), self.widths.status(),
            )  # fmt: skip
        self._reset_training()

    def _speed_in_words(self) -> str:
        gain = self._speed_up.in_words()
        if gain and self._doubtful_steps <= MAX_DOUBTFUL_SHARE * self._steps:
            return f". {gain}"
        if not self._samples:
            return ""
        seconds = self._script_seconds + self._overhead_seconds
        step = _step_in_words(seconds / self._samples, self._overhead_seconds / seconds)
        return f". A step took {step}"


def _step_in_words(seconds: float, overhead_share: float) -> str:
    return (
        f"{format_seconds(seconds)}, {max(0.0, overhead_share):.0%} of it waiting and compressing"
    )
