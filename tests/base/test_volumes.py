"""The lock of a folder is one that a network volume passes on to its server."""

import fcntl
import os
import stat
from types import SimpleNamespace

import psutil
import pytest

from thinwire.base.files import lock
from thinwire.base.volumes import open_lock_of_folder


@pytest.mark.parametrize(("kind", "is_file"), [("nfs4", True), ("ext4", False)])
def test_on_nfs_it_is_a_writable_file_outside_the_folder(tmp_path, monkeypatch, kind, is_file):
    mounts = [SimpleNamespace(mountpoint="/", fstype=kind)]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: mounts)
    (folder := tmp_path / "out").mkdir()
    handles = [open_lock_of_folder(folder) for _ in range(2)]
    assert [lock(each) for each in handles] == [True, False]
    assert stat.S_ISREG(os.fstat(handles[0]).st_mode) == is_file
    assert (fcntl.fcntl(handles[0], fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR) == is_file
    assert not any(folder.iterdir())
    for each in handles:
        os.close(each)
