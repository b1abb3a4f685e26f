"""Join mode's model checkpoints: chunks with checksums, so that only differing chunks are sent.

    pieces/120.5e0c1d2f/list   the index of a checkpoint before round 120; it is written first
    pieces/120.5e0c1d2f/17     chunk 17, as raw values
    state/120                  the index again, once all chunks are there
    frozen/1c9e…/3             piece 3 of a frozen tensor, whose name determines the folder
    frozen/list                the frozen tensors' names, shapes and checksums, once all are there

A folder is named by its content, so an interrupted upload continues where it stopped, whoever
resumes it. A chunk has its tensor's own dtype if that is lossless, as before the first round. Later
the global model has float32 precision, which replicas need to stay bit-identical.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Any, NamedTuple

import torch
from isal.isal_zlib import adler32, crc32
from torch import Tensor

from thinwire.algorithm.serialization.reader import Floats, as_tensor
from thinwire.algorithm.serialization.statistics import split_statistics
from thinwire.base import host, piecewise
from thinwire.base.flat import unwrapped_name
from thinwire.base.host import Bytes
from thinwire.local_steps.runtime.catch_up import ReceivedState, StateTransfer

MIN_ENTRIES = 1 << 18
MAX_ENTRIES = 1 << 22
CHUNKS = 64
"""The target number of chunks per model, within the limits `MIN_ENTRIES` and `MAX_ENTRIES`."""
FROZEN_ENTRIES = 1 << 22
"""The maximum number of elements in a piece of a frozen tensor."""
ANCHOR = "anchor"
INDEX_PREFIX = b'{"chunks"'
FROZEN_INDEX = "frozen/list"
_NARROW = {"bfloat16": torch.bfloat16, "float16": torch.float16}
Vectors = dict[str, Tensor]
"""The global model under `ANCHOR`, and the outer optimizer's vectors: (d,) float32, on the host."""


class Chunk(NamedTuple):
    """Elements `low` to `high` of one vector, stored as values of `dtype`."""

    vector: str
    low: int
    high: int
    dtype: str
    checksum: str

    @property
    def nbytes(self) -> int:
        """The size in bytes of the chunk's stored object."""
        return (self.high - self.low) * (2 if self.dtype in _NARROW else 4)

    def encode(self, vectors: Vectors) -> Bytes:
        """Returns the bytes of this chunk's range of `vectors`, in the chunk's dtype."""
        values = vectors[self.vector][self.low : self.high]
        return host.bytes_of(values.to(_NARROW.get(self.dtype, torch.float32)))

    def is_in(self, data: Bytes | None) -> bool:
        """Returns whether `data` matches this chunk's size and checksum."""
        return data is not None and len(data) == self.nbytes and _checksum(data) == self.checksum

    def write(self, data: Bytes, vectors: Vectors) -> None:
        """Decodes `data` into this chunk's range of `vectors`."""
        values = as_tensor(data).view(_NARROW.get(self.dtype, torch.float32))
        vectors[self.vector][self.low : self.high] = values


def _checksum(data: Bytes) -> str:
    return f"{crc32(data):08x}{adler32(data):08x}"


def chunks_of(vectors: Vectors, sizes: Sequence[int], dtypes: Sequence[str]) -> tuple[Chunk, ...]:
    """Splits vectors into chunks at tensor boundaries, and computes each chunk's checksum.

    Example:
        >>> model = {ANCHOR: torch.tensor([1.0, 2.0, 0.1])}
        >>> [chunk[1:4] for chunk in chunks_of(model, [2, 1], ["bfloat16", "float16"])]
        [(0, 2, 'bfloat16'), (2, 3, 'float32')]
    """
    chunks = []
    for name in sorted(vectors):
        for low, high, dtype in _cuts(sizes, dtypes):
            values = vectors[name][low:high]
            is_narrow = dtype in _NARROW and torch.equal(values.to(_NARROW[dtype]).float(), values)
            chunk = Chunk(name, low, high, dtype if is_narrow else "float32", "")
            chunks.append(chunk._replace(checksum=_checksum(chunk.encode(vectors))))
    return tuple(chunks)


