"""Kernels: one set of operations, defined in plain torch, and faster versions with the same bits.

`reference` defines each operation in plain torch. `cpu` computes the same bits with Numba, and
`gpu` with Triton for vectors on a CUDA device. The rest of the library calls `active(device)` and,
except for `algorithm/serialization/device.py`, `local_steps/simulate/fast.py` and some commands,
none of the three by name, so `with use("reference"):` switches the fast versions off. Arguments and
results as long as a vector (codes, indices) are on the vector's device; those with one value for
each group are on the host.

Equal bits let ranks on a CPU and on a GPU train together. For that, sums have a fixed order, and
random numbers come from a counter and a key. Norms and scales are computed on the host, because
CUDA rounds some divisions differently.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, fields
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.platforms import native
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.kernels import meanwhile
from thinwire.kernels.conventions import (
    AS_PACKED,
    BLOCK,
    BodyShape,
    Entries,
    MarkedVector,
    PendingUpdate,
    mask_bytes,
    packed_bytes,
)
from thinwire.kernels.fallback import cpu_fallback
from thinwire.kernels.gradient_format import Sections
from thinwire.kernels.gradient_tiles import Gathered, MeanScaling, PendingGradient
from thinwire.kernels.reference.index import index_bytes_bound
from thinwire.kernels.reference.vectors import Key, words_from
from thinwire.kernels.triton_errors import summary

__all__ = [
    "AS_PACKED", "BLOCK", "NAMES", "BodyShape", "Entries", "Kernels", "Key", "MarkedVector",
    "PendingUpdate", "active", "device_failure", "for_gradients",
    "index_bytes_bound", "mask_bytes", "packed_bytes",
    "usable", "usable_for_gradients", "use", "words_from",
]  # fmt: skip

NAMES = ("reference", "cpu", "gpu")


@dataclass(frozen=True)
class Kernels:
    """One complete set of operations; `thinwire.kernels.reference` defines each of them."""

    name: str
    words: Callable[[int, Key], Tensor]
    first_nonfinite: Callable[[Tensor, Tensor], int]
    divide: Callable[[Tensor, int, Tensor], int]
    topk: Callable[[Tensor, Tensor, Tensor], Tensor]
    materialize: Callable[[PendingUpdate], Tensor]
    topk_pending: Callable[[PendingUpdate, Tensor, Tensor], tuple[Tensor, Tensor]]
    topk_marked: Callable[[MarkedVector, Tensor, Tensor], tuple[Tensor, Tensor]]
    update_residual: Callable[[PendingUpdate], None]
    keep_largest: Callable[[Tensor, Tensor, Tensor], Tensor]
    add_entries: Callable[[Tensor, Entries, float], None]
    apply_updates: Callable[[PendingUpdate, Entries, Sequence[Entries], int, float], None]
    apply_with_momentum: Callable[
        [PendingUpdate, Entries, Sequence[Entries], int, float, Tensor, float], None
    ]
    randk: Callable[[Tensor, Tensor, Key], Tensor]
    checksums: Callable[[Tensor, Tensor], Tensor]
    norms: Callable[[Tensor, Tensor, str], Tensor]
    extrema: Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
    quantize: Callable[[Tensor, Tensor, Tensor, int, Key], Tensor]
    quantize_levels: Callable[[Tensor, Tensor, Tensor, Tensor, int, Key], Tensor]
    signs: Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
    two_levels: Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
    look_up: Callable[[Tensor, int, Tensor, Tensor], Tensor]
    fit: Callable[[Tensor, Tensor, int, Tensor, Tensor, Tensor], Tensor]
    decode: Callable[[Tensor, int, Tensor, Tensor, Tensor], Tensor]
    hadamard: Callable[[Tensor, Tensor, Tensor, Key, bool], Tensor]
    pack: Callable[[Tensor, int], Tensor]
    unpack: Callable[[Tensor, int, int], Tensor]
    largest_code: Callable[[Tensor, int, int], int]
    encode_index: Callable[[Tensor, Tensor, Tensor, Tensor | None], Tensor]
    decode_index: Callable[[Tensor, Tensor, Tensor, Tensor | None], tuple[Tensor | None, int, str]]
    encode_codes: Callable[[Tensor, int, int], Tensor]
    decode_codes: Callable[[Tensor, int, int, int], tuple[Tensor | None, int, str]]
    subtract_bodies: Callable[
        [Tensor | MarkedVector, Tensor, Tensor, BodyShape, Tensor, float, Tensor | None, int],
        Tensor,
    ]
    encode_gradient: Callable[[PendingGradient, int, bool], Tensor]
    gather_gradient: Callable[[PendingGradient, Gathered | None], Gathered]
    apply_gradients: Callable[
        [PendingGradient, Sections | None, Sequence[Sections], int, MeanScaling], None
    ]


_chosen: ContextVar[str | None] = ContextVar("thinwire_kernels", default=None)
_open_choices: dict[object, str] = {}
"""The names of all threads' open `use` blocks. CUDA's backward threads inherit no context."""
OPERATIONS = tuple(field.name for field in fields(Kernels) if field.name != "name")


def _choice() -> str | None:
    """Returns the name that this thread has chosen, or else the latest that any thread has."""
    return _chosen.get() or next(reversed(_open_choices.copy().values()), None)


@functools.cache
def _table(name: str, device: torch.device) -> Kernels:
    # Imported on first use because Numba alone costs about a second.
    if name == "gpu":
        return Kernels(name, **_on_device(device))
    if name == "cpu" and (reason := _not_compiled()):
        raise ConfigError(
            f"the cpu kernels run only compiled: {reason}. Or use('reference'), which is the "
            "default in this case"
        )
    module = importlib.import_module(f"{__name__}.{name}")
    operations = {operation: getattr(module, operation) for operation in OPERATIONS}
    if device.type != "cpu":
        operations = {op: cpu_fallback(op, call, device) for op, call in operations.items()}
    return Kernels(name, **operations)


def _not_compiled() -> str:
    support = importlib.import_module(f"{__name__}.cpu.support")
    return str(support.disabled())


def _on_device(device: torch.device) -> dict[str, Callable[..., Any]]:
    try:
        gpu = importlib.import_module(f"{__name__}.gpu")
    except ModuleNotFoundError as error:
        if (error.name or "").split(".")[0] != "triton":
            raise
        raise ConfigError(
            f"kernels on {device} need Triton, which is not installed: {native.TRITON_ADVICE}"
        ) from error
    if device.type == "cpu" and not gpu.interpreted():
        raise ConfigError(
            "the gpu kernels are for CUDA vectors, and are used for them automatically; for "
            "vectors on the host set TRITON_INTERPRET=1 before Python starts, or use('cpu')"
        )
    return {operation: gpu.bound(operation, device) for operation in OPERATIONS}


@functools.cache
def device_failure(device: torch.device, only_gradients: bool = False) -> str:
    """Tests every operation on a device, once in a process.

    Args:
        device: a CUDA device.
        only_gradients: tests only the gradient codec, which takes far less time to compile.

    Returns:
        What fails and what to do about it, or "" if all operations give the CPU's bits.
    """
    try:
        table = _table("gpu", device)
    except ConfigError as error:
        return str(error)
    except Exception as error:
        return f"Triton fails: {summary(error)}"
    from thinwire.kernels import selfcheck  # Only programs with a GPU need it.

    check = selfcheck.gradient_fault if only_gradients else selfcheck.fault
    return check(table, lambda tensor: tensor.to(device, copy=True))


def _has_gpu_gradients(device: torch.device) -> bool:
    return device.type == "cuda" and not device_failure(device, only_gradients=True)


@functools.cache
def _has_plain_gradients(device: torch.device) -> bool:
    """Returns whether the plain torch gradient operations give the CPU's bits on a device."""
    from thinwire.kernels import selfcheck

    plain = _table("reference", host.CPU)
    return not selfcheck.gradient_fault(plain, lambda tensor: tensor.to(device, copy=True))


