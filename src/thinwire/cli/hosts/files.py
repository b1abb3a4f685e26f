"""Lists the files, folders and links that a machine of `--hosts` gets.

That is what git tracks, and whatever else its exclude lists leave. Of the untracked paths,
environments, runs and secrets stay behind.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from thinwire.cli.hosts.git import Repository, repository_of
from thinwire.cli.hosts.messages import Stamp
from thinwire.cli.hosts.paths import is_within
from thinwire.coordination.machine.file_kinds import is_environment
from thinwire.coordination.machine.inputs import has_output_name

LOGS = "thinwire-logs"
"""The folder with each host's output."""
_SECRET_NAME = re.compile(
    r"\.env(?!.*\.(example|sample|template|dist)$)([._-].*)?|.*\.env|\.envrc"
    r"|\.(netrc|pypirc|npmrc|git-credentials|ssh|aws|kaggle|gnupg)|kaggle\.json"
    r"|id_(rsa|dsa|ecdsa|ed25519)(_sk)?|.*\.(pem|key|ppk|p12|pfx)"
    r"|\.(pgpass|s3cfg|boto)|rclone\.conf"
    # A token needs a known prefix, since tokens.txt and id_to_token.json are vocabularies.
    r"|((.*[._-])?(secrets?|credentials?|creds|passwords?|(api|access|secret|wandb)[_-]?keys?)"
    r"|\.?token|(.*[._-])?(hf|huggingface|hub|wandb|github|gh|api|access|auth|bot)[_-]?token"
    r"|client_secret_.*)(\.(local|dev|prod))?(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv))?",
    re.IGNORECASE,
)
KEY_SIZES = range(40, 1 << 14)
"""A file with one of these sizes in bytes is searched for a private key."""


