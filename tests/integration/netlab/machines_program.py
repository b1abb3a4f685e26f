"""Run by two hosts of two ranks: each host's first rank prints its link beside its interface's."""

from __future__ import annotations

import json
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import thinwire as tw
from bench.netlab.lab import own_counters

WIDTH, STEPS = 512, 4


def compared(name: str, *, sums: bool = False, written: bool = False, **settings: object) -> None:
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), H=2, **settings)
    torch.manual_seed(1 + rank // 2 if "site" in settings else 1 + rank)
    before = own_counters()
    dist.barrier()
    for _ in range(STEPS):
        model.weight.grad = torch.randn(WIDTH, WIDTH)
        optimizer.step()
        if sums:
            dist.all_reduce(torch.ones(WIDTH, WIDTH))
    if written:
        with torch.no_grad():
            model.weight.normal_()
        optimizer.finish()
    if sums:
        optimizer.sync()
    dist.barrier()
    interface = max(b - a for a, b in zip(before, own_counters(), strict=True))
    stats = optimizer.stats
    if rank % 2 == 0:
        found = [name, interface, stats.link, stats.ddp_link / (4 * WIDTH**2), repr(stats)]
        os.write(1, f"{json.dumps(found)}\n".encode())


dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "gpus"))
sites = {"group": mesh["sites"], "site": mesh["gpus"]}
compared("gather", exchange=tw.Gather(tw.NoFeedback()))
compared("ring", exchange=tw.Ring())
compared("server", exchange=tw.Server(tw.NoFeedback()))
compared("all-reduce", exchange=tw.AllReduce())
compared("the program's sums", exchange=tw.Ring(), sums=True)
compared("sites", exchange=tw.Ring(), **sites)
compared("sites, late", exchange=tw.Ring(), late=1, written=True, **sites)
compared("sites, the program's sums", exchange=tw.Ring(), sums=True, **sites)
dist.barrier()
os._exit(0)
