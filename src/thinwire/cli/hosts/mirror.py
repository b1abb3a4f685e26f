"""A host's copy of the working folder. It deletes nothing, and writes nothing outside itself.

    ~/thinwire-hosts/NAME/          the copy, in which the command runs
    ~/thinwire-hosts/NAME.old/      what the user has removed from the original, or changed there
    ~/thinwire-hosts/NAME.lock      the agent that uses the copy, and its command

What a script has written is mirrored, too. If the user removes `out` in order to train from the
start, or a cache in order to prepare the data again, the host's script must not find its own. And
if both scripts have written a checkpoint, both must resume from the user's.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import IO

from thinwire.cli.hosts.messages import Contents, Stamp
from thinwire.coordination.machine.file_kinds import is_environment
from thinwire.coordination.machine.inputs import HOST_COPIES

INCOMING = ".thinwire-incoming"
"""The folder of a copy that has the file which is arriving."""


def digest_of(file: Path) -> str:
    """Returns a hash of a file's content; "" if it cannot be read."""
    with suppress(OSError), file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()
    return ""


class Mirror:
    """The copy with a given name.

    agent.py reports `wanted` and `unlisted_paths` to the machine that has the original. With the
    answer, it calls `set_aside` for the paths that are outdated, and then `receive`.

    Args:
        name: the name of its folder.
        contents: what it must have.
    """

    def __init__(self, name: str, contents: Contents) -> None:
        self.folder = Path.home() / HOST_COPIES / name
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        self._contents = contents

    def sibling(self, suffix: str) -> Path:
        """Returns the path of a file that belongs to the copy, but is not in it."""
        return self.folder.with_name(self.folder.name + suffix)

    def wanted(self) -> dict[str, str]:
        """Returns the files whose stamp differs, each with its digest if it may be equal; or ""."""
        return self._differing(self._contents.files)

    def add_files(self, files: Mapping[str, Stamp]) -> dict[str, str]:
        """Adds files to the contents, and returns those among them that are `wanted`."""
        self._contents = self._contents._replace(files={**self._contents.files, **files})
        return self._differing(files)

    def _differing(self, files: Mapping[str, Stamp]) -> dict[str, str]:
        digests = {}
        for name, stamp in files.items():
            own = self._read_stamp(name)
            if own != [*stamp]:
                may_be_equal = own[:1] == [stamp[0]]
                digests[name] = digest_of(self.folder / name) if may_be_equal else ""
        return digests

    def _read_stamp(self, name: str) -> Stamp:
        with suppress(OSError):
            status = (self.folder / name).lstat()
            return [status.st_size, status.st_mtime_ns]
        return []

    def unlisted_paths(self) -> list[str]:
        """Returns the paths that are not among the contents; a folder comes before its entries."""
        files, folders, links = self._contents
        listed = {*files, *folders, *links}
        return [name for name in self._walk(self.folder) if name not in listed]

    def _walk(self, folder: Path) -> Iterator[str]:
        for path in sorted(folder.iterdir()):
            if path.name == INCOMING or is_environment(path) or self._is_own_link(path):
                continue
            yield path.relative_to(self.folder).as_posix()
            if path.is_dir() and not path.is_symlink():
                yield from self._walk(path)

    def _is_own_link(self, path: Path) -> bool:
        """Returns whether the user has linked data of the host into the copy at this path."""
        return path.is_symlink() and not path.resolve().is_relative_to(self.folder.resolve())

    def set_aside(self, names: Sequence[str]) -> None:
        """Moves paths out of the copy, into a folder that is named after the time."""
        old_folder = self.sibling(".old") / datetime.now().strftime("%Y-%m-%d-%H%M%S.%f")
        for name in names:
            path = self.folder / name
            if os.path.lexists(path) and self._is_inside(path):
                (old_folder / name).parent.mkdir(parents=True, exist_ok=True)
                path.replace(old_folder / name)

    def receive(self, stream: IO[bytes], equal_files: Sequence[str]) -> None:
        """Creates the folders and links, and unpacks a tar archive of the wanted files.

        `equal_files` are the wanted files that lack only their time.
        """
        files, folders, links = self._contents
        for name in folders:
            if not self._is_own_link(self.folder / name) and self._is_inside(self.folder / name):
                self._make_room(name, is_folder=True)
                (self.folder / name).mkdir(parents=True, exist_ok=True)
        for name in equal_files:
            os.utime(self.folder / name, ns=(files[name][1], files[name][1]))
        part = self.folder / INCOMING / "part"
        shutil.rmtree(part.parent, ignore_errors=True)  # A power cut may have left it.
        part.parent.mkdir()
        try:
            with tarfile.open(fileobj=stream, mode="r|") as archive:
                for member in archive:
                    content = archive.extractfile(member)
                    assert content is not None
                    with part.open("wb") as file:
                        shutil.copyfileobj(content, file)
                    part.chmod(member.mode & 0o777)
                    _, time_ns = files[member.name]
                    os.utime(part, ns=(time_ns, time_ns))
                    self._replace(member.name, part)
            for name, target in links.items():
                part.symlink_to(os.path.relpath(self.folder / target, (self.folder / name).parent))
                self._replace(name, part)
        finally:
            shutil.rmtree(part.parent)

    def _replace(self, name: str, part: Path) -> None:
        # A transfer may end at any point, and an earlier file may be a link to the user's file.
        path = self.folder / name
        if not self._is_inside(path):
            raise OSError(
                f"{path} lies behind a link. Remove the link, or add that folder to .gitignore"
            )
        self._make_room(name, is_folder=False)
        path.parent.mkdir(parents=True, exist_ok=True)
        part.replace(path)

    def _make_room(self, name: str, is_folder: bool) -> None:
        """Sets aside a file that has become a folder, or a folder that has become a file."""
        path = self.folder / name
        if is_folder != (path.is_dir() and not path.is_symlink()):
            self.set_aside([name])

    def _is_inside(self, path: Path) -> bool:
        return path.parent.resolve().is_relative_to(self.folder.resolve())
