"""Starts, polls and ends local worker processes, for the commands that spawn them.

The launcher of join mode is a different class; see join/launcher.py.
"""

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
    """The part of `subprocess.Popen` that this module uses."""

    pid: int

    def poll(self) -> int | None:
        """Returns the exit code, or None while the process runs."""
        ...


class Launcher:
    """Starts child processes, and ends all of them in `close`.

    Ctrl-C reaches only this process, which then ends its children.
    """

    def __init__(self) -> None:
        self._running: dict[int, Process] = {}
        self._pipes: list[Any] = []

    def spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Starts a new Python interpreter, whose standard input is a pipe.

        Args:
            arguments: the interpreter's command-line arguments.
            **options: passed to `subprocess.Popen`; `env` defaults to `environment()`.
        """
        options = {"env": environment(), "stdin": subprocess.PIPE, **options}
        process = native.start_apart([sys.executable, *arguments], **options)
        self._running[process.pid] = process
        self._pipes += filter(None, (process.stdin, process.stdout))
        return process

    @property
    def alive(self) -> set[int]:
        """The IDs of the processes that were running at the last `poll`."""
        return set(self._running)

    def poll(self) -> dict[int, int]:
        """Returns the exit codes of the processes that have ended since the last call."""
        exit_codes = {
            pid: code for pid, p in self._running.items() if (code := p.poll()) is not None
        }
        self._running = {pid: p for pid, p in self._running.items() if pid not in exit_codes}
        return exit_codes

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
    """Waits until these processes have ended, for at most `seconds`."""
    deadline = time.monotonic() + seconds
    while any(process.poll() is None for process in processes) and time.monotonic() < deadline:
        time.sleep(TICK)


def end_processes(processes: Sequence[Process], grace: float = GRACE) -> None:
    """Ends processes and their descendants: sends SIGTERM, and then kills the survivors.

    Args:
        processes: the processes to end, each of which must be a session leader.
        grace: the total seconds to wait after SIGTERM; with 0, the processes are killed at once.
    """
    # A second Ctrl-C must not leave some of the processes running.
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
    single_thread = dict.fromkeys(
        ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS"), "1"
    )
    return {**os.environ, **single_thread, **(native.GLOO_ON_LOOPBACK or {})}
