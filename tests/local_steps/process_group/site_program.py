"""What 2 x S ranks do by `torchrun`: models sharded or copied inside a site, rounds across sites.

`site_program.py CASES FOLDER` runs the named cases in order and writes what happened on this rank
to FOLDER/rankR.pt.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import thinwire as tw

Result = dict[str, Any]
IN, WIDTH, OUT, STEPS = 7, 10, 3, 4
EXACT = {"compressor": tw.Identity(), "exchange": tw.Gather()}
LATE = {**EXACT, "H": 3, "late": 2, "fragments": 3}
PRESETS = {
    "qsparse": tw.qsparse_local_sgd(H=2),
    "ring": tw.qprsgd_ring(H=2),
    "gossip": tw.qprsgd_gossip(H=2),
    "choco": tw.choco_sgd(H=2),
    "marsit": tw.marsit(H=2),
    "asynchronous": tw.qsparse_async(H=2),
    "local": tw.local_sgd(H=2),
}


def net() -> nn.Module:
    """A model with a bias of one entry, of which most ranks of a site hold nothing."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(
            nn.Linear(IN, WIDTH), nn.Tanh(), nn.Linear(WIDTH, OUT), nn.Tanh(), nn.Linear(OUT, 1)
        )


def gradients(worker: int, step: int) -> Iterator[torch.Tensor]:
    """The whole gradients of a worker's local step."""
    draws = torch.Generator().manual_seed(1000 * worker + step)
    return (torch.randn(p.shape, generator=draws) for p in net().parameters())


def train(model: nn.Module, optimizer: tw.LocalSGD, worker: int, steps: int = STEPS) -> None:
    for step in range(steps):
        for p, whole in zip(model.parameters(), gradients(worker, step), strict=True):
            sharded = isinstance(p, DTensor)
            p.grad = (
                distribute_tensor(whole, p.device_mesh, p.placements, src_data_rank=None)
                if sharded
                else whole
            )
        optimizer.step()


def whole(model: nn.Module) -> torch.Tensor:
    """All parameters, end to end; a collective of the site."""
    return end_to_end(model.parameters())


