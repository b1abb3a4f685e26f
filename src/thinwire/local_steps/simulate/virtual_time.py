"""Virtual time: runs all workers in one process, and computes when modelled links deliver frames.

A worker is a program: a generator that yields the communication steps of its rounds, and `Busy`
when it computes. Work that it starts in the background (`Begin`) runs in a separate lane.
The clock is a heap of pending events, so nothing really waits. The frames of one step leave
together when the sender's uplink is free, and share it evenly. One latency later they reach the
receiver's downlink, which takes frames one by one, in the order in which their first bits arrive.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.arguments import in_range, whole
from thinwire.base.host import Bytes
from thinwire.base.link import Link, Port
from thinwire.base.rng import Key
from thinwire.base.schedules import H_at, HSchedule, Timed
from thinwire.base.value import Value
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import (
    AllReduceOp,
    CommResult,
    CommStep,
    GroupOp,
    Send,
    SiteOp,
)
from thinwire.transport.ranks.network import Mail, Network
from thinwire.transport.ranks.run import Observer
from thinwire.transport.ranks.work import Await, Begin, Work, WorkOp

_FULL = float(1 << 32)
_NORMAL = NormalDist()
FACTOR, STRAGGLE, AWAY, AWAY_FOR = range(4)
"""The indices of the random numbers that are drawn per worker and per step."""


COMPUTE, TALK, SEND = "compute", "talk", "send"
GOES_ON, ARRIVES, BESIDE = range(3)
"""A worker's event types: its program resumes, its frame arrives, its background work resumes."""
Span = tuple[float, float]


@dataclass(frozen=True, repr=False)
class Compute(Value):
    """A model of the workers' compute times and delays.

    Args:
        step: seconds per local step of the median worker.
        spread: the variation between workers. All steps of a worker take
            step * exp(spread * normal), where the normal variate is drawn once per worker.
        speeds: the workers' relative speeds by rank, repeated if there are more workers. A worker
            with speed 2 takes half as long.
        straggle: the probability that a step takes `straggle_by` times as long.
        straggle_by: the slowdown factor of a straggling step.
        away: the probability that a worker pauses before a step, and later returns with its state.
        away_for: the mean duration of such a pause in seconds; it is exponentially distributed.
        own: seconds to compress a worker's own message, once per round, before anything is sent.
        decode: seconds to decode and add each received byte, as soon as its frame is received.
        cores: the core count of the machine that all workers share; None if each has its own.
        seed: the seed of all random numbers.

    Example:
        >>> Compute(0.5).seconds(rank=3, step=7)
        0.5
    """

    step: float
    spread: float = 0.0
    straggle: float = 0.0
    straggle_by: float = 5.0
    away: float = 0.0
    away_for: float = 30.0
    own: float = 0.0
    decode: float = 0.0
    cores: int | None = None
    seed: int = 0
    speeds: tuple[float, ...] = (1.0,)

    def __post_init__(self) -> None:
        for name in ("step", "away_for"):
            in_range(self, name, getattr(self, name), 0.0, 1e6)
        for name in ("own", "decode"):
            in_range(self, name, getattr(self, name), 0.0, 1e9)
        in_range(self, "spread", self.spread, 0.0, 3.0)
        for speed in self.speeds:
            in_range(self, "speeds", speed, 1e-3, 1e3)
        in_range(self, "straggle", self.straggle, 0.0, 1.0)
        in_range(self, "straggle_by", self.straggle_by, 1.0, 1e4)
        in_range(self, "away", self.away, 0.0, 1.0)
        if self.cores is not None:
            whole(self, "cores", self.cores, 1, 1 << 16)
            if self.away:
                raise ConfigError(
                    f"Compute: a worker that goes away would keep one of the {self.cores} cores; "
                    "give away or cores, not both"
                )

    @property
    def even(self) -> bool:
        """Whether all steps of a worker take the same time."""
        return not (self.straggle or self.away)

    def factor(self, rank: int) -> float:
        """Returns how long this worker's steps are, relative to those of the median worker."""
        usual = 1.0 / self.speeds[rank % len(self.speeds)]
        if not self.spread:
            return usual
        return usual * math.exp(self.spread * _NORMAL.inv_cdf(self._draw(rank, 0, FACTOR)))

    def seconds(self, rank: int, step: int) -> float:
        """Returns the seconds that a worker's step takes, including any pause before it."""
        took = self.step * self.factor(rank)
        if self.straggle and self._draw(rank, step, STRAGGLE) < self.straggle:
            took *= self.straggle_by
        if self.away and self._draw(rank, step, AWAY) < self.away:
            took -= self.away_for * math.log(self._draw(rank, step, AWAY_FOR))
        return took

    def steps(self, rank: int, first: int, n: int) -> float:
        """Returns the seconds that n steps of a worker take, beginning with step `first`."""
        if self.even:
            return n * self.step * self.factor(rank)
        return sum(self.seconds(rank, step) for step in range(first, first + n))

    def steps_of_round(self, H: HSchedule, round: int, rank: int, first: int) -> int:
        """Returns a worker's number of local steps in a round; with `Timed`, as many as fit.

        Args:
            H: the method's schedule of local steps.
            round: the round's number.
            rank: the worker's rank.
            first: the number of the round's first step.

        Example:
            >>> [Compute(1.0, speeds=(1, 4)).steps_of_round(Timed(10), 0, r, 0) for r in (0, 1)]
            [10, 40]
        """
        if not isinstance(H, Timed):
            return H_at(H, round)
        passed = 0.0
        for n in range(1, H.at_most):
            passed += self.seconds(rank, first + n - 1)
            if H.is_over(passed, n):
                return n
        return H.at_most

    def _draw(self, rank: int, step: int, which: int) -> float:
        # Never 0 or 1, where a logarithm or an inverse would be infinite.
        return (Key(self.seed, step, rank).draw(which).words[0] + 0.5) / _FULL


