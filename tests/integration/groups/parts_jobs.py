"""Workers of a bucket that divide one model among their ranks, each in its own way."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import thinwire as tw
from tests.helpers import thresholds
from tests.helpers.optimizers import noise
from tests.helpers.programs import other_engine
from tests.helpers.waiting import until
from tests.integration.groups.ways import Me

SHAPES = {"a": (48, 33), "b": (33,), "c": (2, 40), "d": (1, 5, 7), "e": (40, 64), "frozen": (9, 6)}


class Normalized(tw.Outer):
    """Steps by a fixed length, which no rank could do with its own entries alone."""

    def init(self, anchor):
        return {"steps": torch.zeros(1, dtype=torch.int64)}

    def step(self, anchor, direction, state):
        length = 1 / (1 + int(state["steps"]))
        return anchor - direction * (length / direction.norm()), {"steps": state["steps"] + 1}


def whole(t: torch.Tensor) -> list[float]:
    return (t.full_tensor() if hasattr(t, "full_tensor") else t).detach().flatten().tolist()


def trains(
    me: Me, layouts: list[tuple[int, str]], method: dict[str, Any], steps: int = 12,
    wait: float = 120, sliced: bool = False, louder: int = -1, shapes: dict[str, Any] = SHAPES,
    away: int = 0, poisoned: int = -1, apart: bool = False, every: int = 2,
) -> dict[str, Any]:  # fmt: skip
    """Trains to a position; `layouts` has each worker's ranks, and "copies", "rows" or "columns".

    Args:
        louder: the worker whose gradients are far too long.
        away: rounds for which the last worker is silent after its first one.
        apart: whether each rank builds other weights.
        poisoned: the process that gets a NaN among its own entries.
    """
    places = [(w, r) for w, (size, _) in enumerate(layouts) for r in range(size)]
    (worker, rank), N = places[me.rank], len(layouts)
    (size, how), site = layouts[worker], None
    if size > 1:
        store = f"file://{me.folder}/store-{me.life}-{worker}"
        engine = other_engine.NAME if how == "copies" else "gloo"
        other_engine.init_process_group(store, timedelta(seconds=120), size, rank, engine=engine)
        site = dist.group.WORLD
        mesh = None if how == "copies" else init_device_mesh("cpu", (size,))

    def spread(t: torch.Tensor) -> torch.Tensor:
        if how == "copies":
            return t
        return distribute_tensor(t, mesh, [Shard(0 if how == "rows" else t.dim() - 1)])

    model = nn.Module()
    for name, shape in shapes.items():
        values = spread(noise(rank * apart, *shape).clone())
        model.register_parameter(name, nn.Parameter(values, name != "frozen"))
    inner = torch.optim.SGD(model.parameters(), 0.125, foreach=False)
    group = tw.Bucket(me.folder / "bucket", worker, N, wait=wait, every=every)
    # The worker that creates a run chooses its format.
    until(lambda: worker == 0 or (me.folder / "bucket/state").exists(), 120)
    with thresholds.shrunk(thresholds.MEMORY | thresholds.WIRE) if sliced else nullcontext():
        optimizer = tw.LocalSGD(model, inner, group=group, site=site, **{"H": 2, **method})
        first, unwritten = optimizer.round, 0
        while optimizer.position < steps:
            if away and (worker, optimizer.position) == (N - 1, 2):
                until((me.folder / f"bucket/lists/{away}").exists, 120)
            if away and (worker, optimizer.position) == (0, 2 * away + 3):
                until((me.folder / f"bucket/rounds/{away + 1}/{N - 1}").exists, 120)
            for p in (p for p in model.parameters() if p.requires_grad):
                drawn = noise(1 + N * optimizer.position + worker, *p.shape)
                p.grad = spread(drawn * (100 if worker == louder else 1)) + p.detach()
            if me.rank == poisoned:
                model.a.grad.to_local().fill_(float("nan"))
            optimizer.step()
            if away:
                optimizer.runner.finish_begun()
                unwritten = max(unwritten, len(optimizer.worker.copies.unwritten))
        optimizer.finish()
        end = {name: whole(p) for name, p in model.named_parameters()}
        optimizer.leave()
    return {"end": end, "first": first, "unwritten": unwritten, "held": dict(optimizer.stats.held)}
