"""Keeps the `GradientMean` of each optimizer from step to step.

A `GradientMean` averages some tensors' gradients over the machines, and holds what compression has
not sent yet; see mean.py. That remainder is added to the next gradient, so it must outlive its
step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import is_

from torch import Tensor

from thinwire.sync.reducer.mean import GradientMean

NewMean = Callable[[Sequence[Tensor], int, bool], GradientMean]
"""A factory for a `GradientMean`; see `MeanPlacement.new_mean` for the arguments."""


class Means:
    """The `GradientMean` objects of one machine. There are none while the machine trains alone.

    Attributes:
        by_number: the existing means, keyed by their number.
        created: the number of means that have been created so far.
        last_exchanges: the number of the mean in each exchange of the last complete step.
    """

    def __init__(self, new_mean: NewMean) -> None:
        self.by_number: dict[int, GradientMean] = {}
        self.created = 0
        self.last_exchanges: Sequence[int] = ()
        self._new_mean = new_mean

    def step_is_complete(self, exchanges: Sequence[int]) -> None:
        """Records the number of the mean in each exchange of a step."""
        self.last_exchanges = exchanges

    def _is_current(self, number: int, params: Sequence[Tensor]) -> bool:
        """Returns whether the mean with this number exists, and suits exactly these tensors."""
        mean = self.by_number.get(number)
        if mean is None or len(mean.params) != len(params):
            return False
        # Both the residual and low-rank factors would fill in what a new hook masks.
        return all(map(is_, mean.params, params)) and not mean.has_new_masks()

    def of(self, number: int, params: Sequence[Tensor], has_stepped: bool) -> GradientMean:
        """Returns the mean with this number. It is created anew if the trained tensors changed."""
        if not self._is_current(number, params):
            self.release(number)  # The new residuals may need its memory.
            self.by_number[number] = self._new_mean(params, number, has_stepped)
            self.created += 1
        return self.by_number[number]

    def release(self, number: int) -> None:
        """Frees one mean, if it exists."""
        self.by_number.pop(number, None)

    def clear(self) -> None:
        """Frees all means. A later group starts with new means."""
        self.by_number = {}
