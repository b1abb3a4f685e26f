"""Finds a run that is slower than its fastest machine alone, and chooses a faster subset.

Synchronous steps and local steps follow the same rule. A lasting `Slowdown` is only a suspicion,
since the time of a smaller group is an estimate. So that group takes some steps, and the other
machines stand by only if `is_faster` holds for their measured time. Those steps are a *trial*.

In a machine's `StepReport`, `seconds` is its compute time for its `fraction` of a step, and `whole`
is its time for a whole step. A group's *period* is its seconds per step, including the exchange.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.planner import Reports
from thinwire.coordination.plans.ratio import relative_speeds

MIN_SLOWDOWN = 1.02
"""A group counts as slower than one machine if its steps take longer by more than this factor."""
MIN_SECONDS = 30.0
MIN_COMPARISONS = 4
"""A group must be slower than its fastest machine this many times in a row, over `MIN_SECONDS`."""
MIN_ESTIMATED_GAIN = 1.1
"""A smaller group is tried only if it promises this speedup over one machine."""
MIN_TRIAL_COST = 6.0
"""The minimum assumed cost, in seconds, of trying the dropped machines again."""
FIRST_RETRY = 30.0
MAX_RETRY = 3600.0
"""A standby machine is tried again after `FIRST_RETRY` seconds, doubling up to `MAX_RETRY`."""
RETRY_SHARE = 0.02
"""The fraction of the other machines' time that retries of a standby machine may cost."""
TRIAL_SHARE = 0.005
"""The fraction of a run's time that the trials of one width, or of fewer machines, may cost."""


class Subset(NamedTuple):
    """A subset of the machines, and the estimated seconds that their exchange adds to each step."""

    machines: Sequence[int]
    overhead: float


class Slowdown(NamedTuple):
    """The evidence that a group is slower than one machine.

    Args:
        comparisons: the number of consecutive comparisons that have found the group slower.
        seconds: the total duration of the steps that those comparisons cover.
        period: the group's seconds per step at the latest comparison.
        alone: the seconds per step on the fastest machine alone.
    """

    comparisons: int = 0
    seconds: float = 0.0
    period: float = 0.0
    alone: float = 0.0

    def after(self, steps: float, period: float, alone: float) -> Slowdown:
        """Returns the evidence after another comparison, which covers `steps` steps."""
        if not is_faster(alone, period):
            return Slowdown()
        return Slowdown(self.comparisons + 1, self.seconds + steps * period, period, alone)

    @property
    def is_proven(self) -> bool:
        """Whether the slowdown has lasted long enough to act on it."""
        return self.comparisons >= MIN_COMPARISONS and self.seconds >= MIN_SECONDS

    @property
    def cost_of_trial(self) -> float:
        """The seconds that the run would lose by finding the same slowdown again."""
        lost = self.seconds * (1 - self.alone / self.period) if self.comparisons else 0.0
        return max(MIN_TRIAL_COST, lost)

    def machines_to_keep(self, subsets: Iterable[Subset], reports: Reports) -> list[int]:
        """Returns the machines that should keep training: a subset, or just the fastest machine."""
        # Pairs of seconds per step and machines. The division favours the single machine.
        estimates = [(self.alone / MIN_ESTIMATED_GAIN, fastest_first(reports)[:1])]
        for machines, overhead in subsets:
            computing = max(computing_seconds([reports[machine] for machine in machines]))
            estimates.append((computing + overhead, [*machines]))
        return sorted(min(estimates)[1])

    def warn(self, machines: int, cause: str, outcome: str, fewer: int = 1) -> None:
        """Logs that some machines are slower than `fewer`, why, and what the run does about it."""
        log_warning(
            "slow-rounds",
            "%d machines are slower than %s for this job (%.2fx): a step takes %s instead of %s. "
            "%s. %s",
            machines, "one" if fewer == 1 else fewer, self.alone / self.period,
            format_seconds(self.period), format_seconds(self.alone), cause, outcome,
        )  # fmt: skip

    def likely_cause(self, reports: Reports) -> str:
        """Returns the likely cause of the slowdown, and a remedy."""
        computing = max(report.seconds for report in reports.values())
        # The threshold is halfway between a whole step and a perfect N-th of it.
        if computing > (1 + 1 / len(reports)) / 2 * self.alone:
            return (
                f"A machine needs {format_seconds(computing)} just for its share. Try a larger "
                "batch"
            )
        return (
            f"The exchange adds {format_seconds(self.period - computing)}. Try a larger batch or "
            "a faster link"
        )


def is_faster(seconds: float, period: float) -> bool:
    """Returns whether steps of so many `seconds` clearly beat a group's steps of this `period`."""
    return 0 < MIN_SLOWDOWN * seconds < period


def fastest_first(reports: Reports) -> list[int]:
    """Sorts machines by speed. Ties go to the lowest number, which is usually the listener."""
    rates = [report.seconds / report.fraction for report in reports.values()]
    speeds = dict(zip(reports, relative_speeds(rates), strict=True))
    return sorted(reports, key=lambda machine: (-speeds[machine], machine))


def seconds_to_retry(tries: int, cost: float = 0.0) -> float:
    """Returns the seconds that a machine stands by after `tries` tries of `cost` seconds each.

    Example:
        >>> seconds_to_retry(1), seconds_to_retry(3), seconds_to_retry(1, cost=10)
        (30.0, 120.0, 500.0)
    """
    return max(min(FIRST_RETRY * 2.0 ** min(tries - 1, 16), MAX_RETRY), cost / RETRY_SHARE)


def who_trains(kept_machines: Collection[int], machines: Collection[int]) -> str:
    """Returns a log message that says which of the `machines` keep training and which stand by."""
    dropped = {*machines} - {*kept_machines}
    training = f"Machines {_listed(kept_machines)} train on"
    if len(kept_machines) == 1:
        training = f"Machine {_listed(kept_machines)} trains on alone"
    if len(dropped) == 1:
        return f"{training}. Machine {_listed(dropped)} stands by, and is tried again later"
    return f"{training}. Machines {_listed(dropped)} stand by, and are tried again later"


def _listed(machines: Collection[int]) -> str:
    return ", ".join(map(str, sorted(machines)))


def computing_seconds(steps: Sequence[StepReport]) -> list[float]:
    """Estimates each machine's compute time if only these machines share a step.

    Each machine's time is interpolated between its current share and a whole step.
    """
    covered = sum(step.fraction for step in steps)
    seconds = []
    for step in steps:
        # The fraction that this machine takes over from the machines that are left out.
        added = step.fraction / min(1.0, covered) - step.fraction
        per_fraction = (step.whole - step.seconds) / (1 - step.fraction) if added else 0.0
        seconds.append(step.seconds + added * max(0.0, per_fraction))
    return seconds
