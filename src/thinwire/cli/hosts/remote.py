"""Follows one host: connects to it, sends it files, runs its command, and shows its errors."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, TypeVar

from thinwire.base.platforms import native
from thinwire.base.text import brief, one_line
from thinwire.cli.hosts.files import LOGS, Workspace
from thinwire.cli.hosts.messages import (
    Echo,
    Failure,
    Greeting,
    Inventory,
    Message,
    Ready,
    Start,
    Stop,
    Transfer,
    read_message,
    write_message,
)
from thinwire.cli.hosts.ssh import NOT_FOUND, HostName, ssh_command
from thinwire.cli.shells import quoted
from thinwire.errors import ConfigError
from thinwire.version import __version__

SSH_FAILED = 255
"""The exit code by which `ssh` reports an error of its own."""
MAX_LINE = 1 << 16
MAX_SHOWN = 50
"""At most this many different errors and warnings of one host are shown."""
_PROBLEM = re.compile(
    r"thinwire: .* \[[a-z-]+\]$|(\[rank\d+\]: )?[\w.]*(Error|Exception)(: |$)|.*\d: \w*Warning: "
    r"|.{0,40}\b(ERROR|WARNING|CRITICAL)\b"
)
"""Matches the lines that are shown here: thinwire's warnings, exceptions, and logged problems."""
_OF_WHOLE_RUN = ("[inexact-split]", "[machine-away]", "[slow-rounds]", "[whole-steps]")
"""The warnings that this machine logs, too."""
_MISSING_FILE = re.compile(r"No such file or directory: '(.+?)'")
Answer = TypeVar("Answer", Greeting, Inventory, Ready, Echo)


class LoginRefused(ConfigError):
    """`ssh` has reached a host, but could not log in without asking the user."""


