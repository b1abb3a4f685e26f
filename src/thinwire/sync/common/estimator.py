"""Estimates what a loop's step would cost on several machines, before they have taken one."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from thinwire.algorithm.waits import Wait
from thinwire.coordination.plans.timer import StepTimes
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts, factoring_seconds
from thinwire.sync.reducer.means import Means


class StepEstimator:
    """Implements `Replica.costs` and `Replica.estimates` for any loop.

    Args:
        means: the loop's gradient means.
        device: where the model computes.
        untimed_seconds: the duration of a whole step, until one has been timed.

    Attributes:
        means, device: see above.
        times: the durations of the latest steps.
    """

    def __init__(self, means: Means, device: torch.device, untimed_seconds: float) -> None:
        self.means = means
        self.device = device
        self.times = StepTimes()
        self._untimed_seconds = untimed_seconds

    def costs(self, machines: int, trained: Callable[[], Sequence[Tensor]]) -> StepCosts:
        """Returns the costs of a step in equal parts, without the link's.

        Args:
            machines: the number of parts.
            trained: returns the tensors whose gradients a step exchanges.
        """
        means = [self.means.by_number.get(number) for number in self.means.last_exchanges]
        if means and all(means):  # The means have already counted their elements.
            entries = sum(sum(mean.entries) for mean in means if mean)
        else:
            entries = BLOCK * max(1, sum(blocks_of(p.numel()) for p in trained()))
        seconds, fraction = self.times.quick() if self.times.steps else (self._untimed_seconds, 1.0)
        step = seconds / fraction / machines  # `seconds` was for that fraction of a step's samples.
        return StepCosts(step, Wait(), entries, factoring=factoring_seconds(entries, self.device))

    def estimates(self, steps_left: int | None, has_ranks: bool = False) -> TrainingEstimates:
        """Returns the estimates for a loop with so many further steps; None if that is unknown."""
        exchanges = max(1, len(self.means.last_exchanges))
        # A rehearsal runs on the first rank, whose gradients must stay those of the other ranks.
        return TrainingEstimates(steps_left, exchanges, exchanges == 1 and not has_ranks)
