"""The residuals and the arithmetic that average some tensors' gradients over all machines.

    mean = sum of (divisor * gradient) / sum of divisors

A *divisor* is the count that a machine's loss averages over. The *residual* is what compression has
not sent yet; it takes 2 bytes per parameter. A *body* is an encoded bucket, and a *shard* is the
part of a bucket that one machine, its *owner*, sums.

In an exchange, `Reduction` calls `encode` and `sum_shard`, which only read the gradients. Once all
messages have arrived, it calls `begin_writing`, and `apply` or `apply_sum` for each bucket; or else
`skip`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.device_number import DeviceNumber
from thinwire.base.flat import common_device
from thinwire.base.graphs import Workspace
from thinwire.base.private_apis.torch import (
    count_gradient_hooks,
    has_gradient_hooks,
    versions_of,
    zero_each,
)
from thinwire.base.streams import SideStream, has_streams
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import Sections, sections_of
from thinwire.kernels.gradient_tiles import Factor, MeanScaling
from thinwire.sync.gradients.bucket import Bucket, BucketGradient, new_residuals
from thinwire.sync.gradients.codec import (
    BucketCodec,
    Contributed,
    DecodedBody,
    DenseCodec,
    LowRankCodec,
    dense_tiling,
)
from thinwire.sync.gradients.layout import Budget, planned_bits, shapes_of
from thinwire.sync.gradients.partition import (
    MAX_BUCKET,
    MIN_BUCKET,
    assign_shards,
    model_order,
    partition_in_order,
)
from thinwire.sync.gradients.placement import codec_device
from thinwire.sync.gradients.spikes import SpikeGuard
from thinwire.sync.gradients.widths import FACTOR_BITS, WIDTHS, gradient_bytes, is_low_rank
from thinwire.sync.reducer.bodies import Body, DeviceBody
from thinwire.sync.reducer.checksums import checksum_of_tensors

MAX_CHANGES = 2
"""A bucket that changed after this many backward passes in a row is no longer sent early."""
CHECKED_PASSES = 2
"""In this many initial passes, checksums detect writes to `grad.data`, which bump no version."""
Weight = float | DeviceNumber
"""Multiplies a machine's gradient: its divisor, divided by its loss scale."""


