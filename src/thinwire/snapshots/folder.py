"""The snapshot folder: how its files are named, and how a rank reads and writes its own files."""

from __future__ import annotations

import json
import os
import platform
import re
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Protocol

import psutil

from thinwire.base.command import key_of_run
from thinwire.base.files import Content, NoLocks, content_of, lock, open_lock_of_machine
from thinwire.base.platforms import native
from thinwire.base.store import Backend, FolderStore, UrlStore, open_backend
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, SnapshotError
from thinwire.local_steps.runtime.transfer import reader_of

MAGIC = b"twsnap\x00\x01"
LOCK = "lock"


NAME = re.compile(r"snapshot-(\d{12})-rank-(\d+)(?:\.(\d+))?-of-(\d+)(?:x(\d+))?\.tws")


@dataclass(frozen=True, order=True)
class File:
    """Identifies the snapshot file of one rank. The files of all ranks at one step form a set.

    Args:
        step: the number of local steps done when the file was written.
        N: the number of workers at that time.
        rank: the worker that wrote it.
        shards: the number of ranks that held a replica together.
        shard: which of these ranks wrote it.
    """

    step: int
    N: int
    rank: int
    shards: int = 1
    shard: int = 0

    @property
    def name(self) -> str:
        """The file's name in the snapshot folder."""
        if self.shards == 1:
            return f"snapshot-{self.step:012d}-rank-{self.rank}-of-{self.N}.tws"
        who = f"{self.rank}.{self.shard}-of-{self.N}x{self.shards}"
        return f"snapshot-{self.step:012d}-rank-{who}.tws"

    @property
    def set(self) -> tuple[int, int, int]:
        """Step, number of workers and ranks per worker: the same for all files of a set."""
        return self.step, self.N, self.shards

    @staticmethod
    def of(name: str) -> File | None:
        """Returns the file with this name, or None if it is not the name of a snapshot.

        Example:
            >>> File.of(File(50, 4, 3).name)
            File(step=50, N=4, rank=3, shards=1, shard=0)
        """
        match = NAME.fullmatch(name)
        if match is None:
            return None
        step, rank, shard, N, shards = (int(n or 0) for n in match.groups())
        file = File(step, N, rank, shards or 1, shard)
        return file if file.name == name and rank < N and shard < file.shards else None


class RankFiles:
    """Reads, writes and removes the snapshot files of one rank.

    Args:
        where: the folder.
        rank: this worker's rank.
        N: the number of workers.
        keep: how many complete sets to keep.
        shards: the number of ranks per worker.
        shard: this rank's number among them.
    """

    def __init__(
        self, where: str | Path, rank: int, N: int, keep: int, shards: int = 1, shard: int = 0
    ) -> None:
        self.rank, self.N, self.keep = rank, N, keep
        self.shards, self.shard = shards, shard
        self.complete: list[int] = []
        self._inherited: set[File] = set()
        self.folder = folder_of(where)
        self.dead, self.claim, self.free = self.folder.dead, self.folder.claim, self.folder.free

    def __str__(self) -> str:
        return str(self.folder)

    def look(self) -> list[File]:
        """Lists the snapshot files that this rank sees, whichever rank wrote them."""
        self._inherited = set(self._files())
        return sorted(self._inherited)

    @contextmanager
    def open(self, file: File, check: bool = True) -> Iterator[Content]:
        """Yields the content of a file that was found intact earlier.

        Args:
            file: the file to open.
            check: whether to read the whole file again to verify its checksum.

        Raises:
            SnapshotError: the file is no longer intact.
        """
        with self.folder.open(file.name, check) as content:
            if content is None:
                raise SnapshotError(
                    f"{self}: {file.name} was complete before and is not any more; try again"
                )
            yield content

    def write(self, step: int, fill: Callable[[Writer], None]) -> None:
        """Atomically writes this rank's file for `step`."""
        self.folder.write(self.file(step).name, fill)

    def file(self, step: int) -> File:
        """Returns this rank's `File` for `step`."""
        return File(step, self.N, self.rank, self.shards, self.shard)

    def remove_unfinished(self) -> None:
        """Removes the files that this rank had begun to write when it died."""
        for name in self.folder.names():
            file = File.of(name.removesuffix(".part") + ".tws") if name.endswith(".part") else None
            if file is not None and file == self.file(file.step):
                self._remove(name)

    def completed(self, step: int) -> None:
        """Marks the set of this step as complete, and removes all sets but the newest `keep`."""
        self.complete = sorted({*self.complete, step})[-self.keep :]
        if len(self.complete) < self.keep:
            return
        for file in self._files():
            # The rank that wrote a file of an earlier job may be on another machine now, or gone.
            own = file == self.file(file.step) or file in self._inherited
            if own and file.step < self.complete[0]:
                self._remove(file.name)

    def _remove(self, name: str) -> None:
        try:
            self.folder.remove(name)
        except OSError as error:
            log_warning("cannot-write", "%s: could not remove %s: %s", self, name, error)

    def _files(self) -> list[File]:
        return [file for name in self.folder.names() if (file := File.of(name)) is not None]


class Writer(Protocol):
    """A file that `torch.save` can write to."""

    def write(self, data: bytes, /) -> int:
        """Writes the bytes, and returns their number."""
        ...

    def flush(self) -> None:
        """Passes the written bytes on to the operating system."""
        ...


