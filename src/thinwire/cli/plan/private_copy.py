"""Gives the command of `thinwire plan` a private copy of the user's files.

The files are those of the working folder, and any others that the command names or links to. Where
the system allows it, an overlay *covers* each such folder, which is a copy that takes no time; see
base/platforms/overlay.py. Elsewhere, the files are copied, and those that would take too long are
linked. Where the system allows it, the command is also *confined*: any other write fails, also one
through such a link; see writable.py.
"""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from thinwire.base.platforms import native
from thinwire.base.platforms.landlock import confined_command
from thinwire.base.platforms.overlay import can_cover, covered_command
from thinwire.cli.hosts.paths import (
    NamedPath,
    argument_paths,
    import_folders,
    is_of_system,
    is_within,
    named_path,
    nearest_folder,
    python_path,
    source_paths,
    source_texts,
    with_paths,
)
from thinwire.cli.hosts.variables import is_of_machine, variables_read
from thinwire.cli.plan.writable import writable_folders
from thinwire.coordination.machine.file_kinds import MAX_FOLDER_ENTRIES, is_environment
from thinwire.coordination.machine.inputs import is_in_host_copy
from thinwire.errors import ConfigError

MAX_COPIED_BYTES = 1 << 29
BYTES_PER_FILE = 1 << 15
"""Creating a file takes about as long as copying this many bytes."""
MAX_SEARCHED_FOLDERS = 2000


class PrivateCopy:
    """The private copy for one command, which lasts as long as its scratch folder.

    Args:
        command: the training command.
        scratch: an empty temporary folder.
        is_confined: whether the command may write only to the copy; see `can_confine`.

    Attributes:
        command: the command, whose paths lead into the copy.
        folder: the folder in which the command must run.
        variables: the environment variables that the command needs in addition.
        is_confined: see above.

    Raises:
        ConfigError: the copy cannot be written.
    """

    def __init__(self, command: Sequence[str], scratch: Path, is_confined: bool) -> None:
        self.is_confined = is_confined
        self._scratch = scratch
        sources = source_texts(command)
        names = (name for name in variables_read(sources, command) if not is_of_machine(name))
        variables = {name: named_path(os.environ.get(name, ""), name) for name in names}
        passed = [*argument_paths(command), *filter(None, variables.values())]
        fixed = source_paths(sources)
        folder = Path.cwd()
        packages = import_folders()
        paths = [folder, *packages, *(named.path for named in (*passed, *fixed))]

        self._covered: list[Path] = []
        if can_cover(folder, scratch):
            linked = _link_targets(folder)
            for each in sorted({nearest_folder(path.resolve()) for path in (*paths, *linked)}):
                if not (is_of_system(each) or self._is_covered(each)) and can_cover(each, scratch):
                    self._covered.append(each)

        self._tree = _CopiedTree(scratch / "copy")
        self.folder = self._private(folder)
        self.command = with_paths(command, self._word_for)
        self.variables = {n: self._word_for(named) for n, named in variables.items() if named}
        self.variables["PWD"] = str(self.folder)
        # PYTHONPATH comes before an editable installation, which leads to the original.
        imports = [*map(self._private, packages), *python_path()]
        self.variables["PYTHONPATH"] = os.pathsep.join(map(str, imports))

        # No copy helps where the source names the original by an absolute path.
        for named in fixed:
            if named.is_relative and self.folder != folder:
                self._private(named.path)
        self._writable = [scratch, *self._covered]
        if is_confined:
            # A host's working folder lies in its cache, and is a copy already.
            protected = [Path.home()] if is_in_host_copy(folder) else [Path.home(), folder]
            self._writable += writable_folders(protected)
            if not is_within(scratch.parent, self._writable):
                self.variables["TMPDIR"] = str(scratch)

    def wrapping(self, words: Sequence[str]) -> list[str]:
        """Returns a command that runs some words with the overlays, and confined if they are."""
        if self.is_confined:
            words = confined_command(words, self._writable)
        return covered_command(words, self._covered, self._scratch)

    def _is_covered(self, path: Path) -> bool:
        return is_within(path.resolve(), self._covered)

    def _private(self, path: Path) -> Path:
        """Returns the private version of a path, which it copies unless an overlay covers it."""
        if self._is_covered(path):
            return path
        try:
            if path.suffix == ".py":  # A script imports the modules beside it.
                self._tree.add(path.parent)
            return self._tree.add(path)
        except OSError as error:
            raise ConfigError(
                f"a plan runs in a copy of {path}, which cannot be made: {error}. Set TMPDIR to a "
                "folder that has free space"
            ) from None

    def _word_for(self, named: NamedPath) -> str:
        private = self._private(named.path)
        is_same = Path(os.path.normpath(self.folder / named.text)) == private
        return named.text if is_same else str(private)


