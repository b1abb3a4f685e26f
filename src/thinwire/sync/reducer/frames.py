"""Frames: everything that a member sends in an exchange besides its gradient.

    head         `_HEAD`: the numbers and flags of every step, and the lengths of the next two parts
    lists        learning rates, losses, and the indices of missing tensors and changed buckets
    extras       a `Report`, a `ReplicaCheck`, `Orders` and a `HarmReading`, as JSON; mostly empty
    statistics   the running statistics of normalization layers, in float32

An *exchange* is one all-reduce, and a *member* is a machine that takes part in it. All numbers are
little-endian. All members get all frames, and derive the same decisions from them.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.sync.gradients.widths import WIDTHS

MAX_EXTRAS = 1 << 20
_HEAD = struct.Struct("<Id8q8?5I")
"""The layout, the divisor, 8 counts, 8 flags and 5 lengths, in the order of `_parse`."""


class Mismatch(FrameError):
    """This member cannot take a step with the given `machines`."""

    def __init__(self, reason: str, machines: Collection[int]) -> None:
        super().__init__(reason)
        self.machines = machines


class GradientInfo(NamedTuple):
    """Describes a member's gradient, and how it counts in the mean.

    Args:
        layout: a checksum of the optimizer's number and of its tensors' shapes.
        divisor: the count that the loss averages over, such as the samples; 0 without a share.
        overflows: whether the gradient has an element that is not finite.
        missing: the indices of the tensors that have no gradient.
        rates: the learning rate of each parameter group.
        is_whole: whether the gradient covers all samples of the step.
        losses: a key and a value for each scalar of the loss.
        changed: the buckets whose gradients changed after they were sent.
        is_scaled: whether the loss scale is above 1, so that overflows are to be expected.
        joined_at: under `connect`, the step at which the member's loop last got the run's state.
        passes: under `connect`, the number of batches that the gradient accumulates.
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
    joined_at: int = 0
    passes: int = 0

    @property
    def is_sent(self) -> bool:
        """Whether the member has sent a gradient."""
        return self.divisor > 0 and not self.overflows


class ReplicaCheck(NamedTuple):
    """The data that machines compare periodically, taken between two steps; see drift.py.

    Args:
        step: the number of steps that the optimizer had taken.
        optimizer: the number of that optimizer.
        is_finite: whether all trained weights are finite.
        model: a checksum of the trained weights, and of all buffers except running statistics.
        weights: a sample of those weights.
        buffers: a sketch of each of those buffers.
        data: a checksum of the dataset's size and classes, and of the latest batch.
        epsilon: the relative rounding error of the coarsest dtype among the weights.
        moves: how far this machine's own steps have moved the sampled weights since `since`; empty
            in its first check.
        since: the step of the previous check.
    """

    step: int = 0
    optimizer: int = 0
    is_finite: bool = True
    model: int = 0
    weights: Sequence[float] = ()
    buffers: Sequence[Sequence[float]] = ()
    data: int = 0
    epsilon: float = 0.0
    moves: Sequence[float] = ()
    since: int = 0


class Orders(NamedTuple):
    """The decisions that a group's leader has made before a step.

    Args:
        stop: whether `thinwire stop` was called, and the state is stored.
        dissolves: whether the group ends after this step, so that its members can meet machines
            that have trained separately.
    """

    stop: bool = False
    dissolves: bool = False


class HarmReading(NamedTuple):
    """One machine's measurement of what compression costs; see harm/probe.py.

    Args:
        cost: the share of the loss that this machine's residual costs.
        energy: the squared norm of this machine's term of the mean gradient, divided by the mean's.
        is_known: False if the machine cannot judge, as with a loss that is not above 0.
    """

    cost: float = 0.0
    energy: float = 0.0
    is_known: bool = True


