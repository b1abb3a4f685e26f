"""Bodies, which are encoded gradients, on their way between a device and the link.

A *block* is 128 consecutive elements. It is encoded as a small integer *code* for each element, and
one 32-bit *scale* word; see kernels/gradient_format.py. A body holds the codes of all blocks,
followed by their scales. It travels in that form, so neither side copies it. If many blocks have a
scale of 0, their codes are left out. The rows of an embedding that the step has not used then cost
a quarter of a bit per element.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.host import Bytes, Memory
from thinwire.base.streams import SideStream, has_streams, mark, use_on_current_stream
from thinwire.errors import FrameError
from thinwire.kernels.gradient_format import (
    BLOCK,
    LEAST_SCALE,
    MOST_SCALE,
    SCALE_BYTES,
    SCALE_MAGNITUDE,
)

MAX_ZERO_SHARE = 1 / 64
"""Up to this fraction of zero blocks, their codes are sent, since omitting them costs a copy."""
MIN_REUSED = 1 << 17
"""Buffers of at least this many bytes are reused, since the system maps them page by page."""


def _new_memory(size: int) -> Memory:
    return host.large(size) if size >= MIN_REUSED else np.empty(size, np.uint8)


def _row_bytes(bits: int) -> int:
    """Returns the size in bytes of one block's codes."""
    return BLOCK * bits // 8


def _is_nonzero(scales: np.ndarray) -> np.ndarray:
    """Returns which blocks have a scale. The word's other bits may be set even for zeros."""
    return np.asarray((scales & SCALE_MAGNITUDE) != 0)


class Body:
    """A body on the host, viewed as a row of codes and a scale with its weights for each block.

    Args:
        data: (body_bytes,) uint8, which is not copied.
        bits: the number of bits per element.
        is_pinned: whether `data` is pinned memory, which is too scarce for messages to hold.
    """

    def __init__(self, data: Memory, bits: int, is_pinned: bool = False) -> None:
        self.data = data
        self._is_pinned = is_pinned
        self._uploaded: Tensor | None = None
        self._row = _row_bytes(bits)
        self._blocks = data.size // (self._row + SCALE_BYTES)
        self._scales = data[self._row * self._blocks :].view(np.uint32)

    @staticmethod
    def empty(blocks: int, bits: int) -> Body:
        """Returns an uninitialized body, for `unpack` to fill."""
        return Body(_new_memory(blocks * (_row_bytes(bits) + SCALE_BYTES)), bits)

    @staticmethod
    def unpacked(data: Bytes, blocks: int, bits: int) -> Body:
        """Rebuilds a body from the bytes that `packed` has returned, without a copy if possible.

        Raises:
            FrameError: the bytes are not a valid body.
        """
        array = np.frombuffer(data, np.uint8)
        # torch warns of read-only memory, which only small messages have.
        if array.size == blocks * (_row_bytes(bits) + SCALE_BYTES) and array.flags.writeable:
            body = Body(array, bits)
        else:
            body = Body.empty(blocks, bits)
            body.unpack(range(blocks), data)
        body.check()
        return body

    def upload(self, device: torch.device) -> None:
        """Copies the body to a GPU on the current stream, for which a caller of `to` must wait."""
        self._uploaded = self.to(device)

    def to(self, device: torch.device) -> Tensor:
        """Returns the body as a tensor on a device, without waiting for that device."""
        if self._uploaded is not None:
            use_on_current_stream(self._uploaded)
            return self._uploaded
        tensor = torch.from_numpy(self.data)
        return tensor if device.type == "cpu" else host.to_device(tensor, device)

    def has_overflow(self) -> bool:
        """Returns whether an element of the encoded gradient was not finite."""
        return bool(np.maximum.reduce(self._scales & SCALE_MAGNITUDE) > MOST_SCALE)

    def check(self) -> None:
        """Raises a FrameError unless the body decodes to finite numbers."""
        # A scale of 0 is valid, and wraps around to the largest word.
        smallest = np.minimum.reduce((self._scales & SCALE_MAGNITUDE) - np.uint32(1))
        if smallest < LEAST_SCALE - 1 or self.has_overflow():
            raise FrameError("a gradient's body is damaged: it has an invalid scale")

    def packed(self, blocks: range | None = None, tail: bytes = b"") -> Bytes:
        """Returns the bytes to send for some blocks (by default all), followed by `tail`."""
        first, last = (0, self._blocks) if blocks is None else (blocks.start, blocks.stop)
        scales = self._scales[first:last]
        is_nonzero = _is_nonzero(scales)
        nonzero_blocks = int(np.count_nonzero(is_nonzero))
        is_dense = nonzero_blocks >= (1 - MAX_ZERO_SHARE) * scales.size
        if is_dense and blocks is None and not (tail or self._is_pinned):
            return self.data.data
        codes = self.data[self._row * first : self._row * last]
        end = codes.size if is_dense else self._row * nonzero_blocks
        packed = _new_memory(end + scales.nbytes + len(tail))
        if is_dense:
            packed[:end] = codes
        else:
            # With the default mode, NumPy would write a temporary copy first.
            rows = packed[:end].reshape(-1, self._row)
            codes.reshape(-1, self._row).take(is_nonzero.nonzero()[0], 0, rows, mode="clip")
        view = packed.data
        view[end : end + scales.nbytes] = scales.view(np.uint8).data
        view[end + scales.nbytes :] = tail
        return view

    def unpack(self, blocks: range, data: Bytes) -> None:
        """Fills some blocks from packed bytes; raises a FrameError if their size is wrong."""
        array = np.frombuffer(data, np.uint8)
        scales = self._scales[blocks.start : blocks.stop]
        codes = self.data[self._row * blocks.start : self._row * blocks.stop]
        end = array.size - scales.nbytes  # Where the codes end. Zero blocks may have none.
        if end >= 0:
            scales.view(np.uint8)[:] = array[end:]
        if end == codes.size:
            codes[:] = array[:end]
        elif end >= 0 and end == self._row * np.count_nonzero(is_nonzero := _is_nonzero(scales)):
            codes[:] = 0
            codes.reshape(-1, self._row)[is_nonzero] = array[:end].reshape(-1, self._row)
        else:
            raise FrameError(
                f"a gradient's body is damaged: {array.size:,} bytes do not fit its "
                f"{len(blocks):,} blocks"
            )

    def clear(self, blocks: range) -> None:
        """Makes some blocks decode to zeros."""
        self._scales[blocks.start : blocks.stop] = 0


