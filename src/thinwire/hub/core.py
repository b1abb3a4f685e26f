"""The hub as a state machine with join, update, leave and tick events, and no I/O or clock.

The same events in the same order lead to the same bits, which the journal relies on. The state's
vectors are changed in place, since a hub cannot afford to copy d floats for each update.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from math import inf

import numpy as np
import torch
from isal.isal_zlib import crc32, crc32_combine
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Codes, Compressor, Layout, Quantizer
from thinwire.algorithm.exchange.base import unseal_update
from thinwire.algorithm.exchange.bound import l2
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.hub import (
    ENTRY,
    HUB,
    ByWeight,
    Hub,
    Stream,
    changed,
    decoded,
    is_plain,
    largest,
    subtract,
)
from thinwire.algorithm.outer import Outer, OuterState
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.frame import (
    CHECKED,
    HEADER,
    Address,
    Kind,
    address_of,
    checked_head,
    peek_kind,
)
from thinwire.algorithm.serialization.statistics import (
    Layers,
    pack_layers,
    seal_layers,
    unpack_layers,
)
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.errors import FrameError
from thinwire.hub.downlink import ReplyBuilder, SharedDownlink
from thinwire.hub.influence import Influence
from thinwire.hub.journal import Averaged, Joined, LaidOut, Left, Record, Updated, gap, read
from thinwire.hub.protocol import RejectCode, Rejected
from thinwire.hub.state import HubState, MagnitudeBound, Member, Members, bucket
from thinwire.hub.statistics import HubStatistics
from thinwire.kernels import BodyShape, MarkedVector
from thinwire.local_steps.worker.statistics import Layout as StatisticsLayout

_LARGEST = 1 << 31


class Steps:
    """Applies many updates in one loop, if the compressor's frames allow it.

    That requires frames that list the indices of their elements and use a fixed-width code for
    each. Frames of other compressors are read one by one, and so is any malformed frame.

    Args:
        compressor: the frames' compressor, with the density that it has in their round.
        spans: the layout of the model's tensors.
        plain: whether the hub's outer step is x - sent / divisor.
    """

    def __init__(self, compressor: Compressor, spans: Spans, plain: bool) -> None:
        at, q = compressor.layout(spans), compressor.quantizer
        self._at, self._quantizer = at, q
        self._shape: BodyShape | None = None
        fixed = compressor.sparsifier.sends_index and q.scales and q.coding == "fixed"
        if plain and fixed and spans.d < _LARGEST and (units := _units(q, at)) is not None:
            cut = at.counts, at.groups, at.domains, at.index_bytes
            self._shape = BodyShape(*cut, units, q.width, q.top, at.blocks)

    @property
    def covers(self) -> bool:
        """Whether updates of this compressor can be applied in one loop."""
        return self._shape is not None

    def norm(self, frame: bytes) -> float | None:
        """Returns the norm of a frame's values, or None if they cannot be read.

        It reads only the scales and codes, at the frame's end, and does not check the rest.
        """
        at, q = self._at, self._quantizer
        size = 4 * q.scales * at.n_blocks + kernels.packed_bytes(at.n_codes, q.width)
        reader = Reader(memoryview(frame)[max(HEADER, len(frame) - size) :], "update")
        try:
            scales = reader.floats(q.scales * at.n_blocks, "scales").view(-1, q.scales)
            packed = reader.codes(at.n_codes, q.width, q.top, "codes")
        except FrameError:
            return None
        return l2(q.decode(Codes(packed, at.n_codes, q.width, scales), at, Key(0)))

    def take(
        self,
        x: Tensor | MarkedVector,
        frames: Sequence[bytes],
        divisors: Sequence[float],
        room: float,
        touched: Tensor | None,
        version: int,
    ) -> list[float]:
        """Subtracts the frames' values, divided, from x in place.

        It stops at the first frame that is malformed or exceeds `room`. Headers are not read.

        Args:
            x: (d,) float32; a `MarkedVector` also marks the elements that change.
            frames: frames of this compressor; `covers` must be true.
            divisors: the divisor of each frame.
            room: the limit on the sum of the frames' largest magnitudes.
            touched: (d,) int64, receives the version in which each element last changed; or None.
            version: the model's version after the first frame.

        Returns:
            The largest magnitude of each frame that was applied.
        """
        assert self._shape is not None
        bodies = [memoryview(frame)[HEADER:] for frame in frames]
        # torch.frombuffer does not take an empty buffer.
        data = torch.frombuffer(bytearray().join((*bodies, b"\0")), dtype=torch.uint8)[:-1]
        ends = torch.from_numpy(np.array([*accumulate(map(len, bodies))], np.int64))
        by = torch.from_numpy(np.array(divisors, np.float32))
        given = data, ends, self._shape, by, room, touched, version
        sizes: list[float] = kernels.active().subtract_bodies(x, *given).tolist()
        return sizes


def _units(q: Quantizer, at: Layout) -> Tensor | None:
    """Returns each block scale's coefficients in the block's offset and step, (c, 2) float64."""
    none, rows = host.empty(0, torch.uint8), []
    for scale in torch.eye(q.scales, dtype=torch.float32, device=host.CPU):
        steps = q.steps(Codes(none, 0, q.width, scale.repeat(max(1, at.n_blocks), 1)), at)
        if steps is None:
            return None
        rows.append(torch.stack((steps.lows[0], steps.steps[0])))
    return torch.stack(rows)


def stepped(
    x: Tensor,
    index: Tensor | None,
    step: Tensor,
    outer: Outer,
    state: OuterState,
    reach: MagnitudeBound,
) -> tuple[Tensor | None, OuterState] | None:
    """Applies one update to x in place, with any outer step.

    Args:
        x: (d,) float32.
        index: (n,) int64, the indices of the update's elements, or None for all.
        step: (n,) float32, the values of those elements after division.
        outer: the hub's outer step.
        state: the outer step's state.
        reach: the magnitude bounds of the hub's vectors, which already include a plain step.

    Returns:
        The indices that may have changed (None for all), and the outer state. If an element would
        exceed its bound, nothing is changed and the result is None.
    """
    if is_plain(outer):
        subtract(x, index, step)
        return index, state
    direction = host.zeros(len(x))
    subtract(direction, index, -step)
    # An outer step only adds to x, so x may also be the part of the model not sent yet.
    after, state = outer.step(x, direction, state)
    if not reach.comes_to(largest(after)):
        return None
    news = changed(x, after)
    x.copy_(after)
    return news, state


@dataclass(slots=True)
class UpdateRequest:
    """An update as received from a worker.

    Args:
        name: the worker's name.
        base: the model version that the worker says it holds.
        frame: the worker's UPDATE frame.
        now: the arrival time in seconds.
        layers: the running statistics sent with the update; None if the worker wants none back.
    """

    name: str
    base: int
    frame: bytes
    now: float
    layers: Layers | None = None
    check: int = field(init=False)
    """The frame's CRC-32, from which all other checksums are derived."""
    share: float | None = None
    """The update's weight from 0 to 1 if the hub has a bound; None until it is computed."""

    def __post_init__(self) -> None:
        self.check = crc32(self.frame)


