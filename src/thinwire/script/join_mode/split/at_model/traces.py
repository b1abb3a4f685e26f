"""Follows what a call derives from its rows, to find what it does beside returning its outputs."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.base.private_apis.module_calls import OperationLog

READS_OF_MEMORY = (Tensor.tolist, Tensor.numpy, Tensor.__array__)
"""The methods that give a tensor's values to Python without any operation."""


class RowTrace:
    """The trace of one pass. Call `add_rows` with each argument that has rows, inside `recording`.

    Attributes:
        dtypes: the types in which the pass has computed, after any cast by autocast.
        reads_values: whether a shape may depend on the rows' values, and not only on their shapes.
        keeps_rows: whether a derived tensor has outlived the pass's outputs.
    """

    def __init__(self) -> None:
        self.dtypes: set[torch.dtype] = set()
        self.reads_values = False
        self.keeps_rows = False
        self._derived: WeakIdKeyDictionary = WeakIdKeyDictionary()

    def add_rows(self, tensor: Tensor) -> Tensor:
        """Records that a tensor has some of the batch's rows, and returns it."""
        self._derived[tensor] = True
        return tensor

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Follows the operations of a block."""
        with OperationLog(self._operation_ends), _MemoryReads(self):
            yield

    def _operation_ends(self, inputs: list[Tensor], outputs: list[Tensor], reads: bool) -> None:
        self.dtypes.update(output.dtype for output in outputs)
        if any(tensor in self._derived for tensor in inputs):
            self.reads_values |= reads
            for output in outputs:
                self.add_rows(output)

    def is_derived(self, value: Any) -> bool:
        """Returns whether a value is a tensor that follows from the rows."""
        return torch.is_tensor(value) and value in self._derived

    def memory_is_read(self, tensor: Tensor) -> None:
        """Records that Python gets a tensor's values."""
        self.reads_values |= tensor in self._derived

    def look_for_kept_rows(self) -> None:
        """Sets `keeps_rows`. Drop the pass's outputs first."""
        if len(self._derived):
            gc.collect()  # The pass may have left a reference cycle.
        self.keeps_rows = bool(len(self._derived))


class _MemoryReads(TorchFunctionMode):
    def __init__(self, trace: RowTrace) -> None:
        super().__init__()
        self._trace = trace

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in READS_OF_MEMORY:
            self._trace.memory_is_read(args[0])
        return func(*args, **(kwargs or {}))
