"""One attempt to reduce a gradient among some members. It touches no socket and no clock.

To *round* means to encode at the chosen width: element by element, or as low-rank factors. The
result is a *body*. A *frame* is the metadata that a member sends beside its bodies. It has the
member's *divisor*: the count that its loss averages over, or 0 if it has no share of the batch.

The smallest groups *swap* their rounded gradients: each member sends its body to all, as a SUM of
one term; see `plan_exchange`. In other groups, each *owner* sums one shard of each bucket:

    u      = factor * gradient + residual      on each member
    SHARD  = round(u)                          to the shard's owner: a reduce-scatter
    s      = own u + sum of the SHARDs         on the owner, in the order of the members
    SUM    = round(s)                          to all: an all-gather
    mean   = SUM / sum of the divisors

Each rounding's error stays in the residual of the member that has made it. Nothing is applied until
all messages have arrived, so an attempt can be abandoned at any point.

Cost: if all N members own shards, each sends and receives 2 (N - 1) / N gradients. A single owner
sends and receives N - 1.

A bucket may be sent during the backward pass. If its gradients change afterwards, the member's
frame says so, and all members reduce the bucket again. On a GPU, the backward pass only queues
work: `advance` sends the bodies that have reached the host, and uploads those that have arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import IntEnum
from math import isclose
from typing import NamedTuple, Protocol

from torch import Tensor

from thinwire.base.device_number import DeviceNumber
from thinwire.base.host import ALL_PINNED, Bytes
from thinwire.errors import FrameError
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.codec import LowRankCodec
from thinwire.sync.gradients.widths import code_bits, is_low_rank
from thinwire.sync.reducer.bodies import Body, DeviceBody
from thinwire.sync.reducer.early_decoder import EarlyDecoder
from thinwire.sync.reducer.frames import Frames, StepFrame, read_frame
from thinwire.sync.reducer.mean import GradientMean, in_float32
from thinwire.transport.peers.messages import Kind

MAX_STAGED = ALL_PINNED // 4
"""The maximum number of bytes being copied from a GPU at once. Later buckets wait on the GPU,
since the host would stall at a copy for which no pinned memory is left."""
MAX_MEMBERS_SWAPPING_FACTORS = 3
"""In a larger group, each body would have too low a rank for what all gradients have in common."""
MAX_SWAP_EXCESS = 1.15
"""A swap of factors may take this multiple of the bytes that owners would need."""


class Coverage(IntEnum):
    """How much of a step a gradient covers. Only the gradients with the highest coverage count.

    It is sent as the last byte of a SHARD, since an owner sums before the frames have arrived.
    """

    NOTHING = 0
    PART = 1
    WHOLE = 2


class Contribution(NamedTuple):
    """The weight of a member's gradient: its divisor divided by its loss scale; see `GradientInfo`.

    During a backward pass, that factor may still be on a GPU. It then counts as above 0.
    The mean is multiplied by `loss_scale`, which is needed only once the backward pass has ended.
    """

    factor: float | DeviceNumber
    is_whole: bool = False
    loss_scale: float = 1.0

    def is_same(self, other: Contribution) -> bool:
        """Returns whether both contributions have the same weight, to float32's precision."""
        if (self.factor, self.is_whole) == (other.factor, other.is_whole):
            return True
        is_close = isclose(float(self.factor), float(other.factor), rel_tol=1e-6)
        return is_close and self.coverage == other.coverage

    @property
    def coverage(self) -> Coverage:
        if not self.factor:
            return Coverage.NOTHING
        return Coverage.WHOLE if self.is_whole else Coverage.PART


class Mail(Protocol):
    """Sends and receives the messages of one attempt."""

    def send(
        self, kind: Kind, key: int, number: int, data: Bytes, recipients: Collection[int]
    ) -> None:
        """Sends a message to `recipients`, which may include this member."""

    def received(self, kind: Kind, key: int, number: int) -> Mapping[int, Bytes]:
        """Returns the matching messages that have arrived, keyed by author."""


