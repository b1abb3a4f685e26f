"""Frames over Gloo, beside a `torch.distributed` process group; sums over the group's own backend.

Gloo sends a message only after its receiver has asked for it. A wait that times out closes every
connection of the group for good, so one cannot give up a single frame and keep the group. Waiting
twice for one receive hangs.

A sender without a limit fills the queues before a slow link until they drop packets, and then
nothing moves for a second or more. So a frame goes in several messages, each is sent when the
receiver asks for it, and the receiver asks for one window of them at a time.

On a high-latency link each further request costs a round trip, and waits behind the frames that go
the other way. There a receiver asks for a whole frame before it knows its length, the window covers
several round trips, and messages take turns on several connections (see `lanes`).
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import timedelta
from threading import get_ident
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.private_apis.torch import is_known
from thinwire.base.traffic import Throttle
from thinwire.base.units import LINE
from thinwire.errors import ALL, ConfigError, FrameError, PeerLost, RoundTimeout, TransportError
from thinwire.transport.ranks.base import CommStep, Recv, Send
from thinwire.transport.ranks.groups import group_of, nccl_beside, own_group
from thinwire.transport.ranks.lanes import Lanes, or_peer_lost
from thinwire.transport.ranks.lines import LINES
from thinwire.transport.ranks.places import nothing_wrong
from thinwire.transport.ranks.waits import Kind, Progress

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


@dataclass(frozen=True)
class Cutting:
    """Cuts frames into messages, given a frame's maximum size; both sides know this rule.

    Args:
        first: bytes of the first message, which holds the frame's length.
        each: bytes of each later message.
        unread: how many messages of a frame a receiver may ask for before it has read the first. A
            shorter frame gets empty messages up to that number, or up to what `max_bytes` needs.

    Example:
        >>> cutting = Cutting(first=4, each=10, unread=3)
        >>> [(cut.start, cut.stop) for cut in cutting.cuts(25, max_bytes=100)]
        [(0, 4), (4, 14), (14, 24), (24, 25)]
        >>> [(cut.start, cut.stop) for cut in cutting.cuts(3, max_bytes=100)]
        [(0, 3), (3, 3), (3, 3)]
    """

    first: int
    each: int
    unread: int

    def count(self, n: int, max_bytes: int) -> int:
        """Returns the number of messages for a frame of n bytes, of at most `max_bytes`."""
        return max(self._count(n), min(self.unread, self._count(max_bytes)))

    def cuts(self, n: int, max_bytes: int) -> Iterator[slice]:
        """Yields the bytes of each message for a frame of n bytes, of at most `max_bytes`."""
        return (self.cut(number, n) for number in range(self.count(n, max_bytes)))

    def cut(self, number: int, n: int) -> slice:
        """Returns the bytes in message `number` of a frame of n bytes."""
        low = self.first + (number - 1) * self.each if number else 0
        high = self.first + number * self.each
        return slice(min(low, n), min(high, n))

    def _count(self, n: int) -> int:
        return 1 + max(0, -(-(n - self.first) // self.each))


# Measured with four hosts at 100 Mbit/s: the link is idle for longer with windows of 0.75 MiB or
# less and of 4 MiB or more, and with messages of 1 MiB or of 64 KiB instead of 256.
LEAST = 1 << 20
"""The smallest window, in bytes."""
SPAN = 0.08
"""A window holds the bytes received in this many seconds; a high-latency link adds `TRIPS` round
trips."""
TRIPS = 8
FAST = 125e6
"""The bytes per second assumed for a high-latency link until they are measured: 1 Gbit/s."""


class Window:
    """How many bytes to ask for at a time: as many as arrive in `SPAN` seconds and `TRIPS` trips.

    Args:
        clock: returns the current time in seconds.
        trip: the round-trip time in seconds if the link is high-latency, else 0.

    Attributes:
        bytes: the window's size.
        rate: bytes per second at which long frames arrived lately; at least `LEAST` in a `SPAN`.
        asked: bytes that were asked for and have not arrived yet.
    """

    def __init__(self, clock: Callable[[], float], trip: float = 0.0) -> None:
        self.bytes, self.asked = max(LEAST, int(FAST * TRIPS * trip)), 0
        self.rate, self._span = LEAST / SPAN, SPAN + TRIPS * trip
        self._clock, self._came, self._since = clock, 0, 0.0

    @property
    def open(self) -> bool:
        """Whether to ask for more; a message larger than the window is asked for alone."""
        return self.asked < self.bytes

    def ask(self, n: int) -> None:
        """Counts n bytes as asked for."""
        if not self.asked:
            self._came, self._since = 0, self._clock()
        self.asked += n

    def came(self, n: int, empty: int = 0) -> None:
        """Counts n requested bytes as arrived; `empty` of them lay beyond the frame's end."""
        self.asked -= n
        self._came += n - empty
        # Over a short time, bytes that had arrived before they were counted would make the link
        # seem fast.
        if self._came >= 4 * self.bytes:
            now = self._clock()
            rate = self._came / max(now - self._since, 1e-6)
            self.bytes, self.rate = max(LEAST, int(rate * self._span)), max(LEAST / SPAN, rate)
            self._came, self._since = 0, now


