"""Runs tasks side by side within a time limit, and keeps one file of results up to date."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

import psutil

from bench import stored
from bench.gpu.task import ROWS
from bench.gpu.tasks import Task
from bench.netlab import jobs
from thinwire.base.files import write_atomically
from thinwire.cli.launcher import end_processes

LOG_CHARACTERS = 60_000
GRACE = 3.0
"""Seconds in which a task may end its own processes, and remove its network namespaces."""


class Outcome(StrEnum):
    """What has become of a task."""

    PASSED = "passed"
    FAILED = "failed"
    STOPPED = "stopped"
    NOT_BEGUN = "not begun"


class _Running:
    """The process of a task, in a folder of its own."""

    def __init__(self, task: Task, folder: Path) -> None:
        self.task = task
        self._folder = folder
        self._began = time.monotonic()
        folder.mkdir(parents=True)
        variables = {
            "TEST_CARDS": "mock" if "MOCK_CUDA_FOLDER" in os.environ else "real",
            "KEEP": str(folder),  # A case leaves its logs there.
            "PYTHONUNBUFFERED": "1",
            "HF_HUB_OFFLINE": "1",
        }
        command = ["env", f"--chdir={folder}", *task.command]
        self._process = jobs.start(command, variables, folder / "task.log")

    @property
    def is_due(self) -> bool:
        """Whether the task has ended, or has run for too long."""
        is_late = time.monotonic() > self._began + self.task.seconds
        return is_late or self._process.poll() is not None

    def end(self) -> stored.Row:
        """Stops the task if it still runs, and returns its result."""
        code = self._process.poll()
        seconds = round(time.monotonic() - self._began)
        if code is None:
            self._stop()
        outcomes = {0: Outcome.PASSED, None: Outcome.STOPPED}
        rows = self._folder / ROWS
        lines = rows.read_text(encoding="utf-8").splitlines() if rows.exists() else []
        # The scripts that a task has started explain why it has failed, or where it hangs.
        files = [self._folder / "task.log"]
        if code != 0:
            files += sorted([*self._folder.rglob("log"), *self._folder.rglob("output")])
        return {
            "outcome": outcomes.get(code, Outcome.FAILED),
            "seconds": seconds,
            "rows": [*map(json.loads, lines)],
            "logs": {
                str(file.relative_to(self._folder)): _ending(file)
                for file in files
                if file.is_file()
            },
        }

    def _stop(self) -> None:
        # Its machines have sessions of their own, which no signal to this one reaches.
        descendants = psutil.Process(self._process.pid).children(recursive=True)
        end_processes([self._process], GRACE)
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _ending(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")[-LOG_CHARACTERS:]


class Scheduler:
    """Starts each task as soon as the machine has room for it.

    Args:
        tasks: in the order of their priority.
        about: describes the commit and the machine; its `gibibytes` are the card's.
        file: gets all results, whenever a task has ended.
    """

    def __init__(self, tasks: Sequence[Task], about: stored.Row, file: Path) -> None:
        self.results = {task.name: {"outcome": Outcome.NOT_BEGUN} for task in tasks}
        self._about = about
        self._file = file
        self._waiting = list(tasks)
        self._running: list[_Running] = []

    def run(self, seconds: float) -> None:
        """Runs the tasks, and stops those that still run after some time, or at an interrupt."""
        end = time.monotonic() + seconds
        self._write()
        with tempfile.TemporaryDirectory(prefix="gpu-", ignore_cleanup_errors=True) as top:
            try:
                while (self._waiting or self._running) and time.monotonic() < end:
                    for task in [*self._waiting]:
                        if self._can_start(task):
                            self._waiting.remove(task)
                            self._running.append(_Running(task, Path(top, task.name)))
                    time.sleep(0.1)
                    for each in [each for each in self._running if each.is_due]:
                        self._end(each)
            finally:
                for each in [*self._running]:
                    self._end(each)

    def _can_start(self, task: Task) -> bool:
        if task.after and self.results[task.after]["outcome"] is Outcome.NOT_BEGUN:
            return False
        together = [task, *(each.task for each in self._running)]
        has_cores = sum(each.cores for each in together) <= self._about["cores"]
        has_memory = sum(each.gibibytes for each in together) <= self._about["gibibytes"]
        return not self._running or (has_cores and has_memory)

    def _end(self, running: _Running) -> None:
        self._running.remove(running)
        result = self.results[running.task.name] = running.end()
        self._write()
        last_line = result["logs"]["task.log"].strip().rpartition("\n")[2]
        reason = "" if result["outcome"] is Outcome.PASSED else f": {last_line[:200]}"
        print(
            f"{running.task.name}: {result['outcome']}, {result['seconds']} s{reason}", flush=True
        )

    def _write(self) -> None:
        document = {"about": self._about, "tasks": self.results}
        write_atomically(self._file, json.dumps(document, indent=1).encode())
