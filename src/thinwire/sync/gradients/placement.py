"""Finds out before the first step whether a device can run the codec at every width.

A *width* is the bits per gradient element. A run may turn to a low-rank width, at which matrices
are sent as factors, hours later, when its link slows down. That takes operations which no dense
width uses, and which `kernels` has therefore not tested.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.graphs import Workspace
from thinwire.base.text import first_sentence
from thinwire.base.warning import warn_once
from thinwire.kernels.gradient_format import sections_of
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.bucket import Bucket, BucketGradient, new_residuals
from thinwire.sync.gradients.codec import LowRankCodec
from thinwire.sync.gradients.layout import Budget, TensorShape
from thinwire.sync.gradients.partition import MAX_BUCKET, partition

_SHAPES = (TensorShape(96, 128), TensorShape(128, 104), TensorShape(256, 64, is_table=True))
"""Two matrices that form a batch, and an embedding table, which the codec sends in another way."""


def codec_device(device: torch.device) -> torch.device:
    """Returns where the gradients on a device are compressed: there, or on the host."""
    device = kernels.usable_for_gradients(device)
    # A device without kernels has been replaced by the CPU, which defines the right result.
    if device.type != "cuda" or not (failure := low_rank_failure(device)):
        return device
    warn_once(
        "slow-kernels",
        f"low-rank factors do not work on {device}, so gradients are compressed on the host, "
        f"which is slower: {failure}",
    )
    return host.CPU


@functools.cache
def low_rank_failure(device: torch.device) -> str:
    """Tests the low-rank codec on a device, once in a process; returns what fails, or ""."""
    try:
        body = _encode(device)
        is_same = _decode(body).equal(_decode(host.to_cpu(body)))
    except RuntimeError as error:
        return first_sentence(error)
    return "" if is_same else "their product is not bit-identical to the CPU's"


def _encode(device: torch.device) -> Tensor:
    """Returns an encoded test gradient. It runs `encode_sum` as well, to test its operations."""
    codec, gradient = _new_codec(device)
    body = codec.encode(gradient, step=0)
    addends = [sections_of(body, codec.bits)]
    return codec.encode_sum(gradient, step=0, blocks=range(codec.blocks), addends=addends)


def _decode(body: Tensor) -> Tensor:
    """Returns the bits of the gradient that a body stands for, on the host."""
    codec, gradient = _new_codec(body.device)
    bodies = [sections_of(body, codec.bits)]
    codec.apply(gradient, bodies, local_index=None, scaling=MeanScaling(1.0))
    tensors = [tensor for tensor in gradient.tensors if tensor is not None]
    return host.to_cpu(torch.cat(tensors)).view(torch.int32)


def _new_codec(device: torch.device) -> tuple[LowRankCodec, BucketGradient]:
    """Returns the codec of one bucket with `_SHAPES`, and a test gradient for it."""
    ((_, pieces),) = partition(_SHAPES, least=MAX_BUCKET)
    residuals = new_residuals([shape.entries for shape in _SHAPES], device)
    bucket = Bucket(pieces, residuals, is_unbiased=True)
    ramps = (
        torch.arange(len(each), dtype=torch.float32, device=device) for each in bucket.residuals
    )
    # These numbers look random, and need no generator.
    gradient = BucketGradient([ramp.square().sin() for ramp in ramps])
    return LowRankCodec(bucket, Budget(max_dense=0, bits=1.0), Workspace(device)), gradient
