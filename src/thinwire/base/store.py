"""Files that several machines share, in a shared folder or at an fsspec URL.

A file is either complete or absent. Buckets use `create`, which succeeds for exactly one of several
workers. Snapshots use `write`, which writes in pieces and replaces an existing file.
"""

from __future__ import annotations

import errno
import os
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from glob import has_magic
from pathlib import Path
from typing import Any

from thinwire.base.encryption import PIECE_TAG, START, SharedKey, read_key_file
from thinwire.base.files import (
    NoLinks,
    Sealed,
    durable_file,
    make_folder,
    part_of,
    sync_folder,
    written,
)
from thinwire.base.location import HIDDEN, locate, secrets_in, shown
from thinwire.base.platforms import native
from thinwire.errors import ConfigError, FrameError

EXCLUSIVE = ("s3", "s3a", "gcs", "gs", "abfs", "abfss", "az", "memory")
"""Protocols of object stores: they have no folders, show an object only when it is complete, and
may refuse to create one twice. With any other protocol, fsspec checks first and then writes."""
RANGED = ("s3", "s3a")
"""Protocols whose client reads a range with one request, but asks for the size if given none."""
UNBOUNDED = 1 << 50
"""The end offset with which a whole object is read as a range; see `RANGED`."""
IN_PARTS = ("s3", "s3a")
"""Protocols whose client sizes upload parts by how the file was written, unless told otherwise."""
TRIES = 100
"""How often a folder listing is tried if entries vanish while it runs."""
_ONE = threading.RLock()
_PART = re.compile(r"\.(.+)-[0-9a-f]{12}\.part")
_SECRET = re.compile("secret|pass|token|key|credential|connection_string")
_REFUSALS = (
    "ClientAuthenticationError", "AuthenticationException", "NoCredentialsError", "RefreshError",
    "ParamValidationError", "error_perm",
)  # fmt: skip
"""Errors with which clients refuse a call; by name, since no client needs to be installed."""

Reading = tuple[Callable[[int, int], bytes], int]
"""A function that returns a file's bytes between two offsets, and the file's size."""


class Store(ABC):
    """Holds objects by name; names are separated by slashes, like paths.

    Attributes:
        exclusive: whether exactly one of several concurrent creations of an object succeeds.
        restarts: whether the store is a process that may start after its clients, end, and restart.
        changes: an event that is set when an object appears; None if the store cannot tell.
    """

    exclusive = True
    restarts = False
    changes: threading.Event | None = None

    def connections(self) -> int:
        """Returns how many times the store has connected; 0 if it cannot tell."""
        return 0

    def seconds_unheard(self) -> float:
        """Returns the seconds since a listener's last message; 0 for other stores."""
        return 0.0

    def free_bytes(self) -> int | None:
        """Returns the free bytes on the store's disk; None if it cannot tell."""
        return None

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Makes an object; returns False, and changes nothing, if there is one of that name."""

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        """Like `create`, for an object given in pieces; most clients need them joined."""
        return self.create(name, b"".join(pieces))

    @abstractmethod
    def get(self, name: str) -> bytes | None:
        """Returns an object, or None if there is none."""

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """Lists the objects and subfolders directly in a folder, without the folder's prefix."""

    @abstractmethod
    def remove(self, names: Iterable[str]) -> None:
        """Removes exactly these objects; a name that ends in a slash is a folder, if empty."""

    def probe(self, name: str) -> bool:
        """Tests whether the store is `exclusive` by creating `name` twice; returns the result."""
        self.create(name, b"1")
        self.exclusive = self.exclusive and not self.create(name, b"2")
        return self.exclusive

    def names_at_hand(self, folder: str) -> list[str] | None:
        """Returns `names(folder)` if that is available without waiting; otherwise None."""
        return None

    def mute(self, folder: str, stems: Sequence[str]) -> None:  # noqa: B027
        """Tells a listener not to push the objects with these stems in a folder. It never waits."""

    def bind(self, run: str, but: tuple[str, ...]) -> None:  # noqa: B027
        """Makes encrypted objects valid only in `run`, except names with a prefix in `but`."""

    def close(self) -> None:  # noqa: B027
        """Closes the store's open connections."""

    def renew(self) -> None:  # noqa: B027
        """Makes the next call reconnect, with the credentials that are current then."""

    def explain(self, error: BaseException) -> str:
        """Returns an error of this store as text, without any secret."""
        return f"{type(error).__name__}: {error}"


