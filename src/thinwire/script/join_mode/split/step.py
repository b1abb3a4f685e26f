"""Collects what a script does for one gradient: its parts, their weights and their losses."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from thinwire.coordination.plans.plan import Plan
from thinwire.script.join_mode.split.divisors import Divisor
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.values import LossValues

MAX_PARTS = 256
"""No step is expected to have more batches than this. Earlier ones are forgotten."""


class StepTotal(NamedTuple):
    """The sum of all parts that this machine has computed for one gradient.

    Args:
        fraction: the fraction of the whole step that they make up.
        weight: the count over which their loss is a mean, such as samples or tokens.
        plan: the plan that has assigned the last part; None if no plan has.
        parts: the number of parts.
    """

    fraction: float = 1.0
    weight: Divisor = 1.0
    plan: Plan | None = None
    parts: int = 1

    def weight_in_mean(self, plan: Plan) -> Divisor:
        """Returns `weight`, divided among the plan's machines if each computes the whole step.

        Residuals (what compression has left out) are scaled like these weights. If the weights of N
        machines added up to N steps, the next split step would get N times the rounding error.

        Example:
            >>> plan = Plan.of_all("sample", (1,) * 8)
            >>> [StepTotal(*each).weight_in_mean(plan) for each in ((1 / 8, 6), (1, 48))]
            [6, 6.0]
        """
        if self.fraction < 1:
            return self.weight
        return self.weight / max(1, len(plan.active_machines))


class Step:
    """What a script has done since its last gradient was used. `StepSplitter` creates each.

    Args:
        previous: the total of the step before this one.

    Attributes:
        previous: see above.
        weights: the weight of each backward pass; None for one whose loss shows no divisor.
        losses: the losses of those passes, if the machines are to average them.
    """

    def __init__(self, previous: StepTotal) -> None:
        self.previous = previous
        self.weights: list[Divisor | None] = []
        self.losses = LossValues()
        self._parts: deque[StepPart] = deque(maxlen=MAX_PARTS)

    def add_part(self, part: StepPart) -> None:
        """Records a part that the script is about to train on."""
        self._parts.appendleft(part)

    def add_pass(self, weight: Divisor | None) -> None:
        """Records a backward pass, and its weight."""
        self.weights.append(weight)

    def trained_parts(self) -> list[StepPart]:
        """Returns the parts that have had a pass, newest first. A resumed script skips others."""
        return [*islice(self._parts, len(self.weights))]

    def total(self, parts: Sequence[StepPart], uses_divisors: bool) -> StepTotal:
        """Adds up some parts of this step.

        Args:
            parts: at least one part, the newest first.
            uses_divisors: whether the weights of the passes count, and not those of the parts.
        """
        known = [weight for weight in self.weights if weight is not None]
        weight: Divisor
        if not self.weights:  # A second optimizer takes its gradient from the first one's passes.
            weight = self.previous.weight
        elif uses_divisors and len(known) == len(self.weights):
            weight = sum(known)
        else:
            weight = sum([part.weight for part in parts])
        fraction = math.fsum([part.fraction for part in parts]) / len(parts)
        return StepTotal(fraction, weight, parts[0].plan, len(parts))
