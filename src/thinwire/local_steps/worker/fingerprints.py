"""Fingerprints of frozen weights, which compare equal in any precision and on any device.

A checksum differs between float16 and bfloat16 copies of the same base model, and must read all of
it. A fingerprint is a few elements of a tensor. That suffices, since another checkpoint differs in
nearly all elements.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Container, Mapping

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.accelerate import offloaded
from thinwire.base.private_apis.torch import is_sharded
from thinwire.local_steps.worker.writes import is_quantized, tensors_inside

ENTRIES = 6
Fingerprints = dict[str, str]
"""Maps each tensor's name, without wrappers, to its shape, dtype and base64-encoded elements."""


def fingerprints_of(model: nn.Module, trained: Container[int]) -> Fingerprints:
    """Returns the fingerprints of a model's frozen parameters, including offloaded ones.

    `trained` holds the ids of the parameters to skip. If this rank cannot read a tensor's elements,
    as with a sharded tensor, the fingerprint has only the shape.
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
    """Returns a tensor's shape in the format of a fingerprint, such as "4x16"."""
    return "x".join(map(str, tensor.shape))


def shape_in(fingerprint: str) -> str:
    """Returns the shape of a fingerprint's tensor."""
    return fingerprint.partition(":")[0]


def is_absent(fingerprint: str) -> bool:
    """Returns whether a tensor is empty, as when a library has moved its values off the GPU."""
    return "0" in shape_in(fingerprint).split("x")


def first_difference(local: Mapping[str, str], other: Mapping[str, str]) -> str | None:
    """Returns the first name under which both sides have fingerprints that do not match."""
    shared_names = (name for name in local if name in other)
    return next((name for name in shared_names if not may_be_same(local[name], other[name])), None)


def may_be_same(first: str, second: str) -> bool:
    """Returns False if two fingerprints cannot come from one tensor, however it was rounded.

    Example:
        >>> weights = torch.linspace(-1, 2, 100)
        >>> half, brain = _fingerprint(weights.half()), _fingerprint(weights.bfloat16())
        >>> may_be_same(half, brain), may_be_same(half, _fingerprint(1.02 * weights))
        (True, False)
    """
    if is_absent(first) or is_absent(second):
        return True
    if first == second or shape_in(first) != shape_in(second):
        return first == second
    (_, own_name, own), (_, other_name, other) = first.split(":"), second.split(":")
    dtypes = [getattr(torch, name, None) for name in (own_name, other_name)]
    floats = [each for each in dtypes if isinstance(each, torch.dtype) and each.is_floating_point]
    if len(floats) < 2:
        return own_name != other_name  # Quantized codes are comparable only within one dtype.
    # A script may have rounded its base model to 16 bits before it cast some layers back.
    formats = [torch.finfo(each) for each in (*floats, torch.bfloat16, torch.float16)]
    relative = max(each.eps for each in formats)
    absolute = max(each.eps * each.tiny for each in formats)
    a, b = (np.frombuffer(b64decode(text), np.float32) for text in (own, other))
    return a.shape == b.shape and bool(np.allclose(a, b, relative, absolute, equal_nan=True))
