"""A backup keeps exactly the content that a script has lost."""

import os
from pathlib import Path

import pytest
import torch

from thinwire.coordination.machine import backup as backups
from thinwire.coordination.machine.backup import Backup
from thinwire.coordination.machine.file_kinds import is_checkpoint


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def kept() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path().rglob("*.earlier")}


def test_only_lost_content_stays(tmp_path) -> None:
    (outer := tmp_path / "out").mkdir()
    for name in ("emptied", "appended", "removed", "unchanged", outer / "outer"):
        Path(name).write_text("true")
    backup = Backup.create(0, ["train.py", f"--out={outer}"])
    Path("emptied").write_text("")
    Path("appended").write_text("true, and more")
    Path("removed").unlink()
    (outer / "outer").write_text("false")
    assert sorted(path.name for path in backup.finish()) == ["emptied", "outer", "removed"]
    assert kept() == {f"{name}.earlier": b"true" for name in ("emptied", "outer", "removed")}
    assert Backup.unfinished(0) == []


def test_a_backup_without_losses_leaves_nothing_even_after_a_power_cut(monkeypatch) -> None:
    Path("log").write_text("true")
    Backup.create(1, [])
    assert Backup.unfinished(1) == []  # Its process still runs.
    monkeypatch.setattr(backups.psutil, "pid_exists", lambda _: False)
    assert Backup.unfinished(0) == []
    assert [backup.finish() for backup in Backup.unfinished(1)] == [[]]
    assert os.listdir() == ["log"]


def test_a_large_checkpoint_is_copied_only_when_needed(monkeypatch) -> None:
    monkeypatch.setattr(backups, "MAX_BYTES", 10)
    torch.save(torch.ones(4), "best")
    Path("dataset").write_text("too large, and no checkpoint")
    content = Path("best").read_bytes()
    backup = Backup.create(0, [])
    assert (backup.folder / "best.earlier").samefile("best")
    backup.copy_linked_files()
    torch.save(torch.zeros(4), "best")
    backup.finish()
    assert kept() == {"best.earlier": content}


def test_a_checkpoint_is_known_by_its_content() -> None:
    save_file = pytest.importorskip("safetensors.torch").save_file
    torch.save({}, "a")
    torch.save({}, "b", _use_new_zipfile_serialization=False)
    save_file({"weight": torch.ones(1)}, "c")
    Path("d.pt").write_text('{"epoch": 1}')
    assert [is_checkpoint(Path(name)) for name in ("a", "b", "c", "d.pt", "e")] == [1, 1, 1, 0, 0]
