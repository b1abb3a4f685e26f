"""Names what keeps a group's steps from being faster, from their measured times."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from thinwire.base.units import format_seconds
from thinwire.sync.costs.steps import GroupStep, quantile, typical
from thinwire.sync.costs.subsets import script_seconds
from thinwire.sync.reducer.frames import Reports


def describe_bottleneck(
    steps: Sequence[GroupStep], reports: Reports, transfer: float, link_advice: str
) -> str:
    """Returns the largest loss of time, and its remedy.

    Args:
        steps: the latest steps, at least two.
        reports: the members' reports.
        transfer: the seconds for which the link holds up a step at most.
        link_advice: the remedy for a slow link.
    """
    steps = typical(steps)
    cost = fmean(step.cost for step in steps)  # What the exchange of gradients adds to a step.
    parts = script_seconds(steps)  # By machine: the mean seconds of its own work.
    slowest = max(parts, key=parts.__getitem__)
    usual = quantile((step.samples[slowest].script for step in steps), 0.5)  # The median.
    fastest = min(parts, key=parts.__getitem__)
    report = reports[fastest].step
    # Maps each message to the seconds that its cause costs, which then fill the message's {}.
    causes = {
        f"The link adds {{}} to a step. {link_advice}": min(cost, transfer),
        "Compression and messages add {} to a step. Try a larger batch": cost - transfer,
        f"Machine {slowest} stalls in some steps, by {{}} on average. Check its data loader and "
        "its disk": parts[slowest] - usual,
        f"The others wait {{}} for machine {slowest}. Check its load, or try a larger batch": (
            usual - parts[fastest]
        ),
        "Each machine spends {} on work that a smaller share does not shorten, such as the "
        "optimizer. Try a larger batch": parts[fastest] - report.whole * report.fraction,
    }
    text = max(causes, key=causes.__getitem__)
    return text.format(format_seconds(causes[text]))
