"""The rows of a call's arguments.

The first argument that has tensors gives the number of rows: a tensor by its first dimension, and a
list of single samples by its length. Every tensor and every list of that size is cut. If the sizes
agree only by chance, check.py finds that the parts are wrong.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.module_calls import flatten, unflatten

FINGERPRINT_ELEMENTS = 1024
_WEIGHTS = np.cos(np.arange(2 * FINGERPRINT_ELEMENTS + 1))
MIN_ROWS = 4
Positions = tuple[int, ...]
"""The indices of some rows, in ascending order."""


class Arguments:
    """The arguments of one call.

    Attributes:
        leaves: the values in the arguments' containers. A list of samples is one value.
        rows: the number of rows; 0 if there is no tensor.
        cut: the indices of the leaves that have these rows.
    """

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        values = [*args, *kwargs.values()]
        self.rows = next(filter(None, map(_rows_of, values)), 0)
        self._positional = len(args)
        self._names = (*kwargs,)
        flattened = [flatten(value, self._has_item_per_row) for value in values]
        self._structures = [(len(leaves), structure) for leaves, structure in flattened]
        self.leaves = [leaf for leaves, _ in flattened for leaf in leaves]
        self.cut = [
            index
            for index, leaf in enumerate(self.leaves)
            if leading_size(leaf) == self.rows > 0 or self._has_item_per_row(leaf)
        ]

    def _has_item_per_row(self, value: Any) -> bool:
        if type(value) not in (list, tuple) or len(value) != self.rows:
            return False
        return any(leading_size(item) != self.rows for item in value)

    @property
    def tensors(self) -> list[Tensor]:
        """All tensors among the arguments."""
        return _tensors_in(self.leaves)

    @property
    def cut_tensors(self) -> list[Tensor]:
        """The tensors that have rows, or belong to one sample."""
        return _tensors_in([self.leaves[index] for index in self.cut])

    @property
    def signature(self) -> Hashable:
        """A value that is equal for calls that are cut in the same way."""
        kinds = (
            leaf if isinstance(leaf, bool | None) else leading_size(leaf) > 0
            for leaf in self.leaves
        )
        return (*kinds,), (*self.cut,)

    def apply(
        self,
        call: Callable[..., Any],
        positions: Positions,
        rows_of: Callable[[Tensor], Tensor],
        of_sample: Callable[[Tensor], Tensor] = lambda tensor: tensor,
    ) -> Any:
        """Makes the call for some rows.

        Args:
            call: calls the module.
            positions: the rows.
            rows_of: returns these rows of a tensor.
            of_sample: returns what stands for a tensor in a list of samples.
        """
        leaves = [*self.leaves]
        for index in self.cut:
            leaf = leaves[index]
            if isinstance(leaf, Tensor):
                leaves[index] = rows_of(leaf)
                continue
            items, structure = flatten(type(leaf)(leaf[position] for position in positions))
            items = [of_sample(item) if isinstance(item, Tensor) else item for item in items]
            leaves[index] = unflatten(items, structure)
        rest = iter(leaves)
        values = [
            unflatten(islice(rest, count), structure) for count, structure in self._structures
        ]
        kwargs = dict(zip(self._names, values[self._positional :], strict=True))
        return call(*values[: self._positional], **kwargs)


def _tensors_in(leaves: Sequence[Any]) -> list[Tensor]:
    return [each for leaf in leaves for each in flatten(leaf)[0] if isinstance(each, Tensor)]


def _rows_of(argument: Any) -> int:
    """Returns the number of rows that one argument shows; 0 if it has no tensor."""
    if isinstance(argument, Tensor):
        return leading_size(argument)
    sizes = [*filter(None, map(leading_size, flatten(argument)[0]))]
    if not sizes:
        return 0
    is_list = type(argument) in (list, tuple) and len(argument) >= MIN_ROWS
    has_batches = sizes[0] >= MIN_ROWS and sizes.count(sizes[0]) == len(sizes)
    return len(argument) if is_list and not has_batches else sizes[0]


def leading_size(leaf: Any) -> int:
    """Returns the first dimension of a dense tensor; 0 for anything else."""
    is_dense = isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_nested
    return int(leaf.size(0)) if is_dense and leaf.dim() else 0


@lru_cache(256)
def index_of(positions: Positions, device: torch.device) -> Tensor:
    """Returns some rows' indices on a device."""
    return host.ints(positions).to(device)


def select(tensor: Tensor, positions: Positions, per_row: int = 1) -> Tensor:
    """Returns some rows of a tensor that has `per_row` entries for each, in its memory format."""
    index = index_of(positions, tensor.device)
    if per_row == 1:
        return tensor[index]
    return torch.unflatten(tensor, 0, (-1, per_row))[index].flatten(0, 1)


def snapshot(tensor: Tensor) -> Tensor:
    """Returns a copy without a graph. Expanded dimensions take no memory in it either."""
    if all(tensor.stride()):
        return tensor.data.clone()
    compact = tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
    return compact.detach().clone().expand(tensor.shape)


def sample_of(tensor: Tensor) -> Tensor:
    """Returns some elements of a tensor, evenly spread, without a graph."""
    if tensor.dim() > 2:  # Flattening would copy all of a channels-last tensor.
        tensor = tensor.data[..., :: tensor.size(-1) // 16 | 1]
    # An odd stride does not stay in one column.
    sample = tensor.data.reshape(-1)[:: tensor.numel() // FINGERPRINT_ELEMENTS | 1]
    return (sample.real if sample.is_complex() else sample).to(torch.float32, copy=True)


def fingerprint_of(sample: Tensor) -> list[float]:
    """Returns a weighted sum of a sample on the host, and its norm.

    Unlike a checksum, it can be compared between processors that round differently.
    """
    values = sample.numpy().astype(np.float64)
    values = values[np.isfinite(values)]
    return [float(values @ _WEIGHTS[: len(values)]), math.sqrt(values @ values)]


def are_close(
    first: Sequence[Sequence[float]], second: Sequence[Sequence[float]], tolerance: float
) -> bool:
    """Returns whether two fingerprints differ by at most a fraction of their norms."""
    return len(first) == len(second) and all(
        abs(total - other_total) <= tolerance * norm
        for (total, norm), (other_total, _) in zip(first, second, strict=True)
    )
