"""Gives a script the loss of the whole step, so that all machines decide alike by it.

The script's own tensors are overwritten after the backward pass. reads.py serves a script that
reads them before it.
"""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping

from torch import Tensor

from thinwire.internals.python import names_of
from thinwire.script.joined.split.divisors import Weighing
from thinwire.script.joined.split.terms import LossGraph
from thinwire.script.loops import LIBRARY_PACKAGES

SEARCHED_FRAMES = 3
"""A loop may leave the backward pass to a function, and that one to another."""


class LossValues:
    """The scalars of one step's losses, each by its place in the `LossGraph`.

    Attributes:
        is_wanted: False while nobody would take them.
    """

    def __init__(self) -> None:
        self.is_wanted = False
        self._weighings: list[Weighing] = []
        self._earlier: dict[int, list[tuple[Tensor, Weighing]]] = defaultdict(list)
        self._last: dict[int, Tensor] = {}

    def add(self, loss: Tensor, graph: LossGraph, weighing: Weighing) -> None:
        """Takes a backward pass."""
        if not self.is_wanted:
            return
        for place, tensor in self._last.items():
            self._earlier[place].append((tensor, self._weighings[-1]))
        places = {node: place for place, node in enumerate(graph.scalars)}
        held = (each for each in (loss, *_scalars_of_script()) if each.grad_fn in places)
        # These share their memory with the script's tensors, but not their graph or their version.
        self._last = {places[each.grad_fn]: each.data for each in held}
        self._weighings.append(weighing)

    def means(self) -> dict[int, float]:
        """Returns the mean of each scalar over this machine's passes, if it has one."""
        means = {}
        for place, last in self._last.items():
            passes = [*self._earlier[place], (last, self._weighings[-1])]
            values = [(each.scale * float(tensor), each) for tensor, each in passes if each.scale]
            if not any(math.isnan(value) and each.may_be_nan for value, each in values):
                means[place] = sum(value for value, _ in values) / len(self._weighings)
        return means

    def write(self, means: Mapping[int, float]) -> None:
        """Changes the last pass's scalars, so that those of all passes have these means."""
        for place in self._last.keys() & means.keys():
            before = self._sum_before(place)
            last = len(self._weighings) * means[place] - before
            self._last[place].fill_(last if math.isfinite(before) else means[place])

    def clear(self) -> None:
        """Begins a new step."""
        self._weighings = []
        self._earlier.clear()
        self._last = {}

    def _sum_before(self, place: int) -> float:
        return sum(float(tensor) for tensor, _ in self._earlier[place])


def _scalars_of_script() -> Iterator[Tensor]:
    """Yields the variables of the calling functions that are scalars with a graph."""
    frame = inspect.currentframe()
    left = SEARCHED_FRAMES
    while frame is not None and left:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in LIBRARY_PACKAGES:
            left -= 1
            tensors = (each for each in names_of(frame).values() if type(each) is Tensor)
            yield from (each for each in tensors if each.grad_fn is not None and each.numel() == 1)
        frame = frame.f_back
