"""Gives a script the loss of the whole step, so that all machines make the same decisions from it.

The script's own tensors are overwritten after the backward pass. Until then they have the values of
this machine's part, as under DDP.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from itertools import islice
from typing import SupportsFloat

from torch import Tensor

from thinwire.base.device_number import begin_read
from thinwire.base.private_apis.python import names_of
from thinwire.script.join_mode.split.divisors import Weighing
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.terms import LossGraph
from thinwire.script.join_mode.watch.roles import script_frames

SEARCHED_FRAMES = 3
"""The number of stack frames to search, since a loop may call `backward` through two functions."""


class LossValues:
    """The scalars of one step's losses, keyed by their numbers from `LossGraph.places`.

    Call `add` before each backward pass. After the last one, average `means` over the machines,
    pass the result to `write`, and call `clear`.

    Attributes:
        passes: the number of backward passes that the step has had.
    """

    def __init__(self) -> None:
        self.passes = 0
        # The scalars of all passes: as the script computed them, and as whole-batch estimates.
        self._local_values: defaultdict[int, list[SupportsFloat]] = defaultdict(list)
        self._estimates: defaultdict[int, list[SupportsFloat]] = defaultdict(list)
        self._last_scalars: dict[int, Tensor] = {}

    def add(self, loss: Tensor, graph: LossGraph, weighing: Weighing) -> None:
        """Records the loss of a backward pass, and its terms that the script has in variables."""
        # Only a loss of several operations can have terms that the script keeps in variables.
        script_scalars = _scalars_of_script() if len(graph.scalars) > 1 else ()
        tensors = {scalar.grad_fn: scalar for scalar in (loss, *script_scalars)}
        by_place = {place: tensors[node] for node, place in graph.places(tensors).items()}
        self._last_scalars = {}
        for place, tensor in by_place.items():
            # `data` shares memory with the script's tensor, but not its graph or version counter.
            local = self._last_scalars[place] = tensor.data
            estimate = weighing.estimate(tensor)
            if not all(weighing.scales.values()) and local.isnan():
                local.copy_(estimate)  # The NaN only means that this part has no labels.
            value = begin_read(local)
            self._local_values[place].append(value)
            self._estimates[place].append(value if weighing.keeps_values else begin_read(estimate))
        self.passes += 1

    def means(self) -> dict[int, float]:
        """Returns the mean of each scalar over this machine's passes; the loss itself first."""
        return {n: sum(map(float, self._estimates[n])) / self.passes for n in self._last_scalars}

    def write(self, means: Mapping[int, float]) -> None:
        """Overwrites the last pass's scalars, so that the means over all passes equal `means`."""
        for place in means.keys() & self._last_scalars.keys():
            earlier_sum = sum(map(float, self._local_values[place][:-1]))
            last_value = self.passes * means[place] - earlier_sum
            self._last_scalars[place].fill_(
                last_value if math.isfinite(earlier_sum) else means[place]
            )

    def share(self, other_parts: OtherParts, weight: float, fraction: float) -> None:
        """Writes the whole step's values, if no gradient exchange carries them, and calls `clear`.

        Args:
            other_parts: queries the other machines.
            weight: the count over which the losses are means.
            fraction: the fraction of the step that this machine computes; 0 if its part is unused.
        """
        self.write(other_parts.means("losses", self.means(), weight, fraction))
        self.clear()

    def clear(self) -> None:
        """Discards the recorded scalars, to begin a new step."""
        self.passes = 0
        self._local_values.clear()
        self._estimates.clear()
        self._last_scalars = {}


def _scalars_of_script() -> list[Tensor]:
    """Returns the variables of the calling functions that are scalars with a graph."""
    frames = islice(script_frames(), SEARCHED_FRAMES)
    values = (value for frame in frames for value in names_of(frame).values())
    return [v for v in values if type(v) is Tensor and v.grad_fn is not None and v.numel() == 1]
