"""Tensors on the host: float32 or int64 on the CPU, whatever defaults a program has set.

Large buffers are pooled and reused. The system provides new memory one page at a time, which
costs more than the arithmetic on it.
"""

from __future__ import annotations

import ctypes
import gc
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from itertools import count
from typing import Any
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from thinwire.base.streams import has_streams, in_own_thread, mark
from thinwire.base.units import LINE

CPU = torch.device("cpu")
LARGEST = torch.finfo(torch.float32).max
"""The largest float32."""
Bytes = bytes | memoryview
"""The type in which a frame is made or received; nobody changes it afterwards."""

_LARGE = 1 << 18
"""The number of elements from which each allocation gets new memory, one page at a time."""
_NUMPY: dict[torch.dtype, type[np.generic]] = {
    torch.float32: np.float32, torch.int64: np.int64, torch.int32: np.int32, torch.uint8: np.uint8,
}  # fmt: skip


def zeros(n: int, device: torch.device = CPU) -> Tensor:
    """Returns (n,) float32 zeros."""
    return empty(n, device=device).zero_()


def untouched_zeros(n: int, device: torch.device = CPU) -> Tensor:
    """Returns (n,) float32 zeros that on the host take memory only when they are written to."""
    # For a new worker's residual: until the first round, a received model can use that memory.
    if n >= _LARGE and device.type == "cpu":
        return torch.from_numpy(np.asarray(_Loan(4 * n, zeroed=True)).view(np.float32))
    return zeros(n, device)


def empty(n: int, dtype: torch.dtype = torch.float32, device: torch.device = CPU) -> Tensor:
    """Returns an uninitialised (n,) tensor; dtype is float32, int64, int32 or uint8."""
    if n >= _LARGE and device.type == "cpu":
        return torch.from_numpy(large(n * dtype.itemsize).view(_NUMPY[dtype]))
    return torch.empty(n, dtype=dtype, device=device)


SCRATCH = 1 << 26
"""The size in bytes of the buffers that `scratch` takes from the pool."""


def scratch(n: int, dtype: torch.dtype = torch.float32, device: torch.device = CPU) -> Tensor:
    """Like `empty`, for temporaries whose sizes differ from call to call, and of any dtype.

    On the host they share buffers of one size, since the pool gives up a buffer for each one of a
    new size. Pages that are never written take no memory.
    """
    if n >= _LARGE and device.type == "cpu":
        size = n * dtype.itemsize
        return torch.from_numpy(large(max(size, SCRATCH))[:size]).view(dtype)
    return torch.empty(n, dtype=dtype, device=device)


def like(v: Tensor) -> Tensor:
    """Returns an uninitialised float32 vector of v's length, on v's device."""
    return empty(len(v), device=v.device)


def shaped_like(tensor: Tensor) -> Tensor:
    """Returns an uninitialised, contiguous float32 tensor with the shape and device of `tensor`."""
    return empty(tensor.numel(), device=tensor.device).view(tensor.shape)


def empty_bfloat16(n: int, device: torch.device) -> Tensor:
    """Returns an uninitialised (n,) bfloat16 tensor whose memory is not kept for reuse."""
    if n >= _LARGE and device.type == "cpu":
        # NumPy's huge pages make the first write much faster.
        return torch.from_numpy(np.empty(n, np.int16)).view(torch.bfloat16)
    return torch.empty(n, dtype=torch.bfloat16, device=device)


def bytes_of(tensor: Tensor) -> memoryview:
    """Returns a tensor's bytes, little-endian; they are not copied if it is on the host."""
    flat = to_cpu(tensor).contiguous().view(-1).view(torch.uint8)
    return flat.numpy().data


def floats(values: Sequence[float]) -> Tensor:
    """Returns the values as (n,) float32."""
    return torch.tensor(values, dtype=torch.float32, device=CPU)


def float_(value: float) -> Tensor:
    """Returns the value as a 0-dimensional float32 tensor."""
    return torch.tensor(value, dtype=torch.float32, device=CPU)


def ints(values: Sequence[int]) -> Tensor:
    """Returns the values as (n,) int64."""
    return torch.tensor(values, dtype=torch.int64, device=CPU)


PINNED, MOST_PINNED = 1 << 16, 1 << 27
"""The range of copy sizes, in bytes, for which pinned memory lets the host continue during the
copy. The driver accepts smaller copies immediately. For larger ones torch, which never frees pinned
memory, would lock that much memory permanently."""
ALL_PINNED = 1 << 29
"""The maximum total bytes of pinned memory that thinwire makes torch hold."""

_pinned: dict[int, list[ref[torch.UntypedStorage]]] = {}
"""By block size, weak references to each pinned block's last user; a dead one means it is free."""
_pinning = threading.Lock()


