"""Runs a command on Linux and macOS, through the process of keeper.py."""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import select
import signal
import socket
import subprocess
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from thinwire.base.platforms import keeper

_KEEPER = (
    "import os, runpy, sys; sys.path.append(os.environ.pop('_KEEPER_PATH')); "
    "runpy.run_path(os.environ.pop('_KEEPER'), run_name='__main__')"
)
"""Keeps our name out of the keeper's arguments. Otherwise a signal to all processes of that name
would look like a signal to the whole process group, and would never reach the command."""


class ProcessTree:
    """One start of a command, with all processes that it starts. Any thread may signal it.

    None of them outlives a launcher that is killed, and a stop reaches each script once.

    Args:
        folder: the launcher's private one; see `thinwire/coordination/machine/channel.py`.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._own, self._theirs = socket.socketpair()

    def send(self, number: int) -> None:
        """Sends a signal to the command, also if it is only about to start."""
        with suppress(OSError):
            self._own.send(bytes([number]))

    def kill(self) -> None:
        """Kills all processes at once."""
        self.send(signal.SIGKILL)

    def run(
        self, command: list[str], environment: Mapping[str, str], on_signal: Callable[[int], None]
    ) -> int | str:
        """Returns the command's exit code, below zero for a signal; or why it cannot start.

        Args:
            command: the program and its arguments.
            environment: the command's.
            on_signal: is told of each signal to this process, which the command gets, too.
        """

        def forward(number: int, _: object) -> None:
            on_signal(number)
            self.send(number)

        with self._own, ExitStack() as handlers:
            for number in (signal.Signals[name] for name in keeper.FORWARDED_SIGNALS):
                # Under nohup the command ignores it, too.
                if signal.getsignal(number) != signal.SIG_IGN:
                    handlers.callback(signal.signal, number, signal.signal(number, forward))
            with self._theirs as theirs:
                theirs.set_inheritable(True)
                own = {"_KEEPER": keeper.__file__, "_KEEPER_FOLDER": str(self._folder)}
                own["_KEEPER_PATH"] = str(Path(psutil.__file__).parents[1])
                keeper_process = subprocess.Popen(
                    [sys.executable, "-I", "-S", "-c", _KEEPER, str(theirs.fileno()), *command],
                    env={**environment, **own},
                    close_fds=False,
                )
            _wait_until_readable(self._own, keeper_process)
            # If the keeper is killed, the command dies with it.
            told = str(keeper_process.wait() or self._own.recv(1024).decode())
        return int(told) if told.lstrip("-").isdecimal() else told


def _wait_until_readable(own: socket.socket, keeper_process: subprocess.Popen[bytes]) -> None:
    """Sleeps until the keeper has answered or died; signal handlers run meanwhile."""
    woken, wake = socket.socketpair()
    with woken, wake, ExitStack() as stack:
        # A signal that is delivered to another thread would not end the wait.
        wake.setblocking(False)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(wake.fileno()))
        # The keeper's monitor holds the socket, too, so a killed keeper does not close it.
        stack.callback(signal.signal, signal.SIGCHLD, signal.signal(signal.SIGCHLD, lambda *_: 0))
        while keeper_process.poll() is None and own not in select.select([own, woken], [], [])[0]:
            woken.recv(1024)
