"""Starts, watches and ends processes of this machine, for all commands that need some."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, Protocol

from thinwire.base.platforms import native
from thinwire.cli.signals import signals_deferred

GRACE = 0.5
"""Seconds from SIGTERM to SIGKILL."""
TICK = 0.01
"""Seconds between two checks whether a process has ended."""


class Process(Protocol):
    """What this file needs of a process; a `subprocess.Popen` has it."""

    pid: int

    def poll(self) -> int | None:
        """Returns the exit code, or None while the process runs."""
        ...


class Launcher:
    """Starts processes; after `close` none is left.

    Ctrl-C reaches only this process, which ends them all.
    """

    def __init__(self) -> None:
        self._running: dict[int, Process] = {}
        self._pipes: list[Any] = []

    def spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Starts a new Python, whose standard input is a pipe.

        Args:
            arguments: of the interpreter.
            **options: of `subprocess.Popen`; `env` is by default `environment()`.
        """
        options = {"env": environment(), "stdin": subprocess.PIPE, **options}
        process = native.start_apart([sys.executable, *arguments], **options)
        self._running[process.pid] = process
        self._pipes += filter(None, (process.stdin, process.stdout))
        return process

    @property
    def alive(self) -> set[int]:
        """The processes that were running at the last `poll`."""
        return set(self._running)

    def poll(self) -> dict[int, int]:
        """Returns the exit codes of the processes that have ended since the last call."""
        ended = {pid: code for pid, p in self._running.items() if (code := p.poll()) is not None}
        self._running = {pid: p for pid, p in self._running.items() if pid not in ended}
        return ended

    def end(self, pids: set[int], grace: float = 0.3) -> None:
        """Ends these processes as `end_processes` does."""
        with signals_deferred():
            self.poll()
            end_processes([self._running.pop(pid) for pid in pids & self.alive], grace)

    def close(self, grace: float = GRACE) -> None:
        """Ends all processes, and closes the pipes to them."""
        with signals_deferred():
            self.end(self.alive, grace)
            while self._pipes:
                with contextlib.suppress(OSError):
                    self._pipes.pop().close()


def wait_for(processes: Sequence[Process], seconds: float = float("inf")) -> None:
    """Returns when these processes have ended, or after so many seconds."""
    until = time.monotonic() + seconds
    while any(process.poll() is None for process in processes) and time.monotonic() < until:
        time.sleep(TICK)


def end_processes(processes: Sequence[Process], grace: float = GRACE) -> None:
    """Ends processes and all that they have started: sends SIGTERM, then kills what is left.

    Args:
        processes: each leads a session of its own.
        grace: seconds that they have together to end by themselves; with 0 they are only killed.
    """
    # Ctrl-C twice must not leave half of them.
    with signals_deferred():
        for process in processes:
            if grace and process.poll() is None:
                native.end_apart(process.pid, is_running=True, at_once=False)
        wait_for(processes, grace)
        for process in processes:
            native.end_apart(process.pid, process.poll() is None, at_once=True)
        wait_for(processes)


def environment() -> dict[str, str]:
    """Returns the environment of worker processes: one thread each, loopback only."""
    one = dict.fromkeys(
        ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS"), "1"
    )
    return {**os.environ, **one, **(native.GLOO_ON_LOOPBACK or {})}
