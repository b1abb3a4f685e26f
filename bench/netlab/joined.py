"""An epoch on two machines that share one port, beside the same script on one machine.

    sudo python bench/netlab/joined.py      # stores its table

The script, `train`, knows of one machine only. Its passes sleep, as if they waited for a GPU.
"""

from __future__ import annotations

import argparse
import atexit
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

BATCH, CLASSES, WIDTH = 32, 16, 256
STEP, TRIP = 0.1, 0.05
"""Seconds of a step's forward and backward pass, and of a round trip."""
RATE = 100e6
"""Bits per second."""
THINWIRE = [sys.executable, "-m", "thinwire_cli"]


def train(file: Path, batches: int) -> None:
    """Teaches an MLP the classes of a random one; writes its steps, seconds and loss."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader

    torch.manual_seed(0)
    teacher = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, CLASSES, bias=False))
    hidden = [layer for _ in range(2) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    model = nn.Sequential(nn.Linear(64, WIDTH), nn.ReLU(), *hidden, nn.Linear(WIDTH, CLASSES))
    data, held_out, ends = torch.randn(batches * BATCH, 64), torch.randn(8192, 64), []

    def loss_of(x: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(x), teacher(x).argmax(1))

    @atexit.register  # Before the optimizer is made, so that it runs after the last round.
    def write() -> None:
        seconds = time.monotonic() - ends[0]
        file.write_text(json.dumps([len(ends), seconds, loss_of(held_out).item()]))

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    loader = DataLoader(range(len(data)), BATCH, shuffle=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))
    for rows in loader:
        due = time.monotonic() + STEP
        optimizer.zero_grad()
        loss_of(data[rows]).backward()
        time.sleep(max(0.0, due - time.monotonic()))
        optimizer.step()  # After the sleep, which must not hide a round's work.
        schedule.step()
        ends.append(time.monotonic())


def epoch(batches: int, rate: float | None) -> list[float]:
    """Returns steps, seconds and loss of the slower machine; without a rate, of one alone."""
    import jobs
    from lab import PORT, Lab

    N = 2 if rate else 1
    with tempfile.TemporaryDirectory() as folder, Lab(2, rate, trip=TRIP) as lab:
        key, port = f"{folder}/key", f"{lab.address(0)}:{PORT}"
        subprocess.run([*THINWIRE, "key", key], check=True, capture_output=True)
        with jobs.together() as running:
            for host in range(N):
                command = [sys.executable, __file__, "--train", f"{folder}/{host}", f"{batches}"]
                if rate:
                    place = [port] if host else [f"{folder}/run", "--listen", port]
                    options = ["--join", *place, "--key", key, "--machine", f"{host}/{N}"]
                    command = [*THINWIRE, "run", *options, *command]
                running.append(jobs.start(["ip", "netns", "exec", lab.names[host], *command], {}))
            jobs.wait(running)
        return max(json.loads(Path(folder, f"{host}").read_text()) for host in range(N))


def main() -> None:
    import jobs
    import stored_tables

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--batches", type=int, default=1200, help="of the epoch")
    asked = parser.parse_args()
    jobs.compile_kernels()
    lines, alone = ["| machines | steps | seconds | speed | loss |"], None
    for rate in (None, RATE):
        steps, seconds, loss = epoch(asked.batches, rate)
        alone = alone or seconds
        name = f"two, {rate / 1e6:g} Mbit/s" if rate else "one, without thinwire"
        lines.append(f"| {name} | {steps} | {seconds:.1f} | {alone / seconds:.2f}x | {loss:.3f} |")
    if asked == parser.parse_args([]):
        stored_tables.record("join", "speed", "python bench/netlab/joined.py", lines)
    else:
        print("\n".join(lines))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--train"]:
        train(Path(sys.argv[2]), int(sys.argv[3]))
    else:
        from thinwire_cli.signals import run_program

        sys.exit(run_program("joined", main, "all hosts are removed"))
