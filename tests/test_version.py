"""Every copy of one commit has that commit's version, and needs no tag for it."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.house.house_source import SRC
from thinwire.version import SERIES

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
FILE = "src/thinwire/version.py"


def git(folder: Path, *arguments: object) -> str:
    # Late in the evening there, and so the next day in UTC.
    when = {"GIT_COMMITTER_DATE": "2027-03-04T23:30:00-02:00", "GIT_CONFIG_GLOBAL": os.devnull}
    environment = {k: v for k, v in os.environ.items() if not k.startswith("GIT_")} | when
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *map(str, arguments)]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True).strip()


def commit(folder: Path) -> str:
    """Commits all files, and returns the version that they must have."""
    git(folder, "add", ".")
    git(folder, "commit", "-q", "--allow-empty", "-m", "one more")
    return f"{SERIES}.20270305+g{git(folder, 'rev-parse', 'HEAD')[:8]}"


def version_in(file: Path) -> str:
    return runpy.run_path(str(file))["__version__"]


def copied(file: Path) -> Path:
    file.parent.mkdir(parents=True)
    lines = (SRC.parent / FILE).read_text().splitlines()
    # These tests may run in an archive, where git has filled this line in.
    blank = 'ARCHIVED = "$Format:%ct %H$"'
    file.write_text("\n".join(blank if x.startswith("ARCHIVED =") else x for x in lines))
    return file


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    copied(tmp_path / "clone" / FILE)
    shutil.copy(SRC.parent / ".gitattributes", tmp_path / "clone")
    git(tmp_path / "clone", "init", "-q")
    return tmp_path / "clone"


def test_a_clone_follows_its_commits(clone: Path) -> None:
    first = commit(clone)
    assert version_in(clone / FILE) == first
    assert commit(clone) == version_in(clone / FILE) != first


def test_a_shallow_clone_a_worktree_and_an_archive_agree(clone: Path, tmp_path: Path) -> None:
    commit(clone)
    expected = commit(clone)
    git(tmp_path, "clone", "-q", "--depth", 1, clone.as_uri(), "shallow")
    git(clone, "worktree", "add", "-q", "--detach", tmp_path / "worktree")
    git(clone, "archive", "-o", tmp_path / "archive.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "archive.zip", tmp_path / "archive")
    for copy in ("shallow", "worktree", "archive"):
        assert version_in(tmp_path / copy / FILE) == expected, copy


@pytest.mark.parametrize(
    ("package", "written"),
    [("lib", "lib/thinwire-9.dist-info/METADATA"), ("sdist/src", "sdist/PKG-INFO")],
)
def test_a_build_keeps_its_version_inside_another_repository(clone, package, written) -> None:
    file = copied(clone / package / "thinwire" / "version.py")
    (clone / written).parent.mkdir(exist_ok=True)
    (clone / written).write_text("Metadata-Version: 2.4\nName: thinwire\nVersion: 9.1+gabc\n")
    commit(clone)
    assert version_in(file) == "9.1+gabc"


def test_a_hooks_repository_is_not_asked(clone: Path, tmp_path: Path, monkeypatch) -> None:
    expected = commit(clone)
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "another"))
    assert version_in(clone / FILE) == expected


def test_the_version_is_unknown_where_nothing_tells_it(clone, tmp_path, monkeypatch) -> None:
    unknown = f"{SERIES}+unknown"
    assert version_in(copied(tmp_path / "files" / FILE)) == unknown
    assert version_in(clone / FILE) == unknown, "no commit yet"
    commit(clone)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert version_in(clone / FILE) == unknown, "no git"
