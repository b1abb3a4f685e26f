"""Builds a hub's replies, which bring a worker's model up to date in as few bytes as possible."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf
from weakref import ref

from isal.isal_zlib import crc32, crc32_combine
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.exchange.hub import (
    HEAD,
    HUB,
    PIECE,
    Exact,
    Form,
    Head,
    Hub,
    PerWorker,
    Stream,
    encode_values,
    is_plain,
    largest,
    reply_key,
    stream_key,
)
from thinwire.algorithm.serialization.body import pack
from thinwire.algorithm.serialization.frame import Address, Kind, checked_head, seal, seal_pooled
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.hub.state import HubState, MagnitudeBound, Member, Stretch
from thinwire.kernels import MarkedVector

CLOSE = 16
"""A whole-model frame is reused while it is at least this many times as long as later updates."""


class ReplyBuilder:
    """Builds a hub's ANCHOR frames, which are its replies to workers.

    Args:
        run: the run's fingerprint.
        exchange: the hub's rules for applying updates and replying.
        spans: the layout of the model's tensors.
        seed: the run's seed.
    """

    def __init__(self, run: int, exchange: Hub, spans: Spans, seed: int) -> None:
        downlink = exchange.downlink
        self._run, self._exact = run, isinstance(downlink, Exact)
        self._worker_models: WorkerModels | None = None
        if isinstance(downlink, PerWorker):
            self._worker_models = WorkerModels(downlink, spans, seed)
        self._repeats = isinstance(downlink, Stream) or (self._exact and is_plain(exchange.outer))
        self._known: tuple[tuple[int, int, bool], bytes, Stretch] | None = None
        self._last_whole: tuple[int, Callable[[], memoryview | None]] = 0, lambda: None

    def whole(self, s: HubState, member: Member) -> tuple[Bytes, int]:
        """Returns a frame with the whole model that workers receive.

        Workers that join close together share a frame; their next reply adds the missing updates.

        Returns:
            The frame, and how many updates were applied to the model in it.
        """
        if self._worker_models is not None:
            self._worker_models.hold(member.number, s.version, s.anchor)
        elif (frame := self._last_whole[1]()) is not None:
            version, missed = self._last_whole[0], s.ring.bytes_since(self._last_whole[0])
            known = version == s.version or s.ring.stamp(version) is not None
            if known and missed is not None and CLOSE * missed <= len(frame):
                return frame, s.stamp_of(member, version)
        made = self._laid_out(s, 0, Head(s.version, s.version, True, Form.WHOLE))
        if isinstance(made, memoryview):
            self._last_whole = s.version, ref(made)
        return made, s.stamp

    @property
    def room(self) -> float:
        """The number of per-worker residuals that fit in memory; infinite if none are kept."""
        return inf if self._worker_models is None else self._worker_models.room

    def forget(self, number: int) -> None:
        """Drops the hub's copy of a worker's model, if any, so that it gets a whole model next."""
        if self._worker_models is not None:
            self._worker_models.forget(number)

    def back(self, number: int) -> None:
        """Records that a worker has reconnected with its own copy of the model."""
        if self._worker_models is not None:
            self._worker_models.back(number)

    def reply(self, s: HubState, member: Member, sequence: int, base: int) -> tuple[Bytes, ...]:
        """Returns the frame for a worker that holds version `base`, in parts.

        Args:
            s: the hub's state.
            member: the worker.
            sequence: the sequence number of the update that this reply answers.
            base: the model version that the worker holds, which the hub must have reached.
        """
        asked = base, s.version, member.taken
        if self._worker_models is not None:
            return (self._made_up(s, member.number, sequence, Head(*asked, Form.RESIDUAL)),)
        if self._known is not None and self._known[0] == asked:
            return self._repeated(sequence, *self._known[1:])
        stretch = s.ring.since(base, 4 * s.anchor.numel()) if self._repeats else None
        if stretch is None or not self._is_short(s, stretch.size):
            values = _values(s, Head(*asked, Form.WHOLE))
            if stretch is None or len(values) < HEAD + stretch.size:
                return (seal(Kind.ANCHOR, Address(self._run, sequence, HUB), values),)
        start = Head(*asked, Form.UPDATES if self._exact else Form.STREAM).pack()
        self._known = asked, start, stretch
        return self._repeated(sequence, start, stretch)

    def _laid_out(self, s: HubState, sequence: int, head: Head) -> Bytes:
        # Copied, since the model changes before the frame is sent.
        at = Address(self._run, sequence, HUB)
        return seal_pooled(Kind.ANCHOR, at, head.pack(), host.bytes_of(s.anchor))

    def _made_up(self, s: HubState, number: int, sequence: int, head: Head) -> Bytes:
        assert self._worker_models is not None
        at, given = Address(self._run, sequence, HUB), (head.since, head.version, s.anchor)
        body = self._worker_models.make_up(number, sequence, *given)
        if body is not None:
            return seal(Kind.ANCHOR, at, head.pack(), body)
        self._worker_models.hold(number, s.version, s.anchor)
        return self._laid_out(s, sequence, replace(head, form=Form.WHOLE))

    def repeats(self, s: HubState, base: int, more: int) -> bool:
        """Whether the reply from version `base` would replay updates, given `more` extra bytes."""
        known = s.ring.bytes_since(base) if self._repeats else None
        if known is None or known + more > s.ring.bound:
            return False
        return self._is_short(s, known + more)

    def _is_short(self, s: HubState, size: int) -> bool:
        # A few updates take fewer bytes than the elements that they change, but many may not.
        return not self._exact or 8 * (HEAD + size) < 4 * s.anchor.numel()

    def _repeated(self, sequence: int, start: bytes, stretch: Stretch) -> tuple[bytes, ...]:
        n = len(start) + stretch.size
        head = checked_head(Kind.ANCHOR, self._run, sequence, HUB, 0, n)
        check = crc32_combine(crc32(start, crc32(head)), stretch.check, stretch.size)
        return head + check.to_bytes(4, "little") + start, *stretch.entries


def _values(s: HubState, head: Head) -> bytes:
    if s.touched is None:
        return head.pack() + host.bytes_of(s.anchor)
    touched = (s.touched > head.since).nonzero().view(-1)
    return encode_values(s.anchor, touched, head)


class WorkerModels:
    """Tracks each worker's model y. If x is the hub's model, the worker still lacks x - y.

    These vectors are not part of the hub's state. A worker without one receives the whole model, so
    it is safe to lose them to a crash or to the memory limit. A worker keeps its vector until it
    leaves. With LRU eviction, workers that take turns would all lose their vectors before their
    next reply.

    Args:
        downlink: the compressor and the memory limit for replies.
        spans: the layout of the model's tensors.
        seed: the run's seed.
    """

    def __init__(self, downlink: PerWorker, spans: Spans, seed: int) -> None:
        self._C, self._spans, self._seed = downlink.compressor, spans, seed
        self.room = downlink.memory // (4 * spans.d)
        self._held: dict[int, tuple[int, Tensor]] = {}
        self._unconfirmed: set[int] = set()

    def hold(self, number: int, version: int, x: Tensor) -> None:
        """Records that a worker receives the whole model x at the given version."""
        if number in self._held:
            self._held[number] = version, self._held[number][1].copy_(x)
        elif len(self._held) < self.room:
            self._held[number] = version, x.clone()
        else:
            return
        self._unconfirmed.add(number)

    def forget(self, number: int) -> None:
        """Drops a worker's vector, which frees its memory."""
        self._held.pop(number, None)
        self._unconfirmed.discard(number)

    def back(self, number: int) -> None:
        """Records that a worker has reconnected with its own copy of the model.

        If the worker has sent nothing since it received the whole model, this may be a different
        process with the same name and a different model, so its vector is dropped.
        """
        if number in self._unconfirmed:
            self.forget(number)

    def make_up(
        self, number: int, sequence: int, base: int, version: int, x: Tensor
    ) -> bytes | None:
        """Returns C(x - y) and adds it to y; None if the worker has to receive all of x.

        Args:
            number: the worker's number.
            sequence: the sequence number of the update that this reply answers.
            base: the model version that the worker holds.
            version: the version of x.
            x: the hub's model, (d,) float32.
        """
        held = self._held.get(number)
        if held is None or held[0] != base:
            return None
        C, y = self._C, held[1]
        payload = C.compress(x - y, reply_key(self._seed, sequence, number), self._spans)
        body = pack(payload, C)
        if len(body) >= 4 * len(x):
            return None
        C.accumulate(y, payload)
        if kernels.active().first_nonfinite(y, self._spans.starts) >= 0:
            return None
        self._held[number] = version, y
        self._unconfirmed.discard(number)
        return body