@dataclass(slots=True)
class UpdateResult:
    """The outcome of an update: the reply to its worker, and the journal records.

    Args:
        reply: the ANCHOR frame for the worker, in parts.
        record: the record that must be in the journal before the reply is sent; None if it already
            is.
        staleness: the update's staleness.
        averaged: the journal record of the update's running statistics, if any were averaged in.
    """

    reply: tuple[Bytes, ...]
    record: Record | None
    staleness: int
    averaged: Record | None = None


def is_awaited(request: UpdateRequest, member: Member, run: int, version: int) -> bool:
    """Whether a frame is intact and is its worker's next update.

    Args:
        request: the received update.
        member: the worker that sent it.
        run: the fingerprint of this hub's run.
        version: the version of this hub's model.
    """
    frame, n = request.frame, len(request.frame) - HEADER
    if n < 0 or request.base > version:
        return False
    head = checked_head(Kind.UPDATE, run, member.sequence, member.number, 0, n)
    if not frame.startswith(head):
        return False
    # The header's checksum covers the frame without the checksum field. CRC-32 is linear, so it
    # follows from the whole frame's checksum and the difference of the two headers.
    start = frame[:HEADER]
    own = crc32_combine(crc32(head) ^ crc32(start), request.check, n)
    return own == int.from_bytes(start[CHECKED:], "little")


