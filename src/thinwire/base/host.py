"""Tensors on the host: float32 or int64 on the CPU, whatever defaults a program has set.

Large pieces of memory are used again. The system provides new memory one page at a time, which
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
from typing import Any, TypeVar
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from thinwire.base.streams import has_streams, in_own_thread, mark
from thinwire.base.units import LINE

T = TypeVar("T")
CPU = torch.device("cpu")
LARGEST = torch.finfo(torch.float32).max
"""The largest float32."""
Bytes = bytes | memoryview
"""The type in which a frame is made or received; nobody changes it afterwards."""

_LARGE = 1 << 18
"""Entries from which on the system provides memory anew each time, one page at a time."""
_NUMPY: dict[torch.dtype, type[np.generic]] = {
    torch.float32: np.float32, torch.int64: np.int64, torch.int32: np.int32, torch.uint8: np.uint8,
}  # fmt: skip


def zeros(n: int, device: torch.device = CPU) -> Tensor:
    """Returns (n,) float32 zeros."""
    return empty(n, device=device).zero_()


def untouched_zeros(n: int, device: torch.device = CPU) -> Tensor:
    """Returns (n,) float32 zeros that on the host take memory only when they are written to."""
    # A new worker's residual: until the first round, a received model can use its room.
    if n >= _LARGE and device.type == "cpu":
        return torch.from_numpy(np.asarray(_Loan(4 * n, zeroed=True)).view(np.float32))
    return zeros(n, device)


def empty(n: int, dtype: torch.dtype = torch.float32, device: torch.device = CPU) -> Tensor:
    """Returns (n,) of undefined content; dtype is float32, int64, int32 or uint8."""
    if n >= _LARGE and device.type == "cpu":
        return torch.from_numpy(large(n * dtype.itemsize).view(_NUMPY[dtype]))
    return torch.empty(n, dtype=dtype, device=device)


def like(v: Tensor) -> Tensor:
    """Returns an uninitialised float32 vector of v's length, on v's device."""
    return empty(len(v), device=v.device)


def shaped_like(tensor: Tensor) -> Tensor:
    """Returns an uninitialised, contiguous float32 tensor of that shape, on that device."""
    return empty(tensor.numel(), device=tensor.device).view(tensor.shape)


def empty_bfloat16(n: int, device: torch.device) -> Tensor:
    """Returns (n,) bfloat16 of undefined content, whose memory is not kept for reuse."""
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
    """Returns one float32 without an axis."""
    return torch.tensor(value, dtype=torch.float32, device=CPU)


def ints(values: Sequence[int]) -> Tensor:
    """Returns the values as (n,) int64."""
    return torch.tensor(values, dtype=torch.int64, device=CPU)


PINNED, MOST_PINNED = 1 << 16, 1 << 27
"""For copies between these sizes, in bytes, a device needs pinned memory to work while the host
continues. Smaller ones the driver takes at once; for larger ones torch, which keeps all pinned
memory, would lock as much of it for good."""
ALL_PINNED = 1 << 29
"""Bytes of pinned memory that thinwire makes torch hold, of all sizes together."""

_pinned: dict[int, list[ref[torch.UntypedStorage]]] = {}
"""For each size of block, the last user of each block that torch holds; a dead one's is free."""
_pinning = threading.Lock()


def pinned(size: int) -> Tensor:
    """Returns (size,) uint8, uninitialised, from which a device copies while the host continues.

    Torch rounds it up to a power of two, keeps it and reuses it, but not before such copies are
    done. If the system has no pinned memory left, or no device, or beyond `MOST_PINNED` or
    `ALL_PINNED`, this is ordinary memory, and the host waits for the copy.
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
    # A larger one will do: the first rounds, which send most, must not use up the room for good.
    free = (block for block, users in _pinned.items() if any(last() is None for last in users))
    return min((block for block in free if block >= fitting), default=0)


def _in_pinned(tensor: Tensor) -> Tensor:
    """Returns a copy of a tensor, on any device, in pinned memory."""
    return pinned(tensor.nbytes).view(tensor.dtype).view(tensor.shape).copy_(tensor)


def to_cpu(tensor: Tensor) -> Tensor:
    """Returns a tensor of any device on the host, after a wait for that device.

    Of long vectors only what is sent is copied: indices, codes, kept values.
    """
    if tensor.device.type == "cuda" and PINNED <= tensor.nbytes <= MOST_PINNED:
        return _in_pinned(tensor)
    return tensor.to(CPU)


def begin_to_cpu(data: Tensor) -> tuple[Tensor, Callable[[], bool]]:
    """Begins to copy (n,) uint8 to the host; returns the copy, and what says if it is complete."""
    if not has_streams(data.device):
        return data.to(CPU), lambda: True
    copy = pinned(len(data)).copy_(data, non_blocking=True)
    return copy, mark(data.device).query


def together_to_cpu(*tensors: Tensor) -> list[Tensor]:
    """Returns tensors of one device on the host, after one wait for all of them."""
    if len({tensor.device for tensor in tensors}) != 1 or tensors[0].device == CPU:
        return [to_cpu(tensor) for tensor in tensors]
    # Those with the largest entries first, so that each starts at an address its type allows.
    order = sorted(range(len(tensors)), key=lambda n: -tensors[n].element_size())
    raw = [tensors[n].contiguous().view(-1).view(torch.uint8) for n in order]
    near = torch.split(to_cpu(torch.cat(raw)), [len(part) for part in raw])
    found = {n: part.view(tensors[n].dtype) for n, part in zip(order, near, strict=True)}
    return [found[n].view(tensor.shape) for n, tensor in enumerate(tensors)]


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a tensor of the host on that device, without waiting for the device's other work."""
    there = device.type == "cuda" and tensor.device == CPU
    if there and PINNED <= tensor.nbytes <= MOST_PINNED and not tensor.is_pinned():
        tensor = _in_pinned(tensor)
    # CUDA has read memory that is not pinned when this returns. MPS would read it only later.
    return tensor.to(device, non_blocking=device.type == "cuda")


