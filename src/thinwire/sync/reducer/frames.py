"""A frame: all that a member says in an exchange, beside its gradient.

    4 bytes      the length of the header, little-endian
    header       a `StepHeader`, as JSON
    statistics   the running statistics of its normalization layers, in float32

All members get all frames, and derive the same decisions from them.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.base.host import Bytes
from thinwire.errors import FrameError

MAX_HEADER = 1 << 20


class Mismatch(FrameError):
    """This member cannot take a step with these `machines`."""

    def __init__(self, why: str, machines: Collection[int]) -> None:
        super().__init__(why)
        self.machines = machines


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
        changed: the buckets whose gradients have changed after they were sent.
        is_scaled: whether its loss scale is above 1, so that overflows are to be expected.
        position: the loop and the step in it, if the program names them.
    """

    layout: int = 0
    divisor: float = 0.0
    overflows: bool = False
    missing: Sequence[int] = ()
    rates: Sequence[float | None] = ()
    is_whole: bool = False
    losses: Sequence[tuple[int, float]] = ()
    changed: Sequence[int] = ()
    is_scaled: bool = False
    position: str = ""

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
        stop: whether `thinwire stop` was called, and the state is stored.
        why_local: why all take local steps after this one; "" if they do not.
    """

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
        slowest: the other member whose link seems slowest, if that is not the listener; or -1.
        latency_without, per_byte_without: the same `Wait` without that member.
    """

    latency: float = 0.0
    per_byte: float = 0.0
    round_seconds: float = 0.0
    entries: int = 1
    is_fixed: bool = False
    overlap_seconds: float = 0.0
    overlap_share: float = 0.0
    exchanges: int = 1
    slowest: int = -1
    latency_without: float = 0.0
    per_byte_without: float = 0.0


class BatchLabel(NamedTuple):
    """Names the batch of a frame, since a script may skip one on some machines only.

    Args:
        place: the epoch and the index of its last batch; empty if that is not known.
        batches: how many are in its gradient.
        step: the steps that its optimizer has taken.
        may_drop: False if dropping batches would not bring the machines together.
        is_empty: whether it has no gradient, and only says that all before `place` is skipped.
        schedule: in such a frame, the steps of the script's schedulers.
        terms: those in its loss, unless the machines have told each other theirs; else 0.
        is_repeat: whether its optimizer has had an exchange of this batch, and no step since.
    """

    place: tuple[int, ...] = ()
    batches: int = 0
    step: int = 0
    may_drop: bool = False
    is_empty: bool = False
    schedule: int = 0
    terms: int = 0
    is_repeat: bool = False


class StepHeader(NamedTuple):
    """All but the tensors of a frame."""

    gradient: GradientInfo = GradientInfo()
    report: StepReport = StepReport()
    check: ReplicaCheck = ReplicaCheck()
    link: LinkReport = LinkReport()
    orders: Orders = Orders()
    is_newcomer: bool = False
    batch: BatchLabel = BatchLabel()


class StepFrame(NamedTuple):
    """One member's."""

    header: StepHeader
    statistics: Bytes = b""

    def with_info(self, info: GradientInfo) -> StepFrame:
        """Returns the same frame for another gradient."""
        return self._replace(header=self.header._replace(gradient=info))

    def to_bytes(self) -> bytes:
        """Returns what `read_frame` takes."""
        text = json.dumps(self.header, separators=(",", ":")).encode()
        return b"".join((len(text).to_bytes(4, "little"), text, self.statistics))


Frames = Mapping[int, StepFrame]
"""Those of one exchange, by machine, in order."""


