"""Holds a received state in a temporary file, so that a machine needs no memory for a second copy.

A state cannot be written straight into the model. If its sender died halfway, the machine would be
left with neither model. And a script that is behind needs the state again after its idle steps.

    8 bytes   the length of the outline, little-endian       one *record*; a spool may have several
    outline   the entries without their tensors' elements; see base/tensor_file.py
    then      each tensor's raw elements; they and the next record begin at multiples of 64 bytes

The file has no name, and ends with the last tensor that maps it. It is never read by another
process, so this is no stored format.
"""

from __future__ import annotations

import math
import mmap
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import IO, Any
from weakref import WeakSet

import torch
from torch import Tensor

from thinwire.base import host, tensor_file
from thinwire.base.host import Bytes

MAX_IN_MEMORY = 1 << 24
"""A spool moves to a file once it has more bytes than this."""
MIN_MAPPED = 1 << 16
"""A tensor with fewer bytes is copied out of the spool, since a program may keep it for long."""
_ALIGNMENT = 64
_MAPS: WeakSet[mmap.mmap] = WeakSet()


def record_of(entries: Mapping[str, Any]) -> Iterator[Bytes]:
    """Yields the bytes of a record, at most a few megabytes at a time. `entries` must be plain."""
    outline, tensors = tensor_file.describe(entries)
    head = len(outline).to_bytes(8, "little") + outline
    yield head + bytes(-len(head) % _ALIGNMENT)
    for tensor in tensors:
        yield from tensor_file.raw_pieces(tensor)
        yield bytes(-tensor.nbytes % _ALIGNMENT)


class Spool:
    """Collects records with `write`, for one call of `entries`. On a full disk, it uses memory."""

    def __init__(self) -> None:
        self._memory = bytearray()
        self._file: IO[bytes] | None = None
        self._bytes_in_file = 0
        self._has_room = True

    def write(self, data: Bytes) -> None:
        """Appends some bytes of a record."""
        self._memory += data
        if self._has_room and len(self._memory) > MAX_IN_MEMORY:
            self._flush()

    def entries(self) -> dict[str, Any]:
        """Returns the entries of all records. Their large tensors are views of the spool."""
        if self._file is not None:
            self._flush()
        data: mmap.mmap | bytearray = self._memory
        if self._file is not None:
            data = mmap.mmap(self._file.fileno(), self._bytes_in_file)
            _MAPS.add(data)
            self.close()
        entries: dict[str, Any] = {}
        reader = _Reader(data)
        while reader.position < len(data):
            entries |= reader.record()
        return entries

    def close(self) -> None:
        """Gives up the file, unless tensors map it."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _flush(self) -> None:
        try:
            self._file = self._file or tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
            while self._memory:
                written = self._file.write(self._memory)
                self._bytes_in_file += written
                del self._memory[:written]
        except OSError:
            self._has_room = False
            if self._file is not None:
                self._file.seek(0)
                self._memory[:0] = self._file.read()
                self.close()


class _Reader:
    """Reads the records of a spool, one after another."""

    def __init__(self, data: mmap.mmap | bytearray) -> None:
        self.position = 0
        self._data = data

    def record(self) -> dict[str, Any]:
        length = int.from_bytes(self._data[self.position : self.position + 8], "little")
        start = self._advance(8 + length)
        outline = bytes(self._data[start + 8 : start + 8 + length])
        entries: dict[str, Any] = tensor_file.assemble(outline, self._tensor)
        return entries

    def _tensor(self, dtype: torch.dtype, shape: list[int], axes: list[int]) -> Tensor:
        count = math.prod(shape)
        if not count:
            return torch.empty(shape, dtype=dtype, device=host.CPU)
        start = self._advance(count * dtype.itemsize)
        flat = torch.frombuffer(self._data, dtype=dtype, count=count, offset=start)
        strides = torch.empty_permuted(shape, axes, device="meta").stride()
        if flat.nbytes < MIN_MAPPED:
            flat = flat.clone()
            release_pages()  # The system maps up to megabytes around each byte that is read.
        return flat.as_strided(shape, strides)

    def _advance(self, size: int) -> int:
        """Returns the current position, and moves past `size` bytes and their padding."""
        start = self.position
        self.position += size + -size % _ALIGNMENT
        return start


def release_pages() -> None:
    """Takes the pages that have been read from spools out of this process. They stay readable."""
    for mapping in list(_MAPS):
        with suppress(AttributeError):  # Windows has no such call.
            mapping.madvise(mmap.MADV_DONTNEED)  # type: ignore[attr-defined, unused-ignore]


def copy_out(value: Any) -> Any:
    """Returns a deep copy of an entry, without keeping the spool's pages in memory beside it."""
    copy = deepcopy(value)
    release_pages()
    return copy