@functools.cache
def _default(device: torch.device) -> str:
    """Returns the fastest table that works for vectors on that device, tried once in a process."""
    if device.type == "cuda":
        failure = device_failure(device)
        if not failure:
            return "gpu"
        place = "with plain torch" if _has_plain_gradients(device) else "on the host"
        log_warning(
            "slow-kernels",
            "the kernels for %s do not work, so gradients are compressed %s, and rounds run on the "
            "host: slower, with the same results. %s", device, place, failure,
        )  # fmt: skip
    if not (reason := _not_compiled()):
        return "cpu"
    log_warning(
        "slow-kernels",
        "the reference kernels run, which give the same results but are far slower: %s",
        reason,
    )
    return "reference"


def active(device: torch.device = host.CPU) -> Kernels:
    """Returns the kernels for vectors on that device.

    That is "gpu" for a CUDA device whose kernels work, and "cpu" for any other, unless `use` has
    chosen a table. Until all of "cpu" is compiled, its operations run in plain torch, while another
    process compiles: see `thinwire.kernels.meanwhile`.

    Args:
        device: where the vectors are.
    """
    if _open_choices and (chosen := _choice()):
        return _table(chosen, device)
    name = _default(device)
    is_compiling = name == "cpu" and not meanwhile.compiled()
    return _uncompiled(device) if is_compiling else _table(name, device)


