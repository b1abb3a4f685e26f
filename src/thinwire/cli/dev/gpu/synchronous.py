"""The parts of `thinwire doctor --gpu` that train with synchronous steps, and with the DDP hook.

Two ranks split each batch of a small model. They must end with equal weights, near those of the
plain loop. See parts.py for how a part is called.
"""

from __future__ import annotations

import hashlib
import socket
import tempfile
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import thinwire as tw
from thinwire.base import host
from thinwire.cli.dev.gpu.parts import Args, Emit, on

STEPS = 8
BATCH = 32
MAX_DISTANCES = {16: 0.01, 4: 0.2, 0.5: 0.8}
"""For each width, the largest distance from the plain loop's weights, as a share of their move."""


class _Job:
    """A model, its optimizer and its batches, which are the same on all ranks."""

    def __init__(self, device: torch.device, args: Args) -> None:
        # The large model has several gradient buckets, which leave during the backward pass.
        width, layers = (32, 2) if args["small"] else (512, 6)
        generator = torch.Generator().manual_seed(0)
        blocks = ((nn.Linear(width, width), nn.Tanh()) for _ in range(layers))
        self.model = nn.Sequential(*(layer for block in blocks for layer in block))
        for p in self.model.parameters():
            p.data = torch.randn(p.shape, generator=generator) / width**0.5
        self.model.to(device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.batches = torch.randn(STEPS, BATCH, width, generator=generator).to(device)

    def weights(self) -> Tensor:
        return parameters_to_vector(self.model.parameters()).detach().cpu()

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()


def steps(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains with `connect` on loopback, with one machine on the device and one on the host."""
    with (
        on(args) if rank == 0 else nullcontext(host.CPU) as device,
        tempfile.TemporaryDirectory(prefix="thinwire-") as folder,
    ):
        job = _Job(device, args)
        with _connect(job, rank, folder) as run:
            for x in run.batches(job.batches):
                _backward(job.model, x)
                run.all_reduce()
                job.update()
            has_met = run.machines == N
        if not has_met:
            emit("row", ok=False, fault="the two machines have not trained together")
        _report(job, 16, args, emit, device=str(device))
        emit("end", digest=_digest([job.weights()]))


def hook(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains with DDP and the gradient hook, with rounded elements and with low-rank factors."""
    results = []
    with on(args) as device:
        for bits in (4, 0.5):
            job = _Job(device, args)
            ddp = nn.parallel.DistributedDataParallel(job.model, bucket_cap_mb=1)
            ddp.register_comm_hook(tw.GradientHookState(ddp, bits=bits), tw.gradient_hook)
            for x in job.batches:
                _backward(ddp, x[rank::N])
                job.update()
            if rank == 0:
                _report(job, bits, args, emit)
            results.append(job.weights())
    emit("end", digest=_digest(results))


def _connect(job: _Job, rank: int, folder: str) -> tw.Run:
    invitation: list[Any] = [None]
    if rank:
        dist.broadcast_object_list(invitation, 0)
        return tw.connect(job.model, job.optimizer, invitation=invitation[0], machines=2)
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    run = tw.connect(
        job.model, job.optimizer, listen=address, machines=2, folder=f"{folder}/run", min_bits=16
    )
    dist.broadcast_object_list([run.invitation], 0)
    return run


def _report(job: _Job, bits: float, args: Args, emit: Emit, **columns: str) -> None:
    plain = _Job(host.CPU, args)
    start = plain.weights()
    for x in plain.batches:
        _backward(plain.model, x)
        plain.update()
    distance = float((job.weights() - plain.weights()).norm() / (plain.weights() - start).norm())
    is_near = distance < MAX_DISTANCES[bits]
    emit("row", bits=bits, distance_from_the_plain_loop=round(distance, 5), ok=is_near, **columns)


def _backward(model: nn.Module, x: Tensor) -> None:
    torch.autograd.backward(nn.functional.mse_loss(model(x), x.roll(1, 1).tanh()))


def _digest(weights: list[Tensor]) -> str:
    return hashlib.sha256(torch.cat(weights).numpy().tobytes()).hexdigest()