class LinkReport(NamedTuple):
    """The measurements of a member's links, and the limits on its width.

    All members take the maximum of each field over all reports, and so decide alike.

    Args:
        latency, per_byte: the fields of an exchange's `Wait`; `per_byte` is per byte of one body.
        round_seconds: the time for which a round of local steps would compute.
        entries: the number of elements of a gradient.
        overlap_seconds, overlap_share: the time and the fraction of a transfer that overlap the
            backward pass. Only the slowest link's values count.
        exchanges: the number of exchanges in a step, one for each optimizer.
        slowest: the other member whose link seems slowest, if that is not the listener; or -1.
        latency_without, per_byte_without: the same `Wait` without that member.
        asked_bits: the user's `--min-bits`; 0 without one.
        reachable_bits: the fewest bits that the shapes of the model's tensors allow.
        factoring_seconds: the estimated time that low-rank factors would add to a step.
    """

    latency: float = 0.0
    per_byte: float = 0.0
    round_seconds: float = 0.0
    entries: int = 1
    overlap_seconds: float = 0.0
    overlap_share: float = 0.0
    exchanges: int = 1
    slowest: int = -1
    latency_without: float = 0.0
    per_byte_without: float = 0.0
    asked_bits: float = 0.0
    reachable_bits: float = 0.0
    factoring_seconds: float = 0.0


class StepSample(NamedTuple):
    """The times of one member's step, in seconds; see costs/steps.py.

    Args:
        exchange: the index of the exchange that ends the step.
        plan: the number of the step's plan.
        script: the time of the script's own work, including its kernels and its loader.
        overhead: all the rest, including that exchange.
        fraction: the fraction of the step that the member has computed.
    """

    exchange: int
    plan: int
    script: float
    overhead: float
    fraction: float


class Report(NamedTuple):
    """A member's measurements, from which the group reviews its bits, shares and size.

    Args:
        step: the times that the member needs for its share, and for a whole step.
        link: the measured speed of the member's links.
        has_share: whether the member's gradient counts in this exchange.
        samples: the times of the member's latest steps that no review has used yet.
        contention: the factor by which the member's step shrinks if the other machines are idle.
        host: an identifier that is equal for machines that share a kernel; 0 if unknown.
        keeps_machines: whether `--sync` forbids dropping machines that slow the run down.
        solo_steps: the number of solo steps from which `contention` was measured.
        shared_work: the seconds that one machine would add to a usual step, as for `run.map`.
        may_be_virtual: whether the member may share a computer with machines of another `host`.
        is_contention_clear: whether its solo steps stand out from the noise of its other steps.
        was_timed_alone: whether `step.whole` was timed while no other machine was at work.
        is_whole_current: whether `step.whole` still holds; see `StepTimes.is_whole_current`.
        carries_state: whether the model may carry a state for each row of its part of a batch.
        is_listener: whether the member is the run's listener.
        is_last_step: whether the member's script is about to end its training.
        why_alone: why the member has found that only one machine may train; otherwise "".
        steps_left: the number of steps that the member's script is expected to take from now on.
        can_rehearse: whether the member could try fewer bits while it trains alone.
    """

    step: StepReport = StepReport()
    link: LinkReport = LinkReport()
    has_share: bool = True
    samples: Sequence[StepSample] = ()
    contention: float = 1.0
    host: int = 0
    keeps_machines: bool = False
    solo_steps: int = 0
    shared_work: float = 0.0
    may_be_virtual: bool = False
    is_contention_clear: bool = False
    was_timed_alone: bool = False
    is_whole_current: bool = False
    carries_state: bool = False
    is_listener: bool = False
    is_last_step: bool = False
    why_alone: str = ""
    steps_left: int = 1
    can_rehearse: bool = False


Reports = Mapping[int, Report]
"""The reports of one exchange, by machine."""


def listener_in(reports: Reports) -> int | None:
    """Returns the listener's number, if it is a member.

    The listener never stands by: its user expects the script's files and figures there.
    """
    return next((machine for machine, report in reports.items() if report.is_listener), None)


