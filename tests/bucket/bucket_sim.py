"""Workers of a bucket in one process, in virtual time, whose calls to the store a test can break.

It answers the very coroutines that run over a real store: `ListedRounds.joining` and `rounds`.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Generator
from dataclasses import dataclass, replace
from typing import Any

import torch

import thinwire as tw
from thinwire.base.rng import Key
from thinwire.bucket.protocol import Create, Get, ListedRounds, Names, Pause, Remove
from thinwire.exchange import RoundContext
from thinwire.exchange.base import add, unseal_update
from thinwire.runtime.round import Round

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


class Simulated(ListedRounds):
    """Runs nothing by itself, but for what a snapshot asks; the simulation runs the rest."""

    world: World

    def join(self, worker: Any) -> None:
        """Left to the simulation."""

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
        self.group = Simulated(rank, N, world.wait, every=2)
        self.group.world = world
        self.optimizer = tw.LocalSGD(
            [self.p], self.inner, group=self.group, ledger=tw.Ledger(), **METHOD
        )
        self.optimizer._warned_of_inner = True  # The simulation takes steps and rounds itself.
        self.steps, self.calls, self.dead, self.saved = 0, 0, False, None
        self.frames: set[bytes] = set()
        self.error: Exception | None = None
        self.talk = self.train(saved)

    def train(self, saved: Any) -> Generator[Any, Any, None]:
        yield from self.group.joining(self.optimizer.worker)
        if saved is not None:
            self.optimizer.load_state_dict(saved)
        while self.optimizer.round < self.world.rounds:
            for _ in range(2):
                draw = torch.Generator().manual_seed(1000 * self.born + self.steps)
                self.p.grad = torch.randn(D, generator=draw) + self.p.detach()
                self.inner.step()
                self.optimizer.worker.tracked.learned()
                self.steps += 1
                yield Pause(self.world.step_of(self.rank))
            worker = self.optimizer.worker
            yield from self.group.rounds(Round.of(worker, worker.round, 2, 0, False))
            self.saved = self.optimizer.state_dict()
        yield from self.group.leaving(self.optimizer.worker)


class World:
    """A store, a clock, and N workers.

    Args:
        faults: what breaks.
        lag: seconds after which others see an object.
        steps: seconds of a local step, by rank.
        late: seconds after which each worker starts.
        rounds: that all do.
    """

    def __init__(
        self,
        faults: tuple[Fault, ...] = (),
        lag: float = 0.0,
        steps: tuple[float, ...] = (1.0, 1.3, 1.7),
        late: tuple[float, ...] = (0.0, 0.0, 0.0),
        rounds: int = ROUNDS,
        wait: float | None = WAIT,
    ) -> None:
        self.faults = {(f.victim, f.at): f for f in faults}
        self.lag, self.steps, self.rounds, self.wait = lag, steps, rounds, wait
        self.store: dict[str, tuple[float, bytes]] = {}
        self.ever: dict[str, bytes] = {}
        self.calls: Counter[tuple[int, str]] = Counter()
        self.lives: list[Life] = []
        self.counts = [0] * N
        self.now = 0.0
        self.queue: list[tuple[float, int, Any, Any]] = []
        self.tick = 0
        for rank in range(N):
            self.at(late[rank], self.bear, (rank, None))

    def step_of(self, rank: int) -> float:
        return self.steps[rank]

    def at(self, when: float, do: Any, given: Any) -> None:
        self.tick += 1
        heapq.heappush(self.queue, (when, self.tick, do, given))

    def run(self) -> None:
        while self.queue:
            self.now, _, do, given = heapq.heappop(self.queue)
            assert self.now < 3000, [(x.rank, x.optimizer.round, x.dead) for x in self.lives]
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
            return
        except tw.ThinwireError as error:
            life.error, life.dead = error, True
            return
        if isinstance(ask, Pause):
            done = self.now + ask.seconds
            self.at(done, self.resume, (life, done))
            return
        count, self.counts[life.rank] = self.counts[life.rank], self.counts[life.rank] + 1
        fault = self.faults.get((life.rank, count))
        if fault is not None and fault.what == "dies":
            self.kill(life, fault)
            return
        self.at(self.now + 0.01, self.carry_out, (life, ask, fault))

    def carry_out(self, life: Life, ask: Any, fault: Fault | None) -> None:
        self.calls[life.rank, type(ask).__name__] += 1
        answer = self.answer(ask, self.lag)
        if isinstance(ask, Create) and answer and ask.name.startswith("rounds/"):
            life.frames.add(ask.data)
        if fault is not None and fault.what == "dies after":
            self.kill(life, fault)
            return
        if fault is not None and fault.what == "is not told" and isinstance(ask, Create):
            answer = False
        asleep = fault.returns if fault is not None and fault.what == "sleeps" else None
        self.at(self.now + 0.01 + (asleep or 0.0), self.resume, (life, answer))

    def kill(self, life: Life, fault: Fault) -> None:
        life.dead = True
        life.talk.close()
        if fault.returns is not None:
            saved = life.saved if fault.saved else None
            self.at(self.now + fault.returns, self.bear, (life.rank, saved))

    def answer(self, ask: Any, lag: float) -> Any:
        if isinstance(ask, Pause):
            return self.now
        seen = {name: data for name, (when, data) in self.store.items() if when + lag <= self.now}
        if isinstance(ask, Create):
            if ask.name in self.store:
                return False
            assert ask.name not in self.ever, f"{ask.name} was removed and made again"
            self.store[ask.name] = self.now, ask.data
            self.ever[ask.name] = ask.data
            return True
        if isinstance(ask, Get):
            return [seen.get(name) for name in ask.names]
        if isinstance(ask, Names):
            inside = f"{ask.folder}/"
            return sorted({n[len(inside) :].split("/")[0] for n in seen if n.startswith(inside)})
        assert isinstance(ask, Remove)
        for gone in [n for n in self.store if any(f"{n}/".startswith(f"{r}/") for r in ask.names)]:
            del self.store[gone]
        return None

    # What must be true at the end.

    def check(self) -> None:
        up = [life for life in self.lives if not life.dead]
        assert up
        assert all(life.optimizer.round >= self.rounds for life in up)
        newest = max(life.optimizer.round for life in up)
        replay = self.replayed(up[0])
        for life in up:
            assert life.optimizer.anchor.tolist() == replay[life.optimizer.round], life.rank
            self.check_books(life)
        assert newest <= len(replay)

    def listed(self, round: int) -> list[int]:
        import json

        return list(json.loads(self.ever[f"lists/{round}"])["ranks"])

    def updates(self, round: int, like: Life) -> dict[int, Any]:
        """The update of each rank on that round's list, decoded one by one."""
        worker, found = like.optimizer.worker, {}
        for rank in self.listed(round):
            frame = self.ever[f"rounds/{round}/{rank}"]
            key = Key(0, round, rank)
            ctx = RoundContext(
                rank, 1, round, key, METHOD["compressor"], worker.spans, like.group.fingerprint
            )
            body, _ = unseal_update(frame, rank, ctx)
            add(total := ctx.zeros(), ctx.reader(body, rank), rank, ctx)
            found[rank] = frame, total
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
        frame = self.ever["state/0"]
        start = torch.frombuffer(bytearray(frame[-2 * 4 * D :]), dtype=torch.float32)[:D]
        return round(float(start[0]) - 0.5)

    def check_books(self, life: Life) -> None:
        """Asserts that what a worker learned was sent once, is in its residual, or has decayed."""
        books = life.optimizer.books()
        sent = torch.zeros(D, dtype=torch.float64)
        for round in range(life.optimizer.round):
            for frame, update in self.updates(round, life).values():
                if frame in life.frames:
                    sent += update.double()
        left = books["start"] + books["updates"] - books["residual"] - books["forgotten"] - sent
        scale = max(1.0, float(books["updates"].norm()))
        assert float(left.norm()) / scale < 1e-5, (life.rank, life.born, left)


def with_return(fault: Fault, after: float, saved: bool) -> Fault:
    return replace(fault, returns=after, saved=saved)
