"""A host's copy of the working folder follows the original, and loses nothing."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.cli.hosts.projects import write
from thinwire.cli.hosts.mirror import Mirror, digest_of
from thinwire.cli.hosts.workspace import Workspace

pytestmark = pytest.mark.usefixtures("project")


def new_mirror() -> Mirror:
    return Mirror("copy", Workspace(["python"]).survey("pc2", []).contents)


def update(cut: int | None = None) -> Mirror:
    """Does what `RemoteHost` and its agent do, and returns the copy."""
    mirror = new_mirror()
    mirror.set_aside([name for name in mirror.unlisted_paths() if not os.path.lexists(name)])
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w|", dereference=True) as archive:
        for name in mirror.wanted():
            archive.add(name)
    mirror.receive(io.BytesIO(stream.getvalue()[:cut]), [])
    return mirror


def contents(folder: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in folder.rglob("*") if file.is_file()}


def test_only_changes_are_sent_and_what_is_removed_is_set_aside_at_any_depth() -> None:
    write({"a.py": "1", "deep/er/b.py": "2", "deep/er/c.py": "3", "out/kept": ""})
    mirror = update()
    assert mirror.wanted() == {}
    write({f"{mirror.folder}/deep/er/.cache/labels": "4", "a.py": "11"})
    os.remove("deep/er/b.py")
    assert new_mirror().wanted() == {"a.py": ""}
    update()
    assert contents(mirror.folder) == {"a.py": "11", "c.py": "3", "kept": ""}
    assert contents(mirror.sibling(".old")) == {"b.py": "2", "labels": "4"}


def test_a_file_may_become_a_folder_and_a_link() -> None:
    write({"a": "1", "b/c": "2"})
    update()
    os.rename("a", "d")
    os.rename("b", "a")
    os.symlink("d", "b")
    folder = update().folder
    assert [(folder / name).read_text() for name in ("a/c", "b", "d")] == ["2", "1", "1"]
    assert os.readlink(folder / "b") == "d"


def test_a_file_that_both_scripts_have_written_need_not_be_sent() -> None:
    mirror = update()
    write({"model.pt": "1"})
    write({f"{mirror.folder}/model.pt": "1"})
    os.utime("model.pt", (1, 1))
    assert new_mirror().wanted() == {"model.pt": digest_of(Path("model.pt"))}


def test_a_broken_transfer_leaves_the_old_file_and_nothing_else() -> None:
    write({"data": "old"})
    folder = update().folder
    write({"data": "new" * 10_000})
    with pytest.raises(tarfile.ReadError):
        update(cut=20_000)
    assert contents(folder.parent) == {"data": "old"}


def test_nothing_is_written_through_a_link() -> None:
    write({"../theirs/x": "theirs", "x": "ours"})
    folder = update().folder
    (folder / "x").unlink()
    (folder / "x").symlink_to(Path("../theirs/x").resolve())
    (folder / "data").symlink_to(Path("../theirs").resolve())
    update()
    write({"data/x": "ours"})
    with pytest.raises(OSError, match="behind a link"):
        update()
    assert contents(Path("../theirs")) == {"x": "theirs"}