class RemoteHost:
    """One host of `--hosts`. A ConfigError from any method names the host, and the fix.

    Call `connect`, `send_files` and `run`, in this order. They talk to the *agent*, which `ssh`
    runs on the host; see messages.py. Another thread may call `stop` or `disconnect`.

    Args:
        name: the host's entry in `--hosts`.
        workspace: what the host needs.
        tunnel: the value for `ssh -R`; "" for no tunnel.

    Attributes:
        inventory: what the host lacks, after `connect`.
        is_quiet: whether the host's errors and warnings are only written to its log.
    """

    inventory: Inventory

    def __init__(self, name: HostName, workspace: Workspace, tunnel: str = "") -> None:
        self.name = name
        self.log_file = Path(LOGS, re.sub(r"[^\w@.-]", "_", name.login) + ".log")
        self.is_quiet = False
        self._workspace = workspace
        self._tunnel = tunnel
        self._ssh: subprocess.Popen[bytes] | None = None
        self._ssh_errors: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._writing = threading.Lock()
        self._shown_lines: set[str] = set()

    def _error(self, text: str) -> ConfigError:
        return ConfigError(f"{self.name.login}: {text}")

    def show(self, text: str) -> None:
        """Prints a line about this host."""
        print(f"[{self.name.login}] {one_line(text)}", file=sys.stderr, flush=True)

    # Before the command.

    def connect(self, may_ask: bool = False) -> None:
        """Logs in, and checks that the host can run the command. See `ssh_command`."""
        self.disconnect()
        self._ssh_errors.seek(0)
        self._ssh_errors.truncate()
        command = ssh_command(self.name, self._tunnel, may_ask)
        pipe = subprocess.PIPE
        try:
            # Ctrl-C must not end the connection, since the host has yet to stop.
            self._ssh = native.start_beside(
                command, stdin=pipe, stdout=pipe, stderr=self._ssh_errors
            )
        except OSError as error:
            raise ConfigError(
                f"--hosts cannot run ssh: {error.strerror}. Install OpenSSH"
            ) from None
        greeting = self._answer(Greeting)
        if greeting.version != __version__:
            raise self._other_release(f"{greeting.version} in {greeting.program}")
        self._send(self._workspace.survey(self.name.login))
        self.inventory = self._answer(Inventory)
        if not self.inventory.has_program:
            program = brief(self._workspace.command[0])
            folder = Path(greeting.program).parent
            raise self._error(f"{program} is neither in {folder} nor on the PATH. Install it there")
        if self.inventory.missing:
            path = self.inventory.missing[0]
            raise self._error(f"{brief(path)} does not exist there. {self._how_to_provide(path)}")

    def _how_to_provide(self, path: str) -> str:
        if os.path.isabs(path):
            return "Copy it to that path, or link it into the working folder"
        return f"It is not sent, since it is ignored: add --send {quoted(path)}"

    def _other_release(self, found: str) -> ConfigError:
        return self._error(
            f"it has thinwire {found}, and this machine has {__version__}. Install the same "
            f"release there, or name another environment, as in --hosts {self.name.login}:~/venv"
        )

    @property
    def wanted_bytes(self) -> int:
        """The size of the files that the host lacks."""
        return sum(self._workspace.files[name][0] for name in self.inventory.wanted)

    def send_files(self, on_bytes: Callable[[int], None] = lambda _: None) -> None:
        """Brings the host's folder up to date. `on_bytes` is told the size of each sent piece."""
        assert self._ssh is not None
        assert self._ssh.stdin is not None
        removed_paths = [
            name for name in self.inventory.unlisted_paths if not os.path.lexists(name)
        ]
        self._send(Transfer(removed_paths))
        try:
            with tarfile.open(fileobj=self._ssh.stdin, mode="w|", dereference=True) as archive:
                for name in self.inventory.wanted:
                    with open(name, "rb") as file:
                        member = archive.gettarinfo(arcname=name, fileobj=file)
                        archive.addfile(member, _CountedReader(file, on_bytes))
            self._ssh.stdin.flush()
        except BrokenPipeError:
            pass  # The agent's answer, or the end of `ssh`, says why.
        except OSError as error:
            raise self._error(f"a file cannot be sent ({error}). Add it to .gitignore") from None
        ready = self._answer(Ready)
        if removed_paths:
            suffix = f" and {len(removed_paths) - 1} more" if len(removed_paths) > 1 else ""
            self.show(
                f"not on this machine, so moved to {ready.old_folder}: {removed_paths[0]}{suffix}"
            )

    def time_echo(self, size: int, answer_size: int) -> float:
        """Returns the seconds in which so many bytes travel to the host, and others back."""
        assert self._ssh is not None
        assert self._ssh.stdout is not None
        data = os.urandom(size)
        start_time = time.perf_counter()
        self._send(Echo(size, answer_size), data)
        self._ssh.stdout.read(self._answer(Echo).size)
        return time.perf_counter() - start_time

    def _send(self, message: Message, data: bytes = b"") -> None:
        # If the connection has ended, the next answer says why.
        with self._writing, suppress(OSError, ValueError):
            if self._ssh is not None and self._ssh.stdin is not None:
                write_message(self._ssh.stdin, message, data)

    def _answer(self, kind: type[Answer]) -> Answer:
        assert self._ssh is not None
        assert self._ssh.stdout is not None
        answer = read_message(self._ssh.stdout)
        if isinstance(answer, kind):
            return answer
        if isinstance(answer, Failure):
            raise self._error(answer.reason)
        raise self._why_ended(self._ssh.wait())

    def _why_ended(self, code: int) -> ConfigError:
        """Returns the error for an `ssh` that has ended before its agent has answered."""
        login = self.name.login
        last_line = self._last_error()
        if last_line == NOT_FOUND:
            place = f"in {self.name.environment}" if self.name.environment else "there"
            return self._error(
                f"thinwire was not found {place}. Install it, or name its Python environment, as "
                f"in --hosts {login}:~/venv"
            )
        # If the agent fails, the shell code of ssh.py prints the host's version after its error.
        if version := re.fullmatch(r"thinwire (\S+)", last_line):
            if version[1] != __version__:
                return self._other_release(version[1])
            last_line = self._last_error(skipped=1)
        if code != SSH_FAILED:
            return self._error(
                f"thinwire has not started ({last_line}). A host needs a POSIX shell"
            )
        if "Permission denied" in last_line:
            return LoginRefused(f"{login}: the login is refused. Run `ssh-copy-id {login}`")
        if "Host key verification failed" in last_line:
            return LoginRefused(
                f"{login}: its host key is unknown or new. Check it with `ssh {login}`"
            )
        return self._error(f"{last_line.removeprefix('ssh: ')}. Make sure that `ssh {login}` works")

    def _last_error(self, skipped: int = 0) -> str:
        """Returns the last line that `ssh` has written to stderr, before `skipped` final lines."""
        self._ssh_errors.seek(0)
        lines = self._ssh_errors.read().decode(errors="replace").strip().splitlines()
        lines = lines[: len(lines) - skipped] or ["the connection has ended"]
        return lines[-1].strip().rstrip(".")

    # The command.

    def run(self, start: Start, log: IO[bytes]) -> int:
        """Runs a thinwire command on the host, writes its output to `log`, and returns its code."""
        ssh = self._ssh
        assert ssh is not None
        output = ssh.stdout
        assert output is not None
        self._send(start)
        last_line = ""
        for line in iter(lambda: output.readline(MAX_LINE), b""):
            log.write(line)
            # A progress bar ends with a carriage return.
            text = line.decode(errors="replace").rstrip().rpartition("\r")[2]
            last_line = text or last_line
            if _PROBLEM.match(text) and not text.endswith(_OF_WHOLE_RUN):
                self._show_problem(text)
        code = ssh.wait()
        if code == SSH_FAILED:
            last_line = self._last_error()
            log.write(f"{last_line}\n".encode())
        if code and not self.is_quiet:
            self._show_problem(last_line)
            event = "the connection is lost" if code == SSH_FAILED else f"exit code {code}"
            self.show(f"{event}. The host's whole output is in {self.log_file}")
        return code

    def _show_problem(self, text: str) -> None:
        if (
            self.is_quiet
            or not text
            or text in self._shown_lines
            or len(self._shown_lines) >= MAX_SHOWN
        ):
            return
        self._shown_lines.add(text)
        self.show(text)
        if (missing := _MISSING_FILE.search(text)) and os.path.exists(missing[1]):
            self.show(f"{missing[1]} exists only here. {self._how_to_provide(missing[1])}")

    def stop(self) -> None:
        """Interrupts the host's command. A second call kills it."""
        self.is_quiet = True
        self._send(Stop())

    def disconnect(self) -> None:
        """Ends the connection. If the host's command still runs, the agent then ends it."""
        if (ssh := self._ssh) is not None:
            ssh.terminate()
            ssh.wait()
            for stream in (ssh.stdin, ssh.stdout):
                with suppress(OSError):
                    assert stream is not None
                    stream.close()


class _CountedReader:
    """Reads a file, and reports the size of each piece."""

    def __init__(self, file: IO[bytes], on_bytes: Callable[[int], None]) -> None:
        self._file = file
        self._on_bytes = on_bytes

    def read(self, size: int = -1, /) -> bytes:
        data = self._file.read(size)
        self._on_bytes(len(data))
        return data
