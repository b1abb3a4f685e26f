"""Writes files atomically, and reads small files and JSON within limits."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

from isal.isal_zlib import crc32

from thinwire.base.platforms import native
from thinwire.errors import ConfigError

CHECK = 4
"""The size in bytes of the CRC-32 at the end of each complete file."""
PIECE = 1 << 23
"""The most bytes of a large file that are read or written at a time."""
DEEPEST = 100
"""The deepest nesting of lists and objects in JSON; thinwire itself writes less than ten levels."""


class Sealed:
    """Writes magic bytes, then the data it is given, and finally the data's CRC-32.

    Args:
        file: a file that is open for writing.
        magic: the first bytes of the file.
    """

    def __init__(self, file: IO[bytes], magic: bytes) -> None:
        self._file = file
        self._check = 0
        file.write(magic)

    def write(self, data: bytes | memoryview) -> int:
        """Writes `data` and returns the number of bytes written."""
        # An fsspec file copies all the data of one call into its buffer.
        view = memoryview(data)
        for low in range(0, len(view), PIECE):
            self._file.write(view[low : low + PIECE])
        self._check = crc32(data, self._check)
        return len(data)

    def flush(self) -> None:
        """Flushes the written data to the operating system."""
        self._file.flush()

    def settle(self) -> None:
        """Flushes the written data and blocks until it is on the disk."""
        self._file.flush()
        os.fsync(self._file.fileno())

    def end(self) -> None:
        """Writes the checksum."""
        self._file.write(self._check.to_bytes(CHECK, "little"))


PRIVATE = 0o600
"""The mode of a file that only its owner can read."""


class NoLinks(OSError):
    """The disk does not support hard links, without which two writers could create one file."""


@contextmanager
def durable_file(
    path: Path,
    mode: int = 0o666,
    *,
    part: Path | None = None,
    replaces: bool = True,
    syncs: bool = True,
) -> Iterator[IO[bytes]]:
    """Yields a file to write. After the block, it is complete and on the disk under its name.

    Every file that stored data depends on is written this way. After an error, a kill or a power
    cut, `path` has either its earlier content or all of the new one.

    Args:
        path: the file's path. If that is a link, the link is replaced, and not its target.
        mode: the file's permissions, from which the umask is subtracted.
        part: the file's name while it is written; by default `part_of(path)`. With a fixed name,
            the next write removes what a killed writer has left.
        replaces: whether an existing file is replaced.
        syncs: False does not wait for the disk. That suits a cache whose readers verify each file.

    Raises:
        FileExistsError: `path` exists, and `replaces` is False.
        NoLinks: it does not exist, but the disk cannot keep others from creating it meanwhile.
    """
    part = part or path.with_name(part_of(path.name))
    try:
        with open(part, "wb", opener=partial(os.open, mode=mode)) as file:
            yield file
            if syncs:
                file.flush()
                os.fsync(file.fileno())
        (native.replace if replaces else _publish)(part, path)
    finally:
        with suppress(OSError):  # An earlier error is the one to report.
            native.remove(part)
    if syncs:
        sync_folder(path.parent)


def _publish(part: Path, path: Path) -> None:
    try:
        native.publish(part, path)
    except OSError as error:
        if error.errno in (errno.EPERM, errno.ENOSYS, errno.ENOTSUP):
            if os.path.lexists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
            raise NoLinks(error.errno, error.strerror) from error
        raise


def part_of(name: str) -> str:
    """Returns a hidden, unique temporary name, under which `name` is written before publishing."""
    folder, slash, file = name.rpartition("/")
    return f"{folder}{slash}.{file}-{os.urandom(6).hex()}.part"


def write_durably(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Writes a `durable_file` with this content."""
    with durable_file(path, mode) as file:
        file.write(content)


def make_folder(folder: Path, mode: int = 0o777) -> None:
    """Makes a folder and its parents if they are missing, so that they survive a power cut."""
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(mode, parents=True, exist_ok=True)
    for each in missing:
        with suppress(PermissionError):  # A parent may be writable, and yet not readable.
            sync_folder(each.parent)


