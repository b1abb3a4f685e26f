"""Asks git which files and folders belong to a project, also where there is no repository."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from thinwire.errors import ConfigError


class Repository:
    """Git's view of a folder. All names are relative to that folder, and use "/".

    Args:
        folder: a folder in the work tree.
        work_tree: the top of the work tree.
        git_folder: the folder with the index and `info/exclude`.
    """

    def __init__(self, folder: Path, work_tree: Path, git_folder: Path) -> None:
        self.folder = folder
        self.work_tree = work_tree
        self._git_folder = git_folder

    def tracked(self) -> list[str]:
        """Returns the tracked files, links and submodules, including any that are deleted."""
        return self._names("ls-files", "-z", "--cached")

    def ignored(self, names: Sequence[str]) -> set[str]:
        """Returns the paths among `names` that an exclude list matches, or one of their folders."""
        # With "./", a name that begins with a colon is not taken for a pattern.
        words = ("check-ignore", "-z", "--no-index", "--stdin")
        found = self._names(*words, names=[f"./{name}" for name in names])
        return {name.removeprefix("./") for name in found}

    @contextmanager
    def through_link(self, link: str) -> Iterator[Repository]:
        """Yields a repository with the same exclude lists, in which a link is an empty folder.

        Git takes a link for a file, whereas the pattern `data/` is meant for the link `data`, too.
        """
        with tempfile.TemporaryDirectory(prefix="thinwire-") as work_tree:
            folder = Path(work_tree, self.folder.relative_to(self.work_tree))
            (folder / link).mkdir(parents=True)
            for parent in (folder / link).relative_to(work_tree).parents:
                if (patterns := self.work_tree / parent / ".gitignore").is_file():
                    shutil.copy(patterns, Path(work_tree, parent))
            yield Repository(folder, Path(work_tree), self._git_folder)

    def _names(self, *words: str, names: Iterable[str] = ()) -> list[str]:
        places = (f"--git-dir={self._git_folder}", f"--work-tree={self.work_tree}")
        data = b"".join(os.fsencode(name) + b"\0" for name in names)
        return _git(self.folder, *places, *words, data=data).split("\0")[:-1]


@contextmanager
def repository_of(folder: Path) -> Iterator[Repository]:
    """Yields the repository that a folder belongs to, or else an empty one for that folder.

    Raises:
        ConfigError: git is not installed, or cannot read the repository.
    """
    folder = folder.resolve()
    if any((parent / ".git").exists() for parent in (folder, *folder.parents)):
        work_tree = Path(_git(folder, "rev-parse", "--show-toplevel").removesuffix("\n"))
        git_folder = Path(_git(folder, "rev-parse", "--absolute-git-dir").removesuffix("\n"))
        repository = Repository(folder, work_tree, git_folder)
        name = folder.relative_to(work_tree).as_posix()
        # A project in an ignored folder, such as scratch/, is no part of that repository.
        top = Repository(work_tree, work_tree, git_folder)
        if folder == work_tree or repository.tracked() or not top.ignored([name]):
            yield repository
            return
    with tempfile.TemporaryDirectory(prefix="thinwire-") as empty:
        _git(Path(empty), "init", "--quiet")
        yield Repository(folder, folder, Path(empty, ".git"))


def _git(folder: Path, *words: str, data: bytes = b"") -> str:
    """Runs git in a folder, and returns its output."""
    # In a hook of git, these would name another repository.
    unset = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
    variables = {name: value for name, value in os.environ.items() if name not in unset}
    try:
        done = subprocess.run(
            ["git", *words], cwd=folder, env=variables, input=data, capture_output=True, check=False
        )
    except OSError as error:
        raise ConfigError(
            f"--hosts asks git what to send, but cannot run it: {error.strerror}. Install git"
        ) from None
    # With 1 and no message, `check-ignore` says that nothing is ignored.
    ignores_nothing = "check-ignore" in words and done.returncode == 1 and not done.stderr
    if done.returncode and not ignores_nothing:
        reason = done.stderr.decode(errors="replace").strip().removeprefix("fatal: ")
        raise ConfigError(
            f"--hosts asks git which files of {folder} to send, and git says: {reason}"
        )
    return os.fsdecode(done.stdout)
