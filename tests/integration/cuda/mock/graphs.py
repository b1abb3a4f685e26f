"""CUDA graphs on the mock: a capture notes the operations of one stream, and a replay repeats them.

As on a card, a capture changes no memory, takes its temporaries from a pool of its own, and fails
if the host waits. A replay runs none of the program's Python, and uses the captured addresses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from tests.integration.cuda.mock import launches, synchronizations

_capturing: dict[int, Graph] = {}
"""The graph that each stream is capturing, by the stream's handle."""


def _current_stream() -> int:
    return torch._C._cuda_getCurrentRawStream(torch.cuda.current_device())


def capturing_graph() -> Graph | None:
    """Returns the graph that the current stream is capturing, if any."""
    return _capturing.get(_current_stream()) if _capturing else None


class Graph:
    """Stands in for `torch.cuda.CUDAGraph`."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self._operations: list[Callable[[], None]] = []
        self._overwritten: list[tuple[Tensor, Tensor]] = []

    def capture_begin(self, pool: Any = None, **_: Any) -> None:
        self._pool = pool or torch.cuda.graph_pool_handle()
        self._card = torch.cuda.current_device()
        self._synchronizations = synchronizations()
        torch._C._cuda_beginAllocateCurrentStreamToPool(self._card, self._pool)
        _capturing[_current_stream()] = self

    def keep(self, written: list[Tensor]) -> None:
        """Saves the memory that an operation is about to overwrite, until the capture ends."""
        self._overwritten += [(tensor, tensor.clone()) for tensor in written if tensor.numel()]

    def add(self, operation: Callable[[], None]) -> None:
        self._operations.append(operation)

    def capture_end(self) -> None:
        del _capturing[_current_stream()]
        torch._C._cuda_endAllocateToPool(self._card, self._pool)
        while self._overwritten:
            tensor, saved = self._overwritten.pop()
            tensor.copy_(saved)
        if synchronizations() != self._synchronizations:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")

    def pool(self) -> Any:
        return self._pool

    def replay(self) -> None:
        launches["graph"] += 1
        with torch.no_grad(), torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
            for operation in self._operations:
                operation()


def install() -> None:
    torch.cuda.CUDAGraph = torch.cuda.graphs.CUDAGraph = Graph
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: capturing_graph() is not None
