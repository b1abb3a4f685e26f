"""Runs a command as a child process, forwards signals to it, and returns its exit code."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import psutil

from thinwire.base.platforms import STOP_SIGNALS
from thinwire.base.platforms.tree import ProcessTree
from thinwire.base.text import brief
from thinwire.coordination.machine.channel import NOTIFIED, STOPPING, FolderChannel
from thinwire.errors import ConfigError


def cannot_run(command: list[str], reason: str | None) -> ConfigError:
    """Returns the error for a command that cannot be started."""
    # If the command begins with NAME=VALUE, do not show the value, which may be a secret.
    name, equals, _ = command[0].partition("=")
    hint = ""
    if equals:
        hint = "; set variables before `thinwire run`"
    elif name.endswith(".py"):
        hint = f"; write `python {name}`"
    return ConfigError(f"cannot run {brief(name + equals)}: {reason}{hint}")


def has_exited(process: psutil.Process) -> bool:
    """Returns whether a process has ended, even if its parent has not collected it yet."""
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
    except psutil.AccessDenied:
        return False


class Child:
    """The child process for one start of the command. Any thread may signal it.

    Args:
        channel: the folder that the command shares with this process.
        on_stop: called when this process receives a stop signal.

    Attributes:
        stopped_by: the last stop signal that this process has received, or 0.
    """

    def __init__(self, channel: FolderChannel, on_stop: Callable[[], None] = lambda: None) -> None:
        self._on_stop = on_stop
        self._channel = channel
        self.stopped_by = 0
        self._tree = ProcessTree(channel.folder)

    def signal(self, number: int) -> None:
        """Sends a signal to the command."""
        self._mark(number)
        self._tree.send(number)

    def kill(self) -> None:
        """Kills all of the command's processes at once."""
        self._tree.kill()

    def run(self, command: list[str], environment: Mapping[str, str]) -> int:
        """Runs the command and returns its exit code, which is negative if a signal ended it.

        Raises:
            ConfigError: the command cannot be started.
        """
        code_or_reason = self._tree.run(command, environment, self._on_signal)
        if isinstance(code_or_reason, str):  # It says why the command could not be started.
            raise cannot_run(command, code_or_reason)
        return code_or_reason

    def _on_signal(self, number: int) -> None:
        if number in STOP_SIGNALS:
            self.stopped_by = number
            self._on_stop()
        self._mark(number)

    def _mark(self, number: int) -> None:
        """Tells the command's processes about a signal, through a flag in the shared folder.

        The flag is STOPPING for a stop signal. It is NOTIFIED for any other, such as SIGUSR1, which
        a script may take to mean "save and exit".
        """
        self._channel.mark(STOPPING if number in STOP_SIGNALS else NOTIFIED, str(int(number)))
