"""Shared code of the Triton kernels: to compile and launch them, and to cut vectors for them.

Vectors are on the device. Tensors with one value for each group (starts, norms, steps) are on the
host, where they are checked, and computed in the same bits for all tables; calls copy them over.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, TypeAlias, cast

import torch
import triton
import triton.language as tl

from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.kernels import conventions
from thinwire.kernels.triton_errors import summary

# Triton infers the types inside a kernel. As annotations it accepts only its own classes, so no
# kernel would compile with the aliases that a `type` statement makes.
Number: TypeAlias = tl.tensor  # noqa: UP040
Pointer: TypeAlias = tl.pointer_type  # noqa: UP040
Aligned: TypeAlias = tl.pointer_type  # noqa: UP040
"""A pointer from which a kernel loads 16 bytes at a time if its address allows that."""

BLOCK: tl.constexpr = tl.constexpr(conventions.BLOCK)
LANES: tl.constexpr = tl.constexpr(conventions.LANES)
TILE: tl.constexpr = tl.constexpr(1024)
"""Entries that one program holds at a time."""
SPAN = 1 << 14
"""Entries that one program handles, unless the order of sums requires another number."""


def kernel[F: Callable[..., Any]](function: F) -> F:
    """Compiles a function for the device on its first call.

    A `Number` parameter is not specialised: otherwise each new key would compile the kernel again.
    Nor is a `Pointer`: each alignment would be a variant that the self-check has not seen, and a
    load whose mask depends on a `Number` is not vectorised anyway.
    """
    given = inspect.signature(function).parameters
    plain = [name for name, p in given.items() if p.annotation in ("Number", "Pointer")]
    return cast(F, triton.jit(function, do_not_specialize=plain))


def interpreted() -> bool:
    """Returns whether kernels run in Triton's interpreter, on the host."""
    return not isinstance(group_of, triton.JITFunction)


def launch(
    function: Callable[..., Any], programs: int, *given: Any, warps: int = 4, **constants: Any
) -> None:
    """Runs that many programs of a kernel on the device of the tensors it is given.

    Args:
        function: a `kernel`.
        programs: the number of programs; 0 is allowed.
        *given: its arguments.
        warps: groups of 32 threads that run one program: enough for its data to fit in registers,
            and no more than it has entries for.
        **constants: its compile-time constants.

    Raises:
        ConfigError: this variant of the kernel does not compile or start.
    """
    if not programs:
        return
    device = next(x.device for x in given if isinstance(x, torch.Tensor))
    with torch.cuda.device(device) if device.type == "cuda" else nullcontext():
        # A contracted multiply-add would round once where the definition rounds twice.
        run = cast(Any, function)[(programs,)]
        try:
            run(*given, **constants, enable_fp_fusion=False, num_warps=warps)
        except Exception as error:  # Whatever a compiler, a driver or a full disk may raise.
            # The host cannot take over here: earlier kernels may have changed the vectors.
            raise ConfigError(
                f"the kernel {function.__name__} with {constants or 'no constants'} fails on "
                f"{device}: {summary(error)}. To compute on the host, with the same results, "
                'resume the run inside `with thinwire.kernels.use("cpu"):`'
            ) from error


def programs(n: int, size: int) -> int:
    """Returns how many programs of `size` entries n entries take."""
    return (n + size - 1) // size


@functools.lru_cache(256)
def one_group(n: int) -> torch.Tensor:
    """Returns the starts of a vector that is one group: the same tensor, sent to a device once."""
    return host.ints([0, n])


def pieces(starts: torch.Tensor, size: int) -> torch.Tensor:
    """Cuts groups at every multiple of `size` flat positions.

    Args:
        starts: (G + 1,) int64, on the host.
        size: flat positions between two cuts.

    Returns:
        (3, P) int64 on the host: where each piece starts and ends, and its group.

    Example:
        >>> pieces(torch.tensor([0, 3, 3, 9]), 8).tolist()
        [[0, 3, 8], [3, 8, 9], [0, 2, 2]]
    """

    def cut() -> torch.Tensor:
        multiples = torch.arange(0, int(starts[-1]), size, device=host.CPU)
        edges = torch.unique(torch.cat([starts, multiples]))
        groups = torch.searchsorted(starts, edges[:-1], right=True) - 1
        return torch.stack([edges[:-1], edges[1:], groups])

    return host.made_of(starts, size, cut)


def bounds(starts: torch.Tensor, n: int) -> torch.Tensor:
    """Returns the group of each block's first entry and, last, of the vector's last one.

    Args:
        starts: (G + 1,) int64, on the device.
        n: entries, of blocks of 4096.

    Returns:
        (blocks + 1,) int64, on the device.
    """
    firsts = torch.arange(0, n + BLOCK.value, BLOCK.value, device=starts.device).clamp(max=n - 1)
    return torch.searchsorted(starts, firsts, right=True) - 1


@kernel
def group_of(starts: Pointer, low: Number, high: Number, position: Number) -> Number:
    """Returns the groups of these positions, all of them between the groups low and high."""
    below = tl.zeros_like(position) + low
    above = tl.zeros_like(position) + high
    left = high - low
    while left > 0:
        middle = (below + above + 1) // 2
        inside = tl.load(starts + middle) <= position
        below = tl.where(inside, middle, below)
        above = tl.where(inside, above, middle - 1)
        left = left // 2
    return below


@kernel
def only_if(condition: Number, mask: Number) -> Number:
    """Returns `mask & condition`, for a condition that is one value for all entries."""
    # With `&`, the interpreter of Triton 3.9 makes integers, and then refuses them as a mask.
    return tl.where(condition, mask, False)
