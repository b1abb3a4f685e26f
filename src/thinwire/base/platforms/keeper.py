"""A subreaper between `thinwire run` and its command, which signals and kills the process tree.

A parent-death signal would not be enough: torchrun's ranks have their own sessions, and outlive it.
On Linux this process, the keeper, adopts such orphans. It imports nothing of thinwire.

Its arguments are a socket to the parent, and the command. The parent sends one byte for each
signal. It receives the command's exit code, or the reason why the command cannot start.

A stop signal must reach each program exactly once. Many scripts take a second one to mean "do not
save", and a DataLoader worker that receives one makes its script fail. So it is forwarded in steps:

1. The command receives it, unless it was sent to the whole process group.
2. Shells forward nothing, so their children receive it, and so do orphans. If a process is
   training, the processes beside it, such as `tee`, are left alone.
3. A training process receives it if its handler has still not been called.
"""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import ctypes
import os
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

import psutil

STOP_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")
FORWARDED_SIGNALS = (*STOP_SIGNALS, "SIGUSR1", "SIGUSR2")
SHELLS = ("sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "tcsh", "zsh")
SHELL_CHILDREN_DELAY = 0.4
"""Seconds after a stop signal at which step 2 begins."""
TRAINER_DELAY = 1.0
"""Seconds after a stop signal at which step 3 begins."""
ORPHAN_GRACE_PERIOD = 300.0
"""Seconds that orphans have to save a checkpoint after the command itself has exited."""
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
_SEEN: set[psutil.Process] = set()


class Process(NamedTuple):
    """A descendant of the keeper."""

    parent: int
    group: int
    is_shell: bool


class StopSignal:
    """Forwards one stop signal to the processes that existed when it arrived."""

    def __init__(self, signum: int, folder: Path, monitor_pid: int) -> None:
        self._signum = signum
        self._folder = folder
        self._monitor_pid = monitor_pid
        self._start = time.monotonic()
        # The modification times of files can only be compared with the wall clock.
        self._start_wall_time = time.time()
        self._pending = _descendants(exclude=monitor_pid)
        self._terminated: set[int] = set()

    def mark_delivered(self, pid: int, group: int | None) -> None:
        """Records that a process has received the signal, and a process group if one is given."""
        self._pending = {
            other: process
            for other, process in self._pending.items()
            if other != pid and process.group != group
        }

    def forward(self) -> None:
        """Signals the processes that are due in steps 2 and 3."""
        elapsed = time.monotonic() - self._start
        tree = _descendants(exclude=self._monitor_pid)
        trainers = {pid for pid in tree if (self._folder / f"trains.{pid}").exists()}
        if trainers:
            targets = {pid for each in trainers for pid in (each, *_ancestors(each, tree))}
        else:
            targets = set(tree)
        due: set[int] = set()
        if elapsed > SHELL_CHILDREN_DELAY:
            due = {pid for pid in targets if _all_ancestors_are_shells(pid, tree)}
        if elapsed > TRAINER_DELAY:
            due = due | trainers
        for pid in due & self._pending.keys():
            del self._pending[pid]
            with suppress(OSError):
                if not self._was_handled(pid):
                    os.kill(pid, self._signum)

    def terminate_if_ignored(self) -> None:
        """Sends SIGTERM to processes that ignore the signal, as a shell's background jobs do."""
        if self._signum != signal.SIGTERM and time.monotonic() - self._start > TRAINER_DELAY:
            tree = _descendants(exclude=self._monitor_pid)
            ignoring = {pid for pid in tree if _ignores(pid, self._signum)} - self._terminated
            self._terminated |= ignoring
            _kill(ignoring, signal.SIGTERM)

    def _was_handled(self, pid: int) -> bool:
        """Returns whether a process's handler has run since a second before the signal arrived."""
        file = self._folder / f"signalled.{pid}"
        return file.exists() and file.stat().st_mtime > self._start_wall_time - 1.0


class Keeper:
    """Waits for the command and, after a stop signal, for all processes that it has started.

    Args:
        command_pid: the command's process.
        monitor_pid: the signal monitor, a process in the command's group that reports each signal.
        report_fd: the pipe on which the monitor reports.
        folder: the launcher's private folder; see `thinwire/coordination/machine/channel.py`.
    """

    def __init__(self, command_pid: int, monitor_pid: int, report_fd: int, folder: Path) -> None:
        self._command_pid = command_pid
        self._monitor_pid = monitor_pid
        self._report_fd = report_fd
        self._folder = folder
        self._command_group = os.getpgrp()
        self._exit_code: int | None = None
        self._stop: StopSignal | None = None
        self._must_kill = False

    def wait(self) -> int:
        """Returns the command's exit code."""
        wakeup_fd, wakeup_write_fd = os.pipe()
        os.set_blocking(wakeup_write_fd, False)
        signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
        # Only a signal that has a handler is written to the wakeup pipe.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # The command stays in the terminal's process group. This process leaves that group, since
        # it must survive if the group is killed.
        os.setpgid(0, 0)
        while self._reap() is None and not self._must_kill:
            self._poll(wakeup_fd, None if self._stop is None else 0.1)
        if self._exit_code is not None and _descendants(exclude=self._monitor_pid):
            self._wait_for_orphans(wakeup_fd)
        died_of_signal = self._exit_code is not None and self._exit_code < 0
        if self._stop is not None or died_of_signal:
            self._must_kill = True
        children = [self._monitor_pid]
        if self._exit_code is None:
            children.append(self._command_pid)
        for pid in children:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self._exit_code is None:
            _, status = os.waitpid(self._command_pid, 0)
            self._exit_code = os.waitstatus_to_exitcode(status)
        if self._must_kill:
            # Repeat until none is left, since a process may fork before it is killed.
            while _kill(_descendants(exclude=self._monitor_pid), signal.SIGKILL):
                time.sleep(0.01)
        self._reap()
        return self._exit_code

    def _reap(self) -> int | None:
        """Reaps all children that have exited, and returns the command's exit code if it has."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    break
                if pid == self._command_pid:
                    self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def _poll(self, wakeup_fd: int, timeout: float | None) -> None:
        """Waits for a child's exit or the monitor's report, and forwards a pending stop signal."""
        ready, _, _ = select.select([wakeup_fd, self._report_fd], [], [], timeout)
        if wakeup_fd in ready:
            os.read(wakeup_fd, 1024)
        if self._report_fd in ready:
            report = os.read(self._report_fd, 2)
            if report:
                self._handle_signal(report[0], sent_to_group=bool(report[1]))
            else:
                # The monitor has exited, which it does when the parent dies.
                self._handle_signal(signal.SIGKILL, sent_to_group=False)
        if self._stop is not None:
            self._stop.forward()

    def _handle_signal(self, signum: int, sent_to_group: bool) -> None:
        if signum == signal.SIGKILL:
            self._must_kill = True
            return
        if signal.Signals(signum).name in STOP_SIGNALS:
            self._stop = StopSignal(signum, self._folder, self._monitor_pid)
            group = self._command_group if sent_to_group else None
            self._stop.mark_delivered(self._command_pid, group)
        if not sent_to_group and self._exit_code is None:
            os.kill(self._command_pid, signum)

    def _wait_for_orphans(self, wakeup_fd: int) -> None:
        """Gives the remaining processes time to save, if a stop signal has ended the command."""
        stop_exit_codes = {-signal.Signals[name].value for name in STOP_SIGNALS}
        was_stopped = (
            self._stop is not None
            or self._exit_code in stop_exit_codes
            or (self._folder / "stopping").exists()
        )
        if not was_stopped:
            return
        if self._stop is None:
            # The monitor may still be finding out which processes have received the signal.
            self._stop = StopSignal(signal.SIGTERM, self._folder, self._monitor_pid)
        deadline = time.monotonic() + ORPHAN_GRACE_PERIOD
        while (
            _descendants(exclude=self._monitor_pid)
            and not self._must_kill
            and time.monotonic() < deadline
        ):
            self._poll(wakeup_fd, 0.1)
            self._stop.terminate_if_ignored()
            self._reap()


def run_command(parent_fd: int, command: list[str], folder: Path) -> str:
    """Runs the command, and returns its exit code as text, or the reason why it cannot start."""
    forwarded = [signal.Signals[name] for name in FORWARDED_SIGNALS]
    signal.pthread_sigmask(signal.SIG_BLOCK, forwarded)
    os.set_inheritable(parent_fd, False)
    _prctl(PR_SET_CHILD_SUBREAPER, 1)

    def prepare_child() -> None:
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, forwarded)

    try:
        child = subprocess.Popen(command, close_fds=False, preexec_fn=prepare_child)  # noqa: PLW1509
    except OSError as error:
        return str(error.strerror)
    report_fd, report_write_fd = os.pipe()
    monitor_pid = os.fork()
    if monitor_pid == 0:
        _monitor_signals(parent_fd, report_write_fd)
    os.close(report_write_fd)
    return str(Keeper(child.pid, monitor_pid, report_fd, folder).wait())


def _monitor_signals(parent_fd: int, keeper_fd: int) -> NoReturn:
    """Reports each of the parent's signals, and whether it was sent to the whole process group.

    This runs in a process of its own, which exits when the parent dies.
    """
    with suppress(OSError):
        while message := os.read(parent_fd, 1):
            signum = message[0]
            # Ctrl-C and job schedulers signal the whole group, which includes this process. The
            # signal is blocked here, so it then shows up as pending.
            time.sleep(0.1)
            sent_to_group = signum in signal.sigpending()
            if sent_to_group:
                signal.sigwait([signum])
            os.write(keeper_fd, bytes([signum, sent_to_group]))
    os._exit(0)


def _descendants(exclude: int) -> dict[int, Process]:
    """Returns the living descendants of this process by pid."""
    # Only Linux lets this process adopt orphans, so those that it has seen are remembered.
    _SEEN.update(psutil.Process().children(recursive=True))
    processes = {}
    for process in _SEEN:
        with suppress(psutil.Error, OSError):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                group = os.getpgid(process.pid)
                processes[process.pid] = Process(process.ppid(), group, _is_shell(process))
    processes.pop(exclude, None)
    return processes


def _ancestors(pid: int, tree: dict[int, Process]) -> Iterator[int]:
    """Yields the ancestors of a process that are in `tree`, its parent first."""
    # The loop is bounded: a pid may be reused while the tree is read, which can form a cycle.
    for _ in tree:
        pid = tree[pid].parent
        if pid not in tree:
            return
        yield pid


def _all_ancestors_are_shells(pid: int, tree: dict[int, Process]) -> bool:
    """Returns whether no ancestor would forward a signal, which is also true of an orphan."""
    return all(tree[ancestor].is_shell for ancestor in _ancestors(pid, tree))


def _is_shell(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        # A new object, since psutil caches the name, and a shell may have replaced itself.
        return Path(psutil.Process(process.pid).exe()).name in SHELLS
    return False


def _ignores(pid: int, signum: int) -> bool:
    """Returns False except on Linux; psutil does not tell."""
    with suppress(OSError, ValueError, IndexError):
        status = Path(f"/proc/{pid}/status").read_bytes()
        ignored_mask = int(status.partition(b"SigIgn:")[2].split()[0], 16)
        return bool(ignored_mask & (1 << (signum - 1)))
    return False


def _kill(pids: Iterable[int], signum: int) -> bool:
    """Sends a signal to processes, and returns whether that succeeded for at least one."""
    any_signalled = False
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signum)
            any_signalled = True
    return any_signalled


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


if __name__ == "__main__":
    _folder = Path(os.environ.pop("_KEEPER_FOLDER"))
    _parent_fd = int(sys.argv[1])
    _result = run_command(_parent_fd, sys.argv[2:], _folder)
    try:
        os.write(_parent_fd, _result.encode())
    except OSError:
        # The parent was killed, so it cannot remove its folder itself.
        shutil.rmtree(_folder, ignore_errors=True)
