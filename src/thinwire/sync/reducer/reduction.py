"""One attempt to reduce a gradient among some members. It touches no socket and no clock.

Two members swap their rounded gradients. From three on, each *owner* sums one shard of each bucket:

    u      = factor * gradient + residual      on each member
    SHARD  = round(u)                          to the shard's owner: a reduce-scatter
    s      = own u + sum of the SHARDs         on the owner, in the order of the members
    SUM    = round(s)                          to all: an all-gather
    mean   = SUM / sum of the divisors

Each rounding's error stays in the residual of the member that has made it. Nothing is applied until
all messages are there, so an attempt can be given up at any point.

Cost: if all N members own shards, each sends and receives 2 (N - 1) / N gradients. A single owner
sends and receives N - 1.

A bucket may leave during the backward pass. If its gradients change afterwards, that member's frame
says so, and all reduce the bucket again. That pass only queues work on a GPU: `advance` sends what
has reached the host, and unpacks what has arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from math import isclose
from typing import NamedTuple, Protocol

from thinwire.base.device_number import DeviceNumber
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.sync.reducer.buckets import Body, shards_of
from thinwire.sync.reducer.frames import Frames, StepFrame, counted_in, is_void, read_frame
from thinwire.sync.reducer.mean import GradientMean
from thinwire.transport.peers.messages import Kind


class Coverage(IntEnum):
    """How much of a step a gradient has; the first byte of a SHARD. Only the highest counts."""

    NOTHING = 0
    PART = 1
    WHOLE = 2


class Contribution(NamedTuple):
    """How a member's gradient counts: its divisor over its loss scale; see `GradientInfo`.

    During a backward pass, that factor may still be on a GPU. It then counts as above 0.
    """

    factor: float | DeviceNumber
    is_whole: bool = False

    def is_same(self, other: Contribution) -> bool:
        """Returns whether both give a gradient the same weight, to float32's precision."""
        is_close = isclose(float(self.factor), float(other.factor), rel_tol=1e-6)
        return is_close and self.coverage == other.coverage

    @property
    def coverage(self) -> Coverage:
        if not self.factor:
            return Coverage.NOTHING
        return Coverage.WHOLE if self.is_whole else Coverage.PART


class Mail(Protocol):
    """The messages of one attempt."""

    def send(self, kind: Kind, key: int, number: int, data: Bytes, to: Collection[int]) -> None:
        """Sends a message to these members, of which this one may be one."""

    def received(self, kind: Kind, key: int, number: int) -> Mapping[int, Bytes]:
        """Returns those that have arrived, by author."""


class Roles(NamedTuple):
    """This machine, all members in order, and those that own shards; none if two members swap."""

    machine: int
    members: Sequence[int]
    owners: Sequence[int] = ()


class _Stage(IntEnum):
    """What a bucket waits for: the device, the members, the device, the owners, and nothing."""

    ENCODING = 0
    SCATTERING = 1
    SUMMING = 2
    GATHERING = 3
    COMPLETE = 4
    OVERFLOWN = 5


@dataclass
class _Sent:
    """A bucket that is encoded.

    Args:
        number: of its messages: twice its index, and one more if it is reduced again.
        made_of: changes with its gradients.
        own: how they count.
        body: its rounded gradient; None without one.
        stage: how far it is.
        shard_sum: the body of the shard that this member owns.
        total: the sums of all owners.
        swapped: without owners, the bodies of the members that have one.
    """

    number: int
    made_of: object
    own: Contribution
    body: Body | None
    stage: _Stage = _Stage.ENCODING
    shard_sum: Body | None = None
    total: Body | None = None
    swapped: dict[int, Body] = field(default_factory=dict)


