"""Workers of a bucket in one process, in virtual time, whose calls to the store a test can break.

It answers the very coroutines that run over a real store: `BucketProtocol.joining` and `rounds`.
"""

from __future__ import annotations

import heapq
import json
import re
from collections import Counter, defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

import torch

import thinwire as tw
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.base import add, unseal_update
from thinwire.base.rng import Key
from thinwire.coordination.store.calls import Bind, Create, Get, Names, Pause, Probe, Remove
from thinwire.coordination.store.layout import frame_checksum
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.store_rounds.protocol import BucketProtocol
from thinwire.local_steps.store_rounds.site import WholeWorker

D, N, ROUNDS, WAIT = 12, 3, 6, 20.0
METHOD = {
    "compressor": tw.TopK(k=3) >> tw.QSGD(bits=4),
    "exchange": tw.Gather(tw.Feedback(decay=0.9)),
    "outer": tw.Nesterov(lr=0.7, momentum=0.5),
}


@dataclass(frozen=True)
class Fault:
    """What happens to one worker at one of its calls to the store.

    Args:
        victim: its rank.
        at: which of its calls, from 0.
        what: "dies" before the call, "dies after" it, "sleeps" after it, or "is not told" that a
            creation succeeded, as when the answer was lost and the client tried again.
        returns: seconds after which a dead worker starts again, or wakes; None for never.
        saved: whether it then continues from a snapshot of its last round.
    """

    victim: int
    at: int
    what: str
    returns: float | None = None
    saved: bool = False


class Simulated(BucketProtocol):
    """Runs nothing by itself, but for what a snapshot asks; the simulation runs the rest."""

    world: World

    def join(self, worker: Any) -> None:
        """Leaves `joining` to the simulation."""
        self._site = WholeWorker(worker, self.N)

    def drive(self, coroutine: Any) -> Any:
        answer = None
        try:
            while True:
                answer = self.world.answer(coroutine.send(answer), 0.0)
        except StopIteration as stop:
            return stop.value


class Life:
    """One worker from its start to its death."""

    def __init__(self, world: World, rank: int, saved: Any = None) -> None:
        self.world, self.rank, self.born = world, rank, len(world.lives)
        self.p = torch.nn.Parameter(torch.full((D,), 0.5 + rank))
        self.inner = torch.optim.SGD([self.p], lr=0.1, momentum=0.5)
        self.group = Simulated(rank, world.N, world.wait, world.every, world.patience)
        self.group.world = world
        self.optimizer = tw.LocalSGD(
            [self.p], self.inner, group=self.group, ledger=tw.Ledger(), H=world.H, **METHOD
        )
        self.optimizer._warned_of_inner = True  # The simulation takes steps and rounds itself.
        self.steps, self.calls, self.dead, self.saved = 0, 0, False, None
        self.frames: dict[int, bytes] = {}
        self.anchors: dict[int, list[float]] = {}
        self.joined: float | None = None
        self.ended: float | None = None
        self.leaves = False
        self.error: Exception | None = None
        self.talk = self.train(saved)

    def train(self, saved: Any) -> Generator[Any, Any]:
        yield from self.group.joining(self.optimizer.worker)
        if saved is not None:
            self.optimizer.load_state_dict(saved)
        self.joined = self.world.now
        while self.optimizer.round < self.world.rounds and not self.leaves:
            for _ in range(2):
                draw = torch.Generator().manual_seed(1000 * self.born + self.steps)
                self.p.data -= 0.1 * (torch.randn(D, generator=draw) + self.p.data)
                self.optimizer.worker.tracked.learned()
                self.steps += 1
                yield Pause(self.world.step_of(self.rank))
            worker = self.optimizer.worker
            yield from self.group.rounds(Round.of(worker, worker.round, 2, 0, False))
            self.saved = self.optimizer.state_dict()
            self.anchors[worker.round] = worker.anchor.tolist()
        yield from self.group.leaving(self.optimizer.worker)


