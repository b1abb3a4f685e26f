"""Shared code of the Numba kernels: a decorator, views of torch tensors, and threads.

Kernels loop over elements. When a slice is assigned to a slice, Numba tests whether both overlap,
and copies once more; an array assigned to a slice, or a sum, costs each kernel a second to compile.
For signed indices Numba tests whether they count from the end.

Kernels release the GIL, so a thread pool is enough for parallel work. How positions are
divided among the threads changes no bit of any result.
"""

from __future__ import annotations

import functools
import hashlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import pairwise
from typing import Any, cast

import numba
import numpy as np
import numpy.typing as npt
import torch
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from thinwire.base.platforms import native
from thinwire.base.private_apis import numba as internals
from thinwire.base.private_apis.numba import cannot_compile, cgutils, set_cache
from thinwire.kernels.conventions import CHUNK
from thinwire.kernels.cpu.cache import HOME, KernelCache, has, keep

Array = npt.NDArray[Any]
# A machine number inside a kernel: Numba infers its type, and mypy cannot follow the widening.
Number = Any

trailing_zeros: Any = internals.trailing_zeros
"""Counts the zero bits below the lowest one of an unsigned number, inside a kernel."""


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _pointer(typing: Any, address: Any) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.inttoptr(args[0], cgutils.voidptr_t)

    return types.voidptr(types.int64), code


pointer: Any = _pointer
"""Turns an address into a pointer, inside a kernel."""


def _prefetching(builder: Any, address: Any, locality: int) -> None:
    """Emits a prefetch for reading. LLVM's locality runs from 0 (one read) to 3 (the L1 cache)."""
    number = ir.IntType(32)
    kind = ir.FunctionType(ir.VoidType(), [cgutils.voidptr_t, number, number, number])
    module: Any = cgutils
    call = module.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
    place = builder.inttoptr(address, cgutils.voidptr_t)
    builder.call(call, [place, number(0), number(locality), number(1)])


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _prefetch(typing: Any, address: Any) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        # For one read only, so that it does not displace what the outer caches hold.
        _prefetching(builder, args[0], 0)
        return context.get_dummy_value()

    return types.void(types.int64), code


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _prefetch_for_later(typing: Any, address: Any) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        _prefetching(builder, args[0], 2)
        return context.get_dummy_value()

    return types.void(types.int64), code


prefetch: Any = _prefetch
"""Prefetches the cache line at an address, inside a kernel; any address is safe."""
prefetch_for_later: Any = _prefetch_for_later
"""Does the same into the L2 cache, where a line stays while the L1 cache serves other work."""


EARLY = 192
"""How many elements ahead kernels prefetch if these are far apart. Memory takes some 100 ns to
answer, and a cache line that came early stays in the L1 cache for that long."""


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _word_at(typing: Any, address: Any) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.load(builder.inttoptr(args[0], ir.IntType(64).as_pointer()), align=1)

    return types.uint64(types.int64), code


word_at: Any = _word_at
"""Reads the 8 bytes at an address as a number, lowest first, inside a kernel."""

LINE = 64
"""The number of elements that one vector operation compares; its result has one bit for each."""
_KEYS, _FLOATS = (ir.VectorType(kind, LINE) for kind in (ir.IntType(32), ir.FloatType()))


def _everywhere(builder: Any, value: Any, line: Any) -> Any:
    """Emits the code that broadcasts `value` to all lanes of the vector type `line`."""
    nothing = ir.Constant(line, ir.Undefined)
    first = builder.insert_element(nothing, value, ir.IntType(32)(0))
    return builder.shuffle_vector(first, nothing, ir.Constant(_KEYS, [0] * LINE))


def _reached(builder: Any, keys: Any, mask: Any, limit: Any) -> Any:
    """Emits the code that compares a vector of keys; the result's bit j is for element j."""
    masks, limits = (_everywhere(builder, value, _KEYS) for value in (mask, limit))
    reached = builder.icmp_unsigned(">=", builder.and_(keys, masks), limits)
    return builder.bitcast(reached, ir.IntType(LINE))


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _reaching(typing: Any, address: Any, mask: Any, limit: Any) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        keys = builder.load(builder.inttoptr(args[0], _KEYS.as_pointer()), align=4)
        return _reached(builder, keys, *args[1:])

    return types.uint64(types.int64, types.uint32, types.uint32), code


