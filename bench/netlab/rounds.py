"""One rank of a job that times rounds of methods: seconds, framed bytes, and how the time splits.

Run by bench/netlab/lab.py, as in
`python -m bench.netlab.lab run -- -m bench.netlab.rounds --methods ring --params 25600000`.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from bench.netlab.lab import own_counters, report
from thinwire.algorithm.compress import QSGD
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.algorithm.stats import Stats
from thinwire.cli.plan.measure import Work, agreed_coding, measured_link

EIGHT = QSGD(bits=8, norm="max", bucket=1024, coding="fixed")
METHODS: dict[str, Any] = {
    "vanilla": tw.vanilla(),
    "delegate": tw.vanilla(delegate=True),
    "exact gather": {**tw.vanilla(), "exchange": tw.Gather(tw.NoFeedback())},
    "exact ring": {**tw.vanilla(), "exchange": tw.Ring()},
    "ring": tw.qprsgd_ring(H=1),
    "ring hops": tw.qprsgd_ring(H=1, form="ring"),
    "gossip": tw.qprsgd_gossip(H=1),
    "server": tw.qsparse_local_sgd(H=1, density=0.01, exchange=tw.Server()),
    "gather": tw.qsparse_local_sgd(H=1, density=0.01, exchange=tw.Gather()),
    "server 8 bits": tw.qsparse_local_sgd(1, EIGHT, tw.Server(tw.Feedback(), downlink=EIGHT)),
    "gather 8 bits": tw.qsparse_local_sgd(1, EIGHT, tw.Gather()),
    "settled default": tw.qsparse_local_sgd(1, tw.qsparse_local_sgd()["compressor"].settled),
}
ALL_REDUCE = "torch's all_reduce"
DILOCO = "torchft DiLoCo"
POWERSGD = {f"PowerSGD, rank {rank}": rank for rank in (1, 4)}
MOST = 40
"""The most rounds of one kind that are timed."""


class Weights(nn.Module):
    """A model that computes nothing: one vector, or square matrices of about as many entries."""

    def __init__(self, params: int, matrices: int) -> None:
        super().__init__()
        shapes = [(math.isqrt(params // matrices),) * 2] * matrices if matrices else [(params,)]
        self.w = nn.ParameterList(torch.randn(shape) for shape in shapes)

    def forward(self) -> list[torch.Tensor]:
        return [w.view_as(w) for w in self.w]


class Peer:
    """Another library's communication, as a round of the same weights.

    Args:
        method: torch's all_reduce, torchft's DiLoCo, or DDP with PowerSGD, whose round is a step.
        model: the weights.
    """

    def __init__(self, method: str, model: Weights) -> None:
        self.method, self.model, self.stats = method, model, Stats()
        self.close: Callable[[], None] = lambda: None
        if method == ALL_REDUCE:
            return
        # Imported late, since it takes seconds.
        import peer_methods

        def inner(model: nn.Module) -> torch.optim.Optimizer:
            return torch.optim.SGD(model.parameters(), lr=0.1)

        if method == DILOCO:
            given = {"algorithm": "diloco", "H": 1, "outer_lr": 0.7, "momentum": 0.9}
            _, self.optimizer, self.close = peer_methods.torchft(model, inner, given)
        else:
            given = {"hook": "powersgd", "rank": POWERSGD[method], "init_sync": False}
            self.wrapped = peer_methods.hooked(model, given)
            # Its first two steps are not compressed; `timed` leaves out those and this one.
            self.sync()

    def sync(self) -> None:
        if self.method == ALL_REDUCE:
            for weight in self.model.w:
                dist.all_reduce(weight.detach())
                weight.detach().div_(dist.get_world_size())
        elif self.method == DILOCO:
            self.optimizer.step()  # Without gradients it only runs torchft's hooks.
        else:
            # The weights stand in for their gradients.
            self.model.zero_grad()
            torch.autograd.backward(self.wrapped(), [w.detach() for w in self.model.w])


def agreed(seconds: float) -> float:
    """Returns the most that any rank says."""
    most = torch.tensor([seconds], dtype=torch.float64)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    return float(most)


@dataclass(frozen=True)
class Took:
    """What one round took on one rank.

    Args:
        local: seconds of its local steps.
        sync: seconds of the rest.
        step: seconds on a core of one of those steps.
        ended: when it ended, by the clock that all hosts of a lab share.
    """

    local: float
    sync: float
    step: float
    ended: float


def flowing(one: Callable[[int, bool], Took], H: int, rounds: int) -> float:
    """Returns the median seconds of rounds that follow each other freely."""
    dist.barrier()
    ends = []
    for _ in range(rounds + 1):
        one(H, False)
        ends.append(time.perf_counter())
    return statistics.median(b - a for a, b in pairwise(ends))


def spanned(took: list[Took]) -> list[float]:
    """Returns the seconds of each round, from the first rank's start to the last rank's end."""
    # Ranks that share cores do not leave a barrier at once, so each one's own seconds are fewer.
    marks = torch.tensor([[t.sync - t.ended, t.ended] for t in took], dtype=torch.float64)
    dist.all_reduce(marks, dist.ReduceOp.MAX)
    return marks.sum(1).tolist()


def timed(method: str, said: argparse.Namespace) -> dict[str, Any]:
    """Returns what rounds of a method took on the slowest rank, local steps between them."""
    rank, N = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = Weights(said.params, said.matrices)
    d = sum(weight.numel() for weight in model.w)
    optimizer: Any
    if method in METHODS:
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = tw.LocalSGD(model, inner, **METHODS[method])
    else:
        optimizer = Peer(method, model)
    # The planner's model of coding is that of one vector.
    split = method in METHODS and not said.matrices
    work = Work(optimizer.worker.members.transport) if split else None
    draw = torch.Generator().manual_seed(rank)

    def one(H: int, together: bool = True) -> Took:
        dist.barrier() if together else None
        began, worked = time.perf_counter(), time.thread_time()
        for _ in range(H):
            for weight in model.w:
                weight.detach().add_(torch.randn(weight.shape, generator=draw), alpha=0.01)
        stepped, step = time.perf_counter(), (time.thread_time() - worked) / H
        dist.barrier() if together and said.apart else None
        talked = time.perf_counter()
        optimizer.sync() if work is None else work.note(optimizer.sync)
        ended = time.perf_counter()
        return Took(stepped - began, ended - talked, step, ended)

    # The first round loads kernels, the second says how long one takes.
    one(said.hs[0])
    began = time.perf_counter()
    one(said.hs[0])
    alone = agreed(time.perf_counter() - began)
    before = optimizer.stats.totals()
    if work is not None:
        work.rounds.clear()
    rounds = max(said.rounds, min(MOST, int(said.seconds / alone)))
    took: dict[int, list[Took]] = {H: [] for H in said.hs}
    counted = own_counters()
    for _ in range(rounds):
        for H in said.hs:
            took[H].append(one(H))
    dist.barrier()
    most_counted = max(b - a for a, b in zip(counted, own_counters(), strict=True))
    interface = agreed(most_counted) / (rounds * len(said.hs))
    _, sent, received = (
        (b - a) / (rounds * len(said.hs))
        for a, b in zip(before, optimizer.stats.totals(), strict=True)
    )
    medians = None if work is None else work.medians()
    coding = None
    if medians is not None:
        found = agreed_coding(medians, received, Sizes(optimizer.compressor, said.params))
        coding = [found.own, found.decode]
    freely = {H: flowing(one, H, rounds) for H in said.hs} if said.freely else {}
    # What the busiest line carries: a master answers when it has heard all.
    exchange = METHODS.get(method, {}).get("exchange")
    busy = sent + received if isinstance(exchange, tw.Server) else max(sent, received)
    own = [busy, sum(optimizer.stats.sent.values())]
    for H in said.hs:
        own += [statistics.median(each.local for each in took[H])]
        own += [statistics.median(each.sync for each in took[H])]
        own += [statistics.median(each.local + each.sync for each in took[H])]
    own += [statistics.median(each.step for each in took[said.hs[-1]])]
    every = [torch.zeros(len(own), dtype=torch.float64) for _ in range(N)]
    dist.all_gather(every, torch.tensor(own, dtype=torch.float64))
    most = torch.stack(every).max(0).values.tolist()
    parts = ("local", "sync", "round")
    times = {
        H: dict(zip(parts, most[2 + 3 * n : 5 + 3 * n], strict=True)) for n, H in enumerate(said.hs)
    }
    for H, seconds in freely.items():
        times[H]["freely"] = agreed(seconds)
    worked: list[Any] = [None] * N
    dist.all_gather_object(worked, medians)
    spans = spanned(took[said.hs[-1]])
    if isinstance(optimizer, Peer):
        optimizer.close()
    return {"method": method, "params": d, "workers": N, "busiest": most[0],
            "interface": interface, "spans": spans,
            "framed": own[1], "times": times, "step": most[-1], "rounds": rounds,
            "work": worked, "coding": coding}  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser()
    methods = *METHODS, ALL_REDUCE, DILOCO, *POWERSGD
    parser.add_argument("--methods", nargs="+", choices=methods, default=["ring"])
    parser.add_argument("--params", type=int, default=1_000_000)
    parser.add_argument("--matrices", type=int, default=0, help="so many, instead of one vector")
    parser.add_argument("--hs", type=int, nargs="+", default=[1], help="local steps of a round")
    parser.add_argument("--rounds", type=int, default=3, help="of each H, at least")
    parser.add_argument("--seconds", type=float, default=0.0, help="so many more as fill them")
    parser.add_argument("--latency", action="store_true", help="measure that, too")
    parser.add_argument("--apart", action="store_true", help="steps over, all wait for all")
    parser.add_argument("--freely", action="store_true", help="also rounds that wait for none")
    parser.add_argument("--out")
    said = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    latency = measured_link().latency if said.latency else None
    results = []
    for method in said.methods:
        results.append({**timed(method, said), "latency": latency})
        gc.collect()
        if dist.get_rank() == 0:
            print(json.dumps(results[-1]), flush=True)
    report(framed=int(sum(result["framed"] for result in results)))
    if said.out and dist.get_rank() == 0:
        with open(said.out, "w") as file:
            json.dump(results, file)
    dist.barrier()
    dist.destroy_process_group()
    os._exit(0)


if __name__ == "__main__":
    main()
