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
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import filterfalse
from pathlib import Path
from typing import IO

from thinwire.base.log import with_own_names
from thinwire.base.platforms import native
from thinwire.base.text import brief, one_line
from thinwire.cli.hosts.files import LOGS, is_secret_file
from thinwire.cli.hosts.messages import (
    Compare,
    Echo,
    Failure,
    Gathered,
    Greeting,
    Inventory,
    LoggedIn,
    Message,
    Ready,
    Stamp,
    Start,
    Stop,
    Transfer,
    read_message,
    write_message,
)
from thinwire.cli.hosts.mirror import digest_of
from thinwire.cli.hosts.paths import NamedPath, is_of_system, nearest_folder
from thinwire.cli.hosts.ssh import NOT_FOUND, HostName, remote_command, ssh_command
from thinwire.cli.hosts.workspace import Workspace
from thinwire.coordination.machine.file_kinds import is_checkpoint
from thinwire.coordination.machine.inputs import is_cache
from thinwire.errors import ConfigError
from thinwire.version import __version__

SSH_FAILED = 255
"""The exit code by which `ssh` reports an error of its own."""
LOGIN_TIMEOUT = 20.0
"""Seconds within which a host's shell must run a command, unless `ssh` may ask the user."""
MAX_LINE = 1 << 16
MAX_SHOWN = 50
"""At most this many different errors and warnings of one host are shown."""
REFUSAL = "this machine is refused"
_ERROR = re.compile(rf"(\[rank\d+\]: )?[\w.]*(Error|Exception)(: |$)|thinwire: {REFUSAL}")
_PROBLEM = re.compile(
    rf"thinwire: .* \[[a-z-]+\]$|{_ERROR.pattern}|.*\d: \w*Warning: "
    r"|.{0,40}\b(ERROR|WARNING|CRITICAL)\b"
)
"""Matches the lines that are shown here: thinwire's warnings, exceptions, and logged problems."""
_OF_WHOLE_RUN = ("[inexact-split]", "[machine-away]", "[slow-rounds]", "[whole-steps]")
"""The warnings that this machine logs, too."""
_MISSING_FILE = re.compile(r"No such file or directory: '(.+?)'")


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
        lacking_files: the path of each file to send, by its name in the host's copy.
        first_error: the first error that the host's command has printed, or else its last line.
        is_quiet: whether the host's errors and warnings are only written to its log.
    """

    inventory: Inventory
    lacking_files: dict[str, Path]

    def __init__(self, name: HostName, workspace: Workspace, tunnel: str = "") -> None:
        self.name = name
        self.log_file = Path(LOGS, re.sub(r"[^\w@.-]", "_", name.login) + ".log")
        self.is_quiet = False
        self.first_error = ""
        self._workspace = workspace
        self._tunnel = tunnel
        self._ssh: subprocess.Popen[bytes] | None = None
        self._ssh_errors: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._writing = threading.Lock()
        self._shown_lines: set[str] = set()
        self._shared_outputs: dict[str, Stamp] = {}
        self._wanted: dict[str, str] = {}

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
        self._await_login(may_ask)
        greeting = self.answer(Greeting)
        if greeting.version != __version__:
            raise self._other_release(f"{greeting.version} in {greeting.program}")
        with _probes(self._workspace.outer_paths) as probes:
            self.send(self._workspace.survey(self.name.login, probes))
            self.inventory = self.answer(Inventory)
        self._check_inventory(Path(greeting.program).parent)
        self._shared_outputs = self._find_shared_outputs()
        self.send(Compare(self._shared_outputs))
        self._wanted = {**self.inventory.wanted, **self.answer(Gathered).values[0]}
        path_of = self._workspace.layout.path_of
        self.lacking_files = {
            name: path_of(name)
            for name, digest in self._wanted.items()
            if not digest or digest != digest_of(path_of(name))
        }

    def _find_shared_outputs(self) -> dict[str, Stamp]:
        """Returns the unsent checkpoints that both machines have, and the files beside them.

        The host gets this machine's versions, so that both scripts resume at the same step. The
        working folder's own files may be private, so only its checkpoints count.
        """
        workspace = self._workspace
        names = (name for name in self.inventory.unlisted_paths if ".." not in name.split("/"))
        paths = {name: workspace.layout.path_of(name) for name in names}
        candidates = {
            name: path
            for name, path in paths.items()
            if not (workspace.listing.folders.isdisjoint(path.parents) or is_cache(path))
        }
        checkpoints = set(filter(is_checkpoint, candidates.values()))
        folders = {path.parent for path in checkpoints} - {Path.cwd()}
        stamps: dict[str, Stamp] = {}
        for name, path in candidates.items():
            is_output = path in checkpoints or path.parent in folders
            with suppress(OSError):
                if is_output and path.is_file() and not is_secret_file(path):
                    status = path.stat()
                    stamps[name] = (status.st_size, status.st_mtime_ns)
        return stamps

    def connect_again(self) -> bool:
        """Tries `connect`, and returns whether it has worked. Each new reason why not is shown."""
        try:
            self.connect()
        except ConfigError as error:
            reason = str(error).removeprefix(f"{self.name.login}: ")
            self._show_problem(f"cannot connect again yet: {reason}")
            return False
        return True

    def _await_login(self, may_ask: bool) -> None:
        """Returns when the host's shell has begun to run the agent's command."""
        ssh = self._ssh
        assert ssh is not None
        assert ssh.stdin is not None
        # A .bashrc may replace the shell with one that reads its input instead. The agent skips it.
        with suppress(OSError):
            ssh.stdin.write(f"{remote_command(self.name)}\n".encode())
            ssh.stdin.flush()
        timer = threading.Timer(LOGIN_TIMEOUT, ssh.terminate)
        timer.daemon = True
        if not may_ask:
            timer.start()
        start_time = time.monotonic()
        try:
            self.answer(LoggedIn)
        except ConfigError:
            if may_ask or time.monotonic() - start_time < LOGIN_TIMEOUT:
                raise
            raise self._error(
                f"its shell has run no command within {LOGIN_TIMEOUT:g} s. Make sure that "
                f"`ssh {self.name.login} true` ends. A .bashrc must start other programs only in "
                "an interactive shell"
            ) from None
        finally:
            timer.cancel()

    def _check_inventory(self, program_folder: Path) -> None:
        inventory = self.inventory
        workspace = self._workspace
        if not inventory.has_program:
            raise self._error(
                f"{brief(workspace.command[0])} is neither in {program_folder} nor on the PATH. "
                "Install it there"
            )
        for path in inventory.missing:
            raise self._error(
                f"{brief(path)} does not exist there. {workspace.how_to_provide(path)}"
            )
        for named in workspace.outer_paths:
            if named.is_output and str(nearest_folder(named.path)) in inventory.shared_folders:
                raise self._error(
                    f"it shares a disk with this machine, so both would write {brief(named.text)}, "
                    f"which {named.origin} names. Make that path relative, or an argument"
                )

    def _other_release(self, found: str) -> ConfigError:
        return self._error(
            f"it has thinwire {found}, and this machine has {__version__}. Install the same "
            f"release there, or name another environment, as in --hosts {self.name.login}:~/venv"
        )

    @property
    def wanted_bytes(self) -> int:
        """The size of the files that the host lacks."""
        return sum(map(self.file_size, self.lacking_files))

    def file_size(self, name: str) -> int:
        """Returns the size of one of the `lacking_files`."""
        listed = self._workspace.listing.files.get(self.lacking_files[name])
        size, _ = listed or self._shared_outputs[name]
        return size

    def send_files(self, on_bytes: Callable[[int], None] = lambda _: None) -> None:
        """Brings the host's folder up to date. `on_bytes` is told the size of each sent piece."""
        assert self._ssh is not None
        assert self._ssh.stdin is not None
        equal_files = [name for name in self._wanted if name not in self.lacking_files]
        self.send(Transfer(self._outdated_paths(), equal_files))
        try:
            with tarfile.open(fileobj=self._ssh.stdin, mode="w|", dereference=True) as archive:
                for name, path in self.lacking_files.items():
                    with path.open("rb") as file:
                        member = archive.gettarinfo(arcname=name, fileobj=file)
                        archive.addfile(member, _CountedReader(file, on_bytes))
            self._ssh.stdin.flush()
        except BrokenPipeError:
            pass  # The agent's answer, or the end of `ssh`, says why.
        except OSError as error:
            raise self._error(f"a file cannot be sent ({error}). Add it to .gitignore") from None
        self.answer(Ready)

    def _outdated_paths(self) -> list[str]:
        """Returns the host's unsent paths that this machine lacks, or has in another version.

        Each machine keeps its own version of any other file, such as a cache, unless this machine's
        is newer than the last command with that host, whose end its log records.
        """
        last_end = self.log_file.stat().st_mtime if self.log_file.exists() else 0.0
        outdated = []
        for name in self.inventory.unlisted_paths:
            path = self._workspace.layout.path_of(name)
            if name in self._shared_outputs:
                is_outdated = name in self.lacking_files
            elif path.is_file():
                is_outdated = path.stat().st_ctime > last_end
            else:
                is_outdated = not path.exists()
            if is_outdated:
                outdated.append(name)
        return outdated

    def time_echo(self, size: int, answer_size: int) -> float:
        """Returns the seconds in which so many bytes travel to the host, and others back."""
        assert self._ssh is not None
        assert self._ssh.stdout is not None
        data = os.urandom(size)
        start_time = time.perf_counter()
        self.send(Echo(size, answer_size), data)
        self._ssh.stdout.read(self.answer(Echo).size)
        return time.perf_counter() - start_time

    def send(self, message: Message, data: bytes = b"") -> None:
        """Sends a message. If the connection has ended, the next `answer` says why."""
        with self._writing, suppress(OSError, ValueError):
            if self._ssh is not None and self._ssh.stdin is not None:
                write_message(self._ssh.stdin, message, data)

    def answer[Answer: (LoggedIn, Greeting, Inventory, Ready, Echo, Gathered)](
        self, kind: type[Answer]
    ) -> Answer:
        """Returns the agent's next message, which must be of this kind."""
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
        self.send(start)
        last_line = ""
        for line in iter(lambda: output.readline(MAX_LINE), b""):
            log.write(line)
            # A progress bar ends with a carriage return.
            text = with_own_names(line.decode(errors="replace").rstrip().rpartition("\r")[2])
            last_line = text or last_line
            if _ERROR.match(text):
                self.first_error = self.first_error or text
            if _PROBLEM.match(text) and not text.endswith(_OF_WHOLE_RUN):
                self._show_problem(text)
        code = ssh.wait()
        if code == SSH_FAILED:
            last_line = self._last_error()
            log.write(f"{last_line}\n".encode())
        self.first_error = self.first_error or last_line
        if code and not self.is_quiet:
            self._show_problem(last_line)
            event = "the connection is lost" if code == SSH_FAILED else f"exit code {code}"
            self.show(f"{event}. The host's whole output is in {self.log_file}")
        return code

    def _show_problem(self, text: str) -> None:
        """Prints a line about this host, unless it was printed before, or the host is quiet."""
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
            advice = self._workspace.how_to_provide(missing[1])
            self.show(f"{missing[1]} exists only here. {advice}")

    def stop(self) -> None:
        """Interrupts the host's command. A second call kills it."""
        self.is_quiet = True
        self.send(Stop())

    def disconnect(self) -> None:
        """Ends the connection. If the host's command still runs, the agent then ends it."""
        if (ssh := self._ssh) is not None:
            ssh.terminate()
            ssh.wait()
            for stream in (ssh.stdin, ssh.stdout):
                with suppress(OSError):
                    assert stream is not None
                    stream.close()


@contextmanager
def _probes(paths: Sequence[NamedPath]) -> Iterator[list[str]]:
    """Yields a temporary file in each writable folder of some paths."""
    folders = dict.fromkeys(nearest_folder(named.path) for named in paths)
    with ExitStack() as stack:
        probes = []
        for folder in filterfalse(is_of_system, folders):
            with suppress(OSError):
                probe = tempfile.NamedTemporaryFile(prefix=".thinwire-", dir=folder)  # noqa: SIM115
                probes.append(stack.enter_context(probe).name)
        yield probes


class _CountedReader:
    """Reads a file, and reports the size of each piece."""

    def __init__(self, file: IO[bytes], on_bytes: Callable[[int], None]) -> None:
        self._file = file
        self._on_bytes = on_bytes

    def read(self, size: int = -1, /) -> bytes:
        data = self._file.read(size)
        self._on_bytes(len(data))
        return data
