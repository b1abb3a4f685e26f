"""An update in parts: each rank of a sharded worker has compressed its own shard of every tensor.

The frame says which elements each part covers, so a worker that is sharded differently can read it,
too. FORMAT.md defines its bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import prod

import numpy as np
from numpy.typing import NDArray

from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.frame import Address, Kind, seal, unseal
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.errors import FrameError

Box = tuple[tuple[int, int], ...]
"""A rectangular part of a tensor: its start and end along each axis. A scalar has one axis."""
_DIGITS = 7
"""The maximum number of bytes in a LEB128 number, with seven bits in each."""


@dataclass(frozen=True, eq=False)
class Sharding:
    """Says which elements of each tensor each rank of a worker compresses.

    Args:
        whole: the model's tensors.
        boxes: for each rank, its box of each tensor.
        text: the boxes as a frame carries them; empty for a worker of one rank.

    Example:
        >>> whole = Spans(("weight",), ((5, 2),))
        >>> Sharding.of(whole, [[((0, 3), (0, 2))], [((3, 5), (0, 2))]]).spans(1).shapes
        ((2, 2),)
    """

    whole: Spans
    boxes: tuple[tuple[Box, ...], ...]
    text: bytes = b""

    def __len__(self) -> int:
        return len(self.boxes)

    @staticmethod
    def of(whole: Spans, boxes: Sequence[Sequence[Box]]) -> Sharding:
        """Returns the sharding in which each rank has these boxes.

        Raises:
            FrameError: the boxes do not cover each element exactly once.
        """
        if len(boxes) == 1:
            return Sharding.undivided(whole)
        # Most tensors are split like some other tensor, so each distinct split is stored once.
        numbers: dict[tuple[Box, ...], int] = {}
        picks = [numbers.setdefault(cut, len(numbers)) for cut in zip(*boxes, strict=True)]
        cuts = ([len(cut[0]), *(n for box in cut for ends in box for n in ends)] for cut in numbers)
        return _parsed(
            b"".join(map(_encode_numbers, ([len(boxes), len(numbers)], *cuts, picks))), whole
        )

    @staticmethod
    @lru_cache(maxsize=16)
    def undivided(whole: Spans) -> Sharding:
        """Returns the sharding of a worker of one rank."""
        return Sharding(whole, (tuple(tuple((0, n) for n in s or (1,)) for s in whole.shapes),))

    def spans(self, part: int) -> Spans:
        """Returns the names and shapes of one rank's shards, as its compressor sees them."""
        return self.whole if len(self) == 1 else _spans(self, part)

    def needed_by(self, receiver: Sharding, rank: int) -> tuple[int, ...]:
        """Returns the parts that overlap the shard of `rank` in the receiver's sharding."""
        return _needed(self, receiver, rank)


def shape_of(box: Box) -> tuple[int, ...]:
    """Returns the number of a box's elements along each axis."""
    return tuple(high - low for low, high in box)


def overlap(one: Box, other: Box) -> Box | None:
    """Returns the intersection of two boxes; None if it is empty.

    Example:
        >>> overlap(((0, 3), (0, 2)), ((2, 5), (0, 2))), overlap(((0, 2),), ((2, 5),))
        (((2, 3), (0, 2)), None)
    """
    intersection = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(one, other, strict=True))
    return intersection if all(low < high for low, high in intersection) else None


@lru_cache(maxsize=256)
def _spans(sharding: Sharding, part: int) -> Spans:
    whole, shapes, shares = sharding.whole, tuple(map(shape_of, sharding.boxes[part])), []
    for t, size in enumerate(whole.sizes):
        before = sum(prod(shape_of(boxes[t])) for boxes in sharding.boxes[:part])
        shares.append((before, before + prod(shapes[t]), size))
    return Spans(whole.names, shapes, tuple(shares))


@lru_cache(maxsize=1024)
def _needed(sender: Sharding, receiver: Sharding, rank: int) -> tuple[int, ...]:
    rank_boxes = receiver.boxes[rank]
    return tuple(n for n, boxes in enumerate(sender.boxes) if any(map(overlap, boxes, rank_boxes)))


