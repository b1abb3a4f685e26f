"""Objects of a model's size, such as a state, stored as many small ones.

A store's client copies an object several times, to encrypt and to send it. With small objects these
copies take little memory, and a failed call repeats little.

The pieces are written first. The object itself then says where they are, so it is whole or not
there, and of several writers one wins.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence

import numpy as np

from thinwire.base.host import Bytes
from thinwire.bucket.calls import Create, StoreCoroutine, get
from thinwire.errors import FrameError
from thinwire.wire.frame import length

PIECE = 1 << 24
"""Bytes of a piece, unless that would give more than `PIECES`."""
PIECES = 64
MARK = b'{"pieces"'
"""The start of an object that is stored in pieces; no frame and no archive begins like this."""


def create_in_pieces(name: str, data: Sequence[Bytes], folder: str) -> StoreCoroutine[bool]:
    """Creates an object; returns False if there is one of that name.

    Args:
        name: the object's.
        data: its bytes, in order.
        folder: how the name of its pieces' folder begins.
    """
    size = sum(map(len, data))
    if size <= PIECE:
        return bool((yield Create(name, tuple(data))))
    # Two workers may write different objects under one name.
    folder, each = f"{folder}.{os.urandom(4).hex()}", max(PIECE, -(-size // PIECES))
    for number, piece in enumerate(_cut(data, each)):
        yield Create(f"{folder}/{number}", piece)
    listed = {"pieces": folder, "size": size, "each": each}
    return bool((yield Create(name, json.dumps(listed).encode())))


def _cut(data: Sequence[Bytes], each: int) -> Iterator[tuple[Bytes, ...]]:
    """Yields views of so many bytes in all; the last ones may have fewer.

    Example:
        >>> [b"".join(piece) for piece in _cut([b"abc", b"", b"defg"], 2)]
        [b'ab', b'cd', b'ef', b'g']
    """
    views: list[Bytes] = []
    room = each
    for rest in (memoryview(given) for given in data):
        at = 0
        while at < len(rest):
            views.append(rest[at : at + room])
            at, room = at + len(views[-1]), room - len(views[-1])
            if not room:
                yield tuple(views)
                views, room = [], each
    if views:
        yield tuple(views)


def get_whole(name: str) -> StoreCoroutine[Bytes | None]:
    """Returns an object, also one in pieces; None if it is not there, b"" if a piece is lost."""
    if (text := (yield from get(name))) is None or not text.startswith(MARK):
        return text
    try:
        listed = json.loads(text)
        folder, size, each = listed["pieces"], int(listed["size"]), int(listed["each"])
    except (ValueError, TypeError, KeyError):
        return b""
    if not 0 < each < size <= PIECES * each:
        return b""
    whole = memoryview(b"")
    for number, low in enumerate(range(0, size, each)):
        piece = yield from get(f"{folder}/{number}")
        if piece is None or len(piece) != min(each, size - low):
            return b""
        whole = whole if number else _room(size, piece)
        whole[low : low + len(piece)] = piece
    return whole


def _room(size: int, start: bytes) -> memoryview:
    """Returns memory in which the float32 values at the end of a frame need no aligned copy."""
    try:
        shift = -length(start) % 4
    except FrameError:
        shift = 0
    return np.empty(size + shift, np.uint8)[shift:].data
