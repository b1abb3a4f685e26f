"""Estimates whether a machine on a slow link speeds up a run, and whether a newcomer catches up.

A *probe* is a short test transfer to the listener. A machine that *stands by* is idle, and asks to
be admitted again later. A newcomer's *gap* is the number of steps by which it is behind the run.
The *leader* is the member that admits newcomers, and sends them the state.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from thinwire.algorithm.waits import PROBE_SECONDS, Wait
from thinwire.base.units import format_seconds
from thinwire.coordination.plans.step_sampler import MAX_READ_AHEAD
from thinwire.sync.costs.choice import Choice, Machines, choose
from thinwire.sync.costs.estimates import HiddenTransfer, StepCosts, sizes_of_probe
from thinwire.sync.reducer.frames import LinkReport, Report, Reports

PROBE_ERROR = 2.0
"""The most that a link may be faster than its probe."""
PROBE_TRIPS = 4
PROBE_DELAY = 0.1
"""The round trips that a probe may lose to TCP's slow start, and the seconds to a busy host."""
ASSUMED_STEPS = 1000
"""A script that does not show its end is expected to take as many steps again, plus these."""
MIN_PROGRESS = 0.25
"""A newcomer gains on the run if fast-forwarding its missed steps closes this share of the gap."""
STEPS_OF_TRIAL = 12
"""The assumed number of slow steps before a run drops a newcomer that does not help."""
CHEAP_TRIAL_SECONDS = 10.0
"""A machine is simply tried if its pause and its first steps cost the run less than this."""


class TrainingEstimates(NamedTuple):
    """A machine's estimates about its training.

    Args:
        steps_left: the number of remaining steps; None if the script does not show its end.
        exchanges: the number of exchanges in each step.
        can_rehearse: whether the machine can rehearse a width while it trains alone.
    """

    steps_left: int | None = None
    exchanges: int = 1
    can_rehearse: bool = False

    def expected_steps(self, position: int) -> int:
        """Returns the steps that remain after so many steps; a guess if the end is unknown."""
        return position + ASSUMED_STEPS if self.steps_left is None else max(1, self.steps_left)


class Newcomer(NamedTuple):
    """What a leader knows about a machine that asks to be admitted.

    Args:
        costs: the costs of a step with the machine, from a probe of its link.
        seconds_without: the duration of a step without the machine.
        steps: the number of steps for which the machine is likely to stay.
        needs_state: whether the run would pause to send it the state now.
        was_too_slow: whether real steps have shown its link to be too slow before.
    """

    costs: StepCosts
    seconds_without: float
    steps: int
    needs_state: bool = True
    was_too_slow: bool = False


def choose_for(newcomer: Newcomer, waits: Mapping[float, int], can_rehearse: bool) -> Choice:
    """Returns whether a newcomer should train. In doubt it does, so that real steps decide.

    Args:
        newcomer: the machine.
        waits: the result of `StepCosts.waits`.
        can_rehearse: whether the leader trains alone, and could rehearse a width.
    """
    costs = newcomer.costs if newcomer.was_too_slow else _at_best(newcomer.costs)
    widths = costs.widths(waits)
    pause = costs.state_seconds if newcomer.needs_state else 0.0
    bits = choose(widths).bits
    first_loss = STEPS_OF_TRIAL * max(0.0, widths[bits].seconds - newcomer.seconds_without)
    if pause + first_loss < CHEAP_TRIAL_SECONDS and not newcomer.was_too_slow:
        return Choice(Machines.ALL, bits)
    later_pause = costs.state_seconds if can_rehearse else math.inf
    return choose(widths, newcomer.seconds_without, newcomer.steps, pause, later_pause)


def _at_best(probed: StepCosts) -> StepCosts:
    """Returns the costs on the fastest link that may have given this probe."""
    link = probed.link
    seconds = min(link.per_byte * sizes_of_probe(probed.entries)[-1], 2 * PROBE_SECONDS)
    doubt = PROBE_TRIPS * link.latency + PROBE_DELAY
    share = max(1 / PROBE_ERROR, 1 - doubt / max(seconds, doubt))
    return probed._replace(link=Wait(link.latency, share * link.per_byte))


def why_later(newcomer: Newcomer, choice: Choice) -> str:
    """Returns why `choose_for` has not admitted a newcomer, for the log."""
    seconds = newcomer.costs.seconds(choice.bits)
    if choice.machines is Machines.ALL_AFTER_REHEARSAL:
        return (
            f"its link needs {choice.bits:g}-bit gradients, and the run first measures on one "
            "machine whether the job tolerates compression"
        )
    if seconds < newcomer.seconds_without:
        return (
            f"sending it the state takes {format_seconds(newcomer.costs.state_seconds)}, which its "
            f"next {newcomer.steps} steps would not repay"
        )
    return (
        f"with {choice.bits:g}-bit gradients on its link, a step would take "
        f"{format_seconds(seconds)} instead of {format_seconds(newcomer.seconds_without)}"
    )


def needs_a_pause(gap: int, gap_before: float, optimizers: int) -> bool:
    """Returns whether a newcomer that is `gap` steps behind can join only if the run waits.

    `gap_before` is its gap when it last asked, or inf. A gap counts the steps of all `optimizers`.
    The newcomer's last `MAX_READ_AHEAD` steps have parts of the usual size. If it is half as fast
    as the run, those steps take as long as the run's new steps, so it would stay behind forever.

    Example:
        >>> needs_a_pause(34, 36, 1), needs_a_pause(17, 34, 1), needs_a_pause(900, 900, 1)
        (True, False, False)
    """
    gains_too_little = gap > (1 - MIN_PROGRESS) * gap_before
    return gains_too_little and gap <= 2 * MAX_READ_AHEAD * optimizers


def costs_in(reports: Reports) -> StepCosts:
    """Returns the costs of a step, from the reports of members of which at least one computes."""
    step = max(report.step.seconds for report in reports.values() if report.has_share)
    links = [report.link for report in reports.values()]
    link = LinkReport(*map(max, zip(*links, strict=True)))  # The maximum of each field.
    slowest = max(links, key=lambda link_report: link_report.per_byte)
    overlap = HiddenTransfer(slowest.overlap_seconds, min(1.0, slowest.overlap_share))
    wait = Wait(link.latency, link.per_byte) if len(links) > 1 else Wait()
    costs = StepCosts(step, wait, link.entries, link.round_seconds, overlap, link.factoring_seconds)
    min_bits = max(link.asked_bits, link.reachable_bits)
    return costs._replace(min_bits=min_bits, is_asked=bool(link.asked_bits))


def on_slowest_link(reports: Reports) -> int | None:
    """Returns the member whose link most others find slowest; None if none is named."""
    votes = Counter(
        report.link.slowest for report in reports.values() if report.link.slowest in reports
    )
    return max(votes, key=lambda machine: (votes[machine], machine), default=None)


def reports_without(machine: int, reports: Reports) -> Reports:
    """Returns the other members' reports, as they would be without that machine's link."""
    return {m: _without(machine, report) for m, report in reports.items() if m != machine}


def _without(machine: int, report: Report) -> Report:
    link = report.link
    if link.slowest == machine:
        link = link._replace(latency=link.latency_without, per_byte=link.per_byte_without)
    return report._replace(link=link)