class World:
    """A store, a clock, and N workers.

    Args:
        faults: what breaks.
        lag: seconds after which others see an object.
        steps: seconds of a local step, by rank.
        late: seconds after which each worker starts.
        rounds: that all do.
        wait, every, patience, H: as the workers are given them.
        overwrites: whether the store lets an object be created twice, if the second writer has
            looked for it before the first one wrote.
    """

    end = 3000.0

    def __init__(
        self,
        faults: tuple[Fault, ...] = (),
        lag: float = 0.0,
        steps: tuple[float, ...] = (1.0, 1.3, 1.7),
        late: tuple[float, ...] = (0.0, 0.0, 0.0),
        rounds: int = ROUNDS,
        wait: float | None = WAIT,
        every: int = 2,
        patience: float = 1000.0,
        H: Any = 2,
        overwrites: bool = False,
    ) -> None:
        self.faults = {(f.victim, f.at): f for f in faults}
        self.lag, self.steps, self.rounds, self.wait = lag, steps, rounds, wait
        self.N, self.every, self.patience, self.H = len(late), every, patience, H
        self.overwrites = overwrites
        self.store: dict[str, tuple[float, bytes]] = {}
        self.ever: dict[str, list[tuple[float, bytes]]] = defaultdict(list)
        self.calls: Counter[tuple[int, str]] = Counter()
        self.lives: list[Life] = []
        self.counts = [0] * self.N
        self.now = 0.0
        self.queue: list[tuple[float, int, Any, Any]] = []
        self.tick = 0
        for rank in range(self.N):
            self.at(late[rank], self.bear, (rank, None))

    def step_of(self, rank: int) -> float:
        return self.steps[rank]

    def at(self, when: float, do: Any, given: Any) -> None:
        self.tick += 1
        heapq.heappush(self.queue, (when, self.tick, do, given))

    def run(self) -> None:
        while self.queue:
            self.now, _, do, given = heapq.heappop(self.queue)
            assert self.now < self.end, [(x.rank, x.optimizer.round, x.dead) for x in self.lives]
            do(*given)

    def bear(self, rank: int, saved: Any) -> None:
        life = Life(self, rank, saved)
        self.lives.append(life)
        self.resume(life, None)

    def resume(self, life: Life, answer: Any) -> None:
        if life.dead:
            return
        try:
            ask = life.talk.send(answer)
        except StopIteration:
            life.ended = self.now
            return
        except tw.ThinwireError as error:
            life.error, life.dead, life.ended = error, True, self.now
            self.failed(life)
            return
        if isinstance(ask, Pause):
            self.at(self.now + ask.seconds, self.wake, (life,))
            return
        count, self.counts[life.rank] = self.counts[life.rank], self.counts[life.rank] + 1
        fault = self.faults.get((life.rank, count))
        if fault is not None and fault.what == "dies":
            self.kill(life, fault)
            return
        looked = isinstance(ask, Create) and self.overwrites and ask.name not in self.store
        self.at(self.now + 0.01, self.carry_out, (life, ask, fault, looked))

    def wake(self, life: Life) -> None:
        # Each worker has a clock of its own.
        self.resume(life, self.now + 1e4 * life.born)

    def failed(self, life: Life) -> None:
        """Is called when a worker has ended with an error."""

    def carry_out(self, life: Life, ask: Any, fault: Fault | None, looked: bool) -> None:
        self.calls[life.rank, type(ask).__name__] += 1
        if looked:
            self.store.pop(ask.name, None)
        answer = self.answer(ask, self.lag)
        if isinstance(ask, Create) and answer and re.fullmatch(r"rounds/\d+/\d+", ask.name):
            life.frames[int(ask.name.split("/")[1])] = ask.data
        if fault is not None and fault.what == "dies after":
            self.kill(life, fault)
            return
        if fault is not None and fault.what == "is not told" and isinstance(ask, Create):
            answer = False
        asleep = fault.returns if fault is not None and fault.what == "sleeps" else None
        self.at(self.now + 0.01 + (asleep or 0.0), self.resume, (life, answer))

    def kill(self, life: Life, fault: Fault) -> None:
        life.dead, life.ended = True, self.now
        life.talk.close()
        if fault.returns is not None:
            saved = life.saved if fault.saved else None
            self.at(self.now + fault.returns, self.bear, (life.rank, saved))

    def answer(self, ask: Any, lag: float) -> Any:
        if isinstance(ask, Pause):
            return self.now
        if isinstance(ask, Probe | Bind):
            return not self.overwrites
        if isinstance(ask, Create):
            if ask.name in self.store:
                return False
            self.store[ask.name] = (
                self.now,
                ask.data if isinstance(ask.data, bytes) else b"".join(ask.data),
            )
            self.ever[ask.name].append(self.store[ask.name])
            return True
        if isinstance(ask, Get):
            held = [self.store.get(name, (0.0, None)) for name in ask.names]
            return [data if when + lag <= self.now else None for when, data in held]
        if isinstance(ask, Names):
            inside = f"{ask.folder}/".lstrip("/")
            seen = (n for n, (when, _) in self.store.items() if when + lag <= self.now)
            return sorted({n[len(inside) :].split("/")[0] for n in seen if n.startswith(inside)})
        assert isinstance(ask, Remove)
        for name in ask.names:
            self.store.pop(name, None)
        return True

    # What must be true at the end.

    def check(self) -> None:
        up = [life for life in self.lives if not life.dead]
        assert up
        assert all(life.optimizer.round >= self.rounds or life.leaves for life in up)
        replay = self.replayed(up[0])
        for life in self.lives:
            # The last round of a process that another has replaced may be its own alone.
            for round, anchor in list(life.anchors.items())[: -1 if life.error else None]:
                assert anchor == replay[round], (life.rank, round)
        for life in up:
            assert life.optimizer.anchor.tolist() == replay[life.optimizer.round], life.rank
            self.check_books(life)

    def list_of(self, round: int) -> dict[str, Any]:
        return dict(json.loads(self.ever[f"lists/{round}"][0][1]))

    def listed(self, round: int) -> list[int]:
        return list(self.list_of(round)["ranks"])

    def decoded(self, frame: bytes, round: int, rank: int, like: Life) -> torch.Tensor:
        spans, run = like.optimizer.worker.spans, like.group.fingerprint
        ctx = RoundContext(rank, 1, round, Key(0, round, rank), METHOD["compressor"], spans, run)
        body, _ = unseal_update(frame, rank, ctx)
        add(total := ctx.zeros(), ctx.reader(body, rank), rank, ctx)
        return total

    def updates(self, round: int, like: Life) -> dict[int, Any]:
        """The update of each rank on that round's list, decoded one by one."""
        found, listed = {}, self.list_of(round)
        for rank, checksum in zip(listed["ranks"], listed["sums"], strict=True):
            written = (frame for _, frame in self.ever[f"rounds/{round}/{rank}"])
            frame = next(frame for frame in written if frame_checksum(frame) == checksum)
            found[rank] = frame, self.decoded(frame, round, rank, like)
        return found

    def replayed(self, like: Life) -> dict[int, list[float]]:
        """The model after each round, from the lists and frames alone."""
        anchor = torch.full((D,), 0.5 + self.first_rank())
        outer, state = METHOD["outer"], METHOD["outer"].init(anchor)
        result, round = {0: anchor.tolist()}, 0
        while f"lists/{round}" in self.ever:
            each = self.updates(round, like)
            total = torch.zeros(D)
            for _, update in each.values():
                total += update
            anchor, state = outer.step(anchor, total / len(each) + 0.0, state)
            round += 1
            result[round] = anchor.tolist()
        return result

    def first_rank(self) -> int:
        """Whose parameters the run started from."""
        frame = self.ever["state/0"][0][1]
        start = torch.frombuffer(bytearray(frame[-2 * 4 * D :]), dtype=torch.float32)[:D]
        return round(float(start[0]) - 0.5)

    def check_books(self, life: Life) -> None:
        """Asserts that what a worker learned was sent once, is in its residual, or has decayed."""
        books = life.optimizer.books()
        sent = torch.zeros(D, dtype=torch.float64)
        unknown = [sent.clone()]
        for round, frame in life.frames.items():
            update = self.decoded(frame, round, life.rank, life).double()
            if self.updates(round, life).get(life.rank, (None,))[0] == frame:
                sent += update
            elif f"lists/{round}" not in self.store:
                # A worker that wakes after the list has expired takes its update for counted.
                unknown.append(update)
        left = books["start"] + books["updates"] - books["residual"] - books["forgotten"] - sent
        scale = max(1.0, float(books["updates"].norm()))
        off = min(float((left - update).norm()) for update in unknown)
        assert off / scale < 1e-5, (life.rank, life.born, left)
