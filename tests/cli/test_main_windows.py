"""Without what only Unix has, thinwire trains and its commands start. Windows itself is untried."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unpatched import users_environment

HIDE = """
import os, signal, sys
import asyncio, psutil  # They ask for the system's name, and so load their parts for Linux.
for name in ("resource", "fcntl", "termios", "pwd", "grp"):
    sys.modules[name] = None
for module, names in (
    (os, "fork register_at_fork setsid killpg getuid sysconf sched_getaffinity nice O_DSYNC"),
    (signal, "SIGKILL SIGHUP SIGUSR1 SIGUSR2 SIGSTOP SIGCONT pthread_sigmask pthread_kill"),
):
    for name in names.split():
        vars(module).pop(name, None)

def command(*arguments):
    from thinwire_cli import main
    try:
        main(arguments)
    except SystemExit as ended:
        return ended.code or 0
"""
# These ask for the system's name, and not for what it has.
OTHERS = "import torch, torch._dynamo, numba, fsspec, safetensors.torch, matplotlib.pyplot\n"
TRAIN = """
import thinwire as tw
model = torch.nn.Linear(4, 2)
optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **tw.isoloco(H=1))
with tw.Snapshots("run", every=1) as snapshots, tw.RunLog("a", 0, {}, "a.jsonl") as log:
    snapshots.resume(model, optimizer)
    tw.Measured(optimizer, log)
    for step in range(3):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        snapshots.after_step()
assert command("key", "run.key") == 0
assert command("export", "run", "model") == 0
assert command("report", "a.jsonl") == 0
assert command("simulate", "--workers", "2", "--params", "1000", "--rounds", "2") == 0
assert command("demo") == 2
assert command("run", "torchrun", "train.py") == 2
"""


def without_unix(program: str, folder: Path, before: str = "") -> str:
    done = subprocess.run(
        [sys.executable, "-c", before + HIDE + program], cwd=folder, env=users_environment(),
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stderr


def test_commands_start(tmp_path: Path) -> None:
    program = 'assert [command("--help"), command("chaos")] == [0, 2]'
    assert "needs Linux or macOS" in without_unix(program, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_run_trains_and_is_exported_and_reported(tmp_path: Path) -> None:
    for package in ("safetensors", "matplotlib", "sklearn"):
        pytest.importorskip(package)
    assert "needs Linux or macOS" in without_unix(TRAIN, tmp_path, OTHERS)
    assert (tmp_path / "model" / "model.safetensors").exists()
