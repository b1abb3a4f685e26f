"""Short runs of every method that goes piece by piece: in one process, and as jobs over Gloo."""

from __future__ import annotations

import hashlib

import torch
from torch import nn

import thinwire as tw
from tests.helpers.thresholds import MEMORY, PIECES, WIRE, shrunk

DEFAULT = tw.qsparse_local_sgd()["compressor"]
METHODS = {
    "default": tw.qsparse_local_sgd(),
    "outer momentum": tw.qsparse_local_sgd(outer_momentum=0.3),
    "halved": tw.qsparse_local_sgd() | {"residual": "bfloat16"},
    "one bit": tw.qsparse_local_sgd(density=0.05),
    "by tensor": tw.qsparse_local_sgd(compressor={"*bias": tw.Identity(), "*": DEFAULT}),
    "sharded": tw.qsparse_local_sgd(exchange=tw.Sharded(tw.Feedback(decay=0.9))),
    "sparseloco": tw.sparseloco(),
    "qprsgd_ring": tw.qprsgd_ring() | {"exchange": tw.Ring(pipeline=100)},
    "two laps": {"compressor": tw.Sign(), "exchange": tw.Ring("ring", tw.Feedback(), pipeline=100)},
    "diloco": tw.diloco() | {"exchange": tw.Ring(pipeline=100)},
    "server": tw.qsparse_local_sgd(exchange=tw.Server()),
    "marsit": tw.marsit(K=2),
    "gossip": tw.qprsgd_gossip(),
}
ROUNDS = (0, 1, 5, 100)
"""The default keeps all entries, most, a quarter and a twentieth."""


def model_of(dtype: torch.dtype = torch.float32) -> nn.Module:
    """Returns 1,090 parameters; in half precision one tensor is not contiguous, too."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(21, 30), nn.Linear(30, 10), nn.Linear(10, 12, bias=False))
    if dtype != torch.float32:
        model[0].weight = nn.Parameter(model[0].weight.detach().t().contiguous().t())
    return model.to(dtype)


def worker_of(model: nn.Module, method: dict, **more) -> tw.LocalSGD:
    return tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **method, **more)


def learn(worker: tw.LocalSGD, rank: int, round: int) -> None:
    """Jumps to that round, and changes the model as local steps would."""
    worker.worker.fast_forward(round, {})
    draws = torch.Generator().manual_seed(100 * round + rank)
    with torch.no_grad():
        for p in worker.param_groups[0]["params"]:
            p.add_(torch.randn(p.shape, generator=draws).to(p.dtype), alpha=0.1)


def digest(worker: tw.LocalSGD) -> str:
    """Returns a hash of all that a worker holds."""
    state, params = worker.worker.state, worker.param_groups[0]["params"]
    held = state.anchor, *state.exchange_state.values(), *state.outer.values(), *params
    return hashlib.sha256(b"".join(t.detach().double().numpy().tobytes() for t in held)).hexdigest()


def trained(method: dict, N: int, dtype: torch.dtype = torch.float32) -> list[tw.LocalSGD]:
    workers = [worker_of(model_of(dtype), method, group=tw.Seat(r, N)) for r in range(N)]
    cluster = tw.LockStep(workers)
    for round in ROUNDS:
        for rank, worker in enumerate(workers):
            learn(worker, rank, round)
        cluster.sync()
    return workers


def over_gloo(rank, N, args, emit) -> None:
    """Trains with each method, with all thresholds small: plain, and encrypted by each key."""
    with shrunk(MEMORY | WIRE | PIECES):
        for name, method in METHODS.items():
            for key in (None, *args["keys"]):
                worker = worker_of(model_of(), method, group=key and tw.Private(None, key))
                for round in ROUNDS:
                    learn(worker, rank, round)
                    worker.sync()
                emit("trained", name=name, digest=digest(worker))


def in_lock_step(name: str, N: int) -> list[str]:
    """Returns what `over_gloo` must give on each rank."""
    with shrunk(PIECES):
        return [digest(worker) for worker in trained(METHODS[name], N)]