class Roles(NamedTuple):
    """This machine, all members in order, and the possible shard owners (none in a pair)."""

    machine: int
    members: Sequence[int]
    owners: Sequence[int] = ()


def plan_exchange(mean: GradientMean, bits: float, roles: Roles) -> tuple[float, Sequence[int]]:
    """Returns the bits per element of a body at a width, and the owners; none if members swap.

    An owner must factor its sum again, at one body's rank, and cannot share a tile with others.
    If N members swap bodies with 2 / N of the bits, each link carries the same bytes. They then
    arrive in one hop, are compressed only once, and their sum has twice the rank.
    """
    members = len(roles.members)
    # A member that owns no shard is hard to reach, so it must not receive every body.
    can_swap = len(roles.owners) == members <= MAX_MEMBERS_SWAPPING_FACTORS
    if not (can_swap and is_low_rank(bits)):
        return bits, roles.owners
    share = 2 / members
    # Vectors, and factors that are of rank 1 already, do not shrink with their budget.
    if mean.planned_bits(share * bits) > MAX_SWAP_EXCESS * share * mean.planned_bits(bits):
        return bits, roles.owners
    return share * bits, ()


class _Stage(IntEnum):
    """A bucket's progress. In order, it waits for the device, members, device, and owners."""

    ENCODING = 0
    SCATTERING = 1
    SUMMING = 2
    GATHERING = 3
    COMPLETE = 4
    OVERFLOWN = 5


@dataclass
class _SentBucket:
    """A bucket that has been encoded.

    Args:
        number: the bucket's message number: twice its index, plus one if it is reduced again.
        gradient_versions: the gradients' versions when encoded; None if they cannot change.
        contribution: the weight of those gradients in the mean.
        body: the rounded gradient; None on a machine without a share.
        aliases: the gradients, until a `SummingThread` or the script's thread has summed the shard.
        stage: what the bucket is waiting for.
        shard_sum: the body of the shard that this member owns, until that is sent.
        addends: the other members' bodies of that shard.
        total: the sums of all owners.
        swapped: without owners, the bodies of all members that have one.
    """

    number: int
    gradient_versions: object
    contribution: Contribution
    body: DeviceBody | None
    aliases: Sequence[Tensor | None] = ()
    stage: _Stage = _Stage.ENCODING
    shard_sum: DeviceBody | None = None
    addends: Sequence[Body] = ()
    total: Body | None = None
    swapped: dict[int, Body | DeviceBody] = field(default_factory=dict)


