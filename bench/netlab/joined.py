"""Joined machines that share one port, beside the same script on the fastest machine alone.

    sudo python -m bench.netlab.joined               # stores its table
    sudo python -m bench.netlab.joined --slow-link   # a Trainer script at a budget of 0.02

The scripts know of one machine only. Their passes sleep, as if they waited for a GPU.
"""

from __future__ import annotations

import argparse
import atexit
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

BATCH, CLASSES, WIDTH = 32, 16, 256
STEP, TRIP = 0.1, 0.05
"""Seconds of a step's forward and backward pass on the fastest machine, and of a round trip."""
RATE = 100e6
"""Bits per second."""
PYTHIA = 14_067_712
"""Its parameters."""
THINWIRE = [sys.executable, "-m", "thinwire_cli"]
COMMAND = "python -m bench.netlab.joined"
RUNS = (
    ("epochs", (1, 1), ""),
    ("epochs", (1, 1 / 4), "given"),
    ("epochs", (1, 1 / 2, 1 / 4, 1 / 8), "given"),
    ("epochs", (1, 1 / 10), "given"),
    ("epochs", (1, 1 / 40), "given"),
    ("epochs without len()", (1, 1 / 4), "measured"),
    ("steps", (1, 1 / 4), "measured"),
    ("steps", (1, 1 / 4), "remembered"),
)
"""What the script counts, the machines' speeds, and how thinwire knows them."""


def train(counts: str, batches: int) -> None:
    """Learns a random teacher's classes; prints steps, seconds, held-out loss and its model."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader

    torch.manual_seed(0)
    teacher = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, CLASSES, bias=False))
    hidden = [layer for _ in range(2) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    model = nn.Sequential(nn.Linear(64, WIDTH), nn.ReLU(), *hidden, nn.Linear(WIDTH, CLASSES))
    data, held_out, ends = torch.randn(batches * BATCH, 64), torch.randn(8192, 64), []
    seconds, found = float(os.environ["STEP_SECONDS"]), Path(os.environ["FOUND"])

    def loss_of(x: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(x), teacher(x).argmax(1))

    @atexit.register  # Before the optimizer is made, so that it runs after the last round.
    def write() -> None:
        own = {"steps": len(ends), "seconds": time.monotonic() - ends[0] + seconds}
        saved = hashlib.sha256(b"".join(t.numpy().tobytes() for t in model.state_dict().values()))
        own |= {"loss": loss_of(held_out).item(), "model": saved.hexdigest()}
        found.write_text(json.dumps(own))

    def step(rows: torch.Tensor) -> None:
        # Once the fastest has ended, the steps of a slower machine are not timed.
        due = time.monotonic() + seconds * (not found.with_name("0").exists())
        optimizer.zero_grad()
        loss_of(data[rows]).backward()
        time.sleep(max(0.0, due - time.monotonic()))
        optimizer.step()  # After the sleep, which must not hide a round's work.
        schedule.step()
        ends.append(time.monotonic())

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    if counts == "steps":
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, batches)
        for rows in islice(iter(lambda: torch.randint(len(data), (BATCH,)).tolist(), 0), batches):
            step(torch.tensor(rows))
        return
    loader = DataLoader(range(len(data)), BATCH, shuffle=True)
    length = len(loader) if counts == "epochs" else 1 << 30
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
    for rows in loader:
        step(rows)


def run(
    command: Sequence[str],
    seconds: Sequence[float],
    home: str,
    typed: bool = False,
    rate: float = RATE,
) -> dict[str, Any]:
    """Runs a command on machines whose steps take so many seconds; a single one has no thinwire.

    Returns:
        What the first machine has found, the `bytes` on its link, and the `log`.
    """
    from bench.netlab import jobs
    from bench.netlab.lab import PORT, Lab

    N = len(seconds)
    with tempfile.TemporaryDirectory() as folder, Lab(max(2, N), rate, trip=TRIP) as lab:
        key, port = f"{folder}/key", f"{lab.address(0)}:{PORT}"
        subprocess.run([*THINWIRE, "key", key], check=True, capture_output=True)
        with jobs.together() as running:
            for host, own in enumerate(seconds):
                place = [port] if host else [f"{folder}/run", "--listen", port]
                prefix = [*THINWIRE, "run", "--join", *place, "--key", key, "--machine"]
                prefix += [f"{host}/{N}", *["--speed", f"{seconds[0] / own}"] * typed]
                inside = ["ip", "netns", "exec", lab.names[host], *prefix * (N > 1)]
                given = {"STEP_SECONDS": f"{own}", "FOUND": f"{folder}/{host}"}
                given["XDG_CACHE_HOME"] = home
                running.append(jobs.start([*inside, *command], given, Path(folder, "log")))
            try:
                jobs.wait(running)
            finally:
                sys.stderr.write(log := Path(folder, "log").read_text())
        found = [json.loads(Path(folder, f"{host}").read_text()) for host in range(N)]
        sent = max(lab.counters(lab.names[0]))
    assert len({each["model"] for each in found}) == 1, "the machines have saved different models"
    return {**found[0], "bytes": sent, "log": log}


def named(speeds: Sequence[float]) -> str:
    return ", ".join("1" if speed == 1 else f"1/{1 / speed:g}" for speed in speeds)


def paced(batches: int, home: str, chosen: Sequence[int]) -> list[str]:
    """Returns the table of `RUNS`."""
    lines = ["| the script counts | speeds | known | seconds | time beside one alone | loss |"]
    alone: dict[str, float] = {}
    for counts, speeds, known in map(RUNS.__getitem__, chosen):
        command = [sys.executable, "-m", __spec__.name, "--train", counts, f"{batches}"]
        for each in ([] if counts in alone else [(1,)]) + [speeds]:
            found = run(command, [STEP / speed for speed in each], home, known == "given")
            time = found["seconds"] / alone.setdefault(counts, found["seconds"])
            cells = (named(each), known) if each[1:] else ("1, without thinwire", "")
            lines.append(
                f"| {counts} | {' | '.join(cells)} | {found['seconds']:.1f} | {time:.2f} | "
                f"{found['loss']:.3f} |"
            )
            print(lines[-1], file=sys.stderr, flush=True)
    return lines


def trainer_command(home: str) -> list[str]:
    """Returns the command that fine-tunes Pythia-14m, for an epoch of 600 steps alone."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    script, model = Path(__file__).with_name("joined_trainer.py"), f"{home}/model"
    for kind in (AutoModelForCausalLM, AutoTokenizer):  # The hosts have no way to the hub.
        kind.from_pretrained("EleutherAI/pythia-14m").save_pretrained(model)
    return [sys.executable, str(script), model, "600"]


