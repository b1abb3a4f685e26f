"""A site in virtual time: its S ranks as one worker, whose frames leave together over one line.

    rank 0   compute   part 0's frame --.                  .-- part 0's frame   ...
    rank 1   compute   part 1's frame --+-- the thin wire -+-- part 1's frame   ...

Frames between ranks of one site take no time here.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

import torch

from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.exchange.consensus import ROOT, SHORT, first_problem
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.errors import TransportError
from thinwire.local_steps.simulate.virtual_time import Busy, Program
from thinwire.transport.ranks.base import (
    AllReduceOp,
    CommCoroutine,
    CommOp,
    CommStep,
    GroupOp,
    Recv,
    Send,
    SiteOp,
    sendrecv,
)
from thinwire.transport.ranks.network import Network
from thinwire.transport.ranks.run import Observer
from thinwire.transport.ranks.work import Await, Begin, WorkOp


def traffic_of(exchange: Exchange, at: TrafficContext, shards: int) -> Traffic:
    """Returns the traffic of a worker in a round, that of all its ranks together.

    Args:
        exchange: the worker's.
        at: of one of its ranks.
        shards: how many ranks it has. Their frames leave as one, as long as all together.
    """
    if shards == 1:
        return exchange.traffic(at)
    return _together(_with_end(exchange, at), shards)


def _with_end(exchange: Exchange, at: TrafficContext) -> Traffic:
    yield from exchange.traffic(at)
    # As `Round` ends a round that either all ranks of a worker finish, or none.
    if exchange.sync_mode == "synchronous":
        yield from _done(at)


def _done(at: TrafficContext) -> Traffic:
    """The frames in which all ranks of this part agree that none has a problem, as in `decide`."""
    hello, answer = (Sized(HEADER + len(json.dumps(info))) for info in ({}, first_problem([])))
    if at.rank != ROOT:
        yield from sendrecv((Send(ROOT, hello, SHORT),))
        yield from receive(CommStep(recvs=(Recv(ROOT, SHORT),)), at)
        return
    others = [rank for rank in range(at.N) if rank != ROOT]
    yield from receive(CommStep(recvs=tuple(Recv(rank, SHORT) for rank in others)), at)
    yield from sendrecv(tuple(Send(rank, answer, SHORT) for rank in others))


def _together(coroutine: Traffic, shards: int) -> Traffic:
    try:
        ask = next(coroutine)
        while True:
            ask = coroutine.send((yield _times(ask, shards)))
    except StopIteration:
        return
    finally:
        coroutine.close()


def _times(ask: CommOp, shards: int) -> GroupOp:
    assert not isinstance(ask, SiteOp)
    if isinstance(ask, AllReduceOp):
        return AllReduceOp(torch.empty(shards * len(ask.vector), device="meta"))
    sends = tuple(
        replace(post, frame=Sized(shards * len(post.frame)), max_bytes=shards * post.max_bytes)
        for post in ask.sends
    )
    recvs = tuple(replace(take, max_bytes=shards * take.max_bytes) for take in ask.recvs)
    return CommStep(sends, recvs)


class SiteProgram(Network[None]):
    """The programs of the ranks of one site, run as that of one worker.

    Args:
        programs: one of each rank.
        observers: one of each rank; they see its communication with other sites.
        rank: of the site.
    """

    def __init__(
        self, programs: Sequence[Program[None]], observers: Sequence[Observer], rank: int
    ) -> None:
        super().__init__(programs, observers, shards=len(programs))
        self._rank = rank
        self._busy: dict[int, float] = {}

    def program(self) -> Program[None]:
        """Computes while any rank does, and then sends what all of them have to send."""
        try:
            self.start()
            while self.asks or self._busy:
                self.deliver()
                if self._busy:
                    busy, self._busy = self._busy, {}
                    yield Busy(max(busy.values()))
                    for shard in sorted(busy):
                        self.resume(shard, None)
                elif self.asks:
                    yield from self._with_other_sites()
        finally:
            self.close()

    def request(self, who: int, ask: WorkOp | Busy) -> None:
        """Begins a request, or notes that the rank computes."""
        assert not isinstance(ask, (Begin, Await)), "`run_training` refuses them"
        if isinstance(ask, Busy):
            self._busy[who] = ask.seconds
        else:
            super().request(who, ask)

    def send(self, who: int, sends: Sequence[Send]) -> None:
        """Delivers frames inside the site; those for other sites leave later, together."""
        if isinstance(self.asks[who], SiteOp):
            super().send(who, sends)

    def is_ready(self, who: int) -> bool:
        """Returns whether a request can be answered inside the site."""
        return isinstance(self.asks[who], SiteOp) and super().is_ready(who)

    def rank_of(self, who: int) -> int:
        """Returns the site's rank."""
        return self._rank

    def _with_other_sites(self) -> CommCoroutine[None]:
        """Runs one step with other sites for all ranks that wait for one."""
        shards = [s for s in sorted(self.asks) if not isinstance(self.asks[s], SiteOp)]
        steps = {s: step for s in shards if (step := self.step_of(s)) is not None}
        if not shards:
            raise TransportError(f"ranks of site {self._rank} wait for each other: {self.asks}")
        if not steps:
            vectors = [self.vector_of(shard) for shard in shards]
            summed = yield AllReduceOp(torch.cat(vectors))
            assert isinstance(summed, torch.Tensor)
            for shard, part in zip(shards, torch.split(summed, [*map(len, vectors)]), strict=True):
                self.answer(shard, part.clone())
            return
        frames = yield from sendrecv(
            tuple(send for step in steps.values() for send in step.sends),
            tuple(recv for step in steps.values() for recv in step.recvs),
        )
        left = iter(frames)
        for shard, step in steps.items():
            self.answer(shard, [next(left) for _ in step.recvs])
