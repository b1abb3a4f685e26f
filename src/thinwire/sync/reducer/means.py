"""Keeps the `GradientMean` of each optimizer from step to step."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import is_
from typing import Any

from torch import Tensor

from thinwire.sync.reducer.mean import GradientMean

SIZES = "sizes/"
"""In a stored state, this prefix and a mean's number name that mean's `GradientMean.sizes`."""
NewMean = Callable[[Sequence[Tensor], int, bool], GradientMean]
"""A factory for a `GradientMean`; see `MeanPlacement.new_mean` for the arguments."""


class Means:
    """The `GradientMean` objects of one machine. There are none while the machine trains alone.

    Attributes:
        by_number: the existing means, keyed by their number.
    """

    def __init__(self, new_mean: NewMean) -> None:
        self.by_number: dict[int, GradientMean] = {}
        self._new_mean = new_mean
        # Sizes from a loaded state, kept until their mean is created.
        self._received_sizes: dict[str, Sequence[Tensor] | Tensor] = {}

    def is_current(self, number: int, params: Sequence[Tensor]) -> bool:
        """Returns whether the mean with this number exists, and has exactly these tensors."""
        mean = self.by_number.get(number)
        if mean is None or len(mean.params) != len(params):
            return False
        return all(map(is_, mean.params, params))

    def of(self, number: int, params: Sequence[Tensor], has_stepped: bool) -> GradientMean:
        """Returns the mean with this number. It is created anew if the trained tensors changed."""
        if not self.is_current(number, params):
            self.release(number)  # The new buffers may need its memory.
            mean = self.by_number[number] = self._new_mean(params, number, has_stepped)
            sizes = self._received_sizes.pop(f"{SIZES}{number}", None)
            if sizes is not None:
                mean.load_sizes(sizes)
        return self.by_number[number]

    def entries(self) -> dict[str, Sequence[Tensor] | Tensor]:
        """Returns the entries of a state that let a newcomer decode the same gradients."""
        current_sizes = {
            f"{SIZES}{number}": mean.sizes() for number, mean in self.by_number.items()
        }
        return dict(sorted((self._received_sizes | current_sizes).items()))

    def load(self, entries: Mapping[str, Any]) -> None:
        """Frees all means, and keeps the sizes in a state's entries for the means created next."""
        self.clear()
        self._received_sizes = {n: sizes for n, sizes in entries.items() if n.startswith(SIZES)}

    def release(self, number: int) -> None:
        """Frees one mean, if it exists."""
        self.by_number.pop(number, None)

    def clear(self) -> None:
        """Frees all means. A later group starts with new means."""
        self.by_number = {}
        self._received_sizes = {}
