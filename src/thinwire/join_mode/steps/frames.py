"""What a machine sends in a synchronous step: one frame of the kind UPDATE.

Its body has:

    4 bytes      the length of the header, little-endian
    header       a `StepHeader`, as JSON
    statistics   the running statistics of its normalization layers, in float32
    gradient     the packed body of each bucket that was not sent ahead; see buckets.py

A bucket that is sent ahead is a frame by itself, whose part is the bucket's number plus one. A
machine without samples, or with an overflow, sends no gradient.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from thinwire.base.host import Bytes
from thinwire.bucket.metadata import StepReport
from thinwire.errors import FrameError
from thinwire.join_mode.steps.buckets import MAX_BUCKETS
from thinwire.wire.frame import Address, Kind, seal, unseal

MAX_HEADER = 1 << 20


class GradientInfo(NamedTuple):
    """What a frame's gradient is, and how it counts.

    Args:
        layout: a checksum of the optimizer's number and of its tensors' shapes.
        divisor: its loss's, such as its samples; 0 if its machine has had no share.
        overflows: whether it has an entry that is not finite.
        missing: the indices of the tensors that have none.
        rates: the learning rate of each parameter group.
        is_whole: whether it is of all samples of the step.
        losses: the place and the value of each scalar in its loss.
        ahead: the numbers of the buckets that were sent ahead.
        is_scaled: whether its loss scale is above 1, so that overflows are to be expected.
    """

    layout: int = 0
    divisor: float = 0.0
    overflows: bool = False
    missing: Sequence[int] = ()
    rates: Sequence[float | None] = ()
    is_whole: bool = False
    losses: Sequence[tuple[int, float]] = ()
    ahead: Sequence[int] = ()
    is_scaled: bool = False

    @property
    def is_sent(self) -> bool:
        """Whether the frame has a gradient."""
        return self.divisor > 0 and not self.overflows


class ReplicaCheck(NamedTuple):
    """What machines compare now and then. It is taken between two steps; see drift.py.

    Args:
        step: of its optimizer, after which it was taken; 0 in a frame without a check.
        optimizer: that one's number.
        is_finite: whether all trained weights are.
        codec: a checksum of the codec's sizes.
        model: one of the trained weights, and of the buffers that are no running statistics.
        weights: a sample of those weights.
        buffers: a sketch of each of those buffers.
        data: a checksum of the dataset's size and classes, and of the latest batch.
    """

    step: int = 0
    optimizer: int = 0
    is_finite: bool = True
    codec: int = 0
    model: int = 0
    weights: Sequence[float] = ()
    buffers: Sequence[Sequence[float]] = ()
    data: int = 0


class Orders(NamedTuple):
    """What the leader of a group has decided before a step.

    Args:
        admitted: the number and the incarnation of each machine that takes part from this step on.
        stop: whether `thinwire stop` was called, and the state is stored.
        why_local: why all take local steps after this one; "" if they do not.
    """

    admitted: Sequence[Sequence[int]] = ()
    stop: bool = False
    why_local: str = ""


class LinkReport(NamedTuple):
    """What decides the bits. All members take the largest of each, and so choose alike.

    Args:
        latency, per_byte: a `Wait`, for each byte of one body.
        round_seconds, entries: see `StepCosts`.
        is_fixed: whether the user has ruled out local steps.
        overlap_seconds, overlap_share: a `HiddenTransfer`; that of the slowest link counts.
        exchanges: in a step; one for each optimizer.
    """

    latency: float = 0.0
    per_byte: float = 0.0
    round_seconds: float = 0.0
    entries: int = 1
    is_fixed: bool = False
    overlap_seconds: float = 0.0
    overlap_share: float = 0.0
    exchanges: int = 1


class StepHeader(NamedTuple):
    """All but the tensors of a frame."""

    gradient: GradientInfo = GradientInfo()
    report: StepReport = StepReport()
    check: ReplicaCheck = ReplicaCheck()
    link: LinkReport = LinkReport()
    orders: Orders = Orders()


class StepFrame(NamedTuple):
    """One machine's part of a step; `ahead` has the buckets that another one has sent ahead."""

    header: StepHeader
    statistics: Bytes = b""
    body: Bytes = b""
    ahead: Mapping[int, Bytes] = MappingProxyType({})

    def sealed(self, address: Address) -> bytes:
        """Returns its bytes."""
        text = json.dumps(self.header, separators=(",", ":")).encode()
        length = len(text).to_bytes(4, "little")
        return seal(Kind.UPDATE, address, length, text, self.statistics, self.body)


def read_frame(data: bytes, address: Address, own: StepFrame, body_bytes: int) -> StepFrame:
    """Returns another machine's frame.

    Args:
        data: its bytes.
        address: where it must belong.
        own: this machine's frame of the same step.
        body_bytes: the size of a gradient without any zeros.

    Raises:
        FrameError: it is damaged, is too large, or is of another model.
    """
    where = f"the frame of machine {address.rank}"
    _, rest = unseal(data, address, Kind.UPDATE)
    length = int.from_bytes(rest[:4], "little")
    try:
        parts = json.loads(bytes(rest[4 : 4 + min(length, MAX_HEADER)]))
        gradient, report, check, link, orders = parts
        header = StepHeader(
            GradientInfo(*gradient),
            StepReport(*report),
            _check_in(ReplicaCheck(*check)),
            LinkReport(*link),
            Orders(*orders),
        )
        losses = [(int(place), float(value)) for place, value in header.gradient.losses]
        header = header._replace(gradient=header.gradient._replace(losses=tuple(losses)))
        numbers = (header.gradient.divisor, header.report.seconds, *header.link)
        is_valid = all(0 <= number < math.inf for number in numbers)
        ahead = header.gradient.ahead
        is_valid &= [*ahead] == [bucket for bucket in range(MAX_BUCKETS + 1) if bucket in ahead]
    except (ValueError, TypeError, RecursionError, OverflowError):
        is_valid = False
    if not is_valid:
        raise FrameError(f"{where} has a damaged header")
    if header.gradient.layout != own.header.gradient.layout:
        raise FrameError(f"{where} is of another optimizer, or of other tensors")
    tensors = rest[4 + length :]
    most = len(own.statistics) + (body_bytes if header.gradient.is_sent else 0)
    if not len(own.statistics) <= len(tensors) <= most:
        raise FrameError(f"{where} has {len(tensors):,} bytes of tensors, and not {most:,}")
    return StepFrame(header, tensors[: len(own.statistics)], tensors[len(own.statistics) :])


def _check_in(parsed: ReplicaCheck) -> ReplicaCheck:
    """Raises a ValueError or a TypeError unless it consists of numbers."""
    return ReplicaCheck(
        step=int(parsed.step),
        optimizer=int(parsed.optimizer),
        is_finite=bool(parsed.is_finite),
        codec=int(parsed.codec),
        model=int(parsed.model),
        weights=tuple(map(float, parsed.weights)),
        buffers=tuple(tuple(map(float, each)) for each in parsed.buffers),
        data=int(parsed.data),
    )
