"""A program between `thinwire run` and its command, which ends the command if its parent is killed.

A signal at the parent's death would not do: torchrun's ranks have sessions of their own, and
outlive it. This process adopts such orphans, on Linux. It imports only the standard library.

Its arguments are a socket to the parent, and the command. The parent sends a byte for each signal,
and gets the exit code, or the reason why the command cannot start.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

PASSED_ON = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


def keep(parent: int, command: list[str]) -> str:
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
    if (witness := os.fork()) == 0:
        _pass_on(parent, child.pid)
    # The command stays in the terminal's group. This process must survive if that group is killed.
    os.setpgid(0, 0)
    while (ended := os.wait())[0] not in (child.pid, witness):
        pass
    os.kill(other := witness if ended[0] == child.pid else child.pid, signal.SIGKILL)
    statuses = dict([ended, os.waitpid(other, 0)])
    code = os.waitstatus_to_exitcode(statuses[child.pid])
    if code < 0 or ended[0] == witness:
        _end_orphans()
    return str(code)


def _pass_on(parent: int, command: int) -> NoReturn:
    """Gives the command the signals that came to the parent alone; exits when that one has died."""
    with suppress(OSError):
        while told := os.read(parent, 1):
            # Ctrl-C and schedulers signal the whole group, and so this process, too. The command
            # must not get that twice: for many scripts a second signal means "do not save".
            time.sleep(0.1)
            if told[0] in signal.sigpending():
                signal.sigwait(told)
            else:
                os.kill(command, told[0])
    os._exit(0)


def _end_orphans() -> None:
    """Kills this process's children, and then theirs, which it has adopted by then."""
    while children := [int(at.name) for at in Path("/proc").glob("[0-9]*") if _is_child(at)]:
        for child in children:
            with suppress(PermissionError):
                os.kill(child, signal.SIGKILL)
        for child in children:
            os.waitpid(child, 0)


def _is_child(process: Path) -> bool:
    try:
        return int((process / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid()
    except (OSError, IndexError):
        return False


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


if __name__ == "__main__":
    _told = keep(int(sys.argv[1]), sys.argv[2:])
    with suppress(OSError):
        os.write(int(sys.argv[1]), _told.encode())
