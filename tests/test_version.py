"""Every copy of one commit has the same version: a release's, or one that names the commit."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from tests.repository.house.house_source import SRC
from thinwire.version import COMMIT_FORMAT, RELEASE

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
    return f"{RELEASE}.dev20270305+g{git(folder, 'rev-parse', 'HEAD')[:8]}"


def version_in(file: Path) -> str:
    return runpy.run_path(str(file))["__version__"]


def copied(file: Path) -> Path:
    file.parent.mkdir(parents=True)
    lines = (SRC.parent / FILE).read_text().splitlines()
    # These tests may run in an archive, where git has filled this line in.
    blank = f'ARCHIVED = "$Format:{COMMIT_FORMAT}$"'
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
    unknown = f"{RELEASE}.dev0+unknown"
    assert version_in(copied(tmp_path / "files" / FILE)) == unknown
    assert version_in(clone / FILE) == unknown, "no commit yet"
    commit(clone)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert version_in(clone / FILE) == unknown, "no git"


@pytest.mark.parametrize("kind", [(), ("-a", "-m", "a release")], ids=["light", "annotated"])
def test_every_copy_of_a_tagged_commit_is_the_release(clone, tmp_path, kind) -> None:
    commit(clone)
    commit(clone)
    git(clone, "tag", *kind, f"v{RELEASE}")
    git(tmp_path, "clone", "-q", "--depth", 1, clone.as_uri(), "shallow")
    git(clone, "worktree", "add", "-q", "--detach", tmp_path / "worktree")
    git(clone, "archive", "-o", tmp_path / "archive.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "archive.zip", tmp_path / "archive")
    for copy in ("clone", "shallow", "worktree", "archive"):
        assert version_in(tmp_path / copy / FILE) == RELEASE, copy


@pytest.mark.parametrize("tag", ["v99.0.0", f"v{RELEASE}-trial", RELEASE])
def test_another_tag_makes_no_release(clone: Path, tag: str) -> None:
    expected = commit(clone)
    git(clone, "tag", tag)
    assert version_in(clone / FILE) == expected


def test_a_commit_after_the_tag_is_not_the_release(clone: Path, tmp_path: Path) -> None:
    commit(clone)
    git(clone, "tag", f"v{RELEASE}")
    expected = commit(clone)
    git(clone, "archive", "-o", tmp_path / "archive.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "archive.zip", tmp_path / "archive")
    assert version_in(clone / FILE) == version_in(tmp_path / "archive" / FILE) == expected


def test_an_untagged_commit_sorts_between_the_changelogs_newest_versions(clone: Path) -> None:
    changelog = (SRC.parent / "CHANGELOG.md").read_text(encoding="utf-8")
    newest, previous, *_ = map(Version, re.findall(r"^## (.*)", changelog, re.MULTILINE))
    commit(clone)
    assert str(newest) == RELEASE
    assert newest.local is None, "PyPI refuses a local version"
    assert previous < Version(version_in(clone / FILE)) < newest


def test_the_release_is_raised_after_its_tag() -> None:
    if not (SRC.parent / ".git").exists():
        pytest.skip("this copy has no history")
    command = ["git", "tag", "--merged", "HEAD", "--no-contains", "HEAD"]
    earlier = subprocess.check_output(command, cwd=SRC.parent, text=True).split()
    assert f"v{RELEASE}" not in earlier, f"raise RELEASE in {FILE}, and add it to the changelog"


def test_an_archive_is_asked_the_same_as_a_clone() -> None:
    if not (SRC.parent / ".git").exists():
        pytest.skip("in an archive, git has filled the line in")
    assert f'ARCHIVED = "$Format:{COMMIT_FORMAT}$"' in (SRC.parent / FILE).read_text()