def read_frame(data: Bytes, machine: int, own: StepFrame) -> StepFrame:
    """Returns another machine's frame, given this one's of the same exchange.

    Raises:
        FrameError: it is invalid, or of another model.
    """
    where = f"the frame of machine {machine}"
    length = int.from_bytes(data[:4], "little")
    try:
        parts = json.loads(bytes(data[4 : 4 + min(length, MAX_HEADER)]))
        gradient, report, check, link, orders, is_newcomer, (place, *batch) = parts
        header = StepHeader(
            GradientInfo(*gradient),
            StepReport(*report),
            _check_in(ReplicaCheck(*check)),
            LinkReport(*link),
            Orders(*orders),
            bool(is_newcomer),
            BatchLabel(tuple(map(int, place)), *batch),
        )
        losses = [(int(place), float(value)) for place, value in header.gradient.losses]
        header = header._replace(gradient=header.gradient._replace(losses=tuple(losses)))
        span = tuple(map(float, header.report.span))
        header = header._replace(report=header.report._replace(span=span))
        numbers = (header.gradient.divisor, header.report.seconds, *header.link._replace(slowest=0))
        is_valid = all(0 <= number < math.inf for number in numbers)
        indices = (*header.gradient.changed, *header.gradient.missing, header.link.slowest)
        is_valid &= all(type(index) is int for index in indices)
        is_valid &= all(isinstance(number, int) for number in batch)
    except (ValueError, TypeError, RecursionError, OverflowError):
        is_valid = False
    if not is_valid:
        raise FrameError(f"{where} has a damaged header")
    if _are_apart([header, own.header]):
        return StepFrame(header, data[4 + length :])  # It may be of another optimizer.
    if header.gradient.layout != own.header.gradient.layout:
        raise Mismatch(f"{where} is of another optimizer, or of other tensors", [machine])
    if header.gradient.position != own.header.gradient.position:
        raise Mismatch(
            f"machine {machine} is at {header.gradient.position}, and this one at "
            f"{own.header.gradient.position}", [machine],
        )  # fmt: skip
    statistics = data[4 + length :]
    if len(statistics) != len(own.statistics):
        raise FrameError(
            f"{where} has {len(statistics):,} bytes of statistics, and not {len(own.statistics):,}"
        )
    return StepFrame(header, statistics)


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


def is_void(frames: Frames) -> bool:
    """Returns whether an exchange changes no gradient, since some machine has skipped a batch."""
    return _are_apart([frame.header for frame in frames.values()])


def _are_apart(headers: Sequence[StepHeader]) -> bool:
    if any(header.batch.is_empty for header in headers):
        return True
    furthest = furthest_batch(headers)
    return any(header.batch.place < furthest.place for header in headers)


def furthest_batch(headers: Sequence[StepHeader]) -> BatchLabel:
    """Returns the label before which all batches are dropped; one without a place if none are."""
    if not all(header.batch.may_drop for header in headers):
        return BatchLabel()
    # A running training gives up no data for a machine that joins it.
    labels = (each.batch for each in headers if not (each.is_newcomer and each.batch.step))
    return max(labels, default=BatchLabel())


def missed_steps(headers: Mapping[int, StepHeader]) -> dict[int, int]:
    """Returns how many steps some machines have left out, if all are at one batch."""
    labels = {m: each.batch for m, each in headers.items() if not each.is_newcomer}
    places = {label.place for label in labels.values()}
    if len(places) != 1 or () in places or _are_apart([*headers.values()]):
        return {}
    most = max(label.step for label in labels.values())
    return {machine: most - label.step for machine, label in labels.items() if label.step < most}


def counted_in(frames: Frames) -> list[int]:
    """Returns the machines whose parts make up the step."""
    infos = {machine: frame.header.gradient for machine, frame in sorted(frames.items())}
    senders = [machine for machine, info in infos.items() if info.divisor]
    # A machine that was alone has read whole batches ahead, which hold the others' parts.
    return [machine for machine in senders if infos[machine].is_whole] or senders


def mean_of_losses(frames: Frames) -> dict[int, float]:
    """Returns the whole step's value of each scalar in the machines' losses."""
    sums: defaultdict[int, float] = defaultdict(float)
    divisors: defaultdict[int, float] = defaultdict(float)
    for machine in counted_in(frames):
        info = frames[machine].header.gradient
        for place, value in info.losses:
            sums[place] += info.divisor * value
            divisors[place] += info.divisor
    return {place: total / divisors[place] for place, total in sums.items()}


def missing_in(frames: Frames) -> list[int]:
    """Returns the indices of the tensors for which no machine has a gradient."""
    counted = [{*frames[machine].header.gradient.missing} for machine in counted_in(frames)]
    if not counted or any(each.header.gradient.overflows for each in frames.values()):
        return []
    return sorted(set.intersection(*counted))
