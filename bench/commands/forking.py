"""Forks processes of this machine, for the commands that need many, or need them quickly.

This needs Linux or macOS.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing import forkserver, resource_tracker
from pathlib import Path
from typing import Any

from thinwire.base.platforms import linux
from thinwire.cli.launcher import TICK, Launcher, Process
from thinwire.cli.signals import signals_deferred
from thinwire.errors import ThinwireError

NOTICE = 1.0
"""Seconds that a process whose job has failed waits to learn whether its launcher was killed."""


class ForkingLauncher(Launcher):
    """Has two more ways to start a process."""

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
            context.set_forkserver_preload(["bench.commands.fork_server", work.__module__])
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
    def stopped(self) -> set[int]:
        """The forked processes that a signal had stopped at the last `poll`."""
        return {pid for pid, p in self._running.items() if isinstance(p, _Forked) and p.stopped}

    def resume(self, pid: int) -> None:
        """Lets a stopped process go on."""
        if isinstance(process := self._running[pid], _Forked):
            process.stopped = False
        os.kill(pid, signal.SIGCONT)

    def end(self, pids: set[int], grace: float = 0.3) -> None:
        """Ends these processes; a stopped one is not waited for."""
        with signals_deferred():
            self.poll()
            stopped = pids & self.stopped
            super().end(pids - stopped, grace)
            super().end(stopped, 0.0)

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


def _begin_fork(parent: int, log: Path) -> None:
    linux.end_with_parent(signal.SIGKILL)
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
