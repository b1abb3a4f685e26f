"""One run of one method, as each rank takes it."""

from __future__ import annotations

import contextlib
import gc
import time

import torch
import torch.distributed as dist

from bench import stored
from bench.gradients.gradients_page import FLOAT16_HOOK, GRADIENT_HOOK, TOP_K
from bench.netlab.lab import own_counters
from bench.peers.contestants import METHODS, Setting
from bench.peers.peers_page import ALONE, DILOCO
from bench.suite.suite_tasks import Task

EQUAL_REPLICAS = ("DDP", "PowerSGD", FLOAT16_HOOK, GRADIENT_HOOK, TOP_K, DILOCO)
"""The peers whose ranks must end with one model."""


def check_replicas(model: torch.nn.Module, setting: Setting) -> None:
    """Fails if a peer has left different models, since it would then be set up wrongly."""
    own = torch.cat([p.detach().flatten() for p in model.parameters()])
    dist.broadcast(first := own.clone(), 0)
    torch.testing.assert_close(own, first, equal_nan=True, msg=f"the replicas of {setting} differ")


def train(task: Task, setting: Setting, timed_from: int = 0, seed: int = 0) -> stored.Row:
    """Returns the scores of rank 0's saved model, the seconds, and the busiest link's bytes."""
    rank, N, draws = dist.get_rank(), dist.get_world_size(), torch.Generator().manual_seed(seed)
    parts = 1 if setting.method == ALONE else N
    is_idle = setting.method == ALONE and rank > 0
    # torchft cannot flatten weights that are channels-last.
    raw = task.model(seed).to(memory_format=torch.contiguous_format)
    inner = task.optimizer(raw)
    for group in inner.param_groups:
        group["lr"] = setting.lr
    schedule = torch.optim.lr_scheduler.LambdaLR(inner, task.rate)
    method = contextlib.contextmanager(METHODS[setting.method])
    with method(raw, inner, setting) as (model, optimizer):
        for step in range(task.steps):
            if step == timed_from:
                dist.barrier()
                began, before = time.monotonic(), own_counters()
            if is_idle:
                continue
            x, y = (each.chunk(parts)[rank] for each in task.batch(draws))
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x).flatten(0, -2), y.flatten()).backward()
            if task.clip is not None:
                torch.nn.utils.clip_grad_norm_(raw.parameters(), task.clip, foreach=True)
            optimizer.step()
            schedule.step()
        (saved := task.model(0)).load_state_dict(raw.state_dict())
        link = max(now - then for then, now in zip(before, own_counters(), strict=True))
        most = torch.tensor([time.monotonic() - began, link], dtype=torch.float64)
        dist.all_reduce(most, dist.ReduceOp.MAX)
        if setting.method in EQUAL_REPLICAS and not timed_from:
            check_replicas(raw, setting)
    del model, optimizer
    gc.collect()
    scores = task.score(saved) if rank == 0 and not timed_from else {}
    found = {name: round(value, 4) for name, value in scores.items()}
    return {**found, "seconds": round(float(most[0]), 2), "bytes": int(most[1])}
