"""A plain group of workers in one process, as processes of `torchrun` are, in which one goes wrong.

It answers the very talks that run over a process group, from the first hello on: `LocalSGD.join`
and `LocalSGD.steps`. A frame comes in order or not at all; who waits for a worker that is gone
is told `PeerLost`, and is gone itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD

from thinwire import Exchange, LocalSGD, Seat
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.ledger import Ledger
from thinwire.errors import PeerLost, ThinwireError, TransportError
from thinwire.transport.ranks.base import AllReduceOp, CommStep
from thinwire.transport.ranks.network import Network

D = 9
Bits = dict[str, Tensor]


@dataclass(frozen=True)
class Setting:
    """What a group runs.

    Args:
        exchange, compressor, H: as `LocalSGD` takes them.
        lossy: what becomes of a round's message that is lost: "mended" by replicas, "without" it
            for that round, or None: the run ends.
        books: whether its updates are booked.
        least: the fewest workers it is for.
        steps: how many local steps it takes, on from the first meeting.
        shards: ranks that hold one replica together; who is who goes by site, then by shard.
        relays: whether frames come by way of others, so that a frame is known by whose it is.
        late, fragments: as `LocalSGD` takes them; the model has a tensor for each fragment.
    """

    exchange: Exchange
    compressor: Compressor
    H: Any = 1
    lossy: str | None = None
    books: bool = True
    least: int = 1
    steps: int = 2
    relays: bool = False
    shards: int = 1
    late: int = 0
    fragments: int = 1


@dataclass(frozen=True)
class Fault:
    """What befalls one worker at one of its yields.

    Args:
        rank: whose it is.
        at: which of its yields, from 0.
        what: "dies"; or of a frame it takes: "lost", "late", "wrong", "stale", "twice".
        n: of a death, how many posts still leave; in an all-reduce, how many of the others are
            handed the sum, -1 where not even its vector was handed over. Else which take.
        drops: whether what a worker that is gone had posted, and nobody has taken, is gone too.
        told: whether a post to a worker that is gone is an error, as the engine may have it.
    """

    rank: int
    at: int
    what: str
    n: int = 0
    drops: bool = False
    told: bool = False


@dataclass(frozen=True)
class Shape:
    """A yield as a fault sees it: how many posts, whom it takes from, or an all-reduce."""

    sends: int
    recvs: tuple[int, ...]
    reduces: bool


def learned(rank: int, step: int) -> Tensor:
    """Returns what a worker moves by in a local step, (D,) float32."""
    return torch.randn(D, generator=torch.Generator().manual_seed(1000 * rank + step))


class Group(Network):
    """N workers, each as far as it comes; of several shards, N S of them, site by site."""

    def __init__(self, setting: Setting, N: int, steps: int, faults: Sequence[Fault] = ()) -> None:
        S = setting.shards
        self.N, self.steps, self.setting = N * S, steps, setting
        self.faults = {(f.rank, f.at): [] for f in faults}
        for f in faults:
            self.faults[f.rank, f.at].append(f)
        self.drops = any(f.drops for f in faults)
        self.told = any(f.told for f in faults)
        self.left_mail = self.met_gone = False
        self.params = [
            [Parameter(part) for part in self.cut(torch.full((D,), 0.5 + (rank > 0)))]
            for rank in range(self.N)
        ]
        self.workers = [
            LocalSGD(
                p, SGD(p, lr=1.0), compressor=setting.compressor, exchange=setting.exchange,
                H=setting.H, group=Seat(rank // S, N, rank % S, S),
                ledger=Ledger() if setting.books else None,
                late=setting.late, fragments=setting.fragments,
            )
            for rank, p in enumerate(self.params)
        ]  # fmt: skip
        self.held: list[list[Bits]] = [[] for _ in range(self.N)]
        self.shapes: list[list[Shape]] = [[] for _ in range(self.N)]
        self.rounds: list[list[int]] = [[] for _ in range(self.N)]
        self.errors: dict[int, ThinwireError] = {}
        self.dead: set[int] = set()
        self.past: dict[tuple[int, int], bytes] = {}
        self.handed: dict[int, Tensor] = {}
        self.sums = self.N
        super().__init__([self.life(rank) for rank in range(self.N)], shards=S)
        self.start()
        while self.asks:
            self.move()

    def life(self, rank: int) -> Any:
        worker = self.workers[rank]
        yield from worker.join()
        for step in range(self.steps):
            grads = self.cut(learned(rank // self.setting.shards, step))
            for p, grad in zip(self.params[rank], grads, strict=True):
                p.grad = grad
            yield from worker.steps()
            if self.setting.late:
                # What a round comes to counts when it is taken up, and then the model has it.
                self.held[rank].append({"model": parameters_to_vector(self.params[rank]).detach()})
                continue
            state, _ = worker.worker.capture()
            held = {"anchor": state.anchor, "agreed": worker.agreed, **state.exchange_state}
            self.held[rank].append({name: value.clone() for name, value in held.items()})
        if self.setting.late:
            yield from worker.runner.sync_coroutine()

    def cut(self, vector: Tensor) -> list[Tensor]:
        """Returns a vector as the tensors of the model."""
        return [part.clone() for part in torch.tensor_split(vector, self.setting.fragments)]

    @property
    def done(self) -> set[int]:
        return set(self.results)

    @property
    def departed(self) -> set[int]:
        return self.dead | set(self.errors)

    def move(self) -> None:
        """Lets all that can go on do so; whoever is late only where nobody else can."""
        able = [rank for rank in list(self.asks) if self.ready(rank)]
        soon = [rank for rank in able if not self.struck(rank, "late")] or able
        for rank in soon:
            if rank in self.asks and self.ready(rank):
                self.receive(rank)
        if soon:
            return
        if all(isinstance(ask, AllReduceOp) for ask in self.asks.values()):
            self.reduce()
            return
        lost = {rank: self.waits_for(rank) for rank in self.asks}
        told = [rank for rank, source in lost.items() if source in self.departed]
        assert told, f"every rank waits for ever: {self.asks}"
        for rank in told:
            self.end(rank, PeerLost(lost[rank], "its connection is closed"))

    def struck(self, rank: int, what: str) -> list[Fault]:
        at = len(self.shapes[rank]) - 1
        return [f for f in self.faults.get((rank, at), ()) if f.what == what]

    def ready(self, rank: int) -> bool:
        return self.step_of(rank) is not None and self.is_ready(rank)

    def receive(self, rank: int) -> None:
        frames = []
        for n, source in enumerate(self.shapes[rank][-1].recvs):
            way = source, rank
            frame = self.mail.take(way)
            for fault in self.faults.get((rank, len(self.shapes[rank]) - 1), ()):
                if fault.n == n and fault.what != "dies":
                    frame = self.spoil(fault.what, way, frame)
            self.past[way] = frame or self.past.get(way, b"")
            frames.append(frame)
        try:
            self.answer(rank, frames)
        except ThinwireError as error:  # A frame is too long: the network's own error.
            self.end(rank, error)

    def spoil(self, what: str, way: tuple[int, int], frame: bytes) -> bytes:
        if what == "twice":
            self.mail.setdefault(way, []).insert(0, frame)
        if what == "wrong":
            return frame[:-1] + bytes([frame[-1] ^ 16])
        if what == "stale":
            return self.past.get(way, frame[:-1])
        return b"" if what == "lost" else frame

    def reduce(self) -> None:
        """All who are left have come to an all-reduce: it ends well only if all came."""
        vectors = {rank: ask.vector for rank, ask in self.asks.items()} | self.handed
        there, S = list(self.asks), self.shards
        # The ranks that hold the same shard add up among themselves.
        parts = [[vectors[rank] for rank in sorted(vectors) if rank % S == s] for s in range(S)]
        fine = [rank for rank in there if len(parts[rank % S]) == self.N // S]
        if self.handed:
            (dead,) = self.handed
            failed = [rank for rank in fine if rank % S == dead % S][self.sums :]
            fine, self.handed = [rank for rank in fine if rank not in failed], {}
        totals = [torch.stack(part).sum(0) if part else None for part in parts]
        for rank in there:
            if rank in fine:
                self.answer(rank, totals[rank % S].clone())
            else:
                self.end(rank, TransportError(f"all-reduce failed on rank {rank}"))

    def resume(self, rank: int, answer: Any) -> None:
        try:
            super().resume(rank, answer)
        except ThinwireError as error:
            self.end(rank, error)

    def request(self, rank: int, ask: Any) -> None:
        self.asks[rank] = ask
        step = self.step_of(rank) or CommStep()
        sources = tuple(self.peer(rank, recv.source) for recv in step.recvs)
        self.shapes[rank].append(Shape(len(step.sends), sources, isinstance(ask, AllReduceOp)))
        self.rounds[rank].append(self.workers[rank].worker.round)
        death = next(iter(self.struck(rank, "dies")), None)
        if isinstance(ask, AllReduceOp) and death is not None and death.n >= 0:
            self.handed, self.sums = {rank: ask.vector}, death.n
        for send in step.sends if death is None else step.sends[: death.n]:
            assert len(send.frame) <= send.max_bytes
            to = self.peer(rank, send.to)
            self.met_gone |= to in self.departed
            if self.told and to in self.departed:
                raise PeerLost(to, "its connection is closed")
            self.send(rank, [send])
        if death is not None:
            self.dead.add(rank)
            self.leave(rank)

    def end(self, rank: int, error: ThinwireError) -> None:
        self.errors[rank] = error
        if isinstance(error, TransportError):
            self.leave(rank)
        self.asks.pop(rank, None)
        self.coroutines[rank].close()

    def leave(self, rank: int) -> None:
        self.asks.pop(rank, None)
        self.coroutines[rank].close()
        for to in range(self.N):
            self.left_mail |= (rank, to) in self.mail
            if self.drops:
                self.mail.pop((rank, to), None)


SPOILT = ("lost", "wrong", "stale", "twice")


def each_way(setting: Setting, N: int, steps: int, fault: Fault) -> Iterator[Group]:
    """Yields the group with this fault, in each way in which a connection may break.

    What was posted and not yet taken is still there or gone, and a post to who is gone is an error
    or not. Only where a run so far met the difference is there another: up to there they are one.
    """
    ways, seen = [fault], {fault}
    for way in ways:
        group = Group(setting, N, steps, [way])
        yield group
        others = {replace(way, drops=way.drops or group.left_mail)}
        others.add(replace(way, told=way.told or group.met_gone))
        ways += sorted(others - seen, key=repr)
        seen |= others


def every_fault(calm: Group, kinds: Sequence[str] = ("dies", "late", *SPOILT)) -> Iterator[Fault]:
    """Yields each fault of these kinds at each yield of each worker of a calm run."""
    for rank, shapes in enumerate(calm.shapes):
        for at, shape in enumerate(shapes):
            if "dies" in kinds:
                for n in range(-1, calm.N) if shape.reduces else range(shape.sends + 1):
                    yield Fault(rank, at, "dies", n)
            # What a worker says to itself never touches a wire.
            others = [n for n, source in enumerate(shape.recvs) if source != rank]
            for n in others:
                yield from (Fault(rank, at, what, n) for what in SPOILT if what in kinds)
            if others and "late" in kinds:
                # Whichever of its frames is late, its answer is.
                yield Fault(rank, at, "late", others[0])