class _Shown:
    """Exposes read-only bytes to torch, which accepts only writable memory; a sender only reads."""

    def __init__(self, data: Bytes) -> None:
        self._array = np.frombuffer(data, np.uint8)
        at = self._array.ctypes.data
        self.__array_interface__ = {**self._array.__array_interface__, "data": (at, False)}


def shown(data: Bytes) -> Tensor:
    """Returns the bytes as (n,) uint8 without a copy; do not write to it."""
    return torch.from_numpy(np.asarray(_Shown(data)))


MESSAGE = Cutting(first=1 << 18, each=1 << 18, unread=4)
"""Gloo aborts the process that receives more than it asked for, and does not report when it got
less. A rank that is in another round, or sends another kind of frame, may exceed `max_bytes`. So a
receiver always offers room for a whole message, and then refuses such a frame by its header."""

LOOSE = 1 << 26
"""On a high-latency link, a frame whose `max_bytes` is below this is requested whole, and padded
with empty messages. A larger bound belongs to a hello, which is short, or to a frame that takes
many round trips."""

HELD_BACK = 3
"""How many of the next frames to ask for even if the window is full, if their senders are
throttled. On a connection that is busy in the other direction a request waits behind the data
there, and the link would be idle."""


@dataclass(eq=False)
class _Coming:
    """A frame that is being received.

    Args:
        take: the request for the frame.
        room: the buffer for the frame's bytes, in whole messages.
        n: the frame's length, once known.
        asked: the number of messages asked for.
        on_way: the work, number and expected bytes of each message that has not arrived.
        whole: whether all the frame's messages have been asked for.
        passed: the number of messages passed on to another rank.
    """

    take: Recv
    room: Tensor
    n: int | None = None
    asked: int = 0
    whole: bool = False
    passed: int = 0
    on_way: deque[tuple[Any, int, int]] = field(default_factory=deque)