@lru_cache(maxsize=64)
def _parsed(text: bytes, whole: Spans) -> Sharding:
    """Returns the sharding in these bytes, or raises a FrameError that says what is wrong."""
    reader, cuts = Reader(text, "its sharding"), []
    ranks, count = _numbers(reader, 2)
    if not 2 <= ranks <= len(text):
        reader.fail(f"a count of {ranks} ranks is not valid")
    for _ in range(count):
        axes = _number(reader)
        cuts.append(np.array(_numbers(reader, 2 * axes * ranks), np.int64).reshape(ranks, axes, 2))
    pairs = list(zip(_numbers(reader, len(whole.shapes)), whole.shapes, strict=True))
    reader.end()
    boxes = {}
    for pick, shape in dict.fromkeys(pairs):
        if pick >= count or not _is_partition(cuts[pick], shape or (1,)):
            reader.fail(f"the parts of a tensor of shape {shape} do not hold each entry once")
        boxes[pick] = [tuple(map(tuple, box)) for box in cuts[pick].tolist()]
    return Sharding(whole, tuple(zip(*(boxes[pick] for pick, _ in pairs), strict=True)), text)


def _is_partition(ends: NDArray[np.int64], shape: tuple[int, ...]) -> bool:
    """Returns whether boxes, given as (ranks, axes, 2), cover each element exactly once."""
    low, high = ends[..., 0], ends[..., 1]
    if ends.shape[1] != len(shape) or (high < low).any() or (high > shape).any():
        return False
    overlaps = (
        np.maximum(low[:n], low[n]) < np.minimum(high[:n], high[n]) for n in range(len(ends))
    )
    are_disjoint = not any(by_axis.all(1).any() for by_axis in overlaps)
    return are_disjoint and sum(map(prod, (high - low).tolist())) == prod(shape)


@dataclass(frozen=True, eq=False)
class UpdateParts:
    """The content of an update's frame.

    Args:
        sharding: the sender's sharding.
        bodies: the payload of each part, by its number; a rank gets only the parts that it needs.
    """

    sharding: Sharding
    bodies: Mapping[int, Bytes]

    @staticmethod
    def read(frame: Bytes, address: Address, whole: Spans) -> UpdateParts:
        """Returns the parts in an UPDATE frame, which has one, or in a PARTS frame.

        Raises:
            FrameError: it is no such frame, or does not fit these tensors.
        """
        kind, body = unseal(frame, address, Kind.UPDATE, Kind.PARTS)
        if kind is Kind.UPDATE:
            return UpdateParts(Sharding.undivided(whole), {0: body})
        reader = Reader(body, f"frame from rank {address.rank}, round {address.round}")
        text = bytes(reader.take(_number(reader), "sharding"))
        try:
            sharding = _parsed(text, whole)
        except FrameError as error:
            reader.fail(str(error))
        bodies = [reader.take(n, "part") for n in _numbers(reader, len(sharding))]
        reader.end()
        return UpdateParts(sharding, dict(enumerate(bodies)))

    def needed_by(self, receiver: Sharding, rank: int) -> UpdateParts:
        """Returns only the parts that overlap the shard of `rank` in the receiver's sharding."""
        numbers = self.sharding.needed_by(receiver, rank)
        return UpdateParts(self.sharding, {n: self.bodies[n] for n in numbers})

    def seal(self, address: Address) -> bytes:
        """Returns the frame for these parts: an UPDATE from a worker of one rank, else PARTS."""
        text, bodies = self.sharding.text, self.bodies
        ordered = [bodies.get(n, b"") for n in range(len(self.sharding))]
        if not text:
            return seal(Kind.UPDATE, address, *ordered)
        return seal(
            Kind.PARTS,
            address,
            _encode_numbers([len(text)]),
            text,
            _encode_numbers(map(len, ordered)),
            *ordered,
        )


def _encode_numbers(numbers: Iterable[int]) -> bytes:
    """Returns these numbers in LEB128.

    Example:
        >>> encoded = _encode_numbers([5, 300])
        >>> _numbers(Reader(encoded, "two numbers"), 2), len(encoded)
        ([5, 300], 3)
    """
    written = bytearray()
    for n in numbers:
        digits = [n >> shift & 0x7F for shift in range(0, max(1, n.bit_length()), 7)]
        written += bytes([*(digit | 0x80 for digit in digits[:-1]), digits[-1]])
    return bytes(written)


def _number(reader: Reader) -> int:
    n = 0
    for place in range(_DIGITS):
        (byte,) = reader.take(1, "a number")
        n |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            break
    else:
        reader.fail(f"a number has more than {_DIGITS} bytes")
    return n


def _numbers(reader: Reader, count: int) -> list[int]:
    return [_number(reader) for _ in range(count)]
