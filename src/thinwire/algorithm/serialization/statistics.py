"""The running statistics of normalization layers as bytes; FORMAT.md defines them."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from thinwire.algorithm.serialization.body import Reader, as_bytes
from thinwire.algorithm.serialization.frame import (
    BUFFER_PART,
    HEADER,
    Address,
    Kind,
    length,
    seal,
    unseal,
)
from thinwire.base.host import Bytes
from thinwire.errors import FrameError

Layers = dict[int, Tensor]
"""Each layer's concatenated statistics, as float32 on the host, by the layer's number."""


def max_statistics_bytes(sizes: Sequence[int]) -> int:
    """Returns the size in bytes of a frame with all layers, given their numbers of elements."""
    return HEADER + _mask_bytes(sizes) + 4 * sum(sizes)


def pack_layers(layers: Layers, sizes: Sequence[int]) -> bytes:
    """Returns the body with these layers: a bit for each layer of the model, then their values."""
    if not layers:
        return b""
    mask = sum(1 << number for number in layers).to_bytes(_mask_bytes(sizes), "little")
    return b"".join((mask, *(as_bytes(layers[number]) for number in sorted(layers))))


def unpack_layers(reader: Reader, sizes: Sequence[int]) -> Layers:
    """Returns the layers in a body.

    Raises:
        FrameError: it does not fit layers of these sizes, or a value is not finite.
    """
    if not len(reader):
        return {}
    mask = int.from_bytes(reader.take(_mask_bytes(sizes), "layers"), "little")
    if not 0 < mask < 1 << len(sizes):
        reader.fail(f"its layer mask is empty, or names a layer beyond the model's {len(sizes)}")
    numbers = [number for number in range(len(sizes)) if mask >> number & 1]
    lengths = [sizes[number] for number in numbers]
    values = reader.floats(sum(lengths), "statistics").clone()
    reader.end()
    return dict(zip(numbers, values.split_with_sizes(lengths), strict=True))


def seal_layers(layers: Layers, sizes: Sequence[int], run: int, round: int, rank: int) -> bytes:
    """Returns the frame with these layers."""
    return seal(Kind.VECTOR, Address(run, round, rank, BUFFER_PART), pack_layers(layers, sizes))


def unseal_layers(frame: Bytes, sizes: Sequence[int], run: int, round: int, rank: int) -> Layers:
    """Returns the layers in a frame; an empty frame has no layers.

    Raises:
        FrameError: the frame is broken, or has another address.
    """
    if not len(frame):
        return {}
    _, body = unseal(frame, Address(run, round, rank, BUFFER_PART), Kind.VECTOR)
    return unpack_layers(Reader(body, f"statistics from rank {rank}, round {round}"), sizes)


def split_statistics[B: (bytes, memoryview)](data: B) -> tuple[B, B]:
    """Returns the first frame in these bytes, and the frame of statistics behind it, if any.

    If they do not start with a whole frame, all of them are returned as the first; `unseal` then
    says what is wrong.

    Example:
        >>> first = seal(Kind.SILENCE, Address(1, 2, 3))
        >>> split_statistics(first + seal_layers({}, [4], 1, 2, 3))[0] == first
        True
    """
    try:
        end = length(data)
    except FrameError:
        return data, data[:0]
    return (data[:end], data[end:]) if end + HEADER <= len(data) else (data, data[:0])


def _mask_bytes(sizes: Sequence[int]) -> int:
    return (len(sizes) + 7) // 8