reaching: Any = _reaching
"""Returns a word whose bit j says if uint32 j of the 64 at an address, masked, reaches a limit."""


@intrinsic  # type: ignore[misc, untyped-decorator, unused-ignore]
def _pending_reaching(
    typing: Any, a: Any, p: Any, m: Any, out: Any, decay: Any, mask: Any, limit: Any
) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        anchor, params, residual = (
            builder.load(builder.inttoptr(place, _FLOATS.as_pointer()), align=4)
            for place in args[:3]
        )
        decays = _everywhere(builder, args[4], _FLOATS)
        u = builder.fadd(builder.fsub(anchor, params), builder.fmul(residual, decays))
        builder.store(u, builder.inttoptr(args[3], _FLOATS.as_pointer()), align=4)
        return _reached(builder, builder.bitcast(u, _KEYS), *args[5:])

    place, word = types.int64, types.uint32
    return types.uint64(place, place, place, place, types.float32, word, word), code


pending_reaching: Any = _pending_reaching
"""Writes 64 elements of u = (a - p) + decay m, all at addresses; returns which reach a limit."""

carray: Any = numba.carray  # type: ignore[attr-defined]
"""Views the memory at a pointer as an array of a given length and dtype, inside a kernel."""


_njit: Any = numba.njit  # Its annotations lack the options that leave out entry points.
KERNELS: list[Any] = []
"""Every kernel of this package, compiled once and cached on disk. Other packages compile their own
kernels, which are not listed here."""
_CACHES: list[KernelCache] = []


def kernel[F: Callable[..., Any]](function: F) -> F:
    """Makes a function a kernel: compiled on first call, cached on disk, run without the GIL."""
    if disabled():
        return function
    # The "numpy" error model drops the branch on division by zero, which stops vectorising.
    compiled: Any = _njit(nogil=True, error_model="numpy", no_cfunc_wrapper=True)(function)
    cache = KernelCache(compiled.py_func, compiled.targetoptions)
    set_cache(compiled, cache)
    if function.__module__.startswith(f"{__package__}."):
        KERNELS.append(compiled)
        _CACHES.append(cache)
    return cast(F, compiled)


def on_disk() -> int:
    """Returns how many of `KERNELS` are compiled on disk, for this machine."""
    return sum(cache.on_disk() for cache in _CACHES)


@functools.cache
def _note() -> str:
    """Returns the name of the file that exists once all these kernels are compiled."""
    names = sorted(cache.name for cache in _CACHES)
    return f"complete.{hashlib.sha256(' '.join(names).encode()).hexdigest()[:16]}"


def complete() -> bool:
    """Returns whether each kernel is on disk for all types that `warm` compiles it for.

    It looks for one file only, so it is cheap to call often.
    """
    return has(HOME, _note())


def note_complete() -> None:
    """Writes the file that `complete` looks for, if all kernels are on disk."""
    if not complete() and on_disk() == len(KERNELS):
        keep(HOME, _note(), b"")


def disabled() -> str:
    """Returns why Numba compiles no kernel in this process, or "" if it does."""
    if numba.config.DISABLE_JIT:  # type: ignore[attr-defined, unused-ignore]
        return "NUMBA_DISABLE_JIT is set; unset it to compile the fast kernels"
    return cannot_compile()


def inlined[F: Callable[..., Any]](function: F) -> F:
    """Inlines a function wherever a kernel calls it, so that its loops have known lengths."""
    return cast(F, numba.njit(nogil=True, error_model="numpy", inline="always")(function))


def merged[F: Callable[..., Any]](function: F) -> F:
    """Like `inlined`, but LLVM inlines the function, which compiles faster if it is long."""
    # Only kernels may call it, so it needs no entry points for Python and C.
    without_entries = {"no_cpython_wrapper": True, "no_cfunc_wrapper": True}
    compiler = _njit(nogil=True, error_model="numpy", forceinline=True, **without_entries)
    return cast(F, compiler(function))


