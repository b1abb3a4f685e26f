"""Scripts for DDP with the changed line, on two machines of two ranks."""

from __future__ import annotations

import copy
import os
from contextlib import nullcontext
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn

import thinwire as tw
from tests.integration.groups.loop_jobs import normed, values
from tests.integration.groups.ways import H, Me, net
from thinwire.script.ddp_mode import world


def rows(step: int, ranks: slice) -> Tensor:
    """The batches of these of the four ranks."""
    return torch.randn(4, 8, 16, generator=torch.Generator().manual_seed(step))[ranks].flatten(0, 1)


def loss_of(model: Any, x: Tensor) -> Tensor:
    return (model(x).float() - x[:, :2]).square().mean()


def train(model: Any, optimizer: Any, steps: range, dtype: torch.dtype = torch.float32) -> None:
    rank = dist.get_rank()
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, rows(step, slice(rank, rank + 1)).to(dtype)).backward()
        optimizer.step()


def wrapped(me: Me, model: nn.Module | None = None, **given: Any) -> tuple[Any, Any]:
    me.group()
    model = tw.DistributedDataParallel(model or net(), **{"H": H, **given})
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


def accumulates_clips_and_scales(me: Me) -> dict[str, Any]:
    model, _ = wrapped(me, **tw.local_sgd(H=H), gradient_as_bucket_view=True, bucket_cap_mb=0.001)
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.5), torch.amp.GradScaler("cpu")
    own = slice(me.process, me.process + 1)
    for step in range(6):
        optimizer.zero_grad()
        for part in range(2):
            overflows = torch.inf if (step, part, me.process) == (3, 0, 3) else 1
            with nullcontext() if part else model.no_sync():
                scaler.scale(overflows * loss_of(model, rows(2 * step + part, own))).backward()
            if step == part == 0:
                unsynced = values(p.grad for p in model.parameters())
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
    size = dist.get_world_size(model.process_group)
    return {"end": values(model.parameters()), "unsynced": unsynced, "size": size}


def freezes_and_unfreezes(me: Me) -> dict[str, Any]:
    raw = net()
    raw[0].requires_grad_(False)
    model, optimizer = wrapped(me, raw)
    train(model, optimizer, range(2))
    raw[0].requires_grad_(True)
    train(model, optimizer, range(2, 4))
    raw[2].requires_grad_(False)
    own = list(raw.parameters())  # After the loop, this call would swap in the global model.
    train(model, optimizer, range(4, 9))
    return {"own": values(own), "saved": values(raw.state_dict().values())}


class Branches(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.each = nn.ModuleList(net(seed) for seed in range(2))
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.before = float(self.seen)
        self.seen += 1 + dist.get_rank()
        return self.each[dist.get_rank() % 2](x)


def has_unused_parameters_and_a_buffer(me: Me) -> dict[str, Any]:
    found = {}
    for shares in (False, True):
        given = {"find_unused_parameters": True, "broadcast_buffers": shares, "buffers": "local"}
        model, optimizer = wrapped(me, Branches(), **given)
        train(model, optimizer, range(3))
        found[shares] = model.module.before
    return {"own": values(model.parameters()), "seen": found}


def calls_the_module(me: Me) -> None:
    model, optimizer = wrapped(me)
    train(model.module, optimizer, range(5))


def has_uneven_inputs(me: Me, late: int) -> dict[str, Any]:
    model, optimizer = wrapped(me, normed(), late=late)
    for counts in ((3, 8, 5, 2), (7, 1, 4, 4)):
        with model.join():
            train(model, optimizer, range(counts[me.process]))
    train(model, optimizer, range(1))
    return {"own": values(model.parameters()), "saved": values(model.state_dict().values())}


def reads_alone(me: Me, dtype: torch.dtype = torch.float32, **settings: Any) -> dict[str, Any]:
    """Trains twice; the second time the last rank alone reads the model after every step."""
    ends, read, right = [], [], []
    for looks in (False, True):
        model, optimizer = wrapped(me, normed().to(dtype), **settings)
        params = list(model.parameters())  # After the loop, this call may swap in the global model.
        for step in range(7):
            train(model.train(), optimizer, range(step, step + 1), dtype)
            if not looks:
                # The rows for which this rank is responsible.
                rounds = model.rounds[0]
                rounds.runner.finish_begun()
                right.append(rounds.anchor.to(dtype).float().tolist())
            elif me.process == 3:
                state = copy.deepcopy(model.state_dict())
                optimizer.state_dict()
                with model.rounds[0].agreed_model():
                    assert values(model.state_dict().values()) == values(state.values())
                with torch.no_grad():
                    model.eval()(x := rows(0, slice(1)).to(dtype))
                assert values(model.parameters()) == values(
                    state[name] for name, _ in model.named_parameters()
                )
                read.append([p.detach().float().clone() for p in model.parameters()])
                model(x)  # Some scripts evaluate with gradients.
            dist.barrier()
        train(model.train(), optimizer, range(7, 8), dtype)
        local_weights = values(params)
        model.finish()
        ends.append((local_weights, values(params)))
    return {"unchanged": ends[0] == ends[1], "read": read, "rows": right}


def is_placed(me: Me, nodes: tuple[int, ...], sizes: tuple[Any, ...], **given: Any) -> Any:
    me.group()
    os.environ["GROUP_RANK"] = str(nodes[me.process])
    model, optimizer = wrapped(me, ranks_per_worker=sizes[me.process], **given)
    train(model, optimizer, range(2))
    model.finish()
    worker = model.rounds[0].worker
    return worker.members.N, worker.site.ranks, values(model.parameters())


def uses_localsgd(me: Me) -> None:
    model = net()
    tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), group=me.group())