def pinned(size: int) -> Tensor:
    """Returns an uninitialised (size,) uint8 tensor in pinned memory, for asynchronous copies.

    Torch rounds the size up to a power of two, keeps the block, and reuses it once those copies are
    done. If there is no pinned memory left or no device, or if `MOST_PINNED` or `ALL_PINNED` would
    be exceeded, the tensor is in ordinary memory, and the host waits for the copy.
    """
    with _pinning, suppress(RuntimeError):
        if size <= MOST_PINNED and (block := _block_for(size)):
            tensor = torch.empty(block, dtype=torch.uint8, device=CPU, pin_memory=True)
            users, user = _pinned.setdefault(block, []), ref(tensor.untyped_storage())
            if (free := next((n for n, last in enumerate(users) if last() is None), -1)) < 0:
                users.append(user)
            else:
                users[free] = user
            return tensor[:size]
    return empty(size, torch.uint8)


def _block_for(size: int) -> int:
    """Returns the size of a pinned block that is free or may be added, or 0 if there is none."""
    fitting = 1 << max(0, size - 1).bit_length()
    if fitting + sum(block * len(users) for block, users in _pinned.items()) <= ALL_PINNED:
        return fitting
    # A larger block will do: the first rounds send most, and must not use up the budget for good.
    free = (block for block, users in _pinned.items() if any(last() is None for last in users))
    return min((block for block in free if block >= fitting), default=0)


def _in_pinned(tensor: Tensor) -> Tensor:
    """Returns a copy of a tensor, on any device, in pinned memory."""
    return pinned(tensor.nbytes).view(tensor.dtype).view(tensor.shape).copy_(tensor)


def to_cpu(tensor: Tensor) -> Tensor:
    """Moves a tensor from any device to the host, synchronizing with that device.

    Only the transmitted parts of long vectors are copied: indices, codes and kept values.
    """
    if tensor.device.type == "cuda" and PINNED <= tensor.nbytes <= MOST_PINNED:
        return _in_pinned(tensor)
    return tensor.to(CPU)


def begin_to_cpu(data: Tensor) -> tuple[Tensor, Callable[[], bool]]:
    """Starts copying (n,) uint8 to the host; returns the copy and a function that tells if done."""
    if not has_streams(data.device):
        return data.to(CPU), lambda: True
    copy = pinned(len(data)).copy_(data, non_blocking=True)
    return copy, mark(data.device).query


def together_to_cpu(*tensors: Tensor) -> list[Tensor]:
    """Moves tensors of one device to the host with a single synchronization."""
    if len({tensor.device for tensor in tensors}) != 1 or tensors[0].device == CPU:
        return [to_cpu(tensor) for tensor in tensors]
    # The tensors with the largest element size come first, so that each one starts aligned.
    order = sorted(range(len(tensors)), key=lambda n: -tensors[n].element_size())
    raw = [tensors[n].contiguous().view(-1).view(torch.uint8) for n in order]
    near = torch.split(to_cpu(torch.cat(raw)), [len(part) for part in raw])
    found = {n: part.view(tensors[n].dtype) for n, part in zip(order, near, strict=True)}
    return [found[n].view(tensor.shape) for n, tensor in enumerate(tensors)]


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Moves a host tensor to `device` without waiting for the device's other work."""
    there = device.type == "cuda" and tensor.device == CPU
    if there and PINNED <= tensor.nbytes <= MOST_PINNED and not tensor.is_pinned():
        tensor = _in_pinned(tensor)
    # CUDA has read memory that is not pinned when this returns. MPS would read it only later.
    return tensor.to(device, non_blocking=device.type == "cuda")


def streams() -> Callable[[], AbstractContextManager[Any]]:
    """Returns a context manager factory that makes another thread use this thread's CUDA streams.

    A new thread starts with each device's default stream, for which side streams do not wait.
    """
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return nullcontext
    chosen = [torch.cuda.current_stream(n) for n in range(torch.cuda.device_count())]
    aside = [s for s in chosen if s != torch.cuda.default_stream(s.device)]

    @contextmanager
    def followed() -> Iterator[None]:
        with ExitStack() as stack:
            for stream in aside:
                stack.enter_context(in_own_thread(stream))
            yield

    return followed