@dataclass
class Listing:
    """The paths to send, and those that stay behind. All are absolute.

    Attributes:
        files: the stamp of each file.
        folders: the folders, of which some are empty.
        links: the target of each link that leads to another place in the project.
        ignored: the outermost paths that git excludes.
        secrets: the untracked paths that seem to hold a password, a token or a private key.
    """

    files: dict[Path, Stamp] = field(default_factory=dict)
    folders: set[Path] = field(default_factory=set)
    links: dict[Path, Path] = field(default_factory=dict)
    ignored: set[Path] = field(default_factory=set)
    secrets: set[Path] = field(default_factory=set)

    def add_project(self, folder: Path, entered: tuple[Path, ...] = ()) -> None:
        """Adds the files of a folder that git would commit, with its submodules and links.

        Args:
            folder: the folder.
            entered: the real paths of the projects whose links or submodules have led here.
        """
        entered = (*entered, folder.resolve())
        self.folders.add(folder)
        with repository_of(folder) as repository:
            tracked = {folder / name for name in repository.tracked()}
            untracked = self._untracked(folder, repository, tracked)
            for path in sorted(tracked | untracked):
                if not path.is_dir() or self._is_inner_link(path, entered[0]):
                    self._add_file(path, entered[0])
                elif not path.is_symlink():  # A submodule, or another repository.
                    self.add_project(path, entered)
                elif not any(project.is_relative_to(path.resolve()) for project in entered):
                    self._add_linked_folder(folder, repository, path, entered)

    def add_all(self, path: Path, entered: tuple[Path, ...] = ()) -> None:
        """Adds a file, or all of a folder except for its environments and secrets."""
        self.secrets.discard(path)
        self.ignored.discard(path)
        self.links.pop(path, None)
        if not path.is_dir():
            self._add_file(path, project=None)
        elif path.resolve() not in entered:
            self.folders.add(path)
            for child in self._without_secrets(_children(path)):
                self.add_all(child, (*entered, path.resolve()))

    def _untracked(self, folder: Path, repository: Repository, tracked: set[Path]) -> set[Path]:
        """Returns the untracked files, links and repositories to send, and adds the folders."""
        found = set()
        level = [folder]
        while level:
            children = [path for parent in level for path in _children(parent)]
            names = _paths_by_git_name((path for path in children if path not in tracked), folder)
            ignored = {names[name] for name in repository.ignored([*names])}
            self.ignored |= ignored
            # A script may save into an ignored folder without creating it.
            self.folders.update(filter(_is_for_output, ignored))
            level = []
            for path in self._without_secrets(p for p in names.values() if p not in ignored):
                if path.is_dir() and not path.is_symlink() and not (path / ".git").exists():
                    self.folders.add(path)
                    level.append(path)
                else:
                    found.add(path)
        return found

    def _without_secrets(self, paths: Iterable[Path]) -> list[Path]:
        kept_paths = []
        for path in paths:
            if path not in self.files and is_secret_file(path):
                self.secrets.add(path)
            else:
                kept_paths.append(path)
        return kept_paths

    def _add_linked_folder(
        self, folder: Path, repository: Repository, link: Path, entered: tuple[Path, ...]
    ) -> None:
        """Adds a link's outer folder as if it lay in the project, under the project's excludes."""
        name = link.relative_to(folder).as_posix()
        with repository.through_link(name) as excludes:
            if excludes.ignored([name]):
                self.ignored.add(link)
                return
            linked = Listing()
            linked.add_project(link, entered)
            names = _paths_by_git_name([*linked.files, *linked.folders], folder)
            ignored = {names[name] for name in excludes.ignored([*names])}
        # The pattern `raw/` matches only what is below that folder, which `excludes` lacks.
        self.files |= {path: stamp for path, stamp in linked.files.items() if path not in ignored}
        self.folders |= linked.folders - ignored
        self.secrets |= linked.secrets
        self.ignored |= linked.ignored

    def _add_file(self, path: Path, project: Path | None) -> None:
        if project is not None and self._is_inner_link(path, project):
            self.links[path] = path.resolve()
            return
        with suppress(OSError):  # The file is deleted, or the link is broken.
            status = path.stat()
            if stat.S_ISREG(status.st_mode):
                self.files[path] = (status.st_size, status.st_mtime_ns)

    @staticmethod
    def _is_inner_link(path: Path, project: Path) -> bool:
        return path.is_symlink() and path.exists() and is_within(path.resolve(), [project])


def create_logs_folder() -> None:
    """Creates the folder `LOGS`, which git ignores."""
    Path(LOGS).mkdir(exist_ok=True)
    Path(LOGS, ".gitignore").write_text("*\n")


def _paths_by_git_name(paths: Iterable[Path], folder: Path) -> dict[str, Path]:
    """Returns each path below a folder by its name for git."""
    start = len(folder.parts)
    return {"/".join(path.parts[start:]): path for path in paths}


def _children(folder: Path) -> list[Path]:
    """Returns a folder's entries, except for environments, runs and logs."""
    with suppress(PermissionError):
        paths = sorted(folder.iterdir())
        return [path for path in paths if path.name != LOGS and not is_environment(path)]
    return []


def _is_for_output(path: Path) -> bool:
    """Returns whether a path is a folder that is empty, or has the name of an output."""
    return path.is_dir() and (has_output_name(path) or not _children(path))


def is_secret_file(path: Path) -> bool:
    """Returns whether a file seems to hold a password, a token or a private key."""
    if _SECRET_NAME.fullmatch(path.name):
        return not os.path.isfile(path / "__init__.py")  # A package is source code.
    with suppress(OSError):
        # A link to a secret is one, too. This also finds a cloud account's JSON file.
        if path.is_symlink() and _SECRET_NAME.fullmatch(path.resolve().name):
            return True
        is_small = path.stat().st_size in KEY_SIZES and path.is_file()
        return is_small and path.suffix != ".py" and b"PRIVATE KEY-----" in path.read_bytes()
    return False
