"""Runs a command whose changes to some folders stay private, and vanish when it ends.

On Linux, the command gets a mount namespace in which an overlay file system *covers* each folder.
It sees the folder's files at their usual paths, and nothing is copied until it writes. Other
systems, most containers and some distributions do not allow this, which `can_cover` tells.

This file is also the program that mounts the overlays, so it imports only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

_CLONE_NEWNS = 0x0002_0000
_CLONE_NEWUSER = 0x1000_0000
_MS_REC = 0x4000
_MS_SLAVE = 0x8_0000


def covered_command(command: Sequence[str], folders: Sequence[Path], scratch: Path) -> list[str]:
    """Returns a command whose changes to some folders go to the folder `scratch` instead."""
    if not folders:
        return [*command]
    return [sys.executable, "-I", "-S", __file__, str(scratch), *map(str, folders), "--", *command]


def can_cover(folder: Path, scratch: Path) -> bool:
    """Returns whether `covered_command` works for a folder, whose path must be resolved."""
    if sys.platform != "linux":
        return False
    # mypy skips this branch on other systems.
    import psutil

    # An overlay would hide the file systems that are mounted below it.
    mounts = (Path(mount.mountpoint) for mount in psutil.disk_partitions(all=True))
    if any(folder in path.parents for path in (scratch.resolve(), *mounts)):
        return False
    if os.geteuid() != 0 and not _has_owner(folder, os.geteuid(), os.getegid()):
        return False
    trial = covered_command([], [folder], scratch)
    return subprocess.run(trial, capture_output=True, check=False).returncode == 0


def _has_owner(folder: Path, user: int, group: int) -> bool:
    """Returns whether a folder and its entries have these IDs, as a user namespace needs."""
    try:
        stats = [path.lstat() for path in (folder, *folder.iterdir())]
    except OSError:
        return False
    return all((each.st_uid, each.st_gid) == (user, group) for each in stats)


if sys.platform == "linux":

    def _check(result: int, action: str) -> None:
        if result:
            sys.exit(f"thinwire: cannot {action}: {os.strerror(ctypes.get_errno())}")

    def _enter_namespace(libc: ctypes.CDLL) -> str:
        """Gives this process its own mounts, and returns the option that its overlays need."""
        user = os.geteuid()
        group = os.getegid()
        if libc.unshare(_CLONE_NEWNS) == 0:
            return "redirect_dir=on"
        # In a user namespace, any user may mount. The command keeps its IDs, and gains no rights.
        _check(libc.unshare(_CLONE_NEWNS | _CLONE_NEWUSER), "create a user namespace")
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
        return "userxattr"

    def _cover(libc: ctypes.CDLL, folder: str, scratch: str, option: str) -> None:
        layers = {
            "lowerdir": folder,
            "upperdir": tempfile.mkdtemp(dir=scratch),
            "workdir": tempfile.mkdtemp(dir=scratch),
        }
        options = [option]
        for name, path in layers.items():
            # A descriptor's path has none of the commas and colons that would end an option.
            options.append(f"{name}=/proc/self/fd/{os.open(path, os.O_PATH)}")
        text = ",".join(options).encode()
        _check(libc.mount(b"overlay", os.fsencode(folder), b"overlay", 0, text), f"cover {folder}")

    def _main(scratch: str, *words: str) -> None:
        separator = words.index("--")
        command = words[separator + 1 :]
        working_folder = os.getcwd()
        libc = ctypes.CDLL(None, use_errno=True)
        option = _enter_namespace(libc)
        _check(libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None), "separate the mounts")
        for folder in words[:separator]:
            _cover(libc, folder, scratch, option)
        os.chdir(working_folder)  # Otherwise this process would stay below the overlay.
        if command:
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            os.execv(command[0], command)

    if __name__ == "__main__":
        _main(*sys.argv[1:])