def constant(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a cached copy of a constant tensor on `device`, made once without synchronizing."""
    # Each stream has its own copy, since it would not wait for a copy made on another stream.
    used = device.type == "cuda" and torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    stream = torch.cuda.current_stream(device).cuda_stream if used else 0
    return made_of(tensor, (device, stream), lambda: to_device(tensor, device))


def made_of[T](tensor: Tensor, what: object, make: Callable[[], T]) -> T:
    """Returns `make()`, cached on a constant tensor under the key `what` and freed with the tensor.

    Example:
        >>> starts = ints([0, 3])
        >>> made_of(starts, "last", lambda: int(starts[-1])) == made_of(starts, "last", int)
        True
    """
    made: dict[object, T] = tensor.__dict__.setdefault("_made", {})
    if what not in made:
        made[what] = make()
    return made[what]


Memory = np.ndarray[Any, np.dtype[np.uint8]]

KEPT = 1 << 27
"""The bytes of free buffers that the pool keeps, or `SHELF` times the largest one if more."""
SHELF = 4
"""The approximate number of model-sized buffers that a round of a large model needs again."""
SPARE = 1 << 23
"""The bytes of free buffers that may stay pooled while a buffer of another size is allocated."""
TRIM = 1 << 25
"""If more bytes than this leave the pool at once, the C library must release them too."""
RETURNS = 1024
"""A free buffer returns to the system if it stays unused while this many others are freed."""

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""glibc's `mallopt` parameters for the amount of free memory above which it returns some to the
system, and for the size from which an allocation is mapped separately."""
_returns = count()
_shelf: dict[int, deque[tuple[int, Memory]]] = {}
"""The pool: free buffers by size, most recently freed last, each with its sequence number."""


def large(size: int) -> Memory:
    """Returns an uninitialised (size,) uint8 array that returns to the pool when unreferenced.

    Example:
        >>> large(1 << 22).ctypes.data % LINE
        0
    """
    return np.asarray(_Loan(size))


class _Loan:
    def __init__(self, size: int, zeroed: bool = False) -> None:
        self._memory = np.zeros(_rounded(size + LINE), np.uint8) if zeroed else _taken(size + LINE)
        at = -self._memory.ctypes.data % LINE
        self.__array_interface__ = self._memory[at : at + size].__array_interface__

    def __del__(self, shelf: dict[int, deque[tuple[int, Memory]]] = _shelf) -> None:
        if _returns is None:
            return  # When the interpreter ends, modules are emptied before their objects are freed.
        # Each step is atomic in the interpreter: other threads may free and take buffers meanwhile.
        # Unlike `tuple(shelf.items())`, a copy cannot be interrupted by the garbage collector.
        now, size = next(_returns), self._memory.size
        shelf.setdefault(size, deque()).append((now, self._memory))
        with suppress(IndexError):
            for pieces in tuple(shelf.values()):
                while pieces and now - pieces[0][0] > RETURNS:
                    pieces.popleft()
        largest = max((size for size, pieces in shelf.copy().items() if pieces), default=0)
        _shrink_to(max(KEPT, SHELF * largest))


def free_bytes() -> int:
    """Returns the total bytes of the free buffers that are kept for reuse."""
    return sum(size * len(pieces) for size, pieces in _shelf.copy().items())


def _shrink_to(most: int) -> None:
    """Returns free buffers to the system, oldest first, until at most `most` bytes are left."""
    with suppress(IndexError, ValueError):  # Another thread has taken them.
        while free_bytes() > most:
            min((p for p in tuple(_shelf.values()) if p), key=lambda p: p[0][0]).popleft()


def _rounded(size: int) -> int:
    """Rounds `size` up to a buffer size of the pool; there are 8 sizes per power of two."""
    step = 1 << max(0, size.bit_length() - 4)
    return -(-size // step) * step


def _taken(size: int) -> Memory:
    """Returns a buffer of at least `size` bytes, from the pool or newly allocated."""
    rounded = _rounded(size)
    for there in (rounded, _rounded(rounded + 1)):
        with suppress(KeyError, IndexError):
            return _shelf[there].pop()[1]
    # Sizes change while the density falls. Buffers of the old sizes must not add to the peak.
    before = free_bytes()
    _shrink_to(max(SPARE, before - rounded))
    if before - free_bytes() > TRIM:
        trim()
    # NumPy asks for huge pages and torch does not: that is 512 times fewer faults on first touch.
    return np.empty(rounded, np.uint8)


def make_room() -> None:
    """Returns all free buffers to the system, before a model-sized allocation is made elsewhere."""
    _shrink_to(0)
    trim()


def trim() -> None:
    """Makes glibc return freed memory to the system; otherwise it keeps blocks of up to 32 MiB."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def keep_freed() -> bool:
    """Makes the C library keep this process's freed memory; returns whether that succeeded.

    A server frees and allocates blocks of some 100 kB many times a second. If memory returns to the
    system in between, it comes back one page fault at a time, which costs more than the work done
    in it. Only glibc has this setting.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError, TypeError):
        return False
    return bool(mallopt(_TRIM_THRESHOLD, 1 << 28) and mallopt(_MMAP_THRESHOLD, 1 << 25))


def set_aside() -> None:
    """Makes the garbage collector skip all objects that exist now, until `gc.unfreeze()`.

    A full collection runs only when new objects amount to a quarter of the old ones. A
    server has imported so much that thousands of finished calls, and their memory, wait for it.
    """
    gc.collect()
    gc.freeze()
    gc.collect()  # What survives this, next to nothing, counts as old from now on.