class DeviceBody:
    """A body that a device encodes, and its copy to the host. The host never waits for either.

    Args:
        tensor: (body_bytes,) uint8 on the device.
        bits: the number of bits per element.
        side: the stream for the copy. On the script's stream, it would hold up the backward pass.

    Attributes:
        pinned_bytes: the size of the copy that is under way, if that uses pinned memory; else 0.
    """

    def __init__(self, tensor: Tensor, bits: int, side: SideStream) -> None:
        self.tensor = tensor
        self.pinned_bytes = 0
        self._bits = bits
        self._side = side
        # The copy on the host, and a function that says whether it is complete.
        self._copy: tuple[Tensor, Callable[[], bool]] | None = None
        self._encoded = mark(tensor.device) if has_streams(tensor.device) else None

    def to(self, device: torch.device) -> Tensor:
        """Like `Body.to`."""
        return self.tensor.to(device)

    def on_host(self, has_room: bool = True) -> Body | None:
        """Starts or polls the copy to the host, and returns the body once the copy is complete.

        Do not call this again after it has returned the body.

        Args:
            has_room: whether pinned memory is available now. If not, a later call starts the copy.
        """
        if self._copy is None:
            self._begin_copy(has_room)
        if self._copy is None or not self._copy[1]():
            return None
        body = Body(self._copy[0].numpy(), self._bits, is_pinned=self.pinned_bytes > 0)
        self._copy = None
        self.pinned_bytes = 0
        return body

    def _begin_copy(self, has_room: bool) -> None:
        if self._encoded is None:
            self._copy = host.begin_to_cpu(self.tensor)
        elif has_room:
            self._side.wait_for(self._encoded)
            with self._side():
                self._copy = host.begin_to_cpu(self.tensor)
                use_on_current_stream(self.tensor)
            self.pinned_bytes = self.tensor.nbytes
