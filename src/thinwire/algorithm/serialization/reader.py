"""`Reader`: reads the bytes of a body on the host, and checks each part before it is used."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import flat, host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError

VALUE = 4
"""The size in bytes of a value, and of a scale."""


@dataclass(frozen=True, eq=False)
class Floats:
    """Float32 values in a frame, read slice by slice.

    Torch needs aligned, writable bytes, so a single tensor of all values would be a copy.
    """

    data: memoryview

    def __len__(self) -> int:
        return len(self.data) // VALUE

    def __getitem__(self, elements: slice) -> Tensor:
        low, high, _ = elements.indices(len(self))
        return as_tensor(self.data[VALUE * low : VALUE * high], VALUE).view(torch.float32)

    def copy_to(self, vector: Tensor) -> Tensor:
        """Overwrites a vector of the same length, on any device, and returns it."""
        for chunk in flat.cuts(len(self)):
            vector[chunk] = host.to_device(self[chunk], vector.device)
        return vector


class Reader:
    """Reads a body from front to back, and refuses to read past its end.

    Args:
        body: the bytes.
        where: names the frame in errors.
    """

    broken: Tensor | None = None
    """If a device reads the body: a flag on that device, which is set if the body is broken."""

    def __init__(self, body: Bytes, where: str) -> None:
        self._view = memoryview(body)
        self._at = 0
        self.where = where

    @property
    def place(self) -> tuple[object, int]:
        """The object that holds the bytes, and how many of them are left to read."""
        return self._view.obj, len(self)

    def __len__(self) -> int:
        return len(self._view) - self._at

    @property
    def rest(self) -> memoryview:
        """The bytes that are left to read."""
        return self._view[self._at :]

    def take(self, n: int, what: str) -> memoryview:
        """Returns the next n bytes; `what` names them in errors."""
        if n > len(self):
            self.fail(f"{what} needs {n} bytes, {len(self)} are left")
        self._at += n
        return self._view[self._at - n : self._at]

    def floats(self, n: int, what: str) -> Tensor:
        """Returns the next n float32 values, after checking that they are finite."""
        values = as_tensor(self.take(4 * n, what), VALUE).view(torch.float32)
        if kernels.active().first_nonfinite(values, host.ints([0, n])) >= 0:
            self.fail(f"{what} holds a NaN or an infinity")
        return values

    def many_floats(self, n: int, what: str) -> Floats:
        """Does the same as `floats` for values of a model's size, which stay in their frame."""
        values = Floats(self.take(4 * n, what))
        for chunk in flat.cuts(n):
            Reader(values.data[4 * chunk.start :], self.where).floats(
                chunk.stop - chunk.start, what
            )
        return values

    def values(self, n: int, what: str) -> Tensor:
        """Returns the next n float32 values, checked, on the device of the payload."""
        return self.floats(n, what)

    def index(self, counts: Tensor, groups: Tensor, domains: Tensor, most: int) -> Tensor:
        """Returns the next index section, at most `most` bytes long: (sum counts,) int64."""
        rest = as_tensor(self._view[self._at : self._at + most], VALUE)
        index, used, problem = kernels.active().decode_index(rest, counts, groups, domains)
        if index is None:
            self.fail(problem)
        self.take(used, "index section")
        return index

    def codes(self, n: int, width: int, top: int, what: str) -> Tensor:
        """Returns the next n codes of that width, packed, each checked to be at most `top`."""
        packed = as_tensor(self.take(kernels.packed_bytes(n, width), what), VALUE)
        largest = kernels.active().largest_code(packed, n, width)
        if largest < 0:
            self.fail(f"padding bits after the {what} are not zero")
        if largest > top:
            self.fail(f"code {largest} is above {top}")
        return packed

    def coded(self, n: int, width: int, top: int, what: str) -> Tensor:
        """Returns the next n codes, packed; a first byte says whether they are entropy-coded."""
        max_bytes = 1 + kernels.packed_bytes(n, width)
        rest = as_tensor(self._view[self._at : self._at + max_bytes], VALUE)
        packed, used, problem = kernels.active().decode_codes(rest, n, width, top)
        if packed is None:
            self.fail(problem)
        self.take(used, what)
        return packed

    def end(self, later: list[Reader] | None = None) -> None:
        """Raises an error if bytes are left over, or if the device finds the body broken.

        Args:
            later: if the device has not finished validating, this reader is appended to the list
                instead of waiting. Pass the list to `settle`.
        """
        if len(self):
            self.fail(f"{len(self)} bytes are left over")
        if self.broken is not None:
            settle([self]) if later is None else later.append(self)

    def refuse(self) -> None:
        """Raises the FrameError that a device has found; a host reader has raised it already."""

    def fail(self, problem: str) -> NoReturn:
        """Raises a FrameError that names this frame."""
        raise FrameError(f"{self.where}: {problem}")


def settle(readers: Sequence[Reader], *more: Tensor) -> list[Tensor]:
    """Waits until the device has validated these bodies, with one synchronization for all.

    Args:
        readers: readers on one device.
        *more: further tensors of that device to copy to the host.

    Returns:
        Copies of `more`.

    Raises:
        FrameError: one of the bodies is broken.
    """
    flags = [(reader, reader.broken) for reader in readers if reader.broken is not None]
    on_host = host.together_to_cpu(*(flag for _, flag in flags), *more) if flags or more else []
    for (reader, _), flag in zip(flags, on_host, strict=False):
        if int(flag):
            reader.refuse()
    return on_host[len(flags) :]


def as_tensor(data: Bytes, size: int = 8) -> Tensor:
    """Returns the bytes as (n,) uint8, without a copy if they are writable and aligned.

    Args:
        data: the bytes.
        size: the size in bytes of the dtype as which the bytes will be viewed.
    """
    if not len(data):
        return host.empty(0, torch.uint8)
    view = memoryview(data)
    if not view.readonly:
        # The reader owns bytes that were received.
        tensor = torch.frombuffer(view, dtype=torch.uint8)
        if tensor.data_ptr() % size == 0:
            return tensor
    return torch.frombuffer(bytearray(view), dtype=torch.uint8)