def streams() -> Callable[[], AbstractContextManager[Any]]:
    """Returns a context in which another thread's work on devices is ordered as this thread's is.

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
    """Returns a constant tensor on that device; it is copied there once, without a wait."""
    # Each stream has its own copy, since it would not wait for that of another stream.
    used = device.type == "cuda" and torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    stream = torch.cuda.current_stream(device).cuda_stream if used else 0
    return made_of(tensor, (device, stream), lambda: to_device(tensor, device))


def made_of(tensor: Tensor, what: object, make: Callable[[], T]) -> T:
    """Returns what `make` makes of a constant tensor: made once, and freed with the tensor.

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
"""Bytes of free pieces that are kept in all, or `SHELF` times the largest of them."""
SHELF = 4
"""A round that makes vectors of a large model's size needs about so many of them again."""
SPARE = 1 << 23
"""Bytes of free pieces that may stay while memory of another size is taken from the system."""
TRIM = 1 << 25
"""Bytes of pieces, given up at once, that the C library must not keep either."""
RETURNS = 1024
"""A free piece returns to the system if nobody has used it while so many others were freed."""

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""glibc's numbers, in mallopt, for the free memory above which it returns some to the system, and
for the size from which a piece is mapped separately."""
_returns = count()
_shelf: dict[int, deque[tuple[int, Memory]]] = {}
"""Free pieces by size, the last freed at the end, each with its number among all freed pieces."""


def large(size: int) -> Memory:
    """Returns (size,) uint8, uninitialised; kept for reuse when nothing refers to it any more.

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
        # Each step is atomic in the interpreter: other threads may free and take pieces meanwhile.
        now, size = next(_returns), self._memory.size
        shelf.setdefault(size, deque()).append((now, self._memory))
        with suppress(IndexError):
            for pieces in tuple(shelf.values()):
                while pieces and now - pieces[0][0] > RETURNS:
                    pieces.popleft()
        largest = max((size for size, pieces in tuple(shelf.items()) if pieces), default=0)
        _shrink_to(max(KEPT, SHELF * largest))


def free_bytes() -> int:
    """Returns the bytes of all free pieces that are kept for reuse."""
    return sum(size * len(pieces) for size, pieces in tuple(_shelf.items()))


def _shrink_to(most: int) -> None:
    """Returns free pieces to the system, the oldest first, until so many bytes are left."""
    with suppress(IndexError, ValueError):  # Another thread has taken them.
        while free_bytes() > most:
            min((p for p in tuple(_shelf.values()) if p), key=lambda p: p[0][0]).popleft()


def _rounded(size: int) -> int:
    """Returns the smallest piece size that holds so many bytes: there are 8 in each octave."""
    step = 1 << max(0, size.bit_length() - 4)
    return -(-size // step) * step


def _taken(size: int) -> Memory:
    """Returns memory for so many bytes: a free piece, or a new one."""
    rounded = _rounded(size)
    for there in (rounded, _rounded(rounded + 1)):
        with suppress(KeyError, IndexError):
            return _shelf[there].pop()[1]
    # Sizes change while the density falls. Pieces of the old ones must not add to the peak.
    before = free_bytes()
    _shrink_to(max(SPARE, before - rounded))
    if before - free_bytes() > TRIM:
        trim()
    # NumPy asks for huge pages and torch does not: that is 512 times fewer faults on first touch.
    return np.empty(rounded, np.uint8)


def make_room() -> None:
    """Returns all free pieces to the system, before memory of a model's size is taken elsewhere."""
    _shrink_to(0)
    trim()


def trim() -> None:
    """Makes glibc return freed memory to the system: it keeps pieces of up to 32 MiB otherwise."""
    with suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)


def keep_freed() -> bool:
    """Makes the C library keep freed memory, for this process; returns whether it does.

    A server frees and allocates pieces of some 100 kB many times a second. If memory returns to the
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

    It makes a full pass only when new objects amount to a quarter of the old ones. With all that a
    server has imported, thousands of ended calls wait for that pass, with the memory they hold.
    """
    gc.collect()
    gc.freeze()
    gc.collect()  # What survives this, next to nothing, counts as old from now on.