class Reduction:
    """One member's part.

    Args:
        mean: has the gradients, and gets their mean.
        bits: of each entry.
        roles: who does what.
        mail: carries the messages.
        pause: is called between two looks at a busy device.
    """

    def __init__(
        self,
        mean: GradientMean,
        bits: int,
        roles: Roles,
        mail: Mail,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self._pause = pause
        self.mean = mean
        self._bits = bits
        self._machine, self._members, self._owners = roles
        self._mail = mail
        self._shards = [shards_of(entries, roles.owners) for entries in mean.entries]
        self._sent: dict[int, _Sent] = {}

    def send_bucket(self, bucket: int, own: Contribution) -> None:
        """Encodes a bucket, which leaves once it is on the host, unless its gradients overflow."""
        body = self.mean.encode(bucket, self._bits, own.factor) if own.factor else None
        number = 2 * bucket + (bucket in self._sent)
        sent = self._sent[bucket] = _Sent(number, self._made_of(bucket), own, body)
        self._scatter(bucket, sent)

    def advance(self) -> set[int]:
        """Does all that needs no wait; returns the members whose messages are still missing."""
        missing: set[int] = set()
        for bucket, sent in self._sent.items():
            if sent.stage is _Stage.ENCODING:
                self._scatter(bucket, sent)
            if sent.stage is _Stage.SCATTERING:
                missing |= self._take_shards(bucket, sent)
            if sent.stage is _Stage.SUMMING:
                self._send_sum(sent)
            if sent.stage is _Stage.GATHERING:
                missing |= self._take_sums(bucket, sent)
        return missing

    def drain_device(self) -> set[int]:
        """Like `advance`, but goes on until no bucket waits for the device."""
        while True:
            missing = self.advance()
            if not any(s.stage in (_Stage.ENCODING, _Stage.SUMMING) for s in self._sent.values()):
                return missing
            self._pause()

    def run(self, frame: StepFrame, own: Contribution) -> Generator[set[int], None, Frames]:
        """Yields the members that it waits for, applies the mean, and returns all frames.

        Raises:
            FrameError: a message is of another model, or invalid; no residual has changed.
        """
        frame = self._send_rest(frame, own)
        # Without the layout, so that a member with other tensors is found, and not waited for.
        self._mail.send(Kind.FRAME, 0, 0, frame.to_bytes(), self._members)
        while missing := {*self._members} - self._mail.received(Kind.FRAME, 0, 0).keys():
            self.drain_device()
            yield missing
        received = sorted(self._mail.received(Kind.FRAME, 0, 0).items())
        frames = {m: frame if m == self._machine else read_frame(d, m, frame) for m, d in received}
        infos = [each.header.gradient for each in frames.values()]
        if is_void(frames) or any(info.overflows for info in infos):
            self.mean.skip()
            return frames
        changed = {bucket for info in infos for bucket in info.changed} & self._sent.keys()
        for bucket in sorted(changed - {*frame.header.gradient.changed}):
            self.send_bucket(bucket, own)
        while missing := self.drain_device():
            yield missing
        return self._apply(frames)

    def _send_rest(self, frame: StepFrame, own: Contribution) -> StepFrame:
        """Returns the frame with what the gradients have shown."""
        changed = [
            bucket
            for bucket, sent in self._sent.items()
            if sent.made_of != self._made_of(bucket) or not sent.own.is_same(own)
        ]
        self.mean.note_changes(self._sent.keys(), changed)
        for bucket in reversed(range(len(self._shards))):
            if bucket in changed or bucket not in self._sent:
                self.send_bucket(bucket, own)
        self.drain_device()
        overflows = any(sent.stage is _Stage.OVERFLOWN for sent in self._sent.values())
        missing = [index for index, p in enumerate(self.mean.params) if p.grad is None]
        info = frame.header.gradient._replace(
            layout=self.mean.layout, overflows=overflows, missing=missing, changed=changed
        )
        return frame.with_info(info)

    def _made_of(self, bucket: int) -> object:
        return self.mean, self.mean.versions(bucket)

    def _send(self, kind: Kind, number: int, data: Bytes, to: Collection[int]) -> None:
        self._mail.send(kind, self.mean.layout, number, data, to)

    def _received(self, kind: Kind, number: int) -> Mapping[int, Bytes]:
        return self._mail.received(kind, self.mean.layout, number)

    def _missing(self, kind: Kind, number: int, authors: Collection[int]) -> set[int]:
        return {*authors} - self._received(kind, number).keys()

    def _scatter(self, bucket: int, sent: _Sent) -> None:
        body = sent.body
        if body is not None and not body.is_ready():
            return
        if body is not None and body.has_overflow:
            sent.stage = _Stage.OVERFLOWN
            return
        shards = self._shards[bucket]
        head = bytes([sent.own.coverage])
        if not self._owners:
            data = body.packed(head=head) if body else head
            self._send(Kind.SHARD, sent.number, data, self._members)
        for owner, blocks in shards.items():
            data = body.packed(blocks, head) if body and owner != self._machine else head
            self._send(Kind.SHARD, sent.number, data, [owner])
        gets_shards = self._machine in shards or not self._owners
        sent.stage = _Stage.SCATTERING if gets_shards else _Stage.GATHERING

    def _take_shards(self, bucket: int, sent: _Sent) -> set[int]:
        if missing := self._missing(Kind.SHARD, sent.number, self._members):
            return missing
        if self._owners:
            sent.shard_sum = self._sum(bucket, sent)
            sent.stage = _Stage.SUMMING
            return missing
        for machine, data in self._received(Kind.SHARD, sent.number).items():
            if machine != self._machine and len(data) > 1:
                sent.swapped[machine] = self._swapped(bucket, machine)
        sent.stage = _Stage.COMPLETE
        return missing

    def _send_sum(self, sent: _Sent) -> None:
        body = sent.shard_sum
        assert body is not None
        if body.is_ready():
            data = b"" if body.has_overflow else body.packed()
            self._send(Kind.SUM, sent.number, data, self._members)
            sent.shard_sum = None
            sent.stage = _Stage.GATHERING

    def _take_sums(self, bucket: int, sent: _Sent) -> set[int]:
        if missing := self._missing(Kind.SUM, sent.number, self._shards[bucket]):
            return missing
        sums = self._received(Kind.SUM, sent.number)
        sent.total = Body.zeros(self.mean.blocks(bucket), self._bits)
        for owner, blocks in self._shards[bucket].items():
            if sums[owner]:
                sent.total.unpack(blocks, sums[owner])
        sent.total.check()
        sent.stage = _Stage.COMPLETE
        return missing

    def _sum(self, bucket: int, sent: _Sent) -> Body:
        blocks = self._shards[bucket][self._machine]
        received = self._received(Kind.SHARD, sent.number)
        if not all(received.values()):
            raise FrameError("a gradient's body is damaged: it has no bytes")
        highest = max(Coverage.PART, *(data[0] for data in received.values()))
        counted = [m for m in self._members if received[m][0] == highest]
        others = (received[m][1:] for m in counted if m != self._machine)
        bodies = (Body.unpacked(data, len(blocks), self._bits) for data in others)
        return self.mean.sum_shard(bucket, blocks, bodies, self._bits, self._machine in counted)

    def _apply(self, frames: Frames) -> Frames:
        counted = counted_in(frames)
        if not counted:
            self.mean.flat.zero_()
            return frames
        factor = 1 / sum(frames[m].header.gradient.divisor for m in counted)
        if self._owners:
            return self._apply_sums(frames, self._machine in counted, factor)
        own = counted.index(self._machine) if self._machine in counted else None
        every = {bucket: [self._swapped(bucket, m) for m in counted] for bucket in self._sent}
        for bucket, bodies in every.items():
            self.mean.apply(bucket, bodies, own, factor)
        return frames

    def _swapped(self, bucket: int, machine: int) -> Body:
        sent = self._sent[bucket]
        if machine == self._machine and sent.body is not None:
            return sent.body
        if machine in sent.swapped:
            return sent.swapped[machine]
        data = self._received(Kind.SHARD, sent.number)[machine]
        return Body.unpacked(data[1:], self.mean.blocks(bucket), self._bits)

    def _apply_sums(self, frames: Frames, counts: bool, factor: float) -> Frames:
        for bucket, sent in sorted(self._sent.items()):
            sums = self._received(Kind.SUM, sent.number)
            for owner in self._shards[bucket]:
                if not sums[owner]:
                    self.mean.skip()
                    info = frames[owner].header.gradient._replace(overflows=True)
                    return {**frames, owner: frames[owner].with_info(info)}
        for bucket, sent in self._sent.items():
            owned = self._shards[bucket].get(self._machine, range(0))
            own = sent.body if counts else None
            assert sent.total is not None
            self.mean.apply_sum(bucket, sent.total, own, owned, factor)
        return frames