class BatchLabel(NamedTuple):
    """Identifies the batch of a frame, since a script may skip a batch on some machines only.

    Suppose that machine B skips batch 5, and so exchanges batch 6 while A exchanges batch 5. That
    exchange is *void*: it changes no gradient. A drops batch 5, and both then exchange batch 6.
    Labels are compared as tuples, so `place` must stay the first field.

    Args:
        place: the epoch and the index of the gradient's last batch; empty if that is not known.
        batches: the number of batches in the gradient.
        step: the total number of steps that the script's optimizers have taken.
        may_drop: False if dropping batches would not bring the machines together.
        is_empty: whether the frame has no gradient, and only skips all batches before `place`.
        schedule: in an empty frame, the number of steps of the script's schedulers.
        terms: the number of terms in the loss; 0 if the machines have already exchanged theirs.
        is_repeat: whether the optimizer has already exchanged this batch, and not stepped since.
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
    """A frame without its running statistics. Most steps have none of the last four."""

    gradient: GradientInfo = GradientInfo()
    batch: BatchLabel = BatchLabel()
    is_newcomer: bool = False
    report: Report | None = None
    check: ReplicaCheck | None = None
    orders: Orders | None = None
    harm: HarmReading | None = None


class StepFrame(NamedTuple):
    """One member's frame."""

    header: StepHeader
    statistics: Bytes = b""

    def with_info(self, info: GradientInfo) -> StepFrame:
        """Returns a copy of this frame with another `GradientInfo`."""
        return StepFrame(self.header._replace(gradient=info), self.statistics)

    def to_bytes(self) -> bytes:
        """Returns the bytes that `read_frame` parses."""
        info, label, is_newcomer, *extras = self.header
        text = json.dumps(extras, separators=(",", ":")).encode() if any(extras) else b""
        counts = len(info.rates), len(info.losses), len(info.missing), len(info.changed)
        head = _HEAD.pack(
            info.layout, info.divisor, info.joined_at, info.passes, *(label.place or (0, 0)),
            label.batches, label.step, label.schedule, label.terms,
            info.overflows, info.is_whole, info.is_scaled, is_newcomer,
            bool(label.place), label.may_drop, label.is_empty, label.is_repeat,
            *counts, len(text),
        )  # fmt: skip
        rates = [math.nan if rate is None else rate for rate in info.rates]
        keys, values = zip(*info.losses, strict=True) if info.losses else ((), ())
        lists = struct.pack(
            _lists_format(*counts), *rates, *keys, *values, *info.missing, *info.changed
        )
        return b"".join((head, lists, text, self.statistics))


def _lists_format(rates: int, losses: int, missing: int, changed: int) -> str:
    """Returns the `struct` format of a frame's lists, given their lengths."""
    return f"<{rates}d{losses}q{losses}d{missing + changed}I"


