"""Tells a network volume from a local disk, and locks a folder on either."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil

from thinwire.base.files import open_lock_of_machine
from thinwire.base.platforms import native

NETWORK_FILE_SYSTEMS = ("nfs", "fuse.", "ceph", "lustre", "gpfs", "beegfs", "wekafs", "cifs", "smb")


def is_network_volume(folder: Path) -> bool:
    """Returns whether other machines may have mounted a folder, too."""
    path = folder.resolve()
    mounts = [m for m in psutil.disk_partitions(all=True) if path.is_relative_to(m.mountpoint)]
    kind = max(reversed(mounts), key=lambda each: len(each.mountpoint)).fstype if mounts else ""
    return kind == "fuse" or kind.startswith(NETWORK_FILE_SYSTEMS)


def open_lock_of_folder(folder: Path) -> int:
    """Opens a handle with which `files.lock` locks a folder, on all machines that have mounted it.

    NFS keeps the lock of a directory on the client. Only the lock of a regular file that is open
    for writing reaches the server.
    """
    if is_network_volume(folder):
        # Beside the folder where possible, since scripts refuse an output folder that is not empty.
        is_root = os.path.ismount(folder)
        file = (folder if is_root else folder.parent) / f".{'' if is_root else folder.name}.lock"
        with suppress(OSError):
            return os.open(file, os.O_RDWR | os.O_CREAT | native.NO_FOLLOW, 0o666)
    try:
        return os.open(folder, os.O_RDONLY)
    except PermissionError:  # Windows opens no folder.
        return open_lock_of_machine(folder)
