"""The kernels of `thinwire.kernels.reference` in Triton: same arguments, same bits.

Vectors, codes, indices and index sections stay on the vector's device. Arguments and results with
one value for each group are on the host. Streams of entropy codes are written and read on the host,
by the `cpu` kernels.
"""

# The operations are imported for `Kernels`, which is the one list of their names.
# ruff: noqa: F401
# mypy: implicit-reexport

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from thinwire.kernels import cpu
from thinwire.kernels.cpu import decode_codes, encode_codes
from thinwire.kernels.fallback import cpu_fallback
from thinwire.kernels.gpu.gradients import apply_gradients, encode_gradient, gather_gradient
from thinwire.kernels.gpu.index import decode_index, encode_index
from thinwire.kernels.gpu.lloyd import look_up, two_levels
from thinwire.kernels.gpu.pending import materialize, update_residual
from thinwire.kernels.gpu.quantization import (
    decode,
    fit,
    largest_code,
    pack,
    quantize,
    quantize_levels,
    signs,
    unpack,
)
from thinwire.kernels.gpu.select import keep_largest, randk, topk, topk_pending
from thinwire.kernels.gpu.support import interpreted
from thinwire.kernels.gpu.updates import add_entries, apply_updates
from thinwire.kernels.gpu.vectors import (
    checksums,
    divide,
    extrema,
    first_nonfinite,
    hadamard,
    norms,
    words,
)

CPU_FALLBACK = ("subtract_bodies", "topk_marked", "apply_with_momentum")
"""Operations that are called only with tensors on the host, and so have no kernel here."""


def bound(operation: str, device: torch.device) -> Callable[..., Any]:
    """Returns an operation for vectors on that device."""
    if operation in CPU_FALLBACK:
        return cpu_fallback(operation, getattr(cpu, operation), device)
    call: Callable[..., Any] = globals()[operation]
    return functools.partial(call, device=device) if call in (words, randk) else call