def _cuts(sizes: Sequence[int], dtypes: Sequence[str]) -> list[tuple[int, int, str]]:
    most = min(MAX_ENTRIES, max(MIN_ENTRIES, sum(sizes) // CHUNKS))
    cuts: list[tuple[int, int, str]] = []
    low = 0
    for size, dtype in zip(sizes, dtypes, strict=True):
        high = low + size
        # Small neighbours share a chunk, since each object costs a round trip.
        if cuts and cuts[-1][2] == dtype and high - cuts[-1][0] <= most // 4:
            cuts[-1] = (cuts[-1][0], high, dtype)
        else:
            cuts += [(at, min(high, at + most), dtype) for at in range(low, high, most)]
        low = high
    return cuts


@dataclass(frozen=True, eq=False)
class CheckpointIndex:
    """Describes a model checkpoint.

    Args:
        run: the run's fingerprint.
        round: the number of rounds that were done.
        after: the `digest` of the last round's manifest; None if there is none.
        chunks: the chunks of all vectors.
        head: the frames with all small data: history, other outer state and running statistics.
    """

    run: int
    round: int
    after: int | None
    chunks: tuple[Chunk, ...]
    head: bytes

    @cached_property
    def folder(self) -> str:
        """The folder that holds the checkpoint's chunks."""
        content = json.dumps([self.run, self.after, self.chunks]).encode()
        return f"pieces/{self.round}.{sha256(content).hexdigest()[:8]}"

    @property
    def nbytes(self) -> int:
        """The total size of the checkpoint's chunks in bytes."""
        return sum(chunk.nbytes for chunk in self.chunks)

    def to_bytes(self) -> bytes:
        """Serializes the index for `read`: a line of JSON, the head, and a CRC-32 of both."""
        fields = {"chunks": self.chunks, "run": self.run, "round": self.round, "after": self.after}
        body = json.dumps(fields, separators=(",", ":")).encode() + b"\n" + self.head
        return body + crc32(body).to_bytes(4, "little")

    @staticmethod
    def read(data: Bytes | None, run: int, round: int) -> CheckpointIndex | None:
        """Returns the index in an object; None if it is damaged, or of another run or round."""
        data = bytes(data or b"")
        body = data[:-4]
        if not body.startswith(INDEX_PREFIX) or crc32(body).to_bytes(4, "little") != data[-4:]:
            return None
        line, _, head = body.partition(b"\n")
        fields = json.loads(line)
        if (fields["run"], fields["round"]) != (run, round):
            return None
        chunks = tuple(Chunk(*chunk) for chunk in fields["chunks"])
        return CheckpointIndex(run, round, fields["after"], chunks, head)

    def fits(self, vectors: Vectors) -> bool:
        """Returns whether the checkpoint's chunks cover exactly these vectors."""
        ends = dict.fromkeys(vectors, 0)
        for chunk in self.chunks:
            if ends.get(chunk.vector) != chunk.low:
                return False
            ends[chunk.vector] = chunk.high
        return all(ends[name] == len(vector) for name, vector in vectors.items())

    def unpack(self, vectors: Vectors, like: StateTransfer) -> tuple[ReceivedState, bytes]:
        """Returns the state whose chunks are in `vectors`, and its frame of running statistics.

        Raises:
            FrameError: the head does not fit `like`.
        """
        frame, statistics = split_statistics(self.head)
        small = {name: value for name, value in like.outer.items() if name not in vectors}
        head = StateTransfer({}, host.empty(0), small, like.buffers).unseal(frame, self.run, 0)
        long = {name: Floats(host.bytes_of(vector)) for name, vector in vectors.items()}
        state = ReceivedState(head.history, long.pop(ANCHOR), {**head.outer, **long}, head.buffers)
        return state, statistics


def long_vectors(anchor: Tensor, outer: Mapping[str, Tensor]) -> Vectors:
    """Returns the vectors that are stored in chunks: the anchor, and outer state of its size."""
    alike = (n for n, t in outer.items() if t.shape == anchor.shape and t.dtype == anchor.dtype)
    return {ANCHOR: anchor, **{name: outer[name] for name in alike}}


@dataclass(frozen=True, eq=False)
class ModelCopy:
    """The global model after some round, copied so that training can continue while it is stored.

    Args:
        run, round, after, head: as in `CheckpointIndex`.
        vectors: the copied model and outer state.
        sizes, dtypes: the size and dtype of each of the model's tensors.
    """

    run: int
    round: int
    after: int | None
    head: bytes
    vectors: Vectors
    sizes: Sequence[int]
    dtypes: Sequence[str]

    @cached_property
    def index(self) -> CheckpointIndex:
        """The copy's checkpoint index; the first access reads the whole model."""
        chunks = chunks_of(self.vectors, self.sizes, self.dtypes)
        return CheckpointIndex(self.run, self.round, self.after, chunks, self.head)


def frozen_pieces(name: str, tensor: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yields the name of each object of a frozen tensor, with a view of its elements."""
    folder = sha256(unwrapped_name(name).encode()).hexdigest()[:16]
    for number, piece in enumerate(piecewise.pieces(tensor, FROZEN_ENTRIES)):
        yield f"frozen/{folder}/{number}", piece


def write_piece(data: Bytes | None, piece: Tensor) -> bool:
    """Writes an object into a piece of a frozen tensor; returns False if its size is wrong."""
    if data is None or len(data) != piece.nbytes:
        return False
    if len(data):
        piece.copy_(as_tensor(data).view(piece.dtype).view(piece.shape))
    return True


def frozen_index(tensors: Mapping[str, Tensor]) -> bytes:
    """Serializes the `FROZEN_INDEX` object; a tied tensor is stored under its first name."""
    entries: dict[int, dict[str, Any]] = {}
    for name, tensor in tensors.items():
        if id(tensor) not in entries:
            dtype = str(tensor.dtype).removeprefix("torch.")
            described = {"shape": tensor.shape, "dtype": dtype, "crc": piecewise.checksum(tensor)}
            entries[id(tensor)] = {"names": [], **described}
        entries[id(tensor)]["names"].append(name)
    return json.dumps(list(entries.values())).encode()