def repeats(frame: bytes, member: Member) -> bool:
    """Whether a frame has the sequence number of an update that the hub has already answered."""
    try:
        return address_of(frame).round < member.sequence
    except FrameError:
        return False


def validate(request: UpdateRequest, member: Member, run: int, version: int) -> int:
    """Validates a frame's sequence number and returns it: the next number, or the last one again.

    Args:
        request: the received update.
        member: the worker that sent it.
        run: the fingerprint of this hub's run.
        version: the version of this hub's model.

    Raises:
        Rejected: the frame is malformed, replayed, too early, or from another run.
    """
    name = request.name
    try:
        at = address_of(request.frame)
    except FrameError as error:
        raise Rejected(RejectCode.FRAME, f"worker {name!r} sent no valid frame: {error}") from None
    where = f"update {at.round} of worker {name!r}"
    if at.run != run:
        raise Rejected(
            RejectCode.RUN,
            f"{where} belongs to run {at.run:#010x}; this hub is run {run:#010x}. Call "
            "thinwire.join again",
        )
    if at.rank != member.number or at.part:
        raise Rejected(
            RejectCode.ORDER,
            f"{where} is marked as from worker number {at.rank}, part {at.part}; this worker is "
            f"number {member.number}",
        )
    sequence = at.round
    if sequence > member.sequence:
        raise Rejected(
            RejectCode.ORDER,
            f"{where} came too early: update {member.sequence} has not come yet",
        )
    again = sequence == member.sequence - 1 and request.check == member.check
    if sequence < member.sequence and not again:
        raise Rejected(
            RejectCode.REPLAY,
            f"{where} was applied before, with other content; the next is {member.sequence}. If "
            "this worker stopped waiting for the hub's reply, join again with resume=",
        )
    if request.base > version:
        raise Rejected(
            RejectCode.ORDER,
            f"{where} starts from model version {request.base}, but the hub is only at "
            f"version {version}",
        )
    return sequence


def read_step(
    name: str, frame: bytes, where: Address, divisor: float, ctx: RoundContext
) -> tuple[Tensor | None, Tensor, float]:
    """Returns (index, sent / divisor, its largest magnitude) of a finite update.

    Args:
        name: the name of the update's sender.
        frame: an UPDATE frame.
        where: the address that the frame must have.
        divisor: the number by which the update is divided.
        ctx: the run's compressor, tensor layout and seed.

    Raises:
        Rejected: the frame is malformed, or contains a NaN or an infinity.
    """
    try:
        if peek_kind(frame) == Kind.ALARM:
            _, tensor = unseal_update(frame, where.rank, replace(ctx, round=where.round))
            raise Rejected(
                RejectCode.NONFINITE,
                f"update {where.round} of worker {name!r} holds a NaN or an infinity in tensor "
                f"{tensor!r}; check that worker's data and learning rate",
            )
        index, step = decoded(frame, where, divisor, ctx)
    except FrameError as error:
        why = (
            RejectCode.NONFINITE
            if "NaN" in str(error) or "finite" in str(error)
            else RejectCode.FRAME
        )
        raise Rejected(
            why, f"update {where.round} of worker {name!r}: {error}; the hub applied nothing of it"
        ) from None
    return index, step, largest(step)


def infinite(name: str, member: Member) -> Rejected:
    """Returns the refusal of an update that would make the model infinite."""
    return Rejected(
        RejectCode.NONFINITE,
        f"update {member.sequence} of worker {name!r} would make the model infinite; the hub "
        "applied nothing of it. Lower the learning rate",
    )


TOGETHER, TOGETHER_BYTES = 64, 1 << 24
"""The maximum updates and bytes that one loop applies. A rejected update starts a new loop."""