@contextmanager
def written(path: Path, magic: bytes) -> Iterator[Sealed]:
    """Yields a `Sealed` writer of a `durable_file` that only its owner can read.

    Args:
        path: the file's path.
        magic: the first bytes of the file.
    """
    with durable_file(path, PRIVATE, part=path.with_suffix(".part")) as file:
        sealed = Sealed(file, magic)
        yield sealed
        sealed.end()


def whole(data: bytes, magic: bytes) -> memoryview | None:
    """Returns the data that `written` wrote, or None if a byte of it is missing or altered."""
    view = memoryview(data)
    content = view[len(magic) : -CHECK]
    if data[: len(magic)] != magic or len(data) < len(magic) + CHECK:
        return None
    return content if crc32(content) == int.from_bytes(view[-CHECK:], "little") else None


ReadAt = Callable[[int, int], bytes]
"""A function that returns the bytes low:high of a file; fewer if the file ends earlier."""


class Content(io.RawIOBase):
    """A range of a file's bytes as a file of its own, read in pieces.

    Args:
        read_at: a function that reads from the file.
        low: the offset of the range's first byte.
        high: the offset of the range's end, exclusive.
    """

    def __init__(self, read_at: ReadAt, low: int, high: int) -> None:
        self._read_at, self._low, self._high, self._at = read_at, low, max(low, high), 0

    def __len__(self) -> int:
        return self._high - self._low

    def between(self, low: int, high: int) -> bytes:
        """Returns the bytes low:high of this range; fewer if the range ends earlier."""
        low, high = (self._low + min(n, len(self)) for n in (low, high))
        return self._read_at(low, high) if low < high else b""

    def after(self, n: int) -> Content:
        """Returns this range without its first n bytes."""
        return Content(self._read_at, self._low + n, self._high)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = max(0, offset + {os.SEEK_CUR: self._at, os.SEEK_END: len(self)}.get(whence, 0))
        return self._at

    def readinto(self, buffer: Any) -> int:
        piece = self.between(self._at, self._at + min(len(buffer), PIECE))
        buffer[: len(piece)] = piece
        self._at += len(piece)
        return len(piece)


def content_of(read_at: ReadAt, size: int, magic: bytes, check: bool = True) -> Content | None:
    """Returns a reader for the data that `written` wrote, or None if the file is damaged.

    This is the equivalent of `whole` for a file that is too large to hold in memory.

    Args:
        read_at: a function that reads from the file.
        size: the file's size in bytes.
        magic: the expected first bytes of the file.
        check: whether to read the whole file to verify its checksum.
    """
    if size < len(magic) + CHECK or read_at(0, len(magic)) != magic:
        return None
    content, found = Content(read_at, len(magic), size - CHECK), 0
    if not check:
        return content
    for low in range(0, len(content), PIECE):
        found = crc32(content.between(low, low + PIECE), found)
    return content if read_at(size - CHECK, size) == found.to_bytes(CHECK, "little") else None


UNKNOWN = {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP}
"""Error numbers of file systems that do not support a call."""


def sync_folder(folder: Path) -> None:
    """Makes a rename or a new file permanent, if the file system supports that."""
    try:
        native.sync_folder(folder)
    except OSError as error:
        # CIFS and some FUSE file systems can sync files, but not folders.
        if error.errno not in UNKNOWN:
            raise


class NoLocks(OSError):
    """The disk does not support file locks."""


def lock(handle: int, shared: bool = False, wait: bool = False) -> bool:
    """Locks an open file until it is closed or its process ends; returns False if already locked.

    Args:
        handle: the open file's handle.
        shared: whether others may hold a shared lock at the same time.
        wait: whether to wait until nobody else holds the lock.

    Raises:
        NoLocks: Lustre, NFS and FUSE may be mounted without locks.
    """
    try:
        return native.lock(handle, shared, wait)
    except OSError as error:
        raise NoLocks(error.errno, error.strerror) from error


