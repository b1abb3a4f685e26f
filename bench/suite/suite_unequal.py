"""A script for one machine, on machines of unequal speed that `thinwire run --join` has joined."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from bench.suite import suite_tasks
from bench.suite.suite_tasks import Task

SPEEDS = ((1, 1 / 4), (1, 1 / 2, 1 / 4, 1 / 8))


def train(task: Task, N: int, H: int, seed: int) -> dict[str, float]:
    """Returns the scores of the model that N machines save."""
    (speeds,) = (each for each in SPEEDS if len(each) == N)
    with tempfile.TemporaryDirectory() as folder:
        torch.save(task.model(seed), f"{folder}/first.pt")
        running = []
        for machine, speed in enumerate(speeds):
            options = ["--machine", f"{machine}/{N}", "--H", f"{H}", "--speed", f"{speed}"]
            prefix = [sys.executable, "-m", "thinwire_cli", "run", "--join", f"{folder}/run"]
            script = [
                sys.executable,
                "-m",
                __spec__.name,
                task.name,
                f"{seed}",
                folder,
                f"{machine}",
            ]
            running.append(subprocess.Popen([*prefix, *options, *script]))
        assert not any([each.wait() for each in running])  # noqa: C419
        first, *others = (torch.load(f"{folder}/{machine}.pt") for machine in range(N))
    assert all(torch.equal(first[name], other[name]) for other in others for name in first)
    (model := task.model(seed)).load_state_dict(first)
    return task.score(model)


def script(name: str, seed: int, folder: Path, machine: str) -> None:
    """Trains for one epoch of the batches that the task has alone."""
    task = suite_tasks.on_machines(suite_tasks.tasks_of_one_machine()[name], 1)
    draws, model = (
        torch.Generator().manual_seed(seed),
        torch.load(folder / "first.pt", weights_only=False),
    )
    batches = [task.batch(draws) for _ in range(task.steps)]
    # Whole turns only, so that padding gives the machines no more data than one has.
    loader = DataLoader(range(task.steps), 1, drop_last=True)
    optimizer, task = task.optimizer(model), replace(task, steps=len(loader))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, task.rate)
    for number in loader:
        model.zero_grad()
        task.loss(model, *batches[number]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), task.clip, foreach=True)
        optimizer.step()
        schedule.step()
    torch.save(model.state_dict(), folder / f"{machine}.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    script(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4])
