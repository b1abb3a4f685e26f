"""All that can be run on a GPU, as tasks. A task is one command, and is named PART/NAME."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from bench import ROOT
from bench.gpu import check
from bench.scoreboard.jobs import JOBS, GpuJob
from thinwire.cli.dev.gpu import PARTS
from thinwire.errors import ConfigError

THINWIRE = (sys.executable, "-m", "thinwire.cli")
GPU_KERNELS = "compile/gpu"
CPU_KERNELS = "compile/cpu"
WHOLE_MACHINE = 1 << 20
"""A task that is timed asks for so many cores, and therefore runs alone."""
TESTS = (
    "tests/kernels/gpu/test_gpu.py",
    "tests/integration/gpu/test_*.py",
    "tests/integration/cuda/test_*.py",
)
GIBIBYTES = {"bert": 8, "resnet": 10, "gpt2": 22, "whisper": 26, "lora": 34, "llama": 70}
"""About the most GPU memory that a run of each model takes."""


class Task(NamedTuple):
    """A command, and what it needs.

    Args:
        name: PART/NAME.
        command: runs in a folder of its own.
        cores: the cores that it keeps busy.
        gibibytes: its GPU memory.
        after: the name of a task that must have ended before.
        seconds: after that time it counts as hung, and is ended.
    """

    name: str
    command: Sequence[str]
    cores: float = 2
    gibibytes: float = 3
    after: str = GPU_KERNELS
    seconds: float = 300


def _all_tasks(data: Path, cases: Path, seed: int) -> Iterator[Task]:
    def own(part: str, name: str, **needs: float | str) -> Task:
        command = sys.executable, "-m", "bench.gpu.task", part, name, str(data), str(seed)
        return Task(f"{part}/{name}", command, **needs)

    yield own("compile", "gpu", cores=1, after="")
    yield Task(CPU_KERNELS, [*THINWIRE, "doctor", "--warm"], cores=1, gibibytes=0, after="")
    for name, script in check.SCRIPTS.items():
        yield own("jobs", name, gibibytes=GIBIBYTES[script.model])
    gpu_jobs = {name: job for name, job in JOBS.items() if isinstance(job, GpuJob)}
    for name, job in gpu_jobs.items():
        yield own("losses", name, cores=3, gibibytes=GIBIBYTES[job.model], after="", seconds=900)
    for file in sorted([*cases.glob("gpu_habits/*.py"), *cases.glob("premises/gpu_*.py")]):
        if file.name != "common.py":
            gibibytes = 50 if "fill" in file.name else 3
            yield Task(f"cases/{file.stem}", [sys.executable, str(file)], gibibytes=gibibytes)
    script = check.Script("bert", "plain", 100, ["--unattended"]).command(data)
    yield Task("plan/bert", [*THINWIRE, "plan", *script], cores=1, gibibytes=GIBIBYTES["bert"])
    for file in sorted(file for pattern in TESTS for file in ROOT.glob(pattern)):
        command = sys.executable, "-m", "pytest", "-rs", "-p", "no:cacheprovider", str(file)
        yield Task(f"tests/{file.stem}", command, after=CPU_KERNELS, seconds=900)
    for part in PARTS:
        gibibytes = 40 if part.name == "long_vectors" else 6
        after = "" if part.name == "start" else "doctor/start"
        yield own("doctor", part.name, cores=part.N, gibibytes=gibibytes, after=after)
    for model in "bert", "resnet", "gpt2", "lora":
        yield own("codec", model, cores=WHOLE_MACHINE)
    for name in gpu_jobs:
        yield own("times", name, cores=WHOLE_MACHINE, seconds=900)


def chosen_tasks(patterns: Sequence[str], data: Path, cases: Path, seed: int) -> list[Task]:
    """Returns the tasks that some patterns name, in their order, after those that they need.

    A pattern is a part, or the name of a task, in which * stands for any text.
    """
    tasks = {task.name: task for task in _all_tasks(data.resolve(), cases.resolve(), seed)}
    names = []
    for pattern in patterns:
        found = [name for name in tasks if fnmatch(name, pattern) or name.startswith(f"{pattern}/")]
        if not found:
            raise ConfigError(f"no task is named {pattern!r}. Choose from {', '.join(tasks)}")
        names += found
    needed = [tasks[name].after for name in names if tasks[name].after]
    return [tasks[name] for name in dict.fromkeys([*needed, *names])]