class _CopiedTree:
    """Copies paths into a folder that stands for the root of the file system.

    Attributes:
        linked: the originals that were too large, and to which the tree has links instead.
    """

    def __init__(self, root: Path) -> None:
        self.linked: list[Path] = []
        self._root = root
        self._budget = MAX_COPIED_BYTES
        self._inner_links: dict[Path, Path] = {}

    def add(self, path: Path) -> Path:
        """Copies a path if it exists, or else the folder that would get it. Returns the copy."""
        if not is_within(path, self.linked):
            self._copy_of(nearest_folder(path.parent)).mkdir(parents=True, exist_ok=True)
            self._place(path, path)
        while self._inner_links:  # Their targets exist only now.
            native.link(*self._inner_links.popitem())
        return self._copy_of(path)

    def _copy_of(self, path: Path) -> Path:
        return self._root.joinpath(path.drive.strip(":\\"), *path.parts[1:])

    def _place(self, path: Path, top: Path) -> None:
        copy = self._copy_of(path)
        is_done = copy.is_symlink() or copy.is_junction() or copy.is_file()
        if is_done or not os.access(path, os.R_OK) or path == self._root.parent:
            return
        target = path.resolve()
        if path != top and path.is_symlink() and target.is_relative_to(top):
            self._inner_links[copy] = self._copy_of(target)
        elif path != top and is_environment(path) and not copy.exists():
            native.link(copy, path)
        elif path.is_file() and (cost := self._cost(path)) <= self._budget:
            self._budget -= cost
            shutil.copy2(path, copy)
        elif path.is_dir() and (copy.exists() or path == Path.cwd() or self._may_enter(path)):
            self._budget -= BYTES_PER_FILE
            copy.mkdir(exist_ok=True)
            # Small things first, so that only the largest ones are linked.
            for entry in sorted(path.iterdir(), key=self._cost):
                self._place(entry, top)
        elif path.is_file() or path.is_dir():
            native.link(copy, path)
            self.linked.append(path)

    def _may_enter(self, folder: Path) -> bool:
        is_loop = folder.is_symlink() and folder.parent.resolve().is_relative_to(folder.resolve())
        if is_loop or self._budget < 0:
            return False
        return self._cost(folder) <= self._budget or len(_entries(folder)) <= MAX_FOLDER_ENTRIES

    def _cost(self, path: Path) -> int:
        """Returns the bytes that a copy of a path counts for, as far as the budget reaches."""
        cost = 0
        pending = [path]
        while pending and cost <= self._budget:
            cost += BYTES_PER_FILE
            with suppress(OSError):
                entry = pending.pop()
                if not entry.is_dir():
                    cost += entry.stat().st_size
                elif (entry == path or not entry.is_symlink()) and not is_environment(entry):
                    pending += _entries(entry, limit=self._budget // BYTES_PER_FILE)
        return cost


def _entries(folder: Path, limit: int = MAX_FOLDER_ENTRIES) -> list[Path]:
    """Returns a folder's entries, but at most one more than `limit`."""
    with suppress(OSError), os.scandir(folder) as entries:
        return [Path(entry) for entry in islice(entries, limit + 1)]
    return []


def _link_targets(folder: Path) -> Iterator[Path]:
    """Yields the places outside a folder to which its links lead, from its upper levels on."""
    pending: deque[Path] = deque([folder])
    for _ in range(MAX_SEARCHED_FOLDERS):
        if not pending:
            return
        entries: Iterable[os.DirEntry[str]] = ()
        with suppress(OSError), os.scandir(pending.popleft()) as scan:
            entries = [*islice(scan, MAX_FOLDER_ENTRIES)]
        for entry in entries:
            if entry.is_symlink():
                target = Path(os.path.realpath(entry))
                if not (target.is_relative_to(folder) or is_of_system(target)):
                    yield target
            elif entry.is_dir() and not is_environment(Path(entry)):
                pending.append(Path(entry))
