"""Starts, watches and ends processes of this machine, for all commands that need some."""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing import forkserver, resource_tracker
from pathlib import Path
from typing import Any, Protocol

from thinwire.errors import ThinwireError
from thinwire_cli.signals import signals_deferred

GRACE = 0.5
"""Seconds from SIGTERM to SIGKILL."""
TICK = 0.01
"""Seconds between two checks whether a process has ended."""
NOTICE = 1.0
"""Seconds that a process whose job has failed waits to learn whether its launcher was killed."""
PR_SET_PDEATHSIG = 1
"""Linux's option of prctl by which a process asks for a signal when its parent ends."""


class Process(Protocol):
    """What this file needs of a process; a `subprocess.Popen` has it."""

    pid: int

    def poll(self) -> int | None:
        """Returns the exit code, or None while the process runs."""
        ...


def require_fork() -> None:
    """Raises a ThinwireError on a system where a `Launcher` cannot work."""
    if not hasattr(os, "fork"):
        raise ThinwireError("this command starts several processes, and needs Linux or macOS")


class Launcher:
    """Starts processes in one of three ways; after `close` none is left.

    Each leads a session of its own, so Ctrl-C reaches only this process, which ends them all.
    """

    def __init__(self) -> None:
        require_fork()
        self._running: dict[int, Process] = {}
        self._pipes: list[Any] = []

    def spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Starts a new Python, whose standard input is a pipe.

        Args:
            arguments: of the interpreter.
            **options: of `subprocess.Popen`; `env` is by default `environment()`.
        """
        options = {"env": environment(), "stdin": subprocess.PIPE, **options}
        process = subprocess.Popen([sys.executable, *arguments], start_new_session=True, **options)
        self._running[process.pid] = process
        self._pipes += filter(None, (process.stdin, process.stdout))
        return process

    def fork(self, work: Callable[[], int], log: Path) -> int:
        """Forks this process, which takes milliseconds, and returns the new one's number.

        This process must have no thread: a lock that one holds would never be released in the fork.

        Args:
            work: what to do; it returns the exit code.
            log: the file for its output.
        """
        parent = os.getpid()
        if pid := os.fork():
            self._running[pid] = _Forked(pid)
            return pid
        code = 1
        try:
            _begin_fork(parent, log)
            code = work()
        except BaseException:
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)

    def fork_from_server(self, work: Callable[..., object], *arguments: object) -> Process:
        """Starts `work(*arguments)` as quickly, for a caller that has threads or gRPC channels.

        A server without either forks it. The first call starts that server, which imports the
        module of `work`.
        """
        context = multiprocessing.get_context("forkserver")
        if not self._running:
            context.set_forkserver_preload(["thinwire_cli.fork_server", work.__module__])
            # The server inherits that Ctrl-C is blocked. It would start the tracker, which unblocks
            # it.
            resource_tracker.ensure_running()
            with signals_deferred({signal.SIGINT}):
                forkserver.ensure_running()
            # Wait for its imports with a process that does nothing: so Ctrl-C works meanwhile.
            first = context.Process(target=int, daemon=True)
            first.start()
            first.join()
        with signals_deferred():
            served = _Served(context.Process(target=_serve, args=(work, *arguments), daemon=True))
            self._running[served.pid] = served
        return served

    @property
    def alive(self) -> set[int]:
        """The processes that were running at the last `poll`."""
        return set(self._running)

    @property
    def stopped(self) -> set[int]:
        """The forked processes that a signal had stopped at the last `poll`."""
        return {pid for pid, p in self._running.items() if isinstance(p, _Forked) and p.stopped}

    def poll(self) -> dict[int, int]:
        """Returns the exit codes of the processes that have ended since the last call."""
        ended = {pid: code for pid, p in self._running.items() if (code := p.poll()) is not None}
        self._running = {pid: p for pid, p in self._running.items() if pid not in ended}
        return ended

    def resume(self, pid: int) -> None:
        """Lets a stopped process go on."""
        if isinstance(process := self._running[pid], _Forked):
            process.stopped = False
        os.kill(pid, signal.SIGCONT)

    def end(self, pids: set[int], grace: float = 0.3) -> None:
        """Ends these processes as `end_processes` does; a stopped one is not waited for."""
        with signals_deferred():
            self.poll()
            for some, seconds in ((pids - self.stopped, grace), (pids & self.stopped, 0.0)):
                end_processes([self._running.pop(pid) for pid in some & self.alive], seconds)

    def close(self, grace: float = GRACE) -> None:
        """Ends all processes, and closes the pipes to them."""
        with signals_deferred():
            self.end(self.alive, grace)
            while self._pipes:
                with contextlib.suppress(OSError):
                    self._pipes.pop().close()

    def left_over(self) -> int:
        """Returns 1 if a child of this process is left, dead or alive, else 0."""
        try:
            return 1 if os.waitpid(-1, os.WNOHANG) else 0
        except ChildProcessError:
            return 0

    def result_of(self, work: Callable[[], dict[str, Any]], folder: Path) -> dict[str, Any]:
        """Does this work in a forked process, and returns its result.

        Raises:
            ThinwireError: it could not be done.
        """
        file = folder / "aside.json"

        def write() -> int:
            file.write_text(json.dumps(work()))
            return 0

        pid = self.fork(write, folder / "aside.log")
        ended = {}
        while pid not in ended:
            ended = self.poll()
            time.sleep(TICK)
        if ended[pid]:
            shown = (folder / "aside.log").read_text().splitlines()
            raise ThinwireError(
                f"a fault-free run ended with {ended[pid]}: {'; '.join(shown[-1:])}"
            )
        result: dict[str, Any] = json.loads(file.read_text())
        return result


@dataclass
class _Forked:
    pid: int
    stopped: bool = False
    code: int | None = None

    def poll(self) -> int | None:
        if self.code is None:
            found, status = os.waitpid(self.pid, os.WNOHANG | os.WUNTRACED)
            if found:
                self.stopped = os.WIFSTOPPED(status)
                self.code = None if self.stopped else os.waitstatus_to_exitcode(status)
        return self.code


class _Served:
    def __init__(self, process: multiprocessing.process.BaseProcess) -> None:
        process.start()
        assert process.pid is not None
        self._process, self.pid = process, process.pid

    def poll(self) -> int | None:
        return self._process.exitcode


def wait_for(processes: Sequence[Process], seconds: float = float("inf")) -> None:
    """Returns when these processes have ended, or after so many seconds."""
    until = time.monotonic() + seconds
    while any(process.poll() is None for process in processes) and time.monotonic() < until:
        time.sleep(TICK)


def send_signal(process: Process, number: signal.Signals) -> None:
    """Sends a signal to a process and to all that it has started."""
    # If none of them is left there is no such group; macOS permits no signal to one that just died.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        try:
            os.killpg(process.pid, number)
        except ProcessLookupError:
            if process.poll() is None:  # It was just forked, and has no session yet.
                os.kill(process.pid, number)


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
                send_signal(process, signal.SIGTERM)
        wait_for(processes, grace)
        for process in processes:
            send_signal(process, signal.SIGKILL)
        wait_for(processes)


def environment() -> dict[str, str]:
    """Returns the environment of worker processes: one thread each, loopback only."""
    one = dict.fromkeys(
        ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS"), "1"
    )
    loopback = {"GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0"}
    return {**os.environ, **one, **loopback}


def end_with_parent(number: signal.Signals) -> None:
    """Asks Linux to send this process a signal when its parent ends; does nothing elsewhere."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)


def _begin_fork(parent: int, log: Path) -> None:
    end_with_parent(signal.SIGKILL)
    if os.getppid() != parent:  # it ended before that
        os._exit(3)
    os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(out, 1)
    os.dup2(out, 2)


def _serve(work: Callable[..., object], *arguments: object) -> None:
    def leave_with_launcher() -> None:
        launcher = multiprocessing.parent_process()
        assert launcher is not None
        launcher.join()
        os._exit(3)

    os.setsid()
    watcher = threading.Thread(target=leave_with_launcher, daemon=True)
    watcher.start()
    try:
        work(*arguments)
    except Exception:
        # If a killed launcher is the cause, the watcher ends this process without a traceback.
        watcher.join(NOTICE)
        raise