@dataclass(frozen=True)
class Busy:
    """A request that a worker's program yields in order to spend time computing.

    Args:
        seconds: the compute time on one core.
    """

    seconds: float


type Program[R] = Generator[WorkOp | Busy, CommResult | None, R]
"""A generator that yields one worker's computation and communication for a whole simulation."""


class VirtualTime[R](Network[R]):
    """Runs the programs of all workers in one process, in virtual time.

    The same programs over the same links give the same times, since all random numbers are keyed.

    Args:
        programs: one program per rank.
        links: one link per rank, or a single link that describes all ranks.
        observers: one per rank, such as a `Stats`, which sees the rank's steps; none by default.
        seed: the seed for jitter and loss.
        timeline: records each rank's activity.
        cores: the cores that all ranks share; by default each rank has its own.

    Attributes:
        now: virtual seconds since the start.
        sent: the bytes that each rank sent to other ranks.
        received: the bytes that each rank received from other ranks.
        busy: the seconds that each rank computed, excluding background work.
        frames: the number of frames sent between ranks.
        lost: the number of frames that never arrived.

    Raises:
        ConfigError: there is not one link for each worker.

    Example:
        >>> from thinwire.transport.ranks.base import Recv, sendrecv
        >>> def sender():
        ...     yield Busy(2.0)
        ...     yield from sendrecv((Send(1, bytes(86), 86),))
        >>> def receiver():
        ...     yield from sendrecv(recvs=(Recv(0, 86),))
        >>> clock = VirtualTime([sender(), receiver()], Link(1600.0, 0.5))
        >>> _ = clock.run()
        >>> clock.now, clock.sent
        (3.5, [86, 0])
    """

    def __init__(
        self,
        programs: Sequence[Program[R]],
        links: Link | Sequence[Link],
        observers: Sequence[Observer] | None = None,
        seed: int = 0,
        timeline: Timeline | None = None,
        cores: Cores | None = None,
    ) -> None:
        super().__init__(programs, observers)
        self.N = len(programs)
        self.links = [links] * self.N if isinstance(links, Link) else list(links)
        if len(self.links) != self.N:
            raise ConfigError(f"{len(self.links)} links for {self.N} workers; give one for each")
        self.now = 0.0
        self.sent, self.received, self.busy = [0] * self.N, [0] * self.N, [0.0] * self.N
        self.frames = self.lost = 0
        self._seed, self._timeline = seed, timeline
        self._cores = Cores(None) if cores is None else cores
        self._up = [Port() for _ in range(self.N)]
        self._down = [Port() for _ in range(self.N)]
        # Caches how long a frame of n bytes keeps a link busy, since this is needed very often.
        costs: dict[Link, tuple[dict[int, float], dict[int, float]]] = {}
        self._cost = [costs.setdefault(link, ({}, {})) for link in self.links]
        self._fickle = [bool(k.jitter or k.loss or k.drop) for k in self.links]
        self._flying: list[deque[Flight]] = [deque() for _ in range(self.N)]
        # When the last bit of each frame in `mail` arrives, until a rank asks for that frame.
        self._arrivals: Mail[tuple[int, int], float] = Mail()
        self._ready = [0.0] * self.N
        # Lane r is the program of rank r, and lane N + r is its background work. For each rank,
        # this list holds the lane that made its last request.
        self._lane = list(range(self.N))
        self._works: list[deque[Work[Any]]] = [deque() for _ in range(self.N)]
        self._awaits: list[Await | GroupOp | None] = [None] * self.N
        self._since = [0.0] * self.N
        self._missing: list[dict[int, int]] = [{} for _ in range(self.N)]
        self._in_order: dict[tuple[int, int], float] = {}
        self._summing = 0
        self._sums: dict[int, Tensor] = {}
        self._heap: list[tuple[float, int]] = []

    def deliver(self) -> None:
        """Handles events in the order of their times, until there are none."""
        heap = self._heap
        while heap:
            self.now, event = heap[0]
            rank, what = divmod(event, 3)
            if what == ARRIVES:
                flying = self._flying[rank]
                flight = flying.popleft()
                if flying:
                    heapq.heapreplace(heap, (flying[0].first, event))
                else:
                    heapq.heappop(heap)
                self._arrive(rank, flight)
            else:
                heapq.heappop(heap)
                self._go_on(rank if what == GOES_ON else rank + self.N)

    def resume(self, who: int, answer: CommResult | None) -> None:
        """Resumes the lane that made the last request of rank `who`."""
        self._resume(self._lane[who], answer)

    def _resume(self, lane: int, answer: CommResult | None) -> None:
        """Resumes a lane with its answer, and starts what it yields next."""
        rank, beside = lane % self.N, lane >= self.N
        ask: WorkOp | Busy
        try:
            if beside:
                ask = self._works[rank][0].coroutine.send(answer)  # type: ignore[arg-type]
            else:
                ask = self.coroutines[rank].send(answer)
        except StopIteration as stop:
            if beside:
                self._works[rank][0].end(stop.value)
                self._next(rank)
            else:
                self.results[rank] = stop.value
            return
        except Exception as error:
            if not beside:
                raise
            self._works[rank][0].fail(error)
            self._next(rank)
            return
        if isinstance(ask, Busy):
            if not beside:
                self.busy[rank] += ask.seconds
            done = self._cores.serve(self.now, ask.seconds)
            if self._timeline is not None and not beside:
                self._timeline.note(rank, COMPUTE, done - ask.seconds, done)
            self._at(done, lane)
        elif isinstance(ask, Begin):
            self._works[rank].append(ask.work)
            if len(self._works[rank]) == 1:
                self._resume(rank + self.N, None)
            self._resume(rank, None)
        elif isinstance(ask, Await) and ask.work.is_completed():
            self._resume(rank, None)
        elif isinstance(ask, Await) or (self._works[rank] and not beside):
            # Background work comes first, since the other ranks communicate in this order, too.
            assert not isinstance(ask, SiteOp)
            self._awaits[rank], self._since[rank] = ask, self.now
        else:
            assert not isinstance(ask, SiteOp)
            self._ask(lane, ask)

    def _next(self, rank: int) -> None:
        """Starts a rank's next background work, and resumes its program if that was waiting."""
        self._works[rank].popleft()
        if self._works[rank]:
            self._resume(rank + self.N, None)
        awaits = self._awaits[rank]
        if isinstance(awaits, Await):
            if awaits.work.is_completed():
                self._awaits[rank] = None
                if self._timeline is not None:
                    self._timeline.note(rank, TALK, self._since[rank], self.now)
                self._at(self.now, rank)
        elif awaits is not None and not self._works[rank]:
            self._awaits[rank] = None
            self._ask(rank, awaits)

    def _at(self, when: float, lane: int) -> None:
        """Schedules a lane to resume at time `when`."""
        rank, what = lane % self.N, GOES_ON if lane < self.N else BESIDE
        heapq.heappush(self._heap, (when, 3 * rank + what))

    def _ask(self, lane: int, ask: GroupOp) -> None:
        rank = lane % self.N
        self._lane[rank] = lane
        if lane < self.N:
            self._since[rank] = self.now
        self.request(rank, ask)
        if isinstance(ask, AllReduceOp):
            self._join_sum()
        else:
            self._await(rank, ask)

    def _await(self, rank: int, ask: CommStep) -> None:
        """Schedules a worker to resume when the last frame that it expects has arrived."""
        missing, ready = self._missing[rank], self.now
        for recv in ask.recvs:
            if (recv.source, rank) in self._arrivals:
                ready = max(ready, self._arrivals.take((recv.source, rank)))
            else:
                missing[recv.source] = missing.get(recv.source, 0) + 1
        self._ready[rank] = ready
        if not missing:
            self._at(ready, self._lane[rank])

    def send(self, who: int, sends: Sequence[Send]) -> None:
        """Puts the frames of one step on the rank's uplink."""
        rank = who
        link, costs, sent = self.links[rank], self._cost[rank][0], []
        for post in sends:
            if post.to == rank:
                self.mail.put((rank, rank), post.frame)
                self._arrivals.put((rank, rank), self.now)
                continue
            n, frame, late = len(post.frame), post.frame, 0.0
            seconds = costs.get(n)
            if seconds is None:
                seconds = costs[n] = link.seconds(n)
            self.sent[rank] += n
            self.frames += 1
            if self._fickle[rank]:
                luck = link.luck(n, Key(self._seed, self.frames, rank))
                seconds, late = seconds * (1 + luck.again), luck.late
                if luck.lost:
                    frame, n, late, self.lost = b"", 0, link.patience, self.lost + 1
            sent.append((seconds, late, post.to, n, frame))
        if not sent:
            return
        began, ends = self._up[rank].share(self.now, [seconds for seconds, *_ in sent])
        flying, first = self._flying[rank], began + link.latency
        if not flying:
            heapq.heappush(self._heap, (first, 3 * rank + ARRIVES))
        for (_, late, to, n, frame), left in zip(sent, ends, strict=True):
            flying.append(Flight(first, left + link.latency, late, to, n, frame))
        if self._timeline is not None:
            self._timeline.note(rank, SEND, began, self._up[rank].free)

    def _arrive(self, source: int, flight: Flight) -> None:
        """Passes a frame through the receiver's downlink, once its first bit has arrived."""
        _, there, late, to, n, frame = flight
        if n:
            seconds = self._cost[to][1].get(n)
            if seconds is None:
                seconds = self._cost[to][1][n] = self.links[to].seconds(n, downwards=True)
            there = max(there, self._down[to].serve(self.now, seconds))
            self.received[to] += n
        if self._fickle[source]:
            # Frames from one worker to another stay in order, as with TCP.
            there = max(there + late, self._in_order.get((source, to), 0.0))
            self._in_order[source, to] = there
        self.mail.put((source, to), frame)
        missing = self._missing[to]
        if source not in missing:
            self._arrivals.put((source, to), there)
            return
        self._ready[to] = max(self._ready[to], there)
        if (left := missing.pop(source) - 1) > 0:
            missing[source] = left
        elif not missing:
            self._at(self._ready[to], self._lane[to])

    def _go_on(self, lane: int) -> None:
        """Resumes a lane that has finished computing, or whose frames have all arrived."""
        rank = lane % self.N
        if rank not in self.asks or self._lane[rank] != lane:
            self._resume(lane, None)
            return
        if self._timeline is not None and lane < self.N:
            self._timeline.note(rank, TALK, self._since[rank], self.now)
        summed = self._sums.pop(rank, None)
        self.answer(rank, self.frames_for(rank) if summed is None else summed.clone())

    def _join_sum(self) -> None:
        """Runs an all-reduce once all ranks have joined, timed as a ring over the slowest link."""
        self._summing += 1
        if self._summing < self.N:
            return
        self._summing, total = 0, self.sum(range(self.N))
        n = total.numel() * total.element_size()
        done = self.now + max(link.all_reduce(n, self.N) for link in set(self.links))
        for each in range(self.N):
            self._sums[each] = total
            self._at(done, self._lane[each])


