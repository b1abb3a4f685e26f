"""Objects that several machines share: in a folder that all see, or in a bucket by fsspec.

An object is whole or not there, and is never changed. `create` makes one only if there is none of
that name, so that exactly one of several workers succeeds.
"""

from __future__ import annotations

import os
import shutil
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from glob import has_magic
from pathlib import Path
from typing import Any

from thinwire.base.encryption import SharedKey, read_key_file
from thinwire.base.files import sync_folder
from thinwire.errors import ConfigError, FrameError

EXCLUSIVE = ("s3", "s3a", "gcs", "gs", "abfs", "abfss", "az", "adl", "memory")
"""Protocols of fsspec whose stores themselves refuse to create an object twice. With any other
fsspec looks first and then writes, so that two workers may both succeed."""
UNBOUNDED = 1 << 50
"""An end for reads. Given one, s3fs sends one request; without one it asks for the size first."""
_ONE = threading.Lock()


TRIES = 100
"""How often a folder is listed anew if something vanishes from it meanwhile."""


class Store(ABC):
    """Holds objects by name; names have parts, as paths do.

    Attributes:
        exclusive: whether of several that create one object at once, exactly one succeeds.
    """

    exclusive = True

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Makes an object; returns False, and changes nothing, if there is one of that name."""

    @abstractmethod
    def get(self, name: str) -> bytes | None:
        """Returns an object, or None if there is none."""

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """Returns the names of the objects and folders directly in a folder, without its own."""

    @abstractmethod
    def remove(self, names: Iterable[str]) -> None:
        """Removes objects, and folders with all that is in them; missing ones are ignored."""


def open_store(
    where: str | Path, options: Mapping[str, Any] | None = None, key: str | Path | None = None
) -> Store:
    """Returns the store at a path or URL.

    Args:
        where: a folder, or any URL that fsspec knows, such as "s3://bucket/run".
        options: for fsspec, such as credentials.
        key: a key file with which all objects are encrypted; see `EncryptedStore`.

    Raises:
        ConfigError: fsspec does not know the URL, or lacks a package for it; or the key file holds
            no key.
    """
    if key is not None:
        return EncryptedStore(open_store(where, options), read_key_file(key))
    text = str(where)
    if "://" not in text or text.startswith(("file://", "local://")):
        if options:
            raise ConfigError(f"{text} is a folder, and takes no options; leave them out")
        return FolderStore(Path(text.removeprefix("file://").removeprefix("local://")))
    return UrlStore(text, options or {})


class EncryptedStore(Store):
    """Another store, whose objects only the holders of a key can read or make.

    Names and sizes of objects stay readable. An object is valid only under its own name, so one
    that was altered, or copied to another name, is refused.

    Args:
        store: holds the encrypted objects.
        key: the key that all workers of the store have.
    """

    def __init__(self, store: Store, key: SharedKey) -> None:
        self._store, self.key, self.exclusive = store, key, store.exclusive

    def __str__(self) -> str:
        return str(self._store)

    def create(self, name: str, data: bytes) -> bool:
        return self._store.create(name, bytes(self.key.encrypt(data, _place(name))))

    def get(self, name: str) -> bytes | None:
        sealed = self._store.get(name)
        if sealed is None:
            return None
        try:
            return bytes(self.key.decrypt(sealed, _place(name)))
        except FrameError as error:
            raise ConfigError(
                f"{self}: the object {name} is refused: {error}. Give all workers the same key="
            ) from error

    def names(self, folder: str) -> list[str]:
        return self._store.names(folder)

    def remove(self, names: Iterable[str]) -> None:
        self._store.remove(names)


def _place(name: str) -> bytes:
    return f"object {name}".encode()


class FolderStore(Store):
    """A folder of this machine, or one that is mounted on all.

    Args:
        path: created when something is written to it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def __str__(self) -> str:
        return str(self.path)

    def create(self, name: str, data: bytes) -> bool:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        part = path.parent / f".{path.name}-{os.urandom(6).hex()}.part"
        try:
            with open(part, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            # A link fails if the name exists, on network disks, too; and it shows a whole file.
            os.link(part, path)
        except FileExistsError:
            return False
        except OSError as error:
            if part.exists() and error.filename2 is not None:
                raise ConfigError(
                    f"{self}: its disk cannot link files ({error.strerror}), so two workers could "
                    "write the same file; use a folder on another disk"
                ) from error
            raise
        finally:
            part.unlink(missing_ok=True)
        sync_folder(path.parent)
        return True

    def get(self, name: str) -> bytes | None:
        path = self.path / name
        for again in (True, False):
            try:
                return path.read_bytes()
            except (FileNotFoundError, NotADirectoryError):
                if again:
                    # NFS may remember for half a minute that there was no such file. To list the
                    # folder makes it look.
                    with suppress(OSError):
                        os.listdir(path.parent)
        return None

    def names(self, folder: str) -> list[str]:
        try:
            return [name for name in os.listdir(self.path / folder) if not name.startswith(".")]
        except FileNotFoundError:
            return []

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            path = self.path / name
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)


