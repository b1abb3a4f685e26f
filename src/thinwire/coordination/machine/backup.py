"""Keeps the files that a script had written, in case it fast-forwards and then replaces them.

A script that *fast-forwards* runs the steps that the run has already taken, without training. All
that it remembers of those steps is false. So it may later replace its best model with a worse one,
and it has emptied its log before its first step. No patch sees every way to write a file, so the
newest files are copied beforehand. In the end, only the copies of changed files stay:

    thinwire-kept/2027-01-10-153000-machine-0-4711/out/best.pt.earlier

The suffix hides a copy from a script that searches for its latest checkpoint.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import psutil

from thinwire.coordination.machine.file_kinds import (
    BACKUPS_FOLDER,
    MAX_FOLDER_ENTRIES,
    is_checkpoint,
    is_environment,
)

SUFFIX = ".earlier"
INDEX = "originals.json"
"""Maps each copy to its original. It exists until the backup is finished."""
MAX_FILES = 1000
MAX_BYTES = 1 << 28
"""The newest files are copied up to these totals, which takes less than a second."""
MAX_LARGE_CHECKPOINTS = 8
"""Further checkpoints are only linked, until the script is known to fast-forward."""
MAX_SEARCHED = 20_000


class Backup:
    """The copies in one folder. A file that cannot be read or copied is left out."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @staticmethod
    def create(machine: int, command: Sequence[str], since: float = 0.0) -> Backup:
        """Copies the newest files of the working folder, and of the folders that a command names.

        Args:
            machine: this machine's number, since machines may share a working folder.
            command: the words of the command.
            since: the time before which no file counts.
        """
        name = f"{time.strftime('%Y-%m-%d-%H%M%S')}-machine-{machine}-{os.getpid()}"
        backup = Backup(Path.cwd() / BACKUPS_FOLDER / name)
        words = (word.rpartition("=")[2] for word in command)
        folders = [Path.cwd(), *(Path(os.path.abspath(w)) for w in words if os.path.isdir(w))]
        statuses = {path: status for path, status in _files_in(folders) if status.st_mtime >= since}
        newest_first = sorted(statuses, key=lambda path: -statuses[path].st_mtime)
        with suppress(OSError):
            backup._add({path: statuses[path].st_size for path in newest_first[:MAX_FILES]})
        return backup

    @staticmethod
    def unfinished(machine: int) -> list[Backup]:
        """Returns the backups that a machine has left in the working folder, as at a power cut."""
        indices = Path.cwd().glob(f"{BACKUPS_FOLDER}/*-machine-{machine}-*/{INDEX}")
        owners = {index.parent: index.parent.name.rpartition("-")[2] for index in indices}
        return [Backup(folder) for folder, pid in owners.items() if not psutil.pid_exists(int(pid))]

    def _add(self, sizes: dict[Path, int]) -> None:
        copied: list[Path] = []
        linked: list[Path] = []
        total = 0
        for path, size in sizes.items():
            if total + size <= MAX_BYTES:
                total += size
                copied.append(path)
            elif len(linked) < MAX_LARGE_CHECKPOINTS and is_checkpoint(path):
                linked.append(path)
        if not (copied or linked):
            return
        self.folder.mkdir(parents=True)
        (self.folder.parent / ".gitignore").write_text("*\n")
        names = {path: _name_of_copy(path) for path in (*copied, *linked)}
        (self.folder / INDEX).write_text(json.dumps({name: str(p) for p, name in names.items()}))
        for path, name in names.items():
            copy = self.folder / name
            with suppress(OSError):
                copy.parent.mkdir(parents=True, exist_ok=True)
                # A link to a file on another disk is symbolic, and only stands in for a copy.
                if path not in linked:
                    shutil.copy2(path, copy)
                elif path.stat().st_dev == copy.parent.stat().st_dev:
                    copy.hardlink_to(path)
                else:
                    copy.symlink_to(path)

    def _originals(self) -> dict[Path, Path]:
        """Returns the original of each copy that exists."""
        with suppress(OSError, ValueError):
            names = json.loads((self.folder / INDEX).read_bytes())
            copies = {self.folder / name: Path(original) for name, original in names.items()}
            return {copy: original for copy, original in copies.items() if os.path.lexists(copy)}
        return {}

    def copy_linked_files(self) -> None:
        """Replaces the links with copies, while those take less than half of the free space."""
        for copy, original in self._originals().items():
            with suppress(OSError):
                fits = 2 * copy.stat().st_size < shutil.disk_usage(self.folder).free
                if fits and copy.samefile(original):
                    copy.unlink()
                    shutil.copy2(original, copy)

    def finish(self) -> list[Path]:
        """Removes the copies whose content still exists, and returns the others' originals."""
        changed = []
        for copy, original in self._originals().items():
            with suppress(OSError):
                if copy.is_symlink() or _still_has(original, copy):
                    copy.unlink()
                else:
                    changed.append(original)
        if not changed:
            self.discard()
            return []
        (self.folder / INDEX).unlink(missing_ok=True)
        for folder, _, _ in self.folder.walk(top_down=False):
            with suppress(OSError):
                folder.rmdir()
        return changed

    def discard(self) -> None:
        """Removes all copies."""
        shutil.rmtree(self.folder, ignore_errors=True)
        with suppress(OSError):
            if os.listdir(self.folder.parent) == [".gitignore"]:
                shutil.rmtree(self.folder.parent)


def _name_of_copy(path: Path) -> str:
    if path.is_relative_to(Path.cwd()):
        return f"{path.relative_to(Path.cwd()).as_posix()}{SUFFIX}"
    return f"_outside/{'/'.join(path.parts[1:])}{SUFFIX}"


def _still_has(original: Path, copy: Path) -> bool:
    """Returns whether a file is unchanged since it was copied, or has only been appended to."""
    if not original.is_file():
        return False
    now, then = original.stat(), copy.stat()
    if (now.st_size, now.st_mtime_ns) == (then.st_size, then.st_mtime_ns):
        return True
    with original.open("rb") as present, copy.open("rb") as earlier:
        while block := earlier.read(1 << 20):
            if present.read(len(block)) != block:
                return False
    return True


def _files_in(folders: Sequence[Path]) -> Iterator[tuple[Path, os.stat_result]]:
    """Yields the user's files in some folders, from their upper levels on."""
    pending = deque(folders)
    searched = 0
    while pending and searched < MAX_SEARCHED:
        folder = pending.popleft()
        with suppress(OSError), os.scandir(folder) as scan:
            entries = [*islice(scan, MAX_FOLDER_ENTRIES + 1)]
            searched += len(entries)
            if len(entries) > MAX_FOLDER_ENTRIES and folder != Path.cwd():
                continue
            for entry in entries:
                if entry.name.startswith((".", "thinwire-")):
                    continue
                if entry.is_file():
                    yield Path(entry), entry.stat()
                elif entry.is_dir() and not is_environment(Path(entry)):
                    pending.append(Path(entry))
