"""The buffers and the arithmetic that average some tensors' gradients over all machines.

    mean = sum of (divisor * gradient) / sum of divisors

This takes 12 bytes per parameter: a flat buffer, the residual, and the elements' *sizes* (their
recent magnitudes). A *body* is an encoded bucket, and u = factor * gradient + residual.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import nullcontext
from typing import NamedTuple

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire import kernels
from thinwire.base import host
from thinwire.base.device_number import DeviceNumber
from thinwire.base.flat import common_device
from thinwire.base.private_apis.torch import copy_each, versions_of
from thinwire.base.streams import SideStream
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import BLOCK, blocks_of, sections_of
from thinwire.sync.gradients.bucket import BucketCodec, DenseBucket, LowRankBucket
from thinwire.sync.gradients.codec import GradientCodec
from thinwire.sync.gradients.layout import (
    BucketLayout,
    Budget,
    assign_tiles,
    buffer_order,
    shapes_of,
)
from thinwire.sync.gradients.padded import PaddedGradients
from thinwire.sync.gradients.widths import is_low_rank
from thinwire.sync.reducer.bodies import Body, DeviceBody
from thinwire.sync.reducer.buckets import (
    MAX_BUCKET,
    MIN_BUCKET,
    owner_shards,
    pieces_of,
    split_into_buckets,
)
from thinwire.sync.reducer.checksums import checksum_of_tensors

MAX_CHANGES = 2
"""A bucket that changed after this many backward passes in a row is no longer sent early."""
CHECKED_PASSES = 2
"""In this many initial passes, checksums detect writes to `grad.data`, which bump no version."""


class _Bucket(NamedTuple):
    """The views and the codec that encode one bucket. They are prepared once.

    Args:
        tensors: the indices of the bucket's tensors.
        span: the bucket's slice of the flat buffer.
        u: that part of the buffer.
        codec: the codec of that part.
        split_tensor: the tensor's index if the bucket covers only part of one tensor; else None.
    """

    tensors: range
    span: slice
    u: Tensor
    codec: GradientCodec
    split_tensor: int | None


class GradientMean:
    """Holds the buffers and the bucket layout with which some tensors get their mean gradient.

    Args:
        params: the tensors that train, in the same order on all machines.
        optimizer: the number of their optimizer.
        least, most: the minimum and the maximum number of elements in a bucket.
        on_host: whether the buffers must stay off the tensors' GPU.
        modules: the modules that hold the tensors, used to find the embedding tables.

    Attributes:
        layout: see `GradientInfo`.
        shapes: the tensors as matrices.
        flat: (entries,) float32; after `apply`, the mean.
        buckets: the indices of each bucket's tensors. A very large tensor is in several buckets.
        entries: the number of elements of each bucket.
        accumulations: how often autograd was seen to write a gradient of each bucket.
        codec: holds the residual, and the recent magnitudes of the elements.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        optimizer: int = 0,
        least: int = MIN_BUCKET,
        most: int = MAX_BUCKET,
        on_host: bool = False,
        modules: Iterable[nn.Module] = (),
    ) -> None:
        self.params = list(params)
        sizes = [p.numel() for p in params]
        self.shapes = shapes_of(params, modules)
        self.layout = crc32(repr((optimizer, [*map(tuple, self.shapes)])).encode())
        # Where a device has no kernels, only the gradient should travel, and not the codec's state.
        self._device = host.CPU if on_host else kernels.usable(common_device(params[:1]))
        groups = split_into_buckets(sizes, least, most)
        order = [index for tensors in groups for index in buffer_order(self.shapes, tensors)]
        self._padded = PaddedGradients([p.shape for p in params], self._device, order)
        self.flat = self._padded.vector
        self.codec = self._padded.codec
        self._buckets: list[_Bucket] = []
        for tensors in groups:
            whole = self._padded.span(tensors)
            filled = [index for index in tensors if sizes[index]]
            spans = [whole]
            if len(filled) == 1:
                spans = pieces_of(whole, most, self.shapes[filled[0]].alignment)
            split_tensor = filled[0] if len(spans) > 1 else None
            self._buckets += [
                _Bucket(tensors, span, self.flat[span], self.codec.part(span), split_tensor)
                for span in spans
            ]
        self.buckets = [bucket.tensors for bucket in self._buckets]
        self.entries = [len(bucket.u) for bucket in self._buckets]
        self.accumulations = [0] * len(self.buckets)
        self._changes = [0] * len(self.buckets)
        self._early_passes = 0
        self._side = SideStream(self._device)
        self._steps = 0
        # These three caches hold only the latest width. Low-rank codecs last only one step.
        self._codecs: dict[float, list[BucketCodec]] = {}
        self._layouts: dict[float, list[BucketLayout]] = {}
        self._shards: dict[tuple[float, ...], list[dict[int, range]]] = {}

    def gradients(self, bucket: int) -> list[Tensor | None]:
        """Returns the `grad` of each tensor in a bucket."""
        tensors = self.buckets[bucket]
        return [p.grad for p in self.params[tensors.start : tensors.stop]]

    def sizes(self) -> list[Tensor]:
        """Returns views of each tensor's part of the codec's sizes."""
        return [feedback.sizes for feedback in self._padded.feedback()]

    def load_sizes(self, sizes: Sequence[Tensor] | Tensor) -> None:
        """Loads the tensors that `sizes` has returned, unless their lengths do not match.

        Earlier releases have stored one vector, in which each tensor begins a new block.
        """
        lengths = [p.numel() for p in self.params]
        if isinstance(sizes, Tensor):
            padded = [BLOCK * blocks_of(length) for length in lengths]
            parts = torch.split(sizes, padded) if sizes.shape == (sum(padded),) else ()
            sizes = [part[:length] for part, length in zip(parts, lengths, strict=False)]
        if [len(tensor_sizes) for tensor_sizes in sizes] == lengths:
            for target, source in zip(self.sizes(), sizes, strict=True):
                target.copy_(source)

    def codecs(self, bits: float) -> list[BucketCodec]:
        """Returns the codec of each bucket for the present step."""
        if bits in self._codecs:
            return self._codecs[bits]
        codecs: list[BucketCodec]
        if is_low_rank(bits):
            buckets = zip(self._buckets, self._low_rank_layouts(bits), strict=True)
            codecs = [LowRankBucket(b.u, b.codec, layout, self._steps) for b, layout in buckets]
        else:
            codecs = [DenseBucket(bucket.u, bucket.codec, int(bits)) for bucket in self._buckets]
        self._codecs = {bits: codecs}
        return codecs

    def step_ends(self, bits: float, unused: Iterable[int], weight: float) -> None:
        """Records that all buckets of a step have been applied.

        Args:
            bits: the width at which the buckets were sent.
            unused: the indices of the tensors for which no member has had a gradient.
            weight: the sum of all divisors, divided by the number of members.
        """
        self._steps += 1
        if is_low_rank(bits):
            self._codecs = {}
            # At these widths a residual may hold most of a tensor's earlier gradients.
            for index in unused:
                self._padded.return_to_residual(index, weight)

    def shards(self, owners: Sequence[int], bits: float) -> list[dict[int, range]]:
        """Returns, for each bucket, the blocks of its body that each of these owners sums."""
        key = (bits, *owners)
        if key in self._shards:
            return self._shards[key]
        if is_low_rank(bits):
            loads = dict.fromkeys(owners, 0)
            shards = [assign_tiles(layout, loads) for layout in self._low_rank_layouts(bits)]
        else:
            shards = [owner_shards(entries, owners) for entries in self.entries]
        self._shards = {key: shards}
        return shards

    def _low_rank_layouts(self, bits: float) -> list[BucketLayout]:
        if bits not in self._layouts:
            budget = Budget.of(self.shapes, bits)
            self._layouts = {
                bits: [self._bucket_layout(bucket, budget) for bucket in self._buckets]
            }
        return self._layouts[bits]

    def _bucket_layout(self, bucket: _Bucket, budget: Budget) -> BucketLayout:
        if bucket.split_tensor is None:
            order = buffer_order(self.shapes, bucket.tensors)
            return BucketLayout.of([self.shapes[index] for index in order], budget)
        start = self._padded.span(bucket.tensors).start
        entries = range(bucket.span.start - start, bucket.span.stop - start)
        return BucketLayout.of_piece(self.shapes[bucket.split_tensor], entries, budget)

    def versions(self, bucket: int) -> object:
        """Returns a value that changes whenever a bucket's gradients do."""
        grads = [grad for grad in self.gradients(bucket) if grad is not None]
        is_checked = self.accumulations[bucket] and self._early_passes < CHECKED_PASSES
        checksum = checksum_of_tensors(grads) if is_checked else 0
        return self.accumulations[bucket], checksum, [*map(id, grads)], versions_of(grads)

    def note_changes(self, sent: Collection[int], changed: Collection[int]) -> None:
        """Records the buckets that a backward pass has sent, and those that have changed since."""
        self._early_passes += bool(sent)
        for bucket in sent:
            self._changes[bucket] = self._changes[bucket] + 1 if bucket in changed else 0

    def has_changed(self, bucket: int) -> bool:
        """Returns whether a bucket changed after the last backward pass that sent it."""
        return self._changes[bucket] > 0

    def is_final_after_pass(self, bucket: int) -> bool:
        """Returns whether a bucket is worth sending during the backward pass."""
        return self._changes[bucket] < MAX_CHANGES

    def encode(self, bucket: int, bits: float, factor: float | DeviceNumber) -> DeviceBody:
        """Returns the body of u = factor * gradients + residual, and keeps u in `flat`."""
        self._side.join()  # An abandoned attempt may still be summing.
        tensors, span, u, _, split_tensor = self._buckets[bucket]
        with torch.no_grad():
            if split_tensor is None:
                self._padded.read(self.gradients(bucket), tensors.start)
            else:
                self._padded.read_piece(self.params[split_tensor].grad, split_tensor, span)
        if isinstance(factor, DeviceNumber) and factor.tensor.device == u.device:
            u.mul_(factor.tensor)
            factor = 1.0
        codec = self.codecs(bits)[bucket]
        return DeviceBody(codec.encode(_in_float32(float(factor))), codec.bits, self._side)

    def sum_shard(
        self, bucket: int, blocks: range, remote_bodies: Iterable[Body], bits: float, counts: bool
    ) -> tuple[DeviceBody, Body | None]:
        """Adds up a shard, and keeps the sum in the place of u.

        If this machine's gradient `counts`, its body must be complete. Otherwise the machine adds
        only its residual.

        Returns:
            The body of the sum, and its copy on the host if that is complete already.
        """
        shard = self.codecs(bits)[bucket].shard(blocks)
        # On the script's stream, the sum would wait for the rest of the backward pass.
        with self._side() if counts else nullcontext():
            bodies = [body.to(self._device) for body in remote_bodies]
            if not counts:
                self._side.join()
                shard.load_residual()
            total = DeviceBody(shard.encode_sum(bodies), shard.bits, self._side)
            return total, total.on_host()

    def apply(
        self, bucket: int, bodies: Sequence[Body | DeviceBody], bits: float, factor: float
    ) -> None:
        """Writes factor * the sum of some bodies into `flat`, and updates the codec's state.

        A `DeviceBody` among them is this machine's, and its rounding error becomes the residual.
        """
        tensors = []
        local_index = None
        for index, body in enumerate(bodies):
            if isinstance(body, DeviceBody):
                local_index = index
                tensors.append(body.tensor)
            else:
                tensors.append(body.to(self._device))
        self.codecs(bits)[bucket].apply(tensors, local_index, _in_float32(factor))

    def apply_sum(
        self,
        bucket: int,
        total: Body,
        local_body: DeviceBody | None,
        owned_blocks: range,
        bits: float,
        factor: float,
    ) -> None:
        """Writes factor * the owners' sums into `flat`, and keeps this machine's rounding errors.

        Args:
            bucket: the bucket's index.
            total: the sums of all its shards.
            local_body: the body of u, if it is included in the sums. It is overwritten.
            owned_blocks: the blocks that this machine has summed.
            bits: the number of bits per element.
            factor: 1 over the sum of all divisors.
        """
        sums = total.to(self._device)
        codec = self.codecs(bits)[bucket]
        owned_sum = sections_of(sums, codec.bits, owned_blocks)
        if local_body is not None:
            copy_each(sections_of(local_body.tensor, codec.bits, owned_blocks), owned_sum)
            codec.keep_error(local_body.tensor)
        elif owned_blocks:
            codec.shard(owned_blocks).keep_error(torch.cat(owned_sum))
        codec.apply([sums], None, _in_float32(factor))

    def skip(self) -> None:
        """Makes the mean NaN, after an overflow on any machine. No residual changes."""
        self._side.join()
        self.flat.fill_(math.nan)

    def write(self, missing: Collection[int], loss_scale: float) -> None:
        """Gives each tensor its part of `flat` as its gradient."""
        if loss_scale != 1:
            self.flat.mul_(loss_scale)
        with torch.no_grad():
            prepare_gradients(self.params, missing)
            self._padded.write([p.grad for p in self.params])


def _in_float32(factor: float) -> float:
    if not -host.LARGEST <= factor <= host.LARGEST:
        raise ConfigError(
            f"a gradient's weight over its loss scale is {factor:g}, which float32 cannot hold. "
            "Check what the loss is divided by, and the scale of the GradScaler"
        )
    return factor


def prepare_gradients(params: Sequence[Tensor], missing: Collection[int]) -> None:
    """Allocates a `grad` for each tensor, but sets it to None for the indices in `missing`."""
    for index, p in enumerate(params):
        if index in missing:
            p.grad = None
        elif p.grad is None:
            p.grad = torch.empty_like(p)
