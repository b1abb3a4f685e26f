"""Gives a script the losses of whole steps, although it computes only a part of each.

A loss that is read after its backward pass is overwritten; see values.py. One that is read before
that pass is asked for; see reads.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from torch import Tensor

from thinwire.script.join_mode.split.decisions import place_of_decision
from thinwire.script.join_mode.split.other_parts import OtherParts, weighted_mean
from thinwire.script.join_mode.split.terms import KnownTerms, LossGraph
from thinwire.script.join_mode.split.values import LossValues

SEARCHED_PASSES = 2
"""The number of initial passes searched for a loss-based decision, since a GAN has two losses."""
MAX_CACHED_PASSES = 8
"""The later passes of a step share one cache of their losses' terms."""


class LossGraphs:
    """Reads the graphs of one training's losses.

    Attributes:
        decision: the source line at which the script acts on its training loss; "" if it does not.
    """

    def __init__(self) -> None:
        self.decision = ""
        self._searched_passes = 0
        # Each pass of a step has its own cache, since the passes may have different losses.
        self._known_terms: defaultdict[int, KnownTerms] = defaultdict(dict)

    def read(self, loss: Tensor, earlier_passes: int) -> LossGraph:
        """Returns the graph of a loss, before which its step has had so many passes."""
        return LossGraph(loss, self._known_terms[min(earlier_passes, MAX_CACHED_PASSES)])

    def look_for_decision(self, graph: LossGraph) -> None:
        """Sets `decision`, if the script acts on one of its first losses."""
        if not self.decision and self._searched_passes < SEARCHED_PASSES:
            self._searched_passes += 1
            self.decision = place_of_decision(graph.scalars)


def share_losses(
    losses: LossValues, other_parts: OtherParts, weight: float, fraction: float
) -> None:
    """Overwrites the losses of the passes since the last call with the whole step's values.

    Args:
        losses: this machine's losses.
        other_parts: queries the other machines.
        weight: the count over which the losses are means.
        fraction: the fraction of the step that this machine computes; 0 if its part is unused.
    """
    means = losses.means()
    if rows := other_parts.rows(f"losses {[*means]}", [weight, *means.values()], fraction):
        weights, *columns = zip(*rows, strict=True)
        step_means = (weighted_mean(column, weights) for column in columns)
        losses.write(dict(zip(means, step_means, strict=True)))
    losses.clear()


def whole_metrics(
    metrics: Mapping[str, float], other_parts: OtherParts, fraction: float
) -> dict[str, float]:
    """Averages a trainer's metrics over the machines; returns {} if they cannot be queried."""
    names = sorted(metrics)
    numbers = [fraction, *(metrics[name] for name in names)]
    rows = other_parts.rows(f"metrics {names}", numbers, fraction)
    if not rows:
        return {}
    fractions, *columns = zip(*rows, strict=True)
    return {n: weighted_mean(col, fractions) for n, col in zip(names, columns, strict=True)}
