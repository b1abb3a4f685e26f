"""The buffers and the arithmetic by which some tensors get the mean of all machines' gradients.

    mean = sum of (divisor * gradient) / sum of divisors

It keeps 12 bytes for each parameter: a flat buffer, the residual, and the entries' sizes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import nullcontext
from typing import NamedTuple

import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.device_number import DeviceNumber
from thinwire.base.flat import common_device
from thinwire.base.private_apis.torch import copy_each, versions_of
from thinwire.base.streams import SideStream
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import BLOCK
from thinwire.sync.gradients.codec import GradientCodec
from thinwire.sync.gradients.padded import PaddedGradients
from thinwire.sync.reducer.bodies import Body, DeviceBody, sections_of
from thinwire.sync.reducer.buckets import MAX_BUCKET, MIN_BUCKET, buckets_of, pieces_of, shards_of
from thinwire.sync.reducer.checksums import checksum_of_tensors

MAX_CHANGES = 2
"""A bucket that has changed after so many backward passes in a row waits for the exchange."""
CHECKED_PASSES = 2
"""After so many, checksums show whether the script writes `grad.data`, which has no version."""


class _Bucket(NamedTuple):
    """What a bucket's encoding needs, prepared once.

    Args:
        tensors: the indices of its tensors.
        span: its elements in the flat buffer.
        u: that part of the buffer.
        codec: the codec of that part.
        piece_of: the index of the tensor of which it covers only a part; otherwise None.
    """

    tensors: range
    span: slice
    u: Tensor
    codec: GradientCodec
    piece_of: int | None


class GradientMean:
    """Holds the buffers and the bucket layout with which some tensors get their mean gradient.

    Args:
        params: the tensors that train, in the same order on all machines.
        optimizer: the number of their optimizer.
        least, most: the fewest and the most elements of a bucket.
        on_host: whether the buffers must stay off the tensors' GPU.

    Attributes:
        layout: see `GradientInfo`.
        flat: (entries,) float32; after `apply`, the mean.
        buckets: the indices of each bucket's tensors. A very large tensor is in several buckets.
        entries: the number of elements of each bucket.
        accumulations: how often autograd was seen to write a gradient of each bucket.
        codec: has the residual, and the recent magnitudes of the elements.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        optimizer: int = 0,
        least: int = MIN_BUCKET,
        most: int = MAX_BUCKET,
        on_host: bool = False,
    ) -> None:
        self.params = list(params)
        sizes = [p.numel() for p in params]
        self.layout = crc32(repr((optimizer, sizes)).encode())
        # Where a device has no kernels, only the gradient should travel, and not the codec's state.
        self._device = host.CPU if on_host else kernels.usable(common_device(params[:1]))
        self._padded = PaddedGradients([p.shape for p in params], self._device)
        self.flat = self._padded.vector
        self.codec = self._padded.codec
        self._buckets: list[_Bucket] = []
        for tensors in buckets_of(sizes, least, most):
            whole = self._padded.span(tensors)
            filled = [index for index in tensors if sizes[index]]
            spans = pieces_of(whole, most) if len(filled) == 1 else [whole]
            piece_of = filled[0] if len(spans) > 1 else None
            self._buckets += [
                _Bucket(tensors, span, self.flat[span], self.codec.part(span), piece_of)
                for span in spans
            ]
        self.buckets = [bucket.tensors for bucket in self._buckets]
        self.entries = [len(bucket.u) for bucket in self._buckets]
        self.accumulations = [0] * len(self.buckets)
        self._changes = [0] * len(self.buckets)
        self._early_passes = 0
        self._side = SideStream(self._device)
        self._shards: dict[tuple[int, ...], list[dict[int, range]]] = {}

    def gradients(self, bucket: int) -> list[Tensor | None]:
        """Returns the `grad` of each tensor in a bucket."""
        tensors = self.buckets[bucket]
        return [p.grad for p in self.params[tensors.start : tensors.stop]]

    def blocks(self, bucket: int) -> int:
        """Returns the number of blocks in a bucket."""
        return self.entries[bucket] // BLOCK

    def shards(self, owners: Sequence[int]) -> list[dict[int, range]]:
        """Returns, for each bucket, the blocks that each of these owners sums."""
        key = tuple(owners)
        if key not in self._shards:
            self._shards = {key: [shards_of(entries, owners) for entries in self.entries]}
        return self._shards[key]

    def versions(self, bucket: int) -> object:
        """Returns a value that changes whenever a bucket's gradients do."""
        grads = [each for each in self.gradients(bucket) if each is not None]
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

    def encode(self, bucket: int, bits: int, factor: float | DeviceNumber) -> DeviceBody:
        """Returns the body of u = factor * gradients + residual, and keeps u in `flat`."""
        self._side.join()  # An attempt that was given up may still be summing.
        tensors, span, u, codec, piece_of = self._buckets[bucket]
        with torch.no_grad():
            if piece_of is None:
                self._padded.read(self.gradients(bucket), tensors.start)
            else:
                self._padded.read_piece(self.params[piece_of].grad, piece_of, span)
        if isinstance(factor, DeviceNumber) and factor.tensor.device == u.device:
            u.mul_(factor.tensor)
            factor = 1.0
        body = codec.encode_marked(u, bits, _in_float32(float(factor)))
        return DeviceBody(body, bits, self._side)

    def sum_shard(
        self, bucket: int, blocks: range, others: Iterable[Body], bits: int, counts: bool
    ) -> tuple[DeviceBody, Body | None]:
        """Adds up a shard, and keeps the sum in the place of u.

        If this machine's gradient `counts`, its body must be complete. Otherwise the machine adds
        only its residual.

        Returns:
            The body of the sum, and its copy on the host if that is complete already.
        """
        codec, u = self._shard(bucket, blocks)
        # On the script's stream, the sum would wait for the rest of the backward pass.
        with self._side() if counts else nullcontext():
            bodies = [each.to(self._device) for each in others]
            if not counts:
                self._side.join()
                u.copy_(codec.residual)
            total = DeviceBody(codec.encode_sum(u, bodies, bits), bits, self._side)
            return total, total.on_host()

    def apply(
        self, bucket: int, bodies: Sequence[Body | DeviceBody], bits: int, factor: float
    ) -> None:
        """Writes factor * the sum of some bodies into `flat`, and updates the codec's state.

        A `DeviceBody` among them is this machine's, and its rounding error becomes the residual.
        """
        tensors = []
        own = None
        for place, body in enumerate(bodies):
            if isinstance(body, DeviceBody):
                own = place
                tensors.append(body.tensor)
            else:
                tensors.append(body.to(self._device))
        _, _, u, codec, _ = self._buckets[bucket]
        codec.apply(u, tensors, bits, own, _in_float32(factor))

    def apply_sum(
        self,
        bucket: int,
        total: Body,
        own: DeviceBody | None,
        owned: range,
        bits: int,
        factor: float,
    ) -> None:
        """Writes factor * the owners' sums into `flat`, and keeps this machine's rounding errors.

        Args:
            bucket: the bucket's index.
            total: the sums of all its shards.
            own: the body of u, if that is in the sums. It is overwritten.
            owned: the blocks that this machine has summed.
            bits: the number of bits per element.
            factor: 1 over the sum of all divisors.
        """
        sums = total.to(self._device)
        own_sum = sections_of(sums, owned, bits)
        _, _, u, codec, _ = self._buckets[bucket]
        if own is not None:
            copy_each(sections_of(own.tensor, owned, bits), own_sum)
            codec.keep_error(u, own.tensor, bits)
        elif owned:
            shard_codec, shard = self._shard(bucket, owned)
            shard_codec.keep_error(shard, torch.cat(own_sum), bits)
        codec.apply(u, [sums], bits, None, _in_float32(factor))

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

    def _shard(self, bucket: int, blocks: range) -> tuple[GradientCodec, Tensor]:
        start = self._buckets[bucket].span.start
        entries = slice(start + BLOCK * blocks.start, start + BLOCK * blocks.stop)
        return self.codec.part(entries), self.flat[entries]


def _in_float32(factor: float) -> float:
    if not -host.LARGEST <= factor <= host.LARGEST:
        raise ConfigError(
            f"a gradient's weight over its loss scale is {factor:g}, which float32 cannot hold. "
            "Check what the loss is divided by, and the scale of the GradScaler"
        )
    return factor


def prepare_gradients(params: Sequence[Tensor], missing: Collection[int]) -> None:
    """Gives each tensor a gradient to be overwritten, but none to those of these indices."""
    for index, p in enumerate(params):
        if index in missing:
            p.grad = None
        elif p.grad is None:
            p.grad = torch.empty_like(p)