class Reduction:
    """One member's part in one attempt.

    A backward pass may call `send_bucket` and `advance`. `run` then does all that remains.

    Args:
        mean: holds the gradients, and receives their mean.
        bits: the number of bits per gradient element.
        roles: the members, and the owners of shards.
        mail: carries the messages.
        pause: a function that is called between two polls of a busy device.

    Attributes:
        owners: the members that sum shards in this attempt; none if all swap their bodies.
    """

    def __init__(
        self,
        mean: GradientMean,
        bits: float,
        roles: Roles,
        mail: Mail,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self._pause = pause
        self.mean = mean
        self._bits, self.owners = plan_exchange(mean, bits, roles)
        self._code_bits = code_bits(bits)
        # A GPU multiplies factors in far less time than they take to arrive.
        self._decodes_early = not self.owners and is_low_rank(bits) and mean.device.type == "cpu"
        self._machine = roles.machine
        self._members = roles.members
        self._everyone = frozenset(roles.members)
        self._mail = mail
        self._layout = mean.layout
        self._shards = mean.shards(self.owners, self._bits)
        self._sent: dict[int, _SentBucket] = {}
        # The buckets that still wait for a device or for messages, in the order of their encoding.
        self._pending: dict[int, _SentBucket] = {}
        # Held until the exchange, so that no new gradient gets the `id` of one that was sent.
        self._sent_gradients: list[object] = []
        self._staged_bytes = 0
        self._upload_room = mean.upload_room(self._bits)
        self._decoder: EarlyDecoder | None = None
        self._waits_for_device = False
        self._overflows = False

    def send_bucket(self, bucket: int, contribution: Contribution, may_change: bool = True) -> None:
        """Encodes a bucket, which is sent once it is on the host, unless its gradients overflow.

        Args:
            bucket: the bucket's index.
            contribution: the weight of the bucket's gradients in the mean.
            may_change: whether the script has control again before the exchange.
        """
        # Read the versions first, since another device's thread may be writing a gradient.
        versions = self._gradient_versions(bucket) if may_change else None
        if may_change:
            self._sent_gradients += self.mean.gradients(bucket)
        body = None
        if contribution.factor:
            owned = self._shards[bucket].get(self._machine, range(0))
            body = self.mean.encode(bucket, self._bits, contribution.factor, owned)
        previous = self._sent.get(bucket)
        if previous is not None and previous.body is not None:
            self._staged_bytes -= previous.body.pinned_bytes
        number = 2 * bucket + (0 if previous is None else 1)
        sent = self._sent[bucket] = self._pending[bucket] = _SentBucket(
            number, versions, contribution, body
        )
        if may_change and self._machine in self._shards[bucket] and self.mean.has_cpu_params:
            sent.aliases = self.mean.aliases(bucket)
        self._scatter(bucket, sent)

    def advance(self) -> set[int]:
        """Does all non-blocking work, and returns the members whose messages are still missing."""
        missing: set[int] = set()
        self._waits_for_device = False
        for bucket, sent in [*self._pending.items()]:
            if sent.stage is _Stage.ENCODING:
                self._scatter(bucket, sent)
            if sent.stage is _Stage.SCATTERING:
                missing |= self._receive_shards(bucket, sent)
            elif sent.stage is _Stage.SUMMING:
                assert sent.shard_sum is not None
                self._send_sum(sent, sent.shard_sum.on_host())
            if sent.stage is _Stage.GATHERING:
                receive = self._receive_sums if self._shards[bucket] else self._receive_swapped
                missing |= receive(bucket, sent)
            if sent.stage >= _Stage.COMPLETE:
                del self._pending[bucket]
        return missing

    def drain_device(self) -> set[int]:
        """Like `advance`, but continues until no bucket waits for the device."""
        while True:
            missing = self.advance()
            if not self._waits_for_device:
                return missing
            self._pause()

    def run(
        self, frame: StepFrame, contribution: Contribution
    ) -> Generator[set[int], None, Frames]:
        """Yields the members that it waits for, applies the mean, and returns all frames.

        Raises:
            FrameError: a message is invalid, or from another model; no residual has changed.
        """
        frame = self._send_remaining(frame, contribution)
        # The key omits the layout, so that a member with other tensors is detected, not awaited.
        self._mail.send(Kind.FRAME, 0, 0, frame.to_bytes(), self._members)
        while (
            missing := {*self._members} - (received := self._mail.received(Kind.FRAME, 0, 0)).keys()
        ):
            self.drain_device()
            if self._decodes_early:
                self._decode_early()
            yield missing
        frames = Frames(
            {
                m: frame if m == self._machine else read_frame(d, m, frame)
                for m, d in received.items()
            }
        )
        if frames.is_void:  # Some member has skipped a batch, so no gradient changes.
            return frames
        if frames.overflows:
            self.mean.skip()
            return frames
        if changed := {bucket for info in frames.infos.values() for bucket in info.changed}:
            already_resent = {*frame.header.gradient.changed}
            for bucket in sorted(changed & (self._sent.keys() - already_resent)):
                self.send_bucket(bucket, contribution, may_change=False)
        while missing := self.drain_device():
            if self._decodes_early:
                self._decode_early()
            yield missing
        frames = self._apply(frames, contribution.loss_scale)
        self._decoder = None
        return frames

    def _send_remaining(self, frame: StepFrame, contribution: Contribution) -> StepFrame:
        """Sends the remaining buckets, and returns the frame with its `GradientInfo` updated."""
        changed: tuple[int, ...] = ()
        if self._sent:
            changed = tuple(
                bucket
                for bucket, sent in self._sent.items()
                if sent.gradient_versions != self._gradient_versions(bucket)
                or not sent.contribution.is_same(contribution)
            )
            self.mean.note_changes(self._sent.keys(), changed)
            self._sent_gradients = []
        for bucket in reversed(range(len(self._shards))):
            if bucket in changed or bucket not in self._sent:
                self.send_bucket(bucket, contribution, may_change=False)
        if self._waits_for_device:
            self.drain_device()
        # A bucket that overflowed during the backward pass may have been sent again since.
        overflows = self._overflows and _Stage.OVERFLOWN in (s.stage for s in self._sent.values())
        missing = [index for index, p in enumerate(self.mean.params) if p.grad is None]
        info = frame.header.gradient
        if info.layout == self._layout and not (overflows or missing or changed):
            return frame
        return frame.with_info(
            info._replace(
                layout=self._layout, overflows=overflows, missing=missing, changed=changed
            )
        )

    def _gradient_versions(self, bucket: int) -> object:
        return self.mean, self.mean.versions(bucket)

    def _blocks(self, bucket: int) -> int:
        return self.mean.codecs(self._bits)[bucket].blocks

    def _scatter(self, bucket: int, sent: _SentBucket) -> None:
        """Sends a bucket's shards to their owners; without owners, its whole body to all members.

        If the body has not reached the host yet, nothing is sent, and `advance` tries again. A body
        that overflows is never sent. A member without a share sends messages without a body.
        """
        body = None
        if sent.body is not None:
            self._staged_bytes -= sent.body.pinned_bytes
            body = sent.body.on_host(has_room=self._staged_bytes < MAX_STAGED)
            self._staged_bytes += sent.body.pinned_bytes
            if body is None:
                self._waits_for_device = True
                return
            if body.has_overflow():
                self._overflows = True
                sent.stage = _Stage.OVERFLOWN
                return
        shards = self._shards[bucket]
        if not shards:
            data = b"" if body is None else body.packed()
            self._mail.send(Kind.SUM, self._layout, sent.number, data, self._members)
            sent.stage = _Stage.GATHERING
            return
        tail = bytes([sent.contribution.coverage])
        for owner, blocks in shards.items():
            data = tail if body is None or owner == self._machine else body.packed(blocks, tail)
            self._mail.send(Kind.SHARD, self._layout, sent.number, data, [owner])
        sent.stage = _Stage.SCATTERING if self._machine in shards else _Stage.GATHERING

    def _receive_shards(self, bucket: int, sent: _SentBucket) -> Set[int]:
        received = self._mail.received(Kind.SHARD, self._layout, sent.number)
        if missing := self._everyone - received.keys():
            return missing
        sent.shard_sum, body = self._sum(bucket, sent, received)
        sent.aliases = ()
        self._send_sum(sent, body)
        return missing

    def _receive_swapped(self, bucket: int, sent: _SentBucket) -> Set[int]:
        received = self._mail.received(Kind.SUM, self._layout, sent.number)
        if missing := self._everyone - received.keys():
            return missing
        blocks = self._blocks(bucket)
        for machine, data in received.items():
            if machine != self._machine and data:
                body = sent.swapped[machine] = Body.unpacked(data, blocks, self._code_bits)
                self._upload(body)
        if sent.body is not None:
            sent.swapped[self._machine] = sent.body
        sent.stage = _Stage.COMPLETE
        return missing

    def _upload(self, body: Body) -> None:
        if body.data.size <= self._upload_room:
            self._upload_room -= body.data.size
            self.mean.upload(body)

    def _decode_early(self) -> None:
        """Decodes the factors that have been swapped, instead of idling until the rest arrives."""
        codecs = self.mean.codecs(self._bits)
        for bucket, sent in self._sent.items():
            codec = codecs[bucket]
            if sent.swapped and isinstance(codec, LowRankCodec):
                self._decoder = self._decoder or self._new_decoder()
                self._decoder.decode(sent.number, codec, sent.swapped)

    def _new_decoder(self) -> EarlyDecoder:
        return EarlyDecoder(len(self._members) * sum(self.mean.entries))

    def _send_sum(self, sent: _SentBucket, body: Body | None) -> None:
        if body is None:
            self._waits_for_device = True
            sent.stage = _Stage.SUMMING
            return
        data = b"" if body.has_overflow() else body.packed()  # An empty SUM reports the overflow.
        self._mail.send(Kind.SUM, self._layout, sent.number, data, self._members)
        sent.shard_sum = None
        sent.stage = _Stage.GATHERING

    def _receive_sums(self, bucket: int, sent: _SentBucket) -> Set[int]:
        shards = self._shards[bucket]
        sums = self._mail.received(Kind.SUM, self._layout, sent.number)
        if missing := shards.keys() - sums.keys():
            return missing
        sent.total = Body.empty(self._blocks(bucket), self._code_bits)
        for owner, blocks in shards.items():
            if sums[owner]:
                sent.total.unpack(blocks, sums[owner])
            else:
                sent.total.clear(blocks)
        sent.total.check()
        self._upload(sent.total)
        sent.stage = _Stage.COMPLETE
        return missing

    def _sum(
        self, bucket: int, sent: _SentBucket, received: Mapping[int, Bytes]
    ) -> tuple[DeviceBody, Body | None]:
        """Sums this member's shard. Each message is a body, if any, and one byte of `Coverage`."""
        blocks = self._shards[bucket][self._machine]
        for data in received.values():
            if not data or data[-1] > Coverage.WHOLE or (len(data) > 1 and not data[-1]):
                raise FrameError("a gradient's body is damaged: its last byte is invalid")
        highest = max(Coverage.PART, *(data[-1] for data in received.values()))
        counted = [m for m in self._members if received[m][-1] == highest]
        remote_shards = (received[m][:-1] for m in counted if m != self._machine)
        sent.addends = [Body.unpacked(data, len(blocks), self._code_bits) for data in remote_shards]
        weight = sent.contribution.factor if self._machine in counted else 0.0
        return self.mean.sum_shard(bucket, blocks, sent.addends, self._bits, weight, sent.aliases)

    def _apply(self, frames: Frames, loss_scale: float) -> Frames:
        counted = frames.counted
        counts = self._machine in counted
        if not counted:
            self.mean.begin_writing({*frames.missing()}, counts)
            return frames
        if (owner := self._overflown_owner()) is not None:
            self.mean.skip()
            info = frames.infos[owner]._replace(overflows=True)
            return Frames({**frames, owner: frames[owner].with_info(info)})
        divisor = sum([frames.infos[machine].divisor for machine in counted])
        scaling = MeanScaling(in_float32(1 / divisor), loss_scale)
        swapped = {
            bucket: self._counted_bodies(sent, counted)
            for bucket, sent in self._sent.items()
            if sent.total is None
        }
        self.mean.begin_writing({*frames.missing()}, counts)
        with self.mean.watching_spikes():
            for bucket, sent in self._sent.items():
                weight = sent.contribution.factor
                if sent.total is None:
                    decoded = self._decoder.bodies_of(sent.number, counted) if self._decoder else ()
                    self.mean.apply(bucket, swapped[bucket], self._bits, weight, scaling, decoded)
                    continue
                self.mean.apply_sum(
                    bucket,
                    sent.total,
                    self._bits,
                    weight=weight if counts else 0.0,
                    body=sent.body if counts else None,
                    owned=self._shards[bucket].get(self._machine, range(0)),
                    addends=sent.addends,
                    scaling=scaling,
                )
        return frames

    def _overflown_owner(self) -> int | None:
        """Returns the first owner whose sum has overflowed, if any."""
        for bucket, shards in enumerate(self._shards):
            for owner in shards:
                if not self._mail.received(Kind.SUM, self._layout, self._sent[bucket].number)[
                    owner
                ]:
                    return owner
        return None

    def _counted_bodies(self, sent: _SentBucket, counted: Sequence[int]) -> list[Body | DeviceBody]:
        try:
            return [sent.swapped[machine] for machine in counted]
        except KeyError:
            raise FrameError("a gradient's body is damaged: it has no bytes") from None
