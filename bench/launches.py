"""Counts the launches with which one of two machines compresses and averages a gradient on a GPU.

    python -m bench.launches

The codecs run on meta tensors, so a count needs no GPU and no memory. Each operation of torch
counts once, although a library may take several kernels for it. So does each copy to or from the
device.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from bench import stored_tables
from thinwire import kernels
from thinwire.base.graphs import Workspace
from thinwire.kernels.gradient_format import BLOCK, body_bytes, sections_of
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient
from thinwire.sync.gradients.bucket import Bucket, BucketGradient
from thinwire.sync.gradients.codec import BucketCodec, DenseCodec, LowRankCodec, dense_tiling
from thinwire.sync.gradients.layout import Budget, TensorShape
from thinwire.sync.gradients.partition import partition
from thinwire.sync.gradients.spikes import SpikeGuard
from thinwire.sync.gradients.widths import is_low_rank

LAUNCH_SECONDS = 10e-6
"""The time that the models of a GPU charge for a launch."""
KERNEL_LAUNCHES = 2
"""A gradient kernel takes a copy of its table of addresses, and its own launch."""
META = torch.device("meta")

Shapes = list[TensorShape]


def _biased(*matrices: tuple[int, int]) -> Shapes:
    """Returns the shapes of some weights, each with a bias or a norm's weight."""
    return [TensorShape.of(shape) for matrix in matrices for shape in (matrix, matrix[:1])]


def _llama_matrices(width: int, keys: int, hidden: int) -> list[tuple[int, int]]:
    attention = [(width, width), (keys, width), (keys, width), (width, width)]
    return [*attention, (hidden, width), (hidden, width), (width, hidden)]


def _llama(width: int, keys: int, hidden: int, layers: int) -> Shapes:
    norm = TensorShape(1, width)
    layer = [*map(TensorShape.of, _llama_matrices(width, keys, hidden)), norm, norm]
    return [*layer * layers, norm]


def _lora(width: int, keys: int, hidden: int, layers: int, rank: int) -> Shapes:
    layer = []
    for rows, columns in _llama_matrices(width, keys, hidden):
        layer += [TensorShape(rank, columns), TensorShape(rows, rank)]
    return layer * layers


def _resnet50() -> Shapes:
    matrices = [(64, 147)]
    inputs = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(blocks):
            matrices += [(width, inputs), (width, 9 * width), (4 * width, width)]
            if block == 0:
                matrices.append((4 * width, inputs))
            inputs = 4 * width
    return _biased(*matrices, (1000, inputs))


_ATTENTION = _biased((768, 768)) * 4
_MLP = _biased((3072, 768), (768, 3072))
_GPT2_LAYER = _biased((768, 2304), (768, 768), (768, 3072), (3072, 768))
MODELS: dict[str, Shapes] = {
    "lora-11m": _lora(2048, 512, 8192, layers=16, rank=16),
    "lora-20m": _lora(4096, 1024, 14336, layers=32, rank=8),
    "resnet-50": _resnet50(),
    "bert-base": [
        TensorShape(30522, 768, is_table=True),
        TensorShape(512, 768),
        *(_ATTENTION + _MLP) * 12,
    ],
    "gpt2": [TensorShape(50257, 768), TensorShape(1024, 768), *_GPT2_LAYER * 12],
    "whisper-small": [
        *_biased((768, 240), (768, 2304)),
        *(_ATTENTION + _MLP) * 12,
        TensorShape(51865, 768),
        TensorShape(448, 768),
        *(_ATTENTION * 2 + _MLP) * 12,
    ],
    "llama-1.2b": [TensorShape(128256, 2048), *_llama(2048, 512, 8192, layers=16)],
    "llama-7b": [
        TensorShape(32000, 4096, is_table=True),
        *_llama(4096, 4096, 11008, layers=32),
        TensorShape(32000, 4096),
    ],
}
"""The tensors that train. Further vectors would join the launches of the others."""


class Launches(NamedTuple):
    """The launches of a step: to encode all buckets, and to apply both machines' bodies."""

    encode: int
    apply: int


class _Device(TorchDispatchMode):
    """Counts torch's operations on meta tensors, and stands in for the gradient kernels."""

    launches = 0

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None):
        self.launches += not function.is_view and "empty" not in function.__name__
        return function(*args, **kwargs or {})

    def encode_gradient(self, pending: PendingGradient, bits: int, is_unbiased: bool) -> Tensor:
        self.launches += KERNEL_LAUNCHES
        size = body_bytes(BLOCK * pending.tiling.blocks, bits)
        return torch.empty(size, dtype=torch.uint8, device=META)

    def gather_gradient(self, pending: PendingGradient, out: object) -> object:
        self.launches += KERNEL_LAUNCHES
        return out

    def apply_gradients(self, *arguments: object) -> None:
        self.launches += KERNEL_LAUNCHES


def count(shapes: Sequence[TensorShape], bits: float) -> Launches:
    """Returns the launches of a step of a model with these tensors."""
    residuals = [torch.empty(each.entries, dtype=torch.bfloat16, device=META) for each in shapes]
    budget = Budget.of(shapes, bits)
    encoding = _Device()
    applying = _Device()
    for _, pieces in partition(shapes):
        bucket = Bucket(pieces, residuals, is_unbiased=True)
        codec: BucketCodec
        if is_low_rank(bits):
            codec = LowRankCodec(bucket, budget, Workspace(META))
        else:
            codec = DenseCodec(bucket, dense_tiling(bucket, int(bits)), int(bits))
        gradient = BucketGradient([None] * len(pieces))
        # Meta tensors have neither a generator nor autocast.
        with patch("torch.Generator", _host_generator), patch("torch.autocast", _host_autocast):
            with encoding, patch.object(kernels, "for_gradients", lambda _: encoding):
                body = sections_of(codec.encode(gradient, step=0), codec.bits)
            with applying, patch.object(kernels, "for_gradients", lambda _: applying):
                codec.apply(gradient, [body, body], 0, MeanScaling(0.5))
        # This machine's body goes to the host, and the other one's comes from there.
        encoding.launches += 1
        applying.launches += 1
    guard = SpikeGuard()
    # The guard's first step is shorter than the later ones, and is not counted.
    for device in _Device(), applying:
        with device, guard.watching(residuals[0], residuals):
            pass
    return Launches(encoding.launches, applying.launches)


def _host_generator(device: torch.device) -> torch.Generator:
    return torch.default_generator.clone_state()


def _host_autocast(device_type: str, enabled: bool) -> torch.autocast:
    return torch.amp.autocast("cpu", enabled=enabled)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    lines = ["| model | parameters | buckets | launches at 4 bits | at 1 bit |"]
    for name, shapes in MODELS.items():
        millions = sum(shape.entries for shape in shapes) / 1e6
        buckets = len(partition(shapes))
        dense, low_rank = (sum(count(shapes, bits)) for bits in (4, 1))
        lines.append(f"| {name} | {millions:,.0f} M | {buckets} | {dense:,} | {low_rank:,} |")
    stored_tables.record("gpu_model", "launches", "python -m bench.launches", lines)


if __name__ == "__main__":
    main()
