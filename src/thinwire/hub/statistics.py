"""Averages the running statistics of a hub's model, such as those of BatchNorm layers.

After its update, a worker sends the layers that its local steps have changed. After its reply, the
hub sends all layers that it knows. The hub keeps a running mean s of each layer:

    s = s + (sent - s) / min(times that the layer was sent, the update's divisor)

By default the divisor is the number of live workers. So with one worker the hub holds that worker's
values, and with N workers approximately the mean of their latest values.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import prod
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.serialization.statistics import Layers
from thinwire.local_steps.worker.statistics import Layout

DTYPES = ("float64", "float32", "float16", "bfloat16", "int64", "int32")
MOST = 1 << 24
"""The maximum number of statistics elements that a hub keeps; ResNet-152 has 151,000."""


def read_layout(given: Any) -> Layout | None:
    """Validates the layout that a worker has sent; returns None if it is invalid or too large.

    Example:
        >>> read_layout([[["norm.running_mean", [3], "float32"]]]) is None, read_layout([[3]])
        (False, None)
    """
    try:
        tensors = [(name, shape, dtype) for layer in given for name, shape, dtype in layer]
    except (TypeError, ValueError):
        return None
    sound = all(
        isinstance(name, str)
        and dtype in DTYPES
        and isinstance(shape, list)
        and len(shape) <= 8
        and all(type(n) is int and 0 < n <= MOST for n in shape)
        for name, shape, dtype in tensors
    )
    if not (sound and tensors and all(given)) or sum(prod(t[1]) for t in tensors) > MOST:
        return None
    layout: Layout = given
    return layout


def sizes_of(layout: Layout) -> list[int]:
    """Returns the number of elements in each layer."""
    return [sum(prod(shape) for _, shape, _ in layer) for layer in layout]


@dataclass
class HubStatistics:
    """The statistics that a hub holds.

    Args:
        layout: the layout of the first worker that had statistics; empty until then.
        layers: the running mean of each layer that a worker has sent.
        counts: the number of times that each of those layers was sent.
    """

    layout: Layout = field(default_factory=list)
    layers: Layers = field(default_factory=dict)
    counts: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.sizes = sizes_of(self.layout)

    def fits(self, layout: Layout | None) -> bool:
        """Returns whether a worker has these layers; their dtypes may differ."""
        theirs, own = ([[t[:2] for t in layer] for layer in x] for x in (layout or [], self.layout))
        return bool(own) and theirs == own

    def add(self, sent: Layers, most: float) -> None:
        """Adds a worker's layers to the running means. `most`, at least 1, caps the divisor."""
        for number, values in sent.items():
            count = self.counts[number] = self.counts.get(number, 0) + 1
            if (n := min(count, most)) > 1:
                old = self.layers[number].double()
                self.layers[number] = (old + (values - old) / n).float()
            else:
                self.layers[number] = values

    def by_name(self) -> dict[str, Tensor]:
        """Returns the statistics as a model's `state_dict` holds them."""
        named = {}
        for number, values in sorted(self.layers.items()):
            layer = self.layout[number]
            parts = values.split_with_sizes([prod(shape) for _, shape, _ in layer])
            for (name, shape, kind), part in zip(layer, parts, strict=True):
                dtype: torch.dtype = getattr(torch, kind)
                rounded = part if dtype.is_floating_point else part.round()
                named[name] = rounded.view(shape).to(dtype, copy=True)
        return named
