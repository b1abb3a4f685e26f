"""Trains a small model whose layers sleep as long as a GPU would compute a large one."""

import argparse
import json
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

WIDTH = 256
LAYERS = 8
BATCH = 48
PARAMETERS = LAYERS * WIDTH**2


class Step(NamedTuple):
    """One step of the job, on one machine.

    Args:
        seconds: for which it sleeps.
        tensors: that train.
        passes: whose gradients it accumulates.
        fixed: the share of a pass's time that does not shrink with its samples.
        has_trainer: whether Accelerate accumulates; else the loop itself does.
        scale: each parameter costs the time of so many on a GPU; see gpu_time.py.
        launches: the seconds of a step's launches on that GPU, to encode and to apply. Each is a
            pair, for a dense and for a low-rank width.
    """

    seconds: float
    tensors: int = LAYERS
    passes: int = 1
    fixed: float = 0.0
    has_trainer: bool = False
    scale: float = 0.0
    launches: Sequence[Sequence[float]] = ((0.0, 0.0), (0.0, 0.0))


class Layer(nn.ParameterList):
    """A linear layer whose weight consists of several tensors, each a roughly square block."""

    def __init__(self, tensors: int) -> None:
        weight = nn.Linear(WIDTH, WIDTH, bias=False).weight.detach()
        panels = 2 ** round(math.log2(tensors) / 2)
        stacked = torch.cat(weight.chunk(panels, 1))
        super().__init__(part.clone() for part in stacked.tensor_split(tensors))

    def weight(self) -> Tensor:
        if len(self) == 1:
            return self[0]
        return torch.cat(torch.cat(list(self.parameters())).split(WIDTH), 1)


class PacedModel(nn.ModuleList):
    """Spends a third of a pass's seconds on the forward pass, and the rest layer by layer.

    Attributes:
        compute: takes the time of some kernels.
        wait_for_device: waits until they have ended.
    """

    def __init__(self, step: Step) -> None:
        super().__init__(Layer(round(step.tensors / LAYERS)) for _ in range(LAYERS))
        self.step = step
        self.compute: Callable[[float], None] = time.sleep
        self.wait_for_device: Callable[[], None] = lambda: None

    def forward(self, x: Tensor) -> Tensor:
        self.wait_for_device()
        seconds, _, passes, fixed, *_ = self.step
        share = fixed + (1 - fixed) * len(x) * passes / BATCH
        third = seconds / passes * share / 3 if self.training else 0.0
        self.compute(third)
        for layer in self:
            y = nn.functional.linear(x, layer.weight())
            if third:
                y.register_hook(lambda _: self.compute(2 * third / LAYERS))
            x = x + y.tanh() / LAYERS
        return x


def under_ddp(model: nn.Module) -> nn.Module:
    dist.init_process_group("gloo")
    return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.25, init_sync=False)


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(x), x + x.roll(1, 1).tanh() / 2)


def steps_of(model: nn.Module, rows: Tensor, step: Step) -> Iterator[None]:
    """Yields before the first step and after each step, in a script for one machine."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    loader = torch.utils.data.DataLoader(rows, BATCH // step.passes)
    if step.has_trainer:
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=step.passes)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        yield
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, x))
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                yield
        return
    yield
    for number, x in enumerate(loader, 1):
        (loss_of(model, x) / step.passes).backward()
        if number % step.passes == 0:
            optimizer.step()
            optimizer.zero_grad()
            yield


def steps_of_rank(ddp: nn.Module, rows: Tensor, step: Step) -> Iterator[None]:
    """The same under DDP, whose ranks take whole passes if a trainer accumulates them."""
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=1e-3, fused=True)
    passes = max(1, step.passes // dist.get_world_size()) if step.has_trainer else step.passes
    yield
    for batch in rows.split(BATCH):
        for number, x in enumerate(batch[dist.get_rank() :: dist.get_world_size()].chunk(passes)):
            with ddp.no_sync() if number < passes - 1 else nullcontext():
                (loss_of(ddp, x) / passes).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield


def train(way: str, steps: int, step: Step, seed: int) -> dict[str, float]:
    """Returns the seconds of a step in the second half, the run's span, and the loss's fall."""
    torch.manual_seed(seed)
    model = PacedModel(step)
    if step.scale and "THINWIRE_MACHINE" in os.environ:
        from bench.lan import gpu_time

        gpu_time.emulate(model, step.scale, step.launches)
    rows = torch.randn(BATCH * steps, WIDTH)
    held_out = torch.randn(1024, WIDTH)
    with torch.no_grad():
        first_loss = loss_of(model.eval(), held_out).item()
    model.train()
    if way == "ddp":
        loop = steps_of_rank(under_ddp(model), rows, step)
    else:
        loop = steps_of(model, rows, step)
    marks = [time.monotonic() for _ in loop]
    torch.save(model.state_dict(), os.devnull)
    with torch.no_grad():
        learned = first_loss - loss_of(model.eval(), held_out).item()
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    half = steps // 2
    seconds = (marks[-2] - marks[-2 - half]) / half
    return {"seconds": seconds, "began": marks[0], "ended": marks[-1], "learned": learned}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way")
    parser.add_argument("steps", type=int)
    parser.add_argument("step", type=lambda text: Step(*json.loads(text)))
    parser.add_argument("seed", type=int)
    Path("found.json").write_text(json.dumps(train(**vars(parser.parse_args()))))
