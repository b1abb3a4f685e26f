"""Files, processes and signals on Linux and macOS."""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import fcntl
import os
import resource
import signal
import stat
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, NoReturn

NAME = "macOS" if sys.platform == "darwin" else "Linux"
NO_FOLLOW = os.O_NOFOLLOW
"""The flag with which `os.open` refuses a symbolic link."""
COMMAND_VARIABLES: Mapping[str, str] = {}
"""Environment variables that a script in join mode needs to behave as on the other systems."""
GLOO_ON_LOOPBACK: Mapping[str, str] | None = {
    "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0"
}
"""The environment in which Gloo connects processes of one machine; None if rounds use no Gloo."""
NO_LINGER = struct.pack("ii", 1, 0)
"""The value of SO_LINGER with which a socket drops unsent data when it is closed."""
TRITON_ADVICE = "pip install triton, or a CUDA build of torch for Linux, which brings its own"
"""The advice that is shown for a GPU without Triton."""
SENDS_TCP_TIMESTAMPS = True
"""Whether TCP's packets have timestamps by default."""


def require_posix(what: str, way_out: str) -> None:
    """On Windows, raises a ConfigError saying that `what` does not run there; a no-op here."""


# Files.


def lock(handle: int, shared: bool, wait: bool) -> bool:
    """Implements `base.files.lock`; raises an OSError if the disk does not support locks."""
    kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    try:
        fcntl.flock(handle, kind if wait else kind | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False  # Some NFS servers answer "permission denied" while another has the lock.
    return True


def open_to_read(path: Path) -> BinaryIO:
    """Opens a file for reading; other processes may remove it while it is open."""
    return open(path, "rb")


def publish(part: Path, path: Path) -> None:
    """Publishes the complete file `part` as `path`; `part` may remain afterwards.

    Raises:
        FileExistsError: `path` already exists.
    """
    # A link fails if the name exists, on network disks, too.
    os.link(part, path)


def replace(source: Path, target: Path) -> None:
    """Renames a file, replacing any existing file of that name."""
    os.replace(source, target)


def rename_folder(folder: Path, target: Path) -> None:
    """Renames a folder; fails if `target` is a folder that is not empty."""
    folder.rename(target)


def remove(path: Path) -> None:
    """Removes a file, if it exists."""
    path.unlink(missing_ok=True)


def link(path: Path, target: Path) -> None:
    """Makes a new path lead to an existing file or folder, without special rights."""
    path.symlink_to(target)


def overwrite(handle: int, data: bytes) -> None:
    """Writes at the start of an open file; several threads may do so at once."""
    os.pwrite(handle, data, 0)


def sync_folder(folder: Path) -> None:
    """Syncs a folder's entries to the disk."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def is_open_to_others(mode: int) -> bool:
    """Returns whether a file's mode gives other users any access."""
    return bool(mode & (stat.S_IRWXG | stat.S_IRWXO))


def user_number() -> int:
    """Returns a number that distinguishes this user's files in the temporary folder."""
    return os.getuid()


# Processes.


def after_fork(callback: Callable[[], object]) -> None:
    """Calls a function in each child that is forked from this process."""
    os.register_at_fork(after_in_child=callback)


def start_apart(
    command: Sequence[str], locked: int | None = None, **options: Any
) -> subprocess.Popen[Any]:
    """Starts a process that Ctrl-C does not reach.

    Args:
        command: the program and its arguments.
        locked: an open file, whose lock then lasts until that process ends.
        **options: keyword arguments for `subprocess.Popen`.
    """
    kept = () if locked is None else (locked,)
    return subprocess.Popen(command, start_new_session=True, pass_fds=kept, **options)


def start_beside(command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
    """Starts a process that Ctrl-C does not end, but that can still prompt on the terminal."""
    with signals_blocked([signal.SIGINT]):
        return subprocess.Popen(command, **options)


def end_apart(pid: int, is_running: bool, at_once: bool) -> None:
    """Terminates a process started by `start_apart`, and all processes that it has started.

    Args:
        pid: the process ID.
        is_running: False if the process has exited, so that its ID may have been reused.
        at_once: True sends SIGKILL; False sends SIGTERM, which the processes can handle.
    """
    number = signal.SIGKILL if at_once else signal.SIGTERM
    # If none of them is left there is no such group; macOS permits no signal to one that just died.
    with suppress(ProcessLookupError, PermissionError):
        try:
            os.killpg(pid, number)
        except ProcessLookupError:
            if is_running:  # It was just forked, and has no session yet.
                os.kill(pid, number)


def wait_for_parent(pid: int) -> None:
    """Blocks until the parent process, whose ID is `pid`, has exited."""
    while os.getppid() == pid:
        time.sleep(0.2)


def wait_for_end_of_input() -> None:
    """Returns when the pipe on standard input is closed. Nothing more may be written to it."""
    while os.read(0, 1):
        pass


def allow_open_files(count: int) -> None:
    """Raises this process's limit of open files to `count`, as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < count:
        with suppress(ValueError, OSError):
            allowed = count if hard == resource.RLIM_INFINITY else min(count, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))


def lower_priority() -> None:
    """Lowers this process's priority, so that it gets about a quarter of a contended core."""
    os.nice(5)


def cores() -> int:
    """Returns how many cores this process may use."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def peak_memory() -> int:
    """Returns this process's peak resident memory in bytes."""
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def exit_like(code: int) -> NoReturn:
    """Exits the way a command did: with its exit code, or by its signal if `code` is negative."""
    if code < 0:
        # A core file of this process would replace the command's.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    # The first process of a container does not die of its own signal.
    sys.exit(code if code >= 0 else 128 - code)


# Signals.


@contextmanager
def signals_blocked(numbers: Collection[int]) -> Iterator[None]:
    """Blocks these signals for this thread, and for processes it starts, inside a `with` block."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def signal_main_thread(number: int) -> None:
    """Sends a signal to the main thread itself, which may be waiting for something."""
    signal.pthread_kill(threading.main_thread().ident or 0, number)


def wakeup_pipe() -> tuple[int, int] | None:
    """Returns both ends of a pipe for `signal.set_wakeup_fd`; None where it accepts no pipe."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    return reading, writing


def accept_stop() -> None:
    """Lets a `ProcessTree` send SIGTERM to this process; a no-op on POSIX, where it always can."""


# Commands that users type.


def own_shell() -> str:
    """Returns the syntax of this machine's commands: "sh", "PowerShell" or "cmd"."""
    return "sh"


def firewall_advice(port: int) -> str:
    """Returns how to open a TCP port in this machine's firewall."""
    if sys.platform == "darwin":
        return "allow incoming connections for Python in the firewall's settings"
    return f"open it, as by `sudo ufw allow {port}/tcp`, and in any firewall of your provider"
