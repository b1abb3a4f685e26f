"""Replays small torch operations from CUDA graphs, since they take longer to launch than to run.

A graph repeats its operations on the same addresses. So a `Workspace` provides buffers that keep
their addresses, and a `GraphCache` has a graph for each call that is repeated with such buffers.
On a CPU, buffers are new memory, and calls are ordinary calls.
"""

from __future__ import annotations

import functools
import gc
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.streams import current_stream, has_streams, on_stream
from thinwire.base.text import first_sentence
from thinwire.base.warning import warn_once

MAX_CALLS = 16
"""A `GraphCache` forgets all calls once it knows this many."""

_cuda: Any = torch.cuda


class Workspace:
    """Named buffers on a device. Each stream has its own, since streams run side by side."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._buffers: dict[Hashable, Tensor] = {}

    def buffer(self, name: Hashable, length: int) -> Tensor:
        """Returns (length,) uninitialized float32, which is valid until `name` is used again."""
        if not has_streams(self._device):
            return host.scratch(length, device=self._device)
        key = name, current_stream(self._device)
        if key not in self._buffers or len(self._buffers[key]) < length:
            self._buffers.pop(key, None)  # The new buffer may need its memory.
            self._buffers[key] = host.empty(length, device=self._device)
        return self._buffers[key][:length]


class GraphCache:
    """Runs a call as usual at first, captures it the second time, and replays it from then on."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._graphs: dict[Hashable, torch.cuda.CUDAGraph | None] = {}

    def run(self, function: Callable[..., None], *arguments: Any) -> None:
        """Queues the operations of a function on the current stream.

        Args:
            function: reads and writes only its arguments. It must not wait for the device, copy
                from the host, or draw random numbers.
            *arguments: tensors, hashable values, and lists or tuples of those.
        """
        graph = self._graph_of(function, arguments) if has_streams(self._device) else None
        if graph is None:
            function(*arguments)
        else:
            graph.replay()

    def _graph_of(
        self, function: Callable[..., None], arguments: tuple[Any, ...]
    ) -> torch.cuda.CUDAGraph | None:
        stream = current_stream(self._device)
        key = stream, function, _identity(arguments)
        if key not in self._graphs:
            if len(self._graphs) >= MAX_CALLS:
                self._graphs.clear()
            self._graphs[key] = None
        elif self._graphs[key] is None:
            self._graphs[key] = _recorder_for(stream).capture(lambda: function(*arguments))
        return self._graphs[key]


def _identity(value: Any) -> Hashable:
    """Returns all that a graph has taken from an argument."""
    if isinstance(value, Tensor):
        return value.data_ptr(), value.dtype, value.shape, value.stride()
    if isinstance(value, list | tuple):
        return tuple(map(_identity, value))
    identity: Hashable = value
    return identity


class _Recorder:
    """Captures graphs that are replayed on one stream, and so can share their temporaries."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = _cuda.Stream(device)  # The default stream cannot be captured.
        self._lock = threading.Lock()
        # It keeps the pool of temporaries alive, in which cuBLAS has this stream's workspace, too.
        self._first_graph: Any = None
        self._has_failed = False

    def capture(self, call: Callable[[], None]) -> torch.cuda.CUDAGraph | None:
        """Returns the graph of a call, whose operations have not run; None if that fails."""
        with self._lock:
            if self._has_failed:
                return None
            try:
                graph = self._capture(call)
            except RuntimeError as error:
                self._has_failed = True
                warn_once(
                    "slow-kernels",
                    f"a CUDA graph cannot be captured on {self._device}, so the host launches "
                    f"each operation, which is slower: {first_sentence(error)}",
                )
                return None
            self._first_graph = self._first_graph or graph
            return graph

    def _capture(self, call: Callable[[], None]) -> torch.cuda.CUDAGraph:
        # `torch.cuda.graph` would wait for the device, and empty the allocator's cache.
        graph: torch.cuda.CUDAGraph = _cuda.CUDAGraph()
        pool = self._first_graph.pool() if self._first_graph else None
        with _without_collection(), on_stream(self._stream):
            with _spare_generator(self._device):
                graph.capture_begin(pool=pool, capture_error_mode="thread_local")
            try:
                call()
            finally:
                graph.capture_end()
        return graph


@functools.cache
def _recorder_for(stream: Any) -> _Recorder:
    return _Recorder(stream.device)


@contextmanager
def _spare_generator(device: torch.device) -> Iterator[None]:
    """Hides the script's generator from a capture, which would keep all threads from using it."""
    generator = _cuda.default_generators[_cuda.current_device()]
    state = generator.graphsafe_get_state()
    generator.graphsafe_set_state(torch.Generator(device))
    try:
        yield
    finally:
        generator.graphsafe_set_state(state)


@contextmanager
def _without_collection() -> Iterator[None]:
    """Pauses the garbage collector. Freeing another graph would invalidate a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
