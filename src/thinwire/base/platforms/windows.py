"""Files, processes and signals on Windows. posix.py says what each function must do."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import _winapi
import errno
import msvcrt
import os
import shutil
import signal
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, NoReturn

import psutil
import pywintypes
import win32con
import win32event
import win32file
import win32pipe
import winerror

from thinwire.errors import ConfigError

NAME = "Windows"
NO_FOLLOW = 0  # Each user has a temporary folder, in which no other can put a link.
COMMAND_VARIABLES: Mapping[str, str] = {"PYTHONUTF8": "1"}  # Else `open` takes the code page.
GLOO_ON_LOOPBACK: Mapping[str, str] | None = None
NO_LINGER = struct.pack("HH", 1, 0)
TRITON_ADVICE = "torch for Windows has none, so this is expected there"
SENDS_TCP_TIMESTAMPS = False

_BUSY_TIMEOUT = 5.0
"""Seconds for which a call is retried while another program, such as a scanner, holds the file."""
_POLL_INTERVAL = 0.02
_LOCKED_BYTE = 1 << 62
"""The offset of the byte to lock. Locked bytes cannot be read, so it lies beyond any file's end."""
_SHARE_ALL = win32con.FILE_SHARE_READ | win32con.FILE_SHARE_WRITE | win32con.FILE_SHARE_DELETE
_OVERWRITING = threading.Lock()


def require_posix(what: str, way_out: str) -> None:
    """Raises a ConfigError saying that `what` does not run on Windows."""
    raise ConfigError(f"{what} needs Linux or macOS, and does not run on Windows: {way_out}")


# Files.


@contextmanager
def _os_errors(path: Path | None = None) -> Iterator[None]:
    """Converts pywin32 errors into the `OSError`s that Python's own calls raise."""
    try:
        yield
    except pywintypes.error as error:
        raise OSError(0, error.strerror, path and str(path), error.winerror) from None


def _retried[T](call: Callable[[], T]) -> T:
    """Retries a call that Windows denies, as it does while another program has the file open."""
    deadline = time.monotonic() + _BUSY_TIMEOUT
    while True:
        try:
            return call()
        except PermissionError as error:
            if time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL)
            elif error.winerror == winerror.ERROR_SHARING_VIOLATION:
                # Callers give up after a PermissionError, and try again after this one.
                why = "another program has the file open"
                raise OSError(errno.EBUSY, why, error.filename) from error
            else:
                raise


def lock(handle: int, shared: bool, wait: bool) -> bool:
    """Locks an open file. It waits by polling, since Ctrl-C would not end a blocking call."""
    file = msvcrt.get_osfhandle(handle)
    place = pywintypes.OVERLAPPED()
    place.OffsetHigh = _LOCKED_BYTE >> 32
    # A second lock of one handle must replace its first, as with `flock`.
    with suppress(pywintypes.error):
        win32file.UnlockFileEx(file, 1, 0, place)
    flags = win32con.LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else win32con.LOCKFILE_EXCLUSIVE_LOCK)
    while True:
        with suppress(PermissionError), _os_errors():
            win32file.LockFileEx(file, flags, 1, 0, place)
            return True
        if not wait:
            return False
        time.sleep(_POLL_INTERVAL)


def open_to_read(path: Path) -> BinaryIO:
    """Opens a file for reading in a mode that lets other processes remove it.

    Python's `open` would block the removal for as long as a transfer takes.
    """

    def opened() -> Any:
        with _os_errors(path):
            return win32file.CreateFile(
                str(path), win32con.GENERIC_READ, _SHARE_ALL, None, win32con.OPEN_EXISTING, 0, None
            )

    handle = _retried(opened).Detach()
    return open(msvcrt.open_osfhandle(handle, os.O_RDONLY | os.O_NOINHERIT), "rb")


def publish(part: Path, path: Path) -> None:
    """Renames `part` to `path`; on Windows this fails if `path` exists, and needs no hard links."""
    _retried(lambda: os.rename(part, path))


def replace(source: Path, target: Path) -> None:
    """Renames `source` over `target`, retrying while either file is open."""
    _retried(lambda: os.replace(source, target))


def rename_folder(folder: Path, target: Path) -> None:
    """Renames a folder, retrying while a file in it is open."""
    _retried(lambda: folder.rename(target))


def remove(path: Path) -> None:
    """Removes a file, renaming it first: a deleted file may keep its name while it has readers."""
    hidden = path.with_name(f".{os.urandom(6).hex()}.removed")
    with suppress(FileNotFoundError):
        _retried(lambda: os.rename(path, hidden))
        _retried(hidden.unlink)


def link(path: Path, target: Path) -> None:
    """Makes a junction or a hard link, since only administrators may create symbolic links."""
    if target.is_dir():
        _winapi.CreateJunction(str(target), str(path))
    elif target.stat().st_dev == path.parent.stat().st_dev:
        path.hardlink_to(target)
    else:
        shutil.copy2(target, path)


def overwrite(handle: int, data: bytes) -> None:
    """Writes at the start of an open file, under a lock since Windows has no `pwrite`."""
    with _OVERWRITING:
        os.lseek(handle, 0, os.SEEK_SET)
        os.write(handle, data)