class GradientMean:
    """Holds the residuals and the bucket layout with which some tensors get their mean gradient.

    Args:
        params: the tensors that train, in the same order on all machines.
        optimizer: the number of their optimizer.
        least, most: the minimum and the maximum number of elements in a bucket.
        on_host: whether the residuals must stay off the tensors' GPU.
        modules: the modules that hold the tensors, which give their order and the embedding tables.
        is_unbiased: how scales are fitted; see `needs_unbiased_scale`.

    Attributes:
        layout: see `GradientInfo`.
        device: where the residuals are, and the codecs run.
        has_cpu_params: whether the tensors are on the CPU.
        shapes: the tensors as matrices.
        planned_bits: returns the bits per element that bodies really take at a low-rank width.
        residuals: for each tensor, the flat bfloat16 sum of what has not been sent yet.
        buckets: the indices of each bucket's tensors. A very large tensor is in several buckets.
        entries: the number of elements of each bucket.
        accumulations: how often autograd was seen to write a gradient of each bucket.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        optimizer: int = 0,
        least: int = MIN_BUCKET,
        most: int = MAX_BUCKET,
        on_host: bool = False,
        modules: Iterable[nn.Module] = (),
        is_unbiased: bool = True,
    ) -> None:
        self.params = list(params)
        modules = list(modules)
        self.shapes = shapes_of(params, modules)
        self.planned_bits = cache(partial(planned_bits, self.shapes))
        order = model_order(params, modules)
        self.layout = crc32(repr((optimizer, [*map(tuple, self.shapes)], order)).encode())
        # Where a device has no kernels, only the gradient should travel, and not the residual.
        self.device = host.CPU if on_host else codec_device(common_device(params[:1]))
        self.has_cpu_params = all(p.is_cpu for p in params)
        self.residuals = new_residuals([p.numel() for p in params], self.device)
        parts = partition_in_order(self.shapes, order, least, most)
        self._buckets = [Bucket(pieces, self.residuals, is_unbiased) for _, pieces in parts]
        self.buckets = [tensors for tensors, _ in parts]
        self.entries = [bucket.entries for bucket in self._buckets]
        self.accumulations = [0] * len(self.buckets)
        self._changes = [0] * len(self.buckets)  # Passes in a row with a change after sending.
        self._early_passes = 0
        self._side = SideStream(self.device)
        # Its copies wait for the backward pass, which nothing on the other side stream may do.
        self._downloads = SideStream(self.device)
        self._steps = 0
        self._hooks = count_gradient_hooks(self.params)
        self._spikes = SpikeGuard()
        # Sample the largest piece, but avoid embedding tables: few of their rows have a gradient.
        sizes = {
            (bucket, index): (not piece.shape.is_table, piece.shape.entries)
            for bucket, (_, pieces) in enumerate(parts)
            for index, piece in enumerate(pieces)
        }
        self._sampled_piece = max(sizes, key=sizes.__getitem__)
        # Gradients on another device cross the bus only once: their copies are kept for `apply`.
        self._keeps_copies = self.device != params[0].device
        self._copies: dict[int, BucketGradient] = {}
        # Both caches hold only the latest width.
        self._codecs: dict[float, list[BucketCodec]] = {}
        self._shards: dict[tuple[float, ...], list[dict[int, range]]] = {}

    @property
    def sampled_param(self) -> Tensor:
        """The parameter whose gradient stands for the size of all gradients."""
        bucket, index = self._sampled_piece
        return self.params[self._buckets[bucket].pieces[index].tensor]

    def has_new_masks(self) -> bool:
        """Returns whether the script has put a hook on a gradient that had none, as to prune it."""
        hooks = count_gradient_hooks(self.params)
        if hooks == self._hooks:
            return False
        pairs = zip(self.params, self.shapes, strict=True)
        if any(has_gradient_hooks(p) and not shape.may_be_masked for p, shape in pairs):
            return True
        self._hooks = hooks
        return False

    def gradients(self, bucket: int) -> list[Tensor | None]:
        """Returns the `grad` of the tensor of each piece in a bucket."""
        params = self.params
        return [params[piece.tensor].grad for piece in self._buckets[bucket].pieces]

    def aliases(self, bucket: int) -> list[Tensor | None]:
        """Like `gradients`, but these keep their memory if the script assigns to `grad.data`."""
        return [grad if grad is None else grad.detach() for grad in self.gradients(bucket)]

    def codecs(self, bits: float) -> list[BucketCodec]:
        """Returns the codec of each bucket."""
        if bits in self._codecs:
            return self._codecs[bits]
        codecs: list[BucketCodec]
        if is_low_rank(bits):
            budget = Budget.of(self.shapes, bits)
            workspace = Workspace(self.device)
            codecs = [LowRankCodec(bucket, budget, workspace) for bucket in self._buckets]
        else:
            codecs = [_dense_codec(bucket, int(bits)) for bucket in self._buckets]
        self._codecs = {bits: codecs}
        return codecs

    def shards(self, owners: Sequence[int], bits: float) -> list[dict[int, range]]:
        """Returns, for each bucket, the blocks of its body that each of these owners sums."""
        key = (bits, *owners)
        if key not in self._shards:
            loads = dict.fromkeys(owners, 0)
            self._shards = {key: [assign_shards(codec.cuts, loads) for codec in self.codecs(bits)]}
        return self._shards[key]

    def versions(self, bucket: int) -> object:
        """Returns a value that changes whenever a bucket's gradients do."""
        grads = [grad for grad in self.gradients(bucket) if grad is not None]
        is_checked = self.accumulations[bucket] and self._early_passes < CHECKED_PASSES
        checksum = checksum_of_tensors(grads) if is_checked else 0
        return self.accumulations[bucket], checksum, [*map(id, grads)], versions_of(grads)

    def note_changes(self, sent: Collection[int], changed: Collection[int]) -> None:
        """Records the buckets that a backward pass has sent, and those that have changed since."""
        if sent:
            self._early_passes += 1
        for bucket in sent:
            self._changes[bucket] = self._changes[bucket] + 1 if bucket in changed else 0

    def has_changed(self, bucket: int) -> bool:
        """Returns whether a bucket changed after the last backward pass that sent it."""
        return self._changes[bucket] > 0

    def is_final_after_pass(self, bucket: int) -> bool:
        """Returns whether a bucket is worth sending during the backward pass."""
        return self._changes[bucket] < MAX_CHANGES

    def encode(
        self, bucket: int, bits: float, weight: Weight, owned: range = range(0)
    ) -> DeviceBody:
        """Returns the body of weight * gradients + residual; see `DenseCodec.encode`."""
        codec = self.codecs(bits)[bucket]
        gradient = self._buckets[bucket].read(self.gradients(bucket), self._factor(weight))
        if self._keeps_copies:
            self._copies[bucket] = gradient
        return DeviceBody(codec.encode(gradient, self._steps, owned), codec.bits, self._downloads)

    def sum_shard(
        self,
        bucket: int,
        blocks: range,
        addends: Sequence[Body],
        bits: float,
        weight: Weight,
        aliases: Sequence[Tensor | None] = (),
    ) -> tuple[DeviceBody, Body | None]:
        """Adds the other machines' bodies of a shard to this machine's part, and encodes the sum.

        The weight is 0 if this machine's gradient does not count. Otherwise its body must be
        complete. A thread that runs beside the script must pass the bucket's `aliases`.

        Returns:
            The body of the sum, and its copy on the host if that is complete already.
        """
        codec = self.codecs(bits)[bucket]
        gradients = [grad if weight else None for grad in aliases or self.gradients(bucket)]
        # On the script's stream, the sum would wait for the rest of the backward pass.
        with self._side() if weight else nullcontext():
            gradient = self._copies.get(bucket) if weight else None
            gradient = gradient or self._buckets[bucket].read(gradients, self._factor(weight))
            bodies = [self._on_device(body, codec) for body in addends]
            body = codec.encode_sum(gradient, self._steps, blocks, bodies)
            total = DeviceBody(body, codec.bits, self._side)
            return total, total.on_host()

    def upload_room(self, bits: float) -> int:
        """Returns how many bytes of received bodies may wait on the GPU for the rest of a step.

        They take memory that is set aside for the widest bodies of this machine, and for the
        copies of a low-rank width; see common/memory.py.
        """
        if not has_streams(self.device):
            return 0
        entries = sum(self.entries)
        unused_copies = 0 if is_low_rank(bits) else 2 * torch.float32.itemsize * max(self.entries)
        return gradient_bytes(entries, max(WIDTHS)) - gradient_bytes(entries, bits) + unused_copies

    def upload(self, body: Body) -> None:
        """Starts to copy a received body to the GPU, so that `apply` need not wait for that."""
        with self._side():
            body.upload(self.device)

    def begin_writing(self, missing: Collection[int], counts: bool) -> None:
        """Prepares the gradients for the mean, once the exchange can no longer fail.

        Args:
            missing: the indices of the tensors for which no member has a gradient.
            counts: whether this machine's gradient is in the mean. If not, it is set to zeros.
        """
        self._side.join()  # For the uploads, and for the sums of an abandoned attempt.
        self._steps += 1
        prepare_gradients(self.params, missing)
        grads = [p.grad for p in self.params if p.grad is not None]
        if len(set(map(Tensor.data_ptr, grads))) < len(grads):
            _separate_gradients(self.params)
            grads = [p.grad for p in self.params if p.grad is not None]
        if not counts:
            self._copies = {}
            with torch.no_grad():
                zero_each(grads)

    def watching_spikes(self) -> AbstractContextManager[None]:
        """Returns a context for all calls of `apply` or `apply_sum` in one exchange."""
        bucket, index = self._sampled_piece
        gradient = self.sampled_param.grad
        if self._keeps_copies:  # The copies are where the residuals are, and get the mean, too.
            gradient = self._copies[bucket].tensors[index] if bucket in self._copies else None
        return self._spikes.watching(gradient, self.residuals)

    def apply(
        self,
        bucket: int,
        bodies: Sequence[Body | DeviceBody],
        bits: float,
        weight: Weight,
        scaling: MeanScaling,
        decoded: Sequence[DecodedBody] = (),
    ) -> None:
        """Overwrites a bucket's gradients with the scaled sum of some bodies.

        A `DeviceBody` among them is this machine's, and its rounding error becomes the residual.
        `decoded` may hold the result of `decode` for each body.
        """
        codec = self.codecs(bits)[bucket]
        local_index = next((n for n, b in enumerate(bodies) if isinstance(b, DeviceBody)), None)
        with self._writing(bucket, weight) as gradient:
            if decoded and isinstance(codec, LowRankCodec):
                codec.apply_decoded(gradient, decoded, local_index, scaling)
            else:
                sections = [self._on_device(body, codec) for body in bodies]
                codec.apply(gradient, sections, local_index, scaling)

    def apply_sum(
        self,
        bucket: int,
        total: Body,
        bits: float,
        *,
        weight: Weight,
        body: DeviceBody | None,
        owned: range,
        addends: Sequence[Body],
        scaling: MeanScaling,
    ) -> None:
        """Overwrites a bucket's gradients with the owners' sums, and keeps the rounding errors.

        Args:
            bucket: the bucket's index.
            total: the sums of all its shards.
            bits: the number of bits per element.
            weight: this machine's weight, or 0 if its gradient is not in the sums.
            body: this machine's body, or None in that case.
            owned: the blocks that this machine has summed.
            addends: the other machines' bodies of those blocks.
            scaling: turns the sums into the mean.
        """
        codec = self.codecs(bits)[bucket]
        sent = None if body is None else self._on_device(body, codec)
        own = Contributed(sent, owned, [self._on_device(addend, codec) for addend in addends])
        with self._writing(bucket, weight) as gradient:
            codec.apply_sum(gradient, self._on_device(total, codec), own, scaling)

    def skip(self) -> None:
        """Makes the gradients NaN, after an overflow on any machine. No residual changes."""
        self._side.join()
        prepare_gradients(self.params, ())
        for index, bucket in enumerate(self._buckets):
            with self._writing(index, 1.0) as gradient:
                # The sum of no bodies, times NaN, fills any number of tensors in one launch.
                codec = _dense_codec(bucket, FACTOR_BITS)
                codec.apply(gradient, (), None, MeanScaling(1.0, math.nan))

    def _writing(self, bucket: int, weight: Weight) -> AbstractContextManager[BucketGradient]:
        copies = self._copies.pop(bucket, None)
        return self._buckets[bucket].writing(self.gradients(bucket), self._factor(weight), copies)

    def _factor(self, weight: Weight) -> Factor:
        if isinstance(weight, DeviceNumber) and weight.tensor.device == self.device:
            return weight.tensor
        return in_float32(float(weight))

    def _on_device(self, body: Body | DeviceBody, codec: BucketCodec) -> Sections:
        return sections_of(body.to(self.device), codec.bits)


def _dense_codec(bucket: Bucket, bits: int) -> DenseCodec:
    return DenseCodec(bucket, dense_tiling(bucket, bits), bits)


def in_float32(factor: float) -> float:
    """Returns a gradient's factor, or raises a ConfigError if float32 cannot hold it."""
    if not -host.LARGEST <= factor <= host.LARGEST:
        raise ConfigError(
            f"a gradient's weight over its loss scale is {factor:g}, which float32 cannot hold. "
            "Check what the loss is divided by, and the scale of the GradScaler"
        )
    return factor


def prepare_gradients(params: Sequence[Tensor], missing: Collection[int]) -> None:
    """Sets the `grad` of the tensors in `missing` to None, and any other absent one to zeros."""
    for index, p in enumerate(params):
        if index in missing:
            p.grad = None
        elif p.grad is None:
            p.grad = torch.zeros_like(p)


def _separate_gradients(params: Sequence[Tensor]) -> None:
    """Copies gradients that share their memory, or one's mean would become the other's input."""
    addresses = set()
    for p in params:
        if p.grad is not None and p.grad.data_ptr() in addresses:
            p.grad = p.grad.detach().clone()
        elif p.grad is not None:
            addresses.add(p.grad.data_ptr())
