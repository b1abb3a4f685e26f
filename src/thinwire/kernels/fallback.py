"""Runs an operation on the host for vectors that are on a device."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels.conventions import Entries, PendingUpdate
from thinwire.kernels.gradient_format import Sections
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient

_CHANGING = {
    "divide", "update_residual", "keep_largest", "add_entries",
    "apply_updates", "apply_gradients",
}  # fmt: skip
"""Operations that change their first argument."""
_ANSWERED_ON_CPU = {"first_nonfinite", "norms", "extrema", "fit", "largest_code"}
_CPU_ONLY = {
    "encode_index", "decode_index", "encode_codes", "decode_codes",
    "subtract_bodies", "topk_marked", "apply_with_momentum",
}  # fmt: skip
"""Operations that are called only with tensors on the host, such as by a hub and the wire."""


def cpu_fallback(
    operation: str, call: Callable[..., Any], device: torch.device
) -> Callable[..., Any]:
    """Returns an operation that copies its vectors to the CPU, works there, and copies back.

    This is slow. It is for operations that no round on a device needs for a whole vector, and for
    comparisons, as by `use("reference")` on a device.

    Args:
        operation: its name in the table.
        call: the operation itself.
        device: the device of the vectors, and of results that are as long as a vector.
    """
    if operation in _CPU_ONLY:
        return call

    def answer(*given: Any) -> Any:
        result = call(*(_to_cpu(x) for x in given))
        if operation in _ANSWERED_ON_CPU:
            return result
        if operation == "gather_gradient" and any(given[1:]):
            _write_back(given[1], result)
            return given[1]
        if operation == "two_levels":
            return host.to_device(result[0], device), result[1]
        if isinstance(result, tuple):
            return tuple(host.to_device(part, device) for part in result)
        return host.to_device(result, device)

    def change(*given: Any) -> Any:
        near = [_to_cpu(x) for x in given]
        result = call(*near)
        _write_back(given[0], near[0])
        return host.to_device(result, device) if isinstance(result, Tensor) else result

    return change if operation in _CHANGING else answer


def _to_cpu(given: Any) -> Any:
    if isinstance(given, PendingUpdate):
        residual = None if given.residual is None else host.to_cpu(given.residual)
        return PendingUpdate(
            host.to_cpu(given.anchor), _to_cpu(given.params), residual, given.decay
        )
    if isinstance(given, Entries):
        return Entries(*(_to_cpu(getattr(given, field.name)) for field in fields(given)))
    if isinstance(given, PendingGradient | MeanScaling | Sections):
        return type(given)(*map(_to_cpu, given))
    if isinstance(given, tuple | list):
        return tuple(_to_cpu(part) for part in given)
    return host.to_cpu(given) if isinstance(given, Tensor) else given


def _write_back(far: Any, near: Any) -> None:
    if isinstance(far, PendingUpdate):
        _write_back(*((own.anchor, own.params, own.residual) for own in (far, near)))
    elif isinstance(far, PendingGradient):
        _write_back(*((*own.gradients, *own.residuals) for own in (far, near)))
    elif isinstance(far, tuple):
        for a, b in zip(far, near, strict=True):
            _write_back(a, b)
    elif far is not None:
        far.detach().copy_(near)
