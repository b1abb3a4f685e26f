"""A hub's write-ahead journal, which stores records before they are acknowledged, and snapshots.

    journal-<n>.twj         8 bytes of magic, then records: length, CRC-32, content
    journal-<n>.<at>.torn   the tail from byte <at> that recovery has cut off
    snapshot-<n>.tws        the state before the first record of journal-<n>

Each batch of records follows a *mark*, a record that contains its own byte offset. A mark is only
written once everything before it is on disk. So a crash can corrupt only the data after the last
mark, which was never acknowledged, and recovery truncates it. Any other corruption is disk damage.
"""

from __future__ import annotations

import json
import logging
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from isal.isal_zlib import crc32, crc32_combine

from thinwire.base.files import (
    PRIVATE,
    NoLocks,
    lock,
    make_folder,
    open_lock_of_machine,
    whole,
    write_durably,
    written,
)
from thinwire.base.platforms import linux, native
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError

LOG = logging.getLogger("thinwire.hub")
MAGIC = b"twhub\x00\x00\x01"
HEAD = struct.Struct("<II")
PAGE = 1 << 12
STRIDE, STRIDES = 1 << 20, 512
"""The minimum bytes per write of a snapshot, and the maximum number of such writes. A record that
arrives during a snapshot waits for one of these writes."""
MARK = b"\x00twmark\x00"
"""The first bytes of a mark; other records begin with their kind, which is not 0."""
COPY = "Restore the folder from a copy"
OR_ANEW = f"{COPY}, or start a new run in another one"


class Record(NamedTuple):
    """One serialized event in the journal.

    Args:
        check: CRC-32 of the content.
        parts: the content, in pieces.
    """

    check: int
    parts: tuple[bytes, ...]

    @staticmethod
    def of(content: bytes) -> Record:
        """Returns the record of this content."""
        return Record(crc32(content), (content,))

    @property
    def content(self) -> bytes:
        """The record's bytes without length and checksum, as a restart reads them back."""
        return b"".join(self.parts)

    def framed(self) -> tuple[bytes, ...]:
        """Returns the record's parts, preceded by a header with its length and CRC-32."""
        return HEAD.pack(sum(len(part) for part in self.parts), self.check), *self.parts


