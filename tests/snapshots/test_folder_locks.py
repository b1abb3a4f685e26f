"""Disks and systems without file locks hold snapshots, too."""

from __future__ import annotations

import errno
import os
import tempfile
from pathlib import Path

import pytest

import thinwire as tw
from tests.snapshots.snapshot_cases import Kept


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch) -> Path:
    """This machine's folder of temporary files."""
    folder = tmp_path / "tmp"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS])
def test_a_disk_without_locks_holds_snapshots_of_one_job(
    tmp_path: Path, elsewhere: Path, monkeypatch, caplog, number: int
) -> None:
    fcntl = pytest.importorskip("fcntl")
    real, folder = fcntl.flock, tmp_path / "run"

    def flock(handle: int, kind: int) -> None:
        if os.readlink(f"/proc/self/fd/{handle}").startswith(f"{folder}/"):
            raise OSError(number, os.strerror(number))
        real(handle, kind)

    monkeypatch.setattr(fcntl, "flock", flock)
    first = Kept(folder)
    first.step()
    assert f"has no file locks ({os.strerror(number)})" in caplog.text
    with pytest.raises(tw.ConfigError, match="another job writes its snapshots to"):
        Kept(folder)  # On this machine a second one is still kept out.
    first.step()
    first.settle().close()
    again = Kept(folder)
    assert again.done == 2
    again.close()

    again.close()
