"""Divides a gradient into buckets, as DDP does, and packs the body of each for the link.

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
from thinwire.kernels.gradient_format import SCALE_BYTES, blocks_of, body_bytes, code_bytes

MAX_BUCKETS = 8
MIN_BUCKET = 1 << 18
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


def packed(body: Tensor, entries: int, bits: int) -> bytes:
    """Returns what travels of a codec's body."""
    whole = np.frombuffer(host.bytes_of(body), np.uint8)
    codes, scales = np.split(whole, [code_bytes(entries, bits)])
    is_set = scales.view(np.uint32) != 0
    if not is_set.all():
        codes = codes.reshape(len(is_set), -1)[is_set].reshape(-1)
    return b"".join((scales.data, codes.data))


def unpacked(data: Bytes, entries: int, bits: int) -> tuple[Tensor, memoryview]:
    """Returns the codec's body with which some bytes begin, and the rest of them.

    Raises:
        FrameError: they are too few.
    """
    given = np.frombuffer(data, np.uint8)
    blocks = blocks_of(entries)
    of_scales = SCALE_BYTES * blocks
    of_block = code_bytes(1, bits)
    end = of_scales
    if len(given) >= end:
        is_set = given[:of_scales].view(np.uint32) != 0
        end += of_block * int(is_set.sum())
    if len(given) < end:
        raise FrameError(f"a gradient's body is damaged: it has {len(given):,} of {end:,} bytes")
    body = np.zeros(body_bytes(entries, bits), np.uint8)
    body[-of_scales:] = given[:of_scales]
    places = slice(None) if is_set.all() else is_set
    body[:-of_scales].reshape(blocks, of_block)[places] = given[of_scales:end].reshape(-1, of_block)
    return torch.from_numpy(body), memoryview(data)[end:]
