"""Fingerprints of frozen weights, which compare equal in any precision and on any device.

A checksum tells a base in float16 from the same one in bfloat16, and reads all of it. A fingerprint
is a few of a tensor's entries. Another checkpoint differs in nearly all entries, so these suffice.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Container

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.accelerate import offloaded
from thinwire.local_steps.worker.site import is_sharded
from thinwire.local_steps.worker.writes import is_quantized, tensors_inside

ENTRIES = 6
Fingerprints = dict[str, str]
"""By the tensor's name without wrappers: its shape, its dtype, and its entries in base 64."""


def fingerprints_of(model: nn.Module, trained: Container[int]) -> Fingerprints:
    """Returns those of a model's parameters, also offloaded ones, but for those that train.

    A tensor whose entries this rank cannot read, such as a sharded one, has only its shape.
    """
    loaders: dict[int, Callable[[], Tensor]] = {id(p): load for p, load in offloaded(model)}
    found = {}
    for name, p in model.named_parameters():
        if id(p) not in trained and not nn.parameter.is_lazy(p):
            found[unwrapped_name(name)] = _fingerprint(loaders[id(p)]() if id(p) in loaders else p)
    return found


def _fingerprint(tensor: Tensor) -> str:
    shape = shape_of(tensor)
    if is_quantized(tensor):
        tensor = next(tensors_inside(tensor))
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    # FSDP frees the memory of weights that it has gathered.
    if (
        is_sharded(tensor)
        or not is_plain
        or tensor.is_meta
        or not tensor.untyped_storage().nbytes()
    ):
        return f"{shape}::"
    # An odd stride does not stay in one column.
    some = tensor.detach().reshape(-1)[:: tensor.numel() // ENTRIES | 1][:ENTRIES].to(host.CPU)
    values = (some.real if some.is_complex() else some).float().numpy().tobytes()
    return f"{shape}:{str(tensor.dtype).removeprefix('torch.')}:{b64encode(values).decode()}"


def shape_of(tensor: Tensor) -> str:
    """Returns a tensor's shape as a fingerprint has it, such as "4x16"."""
    return "x".join(map(str, tensor.shape))


def shape_in(fingerprint: str) -> str:
    """Returns the shape of a fingerprint's tensor."""
    return fingerprint.partition(":")[0]


def may_be_same(first: str, second: str) -> bool:
    """Returns False if two fingerprints cannot come from one tensor, however it was rounded.

    Example:
        >>> weights = torch.linspace(-1, 2, 100)
        >>> half, brain = _fingerprint(weights.half()), _fingerprint(weights.bfloat16())
        >>> may_be_same(half, brain), may_be_same(half, _fingerprint(1.02 * weights))
        (True, False)
    """
    if first == second or shape_in(first) != shape_in(second):
        return first == second
    (_, own_name, own), (_, other_name, other) = first.split(":"), second.split(":")
    dtypes = [getattr(torch, name, None) for name in (own_name, other_name)]
    floats = [each for each in dtypes if isinstance(each, torch.dtype) and each.is_floating_point]
    if len(floats) < 2:
        return own_name != other_name  # Codes can be compared only with codes of their kind.
    # A script may have rounded its base to 16 bits before it cast some layers back.
    formats = [torch.finfo(each) for each in (*floats, torch.bfloat16, torch.float16)]
    relative = max(each.eps for each in formats)
    absolute = max(each.eps * each.tiny for each in formats)
    a, b = (np.frombuffer(b64decode(text), np.float32) for text in (own, other))
    return a.shape == b.shape and bool(np.allclose(a, b, relative, absolute, equal_nan=True))