@inlined
def bits_between(low: Number, high: Number) -> Number:
    """Returns the uint64 whose bits low to high - 1 are set, for low < 64 and high > 0."""
    every = ~np.uint64(0)
    return every << np.uint64(max(low, 0)) & every >> np.uint64(max(64 - high, 0))


@kernel
def copy(out: Array, data: Array) -> None:
    """Fills `out` with the first elements of `data`."""
    # By hand: what NumPy does for out[:] = data takes each kernel a second to compile.
    for j in range(out.size):
        out[j] = data[j]


@kernel
def group_of(starts: Array, position: Number) -> Number:
    """Returns the last group that starts at or before a position, -1 where none does."""
    # By hand: NumPy's search is compiled anew in each kernel that calls it, a second each.
    low, high = 0, starts.size
    while low < high:
        middle = (low + high) // 2
        if starts[middle] <= position:
            low = middle + 1
        else:
            high = middle
    return low - 1


def array(t: torch.Tensor) -> Array:
    """Views a tensor as a contiguous array, copying only one that is not contiguous."""
    # Detached only if necessary: each operation of torch releases the GIL.
    return (t.detach() if t.requires_grad else t).contiguous().numpy()


def bits(t: torch.Tensor) -> Array:
    """Views a float32 tensor as the uint32 bits that hold it."""
    return array(t).view(np.uint32)


ALONE = 1 << 20
"""Below this number of positions one thread does the work: a second one would start too late."""


def threads() -> int:
    """Returns a kernel's thread count: torch's, or this rank's share of the cores if larger."""
    return max(torch.get_num_threads(), share_of_cores(tuple(map(os.environ.get, SHARED))))


SHARED = ("TORCHELASTIC_RUN_ID", "OMP_NUM_THREADS", "LOCAL_WORLD_SIZE")


@functools.cache
def share_of_cores(settings: tuple[str | None, ...]) -> int:
    """Returns each rank's share of this machine's cores if torchrun gave it one thread, or else 1.

    torchrun gives each rank one thread, so that ranks do not compete for cores while they train. In
    a round none of them trains, and if GPUs train, most cores are idle.

    Args:
        settings: the values of `SHARED` in the environment.
    """
    run, given, ranks = settings
    if run is None or given != "1" or not (ranks or "").isdigit():
        return 1
    return max(1, native.cores() // max(1, int(ranks or 1)))


def thread_ranges(n: int) -> list[tuple[int, int]]:
    """Cuts n positions into ranges, one for each thread, at multiples of a chunk.

    Example:
        >>> thread_ranges(7)
        [(0, 7)]
    """
    count = threads() if n >= ALONE else 1
    edges = [n * t // count // CHUNK * CHUNK for t in range(count)] + [n]
    return [(low, high) for low, high in pairwise(edges) if high > low]


def parallel_for(n: int, work: Callable[[int, int], None]) -> None:
    """Calls work(low, high) for ranges of n positions, each on a thread of its own.

    Args:
        n: the number of positions.
        work: processes the positions low to high - 1.
    """
    ranges = thread_ranges(n)
    if len(ranges) < 2:
        for own in ranges:
            work(*own)
        return
    # This thread takes a range, too. If it woke two others and then slept, the system would often
    # put both on its core, and leave them there for as long as a kernel takes.
    others = [_pool(len(ranges) - 1).submit(work, *other) for other in ranges[1:]]
    try:
        work(*ranges[0])
    finally:
        wait(others)
    # Get every result, so that an error in a thread is raised here.
    for other in others:
        other.result()


def parallel_for_pieces(n: int, pieces: int, work: Callable[[int, int], None]) -> None:
    """Calls work(first, last) for ranges of the pieces of n positions, each on its own thread.

    Args:
        n: the number of positions.
        pieces: the number of pieces; none is divided among threads.
        work: processes the pieces first to last - 1.
    """

    def nearest(position: int) -> int:
        return (position * pieces + n // 2) // n

    parallel_for(n, lambda low, high: work(nearest(low), nearest(high)))


@functools.cache
def _pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, thread_name_prefix="thinwire-kernels")