def sync_folder(folder: Path) -> None:
    """Does nothing: Windows cannot sync a folder, and NTFS keeps names in its journal."""


def is_open_to_others(mode: int) -> bool:
    """Returns False: on Windows a file has its folder's permissions, whatever its mode says."""
    return False


def user_number() -> int:
    """Returns 0, since each Windows user has a separate temporary folder."""
    return 0


# Processes.


def after_fork(callback: Callable[[], object]) -> None:
    """Does nothing, since Windows has no fork."""


def start_apart(
    command: Sequence[str], locked: int | None = None, **options: Any
) -> subprocess.Popen[Any]:
    """Starts a process that Ctrl-C does not reach.

    A child cannot inherit a lock on Windows, so a thread of this process holds `locked` instead.
    """
    flags = subprocess.CREATE_NEW_PROCESS_GROUP
    process = subprocess.Popen(command, creationflags=flags, **options)
    if locked is not None:
        kept = os.dup(locked)

        def release() -> None:
            process.wait()
            os.close(kept)

        threading.Thread(target=release, name="thinwire-lock", daemon=True).start()
    return process


def start_beside(command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
    """Starts a process that Ctrl-C does not end, but that can still prompt on the terminal."""
    return start_apart(command, **options)


def end_apart(pid: int, is_running: bool, at_once: bool) -> None:
    """Kills a process and its descendants, always at once, since they cannot be sent a signal."""
    if not is_running:
        return
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        for each in (*process.children(recursive=True), process):
            with suppress(psutil.Error):
                each.kill()


def wait_for_parent(pid: int) -> None:
    """Waits on the parent itself, since on Windows the parent ID stays the same after it exits."""
    with suppress(psutil.NoSuchProcess):
        psutil.Process(pid).wait()


def wait_for_end_of_input() -> None:
    """Blocks until the pipe on standard input is closed.

    It polls, since a blocking read would stall each library that inspects the pipe as it loads.
    """
    with suppress(pywintypes.error):
        while True:
            win32pipe.PeekNamedPipe(msvcrt.get_osfhandle(0), 0)
            time.sleep(0.1)


def allow_open_files(count: int) -> None:
    """Does nothing, since Windows has no such limit on open sockets."""


def lower_priority() -> None:
    """Does nothing: Windows would give a lower class almost no time while training runs."""


def cores() -> int:
    """Returns the number of cores in this process's affinity mask."""
    return len(psutil.Process().cpu_affinity())


def peak_memory() -> int:
    """Returns the peak size of this process's working set, in bytes."""
    return int(psutil.Process().memory_info().peak_wset)


def exit_like(code: int) -> NoReturn:
    """Exits with a command's exit code; for a signal, with the code that a Unix shell shows."""
    if code < 0:
        sys.exit(128 - code)
    # Python takes the 32 bits of a crash's code only as a signed number.
    sys.exit(code - (1 << 32) if code >= 1 << 31 else code)


# Signals.


@contextmanager
def signals_blocked(numbers: Collection[int]) -> Iterator[None]:
    """Does nothing: Windows has no signal masks. `start_apart` shields a process from Ctrl-C."""
    yield


def signal_main_thread(number: int) -> None:
    """Raises a signal; Python runs its handler in the main thread, whichever thread raised it."""
    signal.raise_signal(number)


def wakeup_pipe() -> tuple[int, int] | None:
    """Returns None, since `signal.set_wakeup_fd` accepts only a socket on Windows."""
    return None


def accept_stop() -> None:
    """Starts a thread that raises SIGTERM when a stop event is set; `os.kill` would only kill."""
    event = win32event.CreateEvent(None, False, False, _stop_event(os.getpid()))

    def wait() -> None:
        while win32event.WaitForSingleObject(event, win32event.INFINITE) == 0:
            if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                os._exit(128 + signal.SIGTERM)  # The C library would exit with 3.
            signal.raise_signal(signal.SIGTERM)

    threading.Thread(target=wait, name="thinwire-stop", daemon=True).start()


def _stop_event(pid: int) -> str:
    return f"thinwire-stop-{pid}"


def _send_stop(pid: int) -> bool:
    """Raises SIGTERM in a process; returns False if the process has not called `accept_stop`."""
    with suppress(pywintypes.error):
        event = win32event.OpenEvent(win32event.EVENT_MODIFY_STATE, False, _stop_event(pid))
        win32event.SetEvent(event)
        return True
    return False


# Commands that users type.


def own_shell() -> str:
    """Returns "PowerShell" or "cmd", after the nearest shell among this process's ancestors."""
    with suppress(psutil.Error, OSError):
        for parent in psutil.Process().parents():
            name = parent.name().lower()
            if name in ("powershell.exe", "pwsh.exe"):
                return "PowerShell"
            if name == "cmd.exe":
                break
    return "cmd"


def firewall_advice(port: int) -> str:
    """Returns how to open a TCP port, with a command that both PowerShell and cmd accept."""
    return (
        "as an administrator, run `netsh advfirewall firewall add rule name=thinwire dir=in "
        f"action=allow protocol=TCP localport={port}`"
    )
