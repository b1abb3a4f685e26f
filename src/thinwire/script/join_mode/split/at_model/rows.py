"""The rows of a call's arguments.

The first tensor among the arguments gives the number of rows. Every tensor whose first dimension
has that size is cut. If the sizes agree only by chance, check.py finds that the parts are wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.module_calls import flatten, unflatten

FINGERPRINT_ELEMENTS = 1024
Positions = tuple[int, ...]
"""The indices of some rows, in ascending order."""


class Arguments:
    """The arguments of one call.

    Attributes:
        leaves: the values in the arguments' containers.
        rows: the number of rows; 0 if there is no tensor.
        cut: the indices of the leaves that have these rows.
    """

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.leaves, self._structure = flatten((args, kwargs))
        lengths = [leading_size(leaf) for leaf in self.leaves]
        self.rows = next(filter(None, lengths), 0)
        self.cut = [index for index, length in enumerate(lengths) if length == self.rows > 0]

    @property
    def signature(self) -> Hashable:
        """A value that is equal for calls that are cut in the same way."""
        kinds = (
            leaf if isinstance(leaf, bool | None) else leading_size(leaf) > 0
            for leaf in self.leaves
        )
        return (*kinds,), (*self.cut,)

    @property
    def whole_lengths(self) -> set[int]:
        """The first dimension of each tensor that is not cut."""
        return {*map(leading_size, self.leaves)} - {0, self.rows}

    def apply(self, call: Callable[..., Any], rows_of: Callable[[Tensor], Tensor]) -> Any:
        """Makes the call, with `rows_of` each tensor that has the rows."""
        leaves = [*self.leaves]
        for index in self.cut:
            leaves[index] = rows_of(leaves[index])
        args, kwargs = unflatten(leaves, self._structure)
        return call(*args, **kwargs)


def leading_size(leaf: Any) -> int:
    """Returns the first dimension of a dense tensor; 0 for anything else."""
    is_dense = isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_nested
    return int(leaf.size(0)) if is_dense and leaf.dim() else 0


@lru_cache(256)
def index_of(positions: Positions, device: torch.device, per_row: int = 1) -> Tensor:
    """Returns the indices of some rows in a tensor that has `per_row` entries for each row."""
    indices = [position * per_row + offset for position in positions for offset in range(per_row)]
    return host.ints(indices).to(device)


def select(tensor: Tensor, positions: Positions, per_row: int = 1) -> Tensor:
    """Returns some rows of a tensor, in its memory format."""
    return tensor[index_of(positions, tensor.device, per_row)]


def fingerprint_of(tensors: Sequence[Tensor]) -> Tensor:
    """Returns (tensors, 2): a weighted sum of some elements of each tensor, and their norm.

    Unlike a checksum, it can be compared between processors that round differently.
    """
    rows = []
    for tensor in tensors:
        # An odd stride does not stay in one column.
        sample = tensor.detach().reshape(-1)[:: tensor.numel() // FINGERPRINT_ELEMENTS | 1]
        sample = (sample.real if sample.is_complex() else sample).float().nan_to_num(0, 0, 0)
        weights = _weights(sample.device)[: len(sample)]
        row = torch.stack([(sample * weights).sum(), sample.norm()])
        rows.append(row.to(tensors[0].device))
    return torch.stack(rows) if rows else torch.zeros(0, 2, dtype=torch.float32, device=host.CPU)


@lru_cache(8)
def _weights(device: torch.device) -> Tensor:
    count = 2 * FINGERPRINT_ELEMENTS + 1
    return torch.arange(count, dtype=torch.float32, device=host.CPU).cos().to(device)
