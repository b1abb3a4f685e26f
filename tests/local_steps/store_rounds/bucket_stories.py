"""Random stories of a run with rounds of five minutes, in virtual time; a story is its seed.

Workers start, pause, die, leave, return and are started twice. The store lags, is away, loses
answers, may overwrite, and lets old objects expire. bench/bucket_weeks.py plays many long ones.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import thinwire as tw
from tests.local_steps.store_rounds.bucket_sim import Fault, Life, World

SECONDS, WAIT = 300.0, 60.0
REPLACED = "another process was started"


class Story(World):
    """A world in which something happens to a worker every 25 rounds, and to the store every 30."""

    def __init__(self, seed: int, rounds: int) -> None:
        draw = self.draw = random.Random(seed)
        N = draw.randint(2, 5)
        super().__init__(
            lag=draw.choice([0.0, 0.5, 3.0]),
            late=tuple(draw.uniform(0, 3 * SECONDS) for _ in range(N)),
            rounds=rounds,
            wait=WAIT,
            every=draw.choice([3, 5]),
            patience=1e6,
            H=draw.choice([2, tw.Timed(seconds=SECONDS)]),
            overwrites=seed % 3 == 2,
        )
        self.end = 20 * rounds * SECONDS
        self.events: Counter[str] = Counter()
        self.outages: list[tuple[float, float]] = []
        self.pauses: dict[Life, list[tuple[float, float]]] = {}
        self.next_call: dict[Life, Any] = {}
        for rank in range(N):
            self.at(4 * SECONDS + self.after(25), self.befall, (rank,))
        self.at(self.after(30), self.fail, ())
        self.at(self.after(10), self.expire, ())

    def after(self, rounds: float) -> float:
        return self.now + SECONDS * (1 + self.draw.expovariate(1 / rounds))

    def how_long(self) -> float:
        return SECONDS * self.draw.choice([0.1, 1, 4, 16]) * self.draw.uniform(0.5, 1.5)

    @property
    def goes_on(self) -> bool:
        """Near the end nothing more happens, so that the story can end."""
        return f"lists/{self.rounds - 5}" not in self.ever

    def step_of(self, rank: int) -> float:
        return SECONDS / 2 * self.draw.uniform(0.97, 1.03)

    # What happens to workers.

    def befall(self, rank: int) -> None:
        if not self.goes_on:
            return
        life, long = [each for each in self.lives if each.rank == rank][-1], self.how_long()
        what = self.draw.choice(
            ["pause", "pause", "death", "death", "leave", "twin", "paused twin"]
        )
        if life.ended is None and life.joined is not None:
            self.events[what] += 1
            # Half of the pauses and deaths come amid the calls of a round.
            self.next_call[life] = self.draw.choice([0, self.draw.randint(1, 14)]), what, long
            self.strike(life, call=False)
        self.at(self.after(25) + long + 2 * SECONDS, self.befall, (rank,))

    def strike(self, life: Life, call: bool) -> None:
        calls, what, long = self.next_call.pop(life, (-1, "", 0.0))
        if calls - call > 0:
            self.next_call[life] = calls - call, what, long
            return
        if "pause" in what:
            self.pauses.setdefault(life, []).append((self.now, self.now + long))
        if "twin" in what:
            self.at(self.now + long / 2 * ("pause" in what), self.bear, (life.rank, None))
        if what == "death":
            self.kill(life, Fault(life.rank, 0, "dies", long, self.draw.random() < 0.5))
        if what == "leave":
            life.leaves = True
            self.at(self.now + 3 * SECONDS + long, self.bear, (life.rank, None))

    def failed(self, life: Life) -> None:
        """A scheduler starts a worker again that has failed, unless another has its rank."""
        if REPLACED not in str(life.error):
            self.events["error"] += 1
            assert self.overwrites, life.error
            if self.goes_on and life is [x for x in self.lives if x.rank == life.rank][-1]:
                self.at(self.now + SECONDS, self.bear, (life.rank, None))

    def held_until(self, life: Life, store: bool) -> float:
        spans = [*self.pauses.get(life, ()), *(self.outages[-1:] if store else ())]
        return max((end for _, end in spans), default=0.0)

    def wake(self, life: Life) -> None:
        if (until := self.held_until(life, store=False)) > self.now:
            self.at(until, self.wake, (life,))
        else:
            super().wake(life)

    # What happens to the store.

    def carry_out(self, life: Life, ask: Any, fault: Fault | None, looked: bool) -> None:
        self.strike(life, call=True)
        if life.dead:
            return
        if (until := self.held_until(life, store=True)) > self.now:
            # A worker tries again every half minute; one that was paused has looked before.
            paused = self.held_until(life, store=False) > self.now
            again = (life, ask, fault, looked and paused)
            self.at(until + self.draw.uniform(0, 30), self.carry_out, again)
            return
        lost = Fault(life.rank, 0, "is not told") if self.draw.random() < 0.02 else None
        super().carry_out(life, ask, lost, looked)

    def fail(self) -> None:
        if self.goes_on:
            self.events["outage"] += 1
            self.outages.append((self.now, self.now + self.how_long() / 4))
            self.at(self.after(30) + 6 * SECONDS, self.fail, ())

    def expire(self) -> None:
        """Loses most of what is older than the newest state by over a round."""
        states = [when for name, (when, _) in self.store.items() if name.startswith("state/")]
        for name, (when, _) in list(self.store.items()):
            if when < max(states, default=0.0) - SECONDS and self.draw.random() < 0.8:
                self.events["expired"] += 1
                del self.store[name]
        if self.goes_on:
            self.at(self.after(10), self.expire, ())

    # Progress.

    def runs(self, rank: int, low: float, high: float) -> bool:
        """Whether one process had this rank, and was awake, during all that time."""
        lives = [x for x in self.lives if x.rank == rank and x.joined is not None]
        lives = [x for x in lives if x.joined < high and (x.ended or high) > low]
        if len(lives) != 1 or lives[0].joined > low or (lives[0].ended or high) < high:
            return False
        return not any(a < high and b + 30 > low for a, b in self.pauses.get(lives[0], ()))

    def shares(self, settled: int) -> list[tuple[int, int]]:
        """For each rank: rounds that hold it, of those in which it ran and the store was well.

        Args:
            settled: for how many rounds before, too, this must have been so.
        """
        ends = [0.0, *(self.ever[f"lists/{r}"][0][0] for r in range(self.rounds))]
        found = [[0, 0] for _ in range(self.N)]
        for round in range(settled, self.rounds):
            low, high = ends[round - settled], ends[round + 1]
            if not any(a < high and b + 30 > low for a, b in self.outages):
                for rank in (rank for rank in range(self.N) if self.runs(rank, low, high)):
                    found[rank][0] += rank in self.listed(round)
                    found[rank][1] += 1
        return [(held, of) for held, of in found]


def played(seed: int, rounds: int) -> Story:
    """Plays a story, and asserts that it was safe and that its workers shared their rounds."""
    story = Story(seed, rounds)
    story.run()
    story.check()
    assert all(held >= 0.9 * of for held, of in story.shares(0)), (seed, story.shares(0))
    assert all(held == of for held, of in story.shares(2)), (seed, story.shares(2))
    return story