@dataclass
class Core:
    """Applies workers' updates to the hub's state and builds the replies.

    Args:
        exchange: the hub's rules for applying updates and replying.
        compressor: the compressor of the workers' updates.
        spans: the layout of the model's tensors.
        seed: the run's seed.
        run: the run's fingerprint.
        state: the initial state, which is changed in place.
        timeout: seconds of silence after which a worker is lost.
        most_live: the maximum number of live workers.
        influence: limits how much each worker's updates count; None to count all in full.
    """

    exchange: Hub
    compressor: Compressor
    spans: Spans
    seed: int
    run: int
    state: HubState
    timeout: float = 60.0
    most_live: int = 1024
    influence: Influence | None = None

    def __post_init__(self) -> None:
        self._ctx = RoundContext(HUB, 0, 0, Key(self.seed), self.compressor, self.spans, self.run)
        self.members = Members(self.state, self.timeout, self.most_live)
        self.last_seen = self.members.last_seen
        self._bound = MagnitudeBound(self.state)
        self._reply_builder = ReplyBuilder(self.run, self.exchange, self.spans, self.seed)
        self._changes, plain = self.compressor.changes, is_plain(self.exchange.outer)
        self._steps = [Steps(self.compressor.in_round(r), self.spans, plain) for r in self._changes]
        self._batched = all(steps.covers for steps in self._steps)
        self._by_weight = isinstance(self.exchange.counting, ByWeight)
        self._shared: SharedDownlink | None = None
        if isinstance(self.exchange.downlink, Stream):
            residual, marked = self.state.residual, self._batched
            assert residual is not None
            self._shared = SharedDownlink(
                self.exchange, self.spans, self.seed, residual, marked, self._bound
            )

    @property
    def is_brief(self) -> bool:
        """Whether updates and replies usually need no loop over the whole model."""
        return self._batched and self.room == inf

    @property
    def live(self) -> int:
        """How many workers are live."""
        return self.members.live

    @property
    def room(self) -> float:
        """The number of per-worker residuals that fit in memory; infinite if the hub keeps none."""
        return self._reply_builder.room

    def join(
        self, name: str, weight: float, now: float, owner: str | None = None
    ) -> tuple[Member, Record | None]:
        """Marks a worker as live; returns it, and a record for the journal if anything changed.

        Args:
            name: the worker's name.
            weight: the worker's weight.
            now: the current time in seconds.
            owner: the name in the worker's certificate, if the hub accepts only some names.

        Raises:
            Rejected: the hub is full.
        """
        member, record = self.members.join(name, weight, now)
        if self.influence is not None:
            self.influence.enters(name, owner or name, self.state.members)
        return member, record

    def leave(self, name: str) -> Record | None:
        """Marks a worker as gone; returns the record for the journal, None if it was not live."""
        if (member := self.state.members.get(name)) is not None:
            self._reply_builder.forget(member.number)
        return self.members.leave(name)

    def tick(self, now: float) -> list[str]:
        """Returns the live workers that have been silent for longer than the timeout."""
        return self.members.silent(now)

    def whole(self, number: int) -> Bytes:
        """Returns the ANCHOR frame with the whole model, for a worker that joins."""
        member = self.state.members[self.members.names[number]]
        frame, member.stamp = self._reply_builder.whole(self.state, member)
        return frame

    def lay_out(self, layout: StatisticsLayout | None) -> Record | None:
        """Adopts a worker's statistics layout if the hub has none, and returns a journal record."""
        if layout is None or self.state.statistics.layout:
            return None
        self.state.statistics = HubStatistics(layout)
        return LaidOut(layout).record()

    def statistics(self, sequence: int) -> bytes:
        """Returns the frame of running statistics that follows the reply to update `sequence`."""
        held = self.state.statistics
        return seal_layers(held.layers, held.sizes, self.run, sequence, HUB)

    def back(self, number: int) -> None:
        """Marks a returning worker as holding its own copy of the model."""
        self._reply_builder.back(number)

    def update(self, name: str, base: int, frame: bytes, now: float) -> UpdateResult:
        """Applies one update, or repeats the reply to the last one; see `updates`.

        Raises:
            Rejected: the update is refused, and nothing has changed.
        """
        (answer,) = self.updates([UpdateRequest(name, base, frame, now)])
        if isinstance(answer, Rejected):
            raise answer
        return answer

    def updates(self, batch: Sequence[UpdateRequest]) -> list[UpdateResult | Rejected]:
        """Applies updates in order and returns a result for each; a refused one changes nothing.

        The model's bits, the replies and the records are the same as with one call per update.
        """
        answers: list[UpdateResult | Rejected] = []
        while len(answers) < len(batch):
            ready = self._ready(batch[len(answers) :])
            taken = [self._result(*one) for one in self._together(ready)]
            answers += taken
            if len(taken) < max(1, len(ready)):
                try:
                    answers.append(self._alone(batch[len(answers)]))
                except Rejected as refused:
                    # Its traceback refers to `answers`: a cycle that would keep both in memory.
                    answers.append(refused.with_traceback(None))
        return answers

    def replay(self, record: bytes) -> None:
        """Replays a journal record, with the same result as when it was first applied.

        Raises:
            ConfigError: an earlier record is missing.
        """
        event, statistics = read(record), self.state.statistics
        if isinstance(event, LaidOut):
            self.lay_out(event.layout)
            return
        if isinstance(event, Averaged):
            if not statistics.layout:
                raise gap("running statistics were recorded, but their layout is not")
            reader = Reader(event.body, "statistics in the journal")
            statistics.add(unpack_layers(reader, statistics.sizes), event.most)
            return
        name = self.members.names.get(event.number)
        if isinstance(event, Joined):
            if name is None and event.number > len(self.members.names) + 1:
                raise gap(
                    f"worker number {event.number} joined, but number {event.number - 1} never did"
                )
            # A worker that joins usually receives the model of that moment.
            self.members.enter(event.name, event.number, event.weight).stamp = self.state.stamp
            return
        if name is None:
            raise gap(f"worker number {event.number} sent an update or left, but never joined")
        member = self.state.members[name]
        if isinstance(event, Left):
            self.leave(name)
        elif event.sequence == member.sequence:
            again = [(None, member, event)] if self._batched and event.divisor < inf else []
            if not list(self._together(again)):
                self._take(member, event)
            member.stamp = self.state.stamp
        elif event.sequence > member.sequence:
            missing, there = member.sequence, event.sequence
            raise gap(
                f"update {there} of worker {name!r} was recorded, but update {missing} is not"
            )

    def _ready(self, batch: Sequence[UpdateRequest]) -> list[tuple[UpdateRequest, Member, Updated]]:
        """Returns the leading updates that one loop can apply, without checking their bodies.

        The reply to each is the same as if the later ones had not arrived.
        """
        ready: list[tuple[UpdateRequest, Member, Updated]] = []
        s, numbers, more = self.state, set[int](), 0
        left = TOGETHER if self._shared is None else self._shared.left(s.unsent, self.live)
        for request in batch[: min(left, TOGETHER)] if self._batched else ():
            member = s.members.get(request.name)
            if member is None or not member.live or member.number in numbers:
                break
            if ready and self._steps_of(member) is not self._steps_of(ready[0][1]):
                break  # This frame has a different density.
            self.last_seen[request.name] = request.now
            if not is_awaited(request, member, self.run, s.version):
                break
            staleness = s.applied + len(ready) - s.stamp_of(member, request.base)
            divisor = self._divisor(member, staleness)
            if divisor == inf:
                break
            if self.influence is not None:
                try:
                    divisor /= self._share(self.influence, member, request)
                except Rejected:
                    break  # `_alone` refuses it.
            given = member.number, member.sequence, staleness, divisor, request.frame, request.check
            ready.append((request, member, Updated(*given)))
            numbers.add(member.number)
            more += ENTRY.size + len(request.frame)
            if self._shared is None and not self._reply_builder.repeats(s, request.base, more):
                break  # Its reply holds the model's values, which later updates would change.
            if more > TOGETHER_BYTES:
                break
        return ready

    def _steps_of(self, member: Member) -> Steps:
        """Returns the `Steps` for a member's next update, whose density depends on its round."""
        return self._steps[bisect_right(self._changes, member.sequence) - 1]

    def _together[T](
        self, ready: Sequence[tuple[T, Member, Updated]]
    ) -> Iterator[tuple[T, Member, Updated]]:
        """Applies updates with finite divisors, up to the first that has to be refused.

        Yields each update once it is counted. Later updates are applied by then, but not counted.
        """
        if not ready:
            return
        s = self.state
        x = s.anchor if self._shared is None else self._shared.residual
        frames, divisors = zip(*((u.frame, u.divisor) for _, _, u in ready), strict=True)
        given = frames, divisors, self._bound.room(len(ready)), s.touched, s.version + 1
        for one, size in zip(ready, self._steps_of(ready[0][1]).take(x, *given), strict=False):
            self._bound.took(size)
            self._count(one[1], one[2])
            yield one

    def _alone(self, request: UpdateRequest) -> UpdateResult:
        s = self.state
        member = s.members.get(request.name)
        if member is None or not member.live:
            raise Rejected(RejectCode.ORDER, f"worker {request.name!r} has not joined")
        self.last_seen[request.name] = request.now
        sequence = validate(request, member, self.run, s.version)
        if sequence < member.sequence:
            self._reply_builder.forget(member.number)  # The worker did not receive the last reply.
            return UpdateResult(self._reply(member, sequence, request), None, 0)
        staleness = s.applied - s.stamp_of(member, request.base)
        divisor = self._divisor(member, staleness)
        if self.influence is not None and divisor < inf:
            divisor /= self._share(self.influence, member, request)
        update = Updated(member.number, sequence, staleness, divisor, request.frame, request.check)
        self._take(member, update)
        return self._result(request, member, update)

    def _result(self, request: UpdateRequest, member: Member, update: Updated) -> UpdateResult:
        statistics, averaged = self.state.statistics, None
        if request.layers and update.divisor < inf:
            most = max(1.0, update.divisor)
            statistics.add(request.layers, most)
            averaged = Averaged(most, pack_layers(request.layers, statistics.sizes)).record()
        reply = self._reply(member, update.sequence, request)
        return UpdateResult(reply, update.record(), update.staleness, averaged)

    def _divisor(self, member: Member, staleness: int) -> float:
        """Returns an update's divisor, which is infinite if the update is refused as too stale."""
        factor = self.exchange.staleness.factor(staleness)
        counting = self.exchange.counting
        total = self.members.weight() if self._by_weight else 0.0
        divisor = counting.divisor(member.weight, self.live, total)
        return divisor / factor if factor else inf

    def _share(self, influence: Influence, member: Member, request: UpdateRequest) -> float:
        """Returns an update's weight, from 0 to 1; raises `Rejected` if the update is malformed."""
        if request.share is not None:
            return request.share
        length = self._steps_of(member).norm(request.frame) if self._batched else None
        if length is None:
            where = Address(self.run, member.sequence, member.number)
            length = l2(read_step(request.name, request.frame, where, 1.0, self._ctx)[1])
        request.share = influence.share(request.name, length, request.now, self.members.here)
        influence.keep(request.name, member)
        return request.share

    def _take(self, member: Member, update: Updated) -> None:
        """Applies a member's next update, or raises `Rejected` without changing anything."""
        s, where = self.state, Address(self.run, member.sequence, member.number)
        index, step, size = read_step(
            self.members.names[member.number], update.frame, where, update.divisor, self._ctx
        )
        if not self._bound.admit_update(size):
            raise infinite(self.members.names[member.number], member)
        taken = update.divisor < inf
        news = self._step(member, index, step) if taken else None
        if taken and s.touched is not None:
            s.touched[slice(None) if news is None else news] = s.version + 1
        self._count(member, update)

    def _count(self, member: Member, update: Updated) -> None:
        """Counts a member's next update, applied or refused as too stale."""
        s, taken = self.state, update.divisor < inf
        member.sequence, member.check, member.taken = member.sequence + 1, update.check, taken
        s.count_round(member)
        s.histogram[bucket(update.staleness)] += 1
        s.staleness += update.staleness
        if not taken:
            s.refused += 1
            return
        member.applied += 1
        s.applied += 1
        if self._shared is None:
            s.version += 1
            if s.touched is not None:
                start = ENTRY.pack(update.divisor, len(update.frame))
                s.ring.push(s.applied, start, (update.frame, update.check))
            return
        s.unsent += 1
        if self._shared.is_due(s.unsent, self.live):
            self._shared.push_frame(s)

    def _reply(self, member: Member, sequence: int, request: UpdateRequest) -> tuple[Bytes, ...]:
        member.stamp = self.state.stamp
        reply = self._reply_builder.reply(self.state, member, sequence, request.base)
        return reply if request.layers is None else (*reply, self.statistics(sequence))

    def _step(self, member: Member, index: Tensor | None, step: Tensor) -> Tensor | None:
        """Applies an update; returns the indices that may have changed, or None for all."""
        x = self.state.anchor if self.state.residual is None else self.state.residual
        moved = stepped(x, index, step, self.exchange.outer, self.state.outer, self._bound)
        if moved is None:
            raise infinite(self.members.names[member.number], member)
        news, self.state.outer = moved
        if self._shared is not None:
            self._shared.forget()
        return news