class SharedDownlink:
    """Compresses the hub's unsent model changes into one stream of frames for all workers.

    Args:
        exchange: the hub's rules, whose downlink must be a `Stream`.
        spans: the layout of the model's tensors.
        seed: the run's seed.
        residual: the changes that have not been sent yet, (d,) float32; modified in place.
        by_entries: whether updates list the indices that they change, which are then marked.
        reach: the magnitude bounds of the hub's vectors, which these frames also raise.
    """

    def __init__(
        self,
        exchange: Hub,
        spans: Spans,
        seed: int,
        residual: Tensor,
        by_entries: bool,
        reach: MagnitudeBound,
    ) -> None:
        stream, stale = exchange.downlink, exchange.staleness
        assert isinstance(stream, Stream)
        self._C, self._spans, self._seed, self._x = stream.compressor, spans, seed, residual
        self._every, self._most, self._bound = stream.every, inf, reach
        if stale.policy == "refuse" and stale.most is not None:
            # Unsent updates count as missed even for a worker at the newest version. If there were
            # more of them than a worker may miss, all updates would be refused forever.
            self._most = stale.most + 1
        self.residual: Tensor | MarkedVector = residual
        if by_entries and self._C.sparsifier.by_marks:
            self.residual = MarkedVector.over(residual, self._C.layout(spans).groups)

    def forget(self) -> None:
        """Records that any element of `residual` may have changed."""
        if isinstance(self.residual, MarkedVector):
            self.residual.forget()

    def is_due(self, unsent: int, live: int) -> bool:
        """Whether a frame is due, given the numbers of unsent updates and of live workers."""
        return unsent >= min(self._every or live, self._most)

    def left(self, unsent: int, live: int) -> int:
        """Returns the number of updates until the next frame is due, at least 1."""
        return int(max(1, min(self._every or live, self._most) - unsent))

    def push_frame(self, s: HubState) -> None:
        """Builds the frame for the next version, and moves C(residual) to the workers' model.

        No frame is built if it would make that model infinite.
        """
        C, key = self._C, stream_key(self._seed, s.version)
        payload = C.payload_of(C.keep(self.residual, key, self._spans))
        sent = C.values(payload)
        if not self._bound.admit_frame(largest(sent)):
            return
        body = pack(payload, C)
        for vector, weight in ((s.anchor, 1.0), (self._x, -1.0)):
            kernels.active().add_entries(vector, kernels.Entries(sent, payload.index), weight)
        s.version, s.unsent = s.version + 1, 0
        s.ring.push(s.applied, PIECE.pack(len(body)) + body)
