"""How long a step of `tw.DistributedDataParallel` takes, beside one of `LocalSGD`.

    torchrun --standalone --nproc-per-node 2 bench/drop_in.py              # 1 M parameters
    torchrun --standalone --nproc-per-node 2 bench/drop_in.py --width 768 --layers 16 --rounds 6

Two equal transformers take turns, a round of 8 steps each, in the same two processes.
"""

from __future__ import annotations

import argparse
import statistics
import time

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from thinwire.runs import ran_on

H = 8


def transformer(width: int, layers: int) -> nn.Module:
    torch.manual_seed(0)
    block = nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
    return nn.TransformerEncoder(block, layers, enable_nested_tensor=False)


def timed_round(model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> float:
    dist.barrier()
    began = time.perf_counter()
    for _ in range(H):
        optimizer.zero_grad()
        (model(x) - x.flip(1)).square().mean().backward()
        optimizer.step()
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--layers", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=100)
    given = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    plain = transformer(given.width, given.layers)
    wrapped = tw.DistributedDataParallel(transformer(given.width, given.layers), H=H)
    inner = torch.optim.AdamW(plain.parameters())
    both = [
        (plain, tw.LocalSGD(plain, inner, **tw.qsparse_local_sgd(H=H))),
        (wrapped, torch.optim.AdamW(wrapped.parameters())),
    ]
    x = torch.randn(2, 32, given.width, generator=torch.Generator().manual_seed(dist.get_rank()))
    seconds: list[list[float]] = [[], []]
    for round in range(1 + given.rounds):
        # Each goes first in every other round.
        for which in (round % 2, 1 - round % 2):
            seconds[which].append(timed_round(*both[which], x))
    # The first round also connects the ranks, and loads the kernels.
    local, drop_in = (each[1:] for each in seconds)
    ratios = sorted(b / a for a, b in zip(local, drop_in, strict=True))
    if dist.get_rank() == 0:
        d, quarter = sum(p.numel() for p in plain.parameters()), len(ratios) // 4
        print(ran_on())
        print(
            f"{d:,} parameters: a step of LocalSGD takes {1e3 * statistics.median(local) / H:.1f} "
            f"ms, and one of the drop-in {statistics.median(ratios):.3f} times as long (the middle "
            f"half of the rounds: {ratios[quarter]:.3f} to {ratios[-1 - quarter]:.3f})"
        )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
