"""Where gossip comes to rest on a quadratic: what is quantized, when it mixes, what is corrected.

python -m bench.gossip_floor      # two minutes on one core
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass

import torch
from torch import Tensor

from bench import stored
from bench.stored_tables import record
from thinwire.algorithm.baselines import DPSGD
from thinwire.algorithm.compress import QSGD, Compressor, Identity
from thinwire.algorithm.exchange import Exchange, Gossip, RoundContext
from thinwire.algorithm.topology import Hypercube, RingGraph, Star, Topology
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.errors import NonFiniteError
from thinwire.transport.ranks.base import CommOp, CommResult
from thinwire.transport.ranks.network import Network

D, N, H, STEP_SIZE, BEFORE, AFTER = 256, 8, 5, 0.1, 150, 50
OPERATORS: dict[str, Compressor] = {
    "exact": Identity(),
    **{
        f"{bits} bits": QSGD(bits=bits, norm="max", scale="none", bucket=1024, coding="fixed")
        for bits in (8, 4, 2)
    },
}
GRAPHS: dict[str, Topology] = {
    "hypercube": Hypercube(),
    "ring graph": RingGraph(),
    "star": Star(),
}
EIGHT = OPERATORS["8 bits"]
EXCHANGES: dict[str, Exchange] = {"differences (Gossip)": Gossip(), "models (DPSGD)": DPSGD()}


class Quiet:
    """Watches nothing."""

    def asked(self, ask: CommOp, rank: int) -> None:
        """Does nothing."""

    def answered(self, ask: CommOp, answer: CommResult, rank: int) -> None:
        """Does nothing."""


@dataclass(frozen=True)
class Rest:
    """Relative root-mean-square errors at rest; infinite where a run diverged."""

    mean_model: float
    workers: float


@dataclass(frozen=True)
class Problem:
    """f_i(x) = 1/2 sum_k lam[i, k] (x_k - centres[i, k])^2, and the minimum of their mean."""

    lam: Tensor
    centres: Tensor
    goal: Tensor
    seed: int


def quadratic(seed: int) -> Problem:
    draws = torch.Generator().manual_seed(seed)
    goal = torch.randn(D, generator=draws)
    around = torch.randn(N, D, generator=draws)
    lam = torch.linspace(0.5, 1.0, D).expand(N, D)
    return Problem(lam, goal + around - around.mean(0), goal, seed)


def uneven(seed: int) -> Problem:
    draws = torch.Generator().manual_seed(seed)
    lam = 0.1 + 0.9 * torch.rand(N, D, generator=draws)
    centres = torch.randn(N, D, generator=draws)
    return Problem(lam, centres, (lam * centres).sum(0) / lam.sum(0), seed)


def come_to_rest(exchange: Exchange, C: Compressor, problem: Problem) -> Rest:
    lam, centres, goal, seed = problem.lam, problem.centres, problem.goal, problem.seed
    spans, x = Spans.of(D), torch.zeros(N, D)

    def ctx(rank: int, round: int) -> RoundContext:
        return RoundContext(rank, N, round, Key(seed, round, rank), C, spans, 0)

    def error(of: Tensor) -> float:
        return float((of - goal).double().square().sum(-1).mean())

    mems = [exchange.init(ctx(rank, 0)) for rank in range(N)]
    middle, workers = 0.0, 0.0
    for round in range(BEFORE + AFTER):
        moved = x
        for _ in range(H):
            moved = moved - STEP_SIZE * lam * (moved - centres)
        talks = [
            exchange.round(x[rank], x[rank] - moved[rank], mems[rank], ctx(rank, round))
            for rank in range(N)
        ]
        try:
            said = Network(talks, [Quiet()] * N).run()
        except NonFiniteError:
            return Rest(float("inf"), float("inf"))
        x = x - torch.stack([direction for direction, _ in said])
        mems = [exchange_state for _, exchange_state in said]
        if round >= BEFORE:
            middle += error(x.mean(0)) / AFTER
            workers += error(x) / AFTER
    size = float(goal.double().square().sum())
    return Rest((middle / size) ** 0.5, (workers / size) ** 0.5)


def shown(rest: Rest) -> str:
    return f"{rest.mean_model:.1e} / {rest.workers:.1e}" if rest.workers < 10 else "diverged"


def main() -> None:
    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    torch.set_num_threads(1)
    stored.origin()
    floors = [
        [name, *(shown(come_to_rest(exchange, C, quadratic(0))) for C in OPERATORS.values())]
        for name, exchange in EXCHANGES.items()
    ]
    mixings = []
    for name, graph in GRAPHS.items():
        ways = Gossip(graph, "before"), Gossip(graph), Gossip(graph, correction=0.5)
        mixings.append([name, *(shown(come_to_rest(way, EIGHT, uneven(0))) for way in ways)])
    tables = {
        "floor": stored.table(["what is quantized", *OPERATORS], floors),
        "mixing": stored.table(["graph", "before", "after", "after, `correction=0.5`"], mixings),
    }
    for name, table in tables.items():
        record("papers", name, "python -m bench.gossip_floor", table.splitlines())


if __name__ == "__main__":
    main()