_SHARED: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""The number of transports made over each group that torch does not know."""


NCCL_PATIENCE = timedelta(minutes=9)
"""The timeout of a sum by NCCL: by default torch ends the process after ten minutes."""


class DistributedTransport:
    """Moves frames between the ranks of a process group, while the round continues.

    It makes a separate group for them (see `own_group`), so all ranks must create it, in the same
    order if there are several transports. A group that torch does not know has no store with which
    to make another. It is then used itself: there frames differ by their tags, but sums only by
    their order.

    Args:
        group: the process group, known to torch or not, or a mesh of one dimension; None for the
            default one. With an NCCL group, frames go over Gloo, and sums over NCCL.
        header: the number of bytes that start every frame.
        length: returns a whole frame's length, given those bytes; raises FrameError on others.
        hard: seconds after which a wait ends with a RoundTimeout; None for the group's timeout.
        alone: whether nobody else uses the group, so that no separate one is needed.
        look: called while waiting for others; raises an error if they will never come.
        throttle: the rate limiter on which sends wait, if the user has capped the link.

    Attributes:
        waited: the seconds for which this rank has waited so far, by the rank that it waited for.
        awaited: the rank that this one waits for, -1 for all others, or None.

    Raises:
        ConfigError: there is no process group, or this rank is not in it.
        TransportError: not all ranks come.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | DeviceMesh | None,
        header: int,
        length: Callable[[Bytes], int],
        hard: float | None = None,
        alone: bool = False,
        look: Callable[[], None] = nothing_wrong,
        throttle: Throttle | None = None,
    ) -> None:
        given: Any = dist.group.WORLD if group is None else group_of(group)
        if given is None:
            raise ConfigError("there is no process group; call dist.init_process_group first")
        if given is dist.GroupMember.NON_GROUP_MEMBER:
            raise ConfigError("this rank is not in that process group; make LocalSGD on its ranks")
        self.group: dist.ProcessGroup = given
        self.rank, self.size = self.group.rank(), self.group.size()
        self._header, self._length = header, length
        self._throttle = throttle or Throttle()
        self._nccl = _is_nccl(given)
        self._device = torch.device("cuda", torch.cuda.current_device()) if self._nccl else host.CPU
        self.waited: dict[int, float] = {}
        self.awaited: int | None = None
        self._hard = None if hard is None else timedelta(seconds=hard)
        self._lanes, self._tag = Lanes([given]), 0
        self._progress = Progress("", "", self.rank, [])
        # A group that is used alone is new, and whoever made it expects errors only from its steps.
        self._unmeasured = alone and self.size > 1
        if self.size > 1 and is_known(given) and not alone:
            self._progress = own_group(given, self._hard, look)
            self._lanes = self._progress.lanes or self._lanes
        elif not alone:
            self._tag = _SHARED[given] = _SHARED.get(given, -1) + 1
        self._wires, self._window = self._lanes.groups[0], self._new_window()
        # Both ends count the messages between them, and so know each one's lane.
        self._sent: Counter[int] = Counter()
        self._asked: Counter[int] = Counter()
        self._own: deque[Bytes] = deque()
        self._leaving: deque[tuple[Any, Tensor, int, int]] = deque()
        # Sends to ranks that have stopped: kept, since the backend may still read their memory.
        self._undelivered: list[tuple[Any, Tensor, int, int]] = []
        self._coming: defaultdict[int, deque[_Coming]] = defaultdict(deque)
        self._passed: Counter[int] = Counter()

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Starts all sends, waits for all receives, and returns the frames in order of `recvs`."""
        self._progress.thread = get_ident()
        try:
            if self._unmeasured:
                self._unmeasured = False
                self._lanes.measure(range(self.size))
                self._window = self._new_window()
            return self._turn(step)
        except TransportError:
            self._own.clear()
            self._coming.clear()
            self._passed.clear()
            self._window = self._new_window()
            raise

    def _new_window(self) -> Window:
        return Window(time.monotonic, self._lanes.trip if self.far else 0.0)

    def _turn(self, step: CommStep) -> list[Bytes]:
        if step.departed:
            self._undelivered += [sent for sent in self._leaving if sent[2] in step.departed]
            self._leaving = deque(sent for sent in self._leaving if sent[2] not in step.departed)
        recvs = [t for t in step.recvs if t.source != self.rank]
        ahead = deque([*recvs, *(t for t in step.upcoming if t.source != self.rank)])
        # Ask before sending: on a slow link a request would wait behind the frame.
        self._ask(ahead)
        if step.flush:
            self.flush()
        for post in step.sends:
            if post.to != self.rank:
                self._throttle.wait(len(post.frame))
            self._post(post)
        arrived: deque[Bytes] = deque()
        for take in recvs:
            arrived.append(self._frame(take, ahead))
            ahead.popleft()
        self._ask(ahead)
        return [
            self._own.popleft() if t.source == self.rank else arrived.popleft() for t in step.recvs
        ]

    @property
    def rate(self) -> float:
        """Bytes per second at which long frames arrived lately; at least what a window holds."""
        return self._window.rate

    @property
    def far(self) -> bool:
        """Whether the link between some two ranks is high-latency; all ranks agree on that."""
        return self._lanes.far

    def flush(self, patience: float | None = None) -> None:
        """Waits until all frames have been sent. Steps do not, since Gloo sends only on request.

        Ranks that waited in each step for their oldest sends would wait for each other in a circle.
        """
        self._progress.thread = get_ident()
        until = None if patience is None else time.monotonic() + patience
        while self._leaving:
            work, _, to, number = self._leaving.popleft()
            left = None if until is None else timedelta(seconds=max(0.01, until - time.monotonic()))
            self._wait(work, "asked", to, number, left)

    def abort(self) -> None:
        """Ends the waits of another thread in this transport, by closing this run's connections."""
        self._progress.end()

    def work_on(self, device: torch.device) -> None:
        """Makes NCCL sum on the model's device, whatever device is the current one."""
        if self._nccl and device.type == "cuda":
            self._device = device

    def reduce(self, vector: Tensor) -> Tensor:
        """Returns the sum over all ranks, in the backend's own order, written into the vector."""
        # Gloo sums on the host, NCCL on the device: the vector moves to where the backend works.
        return self._all_reduce(vector.to(self._device), dist.ReduceOp.SUM).to(vector.device)

    def greatest(self, number: float) -> float:
        """Returns the largest of all ranks' numbers, once all ranks have called this."""
        each = torch.tensor([number], dtype=torch.float64, device=self._device)
        return float(self._all_reduce(each, dist.ReduceOp.MAX))

    def _all_reduce(self, vector: Tensor, op: Any) -> Tensor:
        self._progress.thread = get_ident()
        self._progress.joined += 1
        number, group, options = self._progress.joined, self._wires, dist.AllreduceOptions()
        options.reduceOp = op
        if self._nccl and self.size > 1:
            # All runs share one NCCL group, since each takes memory on the device. They enter it in
            # the same order, since all ranks are here. This wait can be ended, one in NCCL cannot.
            check_in = self._tried(ALL, self._wires.barrier)
            self._wait(check_in, "joined", ALL, number)
            group = nccl_beside(self.group, self._progress.run)
        # Without a timeout NCCL's wait only orders the device's work. If a rank is missing, torch
        # then ends this process, and no error tells why.
        most = (self._hard or NCCL_PATIENCE) if self._nccl else None
        summed = self._tried(ALL, group.allreduce, [vector], options)
        self._wait(summed, "joined", ALL, number, most)
        return vector

    def _post(self, post: Send) -> None:
        if post.to == self.rank:
            self._own.append(post.frame)
            return
        if post.forwarded and self._passed[post.to]:
            self._passed[post.to] -= 1
            return
        n = len(post.frame)
        if n > post.max_bytes:
            # Gloo would abort the receiving process.
            raise FrameError(
                f"frame to rank {post.to} has {n} bytes, above its bound {post.max_bytes}"
            )
        frame = shown(post.frame)
        for cut in self._cutting(post.max_bytes).cuts(n, post.max_bytes):
            self._send(_piece(frame, cut), post.to)
        self._progress.posted[post.to] += 1

    def _send(self, message: Tensor, to: int) -> None:
        work = self._tried(to, self._lane(self._sent, to).send, [message], to, self._tag)
        self._leaving.append((work, message, to, self._progress.posted[to] + 1))

    def _lane(self, messages: Counter[int], rank: int) -> Any:
        """Counts a message to or from a rank, and returns the group that carries it."""
        messages[rank] += 1
        return self._lanes.groups[messages[rank] % len(self._lanes.groups)]

    def _cutting(self, max_bytes: int) -> Cutting:
        whole = self.far and max_bytes < LOOSE
        return replace(MESSAGE, unread=LOOSE // MESSAGE.each) if whole else MESSAGE

    def _ask(self, ahead: Iterable[Recv]) -> None:
        """Asks for the next frames, in this order, as long as the window is open.

        It always asks for a part of the first, and for all of the first few from throttled senders.
        """
        # One sender's messages arrive in order: all of one frame, and then the next.
        after: dict[int, int] = {}
        for place, take in enumerate(ahead):
            early = take.throttled and place < HELD_BACK
            if after and not (early or self._window.open):
                break
            number, upcoming = after.get(take.source, 0), self._coming[take.source]
            if number < 0:
                continue
            if number == len(upcoming):
                upcoming.append(_Coming(take, self._room(take.max_bytes)))
                self._progress.asked[take.source] += 1
            frame = upcoming[number]
            if not frame.whole:
                self._ask_for(frame, not after, early)
            after[take.source] = number + 1 if frame.whole else -1

    def _ask_for(self, frame: _Coming, awaited: bool, early: bool) -> None:
        """Asks for a frame's messages: at least one if it is awaited, all that it can if early."""
        max_bytes = frame.take.max_bytes
        n = self._header if frame.n is None else frame.n
        count = self._cutting(max_bytes).count
        most, all = count(n, max_bytes), count(frame.n or max_bytes, max_bytes)
        while frame.asked < most and (early or self._window.open or (awaited and not frame.on_way)):
            cut = MESSAGE.cut(frame.asked, max_bytes if frame.n is None else n)
            offered = _piece(frame.room, MESSAGE.cut(frame.asked, len(frame.room)))
            source, expected = frame.take.source, cut.stop - cut.start
            lane = self._lane(self._asked, source)
            work = self._tried(source, lane.recv, [offered], source, self._tag)
            frame.on_way.append((work, frame.asked, expected))
            frame.asked += 1
            self._window.ask(expected)
        frame.whole = frame.asked == all

    def _room(self, max_bytes: int) -> Tensor:
        n = MESSAGE.first + (MESSAGE.count(max_bytes, max_bytes) - 1) * MESSAGE.each
        # The body starts on a cache line, so that its values can be read in place.
        room = host.empty(n + LINE, torch.uint8)
        before = -(room.data_ptr() + self._header) % LINE
        return room[before : before + n]

    def _frame(self, take: Recv, ahead: Iterable[Recv]) -> Bytes:
        self._ask(ahead)
        upcoming = self._coming[take.source]
        frame, number = upcoming[0], self._progress.asked[take.source] - len(upcoming) + 1
        while frame.on_way:
            # They arrive in order. Waiting for each one would wake this thread as many times.
            some = 1 if frame.n is None else (len(frame.on_way) + 1) // 2
            # A wide window is no proof of a fast link, and the timeout holds for each wait.
            some = min(some, 2) if self.far else some
            came = [frame.on_way.popleft() for _ in range(some)]
            for work, *_ in reversed(came):
                self._wait(work, "posted", take.source, number)
            if frame.n is None:
                frame.n = self._checked(frame)
            for _, message, expected in came:
                cut = MESSAGE.cut(message, frame.n)
                self._window.came(expected, empty=expected - (cut.stop - cut.start))
            if take.forward_to is not None:
                self._pass_on(frame, frame.n, take.forward_to)
            self._ask(ahead)
        upcoming.popleft()
        if take.forward_to is not None:
            self._passed[take.forward_to] += 1
            self._progress.posted[take.forward_to] += 1
        return frame.room[: frame.n].numpy().data

    def _pass_on(self, frame: _Coming, n: int, to: int) -> None:
        """Forwards the part of a frame that has arrived; its final receiver checks the checksum."""
        came = frame.asked - len(frame.on_way)
        for number in range(frame.passed, came):
            self._send(_piece(frame.room, MESSAGE.cut(number, n)), to)
        frame.passed = came

    def _checked(self, frame: _Coming) -> int:
        """Returns the length of a frame of which the first message has arrived."""
        max_bytes, source = frame.take.max_bytes, frame.take.source
        whole = MESSAGE.count(max_bytes, max_bytes) == frame.asked
        try:
            n = self._length(frame.room[: self._header].numpy().data)
        except FrameError as error:
            if whole:
                return max_bytes  # All of it has arrived, and `unseal` will refuse it.
            raise FrameError(f"frame from rank {source}: {error}") from None
        if n > max_bytes and not whole:
            raise FrameError(f"frame from rank {source} announces {n} bytes; at most {max_bytes}")
        return min(n, max_bytes)

    def _wait(
        self, work: Any, kind: Kind, rank: int, number: int, most: timedelta | None = None
    ) -> None:
        """Waits until a rank, or `ALL` others, reach that number in their count of that kind."""
        self.awaited, most = rank, self._hard if most is None else most
        self._progress.wait = (kind, rank, number)
        began = time.monotonic()
        self._tried(rank, work.wait, *(() if most is None else (most,)))
        self.waited[rank] = self.waited.get(rank, 0.0) + time.monotonic() - began
        self.awaited = self._progress.wait = None

    def _tried[R](self, rank: int, call: Callable[..., R], *arguments: Any) -> R:
        try:
            return or_peer_lost(rank, call, *arguments)
        except TransportError as error:
            self._progress.wait = None
            if self._progress.problem:
                raise TransportError(self._progress.problem) from error
            named = self._progress.ranks[rank] if self._progress.ranks and rank != ALL else rank
            if isinstance(error, PeerLost) and named != rank:
                raise PeerLost(
                    rank, f"it is rank {named} of the job. {error.why}"
                ) from error.__cause__
            if not isinstance(error, RoundTimeout):
                raise
            if len(self._lanes.groups) > 1:
                # Gloo has closed one lane; the others may wait in another.
                self._lanes.close()
            if (fault := LINES.fault(self._lanes.peers, named)) is not None:
                raise RoundTimeout(rank, error.why, fault) from error.__cause__
            raise


def _is_nccl(group: dist.ProcessGroup) -> bool:
    return group.name() == "nccl"


def _piece(frame: Tensor, cut: slice) -> Tensor:
    return frame.narrow(0, cut.start, cut.stop - cut.start)
