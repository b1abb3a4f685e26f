"""A file is what was written, or the one that was there before; a byte less or other is noticed."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from thinwire.base.encryption import make_key_file, read_key_file
from thinwire.base.files import whole, written
from thinwire.base.store import FolderStore
from thinwire.cli.invite import key_of_listener
from thinwire.cli.old_runs import set_aside
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

MAGIC = b"magic\x00\x00\x01"
CONTENT = bytes(range(256)) * 3


def write(path: Path, content: bytes) -> None:
    with written(path, MAGIC) as file:
        for at in range(0, len(content), 100):
            file.write(content[at : at + 100])


def test_what_was_written_is_read(tmp_path: Path) -> None:
    for content in (b"", b"x", CONTENT):
        write(tmp_path / "a.tws", content)
        assert whole((tmp_path / "a.tws").read_bytes(), MAGIC) == content
    assert os.listdir(tmp_path) == ["a.tws"]


def test_cut_anywhere_it_is_not_whole(tmp_path: Path) -> None:
    write(tmp_path / "a.tws", CONTENT)
    data = (tmp_path / "a.tws").read_bytes()
    assert all(whole(data[:end], MAGIC) is None for end in range(len(data)))
    assert whole(data + b"\0", MAGIC) is None


def test_any_bit_altered_it_is_not_whole(tmp_path: Path) -> None:
    write(tmp_path / "a.tws", CONTENT)
    data = (tmp_path / "a.tws").read_bytes()
    for at in range(len(data)):
        altered = bytearray(data)
        altered[at] ^= 1 << (at % 8)
        assert whole(bytes(altered), MAGIC) is None


@pytest.mark.parametrize("after", [0, 1, 500])
def test_a_writer_that_fails_leaves_the_file_that_was_there(tmp_path: Path, after: int) -> None:
    write(tmp_path / "a.tws", b"before")

    def fail() -> None:
        with written(tmp_path / "a.tws", MAGIC) as file:
            file.write(CONTENT[:after])
            raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        fail()
    assert whole((tmp_path / "a.tws").read_bytes(), MAGIC) == b"before"
    assert os.listdir(tmp_path) == ["a.tws"]


def test_the_file_is_synced_before_it_gets_its_name_and_its_folder_after(
    tmp_path: Path, monkeypatch
) -> None:
    done, fsync, rename = [], os.fsync, os.replace

    def synced(handle: int) -> None:
        done.append("folder" if os.path.isdir(f"/proc/self/fd/{handle}") else "file")
        fsync(handle)

    def renamed(path: Path, target: Path) -> None:
        done.append("name")
        rename(path, target)

    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "replace", renamed)
    write(tmp_path / "a.tws", CONTENT)
    assert done == ["file", "name", "folder"]


class Disk:
    """Knows what a power cut would leave: the content and the names that have been synced."""

    def __init__(self, root: Path, monkeypatch) -> None:
        self._root = root
        self._sizes: dict[int, int] = {}
        self._names: dict[int, dict[str, int]] = {}
        monkeypatch.setattr(os, "fsync", self._sync)

    def _sync(self, handle: int) -> None:
        status = os.fstat(handle)
        self._sizes[status.st_ino] = status.st_size
        if os.path.isdir(handle):
            self._names[status.st_ino] = {each.name: each.inode() for each in os.scandir(handle)}

    def lost_files(self) -> set[str]:
        return {
            path.name
            for path in self._root.rglob("*")
            if path.is_file() and not (self._has_content(path) and self._has_name(path))
        }

    def _has_content(self, path: Path) -> bool:
        return self._sizes.get(path.stat().st_ino) == path.stat().st_size

    def _has_name(self, path: Path) -> bool:
        if path == self._root:
            return True
        names = self._names.get(path.parent.stat().st_ino, {})
        return names.get(path.name) == path.stat().st_ino and self._has_name(path.parent)


def test_a_power_cut_loses_nothing_that_a_stored_state_depends_on(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    disk = Disk(tmp_path, monkeypatch)
    folder = tmp_path / "runs" / "first"
    key_of_listener(folder, Address("127.0.0.1", 7077), None)
    FolderStore(folder).create("second/states/12", b"weights")
    assert disk.lost_files() == {".gitignore"}
    old_folder = set_aside(folder, seed=1)
    assert (folder / KEY_FILE).read_bytes() == (old_folder / KEY_FILE).read_bytes()
    assert disk.lost_files() == {".gitignore"}


def test_a_key_that_cannot_be_written_leaves_no_empty_file(tmp_path, monkeypatch) -> None:
    def full(handle: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ConfigError, match="cannot be written: No space left"):
        make_key_file(tmp_path / "key")
    assert os.listdir(tmp_path) == []


def test_a_key_is_written_to_a_disk_without_links_but_replaces_none(tmp_path, monkeypatch) -> None:
    def refuse(*_: Path) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    key = make_key_file(tmp_path / "key")
    with pytest.raises(ConfigError, match="it is left as it is"):
        make_key_file(tmp_path / "key")
    assert read_key_file(tmp_path / "key").secret == key.secret
