"""The order of work on a CUDA device, between local steps and a round that runs beside them.

On the stream of the steps, each wait of a round would also be for all steps that are queued.

    steps   ...... begin .........[lock].......... apply ....
                     v event        ^ event          ^ the host has waited
    round            ......[lock: commit]........ end
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

Context = Callable[[], AbstractContextManager[Any]]
_cuda: Any = torch.cuda


def has_streams(device: torch.device) -> bool:
    """Returns whether this is a CUDA device that is in use."""
    return device.type == "cuda" and bool(_cuda.is_initialized())


class Memory(NamedTuple):
    """Bytes of a device: what torch may have in all, what tensors took at most, and take now."""

    usable: int
    peak: int
    used: int


def memory_of(device: torch.device) -> Memory:
    """Returns the memory of a CUDA device, without a wait for it."""
    free, total = _cuda.mem_get_info(device)
    # Older versions of torch cannot tell the share that a script has allowed itself.
    share = getattr(_cuda, "get_per_process_memory_fraction", lambda _: 1.0)(device)
    usable = min(free + _cuda.memory_reserved(device), int(share * total))
    return Memory(usable, _cuda.max_memory_allocated(device), _cuda.memory_allocated(device))


def empty_cache() -> None:
    """Returns torch's free blocks to the devices."""
    _cuda.empty_cache()


def current_stream(device: torch.device) -> Any:
    """Returns the stream on which this thread queues its work for a CUDA device."""
    return _cuda.current_stream(device)


def mark(device: torch.device, timed: bool = False) -> Any:
    """Returns an event that comes after all that this thread has queued on a device."""
    event = _cuda.Event(enable_timing=timed)
    event.record(_cuda.current_stream(device))
    return event


def use_on_current_stream(tensor: Tensor) -> None:
    """Keeps the stream that has made a tensor from reusing its memory before this one is done."""
    tensor.record_stream(_cuda.current_stream(tensor.device))


def in_own_thread(stream: Any) -> AbstractContextManager[Any]:
    """Returns a context in which one of thinwire's threads works on a stream.

    The thread stays on the stream's card. It has begun on card 0, and torch would select that one
    again when the context ends. Every rank would then open a CUDA context on card 0.
    """
    _cuda.set_device(stream.device)
    context: AbstractContextManager[Any] = _cuda.stream(stream)
    return context


@contextmanager
def on_stream(stream: Any) -> Iterator[None]:
    """Like `torch.cuda.stream`, but opens no CUDA context on the thread's current device.

    That context manager ends by selecting the earlier device's stream, which initializes the
    device. A script that only writes `.to("cuda:1")` has never used its current device, GPU 0.
    `torch.cuda.device` returns to the earlier device without initializing it.
    """
    with _cuda.device(stream.device), _cuda.stream(stream):
        yield


class SideStream:
    """Runs short kernels ahead of all that a script has queued; on a CPU, it does nothing."""

    def __init__(self, device: torch.device) -> None:
        self._stream = _cuda.Stream(device, priority=-1) if has_streams(device) else None

    def __call__(self) -> AbstractContextManager[Any]:
        """Returns a context for work whose inputs the device has already computed."""
        return nullcontext() if self._stream is None else on_stream(self._stream)

    def follow(self) -> None:
        """Lets the later work on this stream wait for all that the current stream has queued."""
        if self._stream is not None:
            self._stream.wait_stream(_cuda.current_stream(self._stream.device))

    def wait_for(self, event: Any) -> None:
        """Lets the later work on this stream wait for an event that `mark` has returned."""
        if self._stream is not None:
            self._stream.wait_event(event)

    def join(self) -> None:
        """Lets the current stream continue only after that work."""
        if self._stream is not None:
            _cuda.current_stream(self._stream.device).wait_stream(self._stream)


class StreamLock:
    """A reentrant lock. Once there is a second stream, it orders the device's work, too."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._stream: Any = None
        self._released: Any = None

    def __enter__(self) -> None:
        self._lock.acquire()
        try:
            if self._released is not None:
                _cuda.current_stream(self._stream.device).wait_event(self._released)
        except BaseException:
            self._lock.release()
            raise

    def __exit__(self, *_: object) -> None:
        try:
            if self._stream is not None:
                self._released = mark(self._stream.device)
        finally:
            self._lock.release()

    def second_stream(self, device: torch.device, freed: Iterable[Tensor]) -> Context:
        """Returns a context for another thread, whose work follows what this one has queued so far.

        Args:
            device: the same in each call.
            freed: tensors that the other thread may free. Torch would else give their memory to
                this thread's stream, while the second one still reads it.
        """
        if self._stream is None:
            # Before the steps: a round's kernels are short, and other workers wait for them.
            self._stream = _cuda.Stream(device, priority=-1)
        stream, begun = self._stream, mark(device)
        for tensor in freed:
            if tensor.device == device:
                tensor.record_stream(stream)

        @contextmanager
        def beside() -> Iterator[None]:
            with in_own_thread(stream):
                stream.wait_event(begun)
                try:
                    yield
                finally:
                    stream.synchronize()

        return beside