def for_gradients(device: torch.device) -> Kernels:
    """Like `active`, for `encode_gradient`, `gather_gradient` and `apply_gradients`.

    On a CPU these three are compiled at their first call, which takes a few seconds once for each
    installation. Compiling all kernels beside the training would slow it down for minutes. On a
    CUDA device without working kernels, plain torch compresses gradients where they are.
    """
    if _open_choices and (chosen := _choice()):
        return _table(chosen, device)
    if _has_gpu_gradients(device):
        return _table("gpu", device)
    name = _default(device)
    is_plain = name != "gpu" and device.type == "cuda" and _has_plain_gradients(device)
    return _table("reference", host.CPU) if is_plain else _table(name, device)


def usable(device: torch.device) -> torch.device:
    """Returns the device that runs rounds over vectors on this one: the same, or the host.

    It is the host if a kernel fails on the device; the log says once what is missing. Inside
    `with thinwire.kernels.use(...)` the caller has chosen the kernels, and none is tested.

    Args:
        device: where the vectors are.
    """
    tried = device.type == "cuda" and _choice() is None
    return host.CPU if tried and active(device).name != "gpu" else device


def usable_for_gradients(device: torch.device) -> torch.device:
    """Like `usable`, for the gradient codec, which needs no Triton to stay on its device."""
    if _choice() is None and _has_gpu_gradients(device):
        return device
    return device if usable(device) == device or _has_plain_gradients(device) else host.CPU


@functools.cache
def _uncompiled(device: torch.device) -> Kernels:
    """Returns the "cpu" table of an installation whose kernels are not all compiled yet."""
    codecs = importlib.import_module(f"{__name__}.plain_codecs")
    defined, fast = _table("reference", device), _table("cpu", device)
    first = {}
    for operation in OPERATIONS:
        plain = getattr(codecs, operation, getattr(defined, operation))
        first[operation] = meanwhile.first_calls(operation, plain, getattr(fast, operation))
    return Kernels("cpu", **first)


@contextmanager
def use(name: str) -> Iterator[Kernels]:
    """Makes the library use the named kernels in the body of a `with` statement.

    The choice also holds for each other thread that has made none of its own, such as the threads
    of a backward pass. For vectors on a CUDA device, "reference" and "cpu" copy them to the host
    and back, which is slow and meant for comparison.

    Args:
        name: one of `NAMES`.

    Raises:
        ValueError: when no table has that name.
        ConfigError: the kernels do not work on the host, or a package that they need is missing.
    """
    if name not in NAMES:
        raise ValueError(f"no kernels named {name!r}: choose from {', '.join(NAMES)}")
    table = _table(name, host.CPU)
    token = _chosen.set(name)
    _open_choices[block := object()] = name
    try:
        yield table
    finally:
        del _open_choices[block]
        _chosen.reset(token)