def slow_link(home: str, seconds: float, budget: float) -> list[str]:
    """Returns the table of the Trainer script, alone and on two machines with such a budget."""
    from bench.netlab import jobs
    from thinwire.base.units import format_size

    command = trainer_command(home)
    lines = ["| machines | seconds | time beside one | forecast | loss | bytes | warnings |"]
    alone = run(command, [seconds], home)
    two = run(command, [seconds] * 2, home, rate=budget * PYTHIA / seconds)
    speedup = jobs.forecasts_in(two["log"])[0]
    warnings = jobs.warnings_in(two["log"])
    return [
        *lines,
        f"| 1, without thinwire | {alone['seconds']:.0f} | 1 | | {alone['loss']:.3f} | | |",
        f"| 2 | {two['seconds']:.0f} | {two['seconds'] / alone['seconds']:.2f} | "
        f"{1 / speedup:.2f} | {two['loss']:.3f} | {format_size(two['bytes'])} | "
        f"{', '.join(warnings) or 'none'} |",
    ]


def main() -> None:
    from bench import stored_tables
    from bench.netlab import jobs

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--batches", type=int, default=600, help="of the epoch")
    parser.add_argument(
        "--runs", type=int, nargs="+", default=[*range(len(RUNS))], help="by number"
    )
    parser.add_argument("--slow-link", action="store_true", help="fine-tune Pythia-14m instead")
    asked = parser.parse_args()
    jobs.compile_kernels()
    with tempfile.TemporaryDirectory() as home:
        if asked.slow_link:
            stored_tables.record(
                "join", "slow", f"{COMMAND} --slow-link", slow_link(home, 0.5, 0.02)
            )
        elif asked == parser.parse_args([]):
            stored_tables.record("join", "speed", COMMAND, paced(asked.batches, home, asked.runs))
        else:
            print("\n".join(paced(asked.batches, home, asked.runs)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--train"]:
        train(sys.argv[2], int(sys.argv[3]))
    else:
        from thinwire_cli.signals import run_program

        sys.exit(run_program("joined", main, "all hosts are removed"))