class Journal:
    """Manages the journal files and snapshots in one hub's state folder.

    Args:
        folder: the state folder, which is created if it is missing.

    Attributes:
        generation: the number of the file being appended to; after `recover` the newest, or -1.
        size: the size of that file in bytes.
        snapshot_bytes: the size of the newest snapshot that was read or written.

    Raises:
        ConfigError: another hub uses the folder, or it cannot be written.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        native.require_posix("a hub's server", "start it on another machine, or in WSL")
        try:
            make_folder(folder, 0o700)
            self._lock = (folder / "lock").open("w")
        except OSError as error:
            raise ConfigError(
                f"the hub cannot keep its state in {folder}: {error.strerror}. Give a folder that "
                "it can write to"
            ) from error
        try:
            free = lock(self._lock.fileno())
        except NoLocks as error:
            free = self._lock_here(error)
        if not free:
            self._lock.close()
            raise ConfigError(f"another running hub uses the state in {folder}")
        self.size = self.snapshot_bytes = 0
        self.generation = -1
        self._file: int | None = None

    def _lock_here(self, error: NoLocks) -> bool:
        """Locks the folder on this machine alone; returns whether no other hub here uses it."""
        log_warning(
            "other-writer",
            "the disk of %s has no file locks (%s), so a hub on another machine could open this "
            "state, too, and damage it: make sure that none does",
            self.folder, error.strerror, log=LOG,
        )  # fmt: skip
        # If this lock fails too, the warning also applies to other hubs on this machine.
        with suppress(OSError):
            here = os.fdopen(open_lock_of_machine(self.folder), "w")
            self._lock.close()
            self._lock = here
            return lock(here.fileno())
        return True

    def recover(self) -> tuple[bytes | None, Iterator[bytes]]:
        """Returns the last complete snapshot, and every record since, in order.

        Read all records before appending anything, since an incomplete tail from a crash is only
        truncated at the end of the iteration.

        Raises:
            ConfigError: a file is missing or damaged, which no crash explains.
        """
        for part in self.folder.glob("*.part"):
            part.unlink()
        snapshots = [number_of(file) for file in self.folder.glob("snapshot-*.tws")]
        journals = [number_of(file) for file in self.folder.glob("journal-*.twj")]
        self.generation = max((*snapshots, *journals), default=-1)
        for number in sorted(snapshots, reverse=True):
            content = whole(self._snapshot(number).read_bytes(), MAGIC)
            if content is not None:
                self.snapshot_bytes = len(content)
                files = [self._journal(n) for n in range(number, self.generation + 1)]
                for file in files:
                    if not file.exists():
                        raise ConfigError(
                            f"{file} is missing, and with it the updates that it held. {COPY}"
                        )
                return bytes(content), self._records(files)
        if snapshots:
            raise ConfigError(
                f"no snapshot in {self.folder} is intact: the disk has altered them. {OR_ANEW}"
            )
        for number in journals:
            # A run's first snapshot is written before its first record.
            if not MAGIC.startswith(self._journal(number).read_bytes()):
                raise ConfigError(
                    f"{self._journal(number)} holds updates, but the snapshot before them is "
                    f"missing. {OR_ANEW}"
                )
        return None, iter(())

    def begin(self, generation: int) -> None:
        """Appends to that generation's file from now on; creates it if it is missing."""
        self.close_file()
        path = self._journal(generation)
        fresh = not path.exists() or path.stat().st_size < len(MAGIC)
        if fresh:
            # Neither a full disk nor a crash may leave an empty file.
            write_durably(path, MAGIC, PRIVATE)
        # With O_DSYNC a write returns once the data is on disk, which saves a separate sync call.
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_DSYNC)
        self.generation, self.size = generation, os.fstat(self._file).st_size

    def append(self, records: Sequence[Record]) -> None:
        """Writes the records, and returns once they are on disk."""
        assert self._file is not None
        if not records:
            return
        marked = (Record.of(mark(self.size)), *records)
        data = memoryview(b"".join(part for record in marked for part in record.framed()))
        start, self.size = self.size, self.size + len(data)
        while data:
            data = data[os.write(self._file, data) :]
        self._forget(start // PAGE * PAGE, self.size // PAGE * PAGE)

    def snapshot(self, generation: int, parts: Sequence[bytes | memoryview]) -> None:
        """Atomically writes a snapshot of the state before that generation's first record."""
        size = sum(map(len, parts))
        stride, waiting = max(STRIDE, size // STRIDES), 0
        with written(self._snapshot(generation), MAGIC) as file:
            for part in parts:
                for at in range(0, len(part), stride):
                    waiting += file.write(part[at : at + stride])
                    if waiting >= stride:
                        file.settle()
                        waiting = 0
        self.snapshot_bytes = size
        for old in (*self.folder.glob("journal-*.twj"), *self.folder.glob("snapshot-*.tws")):
            if number_of(old) < generation:
                old.unlink()

    def close_file(self) -> None:
        """Closes the file that is appended to."""
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def close(self) -> None:
        """Closes everything; another hub may then use the folder."""
        self.close_file()
        self._lock.close()

    def _forget(self, start: int, end: int) -> None:
        """Drops a written byte range of the journal from the page cache."""
        # Only a restart reads these bytes. The next write reuses their memory; fresh memory would
        # cost more than the rest of the write.
        if end > start:
            assert self._file is not None
            linux.drop_from_page_cache(self._file, start, end - start)

    def _records(self, files: list[Path]) -> Iterator[bytes]:
        for file in files:
            data, last = file.read_bytes(), file == files[-1]
            if len(data) < len(MAGIC) and last and file != files[0]:
                return  # A crash during `begin`. The first file was complete before its snapshot.
            if data[: len(MAGIC)] != MAGIC:
                raise altered(file, 0)
            view, end = memoryview(data), len(MAGIC)
            while (record := record_at(view, end)) is not None:
                end += HEAD.size + len(record)
                if record[: len(MARK)] != MARK:
                    yield bytes(record)
            if end < len(data):
                if not last or is_marked_behind(data, end):
                    raise altered(file, end)
                self._cut(file, data, end)

    def _cut(self, file: Path, data: bytes, end: int) -> None:
        torn = file.with_suffix(f".{end}.torn")
        write_durably(torn, data[end:], PRIVATE)
        with file.open("r+b") as whole_part:
            whole_part.truncate(end)
            os.fsync(whole_part.fileno())
        log_warning(
            "damaged-file",
            "%s: a crash left its last %d bytes unfinished; no worker had a reply to them, so "
            "nothing is lost. They are in %s now", file, len(data) - end, torn.name, log=LOG,
        )  # fmt: skip

    def _snapshot(self, number: int) -> Path:
        return self.folder / f"snapshot-{number:016d}.tws"

    def _journal(self, number: int) -> Path:
        return self.folder / f"journal-{number:016d}.twj"


def record_at(data: memoryview, at: int) -> memoryview | None:
    """Returns the record at byte offset `at`, or None if there is no complete record."""
    if at + HEAD.size > len(data):
        return None
    length, check = HEAD.unpack_from(data, at)
    record = data[at + HEAD.size : at + HEAD.size + length]
    # A file that was extended but not written reads as zeros, whose checksum is right.
    if not length or len(record) < length or crc32(record) != check:
        return None
    # A mark that contains a different offset was moved here.
    if record[: len(MARK)] == MARK and record != mark(at):
        return None
    return record


def mark(at: int) -> bytes:
    """Returns the content of the mark for byte offset `at`."""
    return MARK + at.to_bytes(8, "little")


def is_marked_behind(data: bytes, at: int) -> bool:
    """Whether a mark follows offset `at`, which proves that the bytes before it were on disk."""
    found = data.find(MARK, at + HEAD.size)
    while found >= 0:
        if record_at(memoryview(data), found - HEAD.size) is not None:
            return True
        found = data.find(MARK, found + 1)
    return False


def altered(file: Path, at: int) -> ConfigError:
    """Returns the error of a journal with damage that no crash explains."""
    return ConfigError(
        f"{file} is damaged at byte {at}: it was written completely, and the disk has altered it "
        f"since. {COPY}"
    )


def gap(what: str) -> ConfigError:
    """Returns the error of a journal that lacks a record."""
    return ConfigError(
        f"updates are missing in the journal: {what}. The disk has lost them. {COPY}"
    )


def number_of(file: Path) -> int:
    """Returns the generation in a file's name."""
    return int(file.stem.partition("-")[2])


JOIN, UPDATE, LEAVE, LAYOUT, STATISTICS = 1, 2, 3, 4, 5
_JOIN = struct.Struct("<BHd")
_UPDATE = struct.Struct("<BHQQd")
_LEAVE = struct.Struct("<BH")
_STATISTICS = struct.Struct("<Bd")


@dataclass(frozen=True)
class Joined:
    """The journal event for a worker that joined.

    Args:
        number: the worker's number.
        weight: the worker's weight.
        name: the worker's name.
    """

    number: int
    weight: float
    name: str

    def record(self) -> Record:
        """Serializes this event as a journal record."""
        return Record.of(_JOIN.pack(JOIN, self.number, self.weight) + self.name.encode())


@dataclass(frozen=True)
class Left:
    """The journal event for a worker that left.

    Args:
        number: the worker's number.
    """

    number: int

    def record(self) -> Record:
        """Serializes this event as a journal record."""
        return Record.of(_LEAVE.pack(LEAVE, self.number))


@dataclass(slots=True)
class Updated:
    """The journal event for an update that was applied, or refused as too stale.

    Args:
        number: the worker's number.
        sequence: the update's sequence number.
        staleness: the update's staleness when it arrived.
        divisor: the number by which the update was divided; infinite if it was refused.
        frame: the update's frame, as received.
        check: CRC-32 of the frame.
    """

    number: int
    sequence: int
    staleness: int
    divisor: float
    frame: bytes
    check: int

    def record(self) -> Record:
        """Serializes this event as a journal record."""
        given = self.number, self.sequence, self.staleness, self.divisor
        head = _UPDATE.pack(UPDATE, *given)
        check = crc32_combine(crc32(head), self.check, len(self.frame))
        return Record(check, (head, self.frame))


@dataclass(frozen=True)
class LaidOut:
    """The journal event for the first worker that joined with running statistics.

    Args:
        layout: the layout of that worker's statistics.
    """

    layout: Any

    def record(self) -> Record:
        """Serializes this event as a journal record."""
        return Record.of(bytes([LAYOUT]) + json.dumps(self.layout).encode())


@dataclass(frozen=True)
class Averaged:
    """The journal event for averaging in the running statistics that came with an update.

    Args:
        most: the upper limit on the divisor of the running mean; see `HubStatistics.add`.
        body: the body of the statistics frame.
    """

    most: float
    body: bytes

    def record(self) -> Record:
        """Serializes this event as a journal record."""
        return Record.of(_STATISTICS.pack(STATISTICS, self.most) + self.body)


def read(record: bytes) -> Joined | Left | Updated | LaidOut | Averaged:
    """Returns the event in a record of the journal."""
    if record[0] == LAYOUT:
        return LaidOut(json.loads(record[1:]))
    if record[0] == STATISTICS:
        return Averaged(_STATISTICS.unpack_from(record)[1], record[_STATISTICS.size :])
    if record[0] == JOIN:
        _, number, weight = _JOIN.unpack_from(record)
        return Joined(number, weight, record[_JOIN.size :].decode())
    if record[0] == LEAVE:
        return Left(_LEAVE.unpack_from(record)[1])
    _, number, sequence, staleness, divisor = _UPDATE.unpack_from(record)
    frame = record[_UPDATE.size :]
    return Updated(number, sequence, staleness, divisor, frame, crc32(frame))
