"""Estimates whether a machine on a slow link speeds up a run, and whether a newcomer catches up.

A *probe* is a short test transfer to the listener. A machine that *stands by* is idle, and asks to
be admitted again later. A newcomer's *gap* is the number of steps by which it is behind the run.
The *leader* is the member that admits newcomers, and sends them the state. With *local steps*, the
alternative to synchronous ones, machines average their weights only every few steps.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from thinwire.algorithm.waits import Wait
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.step_sampler import MAX_READ_AHEAD
from thinwire.sync.costs.estimates import (
    LOCAL,
    MIN_GAIN,
    HiddenTransfer,
    StepCosts,
    best_bits,
    why_local,
)
from thinwire.sync.gradients.widths import DENSE_WIDTHS, SAFE_BITS
from thinwire.sync.reducer.frames import LinkReport, Report, Reports

PROBE_ERROR = 2.0
"""The factor by which a link may be faster than its probe, which suffers from TCP's slow start."""
MIN_SLOW_PROBES = 3
"""This many slow probes in a row, which span 90 seconds, tell a slow link from a brief slowdown."""
FIRST_STEP_ERROR = 2.0
"""The factor by which a machine may be faster than its first step suggests."""
MIN_PROGRESS = 0.25
"""A newcomer gains on the run if fast-forwarding its missed steps closes this share of the gap."""
WEIGHT_BYTES = 4
"""The bytes per parameter that a newcomer receives with local steps: the weights."""
STATE_BYTES = 12
"""The bytes per parameter with synchronous steps: the weights, and Adam's state."""
STEPS_OF_TRIAL = 12
"""The assumed number of slow steps before a run drops a newcomer that does not help."""
CHEAP_TRIAL_SECONDS = 10.0
"""A machine is simply tried if its pause and its first steps cost the run less than this."""
NO_GAIN = (
    "with local steps the run would end no sooner than without this machine. To use them anyway, "
    "start the run with --sync updates"
)


class TrainingEstimates(NamedTuple):
    """A machine's estimates about its training.

    Args:
        first_step: the seconds from the first batch to the end of its backward pass; 0 if unknown.
        steps_left: the number of remaining steps; None if the script does not show its end.
        exchanges: the number of exchanges in each step.
        why_intolerant: why noise may harm the training; "" for a kind that bears it.
    """

    first_step: float = 0.0
    steps_left: int | None = None
    exchanges: int = 1
    why_intolerant: str = ""


def is_too_slow(probed: StepCosts) -> bool:
    """Returns whether a probe rules out synchronous steps. In doubt, real steps decide."""
    link = Wait(probed.link.latency, probed.link.per_byte / PROBE_ERROR)
    # A link that needs low-rank factors even then gets no benefit of the doubt: they cost time that
    # a first step does not show, and a wrong guess would leave the run no faster than one machine.
    optimistic = probed._replace(link=link, min_bits=max(probed.min_bits, min(DENSE_WIDTHS)))
    return best_bits(optimistic) == best_bits(probed) == LOCAL  # Both prefer local steps.


def state_seconds(costs: StepCosts) -> float:
    """Returns the seconds for which a run pauses to send its state over the link."""
    return STATE_BYTES * costs.entries * costs.link.per_byte


def why_not_worth(costs: StepCosts, machines: int, pause: float, steps: float) -> str:
    """Returns why a newcomer would cost a run more time than it saves; "" if it may not.

    Args:
        costs: the costs of a step with the newcomer, from a probe of its link.
        machines: the number of machines with the newcomer.
        pause: the seconds for which the run would wait for the newcomer's state.
        steps: the number of steps for which the newcomer is likely to stay.

    Example:
        >>> costs = StepCosts(1.0, Wait(0.001, 8 / 100e6), 20_000_000)
        >>> why_not_worth(costs, 2, pause=20, steps=1000)
        ''
        >>> why_not_worth(costs, 2, pause=20, steps=10)
        'sending it the state takes 20 s, which its next 10 steps would not repay'
    """
    # The seconds of a step without the newcomer, whose work the others would divide.
    without = costs.step * machines / (machines - 1)
    optimistic = costs._replace(link=Wait(costs.link.latency, costs.link.per_byte / PROBE_ERROR))
    first_loss = STEPS_OF_TRIAL * max(0.0, optimistic.seconds(costs.safe_bits) - without)
    if pause + first_loss < CHEAP_TRIAL_SECONDS:
        return ""
    saved = without - min(optimistic.seconds_by_width().values())
    if saved <= 0:
        return why_local(costs)
    if saved * steps > pause:
        return ""
    return (
        f"sending it the state takes {format_seconds(pause)}, which its next {steps:.0f} steps "
        "would not repay"
    )


def relative_speed(first_step: float, leader: TrainingEstimates) -> float:
    """Estimates a newcomer's speed relative to the leader's, at most 1, from their first steps."""
    if not (first_step and leader.first_step):
        return 1.0
    return min(1.0, FIRST_STEP_ERROR * leader.first_step / first_step)


def local_steps_gain(
    costs: StepCosts, costs_without: StepCosts, steps_left: int | None = None
) -> bool:
    """Returns whether local steps with a machine clearly beat synchronous ones without it.

    Args:
        costs: the costs of a step with the machine.
        costs_without: the costs of a step without the machine.
        steps_left: the steps in which the model's transfer must be made up for; None for no limit.

    Example:
        >>> two = StepCosts(0.5, Wait(0.05, 8 / 10e6), 50_000_000)
        >>> one = StepCosts(1.0, Wait(), 50_000_000)
        >>> local_steps_gain(two, one, steps_left=5000), local_steps_gain(two, one, steps_left=200)
        (True, False)
    """
    bits = best_bits(costs_without)
    if bits == LOCAL:
        return True  # The other links are too slow as well.
    seconds = costs.seconds(LOCAL)
    if steps_left is not None:
        seconds += WEIGHT_BYTES * costs.entries * costs.link.per_byte / max(1, steps_left)
    return costs_without.seconds(bits) > MIN_GAIN * seconds


def why_no_local_steps(why_intolerant: str) -> str:
    """Returns a sentence on why the run does not turn to local steps, and how to get them."""
    reason = f"could raise the loss, since {why_intolerant}" if why_intolerant else "may not gain"
    return f"Local steps {reason}. To take them anyway, start the run with --sync updates"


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


def log_slow_link(machine: int, reason: str, slow_probes: int) -> None:
    """Logs that a machine stands by, after `slow_probes` slow probes in a row."""
    if slow_probes in (1, MIN_SLOW_PROBES):  # The other probes bring no news.
        log_warning(
            "slow-machine",
            "machine %d stands by, and measures its link again later, since %s",
            machine, reason, mild=slow_probes == 1,
        )  # fmt: skip


def costs_in(reports: Reports, floor: float = SAFE_BITS) -> StepCosts:
    """Returns the costs of a step, from the reports of members of which at least one computes.

    `floor` is the fewest bits that the loss allows. The user's `--min-bits` replaces it.
    """
    step = max(report.step.seconds for report in reports.values() if report.has_share)
    links = [report.link for report in reports.values()]
    link = LinkReport(*map(max, zip(*links, strict=True)))  # The maximum of each field.
    slowest = max(links, key=lambda link_report: link_report.per_byte)
    overlap = HiddenTransfer(slowest.overlap_seconds, min(1.0, slowest.overlap_share))
    wait = Wait(link.latency, link.per_byte) if len(links) > 1 else Wait()
    costs = StepCosts(step, wait, link.entries, link.round_seconds, overlap)
    min_bits = max(link.asked_bits or floor, link.reachable_bits)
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
