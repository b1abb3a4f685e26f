"""Lists of tensors that a kernel reaches by their addresses."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from operator import attrgetter

import numpy as np
import torch
from torch import Tensor


class Operands(tuple[Tensor | None, ...]):
    """Some tensors, of which a kernel needs the same facts. None stands for zeros.

    A model may have thousands of tensors, so each fact is read once, and without a Python loop.
    Do not resize the tensors or replace their memory while this object is in use.

    Attributes:
        dtypes: the types that occur among the tensors.
    """

    def __init__(self, tensors: Iterable[Tensor | None]) -> None:
        self._present = [tensor for tensor in self if tensor is not None]
        self.dtypes: set[torch.dtype] = {*map(attrgetter("dtype"), self._present)}

    @staticmethod
    def of(tensors: Sequence[Tensor | None]) -> Operands:
        """Returns the tensors as `Operands`, with whatever is known of them already."""
        return tensors if isinstance(tensors, Operands) else Operands(tensors)

    def __reduce__(self) -> tuple[type[Operands], tuple[list[Tensor | None]]]:
        return Operands, ([*self],)  # Copies of the tensors have other addresses.

    def are_plain(self, dtypes: Collection[torch.dtype], device: torch.device) -> bool:
        """Returns whether all are ordinary contiguous tensors of these types on a device."""
        return (
            {*map(type, self._present)} <= {Tensor}
            and self.dtypes <= {*dtypes}
            and {*map(attrgetter("device"), self._present)} <= {device}
            and self._are_contiguous
        )

    def fit(self, dtypes: Collection[torch.dtype], lengths: Sequence[int]) -> bool:
        """Returns whether all are contiguous, of these types, and of these lengths."""
        if len(self._present) < len(self):
            pairs = zip(self, lengths, strict=True)
            lengths = [length for tensor, length in pairs if tensor is not None]
        return self.dtypes <= {*dtypes} and self._are_contiguous and self._lengths == [*lengths]

    @cached_property
    def _are_contiguous(self) -> bool:
        return all(map(Tensor.is_contiguous, self._present))

    @cached_property
    def _lengths(self) -> list[int]:
        return [*map(Tensor.numel, self._present)]

    @cached_property
    def addresses(self) -> np.ndarray:
        """The address of each tensor in the host's memory; 0 for None."""
        return self._per_tensor(map(Tensor.data_ptr, self._present))

    @cached_property
    def item_bytes(self) -> np.ndarray:
        """The size of an element of each tensor; 0 for None."""
        return self._per_tensor(map(Tensor.element_size, self._present))

    def _per_tensor(self, values: Iterable[int]) -> np.ndarray:
        present = np.fromiter(values, np.int64, len(self._present))
        if len(present) == len(self):
            return present
        result = np.zeros(len(self), np.int64)
        result[[tensor is not None for tensor in self]] = present
        return result
