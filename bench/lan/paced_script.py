"""Trains a small model whose layers sleep as long as a GPU would compute a large one."""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

WIDTH = 256
LAYERS = 8
BATCH = 48
PARAMETERS = LAYERS * WIDTH**2
POWER_RANK = 8


class PacedModel(nn.ModuleList):
    """Spends a third of a step's seconds on the forward pass, and the rest layer by layer."""

    def __init__(self, step_seconds: float) -> None:
        super().__init__(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
        self.step_seconds = step_seconds

    def forward(self, x: Tensor) -> Tensor:
        third = self.step_seconds * len(x) / BATCH / 3 if self.training else 0.0
        time.sleep(third)
        for layer in self:
            y = layer(x)
            if third:
                y.register_hook(lambda _: time.sleep(2 * third / LAYERS))
            x = x + y.tanh() / LAYERS
        return x


def under_ddp(model: nn.Module, way: str) -> nn.Module:
    dist.init_process_group("gloo")
    # With several buckets, PowerSGD's callbacks wait for each other in Gloo's threads.
    megabytes = 25 if way == "powersgd" else 0.25
    ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=megabytes, init_sync=False)
    if way == "float16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif way == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, POWER_RANK, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif way == "hook":
        import thinwire as tw

        ddp.register_comm_hook(tw.GradientHookState(ddp), tw.gradient_hook)
    return ddp


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(x), x + x.roll(1, 1).tanh() / 2)


def train(way: str, steps: int, step_seconds: float, seed: int) -> dict[str, float]:
    """Returns the seconds and the bytes of a step in the second half, and the fall of the loss."""
    torch.manual_seed(seed)
    model = wrapped = PacedModel(step_seconds)
    rows = torch.randn(BATCH * steps, WIDTH)
    held_out = torch.randn(1024, WIDTH)
    with torch.no_grad():
        first_loss = loss_of(model.eval(), held_out).item()
    model.train()
    own = slice(None)
    if "RANK" in os.environ:
        wrapped = under_ddp(model, way)
        own = slice(dist.get_rank(), None, dist.get_world_size())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    counter = Path("/sys/class/net/eth0/statistics/tx_bytes")
    marks = []
    for x in torch.utils.data.DataLoader(rows, BATCH):
        optimizer.zero_grad()
        loss_of(wrapped, x[own]).backward()
        optimizer.step()
        marks.append((time.monotonic(), int(counter.read_text()) if step_seconds else 0))
    torch.save(model.state_dict(), os.devnull)
    with torch.no_grad():
        learned = first_loss - loss_of(model.eval(), held_out).item()
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    half = steps // 2
    seconds, sent = ((b - a) / half for a, b in zip(marks[-2 - half], marks[-2], strict=True))
    return {"seconds": seconds, "sent": sent, "learned": learned}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way")
    parser.add_argument("steps", type=int)
    parser.add_argument("step_seconds", type=float)
    parser.add_argument("seed", type=int)
    Path("found.json").write_text(json.dumps(train(**vars(parser.parse_args()))))
