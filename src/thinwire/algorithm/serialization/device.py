"""Encodes and decodes bodies on a device, so that only the encoded bytes are copied.

The host waits once for its own update, and later once to learn whether the received updates are
valid. Entropy codes and scales stay on the host: there are few scales, and a stream of codes offers
little parallelism. Host memory that a device copies from is pinned, so that the host need not wait
for the copy; torch reuses such memory only after the copies from it are done.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.layout import Layout
from thinwire.algorithm.serialization.reader import VALUE, Reader, as_tensor
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.kernels.cpu.support import threads
from thinwire.kernels.gpu.index import AFTER, read_index, write_index
from thinwire.kernels.gpu.quantization import mark_codes_above

_expected: WeakKeyDictionary[Layout, int] = WeakKeyDictionary()
"""For each layout, a size in bytes that its next index section will rarely exceed."""


def fetch_index_and_values(layout: Layout, index: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
    """Returns an update's index section and its values, on the host.

    Only the device knows the section's length. So the length of the previous section is copied,
    plus a margin. If that is too little, copying the rest takes a second synchronization.

    Args:
        layout: the layout of the message.
        index: (n,) int64, on a device.
        values: packed codes or float32, on the same device.
    """
    buffer, size = write_index(index, layout.counts, layout.groups, layout.domains)
    expected = _expected.get(layout, len(buffer))
    host_size, host_values, section = host.together_to_cpu(size, values, buffer[:expected])
    n = int(host_size)
    if n > len(section):
        section = torch.cat([section, host.to_cpu(buffer[len(section) : n])])
    _expected[layout] = n + n // 32 + 64
    return section[:n], host_values


CODING = 4.5e-9
"""The seconds that one thread needs to write and read one entropy code."""


def entropy_pays(rate: float, width: int) -> bool:
    """Returns whether a link is slow enough for entropy codes, which save half of the bytes.

    Args:
        rate: the link's speed in bytes per second.
        width: the number of bits per code without entropy coding.
    """
    return rate * CODING < threads() * width / 16


class DeviceReader(Reader):
    """Reads a body on its device, and returns tensors there.

    The bytes are known to be valid only once the device has read them. `end` waits for that, and
    `settle` waits for many readers at once. Until then, keep nothing that depends on the bytes.
    Even invalid bytes never cause a read outside the body.

    Args:
        body: the bytes.
        where: names the frame in errors.
        device: the device on which the payload will be added up.
    """

    def __init__(self, body: Bytes, where: str, device: torch.device) -> None:
        super().__init__(body, where)
        self._device = device
        self._uploaded: Tensor | None = None
        self._device_reads: list[tuple[int, Callable[[Reader], Any]]] = []

    @property
    def _device_body(self) -> Tensor:
        """The whole body on the device, followed by zeros."""
        if self._uploaded is None:
            size = len(self._view)
            padded = host.pinned((size + AFTER + 7) // 8 * 8)
            padded[:size] = as_tensor(self._view, 1)
            padded[size:] = 0
            self._uploaded = host.to_device(padded, self._device)
        return self._uploaded

    def _error_flag(self) -> Tensor:
        if self.broken is None:
            self.broken = torch.zeros(1, dtype=torch.int32, device=self._device)
        return self.broken

    def index(self, counts: Tensor, groups: Tensor, domains: Tensor, most: int) -> Tensor:
        begin, grouping = self._at, (counts, groups, domains)
        self._device_reads.append((begin, lambda reader: reader.index(*grouping, most)))
        host_bytes = as_tensor(self._view[begin : begin + most], VALUE)
        found = read_index(
            host_bytes, self._device_body.view(torch.int64), begin, *grouping, self._error_flag()
        )
        if found is None:
            return super().index(*grouping, most)
        index, used = found
        self.take(used, "index section")
        return index

    def values(self, n: int, what: str) -> Tensor:
        begin = self._at
        self.floats(n, what)
        # A copy, since a float32 must be aligned, and these bytes may not be.
        return self._device_body[begin : self._at].clone().view(torch.float32)

    def codes(self, n: int, width: int, top: int, what: str) -> Tensor:
        begin, size = self._at, kernels.packed_bytes(n, width)
        whole = n // kernels.BLOCK * kernels.BLOCK
        last = begin + kernels.packed_bytes(whole, width)
        end = as_tensor(self._view[last : begin + size], 1)
        if size > len(self) or kernels.active().largest_code(end, n - whole, width) < 0:
            return super().codes(n, width, top, what)  # It raises an error that says what is wrong.
        self._device_reads.append((begin, lambda reader: reader.codes(n, width, top, what)))
        self.take(size, what)
        packed = self._device_body[begin : begin + size]
        if top < (1 << width) - 1:
            mark_codes_above(packed, n, width, top, self._error_flag())
        return packed

    def coded(self, n: int, width: int, top: int, what: str) -> Tensor:
        packed = kernels.packed_bytes(n, width)
        if not len(self) > packed or self._view[self._at] != kernels.AS_PACKED:
            return super().coded(n, width, top, what)
        self.take(1, "form")
        return self.codes(n, width, top, what)

    def end(self, later: list[Reader] | None = None) -> None:
        self._uploaded = None  # Codes are views of this tensor, and keep it alive if needed.
        super().end(later)

    def refuse(self) -> None:
        on_host = Reader(self._view, self.where)
        for offset, read in self._device_reads:
            on_host._at = offset
            read(on_host)
        self.fail("the device cannot read it, but the host can: try thinwire doctor --gpu")