class Backend(Store):
    """A store that holds bytes unchanged, and so can also write and read files in pieces."""

    @abstractmethod
    def make(self) -> None:
        """Makes the store's own folder, if it is missing."""

    @abstractmethod
    def write(self, name: str, magic: bytes, fill: Callable[[Sealed], None]) -> None:
        """Atomically writes or replaces a file with a checksum; `fill` writes its content."""

    @abstractmethod
    def reading(self, name: str) -> AbstractContextManager[Reading]:
        """Opens a file to read pieces of it."""


def open_backend(
    where: str | Path, options: Mapping[str, Any] | None = None
) -> FolderStore | UrlStore:
    """Returns the backend at a path or URL.

    Args:
        where: a folder, or a URL of fsspec such as "s3://bucket/run".
        options: storage options for fsspec, such as credentials.

    Raises:
        ConfigError: fsspec does not know the URL, lacks a package for it, or cannot connect.
    """
    place = locate(where)
    if isinstance(place, str):
        return UrlStore(place, options or {})
    if options:
        raise ConfigError(f"{place} is a folder, and takes no options; leave them out")
    return FolderStore(place)


def open_store(
    where: str | Path, options: Mapping[str, Any] | None = None, key: str | Path | None = None
) -> Store:
    """Returns `open_backend(where, options)`; with a key file, all its objects are encrypted.

    Raises:
        ConfigError: the store cannot be opened, or the key file holds no key.
    """
    backend = open_backend(where, options)
    return backend if key is None else EncryptedStore(backend, read_key_file(key))


def lasts(error: BaseException) -> bool:
    """Returns whether an error is a permanent refusal by the store, so that a retry will not help.

    Example:
        >>> lasts(PermissionError("Access Denied")), lasts(TimeoutError())
        (True, False)
    """
    return (
        isinstance(error, PermissionError | NotImplementedError | TypeError)
        or getattr(error, "errno", None) in (errno.ENOSYS, errno.EPERM, errno.EROFS)
        or any(
            getattr(error, n, 0) in (401, 403, 405, 501) for n in ("status", "status_code", "code")
        )
        or _status_behind(error) in (405, 501)
        or type(error).__name__ in _REFUSALS
        or str(error).startswith("Forbidden")  # gcsfs raises a plain OSError.
    )


