"""Two hosts of four ranks under `thinwire run`, beside two hosts of one rank: bytes and loss.

    sudo python -m bench.netlab.machines      # stores its table

The script that the ranks run, `train`, is written for DDP. Every layout takes the same 128 rows in
a step, so two hosts of one rank are two workers with four times the batch.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
from pathlib import Path

ROWS, CLASSES = 128, 16
LAYOUTS = {"2 hosts of 1 rank": 1, "2 hosts of 4 ranks": 4}
UNITS = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9}


def train(file: Path, steps: int, width: int) -> None:
    """Teaches an MLP the classes of a random one; rank 0 scores it."""
    import torch
    import torch.distributed as dist
    from torch import nn

    dist.init_process_group("gloo")
    rank, N = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    teacher = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, CLASSES, bias=False))
    hidden = [layer for _ in range(2) for layer in (nn.Linear(width, width), nn.ReLU())]
    net = nn.Sequential(nn.Linear(64, width), nn.ReLU(), *hidden, nn.Linear(width, CLASSES))
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

    def loss_of(x: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(x), teacher(x).argmax(1))

    for step in range(steps):
        x = torch.randn(ROWS, 64, generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        loss_of(x.chunk(N)[rank]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    if rank == 0:
        model.eval()
        with torch.no_grad():
            x = torch.randn(8192, 64, generator=torch.Generator().manual_seed(steps))
            file.write_text(json.dumps(float(loss_of(x))))
    dist.barrier()
    dist.destroy_process_group()


def logged_bytes(log: str) -> float:
    """Returns the bytes on the link that rank 0's last line names."""
    (line,) = re.findall(r"training ended after .*", log)
    sizes = re.findall(r"(?:sent|received|added) ([\d.]+) (\w?B)", line)
    sent, received, *program = (float(number) * UNITS[unit] for number, unit in sizes)
    return max(sent, received) + sum(program)


def main() -> None:
    from bench import stored_tables
    from bench.netlab import jobs
    from bench.netlab.lab import Lab

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--width", type=int, default=1024, help="of the hidden layers")
    asked = parser.parse_args()
    jobs.compile_kernels()
    lines = ["| layout | link, MB | times the first | log, MB | log / link | loss |"]
    first = None
    for name, each in LAYOUTS.items():
        with tempfile.TemporaryDirectory() as folder, Lab(2, None) as lab:
            loss, log = Path(folder, "loss"), Path(folder, "log")
            script = [
                sys.executable,
                "-m",
                __spec__.name,
                "--train",
                str(loss),
                f"{asked.steps}",
                f"{asked.width}",
            ]
            command = ["-m", "thinwire.cli", "run", "--preset", "qsparse_local_sgd", *script]
            try:
                traffic = lab.job(command, {}, torchrun=False, log=log, each=each)
            except jobs.JobFailed:
                sys.stderr.write(log.read_text())
                raise
            link, logged = max(*traffic.sent, *traffic.received), logged_bytes(log.read_text())
            first = first or link
            lines.append(
                f"| {name} | {link / 1e6:.2f} | {link / first:.3f} | {logged / 1e6:.2f} | "
                f"{logged / link:.3f} | {json.loads(loss.read_text()):.4f} |"
            )
    if asked == parser.parse_args([]):
        stored_tables.record("lines", "machines", "python -m bench.netlab.machines", lines)
    else:
        print("\n".join(lines))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--train"] and "RANK" in os.environ:
        train(Path(sys.argv[2]), *map(int, sys.argv[3:]))
    else:
        main()