class Frames(dict[int, StepFrame]):
    """The frames of one exchange, ordered by machine, and the facts derived from them.

    Attributes:
        headers, infos: the `StepHeader` and the `GradientInfo` of each frame, by machine.
        have_same_label: whether all members are at the same batch and step, as they usually are.
        is_void: whether the exchange changes no gradient, since some machine has skipped a batch.
        overflows: whether some member's gradient is not finite.
        counted: the machines whose gradients count in the mean.
        reports: the members' reports if all have sent one; otherwise empty.
        readings: the members' measurements of harm, if any.
        layout: the `GradientInfo.layout` of all members, unless the exchange is void.
    """

    def __init__(self, frames: Mapping[int, StepFrame]) -> None:
        super().__init__(sorted(frames.items()))
        self.headers: dict[int, StepHeader] = {}
        self.infos: dict[int, GradientInfo] = {}
        self.overflows = False
        self.readings: list[HarmReading] = []
        labels = set()
        parts: list[int] = []
        wholes: list[int] = []
        reports = {}
        for machine, (header, _) in self.items():
            self.headers[machine] = header
            self.infos[machine] = info = header.gradient
            self.overflows |= info.overflows
            self.layout = info.layout
            labels.add(header.batch)
            if header.harm is not None:
                self.readings.append(header.harm)
            if info.divisor:
                (wholes if info.is_whole else parts).append(machine)
            if header.report is not None:
                reports[machine] = header.report
        self.have_same_label = len(labels) == 1
        if self.have_same_label:
            self.is_void = labels.pop().is_empty
        else:
            self.is_void = _is_void([*self.headers.values()])
        # A machine that was alone has prefetched whole batches, which include the others' parts.
        self.counted = wholes or parts
        self.reports: Reports = reports if len(reports) == len(self) else {}

    def mean_of_losses(self) -> dict[int, float]:
        """Returns the whole step's value of each scalar in the machines' losses."""
        sums: dict[int, tuple[float, float]] = {}
        for machine in self.counted:
            info = self.infos[machine]
            for key, value in info.losses:
                total, divisor = sums.get(key, (0.0, 0.0))
                sums[key] = total + info.divisor * value, divisor + info.divisor
        return {key: total / divisor for key, (total, divisor) in sums.items()}

    def missing(self) -> list[int]:
        """Returns the indices of the tensors for which no machine has a gradient."""
        if self.overflows or not (self.counted and self.infos[self.counted[0]].missing):
            return []
        return sorted(set.intersection(*({*self.infos[m].missing} for m in self.counted)))

    def missed_steps(self) -> dict[int, int]:
        """Returns how many steps some machines have left out, if all are at one batch."""
        if self.have_same_label or self.is_void:
            return {}
        labels = {m: header.batch for m, header in self.headers.items() if not header.is_newcomer}
        places = {label.place for label in labels.values()}
        if len(places) != 1 or () in places:
            return {}
        max_step = max(label.step for label in labels.values())
        return {m: max_step - label.step for m, label in labels.items() if label.step < max_step}


def read_frame(data: Bytes, machine: int, local_frame: StepFrame) -> StepFrame:
    """Parses another machine's frame, and checks it against this machine's frame.

    Raises:
        FrameError: the frame is invalid, or belongs to another model.
    """
    try:
        frame = _parse(data)
    except (struct.error, ValueError, TypeError, RecursionError, OverflowError):
        raise FrameError(f"the frame of machine {machine} has a damaged header") from None
    info = frame.header.gradient
    expected = local_frame.header.gradient
    if info.layout == expected.layout and len(frame.statistics) == len(local_frame.statistics):
        return frame
    if _is_void([frame.header, local_frame.header]):
        return frame  # It may belong to another optimizer, and the exchange is void.
    frame_name = f"the frame of machine {machine}"
    if info.layout != expected.layout:
        raise Mismatch(
            f"{frame_name} belongs to a different optimizer or different tensors. All machines "
            "must run the same program",
            [machine],
        )
    raise FrameError(
        f"{frame_name} has {len(frame.statistics):,} bytes of statistics, and not "
        f"{len(local_frame.statistics):,}"
    )


def _parse(data: Bytes) -> StepFrame:
    """Parses the bytes from `StepFrame.to_bytes`.

    Damaged bytes raise one of the errors that `read_frame` converts to a FrameError.
    """
    (
        layout, divisor, joined_at, passes, epoch, batch, batches, step, schedule, terms,
        overflows, is_whole, is_scaled, is_newcomer, has_place, may_drop, is_empty, is_repeat,
        rate_count, loss_count, missing_count, changed_count, text_length,
    ) = _HEAD.unpack_from(data)  # fmt: skip
    lists = _lists_format(rate_count, loss_count, missing_count, changed_count)
    text_start = _HEAD.size + struct.calcsize(lists)
    text_end = text_start + text_length
    if not (0 <= divisor < math.inf and text_length <= MAX_EXTRAS and text_end <= len(data)):
        raise ValueError
    numbers = struct.unpack_from(lists, data, _HEAD.size)
    values_start = rate_count + loss_count
    missing_start = values_start + loss_count
    changed_start = missing_start + missing_count
    keys = numbers[rate_count:values_start]
    info = GradientInfo(
        layout=layout,
        divisor=divisor,
        overflows=overflows,
        missing=numbers[missing_start:changed_start],
        rates=[None if math.isnan(rate) else rate for rate in numbers[:rate_count]],
        is_whole=is_whole,
        losses=tuple(zip(keys, numbers[values_start:missing_start], strict=True)),
        changed=numbers[changed_start:],
        is_scaled=is_scaled,
        joined_at=joined_at,
        passes=passes,
    )
    place = (epoch, batch) if has_place else ()
    label = BatchLabel(place, batches, step, may_drop, is_empty, schedule, terms, is_repeat)
    if not text_length:
        return StepFrame(StepHeader(info, label, is_newcomer), data[text_end:])
    report, check, orders, harm = json.loads(bytes(data[text_start:text_end]))
    header = StepHeader(
        info, label, is_newcomer,
        report=_parse_report(report) if report else None,
        check=_parse_check(ReplicaCheck(*check)) if check else None,
        orders=Orders(*orders) if orders else None,
        harm=_parse_harm(HarmReading(*harm)) if harm else None,
    )  # fmt: skip
    return StepFrame(header, data[text_end:])