def resumes(me: Me, before: Any, after: Any, one_file: bool, **settings: Any) -> dict[str, Any]:
    """Saves between two rounds, and resumes with so many ranks in a worker."""
    model, optimizer = wrapped(me, ranks_per_worker=before, **settings)
    train(model, optimizer, range(5))
    held = [copy.deepcopy([model.state_dict(), optimizer.state_dict()])]
    if one_file:
        dist.broadcast_object_list(held)
    train(model, optimizer, range(5, 9))
    whole = values(model.state_dict().values())
    model, optimizer = wrapped(me, net(7), ranks_per_worker=after, **settings)
    model.load_state_dict(held[0][0])
    optimizer.load_state_dict(held[0][1])
    # A pass that trains makes the rounds resume, and the step after it compares the ranks.
    loss_of(model, rows(0, slice(1))).backward()
    began = values(model.state_dict().values()) == values(held[0][0].values())
    train(model, optimizer, range(5, 9))
    moments = int(optimizer.state[model.module[0].weight]["step"])
    saved, round = values(model.state_dict().values()), model.rounds[0].round
    own = values(model.parameters()) if after is None else None
    return {"began": (began, moments, round), "saved": saved, "own": own, "exact": saved == whole}


def some_load(me: Me, loads: tuple[int, ...]) -> dict[str, Any]:
    """These ranks alone load their checkpoint, after the DDP line."""
    model, optimizer = wrapped(me)
    train(model, optimizer, range(2 * H))
    held = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    model, optimizer = wrapped(me)
    if me.process in loads:
        model.load_state_dict(held[0])
        optimizer.load_state_dict(held[1])
    dist.barrier()
    with mock.patch.object(world, "SITE_LOAD_TIMEOUT", 3.0):
        train(model, optimizer, range(H))
    return {"saved": values(model.state_dict().values()), "round": model.rounds[0].round}


def resumes_gossip(me: Me) -> bool:
    given = {"ranks_per_worker": 1, **tw.choco_sgd(), "H": H}
    model, optimizer = wrapped(me, **given)
    train(model, optimizer, range(2 * H))
    held = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    train(model, optimizer, range(H))
    whole = values(model.parameters())
    model, optimizer = wrapped(me, **given)
    model.load_state_dict(held[0])
    optimizer.load_state_dict(held[1])
    train(model, optimizer, range(H))
    return values(model.parameters()) == whole


def finishes_with_loaded_weights(me: Me, loads: int) -> dict[str, Any]:
    model, optimizer = wrapped(me)
    train(model, optimizer, range(3))
    if me.process < loads:
        model.module.load_state_dict(net(7).state_dict())
    before = model.rounds[0].stats.sent.total()
    model.finish()
    return {"end": values(model.parameters()), "sent": model.rounds[0].stats.sent.total() - before}


def attaches(me: Me) -> dict[str, Any]:
    """A loop of its own, whose optimizer also steps a weight outside the wrapper."""
    me.group()
    raw, scale = net(), nn.Linear(2, 2)
    model = nn.parallel.DistributedDataParallel(raw)
    both = nn.Sequential(raw, scale)
    optimizer = torch.optim.Adam(both.parameters(), lr=0.01)
    rounds = tw.attach(both, optimizer, ranks_per_worker=2, **me.method())
    train(nn.Sequential(model, scale), optimizer, range(3))
    later = nn.parallel.DistributedDataParallel(raw, init_sync=False)
    train(nn.Sequential(later, scale), optimizer, range(3, 5))
    state = values(both.state_dict().values())
    return {"own": values(both.parameters()), "saved": state, "N": rounds.worker.members.N}


class OwnForward(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = net()

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)


def is_compiled(me: Me) -> dict[str, Any]:
    graphs = []
    model, optimizer = wrapped(me, OwnForward())
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    train(compiled, optimizer, range(5))
    return {"own": values(model.parameters()), "graphs": len(graphs)}