def end_to_end(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    each = (t.full_tensor() if isinstance(t, DTensor) else t for t in tensors)
    return torch.cat([t.detach().flatten() for t in each])


def optimizer_of(model: nn.Module, mesh: DeviceMesh, **settings: Any) -> tw.LocalSGD:
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    return tw.LocalSGD(model, inner, group=mesh["sites"], **settings)


def sharded(mesh: DeviceMesh, **policy: Any) -> nn.Module:
    model = net()
    for layer in (model[0], model):
        fully_shard(layer, mesh=mesh["gpus"], **policy)
    return model


def trained(model: nn.Module, mesh: DeviceMesh, **settings: Any) -> Result:
    optimizer = optimizer_of(model, mesh, **settings)
    train(model, optimizer, mesh["sites"].get_local_rank())
    return {"model": whole(model), "d": len(optimizer.anchor), "sent": optimizer.stats.uplink}


def exact(mesh: DeviceMesh) -> Result:
    return trained(sharded(mesh), mesh, **EXACT)


def by_group(mesh: DeviceMesh) -> Result:
    model = sharded(mesh)
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    optimizer = tw.LocalSGD(model, inner, group=mesh["sites"].get_group(), **EXACT)
    train(model, optimizer, mesh["sites"].get_local_rank())
    return {"model": whole(model)}


def tensor_parallel(mesh: DeviceMesh) -> Result:
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    return trained(parallelize_module(net(), mesh["gpus"], plan), mesh, **EXACT)


def copied(mesh: DeviceMesh) -> Result:
    """DDP inside a site: both ranks hold all, and each answers for a half."""
    return trained(net(), mesh, site=mesh["gpus"], **EXACT)


def late(mesh: DeviceMesh) -> Result:
    """Rounds that local steps do not wait for, of models held together in each way."""
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    models = {
        "sharded": (sharded(mesh), {}),
        "tensor parallel": (parallelize_module(net(), mesh["gpus"], plan), {}),
        "copied": (net(), {"site": mesh["gpus"]}),
    }
    found: Result = {}
    for name, (model, given) in models.items():
        optimizer = optimizer_of(model, mesh, **given, **LATE)
        train(model, optimizer, mesh["sites"].get_local_rank(), steps=7)
        optimizer.sync()
        found[name] = whole(model)
    return found


def exported(mesh: DeviceMesh) -> Result:
    """Amid a round, the model of the last one in a file for others, however it is held."""
    from safetensors.torch import load_file

    found: Result = {}
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    models = {
        "sharded": (sharded(mesh), {}),
        "tensor parallel": (parallelize_module(net(), mesh["gpus"], plan), {}),
        "copied": (net(), {"site": mesh["gpus"]}),
    }
    for name, (model, given) in models.items():
        (folder,) = _told([tempfile.mkdtemp()])
        optimizer = optimizer_of(model, mesh, H=2, **given, **EXACT)
        with tw.Snapshots(folder, signals=()) as snapshots:
            snapshots.resume(model, optimizer)
            train(model, optimizer, mesh["sites"].get_local_rank(), steps=4)
            agreed = whole(model)
            train(model, optimizer, mesh["sites"].get_local_rank(), steps=1)
            snapshots.export(f"{folder}/out")
            assert not torch.equal(whole(model), agreed)
        alone = net()
        alone.load_state_dict(load_file(f"{folder}/out/model.safetensors"))
        found[name] = torch.equal(whole(alone), agreed)
        dist.barrier()
        if dist.get_rank() == 0:
            shutil.rmtree(folder)
    return found


def judged(mesh: DeviceMesh) -> Result:
    """Amid a round all see the model of the last one, however it is held, and train on."""
    plan, found = {"0": ColwiseParallel(), "2": RowwiseParallel()}, {}
    models = {
        "sharded": (sharded(mesh), {}),
        "tensor parallel": (parallelize_module(net(), mesh["gpus"], plan), {}),
        "copied": (net(), {"site": mesh["gpus"]}),
    }
    for name, (model, given) in models.items():
        optimizer = optimizer_of(model, mesh, H=2, **given, **EXACT)
        train(model, optimizer, mesh["sites"].get_local_rank(), steps=2)
        agreed = whole(model)
        train(model, optimizer, mesh["sites"].get_local_rank(), steps=1)
        own = whole(model)
        with optimizer.agreed_model():
            seen, states = whole(model), [model.state_dict()]
        if name == "sharded":
            # Else each rank of the site knows a part of what is agreed on.
            states.append(model.state_dict())
        assert not torch.equal(own, agreed)
        assert torch.equal(whole(model), own)
        found[name] = torch.equal(seen, agreed) and all(
            torch.equal(end_to_end(state.values()), agreed) for state in states
        )
    return found


def gathered(mesh: DeviceMesh) -> Result:
    """FSDP2 holds whole weights after an evaluation: the next one must not show those."""
    model = sharded(mesh)
    x = torch.ones(1, IN)

    def evaluate() -> torch.Tensor:
        with torch.no_grad():
            return model(x)

    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    evaluate()
    optimizer = tw.LocalSGD(model, inner, group=mesh["sites"], H=4, **EXACT)
    train(model, optimizer, mesh["sites"].get_local_rank(), steps=3)
    amid = evaluate()
    optimizer.sync()
    seen = evaluate()
    model.reshard()
    synced = torch.equal(seen, evaluate()) and not torch.equal(seen, amid)
    # Weights loaded between two rounds are what all go on from.
    model.reshard()
    others = {name: torch.ones_like(t) for name, t in net().state_dict().items()}
    options = StateDictOptions(full_state_dict=True)
    set_model_state_dict(model, others, options=options)
    optimizer.inner.param_groups[0]["lr"] = 0.0
    train(model, optimizer, mesh["sites"].get_local_rank(), steps=4)
    return {"synced": synced, "loaded": bool(whole(model).eq(1).all())}


def _told(of_first: list[Any]) -> list[Any]:
    dist.broadcast_object_list(of_first)
    return of_first


def real(mesh: DeviceMesh) -> Result:
    """A loop as people write it: bfloat16 inside, AdamW, clipped gradients."""
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    model = sharded(mesh, mp_policy=policy)
    inner = torch.optim.AdamW(model.parameters(), lr=0.02)
    optimizer = tw.LocalSGD(model, inner, group=mesh["sites"], **tw.qsparse_local_sgd(H=4))
    draws, losses = torch.Generator().manual_seed(dist.get_rank()), []
    for _ in range(60):
        x = torch.randn(32, IN, generator=draws)
        loss = (model(x).float()[:, 0] - x[:, 0]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    return {"model": whole(model), "losses": losses}


def presets(mesh: DeviceMesh) -> Result:
    found: Result = {}
    for name, preset in PRESETS.items():
        model = sharded(mesh)
        optimizer = optimizer_of(model, mesh, **preset)
        train(model, optimizer, mesh["sites"].get_local_rank())
        found[name] = whole(model)
    return found


# Bad input: one error on all ranks.


def two_axes(mesh: DeviceMesh) -> Result:
    model = net()
    fully_shard(model, mesh=mesh)
    return trained(model, mesh, **EXACT)


def no_group(mesh: DeviceMesh) -> Result:
    model = sharded(mesh)
    tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **EXACT)
    return {}


def other_setting(mesh: DeviceMesh) -> Result:
    """One rank of one site has another H."""
    return trained(sharded(mesh), mesh, H=4 if dist.get_rank() == 3 else 2, **EXACT)


def other_mesh(mesh: DeviceMesh) -> Result:
    """One rank holds a replica alone."""
    model = net() if dist.get_rank() == 3 else sharded_without_last(mesh)
    return trained(model, mesh, **EXACT)


def sharded_without_last(mesh: DeviceMesh) -> nn.Module:
    # FSDP's own first step would wait for the rank that has none.
    model, gpus = net(), mesh["gpus"]
    for module in model:
        for name, p in list(module.named_parameters(recurse=False)):
            spread = distribute_tensor(p.detach(), gpus, src_data_rank=None)
            module.register_parameter(name, nn.Parameter(spread))
    return model


def turned_mesh(mesh: DeviceMesh) -> Result:
    """One rank takes sites for GPUs."""
    across, within = ("gpus", "sites") if dist.get_rank() == 1 else ("sites", "gpus")
    inner = torch.optim.SGD((model := net()).parameters(), lr=0.1)
    tw.LocalSGD(model, inner, group=mesh[across], site=mesh[within], **EXACT)
    return {}


def other_shape(mesh: DeviceMesh) -> Result:
    """One site has another model."""
    model = nn.Linear(IN, 2 + (dist.get_rank() > 1))
    fully_shard(model, mesh=mesh["gpus"])
    optimizer_of(model, mesh, **EXACT)
    return {}


FINE = {
    "exact": exact,
    "by group": by_group,
    "tensor parallel": tensor_parallel,
    "copied": copied,
    "late": late,
    "exported": exported,
    "judged": judged,
    "gathered": gathered,
    "real": real,
    "presets": presets,
}
REFUSED = {
    "two axes": two_axes,
    "no group": no_group,
    "other setting": other_setting,
    "other mesh": other_mesh,
    "turned mesh": turned_mesh,
    "other shape": other_shape,
}


def main(names: list[str], folder: Path) -> None:
    S = dist.get_world_size() // 2
    results: Result = {}
    for name in names:
        mesh = init_device_mesh("cpu", (2, S), mesh_dim_names=("sites", "gpus"))
        try:
            results[name] = (FINE | REFUSED)[name](mesh)
        except tw.ThinwireError as error:
            results[name] = {"error": type(error).__name__, "message": str(error)}
    torch.save(results, folder / f"rank{dist.get_rank()}.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    main(sys.argv[1].split(";"), Path(sys.argv[2]))
    dist.destroy_process_group()
