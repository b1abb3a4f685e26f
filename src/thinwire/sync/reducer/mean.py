"""The buffers and the arithmetic by which some tensors get the mean of all machines' gradients.

    mean = sum of (divisor * gradient) / sum of divisors

It keeps 12 bytes for each parameter: a flat buffer, the residual, and the entries' sizes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import nullcontext

import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.device_number import DeviceNumber
from thinwire.base.flat import common_device
from thinwire.base.private_apis.torch import version_of
from thinwire.base.streams import SideStream
from thinwire.kernels.gradient_format import BLOCK
from thinwire.sync.gradients.codec import GradientCodec
from thinwire.sync.gradients.padded import PaddedGradients
from thinwire.sync.reducer.buckets import MIN_BUCKET, Body, buckets_of
from thinwire.sync.reducer.checksums import checksum_of_tensors

MAX_CHANGES = 2
"""A bucket that has changed after so many backward passes in a row waits for the exchange."""
CHECKED_PASSES = 2
"""After so many, checksums show whether the script writes `grad.data`, which has no version."""


class GradientMean:
    """The mean gradient of some tensors.

    Args:
        params: those that train, in the same order on all machines.
        optimizer: the number of their optimizer.
        least: entries of a bucket.
        on_host: whether its buffers must stay off the tensors' GPU.

    Attributes:
        layout: see `GradientInfo`.
        flat: (entries,) float32; after `apply`, the mean.
        buckets: the indices of each one's tensors.
        entries: of each bucket.
        accumulations: how often autograd was seen to write a gradient of each bucket.
        codec: has the residual, and the entries' sizes.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        optimizer: int = 0,
        least: int = MIN_BUCKET,
        on_host: bool = False,
    ) -> None:
        self.params = list(params)
        sizes = [p.numel() for p in params]
        self.layout = crc32(repr((optimizer, sizes)).encode())
        # Where a device has no kernels, only the gradient should travel, and not the codec's state.
        device = host.CPU if on_host else kernels.usable(common_device(params[:1]))
        self._padded = PaddedGradients([p.shape for p in params], device)
        self.flat = self._padded.vector
        self.buckets = buckets_of(sizes, least)
        self._spans = [self._padded.span(each) for each in self.buckets]
        self.entries: list[int] = [span.stop - span.start for span in self._spans]
        self._changes = [0] * len(self.buckets)
        self._early_passes = 0
        self.accumulations = [0] * len(self.buckets)
        self.codec = self._padded.codec
        self._codecs = [self.codec.part(span) for span in self._spans]
        self._side = SideStream(self.flat.device)

    def _grads(self, bucket: int) -> list[Tensor | None]:
        return [self.params[index].grad for index in self.buckets[bucket]]

    def blocks(self, bucket: int) -> int:
        """Returns how many a bucket has."""
        return self.entries[bucket] // BLOCK

    def versions(self, bucket: int) -> object:
        """Returns what changes with a bucket's gradients."""
        grads = [each for each in self._grads(bucket) if each is not None]
        is_checked = self.accumulations[bucket] and self._early_passes < CHECKED_PASSES
        checksum = checksum_of_tensors(grads) if is_checked else 0
        return self.accumulations[bucket], checksum, [(id(g), version_of(g)) for g in grads]

    def note_changes(self, sent: Collection[int], changed: Collection[int]) -> None:
        """Takes the buckets that a backward pass has sent, and those that have changed since."""
        self._early_passes += bool(sent)
        for bucket in sent:
            self._changes[bucket] = self._changes[bucket] + 1 if bucket in changed else 0

    def is_final_after_pass(self, bucket: int) -> bool:
        """Returns whether a bucket is worth sending during the backward pass."""
        return self._changes[bucket] < MAX_CHANGES

    @torch.no_grad()
    def encode(self, bucket: int, bits: int, factor: float | DeviceNumber) -> Body:
        """Returns the body of u = factor * gradients + residual, and keeps u in `flat`."""
        self._side.join()  # An attempt that was given up may still be summing.
        self._padded.read(self._grads(bucket), self.buckets[bucket].start)
        u = self.flat[self._spans[bucket]]
        if isinstance(factor, DeviceNumber) and factor.tensor.device == u.device:
            u.mul_(factor.tensor)
            factor = 1.0
        return Body(self._codecs[bucket].encode_marked(u, bits, float(factor)), bits)

    def sum_shard(
        self, bucket: int, blocks: range, others: Iterable[Body], bits: int, counts: bool
    ) -> Body:
        """Returns the body of a shard's sum, and keeps that sum in the place of u.

        If this machine's gradient `counts`, its body must be ready. Else it adds only its residual.
        """
        codec, u = self._shard(bucket, blocks)
        # On the script's stream, the sum would wait for the rest of the backward pass.
        with self._side() if counts else nullcontext():
            bodies = [self._on_device(each) for each in others]
            if not counts:
                self._side.join()
                u.copy_(codec.residual)
            return Body(codec.encode_sum(u, bodies, bits), bits)

    def apply(self, bucket: int, bodies: Sequence[Body], own: int | None, factor: float) -> None:
        """Writes factor * the sum of some bodies into `flat`; `own` is the place of u's."""
        tensors = [self._on_device(each) for each in bodies]
        u = self.flat[self._spans[bucket]]
        self._codecs[bucket].apply(u, tensors, bodies[0].bits, own, factor)

    def apply_sum(
        self, bucket: int, total: Body, own: Body | None, owned: range, factor: float
    ) -> None:
        """Writes factor * the owners' sums into `flat`, and keeps this machine's errors.

        Args:
            bucket: its index.
            total: the sums of all its shards.
            own: u's body, if that is in the sums.
            owned: the blocks that this machine has summed.
            factor: 1 over all divisors.
        """
        rounded = owned
        if own is not None:
            own.copy_blocks(total, owned)
            rounded = range(self.blocks(bucket))
        elif owned:
            own = Body.unpacked(total.packed(owned), len(owned), total.bits)
        if own is not None:
            codec, u = self._shard(bucket, rounded)
            codec.keep_error(u, self._on_device(own), own.bits)
        self.apply(bucket, [total], None, factor)

    def skip(self) -> None:
        """Makes the mean NaN, after an overflow on any machine. No residual changes."""
        self._side.join()
        self.flat.fill_(math.nan)

    @torch.no_grad()
    def write(self, missing: Collection[int], loss_scale: float) -> None:
        """Gives each tensor its part of `flat` as its gradient."""
        if loss_scale != 1:
            self.flat.mul_(loss_scale)
        prepare_gradients(self.params, missing)
        self._padded.write([p.grad for p in self.params])

    def _shard(self, bucket: int, blocks: range) -> tuple[GradientCodec, Tensor]:
        start = self._spans[bucket].start
        entries = slice(start + BLOCK * blocks.start, start + BLOCK * blocks.stop)
        return self.codec.part(entries), self.flat[entries]

    def _on_device(self, body: Body) -> Tensor:
        return host.to_device(body.tensor, self.flat.device)


def prepare_gradients(params: Sequence[Tensor], missing: Collection[int]) -> None:
    """Gives each tensor a gradient to be overwritten, but none to those of these indices."""
    for index, p in enumerate(params):
        if index in missing:
            p.grad = None
        elif p.grad is None:
            p.grad = torch.empty_like(p)
