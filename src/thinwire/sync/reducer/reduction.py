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
says so, and all reduce the bucket again.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, Protocol

from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.sync.peers.messages import Kind
from thinwire.sync.reducer.buckets import Body, shards_of
from thinwire.sync.reducer.frames import Frames, StepFrame, counted_in, read_frame
from thinwire.sync.reducer.mean import GradientMean


class Coverage(IntEnum):
    """How much of a step a gradient has; the first byte of a SHARD. Only the highest counts."""

    NOTHING = 0
    PART = 1
    WHOLE = 2


class Contribution(NamedTuple):
    """How a member's gradient counts: its divisor over its loss scale; see `GradientInfo`."""

    factor: float
    is_whole: bool = False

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


@dataclass
class _Sent:
    """A bucket that has left.

    Args:
        number: of its messages: twice its index, and one more if it is reduced again.
        made_of: changes whenever it would be encoded differently.
        body: its rounded gradient; None without one.
        is_summed: whether this member has done its part as an owner.
    """

    number: int
    made_of: object
    body: Body | None
    is_summed: bool


class Reduction:
    """One member's part.

    Args:
        mean: has the gradients, and gets their mean.
        bits: of each entry.
        roles: who does what.
        mail: carries the messages.
    """

    def __init__(self, mean: GradientMean, bits: int, roles: Roles, mail: Mail) -> None:
        self.mean = mean
        self._bits = bits
        self._machine, self._members, self._owners = roles
        self._mail = mail
        self._shards = [shards_of(entries, roles.owners) for entries in mean.entries]
        self._sent: dict[int, _Sent] = {}

    def send_bucket(self, bucket: int, own: Contribution) -> bool:
        """Encodes a bucket and sends it; returns False instead if its gradients overflow."""
        body = self.mean.encode(bucket, self._bits, own.factor) if own.factor else None
        if body is not None and body.has_overflow:
            return False
        number = 2 * bucket + (bucket in self._sent)
        shards = self._shards[bucket]
        self._sent[bucket] = _Sent(
            number, self._made_of(bucket, own), body, self._machine not in shards
        )
        head = bytes([own.coverage])
        if not self._owners:
            self._send(Kind.SHARD, number, body.packed(head=head) if body else head, self._members)
        for owner, blocks in shards.items():
            data = body.packed(blocks, head) if body and owner != self._machine else head
            self._send(Kind.SHARD, number, data, [owner])
        return True

    def sum_shards(self) -> None:
        """Sums and sends each shard of this owner whose gradients have all arrived."""
        for bucket, sent in self._sent.items():
            if not (sent.is_summed or self._missing(Kind.SHARD, sent.number, self._members)):
                self._send(Kind.SUM, sent.number, self._sum(bucket, sent), self._members)
                sent.is_summed = True

    def run(self, frame: StepFrame, own: Contribution) -> Generator[set[int], None, Frames]:
        """Yields the members that it waits for, applies the mean, and returns all frames.

        Raises:
            FrameError: a message is of another model, or invalid; no residual has changed.
        """
        frame = self._send_rest(frame, own)
        # Without the layout, so that a member with other tensors is found, and not waited for.
        self._mail.send(Kind.FRAME, 0, 0, frame.to_bytes(), self._members)
        while missing := {*self._members} - self._mail.received(Kind.FRAME, 0, 0).keys():
            if not frame.header.gradient.overflows:
                self.sum_shards()
            yield missing
        received = sorted(self._mail.received(Kind.FRAME, 0, 0).items())
        frames = {m: frame if m == self._machine else read_frame(d, m, frame) for m, d in received}
        infos = [each.header.gradient for each in frames.values()]
        if any(info.overflows for info in infos):
            self.mean.skip()
            return frames
        changed = {bucket for info in infos for bucket in info.changed} & self._sent.keys()
        for bucket in sorted(changed - {*frame.header.gradient.changed}):
            self.send_bucket(bucket, own)
        while missing := self._awaited():
            yield missing
        return self._apply(frames)

    def _send_rest(self, frame: StepFrame, own: Contribution) -> StepFrame:
        """Returns the frame with what the gradients have shown."""
        changed = [b for b, sent in self._sent.items() if sent.made_of != self._made_of(b, own)]
        self.mean.note_changes(self._sent.keys(), changed)
        overflows = False
        for bucket in reversed(range(len(self._shards))):
            if not overflows and (bucket in changed or bucket not in self._sent):
                overflows = not self.send_bucket(bucket, own)
        missing = [index for index, p in enumerate(self.mean.params) if p.grad is None]
        info = frame.header.gradient._replace(
            layout=self.mean.layout, overflows=overflows, missing=missing, changed=changed
        )
        return frame.with_info(info)

    def _made_of(self, bucket: int, own: Contribution) -> object:
        return self.mean, own, self.mean.versions(bucket)

    def _send(self, kind: Kind, number: int, data: Bytes, to: Collection[int]) -> None:
        self._mail.send(kind, self.mean.layout, number, data, to)

    def _received(self, kind: Kind, number: int) -> Mapping[int, Bytes]:
        return self._mail.received(kind, self.mean.layout, number)

    def _missing(self, kind: Kind, number: int, authors: Collection[int]) -> set[int]:
        return {*authors} - self._received(kind, number).keys()

    def _awaited(self) -> set[int]:
        """Sums what it can, and returns the members whose messages are still missing."""
        missing: set[int] = set()
        for bucket, sent in self._sent.items():
            if not (self._owners and sent.is_summed):
                missing |= self._missing(Kind.SHARD, sent.number, self._members)
            missing |= self._missing(Kind.SUM, sent.number, self._shards[bucket])
        self.sum_shards()  # Afterwards, since a last message may have arrived meanwhile.
        return missing - {self._machine}

    def _sum(self, bucket: int, sent: _Sent) -> bytes:
        """Returns the message of this owner's sum; an empty one if that overflows."""
        blocks = self._shards[bucket][self._machine]
        received = self._received(Kind.SHARD, sent.number)
        if not all(received.values()):
            raise FrameError("a gradient's body is damaged: it has no bytes")
        highest = max(Coverage.PART, *(data[0] for data in received.values()))
        counted = [m for m in self._members if received[m][0] == highest]
        others = (received[m][1:] for m in counted if m != self._machine)
        bodies = (Body.unpacked(data, len(blocks), self._bits) for data in others)
        total = self.mean.sum_shard(bucket, blocks, bodies, self._bits, self._machine in counted)
        return b"" if total.has_overflow else total.packed()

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
        data = self._received(Kind.SHARD, sent.number)[machine]
        return Body.unpacked(data[1:], self.mean.blocks(bucket), self._bits)

    def _apply_sums(self, frames: Frames, counts: bool, factor: float) -> Frames:
        totals = {bucket: Body.zeros(self.mean.blocks(bucket), self._bits) for bucket in self._sent}
        for bucket, sent in sorted(self._sent.items()):
            sums = self._received(Kind.SUM, sent.number)
            for owner, blocks in self._shards[bucket].items():
                if not sums[owner]:
                    self.mean.skip()
                    info = frames[owner].header.gradient._replace(overflows=True)
                    return {**frames, owner: frames[owner].with_info(info)}
                totals[bucket].unpack(blocks, sums[owner])
            totals[bucket].check()
        for bucket, sent in self._sent.items():
            owned = self._shards[bucket].get(self._machine, range(0))
            own = sent.body if counts else None
            self.mean.apply_sum(bucket, totals[bucket], own, owned, factor)
        return frames