def _parse_report(parsed: Sequence[Any]) -> Report:
    """Builds a `Report` from JSON; raises ValueError or TypeError for an invalid time or size."""
    step_fields, link_fields, *rest = parsed
    step = StepReport(*step_fields)
    link = LinkReport(*link_fields)
    report = Report(step._replace(span=tuple(map(float, step.span))), link, *rest)
    samples = [StepSample(int(index), int(plan), *times) for index, plan, *times in report.samples]
    report = report._replace(samples=samples)
    numbers = [step.seconds, step.whole, report.solo_steps, report.shared_work]
    numbers += [number for sample in samples for number in sample[2:]]
    numbers += link._replace(slowest=0)  # All of its fields; only `slowest` may be negative.
    is_valid = all(0 <= number < math.inf for number in numbers)
    is_valid &= 0 < step.fraction <= 1 and 0 < report.contention <= 1
    is_valid &= {link.asked_bits, link.reachable_bits} <= {0, *WIDTHS}
    is_valid &= type(report.why_alone) is str
    is_valid &= type(report.steps_left) is int and report.steps_left > 0
    if not (is_valid and type(link.slowest) is int and type(report.host) is int):
        raise ValueError
    return report


def _parse_harm(parsed: HarmReading) -> HarmReading:
    """Raises ValueError or TypeError unless a parsed reading has finite numbers."""
    if not (math.isfinite(parsed.cost) and math.isfinite(parsed.energy)):
        raise ValueError
    return parsed


def _parse_check(parsed: ReplicaCheck) -> ReplicaCheck:
    """Converts a parsed check's fields; raises ValueError or TypeError unless all are numbers."""
    return ReplicaCheck(
        step=int(parsed.step),
        optimizer=int(parsed.optimizer),
        is_finite=bool(parsed.is_finite),
        model=int(parsed.model),
        weights=tuple(map(float, parsed.weights)),
        buffers=tuple(tuple(map(float, sketch)) for sketch in parsed.buffers),
        data=int(parsed.data),
        epsilon=float(parsed.epsilon),
        moves=tuple(map(float, parsed.moves)),
        since=int(parsed.since),
    )


def _is_void(headers: Sequence[StepHeader]) -> bool:
    """Returns whether an exchange is void: a frame is empty, or has a batch that is dropped."""
    if any(header.batch.is_empty for header in headers):
        return True
    furthest = furthest_batch(headers)
    return any(header.batch.place < furthest.place for header in headers)


def furthest_batch(headers: Sequence[StepHeader]) -> BatchLabel:
    """Returns the label before which all batches are dropped; an empty label if none are."""
    if not all(header.batch.may_drop for header in headers):
        return BatchLabel()
    # A run that is already training drops no batches for a machine that joins it.
    labels = (header.batch for header in headers if not (header.is_newcomer and header.batch.step))
    return max(labels, default=BatchLabel())