class Flight(NamedTuple):
    """An n-byte frame in flight: its receiver, and the arrival times of its first and last bits."""

    first: float
    last: float
    late: float
    to: int
    n: int
    frame: Bytes


class Cores:
    """The CPU cores that all workers share, which serve work in first-come, first-served order.

    Args:
        n: the number of cores; None if each worker has its own.
    """

    def __init__(self, n: int | None) -> None:
        self._free = None if n is None else [0.0] * n

    def serve(self, at: float, seconds: float) -> float:
        """Returns the finish time of work that is ready at time `at` and needs `seconds`."""
        if self._free is None:
            return at + seconds
        done = max(at, self._free[0]) + seconds
        heapq.heapreplace(self._free, done)
        return done


@dataclass
class Timeline:
    """A record of the first workers' activity in virtual time, limited to a size worth plotting.

    Args:
        workers: the number of workers to record, starting at rank 0.
        until: the virtual time in seconds at which recording stops.
        most: the maximum number of spans per worker and kind.
    """

    workers: int = 32
    until: float = float("inf")
    most: int = 4000
    spans: dict[tuple[int, str], list[Span]] = field(default_factory=dict)

    def note(self, rank: int, kind: str, start: float, end: float) -> None:
        """Records a span of a worker's activity; adjacent spans of the same kind are merged."""
        if rank >= self.workers or start >= self.until or end <= start:
            return
        own = self.spans.setdefault((rank, kind), [])
        if own and start <= own[-1][1] + 1e-12:
            own[-1] = (own[-1][0], max(end, own[-1][1]))
        elif len(own) < self.most:
            own.append((start, end))

    def of(self, rank: int, kind: str) -> list[Span]:
        """Returns a worker's spans of one kind, in time order."""
        return self.spans.get((rank, kind), [])


@dataclass(frozen=True)
class Outcome:
    """The result of a run; see `VirtualTime`.

    Args:
        now: the duration of the run in virtual seconds.
        sent: the bytes that each rank sent.
        received: the bytes that each rank received.
        busy: the seconds that each rank computed.
        frames: the total number of frames sent.
        lost: the number of frames that never arrived.
    """

    now: float
    sent: list[int]
    received: list[int]
    busy: list[float]
    frames: int
    lost: int = 0
