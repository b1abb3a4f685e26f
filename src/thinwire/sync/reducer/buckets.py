"""Divides a gradient into buckets, as DDP does, and each bucket into shards for the link.

A packed body has the scales of all blocks, and then the codes of those whose scales are not both 0.
So the rows of an embedding that no recent sample has used cost a quarter of a bit for each entry.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.kernels.gradient_format import (
    LEAST_SCALE,
    MOST_SCALE,
    SCALE_BYTES,
    blocks_of,
    body_bytes,
    code_bytes,
)

MAX_BUCKETS = 8
MIN_BUCKET = 1 << 16
"""Entries. A smaller bucket costs more in calls than it saves on a link."""


def buckets_of(sizes: Sequence[int], least: int = MIN_BUCKET) -> list[range]:
    """Returns the indices of each bucket's tensors, given the entries of each tensor.

    Example:
        >>> buckets_of([900, 10, 50, 50, 100, 30], least=100)
        [range(0, 1), range(1, 6)]
    """
    left = sum(sizes)
    enough = max(least, left / MAX_BUCKETS)
    buckets = []
    first = held = 0
    for index, size in enumerate(sizes):
        held += size
        left -= size
        if held >= enough and left >= enough / 2:
            buckets.append(range(first, index + 1))
            first = index + 1
            held = 0
    return [*buckets, range(first, len(sizes))]


def shards_of(entries: int, owners: Sequence[int]) -> dict[int, range]:
    """Returns the blocks of a bucket that each owner sums; a tiny bucket has fewer owners.

    Example:
        >>> shards_of(5 * 128, [0, 3])
        {0: range(0, 2), 3: range(2, 5)}
    """
    ends = [blocks_of(entries) * (place + 1) // len(owners) for place in range(len(owners))]
    shards = zip(owners, map(range, [0, *ends], ends), strict=True)
    return {owner: blocks for owner, blocks in shards if blocks}


class Body:
    """A codec's body on the host, as a row of codes and a pair of scales for each block.

    One from a GPU must not be read before `is_ready()`.
    """

    def __init__(self, tensor: Tensor, bits: int) -> None:
        self.tensor, self.is_ready = host.begin_to_cpu(tensor)
        self.bits = bits
        data = self.tensor.numpy()
        end = len(data) - SCALE_BYTES * (len(data) // body_bytes(1, bits))
        self._codes = data[:end].reshape(-1, code_bytes(1, bits))
        self._scales = data[end:].view(np.uint32)

    @staticmethod
    def zeros(blocks: int, bits: int) -> Body:
        """Returns one that decodes to zeros."""
        return Body(torch.from_numpy(np.zeros(blocks * body_bytes(1, bits), np.uint8)), bits)

    @staticmethod
    def unpacked(data: Bytes, blocks: int, bits: int) -> Body:
        """Returns the body that `packed` was given; raises a FrameError if it is invalid."""
        body = Body.zeros(blocks, bits)
        body.unpack(range(blocks), data)
        body.check()
        return body

    @property
    def has_overflow(self) -> bool:
        """Whether an entry of its gradient was not finite."""
        return bool(self._scales.view(np.uint16).max() > MOST_SCALE)

    def check(self) -> None:
        """Raises a FrameError unless it decodes to finite numbers."""
        words = self._scales.view(np.uint16)
        if self.has_overflow or words[words < LEAST_SCALE].any():
            raise FrameError("a gradient's body is damaged: it has an invalid scale")

    def packed(self, blocks: range | None = None, head: bytes = b"") -> bytes:
        """Returns what travels of some blocks, or of all, after a head."""
        rows = slice(None) if blocks is None else slice(blocks.start, blocks.stop)
        scales = self._scales[rows]
        codes = self._codes[rows] if scales.all() else self._codes[rows][scales != 0]
        return b"".join((head, scales.data, codes.reshape(-1).data))

    def unpack(self, blocks: range, data: Bytes) -> None:
        """Fills blocks of zeros with packed ones; raises a FrameError if their size is wrong."""
        given = np.frombuffer(data, np.uint8)
        scales = self._scales[blocks.start : blocks.stop]
        codes = self._codes[blocks.start : blocks.stop]
        if len(given) >= scales.nbytes:
            scales.view(np.uint8)[:] = given[: scales.nbytes]
        size = scales.nbytes + codes.shape[1] * np.count_nonzero(scales)
        if len(given) != size:
            raise FrameError(f"a gradient's body is damaged: {len(given):,} bytes, not {size:,}")
        places = slice(None) if scales.all() else scales != 0
        codes[places] = given[scales.nbytes :].reshape(-1, codes.shape[1])

    def copy_blocks(self, source: Body, blocks: range) -> None:
        """Takes some blocks of another body."""
        rows = slice(blocks.start, blocks.stop)
        self._codes[rows] = source._codes[rows]
        self._scales[rows] = source._scales[rows]
