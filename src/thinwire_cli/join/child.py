"""Runs a command as a child, whose signals and exit code are those of this process."""

from __future__ import annotations

import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NoReturn

import psutil

from thinwire.base.text import brief
from thinwire.errors import ConfigError
from thinwire.join_mode.machine.channel import NOTIFIED, STOPPING, FolderChannel
from thinwire_cli.join import keeper

_KEEPER = (
    "import os, runpy, sys; sys.path.append(os.environ.pop('_KEEPER_PATH')); "
    "runpy.run_path(os.environ.pop('_KEEPER'), run_name='__main__')"
)
"""Keeps our name out of the keeper's arguments. Otherwise a signal to all processes of that name
would look like a signal to the whole process group, and would never reach the command."""


def cannot_run(command: list[str], why: str | None) -> ConfigError:
    """Returns the error for a command that does not start."""
    name, equals, _ = command[0].partition("=")  # The value of a variable may be a token.
    hint = ""
    if equals:
        hint = "; set variables before `thinwire run`"
    elif name.endswith(".py"):
        hint = f"; write `python {name}`"
    return ConfigError(f"cannot run {brief(name + equals)}: {why}{hint}")


class Child:
    """One start of the command. Any thread may signal it.

    Args:
        channel: the folder that it shares with this process.

    Attributes:
        stopped_by: the last stop signal that this process has received, or 0.
    """

    def __init__(self, channel: FolderChannel) -> None:
        self._channel = channel
        self.stopped_by = 0
        self._own, self._theirs = socket.socketpair()

    def signal(self, number: int) -> None:
        """Forwards a signal to the command."""
        is_stop = signal.Signals(number).name in keeper.STOP_SIGNALS
        self._channel.mark(STOPPING if is_stop else NOTIFIED, str(int(number)))
        with suppress(OSError):
            self._own.send(bytes([number]))

    def kill(self) -> None:
        """Kills all of the command's processes at once."""
        with suppress(OSError):
            self._own.send(bytes([signal.SIGKILL]))

    def run(self, command: list[str], environment: Mapping[str, str]) -> int:
        """Returns the command's exit code, below zero for a signal.

        Raises:
            ConfigError: it cannot be started.
        """

        def forward(number: int, _: object) -> None:
            if signal.Signals(number).name in keeper.STOP_SIGNALS:
                self.stopped_by = number
            self.signal(number)

        with self._own, ExitStack() as handlers:
            for number in (signal.Signals[name] for name in keeper.FORWARDED_SIGNALS):
                # Under nohup the command ignores it, too.
                if signal.getsignal(number) != signal.SIG_IGN:
                    handlers.callback(signal.signal, number, signal.signal(number, forward))
            with self._theirs as theirs:
                theirs.set_inheritable(True)
                own = {"_KEEPER": keeper.__file__, "_KEEPER_FOLDER": str(self._channel.folder)}
                own["_KEEPER_PATH"] = str(Path(psutil.__file__).parents[1])
                keeper_process = subprocess.Popen(
                    [sys.executable, "-I", "-S", "-c", _KEEPER, str(theirs.fileno()), *command],
                    env={**environment, **own},
                    close_fds=False,
                )
            _wait_until_readable(self._own, keeper_process)
            # If the keeper is killed, the command dies with it.
            told = str(keeper_process.wait() or self._own.recv(1024).decode())
        if not told.lstrip("-").isdecimal():
            raise cannot_run(command, told)
        return int(told)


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


def exit_like(code: int) -> NoReturn:
    """Ends this process as the command has ended."""
    if code < 0:
        import resource

        # A core file of this process would replace the command's.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    # The first process of a container does not die of its own signal.
    sys.exit(code if code >= 0 else 128 - code)
