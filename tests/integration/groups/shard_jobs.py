"""Two machines that shard one model with FSDP2; the batches do not depend on the shards."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

import thinwire as tw
from tests.helpers.optimizers import noise
from tests.integration.groups.ways import Me
from tests.script import join_jobs
from thinwire.script.libraries.torch import follower

WIDTH = 66
"""Four shards of it are unequal."""


def net(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    layers = [each for _ in range(3) for each in (nn.Linear(WIDTH, WIDTH), nn.GELU())]
    return nn.Sequential(*layers[:-1])


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    # Some directions matter much more than others, as in real data.
    scales = torch.arange(1.0, WIDTH + 1) ** -0.5
    wanted = ((x * scales) @ noise(1, WIDTH, WIDTH) / 2).tanh() @ noise(2, WIDTH, WIDTH) / 8
    return (model(x) - wanted).square().mean()


def trains(
    me: Me, joins: bool, seeds: int, steps: int, method: dict[str, Any] | None = None
) -> dict[str, Any]:
    """Returns the loss for each seed, and how far the last model has moved."""
    if joins:
        tw.algorithm.presets.SPARSE = (method or {}).get("compressor", tw.algorithm.presets.SPARSE)
        join_jobs.enter(replace(me, rank=me.process), (me.each,) * 2, own_data=True)
        inside = init_device_mesh("cpu", (me.each,)) if dist.is_initialized() else None
    else:
        me.group()
        mesh = init_device_mesh("cpu", (2, me.each), mesh_dim_names=("sites", "gpus"))
        inside = mesh["gpus"]
    losses = []
    for seed in range(seeds):
        model = net(seed) if me.each == 1 else fully_shard(net(seed), mesh=inside)
        optimizer = torch.optim.AdamW(model.parameters(), 0.003)
        if not joins:
            settings = tw.isoloco(H=4) | (method or {})
            optimizer = tw.LocalSGD(model, optimizer, group=mesh["sites"], **settings)
        for step in range(steps):
            optimizer.zero_grad()
            batch = noise(1000 * seed + 2 * step + me.rank + 10, 64, WIDTH)
            loss_of(model, batch.chunk(me.each)[me.local]).backward()
            optimizer.step()
        follower().end(60.0) if joins else optimizer.finish()
        end, plain = torch.tensor(join_jobs.saved(model)), net(seed)
        moved = end - torch.tensor(join_jobs.saved(plain))
        nn.utils.vector_to_parameters(end, plain.parameters())
        losses.append(loss_of(plain, noise(3, 2048, WIDTH)).item())
    return {"losses": losses, "moved": moved.tolist()}


def layouts(me: Me) -> dict[str, Any]:
    """Returns how far late rounds move tensors of several dtypes that are sharded in each way."""
    me.group()
    mesh = init_device_mesh("cpu", (2, me.each), mesh_dim_names=("sites", "gpus"))
    kinds = [((33, 40), way, torch.float32) for way in (Shard(0), Shard(1), Replicate())]
    kinds += [((3, 33, 32), Shard(axis), torch.float32) for axis in (0, 1)]
    kinds += [((40, 33), Shard(0), torch.bfloat16)]

    def spread(make: Any) -> list[Tensor]:
        each = ((make(*shape).to(dtype), way) for shape, way, dtype in kinds)
        return [distribute_tensor(t, mesh["gpus"], [way]) for t, way in each]

    model = nn.ParameterList(spread(torch.zeros))
    # Of shards that are not rows, damping samples other entries, and so gives other step sizes.
    settings = tw.isoloco(H=2, without="damping") | {
        "compressor": None,
        "late": 1,
        "group": mesh["sites"],
    }
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), 0.125), **settings)
    for step in range(5):
        for p, gradient in zip(model, spread(partial(noise, 2 * step + me.rank)), strict=True):
            p.grad = gradient + p.detach()
        optimizer.step()
    optimizer.finish()
    return {"end": [p.full_tensor().tolist() for p in model]}
