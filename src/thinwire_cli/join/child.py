"""Runs a command as a child, whose signals and exit code are those of this process."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import NoReturn

from thinwire.base.text import brief
from thinwire.errors import ConfigError
from thinwire_cli.join import keeper

_KEEPER = "import os, runpy; runpy.run_path(os.environ.pop('_KEEPER'), run_name='__main__')"
"""Keeps our name out of the keeper's arguments. A signal to all processes of that name would else
look like one to the whole group, and never reach the command."""


def cannot_run(command: list[str], why: str | None) -> ConfigError:
    """Returns the error for a command that does not start."""
    hint = f"; write `python {command[0]}`" if command[0].endswith(".py") else ""
    return ConfigError(f"cannot run {brief(command[0])}: {why}{hint}")


def run_child(command: list[str], environment: Mapping[str, str]) -> tuple[int, bool]:
    """Returns the command's exit code, below zero for a signal, and whether it was signalled.

    Raises:
        ConfigError: it cannot be started.
    """
    (own, theirs), came = socket.socketpair(), []

    def pass_on(number: int, _: object) -> None:
        came.append(number)
        with suppress(OSError):
            own.send(bytes([number]))

    with own, ExitStack() as handlers:
        for number in (signal.Signals[name] for name in keeper.PASSED_ON):
            # Under nohup the command ignores it, too.
            if signal.getsignal(number) != signal.SIG_IGN:
                handlers.callback(signal.signal, number, signal.signal(number, pass_on))
        with theirs:
            theirs.set_inheritable(True)
            between = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _KEEPER, str(theirs.fileno()), *command],
                env={**environment, "_KEEPER": keeper.__file__},
                close_fds=False,
            )
        # If the keeper is killed, the command dies with it.
        told = str(between.wait() or own.recv(1024).decode())
    if not told.lstrip("-").isdecimal():
        raise cannot_run(command, told)
    return int(told), bool(came)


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
