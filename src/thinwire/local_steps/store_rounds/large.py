"""Stores an object of a model's size, such as a model checkpoint, as many small pieces.

A store's client copies an object several times, to encrypt it and to send it. With small objects
these copies take little memory, and a failed request has little to repeat.

The pieces are written first. Then an index, which says where they are, is written under the
object's own name. So the object appears atomically, and of several writers exactly one wins.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import numpy as np
from isal.isal_zlib import crc32

from thinwire.algorithm.serialization.frame import length
from thinwire.base.host import Bytes
from thinwire.coordination.store.calls import Create, Get, Names, StoreCoroutine, get
from thinwire.errors import FrameError

PIECE = 1 << 24
"""The size of a piece in bytes. Pieces are larger if there would be more than `MAX_PIECES`."""
MAX_PIECES = 64
UPDATE_PIECE = 1 << 26
"""The piece size in bytes of a join-mode update, which is larger as each piece is a round trip."""
MAX_UPDATE_PIECES = 1 << 16
Progress = Callable[[int, int], None]
"""A callback that receives the bytes transferred so far, and the total bytes of the transfer."""
_UPDATE_PREFIX = re.compile(r"rounds/\d+/\d+\.[0-9a-f]{8}-")
INDEX_PREFIX = b'{"pieces"'
"""The first bytes of an index. No frame and no archive begins with them."""


def create_in_pieces(name: str, data: Sequence[Bytes], folder: str) -> StoreCoroutine[bool]:
    """Creates an object, and returns False if one of that name already exists.

    Args:
        name: the object's name.
        data: the buffers whose concatenation is its content.
        folder: the prefix for the name of the folder that receives its pieces.
    """
    size = sum(map(len, data))
    if size <= PIECE:
        return bool((yield Create(name, tuple(data))))
    # The suffix is random, because two workers may write different objects under one name.
    folder = f"{folder}.{os.urandom(4).hex()}"
    piece_size = max(PIECE, -(-size // MAX_PIECES))  # The division rounds up.
    for number, piece in enumerate(_split(data, piece_size)):
        yield Create(f"{folder}/{number}", piece)
    index = {"pieces": folder, "size": size, "each": piece_size}
    if not (yield Create(name, json.dumps(index).encode())):
        return False
    # The index may have reached a new listener, which replaces the one that has the pieces.
    stored = set((yield Names(folder)))
    for number, piece in enumerate(_split(data, piece_size)):
        if str(number) not in stored:
            yield Create(f"{folder}/{number}", piece)
    return True


def create_update(name: str, data: bytes, on_progress: Progress) -> StoreCoroutine[bool]:
    """Like `create_in_pieces`, with the pieces beside the object, so a listener pushes them."""
    if len(data) <= UPDATE_PIECE:
        return bool((yield Create(name, data)))
    # An earlier incarnation may have left the pieces of another update.
    prefix = f"{name}.{crc32(data):08x}-"
    for number, piece in enumerate(_split([data], UPDATE_PIECE)):
        on_progress(number * UPDATE_PIECE, len(data))
        yield Create(f"{prefix}{number}", piece)
    index = {"pieces": prefix, "size": len(data), "each": UPDATE_PIECE}
    return bool((yield Create(name, json.dumps(index).encode())))


def get_updates(
    names: Sequence[str], on_progress: Progress = lambda done, total: None
) -> StoreCoroutine[list[bytes | None]]:
    """Like `Get`, but also reassembles objects from `create_update`; b"" if a piece is missing."""
    objects: list[bytes | None] = list((yield Get(tuple(names))))
    indices = {at: _update_pieces(data) for at, data in enumerate(objects) if _is_index(data)}
    total = sum(size for _, size in indices.values())
    done = 0
    for at, (piece_names, size) in indices.items():
        pieces = []
        for name in piece_names:
            on_progress(done, total)
            pieces.append((yield from get(name)) or b"")
            done += len(pieces[-1])
        objects[at] = b"".join(pieces) if sum(map(len, pieces)) == size else b""
    return objects


def _is_index(data: bytes | None) -> bool:
    return data is not None and data.startswith(INDEX_PREFIX)


def _update_pieces(data: bytes | None) -> tuple[list[str], int]:
    """Returns the names of an update's pieces, and its size; no names if its index is damaged."""
    with suppress(ValueError, TypeError, KeyError, ZeroDivisionError):
        index = json.loads(data or b"")
        count = -(-int(index["size"]) // int(index["each"]))
        if _UPDATE_PREFIX.fullmatch(index["pieces"]) and count <= MAX_UPDATE_PIECES:
            return [f"{index['pieces']}{number}" for number in range(count)], int(index["size"])
    return [], 0


def _split(data: Sequence[Bytes], piece_size: int) -> Iterator[tuple[Bytes, ...]]:
    """Yields each piece as views of `piece_size` bytes in total; the last piece may be smaller.

    Example:
        >>> [b"".join(piece) for piece in _split([b"abc", b"", b"defg"], 2)]
        [b'ab', b'cd', b'ef', b'g']
    """
    views: list[Bytes] = []
    remaining = piece_size
    for buffer in data:
        source = memoryview(buffer)
        offset = 0
        while offset < len(source):
            view = source[offset : offset + remaining]
            views.append(view)
            offset += len(view)
            remaining -= len(view)
            if remaining == 0:
                yield tuple(views)
                views = []
                remaining = piece_size
    if views:
        yield tuple(views)


def get_whole(name: str) -> StoreCoroutine[Bytes | None]:
    """Returns an object's content, whether or not it is stored in pieces.

    The result is None if the object does not exist, and b"" if its index or a piece is unusable.
    """
    content = yield from get(name)
    if content is None or not content.startswith(INDEX_PREFIX):
        return content
    try:
        index = json.loads(content)
        folder = index["pieces"]
        size = int(index["size"])
        piece_size = int(index["each"])
    except (ValueError, TypeError, KeyError):
        return b""
    if not 0 < piece_size < size <= MAX_PIECES * piece_size:
        return b""
    buffer = memoryview(b"")
    for number, offset in enumerate(range(0, size, piece_size)):
        piece = yield from get(f"{folder}/{number}")
        if piece is None or len(piece) != min(piece_size, size - offset):
            return b""
        if number == 0:
            buffer = _allocate_aligned(size, piece)
        buffer[offset : offset + len(piece)] = piece
    return buffer


def _allocate_aligned(size: int, first_piece: bytes) -> memoryview:
    """Returns a buffer in which the float32 values that end a frame are aligned without a copy."""
    try:
        padding = -length(first_piece) % 4
    except FrameError:
        padding = 0
    return np.empty(size + padding, np.uint8)[padding:].data