def _status_behind(error: BaseException) -> int | None:
    """Returns the HTTP status of an s3fs error, which has botocore's error as its cause."""
    answer = getattr(error.__cause__, "response", None)
    if not isinstance(answer, Mapping):
        return None
    return int(answer.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _says_it_exists(error: BaseException) -> bool:
    """Returns whether a conditional write failed because the object exists, not by chance.

    Example:
        >>> _says_it_exists(FileExistsError()), _says_it_exists(OSError(errno.EBUSY, "Slow Down"))
        (True, False)
    """
    if isinstance(error, FileExistsError) or type(error).__name__ == "ResourceExistsError":
        return True
    if (status := _status_behind(error)) is not None:
        return status == 412
    return getattr(error, "errno", None) == errno.EINVAL or any(
        getattr(error, name, 0) == 412 for name in ("status", "status_code", "code")
    )


def equal_parts(url: str) -> dict[str, Any]:
    """Returns fsspec's options for uploads in parts of one size: Cloudflare R2 refuses others.

    Example:
        >>> equal_parts("s3://runs/a"), equal_parts("runs/a")
        ({'fixed_upload_size': True}, {})
    """
    return {"fixed_upload_size": True} if url.partition("://")[0] in IN_PARTS else {}


class EncryptedStore(Store):
    """Wraps a store so that only the holders of a key can read or create its objects.

    Names and sizes of objects stay readable. An object is valid only under its own name and, after
    `bind`, in its own run: one that was copied from elsewhere is refused. One that was truncated or
    altered reads as empty, which its reader treats as damaged.

    Args:
        store: holds the encrypted objects.
        key: the key that all workers of the store have.
    """

    def __init__(self, store: Store, key: SharedKey) -> None:
        self._store, self.key, self.exclusive = store, key, store.exclusive
        self.restarts, self.changes = store.restarts, store.changes
        self._run = ""
        self._unbound: tuple[str, ...] = ()

    def __str__(self) -> str:
        return str(self._store)

    def create(self, name: str, data: bytes) -> bool:
        return self._store.create(name, bytes(self.key.encrypt(data, self._place(name))))

    def get(self, name: str) -> bytes | None:
        sealed = self._store.get(name)
        if sealed is None:
            return None
        if len(sealed) < START + PIECE_TAG:
            return b""
        try:
            self.key.checked(sealed, self._place(name))
        except FrameError as error:
            why = f"{error}. Give all workers the same key=, and copy no objects between runs"
            if sealed.startswith(b'{"'):
                why = "it is not encrypted. Leave out key=, or start a new run in another folder"
            raise ConfigError(f"{self}: the object {name} is refused: {why}") from error
        try:
            return bytes(self.key.decrypt(sealed, self._place(name)))
        except FrameError:
            return b""

    def names(self, folder: str) -> list[str]:
        return self._store.names(folder)

    def names_at_hand(self, folder: str) -> list[str] | None:
        return self._store.names_at_hand(folder)

    def remove(self, names: Iterable[str]) -> None:
        self._store.remove(names)

    def probe(self, name: str) -> bool:
        self.exclusive = self._store.probe(name)
        return self.exclusive

    def bind(self, run: str, but: tuple[str, ...]) -> None:
        self._run, self._unbound = run, but

    def mute(self, folder: str, stems: Sequence[str]) -> None:
        self._store.mute(folder, stems)

    def renew(self) -> None:
        self._store.renew()

    def explain(self, error: BaseException) -> str:
        return self._store.explain(error)

    def connections(self) -> int:
        return self._store.connections()

    def seconds_unheard(self) -> float:
        return self._store.seconds_unheard()

    def free_bytes(self) -> int | None:
        return self._store.free_bytes()

    def close(self) -> None:
        self._store.close()

    def _place(self, name: str) -> bytes:
        bound = self._run and not name.startswith(self._unbound)
        return (f"run {self._run} object {name}" if bound else f"object {name}").encode()


class FolderStore(Backend):
    """A store in a local folder, or in one that all machines have mounted.

    Args:
        path: the folder. It is created only at the first write: if it vanishes, its disk is gone.
        is_durable: False if `create` need not wait for the disk, since readers verify each object.
    """

    def __init__(self, path: Path, is_durable: bool = True) -> None:
        self.path = path
        self._is_durable = is_durable
        self._made = False

    def __str__(self) -> str:
        return str(self.path)

    def make(self) -> None:
        if not self._made:
            make_folder(self.path)
        self._made = True

    def create(self, name: str, data: bytes) -> bool:
        return self.create_of(name, (data,))

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        self.make()
        for folder in list(Path(name).parents)[-2::-1]:
            with suppress(FileExistsError):
                (self.path / folder).mkdir()
                if self._is_durable:
                    sync_folder(self.path / folder.parent)
        try:
            with durable_file(self.path / name, replaces=False, syncs=self._is_durable) as file:
                file.writelines(pieces)
        except FileExistsError:
            return False
        except NoLinks as error:
            raise ConfigError(
                f"{self}: its disk cannot link files ({error.strerror}), so two workers could "
                "write the same file; use a folder on another disk"
            ) from error
        return True

    def get(self, name: str) -> bytes | None:
        path = self.path / name
        for again in (True, False):
            try:
                with native.open_to_read(path) as file:
                    return file.read()
            except (FileNotFoundError, NotADirectoryError):
                if again:
                    # NFS may cache the file's absence for half a minute. Opening the folder makes
                    # it check again; a full listing would have one name for each round so far.
                    with suppress(OSError), os.scandir(path.parent) as entries:
                        next(entries, None)
        return None

    def names(self, folder: str) -> list[str]:
        try:
            return [name for name in os.listdir(self.path / folder) if not name.startswith(".")]
        except FileNotFoundError:
            return []

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            path, is_folder = self.path / name, name.endswith("/")
            # A writer that was killed may have left a temporary file.
            for part in (path if is_folder else path.parent).glob(".*.part"):
                if (of := _PART.fullmatch(part.name)) and (is_folder or of[1] == path.name):
                    native.remove(part)
            if is_folder:
                with suppress(OSError):
                    path.rmdir()
            else:
                native.remove(path)

    def write(self, name: str, magic: bytes, fill: Callable[[Sealed], None]) -> None:
        with written(self.path / name, magic) as file:
            fill(file)

    @contextmanager
    def reading(self, name: str) -> Iterator[Reading]:
        with native.open_to_read(self.path / name) as file:

            def read_at(low: int, high: int) -> bytes:
                file.seek(low)
                return file.read(high - low)

            yield read_at, os.fstat(file.fileno()).st_size


class UrlStore(Backend):
    """A store in an object store or on another host, accessed through fsspec.

    fsspec's `rm`, `mv`, `copy` and `cat` read a path with *, ? or [ as a pattern: for them
    "seed[1]" means "seed1". So this class uses the calls for a single file.

    Args:
        url: an fsspec URL, such as "s3://bucket/run".
        options: storage options for fsspec; never shown.

    Raises:
        ConfigError: fsspec does not know the URL, lacks a package for it, or cannot connect.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._protocol = url.partition("://")[0]
        self.exclusive = self._holds_objects = self._protocol in EXCLUSIVE
        if "::" not in url and isinstance(options.get(self._protocol), Mapping):
            # The options were given for a URL with a cache in front.
            options = options[self._protocol]
        # A client that others share would keep its old credentials. And s3fs lists a folder once,
        # by default, and never notices new objects.
        fresh = {"use_listings_cache": False} if self._holds_objects else {}
        self._given = url, {"skip_instance_cache": True, **fresh, **equal_parts(url), **options}
        given = [v for k, v in options.items() if _SECRET.search(k) and isinstance(v, str)]
        self._secrets = [*secrets_in(url), *(secret for secret in given if len(secret) > 3)]
        # memory:// belongs to this process, whose threads could race between check and write.
        self._one_call = _ONE if self._protocol == "memory" else threading.RLock()
        self._fs: Any = None
        self._has_conditions = False
        try:
            self._connect()
        except Exception as error:
            raise ConfigError(f"{self} cannot be opened: {self.explain(error)}") from None

    def __str__(self) -> str:
        return shown(self._given[0])

    def _connect(self) -> Any:
        import fsspec

        with self._one_call:
            if self._fs is None:
                self._fs, self._path = fsspec.core.url_to_fs(self._given[0], **self._given[1])
            return self._fs

    @contextmanager
    def _client(self) -> Iterator[Any]:
        """Yields the fsspec file system, with its listings cache cleared."""
        fs = self._connect()
        # FTP and SFTP have one connection, which carries one call at a time.
        with nullcontext() if fs.async_impl else self._one_call:
            fs.invalidate_cache()
            yield fs

    def _at(self, name: str) -> str:
        return f"{self._path}/{name}".rstrip("/")

    def renew(self) -> None:
        self._fs = None

    def explain(self, error: BaseException) -> str:
        text = super().explain(error)
        for secret in self._secrets:
            text = text.replace(secret, HIDDEN)
        return text

    def make(self) -> None:
        with self._client() as fs:
            fs.makedirs(self._path, exist_ok=True)

    def probe(self, name: str) -> bool:
        if not self.exclusive:
            return super().probe(name)
        created = False
        try:
            self.create(name, b"1")
            created = True
            # Not `create`, for which any error means "it exists" once the object is there.
            with self._client() as fs:
                fs.pipe_file(self._at(name), b"2", mode="create")
        except Exception as error:
            if created and _says_it_exists(error):
                self._has_conditions = True
                return True
            if not lasts(error):
                raise
            # If a plain write succeeds, the store or its client lacks conditional writes.
            self.put(name, b"1")
        self.exclusive = False
        return False

    def create(self, name: str, data: bytes) -> bool:
        with self._client() as fs:
            if not self.exclusive:
                if fs.exists(self._at(name)):
                    return False
                self.put(name, data)
                return True
            try:
                fs.pipe_file(self._at(name), data, mode="create")
            except FileExistsError:
                return False
            except Exception as error:
                if _status_behind(error) == 501 and not self._has_conditions:
                    # Only clients that make decisions have called `probe` first.
                    self.exclusive = False
                    return self.create(name, data)
                # Some stores raise another error if the object exists.
                if lasts(error) or not fs.exists(self._at(name)):
                    raise
                return False
        return True

    def put(self, name: str, data: bytes) -> None:
        """Atomically writes an object, replacing any existing one of that name."""
        with self._client() as fs:
            if self._holds_objects:
                fs.pipe_file(self._at(name), data)
                return
            folder = self._at(name.rpartition("/")[0])
            try:
                fs.makedirs(folder, exist_ok=True)
            except Exception:
                # Another worker has made a part of it meanwhile.
                fs.invalidate_cache()
                fs.makedirs(folder, exist_ok=True)
            with self._renamed(fs, part_of(name), name) as file:
                file.write(data)

    def write(self, name: str, magic: bytes, fill: Callable[[Sealed], None]) -> None:
        part = Path(name).with_suffix(".part").name
        with self._client() as fs, self._renamed(fs, part, name) as file:
            sealed = Sealed(file, magic)
            fill(sealed)
            sealed.end()

    @contextmanager
    def _renamed(self, fs: Any, part: str, name: str) -> Iterator[Any]:
        """Yields the temporary file `part` for writing, and renames it to `name` afterwards."""
        source, target = self._at(part), self._at(name)
        try:
            with fs.open(source, "wb") as file:
                yield file
            # A file system that cannot copy has an `mv` of its own, which only renames.
            with suppress(NotImplementedError):
                if has_magic(source):
                    fs.cp_file(source, target)
                    fs.rm_file(source)
                    return
            fs.mv(source, target)
        except BaseException:
            with suppress(Exception):
                fs.rm_file(source)
            raise

    def get(self, name: str) -> bytes | None:
        with self._client() as fs, suppress(FileNotFoundError):
            if self._protocol in RANGED:
                try:
                    return bytes(fs.cat_file(self._at(name), start=0, end=UNBOUNDED))
                except OSError as error:
                    # An empty object has no range.
                    if error.errno != errno.EINVAL:
                        raise
            return bytes(fs.cat_file(self._at(name)))
        return None

    @contextmanager
    def reading(self, name: str) -> Iterator[Reading]:
        def read_at(low: int, high: int) -> bytes:
            with self._client() as fs:
                return bytes(fs.cat_file(self._at(name), start=low, end=high))

        with self._client() as fs:
            size = fs.size(self._at(name))
        yield read_at, size

    def names(self, folder: str) -> list[str]:
        for tries_left in reversed(range(TRIES)):
            with self._client() as fs:
                try:
                    found = fs.ls(self._at(folder), detail=False)
                except KeyError:
                    # memory:// fails if another thread removes something meanwhile.
                    if tries_left:
                        continue
                    raise
                except FileNotFoundError:
                    break
            names = (path.rstrip("/").rpartition("/")[2] for path in found)
            return [name for name in names if name and not name.startswith(".")]
        return []

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            with self._client() as fs:
                if not name.endswith("/"):
                    if self._holds_objects or fs.exists(self._at(name)):
                        with suppress(FileNotFoundError):
                            fs.rm_file(self._at(name))
                elif not self._holds_objects:
                    # It fails if the folder is not empty, and each protocol has its own error.
                    with suppress(Exception):
                        fs.rmdir(self._at(name))
