"""A host's copy of the working folder. It deletes nothing, and writes nothing outside itself.

    ~/thinwire-hosts/NAME/          the copy, in which the command runs
    ~/thinwire-hosts/NAME.sent      the files that it has received
    ~/thinwire-hosts/NAME.old/      what the user has removed from the original since
    ~/thinwire-hosts/NAME.lock      the ID of the agent that uses the copy

A script's output folder is mirrored in the same way. If the user removes `out` in order to train
from the start, the host's script must not resume from its own `out`.
"""

from __future__ import annotations

import json
import os
import shutil
import tarfile
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from thinwire.cli.hosts.messages import Stamp

ROOT = "thinwire-hosts"


class Mirror:
    """The copy with a given name.

    agent.py reports `wanted` and `unlisted_paths` to the machine that has the original. With the
    answer, it calls `set_aside` for the paths that the original lacks, and then `receive`.

    Args:
        name: the name of its folder.
        files: the stamp of each file that it must have: its size, and its time in nanoseconds.
    """

    def __init__(self, name: str, files: Mapping[str, Stamp]) -> None:
        self.folder = Path.home() / ROOT / name
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        self._files = files

    def sibling(self, suffix: str) -> Path:
        """Returns the path of a file that belongs to the copy, but is not in it."""
        return self.folder.with_name(self.folder.name + suffix)

    def wanted(self) -> list[str]:
        """Returns the files that must be sent."""
        return [name for name, stamp in self._files.items() if self._read_stamp(name) != [*stamp]]

    def _read_stamp(self, name: str) -> Stamp:
        with suppress(OSError):
            status = (self.folder / name).stat()
            return [status.st_size, status.st_mtime_ns]
        return []

    def unlisted_paths(self) -> list[str]:
        """Returns the files that were sent before, and the upper two levels of any other output."""
        names: set[str] = set()
        with suppress(OSError, ValueError):
            names.update(json.loads(self.sibling(".sent").read_bytes()))
        for entry in self.folder.glob("[!._]*"):  # This skips hidden names, and __pycache__.
            if not entry.is_symlink():  # The user has linked the host's own data here.
                paths = [entry, *entry.glob("[!._]*")]
                names.update(path.relative_to(self.folder).as_posix() for path in paths)
        return sorted(names - self._files.keys())

    def set_aside(self, names: Sequence[str]) -> Path:
        """Moves paths out of the copy, and returns the folder that has them."""
        old_folder = self.sibling(".old") / time.strftime("%Y-%m-%d-%H%M%S")
        for name in names:
            path = self.folder / name
            if os.path.lexists(path) and self._is_inside(path):
                (old_folder / name).parent.mkdir(parents=True, exist_ok=True)
                path.replace(old_folder / name)
        return old_folder

    def receive(self, stream: IO[bytes]) -> None:
        """Unpacks a tar archive of wanted files."""
        self.sibling(".sent").write_text(json.dumps([*self._files]))
        with tarfile.open(fileobj=stream, mode="r|") as archive:
            for member in archive:
                path = self.folder / member.name
                if not self._is_inside(path):
                    raise OSError(
                        f"{path} lies behind a link. Remove the link, or add that folder to "
                        ".gitignore"
                    )
                content = archive.extractfile(member)
                assert content is not None
                _, time_ns = self._files[member.name]
                self._write(path, content, member.mode, time_ns)

    def _is_inside(self, path: Path) -> bool:
        return path.parent.resolve().is_relative_to(self.folder.resolve())

    def _write(self, path: Path, content: IO[bytes], mode: int, time_ns: int) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        # A transfer may end at any point, and an earlier file may be a link to the user's file.
        with tempfile.TemporaryDirectory(prefix=".thinwire-", dir=path.parent) as folder:
            part = Path(folder, "part")
            with part.open("wb") as file:
                shutil.copyfileobj(content, file)
            part.chmod(mode & 0o777)
            os.utime(part, ns=(time_ns, time_ns))
            part.replace(path)