class UrlStore(Store):
    """A path in an object store, by fsspec.

    Args:
        url: such as "s3://bucket/run".
        options: for fsspec; never shown.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        import fsspec

        self.url = url.rstrip("/")
        protocol = self.url.partition("://")[0]
        self.exclusive = protocol in EXCLUSIVE
        # By default s3fs lists a folder once, and never notices new objects.
        try:
            self._fs, self._path = fsspec.core.url_to_fs(
                self.url, **{"use_listings_cache": False, **options}
            )
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{self.url} cannot be opened: {error}") from error

    def __str__(self) -> str:
        return self.url

    def create(self, name: str, data: bytes) -> bool:
        path = f"{self._path}/{name}"
        # memory:// belongs to this process, whose threads could come between look and write.
        with _ONE if self.url.startswith("memory://") else nullcontext():
            try:
                self._fs.pipe_file(path, data, mode="create")
            except FileExistsError:
                return False
            except OSError:
                # Some stores raise another error if the object exists.
                if self.get(name) is None:
                    raise
                return False
        return True

    def get(self, name: str) -> bytes | None:
        try:
            return bytes(self._fs.cat_file(f"{self._path}/{name}", start=0, end=UNBOUNDED))
        except FileNotFoundError:
            return None

    def names(self, folder: str) -> list[str]:
        for tries_left in reversed(range(TRIES)):
            self._fs.invalidate_cache()
            try:
                found = self._fs.ls(f"{self._path}/{folder}", detail=False)
            except FileNotFoundError:
                return []
            except KeyError:
                # memory:// fails if another thread removes something meanwhile.
                if not tries_left:
                    raise
            else:
                return [name for path in found if (name := path.rstrip("/").rpartition("/")[2])]
        return []

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            with suppress(FileNotFoundError):
                remove_tree(self._fs, f"{self._path}/{name}")


# fsspec's `rm`, `mv`, `copy` and `cat` read a path with *, ? or [ as a pattern: for them "seed[1]"
# means "seed1". Its calls for a single file, and `find`, take a path literally.


def remove_tree(fs: Any, path: str) -> None:
    """Removes the object or the folder of exactly this path from a file system of fsspec."""
    if not has_magic(path):
        # An object store then removes many objects with one request.
        fs.rm(path, recursive=True)
        return
    for file in fs.find(path):
        with suppress(FileNotFoundError):
            fs.rm_file(file)
    # Only a store that has real folders keeps them once they are empty.
    for folder in sorted(fs.find(path, withdirs=True), reverse=True):
        with suppress(OSError):
            fs.rmdir(folder)


def move_file(fs: Any, source: str, target: str) -> None:
    """Moves the file of exactly this path, in a file system of fsspec."""
    # A file system that cannot copy has an `mv` of its own, which only renames.
    with suppress(NotImplementedError):
        if has_magic(source):
            fs.cp_file(source, target)
            fs.rm_file(source)
            return
    fs.mv(source, target)