class Folder(ABC):
    """A folder for one job at a time, in which each file is written atomically.

    Args:
        store: holds the files; its folder is made if it is missing. A subclass adds the lock.

    Attributes:
        received: files of other ranks, by name; they are read as if they were in the folder.
    """

    def __init__(self, store: Backend) -> None:
        self.store = store
        self.received: dict[str, IO[bytes]] = {}
        store.make()

    def __str__(self) -> str:
        return str(self.store)

    def names(self) -> list[str]:
        """Returns the names of the files in the folder, including the received ones."""
        return list(dict.fromkeys([*self.store.names(""), *self.received]))

    def write(self, name: str, fill: Callable[[Writer], None]) -> None:
        """Atomically writes a file; `fill` writes its content."""
        self.store.write(name, MAGIC, fill)

    def remove(self, name: str) -> None:
        """Removes the file if it exists."""
        self.store.remove([name])

    @contextmanager
    def open(self, name: str, check: bool = True) -> Iterator[Content | None]:
        """Yields a file's content, or None if a byte of it is missing or altered.

        Args:
            name: the file's name.
            check: whether to read the whole file to verify its checksum.
        """
        if (file := self.received.get(name)) is not None:
            yield content_of(reader_of(file), file.seek(0, os.SEEK_END), MAGIC, check)
            return
        with self.store.reading(name) as (read_at, size):
            yield content_of(read_at, size, MAGIC, check)

    def temporary(self) -> IO[bytes]:
        """Returns an open file without a name, on the folder's disk if it has one."""
        return tempfile.TemporaryFile(dir=getattr(self, "path", None))

    @abstractmethod
    def dead(self) -> str | None:
        """Returns the job that holds the folder if this rank can see that it has died, or None."""

    @abstractmethod
    def claim(self, job: str, dead: set[str]) -> None:
        """Reserves the folder for a job until `free`; each rank of the job calls this.

        Args:
            job: the job's name, which no other job has.
            dead: jobs that some rank knows to have died; they do not hold the folder any more.

        Raises:
            ConfigError: another job holds the folder.
        """

    @abstractmethod
    def free(self) -> None:
        """Releases the folder, so that another job can claim it."""


def folder_of(where: str | Path) -> Folder:
    """Returns the folder at a path of this machine, or at a URL of fsspec."""
    store = open_backend(where)
    if isinstance(store, FolderStore):
        return Local(store)
    if key_of_run() is not None:
        log_warning(
            "security",
            "--key does not encrypt snapshots: whoever may read %s has the model",
            store,
        )
    return Remote(store)


class Local(Folder):
    """A folder of this machine or a mounted one, which the operating system locks."""

    def __init__(self, store: FolderStore) -> None:
        super().__init__(store)
        self.path = store.path
        self._lock: int | None = None

    def dead(self) -> None:
        return None

    def claim(self, job: str, dead: set[str]) -> None:
        try:
            self._lock = self._claimed(
                os.open(self.path / LOCK, os.O_RDWR | os.O_CREAT, 0o600), job
            )
        except NoLocks as error:
            log_warning(
                "other-writer",
                "%s: its disk has no file locks (%s), so a job on another machine could write "
                "its snapshots there, too: make sure that none does",
                self, error.strerror,
            )  # fmt: skip
            # If this machine has no locks either, the same is true of other jobs on it.
            with suppress(OSError):
                self._lock = self._claimed(open_lock_of_machine(self.path), job)

    def _claimed(self, file: int, job: str) -> int:
        """Locks the open file for this job, and returns it.

        Raises:
            ConfigError: another job has locked it.
            NoLocks: its disk has no file locks.
        """
        try:
            # The system releases a lock when its process ends, however it ends.
            if lock(file):
                os.ftruncate(file, 0)
                native.overwrite(file, job.encode())
            # Otherwise a rank of this job, or another job, was first. The first one holds the lock
            # exclusively only while it writes the job's name.
            lock(file, shared=True, wait=True)
            os.lseek(file, 0, os.SEEK_SET)
            if os.read(file, 1024).decode() != job:
                raise ConfigError(_taken(str(self), "it ends"))
        except BaseException:
            os.close(file)
            raise
        return file

    def free(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


class Remote(Folder):
    """A folder at a URL, whose lock is a file with the name of the job."""

    store: UrlStore
    _job: str | None = None

    def write(self, name: str, fill: Callable[[Writer], None]) -> None:
        held = self._holder()
        if held is not None and held["job"] != self._job:
            raise ConfigError(_taken(str(self), "it ends"))
        super().write(name, fill)

    def dead(self) -> str | None:
        held = self._holder()
        if held is None or held["host"] != platform.node() or psutil.pid_exists(held["process"]):
            return None
        return str(held["job"])

    def claim(self, job: str, dead: set[str]) -> None:
        # fsspec cannot create a file exclusively over every protocol. So the lock is read back
        # here, and again before each write: of two jobs that start at once, the later one stays.
        held = self._holder()
        if held is None or held["job"] in dead:
            mine = {"job": job, "host": platform.node(), "process": os.getpid()}
            self.store.put(LOCK, json.dumps(mine).encode())
            held = self._holder()
        if held is None or held["job"] != job:
            raise ConfigError(_taken(str(self), f"it ends; if it has ended, remove {LOCK} there"))
        self._job = job

    def free(self) -> None:
        held = self._holder() if self._job else None
        if held is not None and held["process"] == os.getpid():
            self.remove(LOCK)
        self._job = None

    def _holder(self) -> dict[str, Any] | None:
        try:
            held = json.loads(self.store.get(LOCK) or b"")
        except ValueError:
            return None
        return held if isinstance(held, dict) and {"job", "host", "process"} <= set(held) else None


def _taken(where: str, until: str) -> str:
    return (
        f"another job writes its snapshots to {where}, and the two jobs would resume from each "
        f"other's. Give this one a folder of its own, or wait until {until}"
    )
