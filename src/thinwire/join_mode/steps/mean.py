"""Turns one optimizer's gradients into a frame, and the frames of all machines into their mean.

    mean = sum of (divisor * gradient) / sum of divisors

It keeps 12 bytes for each parameter: a flat buffer, the residual, and the entries' sizes.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.flat import common_device
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.gradients.padded import PaddedGradients
from thinwire.internals.torch import version_of
from thinwire.join_mode.steps.buckets import MIN_BUCKET, buckets_of, packed, unpacked
from thinwire.join_mode.steps.frames import GradientInfo, StepFrame


class _Encoded(NamedTuple):
    """A bucket's body, on the device of `flat`, and what it was made of."""

    body: Tensor
    bits: int
    factor: float
    versions: list[tuple[int, int]]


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
        self._encoded: dict[int, _Encoded] = {}
        self.codec = self._padded.codec
        self._codecs = [self.codec.part(span) for span in self._spans]

    def _grads(self, bucket: int) -> list[Tensor | None]:
        return [self.params[index].grad for index in self.buckets[bucket]]

    def _versions(self, bucket: int) -> list[tuple[int, int]]:
        return [(id(each), version_of(each)) for each in self._grads(bucket) if each is not None]

    @torch.no_grad()
    def encode_bucket(self, bucket: int, bits: int, factor: float) -> bytes | None:
        """Returns the packed body of `factor` times a bucket's gradients; None if they overflow."""
        codec = self._codecs[bucket]
        self._encoded.pop(bucket, None)
        self._padded.read(self._grads(bucket), self.buckets[bucket].start)
        body = codec.encode(self.flat[self._spans[bucket]], bits, factor)
        if body is None:
            return None
        self._encoded[bucket] = _Encoded(body, bits, factor, self._versions(bucket))
        return packed(body, codec.entries, bits)

    def encode(
        self, info: GradientInfo, bits: int, loss_scale: float, sent: Collection[int] = ()
    ) -> tuple[GradientInfo, Bytes]:
        """Returns a frame's `info`, with what the gradients show, and its body.

        The residual is kept without the loss scale, so that may change from step to step. The body
        lacks the buckets that were `sent` ahead, unless they have changed since.
        """
        if not info.divisor:
            return info, b""
        factor = info.divisor / loss_scale
        ahead = []
        bodies = []
        for bucket in range(len(self.buckets)):
            known = self._encoded.get(bucket) if bucket in sent else None
            if known is not None and known[1:] == (bits, factor, self._versions(bucket)):
                ahead.append(bucket)
            elif (body := self.encode_bucket(bucket, bits, factor)) is not None:
                bodies.append(body)
            else:
                return info._replace(overflows=True), b""
        missing = [index for index, p in enumerate(self.params) if p.grad is None]
        return info._replace(missing=missing, ahead=ahead), b"".join(bodies)

    @torch.no_grad()
    def apply(self, frames: Mapping[int, StepFrame], machine: int, bits: int) -> list[int]:
        """Writes the mean into `flat`, and returns the indices of the tensors without a gradient.

        After an overflow on any machine, the mean is NaN, and no residual changes.

        Raises:
            FrameError: a body is damaged; nothing has changed.
        """
        encoded = self._encoded
        self._encoded = {}
        infos = {m: frame.header.gradient for m, frame in sorted(frames.items())}
        senders = _counted(frames)
        if any(info.overflows for info in infos.values()):
            self.flat.fill_(math.nan)
            return []
        if not senders:
            self.flat.zero_()
            return []
        own = senders.index(machine) if machine in senders else None
        bodies = [self._bodies_in(frames[m], bits) for m in senders if m != machine]
        if own is not None:
            bodies.insert(own, [encoded[bucket].body for bucket in range(len(self.buckets))])
        factor = 1 / sum(infos[m].divisor for m in senders)
        for codec, span, *of_bucket in zip(self._codecs, self._spans, *bodies, strict=True):
            codec.apply(self.flat[span], of_bucket, bits, own, factor)
        return sorted(set.intersection(*({*infos[m].missing} for m in senders)))

    def _bodies_in(self, frame: StepFrame, bits: int) -> list[Tensor]:
        """Returns the checked body of each bucket of another machine, on this one's device."""
        bodies = []
        rest = frame.body
        extra = 0
        for bucket, codec in enumerate(self._codecs):
            if bucket in frame.ahead:
                body, after = unpacked(frame.ahead[bucket], codec.entries, bits)
                extra += len(after)
            else:
                body, rest = unpacked(rest, codec.entries, bits)
            codec.check(body, bits)
            bodies.append(host.to_device(body, self.flat.device))
        if extra := extra + len(rest):
            raise FrameError(f"a gradient's body is damaged: it has {extra:,} bytes too many")
        return bodies

    @torch.no_grad()
    def write(self, missing: Collection[int], loss_scale: float) -> None:
        """Gives each tensor its part of `flat` as its gradient."""
        if loss_scale != 1:
            self.flat.mul_(loss_scale)
        prepare_gradients(self.params, missing)
        self._padded.write([p.grad for p in self.params])


def prepare_gradients(params: Sequence[Tensor], missing: Collection[int]) -> None:
    """Gives each tensor a gradient to be overwritten, but none to those of these indices."""
    for index, p in enumerate(params):
        if index in missing:
            p.grad = None
        elif p.grad is None:
            p.grad = torch.empty_like(p)


def _counted(frames: Mapping[int, StepFrame]) -> list[int]:
    """Returns the machines whose parts make up the step."""
    infos = {machine: frame.header.gradient for machine, frame in sorted(frames.items())}
    senders = [machine for machine, info in infos.items() if info.divisor]
    # A machine that was alone has read whole batches ahead, which hold the others' parts.
    return [machine for machine in senders if infos[machine].is_whole] or senders


def mean_of_statistics(frames: Mapping[int, StepFrame]) -> Tensor | None:
    """Returns the machines' running statistics, weighted by their samples; None without any."""
    counted = [frames[machine] for machine in _counted(frames)]
    # A forward pass that overflows on one machine must not spoil the statistics of all.
    counted = [f for f in counted if np.isfinite(np.frombuffer(f.statistics, np.float32)).all()]
    if not (counted and counted[0].statistics):
        return None
    total = sum(frame.header.gradient.divisor for frame in counted)
    mean = np.zeros(len(counted[0].statistics) // 4, np.float32)
    for frame in counted:
        share = np.float32(frame.header.gradient.divisor / total)
        mean += share * np.frombuffer(frame.statistics, np.float32)
    return torch.from_numpy(mean)


def mean_of_losses(frames: Mapping[int, StepFrame]) -> dict[int, float]:
    """Returns the whole step's value of each scalar in the machines' losses."""
    sums: defaultdict[int, float] = defaultdict(float)
    divisors: defaultdict[int, float] = defaultdict(float)
    for machine in _counted(frames):
        info = frames[machine].header.gradient
        for place, value in info.losses:
            sums[place] += info.divisor * value
            divisors[place] += info.divisor
    return {place: total / divisors[place] for place, total in sums.items()}
