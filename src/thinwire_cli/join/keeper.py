"""A program between `thinwire run` and its command, which signals and ends the command's tree.

A signal at the parent's death would not do: torchrun's ranks have sessions of their own, and
outlive it. This process adopts such orphans, on Linux. It imports only the standard library.

Its arguments are a socket to the parent, and the command. The parent sends a byte for each signal,
and gets the exit code, or the reason why the command cannot start.

A signal to stop must reach each program once. For many scripts a second one means "do not save",
and a DataLoader's worker that gets one makes its script fail. So it spreads in steps:

1. The command gets it, unless it came to the whole process group.
2. Shells pass nothing on, so their children get it, and so do orphans. While a process trains,
   those beside it, such as `tee`, are left alone.
3. A process that trains gets it, if its handler has still not been called.
"""

from __future__ import annotations

import ctypes
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

STOPS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")
PASSED_ON = (*STOPS, "SIGUSR1", "SIGUSR2")
SHELLS = ("sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "tcsh", "zsh")
TO_SHELLS_CHILDREN, TO_TRAINERS = 0.4, 1.0
"""Seconds after a signal to stop at which steps 2 and 3 begin."""
TO_SAVE = 300.0
"""Seconds for which orphans may save after the command itself has ended."""
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


class Process(NamedTuple):
    """A process below the keeper."""

    parent: int
    group: int
    is_shell: bool


class Stop:
    """One signal to stop, on its way through the processes that there were when it came."""

    def __init__(self, number: int, folder: Path, witness: int) -> None:
        self._number, self._folder, self._witness = number, folder, witness
        self._began, self._wall = time.monotonic(), time.time()
        self._left = _tree(witness)
        self._ended: set[int] = set()

    def has_reached(self, process: int, group: int | None) -> None:
        """Notes that a process has got it, and perhaps a whole process group."""
        self._left = {n: p for n, p in self._left.items() if n != process and p.group != group}

    def spread(self) -> None:
        """Signals the processes whose turn it is."""
        waited, tree = time.monotonic() - self._began, _tree(self._witness)
        trainers = {n for n in tree if (self._folder / f"trains.{n}").exists()}
        wanted = {above for n in trainers for above in (n, *_above(n, tree))} or set(tree)
        due = {n for n in wanted if all(tree[above].is_shell for above in _above(n, tree))}
        due = due if waited > TO_SHELLS_CHILDREN else set()
        for process in (due | trainers if waited > TO_TRAINERS else due) & self._left.keys():
            del self._left[process]
            with suppress(OSError):
                if not self._was_handled(process):
                    os.kill(process, self._number)

    def end_deaf(self) -> None:
        """Sends SIGTERM to processes that ignore the signal, as a shell's background jobs do."""
        if self._number != signal.SIGTERM and time.monotonic() - self._began > TO_TRAINERS:
            deaf = {n for n in _tree(self._witness) if _ignores(n, self._number)} - self._ended
            self._ended |= deaf
            _kill(deaf, signal.SIGTERM)

    def _was_handled(self, process: int) -> bool:
        file = self._folder / f"signalled.{process}"
        return file.exists() and file.stat().st_mtime > self._wall - 1.0


class Keeper:
    """Waits for the command, and after a signal to stop for all that it has started.

    Args:
        command: its process.
        witness: a process in its group, which reports each signal.
        reports: the pipe on which it does.
        folder: see `thinwire/script/joined/channel.py`.
    """

    def __init__(self, command: int, witness: int, reports: int, folder: Path) -> None:
        self._command, self._witness, self._reports = command, witness, reports
        self._folder, self._group = folder, os.getpgrp()
        self._code: int | None = None
        self._stop: Stop | None = None
        self._must_kill = False

    def wait(self) -> int:
        """Returns the command's exit code."""
        wake, woken = os.pipe()
        os.set_blocking(woken, False)
        signal.set_wakeup_fd(woken, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # The command stays in the terminal's group. This process must survive if that is killed.
        os.setpgid(0, 0)
        while self._reap() is None and not self._must_kill:
            self._listen(wake, None if self._stop is None else 0.1)
        if self._code is not None and _tree(self._witness):
            self._let_orphans_save(wake)
        self._must_kill |= self._stop is not None or (self._code or 0) < 0
        for process in (self._witness, *[self._command] * (self._code is None)):
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        if self._code is None:
            self._code = os.waitstatus_to_exitcode(os.waitpid(self._command, 0)[1])
        while self._must_kill and (tree := _tree(self._witness)) and _kill(tree, signal.SIGKILL):
            time.sleep(0.01)
        self._reap()
        return self._code

    def _reap(self) -> int | None:
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._command:
                    self._code = os.waitstatus_to_exitcode(ended[1])
        return self._code

    def _listen(self, wake: int, seconds: float | None) -> None:
        ready, _, _ = select.select([wake, self._reports], [], [], seconds)
        if wake in ready:
            os.read(wake, 1024)
        if self._reports in ready:
            self._take(*(os.read(self._reports, 2) or (signal.SIGKILL, False)))
        if self._stop is not None:
            self._stop.spread()

    def _take(self, number: int, to_group: int) -> None:
        if number == signal.SIGKILL:
            self._must_kill = True
            return
        if signal.Signals(number).name in STOPS:
            self._stop = Stop(number, self._folder, self._witness)
            self._stop.has_reached(self._command, self._group if to_group else None)
        if not to_group and self._code is None:
            os.kill(self._command, number)

    def _let_orphans_save(self, wake: int) -> None:
        """Waits for the processes that are left, if the command has ended for a signal to stop."""
        stops = {-signal.Signals[name].value for name in STOPS}
        if not (self._stop or self._code in stops or (self._folder / "stopping").exists()):
            return
        # The witness may still be finding out who has got the signal.
        self._stop = self._stop or Stop(signal.SIGTERM, self._folder, self._witness)
        end = time.monotonic() + TO_SAVE
        while _tree(self._witness) and not self._must_kill and time.monotonic() < end:
            self._listen(wake, 0.1)
            self._stop.end_deaf()
            self._reap()


def keep(parent: int, command: list[str], folder: Path) -> str:
    """Runs the command, and returns what the parent is told."""
    passed_on = [signal.Signals[name] for name in PASSED_ON]
    signal.pthread_sigmask(signal.SIG_BLOCK, passed_on)
    os.set_inheritable(parent, False)
    _prctl(PR_SET_CHILD_SUBREAPER, 1)

    def prepare() -> None:
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, passed_on)

    try:
        child = subprocess.Popen(command, close_fds=False, preexec_fn=prepare)  # noqa: PLW1509
    except OSError as error:
        return str(error.strerror)
    reports, reporting = os.pipe()
    if (witness := os.fork()) == 0:
        _report_signals(parent, reporting)
    os.close(reporting)
    return str(Keeper(child.pid, witness, reports, folder).wait())


def _report_signals(parent: int, keeper: int) -> NoReturn:
    """Reports the parent's signals, and if each came to the group; exits when the parent dies."""
    with suppress(OSError):
        while told := os.read(parent, 1):
            # Ctrl-C and schedulers signal the whole group, and so this process, too.
            time.sleep(0.1)
            if to_group := told[0] in signal.sigpending():
                signal.sigwait(told)
            os.write(keeper, bytes([told[0], to_group]))
    os._exit(0)


def _tree(but: int) -> dict[int, Process]:
    """Returns the living processes below this one; none outside of Linux."""
    every = {}
    for at in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            state, parent, group = (at / "stat").read_bytes().rpartition(b")")[2].split()[:3]
            if state != b"Z":
                every[int(at.name)] = Process(int(parent), int(group), False)
    own = os.getpid()
    below = (n for n in every if n != but and own in _above(n, every))
    return {n: every[n]._replace(is_shell=_is_shell(n)) for n in below}


def _above(process: int, tree: dict[int, Process]) -> Iterator[int]:
    for _ in tree:  # Bounded, since a number may be given out again while the tree is read.
        if (process := tree[process].parent) not in tree:
            return
        yield process


def _is_shell(process: int) -> bool:
    with suppress(OSError):
        return Path(os.readlink(f"/proc/{process}/exe")).name in SHELLS
    return False


def _ignores(process: int, number: int) -> bool:
    with suppress(OSError, ValueError, IndexError):
        mask = Path(f"/proc/{process}/status").read_bytes().partition(b"SigIgn:")[2].split()[0]
        return bool(int(mask, 16) >> (number - 1) & 1)
    return False


def _kill(processes: Iterable[int], number: int) -> bool:
    """Signals processes; returns whether any could be."""
    could = False
    for process in processes:
        with suppress(OSError):
            os.kill(process, number)
            could = True
    return could


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


if __name__ == "__main__":
    _folder = Path(os.environ.pop("_KEEPER_FOLDER"))
    _told = keep(int(sys.argv[1]), sys.argv[2:], _folder)
    try:
        os.write(int(sys.argv[1]), _told.encode())
    except OSError:
        shutil.rmtree(_folder, ignore_errors=True)  # The parent was killed, and cannot.
