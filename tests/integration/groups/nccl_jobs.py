"""Scripts beside an engine that has one of NCCL's limits; Gloo does its work."""

from __future__ import annotations

import multiprocessing
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from tests.helpers.programs import other_engine
from tests.integration.groups.ways import H, Me, net
from tests.script import join_jobs
from thinwire.snapshots import export


def connect_lazily() -> None:
    """Makes each first collective of a kind return only when all ranks have called it."""
    connected = set()

    def lazy(name: str, method: Any) -> Any:
        def call(group: Any, *given: Any, **named: Any) -> Any:
            if group is dist.group.WORLD and name not in connected:
                store = dist.distributed_c10d._get_default_store()
                store.set(f"{name}/{group.rank()}", "")
                store.wait([f"{name}/{r}" for r in range(group.size())], timedelta(seconds=20))
                connected.add(name)
            return method(group, *given, **named)

        return call

    for name in ("barrier", "allreduce"):
        setattr(dist.ProcessGroup, name, lazy(name, getattr(dist.ProcessGroup, name)))


def stops_before_first_collectives(me: Me) -> dict[str, Any]:
    connect_lazily()
    other_engine.init_process_group(
        f"file://{me.folder}/store", timedelta(seconds=60), me.N, me.rank, engine=other_engine.NAME
    )
    model = tw.DistributedDataParallel(net(), H=2)
    optimizer, total = torch.optim.SGD(model.parameters(), lr=0.1), torch.ones(1)
    torch.manual_seed(me.rank)
    for collective in (dist.barrier, lambda: dist.all_reduce(total)):
        for _ in range(2 - me.rank):
            optimizer.zero_grad()
            model(torch.randn(4, 16)).sum().backward()
            optimizer.step()
        collective()
    return {"rounds": model.rounds[0].round, "total": float(total)}


def one_rank_is_on_the_host(me: Me) -> list[float]:
    """As in the last round of a script that has called `model.cpu()` on rank 0 to save it."""
    from tests.local_steps.runtime.impostor import Far, impostor

    dist.get_backend_config = lambda group: "cuda:gloo"  # As after NCCL has stopped.
    place = Far if me.process else torch.clone
    # The ranks of a site choose alike where their state is.
    settings = me.placed(**tw.isoloco(H=2), outer_on="cpu")
    torch.manual_seed(me.rank)
    with impostor(interpreted=False):
        params = [nn.Parameter(place(torch.zeros(64, 64))) for _ in range(4)]
        optimizer = tw.LocalSGD(params, torch.optim.SGD(params, lr=0.1, foreach=False), **settings)
        for _ in range(4):
            for p in params:
                p.grad = place(torch.randn(64, 64))
            optimizer.step()
    return optimizer.anchor.tolist()


def shards_are_on_the_host(me: Me) -> dict[str, Any]:
    """As FSDP2's CPU offload leaves them, beside an engine that serves only cards."""
    from torch.distributed.tensor import DTensor, Shard

    dist.Backend.register_backend("cards", dist.ProcessGroupGloo, devices=["cuda"])
    store = f"file://{me.folder}/store-{me.rank}"
    dist.init_process_group("cards", store, timedelta(seconds=60), me.each, me.local)
    mesh, model = dist.device_mesh.DeviceMesh.from_group(dist.group.WORLD, "cpu"), nn.Module()
    whole = torch.arange(7.0 * 4).view(7, 4)
    for name, trains in (("weight", True), ("frozen", False)):
        rows = whole.chunk(2)[me.local].clone()
        shard = DTensor.from_local(rows, mesh, [Shard(0)], shape=whole.shape, stride=(4, 1))
        model.register_parameter(name, nn.Parameter(shard, trains))
    inner = torch.optim.SGD([model.weight], lr=0.1)
    optimizer = tw.LocalSGD(model, inner, group=me.group(), site=dist.group.WORLD, **me.method())
    exported = optimizer.runner.run_coroutine(export.agreed_now(model, optimizer))
    equal, kept = [torch.equal(tensor, whole) for tensor in exported.values()], {}
    for _ in range(2 * H):
        model.weight.grad = torch.ones_like(model.weight)
        optimizer.step()
        kept = kept or model.state_dict()
    now, held = (state["weight"].to_local() for state in (model.state_dict(), kept))
    follows = torch.equal(held, now) and not torch.equal(now, whole.chunk(2)[me.local])
    return {"equal": equal, "shown": (follows, held.data_ptr() != now.data_ptr())}


def seeds_its_card(me: Me) -> list[int]:
    """Returns the seed of a card: at the start, and after each backward pass."""
    card, seeds = torch.Generator(), []
    card.seed()
    multiprocessing.current_process().name = "MainProcess"  # Else it counts as a helper.
    torch.cuda.default_generators, torch.cuda.manual_seed_all = (card,), card.manual_seed
    _, rank = join_jobs.enter(me, (1, 2))
    seeds.append(card.initial_seed())
    torch.manual_seed(0)
    for own in (100 + rank, None, 5):
        if own is not None:
            card.manual_seed(own)
        torch.ones(1, requires_grad=True).sum().backward()
        seeds.append(card.initial_seed())
    return seeds


def ends_before_a_late_round(me: Me) -> dict[str, Any]:
    """The second rank ends one step before a late round, which the first has begun."""
    me.group()
    model = tw.DistributedDataParallel(net(), H=4, late=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(me.rank)
    for _ in range(8 - me.rank):
        optimizer.zero_grad()
        model(torch.randn(4, 16)).sum().backward()
        optimizer.step()
    dist.destroy_process_group()
    return {"end": [p.tolist() for p in model.parameters()]}