def open_lock_of_machine(folder: Path) -> int:
    """Opens a file on this machine to lock in place of a folder whose disk has no locks.

    It excludes other processes of the same user on this machine, but none on another machine.
    """
    name = hashlib.sha256(str(folder.resolve()).encode()).hexdigest()[:16]
    # Links are not followed: in a shared folder another user could point one at a file of ours.
    flags = os.O_RDWR | os.O_CREAT | native.NO_FOLLOW
    user = native.user_number()
    return os.open(Path(tempfile.gettempdir()) / f"thinwire-{user}-{name}.lock", flags, 0o600)


def check_writable(file: Path | None) -> None:
    """Checks that a file can be written, so that an error comes before the work and not after it.

    Raises:
        ConfigError: its folder is missing or not writable, or the path is a folder itself.
    """
    if file is None:
        return
    if os.path.isdir(file):  # Path's own method fails for a name that is too long.
        raise ConfigError(f"{file} is a folder; name a file in it")
    if not os.path.isdir(file.parent):
        raise ConfigError(f"{file}: there is no folder {file.parent}; make it first")
    if not os.access(file.parent, os.W_OK):
        raise ConfigError(f"{file}: the folder {file.parent} cannot be written")


def write_atomically(file: Path, content: bytes) -> None:
    """Writes a `durable_file` that the user has named. It keeps the mode of an earlier file.

    Raises:
        ConfigError: the folder is missing, full or not writable.
    """
    check_writable(file)
    part = file.with_name(part_of("thinwire"))  # The user's name may leave no room for a suffix.
    try:
        with durable_file(file, part=part) as opened:
            # There may be no earlier file, and FAT and some network disks have no file modes.
            with suppress(OSError):
                os.chmod(part, os.stat(file).st_mode & 0o777)
            opened.write(content)
    except OSError as error:
        raise ConfigError(f"{file} could not be written: {error.strerror}") from error


def read_at_most(file: Path, most: int) -> bytes:
    """Returns the content of a file that has at most `most` bytes.

    Raises:
        ConfigError: the file cannot be read, or has more than `most` bytes.
    """
    try:
        with open(file, "rb") as opened:
            # A file that is too large is refused unread; a pipe or a device has no size to ask for.
            large = os.fstat(opened.fileno()).st_size > most
            data = b"" if large else opened.read(most + 1)
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}") from error
    if large or len(data) > most:
        raise ConfigError(f"{file} has more than {most:,} bytes, so it must be another file")
    return data


def read_text(file: Path, most: int, what: str = "text") -> str:
    """Returns the text of a small file, in UTF-8, UTF-16 or UTF-32.

    Args:
        file: the file, as an editor saved it.
        most: the maximum size in bytes.
        what: a description of the expected content, for the error message.

    Raises:
        ConfigError: the file cannot be read, is too large, or is in another encoding.
    """
    data = read_at_most(file, most)
    try:
        return to_text(data)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{file} holds no {what}: byte {error.start}, in line {line}, is not UTF-8; save the "
            "file with the encoding UTF-8"
        ) from None


def to_text(data: bytes, errors: str = "strict") -> str:
    """Decodes UTF-8, UTF-16 or UTF-32 as `json.loads` does; `errors` is that of `bytes.decode`.

    Example:
        >>> to_text("a".encode("utf-8-sig")), to_text("a".encode("utf-16"))
        ('a', 'a')
    """
    return data.decode(json.detect_encoding(data), errors)


def parse_json(text: str) -> Any:
    """Returns the value of a JSON text.

    Raises:
        ValueError: it is not JSON, or is nested deeper than `DEEPEST`.
    """
    try:
        value = json.loads(text)
    except RecursionError:
        raise ValueError("its lists and objects are nested too deep") from None
    if text.count("[") + text.count("{") > DEEPEST:
        level, depth = [value], 1
        while level := [
            inner
            for outer in level
            if isinstance(outer, (dict, list))
            for inner in (outer.values() if isinstance(outer, dict) else outer)
        ]:
            depth += 1
            if depth > DEEPEST:
                raise ValueError("its lists and objects are nested too deep")
    return value


def is_full(error: BaseException) -> bool:
    """Returns whether an error, or one that its message quotes, reports a full disk or quota."""
    return any(os.strerror(number) in str(error) for number in (errno.ENOSPC, errno.EDQUOT))
