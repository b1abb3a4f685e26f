"""The network between ranks that all run in one process.

`Network` delivers each frame at once, which is lock-step. Virtual time adds links that take time
(local_steps/simulate/virtual_time.py), and the tests add faults; each overrides a few of its steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Hashable, Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor

from thinwire.base.host import Bytes
from thinwire.errors import FrameError, TransportError
from thinwire.transport.ranks.base import (
    AllReduceOp,
    CommOp,
    CommResult,
    CommStep,
    Recv,
    Send,
    SiteOp,
)
from thinwire.transport.ranks.run import Observer


class Mail[Way: Hashable, R](dict[Way, list[R]]):
    """Queues of the frames sent but not yet received, one per way, a (sender, receiver) pair.

    A way without frames has no entry: a thousand ranks have a million ways.

    Example:
        >>> mail = Mail()
        >>> mail.put((0, 1), b"first")
        >>> list(mail.missing([(0, 1), (0, 1), (2, 1)])), mail.take((0, 1)), mail
        ([(0, 1), (2, 1)], b'first', {})
    """

    def put(self, way: Way, frame: R) -> None:
        """Appends a frame to the queue of a way."""
        self.setdefault(way, []).append(frame)

    def take(self, way: Way) -> R:
        """Removes and returns the first frame in the queue of a way."""
        waiting = self[way]
        if len(waiting) == 1:
            del self[way]
        return waiting.pop(0)

    def missing(self, ways: Iterable[Way]) -> Iterator[Way]:
        """Yields the way of each frame that is not there, if one is taken from each in turn."""
        wanted: Counter[Way] = Counter()
        for way in ways:
            wanted[way] += 1
            if len(self.get(way, ())) < wanted[way]:
                yield way


class Network[R]:
    """Runs the coroutines of all ranks, each as far as its frames allow.

    Methods name a rank by `who`, its index in `coroutines`.

    Args:
        coroutines: one for each rank; if several ranks hold one replica together, site by site.
        observers: one for each rank, or none. They do not see what happens inside a site.
        shards: the number of ranks in a site.

    Attributes:
        asks: the request for which each waiting rank waits.
        results: the return value of each finished rank.
        mail: frames on their way, by (sender, receiver).
    """

    def __init__(
        self,
        coroutines: Sequence[Generator[Any, Any, R]],
        observers: Sequence[Observer] | None = None,
        shards: int = 1,
    ) -> None:
        self.coroutines, self.observers, self.shards = coroutines, observers, shards
        self.asks: dict[int, CommOp] = {}
        self.results: dict[int, R] = {}
        self.mail: Mail[tuple[int, int], Bytes] = Mail()

    def run(self) -> list[R]:
        """Runs all coroutines to their end, and returns their results in order.

        Raises:
            TransportError: the ranks wait for each other in a circle, or a frame is never received.
            Exception: the first error that a coroutine raises; the others are closed.
        """
        try:
            self.start()
            self.deliver()
        finally:
            self.close()
        if self.asks:
            raise TransportError(
                f"{len(self.asks)} of {len(self.coroutines)} ranks wait forever, for example "
                f"{dict(list(self.asks.items())[:5])}"
            )
        # An empty frame stands for a lost one.
        if left := [f"{a} to {b}" for (a, b), frames in self.mail.items() if any(frames)]:
            raise TransportError(f"frames were sent and never received: {', '.join(left[:20])}")
        return [self.results[who] for who in range(len(self.coroutines))]

    def start(self) -> None:
        """Runs each coroutine up to its first request."""
        for who in range(len(self.coroutines)):
            self.resume(who, None)

    def deliver(self) -> None:
        """Answers requests, in rank order, until none can be answered."""
        while ready := [who for who in sorted(self.asks) if self.is_ready(who)]:
            if self.step_of(ready[0]) is None:
                total = self.sum(group := self.group_of(ready[0]))
                for who in group:
                    self.answer(who, total.clone())
                continue
            for who in ready:
                if self.step_of(who) is not None:
                    self.answer(who, self.frames_for(who))

    def close(self) -> None:
        """Ends the coroutines that have not ended."""
        for coroutine in self.coroutines:
            coroutine.close()

    # One rank's request, from when it is made until it is answered.

    def resume(self, who: int, answer: CommResult | None) -> None:
        """Runs a coroutine up to its next request, and begins that request."""
        try:
            ask = self.coroutines[who].send(answer)
        except StopIteration as stop:
            self.results[who] = stop.value
        else:
            self.request(who, ask)

    def request(self, who: int, ask: CommOp) -> None:
        """Begins a request: the rank's frames leave, and it waits."""
        self.asks[who] = ask
        if self.observers and not isinstance(ask, SiteOp):
            self.observers[who].asked(ask, self.rank_of(who))
        if (step := self.step_of(who)) is not None:
            self.send(who, step.sends)

    def send(self, who: int, sends: Sequence[Send]) -> None:
        """Delivers a rank's frames."""
        for send in sends:
            self.mail.put((who, self.peer(who, send.to)), send.frame)

    def is_ready(self, who: int) -> bool:
        """Returns whether all frames of a request are there, or all ranks have asked for a sum."""
        if self.step_of(who) is not None:
            return self.waits_for(who) is None
        kind, group = type(self.asks[who]), self.group_of(who)
        return all(isinstance(self.asks.get(o), kind) and self.step_of(o) is None for o in group)

    def waits_for(self, who: int) -> int | None:
        """Returns the sender of the first frame that a rank lacks; None if it lacks none."""
        ways = ((self.peer(who, recv.source), who) for recv in self._recvs(who))
        return next((sender for sender, _ in self.mail.missing(ways)), None)

    def frames_for(self, who: int) -> list[Bytes]:
        """Takes the frames of a rank's request out of the mail."""
        return [self.mail.take((self.peer(who, recv.source), who)) for recv in self._recvs(who)]

    def sum(self, group: Iterable[int]) -> Tensor:
        """Returns the sum of these ranks' vectors, added in their order."""
        vectors = [self.vector_of(who) for who in group]
        total = vectors[0].new_zeros(vectors[0].shape)
        for vector in vectors:
            total += vector
        return total

    def answer(self, who: int, answer: CommResult) -> None:
        """Ends a rank's request with this answer, and resumes its coroutine.

        Raises:
            FrameError: a frame is longer than the request allows, as a real transport would find.
        """
        recvs, ask = self._recvs(who), self.asks.pop(who)
        for recv, frame in zip(recvs, answer if isinstance(answer, list) else (), strict=True):
            if len(frame) > recv.max_bytes:
                raise FrameError(
                    f"frame from rank {recv.source}: {len(frame)} bytes; at most {recv.max_bytes}"
                )
        if self.observers and not isinstance(ask, SiteOp):
            self.observers[who].answered(ask, answer, self.rank_of(who))
        self.resume(who, answer)

    # Accessors for a waiting rank's request and its peers.

    def step_of(self, who: int) -> CommStep | None:
        """Returns the step for which a rank waits; None if it waits for a sum."""
        ask = self.asks[who]
        op = ask.op if isinstance(ask, SiteOp) else ask
        return op if isinstance(op, CommStep) else None

    def vector_of(self, who: int) -> Tensor:
        """Returns the vector of a rank that waits for a sum."""
        ask = self.asks[who]
        op = ask.op if isinstance(ask, SiteOp) else ask
        assert isinstance(op, AllReduceOp)
        return op.vector

    def rank_of(self, who: int) -> int:
        """Returns the index of the site to which `who` belongs."""
        return who // self.shards

    def peer(self, who: int, rank: int) -> int:
        """Returns the index of a rank that the request of `who` names."""
        if isinstance(self.asks[who], SiteOp):
            return who - who % self.shards + rank
        return rank * self.shards + who % self.shards

    def group_of(self, who: int) -> list[int]:
        """Returns all ranks of the group in which `who` has made its request."""
        inside = isinstance(self.asks[who], SiteOp)
        size = self.shards if inside else len(self.coroutines) // self.shards
        return [self.peer(who, rank) for rank in range(size)]

    def _recvs(self, who: int) -> tuple[Recv, ...]:
        return () if (step := self.step_of(who)) is None else step.recvs
