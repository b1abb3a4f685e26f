"""An elastic group of sites in one process: in each, several ranks hold a replica together.

A fault strikes one rank. Its site must then go on whole, or end whole and return.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

import thinwire as tw
from tests.elastic.elastic_sim import ROUNDS, D, Fault, Group, Life, Setting, Simulated
from thinwire.algorithm.ledger import Ledger
from thinwire.elastic.meet import QuorumRank, QuorumRequest
from thinwire.errors import RoundTimeout, TransportError
from thinwire.transport.ranks.base import CommStep, SiteOp
from thinwire.transport.ranks.network import Mail

KINDS = [
    *((what, sends) for what in ("returns", "sleeps", "errs") for sends in (0, 1, None)),
    ("garbles", None),
    ("parts", None),
]
"""As `elastic_sim.KINDS`; who "parts" cannot connect to the others of a new quorum."""
Stay = list[Life]
"""The ranks of a site, from its start to its end."""


class Mesh(Group):
    """Up to N sites of S ranks, and what befalls one of them.

    A rank's number is its site's, times S, and its own there.
    """

    def __init__(self, setting: Setting, N: int, faults: list[Fault], S: int = 2) -> None:
        self.setting, self.N, self.S, self.faults = setting, N, S, list(faults)
        self.lives: list[Life] = []
        self.stays: list[Stay] = []
        self.there: list[Stay] = []
        self.placed: dict[int, tuple[int, list[Stay]]] = {}
        self.mail = Mail()
        self.quorums = self.meetings = 0
        self.tries = defaultdict(dict)
        self.returning: list[tuple[int, int]] = []
        self.yields = [0] * (N * S)
        self.shapes: Any = [[] for _ in range(N * S)]
        self.models: dict[tuple[int, int], Tensor] = {}
        self.chose = False
        for number in range(N):
            self.bear(number)

    def bear(self, number: int) -> None:
        """Starts all ranks of a site."""
        stay: Stay = []
        self.stays.append(stay)
        for shard in range(self.S):
            params = torch.nn.Parameter(torch.full((D,), 0.5 + (number > 0) + shard))
            elastic = Simulated(self.N, f"s{number}", mean=self.setting.mean)  # type: ignore[arg-type]
            s = self.setting
            optimizer = tw.LocalSGD(
                [params], torch.optim.SGD([params], lr=1.0), compressor=s.compressor,
                exchange=s.exchange, outer=s.outer, group=elastic, ledger=Ledger(), watch=s.watch,
                site=tw.Seat(0, 1, shard, self.S),
            )  # fmt: skip
            optimizer._warned_of_inner = True  # The simulation steps it.
            talk, born = elastic.joining(optimizer.worker), len(self.lives)
            life = Life(number * self.S + shard, optimizer, elastic, params, talk, born)
            life.shard = shard
            self.lives.append(life)
            stay.append(life)
        for life in stay:
            self.resume(life, None)

    def stay(self, life: Life) -> Stay:
        return next(stay for stay in self.stays if life in stay)

    def way(self, life: Life, rank: int) -> tuple[int, Life]:
        """Returns the connection and whom a rank speaks of in its ask."""
        if isinstance(life.ask, SiteOp):
            return -1, self.stay(life)[rank]
        meeting, there = self.placed[life.born]
        return meeting, there[rank][life.shard]

    def go(self, life: Life, move: Callable[[], Any]) -> None:
        try:
            life.ask = move()
        except StopIteration:
            life.steps += 1
            stay = self.stays.index(self.stay(life))
            held = self.models.setdefault((stay, life.steps), life.params.detach().clone())
            assert torch.equal(held, life.params), "ranks of a site hold other models"
            draw = torch.Generator().manual_seed(1000 * stay + life.steps)
            life.params.grad = torch.randn(D, generator=draw)
            life.optimizer.inner.step()
            life.talk = life.elastic.rounds(life.optimizer.worker, self.begin(life))
            life.ask = next(life.talk)
        self.asked(life)

    def asked(self, life: Life) -> None:
        at, self.yields[life.number] = self.yields[life.number], self.yields[life.number] + 1
        fault = next((f for f in self.faults if (f.victim, f.at) == (life.number, at)), None)
        step = inner(life.ask)
        sends, recvs = (step.sends, step.recvs) if isinstance(step, CommStep) else ((), ())
        self.shapes[life.number].append((type(life.ask), len(sends), len(recvs)))
        if fault is not None and fault.sends is not None:
            sends = sends[: fault.sends]
        for post in sends:
            meeting, to = self.way(life, post.to)
            self.mail.put((meeting, life.born, to.born), post.frame)
        if fault is not None:
            self.strike(life, fault)

    def strike(self, life: Life, fault: Fault) -> None:
        if fault.what == "parts":
            life.syncing = True
        elif fault.what == "returns":
            life.dead = True
            self.returning.append((self.quorums + 2, life.number // self.S))
        elif fault.what != "errs" or isinstance(life.ask, CommStep):
            super().strike(life, fault)

    def run(self, rounds: int) -> None:
        """Goes on until all that are up have done these rounds, or wait for others for good."""
        for _ in range(400):
            self.settle()
            up = self.up()
            if up and all(life.optimizer.round >= rounds for life in up) and not self.pending():
                return
            if len(up) < self.S * (self.N // 2 + 1) and not self.pending():
                return
            self.regroup()
        raise AssertionError(f"no end: {[(x.number, x.optimizer.round, x.ask) for x in up]}")

    def regroup(self) -> None:
        self.quorums += 1
        for life in self.lives:
            if not life.awake and not life.dead and life.wakes <= self.quorums:
                life.awake, life.wakes = True, -1
                if isinstance(life.ask, CommStep):
                    self.throw(life, RoundTimeout(0, "it slept"))
        self.settle()
        for life in self.up():
            if isinstance(life.ask, QuorumRequest) and any(x.dead for x in self.stay(life)):
                # Its manager waits for all of the site, until it gives up.
                self.resume(life, QuorumRank(0, 0, False))
        self.settle()
        for when, number in [r for r in self.returning if r[0] <= self.quorums]:
            self.returning.remove((when, number))
            assert all(x.dead for x in self.lives if x.number // self.S == number), "half a site"
            self.bear(number)
        self.settle()
        there = [stay for stay in self.stays if all(self.asks(life) for life in stay)]
        there.sort(key=lambda stay: stay[0].number)
        if len(there) < self.N // 2 + 1:
            return
        for stay in there:
            kinds = {(x.ask.failed is None, x.ask.waiting, x.ask.leaving) for x in stay}
            assert len(kinds) == 1, "ranks of a site ask for other quorums"
        fresh = there != self.there or any(x.ask.failed for stay in there for x in stay)
        self.meetings += fresh
        self.there = there
        for life in [life for stay in there for life in stay]:
            self.placed[life.born] = self.meetings, there
        for rank, stay in enumerate(there):
            for life in stay:
                if life.syncing:
                    life.syncing = False
                    self.throw(life, TransportError("its connections could not be made"))
                else:
                    self.resume(life, QuorumRank(rank, len(there), fresh))

    def asks(self, life: Life) -> bool:
        return not life.dead and life.awake and isinstance(life.ask, QuorumRequest)

    def settle(self) -> None:
        """Moves frames until all that can be there wait for a quorum."""
        while True:
            ready = [life for life in self.up() if self.ready(life)]
            for life in ready:
                self.answer(life)
            if ready:
                continue
            inside = [life for life in self.up() if isinstance(life.ask, SiteOp)]
            lost = [life for life in inside if any(x.dead for x in self.missing(life))]
            for life in lost:
                # As `Quorum` does: the talk hears nothing more.
                life.talk.close()
                life.dead = True
            if lost:
                continue
            stuck = [life for life in self.up() if isinstance(life.ask, CommStep)]
            if not stuck:
                for life in inside:
                    asleep = any(not x.awake for x in self.stay(life))
                    assert asleep, f"rank {life.number} waits for its site for ever"
                return
            self.chose |= len(stuck) > 1
            self.throw(stuck[self.setting.gives_up], RoundTimeout(0, "the deadline passed"))

    def ways_to(self, life: Life) -> list[tuple[int, ...]]:
        ways = [self.way(life, recv.source) for recv in inner(life.ask).recvs]
        return [(meeting, source.born, life.born) for meeting, source in ways]

    def missing(self, life: Life) -> list[Life]:
        """Returns whose frames a rank still waits for."""
        return [self.lives[born] for _, born, _ in self.mail.missing(self.ways_to(life))]

    def answer(self, life: Life) -> None:
        # It may have been struck while others were answered.
        if life in self.up() and self.ready(life):
            super().answer(life)

    def check(self) -> None:
        """Asserts that no site is torn, and of each part what `Group` does of a whole model."""
        for stay in self.stays:
            assert len({life.dead for life in stay}) == 1, "half a site"
            if not stay[0].dead:
                assert len({life.optimizer.round for life in stay}) == 1
                histories = [life.elastic.standing.history for life in stay]
                assert histories == histories[:1] * self.S
        super().check()


def inner(ask: Any) -> Any:
    return ask.op if isinstance(ask, SiteOp) else ask


def told(setting: Setting, N: int, faults: list[Fault]) -> Mesh:
    """Runs a mesh through faults and a calm end, and checks all that must hold."""
    mesh = Mesh(setting, N, faults)
    mesh.run(ROUNDS)
    mesh.run(ROUNDS + 2)
    mesh.check()
    return mesh


def every_fault(setting: Setting, N: int, rounds: int = ROUNDS - 1) -> Iterator[Fault]:
    """Yields each different fault at each yield of each rank, from the first meeting on.

    Left out is what changes nothing there, as in `elastic_sim.every_fault`.
    """
    calm = Mesh(setting, N, [])
    calm.run(rounds)
    for victim, shapes in enumerate(calm.shapes):
        for at, (kind, sends, recvs) in enumerate(shapes):
            seen = set()
            for what, most in KINDS:
                fits = {
                    "errs": kind is CommStep, "garbles": kind is CommStep and recvs,
                    "parts": kind is QuorumRequest,
                    # Inside a site nothing is given up, and so nothing lost, while a rank sleeps.
                    "sleeps": kind is CommStep or most is None,
                }.get(what, True)  # fmt: skip
                leave = sends if most is None else min(most, sends)
                if fits and (what, leave) not in seen:
                    seen.add((what, leave))
                    yield Fault(victim, at, most, what)
