"""Runs a command on Windows, in a job object. posix_tree.py says what each method must do.

Windows kills the processes of a job when its last handle is closed, so a killed launcher leaves
none behind. The console gives Ctrl-C and Ctrl-Break to all of them itself, so the launcher forwards
neither. No process can send SIGTERM to another: a script raises it in itself when it is asked to.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import math
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import psutil
import win32api
import win32con
import win32job

from thinwire.base.platforms.windows import _send_stop

_POLL_INTERVAL = 0.05
"""Seconds between two looks at the command. A blocking wait would keep signal handlers waiting."""
_WRAPPER_GRACE_PERIOD = 2.0
"""Seconds in which a shell or a wrapper may end by itself, once its stopped script has."""
_ORPHAN_GRACE_PERIOD = 300.0
"""Seconds that a script has to save a checkpoint after the command itself has exited."""
_ENDED_BY_CONSOLE = 0xC000013A
"""The exit code of a process that has not handled Ctrl-C or Ctrl-Break."""
_KILLED = 137
"""The exit code that a Unix shell shows for a killed process."""


class ProcessTree:
    """The job of one start of a command."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._must_stop = False
        self._must_kill = False
        self._console_signal = 0
        # The processes that have got SIGTERM; None before it is sent.
        self._stopped: set[int] | None = None
        self._kill_at = math.inf

    def send(self, number: int) -> None:
        """Takes only SIGTERM."""
        assert number == signal.SIGTERM
        self._must_stop = True

    def kill(self) -> None:
        """Has `run` terminate the job."""
        self._must_kill = True

    def run(
        self, command: list[str], environment: Mapping[str, str], on_signal: Callable[[int], None]
    ) -> int | str:
        """Finds the program as a shell does."""

        def note(number: int, _: object) -> None:
            self._console_signal = number
            on_signal(number)

        # Windows itself would look beside this Python first, and only for a name with .exe.
        program = shutil.which(command[0])
        if program is None:
            return "No such program"
        with closing(win32job.CreateJobObject(None, "")) as job, ExitStack() as handlers:
            _kill_on_close(job, True)
            for number in (signal.SIGINT, signal.SIGBREAK):
                handlers.callback(signal.signal, number, signal.signal(number, note))
            try:
                process = _start_in(job, [program, *command[1:]], environment)
            except OSError as error:
                return str(error.strerror)
            while process.poll() is None:
                self._look(job)
            self._end(job, process.returncode)
        if process.returncode == _ENDED_BY_CONSOLE:
            return -(self._console_signal or signal.SIGINT)
        return process.returncode

    def _look(self, job: Any) -> None:
        """Carries out what other threads have asked for, and then sleeps briefly."""
        now = time.monotonic()
        running = _processes_in(job)
        if self._must_stop and self._stopped is None:
            # As with SIGTERM's default, a process that cannot be told is just ended.
            self._stopped = {pid for pid in self._trainers(running) or running if _send_stop(pid)}
            self._kill_at = math.inf if self._stopped else now
        elif self._stopped and self._stopped.isdisjoint(running):
            # Else a batch file would go on with its next line.
            self._kill_at = min(self._kill_at, now + _WRAPPER_GRACE_PERIOD)
        if self._must_kill:
            win32job.TerminateJobObject(job, _KILLED)
        elif now >= self._kill_at:
            win32job.TerminateJobObject(job, 128 + signal.SIGTERM)
        time.sleep(_POLL_INTERVAL)

    def _end(self, job: Any, code: int) -> None:
        """Deals with the processes that are left when the command has exited."""
        was_told = self._must_stop or self._console_signal or self._must_kill
        if not (was_told or code == _ENDED_BY_CONSOLE):
            _kill_on_close(job, False)  # A logger may still be uploading.
            return
        deadline = time.monotonic() + _ORPHAN_GRACE_PERIOD
        while self._may_be_saving(_processes_in(job)) and time.monotonic() < deadline:
            self._look(job)
        win32job.TerminateJobObject(job, _KILLED)
        # The command may start again at once, and must find its files and its GPU free.
        while _processes_in(job):
            time.sleep(_POLL_INTERVAL)

    def _may_be_saving(self, running: set[int]) -> bool:
        return bool(self._trainers(running) or running & (self._stopped or set()))

    def _trainers(self, running: set[int]) -> set[int]:
        return {pid for pid in running if (self._folder / f"trains.{pid}").exists()}


def _start_in(
    job: Any, command: list[str], environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    # Suspended, so that it can start no process outside the job.
    flags = win32con.CREATE_SUSPENDED
    process = subprocess.Popen(command, env=environment, creationflags=flags, close_fds=False)
    access = win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE
    try:
        with closing(win32api.OpenProcess(access, False, process.pid)) as handle:
            win32job.AssignProcessToJobObject(job, handle)
    except win32job.error as error:
        process.kill()
        raise OSError(0, f"it cannot be put into a job object: {error.strerror}") from None
    with suppress(psutil.NoSuchProcess):
        psutil.Process(process.pid).resume()
    return process


def _kill_on_close(job: Any, kills: bool) -> None:
    kind = win32job.JobObjectExtendedLimitInformation
    limits = win32job.QueryInformationJobObject(job, kind)
    flags = win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE if kills else 0
    limits["BasicLimitInformation"]["LimitFlags"] = flags
    win32job.SetInformationJobObject(job, kind, limits)


def _processes_in(job: Any) -> set[int]:
    return set(win32job.QueryInformationJobObject(job, win32job.JobObjectBasicProcessIdList))
