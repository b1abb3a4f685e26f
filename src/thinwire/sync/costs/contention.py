"""Measures how machines on one computer slow each other, to correct the speedup's baseline.

In a *solo step*, one machine computes while its neighbours wait. Machines that share a kernel are
known to be neighbours. Virtual machines only may be, so they take fewer solo steps, and a solo step
counts only if it stands out from the noise. A *whole step* is all machines' samples of a step.
"""

from __future__ import annotations

from typing import NamedTuple

from thinwire.sync.reducer.frames import Report, Reports

FIRST_SOLO_STEP = 24
"""Machines that share a kernel take their first solo step after this many steps."""
FIRST_SOLO_STEP_IF_VIRTUAL = 100
"""The first solo step of virtual machines. It costs about one step, so at most 1% of their time."""
SOLO_STEP_GROWTH = 3
"""The factor by which the step number grows from one solo step to the next."""
MIN_SOLO_STEPS = 3
"""Fewer solo steps may have been quick by chance, and so do not count against a group."""
SOLO_TIMEOUT_STEPS = 3
"""A machine waits for its turn for at most the duration of this many steps."""


class SoloStep(NamedTuple):
    """A step in which the machines on one computer take turns, to time each other's influence.

    Args:
        after: the machine for whose gradient this one waits before it computes; None for the first.
        is_exclusive: whether no other machine on this computer computes meanwhile.
        timeout: the longest wait, in seconds.
    """

    after: int | None
    is_exclusive: bool
    timeout: float


def shares_kernel(reports: Reports) -> bool:
    """Returns whether any two of these machines are known to run on one computer."""
    hosts = [report.host for report in reports.values() if report.host]
    return len({*hosts}) < len(hosts)


def first_solo_step(reports: Reports) -> int:
    """Returns the number of steps that a group takes before its first solo step."""
    return FIRST_SOLO_STEP if shares_kernel(reports) else FIRST_SOLO_STEP_IF_VIRTUAL


def solo_step_role(machine: int, reports: Reports, period: float) -> SoloStep | None:
    """Returns a machine's part in a solo step; None if it cannot have a neighbour.

    Args:
        machine: the machine's number.
        reports: the reports of all members.
        period: the seconds of a usual step.
    """
    local_report = reports[machine]
    neighbours = [
        number
        for number, report in reports.items()
        if _on_one_kernel(local_report, report)
        or (local_report.may_be_virtual and report.may_be_virtual)
    ]
    if len(neighbours) < 2:
        return None
    # The baseline is the fastest machine, which has the largest share. Rotating shares differ by
    # a little from review to review, and must not change the machine.
    largest = max(reports[number].step.fraction for number in neighbours)
    first = min(n for n in neighbours if reports[n].step.fraction > 0.9 * largest)
    timeout = SOLO_TIMEOUT_STEPS * period
    if machine == first:
        return SoloStep(None, True, timeout)
    return SoloStep(first, len(neighbours) == 2, timeout)


def whole_steps_alone(reports: Reports, min_solo_steps: int = 1) -> dict[int, float]:
    """Returns each machine's seconds for a whole step, if no other machine used its computer.

    Args:
        reports: the reports of all members.
        min_solo_steps: a machine's own measurement counts only after this many solo steps.
    """
    measured = [report for report in reports.values() if report.solo_steps >= min_solo_steps]

    def contention_factor(report: Report) -> float:
        """Returns the factor, at most 1, by which a step shrinks while the neighbours are idle."""
        if report.was_timed_alone:
            return 1.0
        has_measured = report.solo_steps >= min_solo_steps
        machines_on_kernel = sum(_on_one_kernel(report, other) for other in reports.values())
        if machines_on_kernel < 2:  # It has no known neighbour.
            return report.contention if has_measured and report.is_contention_clear else 1.0
        if has_measured:
            return report.contention
        # Borrow the most cautious measurement of a neighbour.
        return max((e.contention for e in measured if _on_one_kernel(report, e)), default=1.0)

    return {
        machine: report.step.whole * contention_factor(report)
        for machine, report in reports.items()
    }


def _on_one_kernel(first: Report, second: Report) -> bool:
    return bool(first.host) and first.host == second.host
