"""Converts payloads to frame bodies and back. Sizes are checked before memory is allocated."""

from __future__ import annotations

import importlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Codes, Compressor, Payload
from thinwire.algorithm.compress.layout import Layout
from thinwire.algorithm.serialization.reader import Reader as Reader  # noqa: PLC0414
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.rng import Key

CLASSES = ("header", "index", "scale", "value")


def device_codes_bodies(device: torch.device) -> bool:
    """Returns whether vectors are on a device that encodes and decodes bodies itself."""
    return device.type != "cpu" and kernels.active(device).name == "gpu"


def _device() -> Any:
    # Imported only where it is needed, since Triton takes a second to import.
    return importlib.import_module("thinwire.algorithm.serialization.device")


def reader_of(body: Bytes, where: str, device: torch.device) -> Reader:
    """Returns a reader for a body whose values will be summed on `device`."""
    if device_codes_bodies(device):
        reader: Reader = _device().DeviceReader(body, where, device)
        return reader
    return Reader(body, where)


def as_bytes(tensor: Tensor) -> bytes:
    """Returns a copy of a tensor's bytes, little-endian."""
    return bytes(host.bytes_of(tensor))


def pack(payload: Payload, compressor: Compressor) -> bytes:
    """Returns the payload's body as one piece; see `in_pieces`.

    Args:
        payload: the payload to send.
        compressor: the compressor that produced the payload.

    Example:
        >>> from thinwire import Sign, TopK
        >>> C = TopK(k=40) >> Sign()
        >>> body = pack(C.compress(torch.randn(7850), Key(0)), C)
        >>> len(body) <= C.nbytes(7850)
        True
    """
    return b"".join(in_pieces(payload, compressor))


def in_pieces(payload: Payload, compressor: Compressor, rate: float = 0.0) -> list[memoryview]:
    """Returns the payload's body in pieces: index section, scales, then values.

    On the host, the pieces are views of the payload, so do not change it while they are in use.

    Args:
        payload: the payload to send.
        compressor: the compressor that produced the payload.
        rate: the link's speed in bytes per second, if known. Codes from a device are entropy-coded
            only if the link is slow enough for that to save time.
    """
    if isinstance(compressor, ByTensor):
        runs = compressor.parts(payload)
        return [piece for run, part in runs for piece in in_pieces(part, run.compressor, rate)]
    if not compressor.sparsifier.sends_index:
        return value_sections(payload, compressor, rate)
    assert payload.index is not None
    values = payload.values
    sent = values.packed if isinstance(values, Codes) else values
    index, fetched = index_section(payload.layout, payload.index, sent)
    return [index, *value_sections(payload, compressor, rate, fetched)]


def index_section(layout: Layout, index: Tensor, values: Tensor) -> tuple[memoryview, Tensor]:
    """Returns the encoded index, and `values` on the host, with one device synchronization."""
    if device_codes_bodies(index.device):
        section, values = _device().fetch_index_and_values(layout, index, values)
    else:
        index, values = host.together_to_cpu(index, values)
        section = kernels.active().encode_index(index, layout.counts, layout.groups, layout.domains)
    return host.bytes_of(section), values


def value_sections(
    payload: Payload, compressor: Compressor, rate: float, fetched: Tensor | None = None
) -> list[memoryview]:
    """Returns the bytes of a payload's scales and values.

    Args:
        payload: a payload of a single compressor.
        compressor: the compressor that produced the payload.
        rate: as for `in_pieces`.
        fetched: the payload's values or packed codes, if they were already copied to the host.
    """
    values = payload.values
    if not isinstance(values, Codes):
        return [host.bytes_of(values if fetched is None else fetched)]
    sent, sections = host.to_cpu(values.packed) if fetched is None else fetched, []
    sections.append(host.bytes_of(values.scales))
    if compressor.quantizer.coding == "smallest":
        if device_codes_bodies(payload.device) and not _device().entropy_pays(rate, values.width):
            sections.append(memoryview(bytes([kernels.AS_PACKED])))
        else:
            sent = kernels.active().encode_codes(sent, values.n, values.width)
    return [*sections, host.bytes_of(sent)]


def unpack(
    reader: Reader, compressor: Compressor, spans: Spans, key: Key, device: torch.device = host.CPU
) -> Payload:
    """Returns the payload whose body comes next, and moves the reader past it.

    A device validates asynchronously: keep no result until `reader.end()` or `settle` has returned.

    Args:
        reader: a reader at the body's first byte.
        compressor: the sender's compressor, on which both sides have agreed.
        spans: the tensors' names and shapes.
        key: the sender's key.
        device: the device on which the payload will be added up.

    Raises:
        FrameError: the bytes are not such a body.
    """
    arguments = (compressor, spans, key, device)
    return once(reader, arguments, lambda: _unpack(reader, *arguments))


def _unpack(
    reader: Reader, compressor: Compressor, spans: Spans, key: Key, device: torch.device
) -> Payload:
    if isinstance(compressor, ByTensor):
        parts = [
            _unpack(reader, run.compressor, run.spans, run.key(key), device)
            for run in compressor.runs(spans)
        ]
        return compressor.joined(parts, spans, key, device)
    layout = compressor.in_round(key.round).layout(spans)
    sparsifier = compressor.sparsifier
    if sparsifier.sends_index:
        decoded = reader.index(layout.counts, layout.groups, layout.domains, layout.index_bytes)
        index: Tensor | None = host.to_device(decoded, device)
    else:
        index = sparsifier.select(host.empty(0, device=device), layout, key)
    return Payload(layout, index, read_values(reader, compressor, layout, device), key)


def read_values(
    reader: Reader, compressor: Compressor, layout: Layout, device: torch.device
) -> Tensor | Codes:
    """Returns the values, or the scales and codes, that follow a body's index section."""
    quantizer = compressor.quantizer
    if quantizer.scales == 0:
        return host.to_device(reader.values(layout.kept, "values"), device)
    scales = reader.floats(quantizer.scales * layout.n_blocks, "scales").view(-1, quantizer.scales)
    read = reader.coded if quantizer.coding == "smallest" else reader.codes
    packed = host.to_device(read(layout.n_codes, quantizer.width, quantizer.top, "codes"), device)
    return Codes(packed, layout.n_codes, quantizer.width, scales)


def pack_sparse(index: Tensor, values: Tensor, d: int) -> bytes:
    """Returns the body of a sparse vector: count, index section, float32 values.

    Args:
        index: (n,) int64 ascending.
        values: (n,) float32.
        d: the length of the vector.
    """
    counts, domain = host.ints([len(index)]), host.ints([0, d])
    section = kernels.active().encode_index(host.to_cpu(index), counts, domain, None)
    return len(index).to_bytes(6, "little") + as_bytes(section) + as_bytes(values)


def unpack_entries(reader: Reader, d: int) -> tuple[Tensor, Tensor]:
    """Returns the index, (n,) int64 ascending, and (n,) float32 values that `pack_sparse` wrote.

    Raises:
        FrameError: the bytes are not such a body.
    """
    n = int.from_bytes(reader.take(6, "count"), "little")
    if n > d or 4 * n > len(reader):
        reader.fail(f"{n} entries are announced; d is {d} and {len(reader)} bytes are left")
    counts, domain = host.ints([n]), host.ints([0, d])
    max_bytes = kernels.index_bytes_bound(counts, domain)
    index = reader.index(counts, domain, domain, max_bytes)
    return index, reader.floats(n, "values")


def once[T](reader: Reader, arguments: object, read: Callable[[], T]) -> T:
    """Returns `read()`. Inside `decoded_once`, the result is cached for the same bytes.

    Args:
        reader: the reader, which is moved past the bytes even if the result is cached.
        arguments: everything that the result depends on besides the bytes.
        read: reads the result from the reader.
    """
    cache = _cache.get()
    if cache is None:
        return read()
    frame, left = reader.place
    entry = cache.get((id(frame), left))
    if entry is not None and entry.arguments == arguments:
        reader.take(entry.used, "body")
        cached: T = entry.value
        return cached
    value = read()
    cache[id(frame), left] = _CacheEntry(frame, arguments, value, left - len(reader))
    if len(cache) > _CACHE_SIZE:
        cache.popitem(last=False)
    return value


@contextmanager
def decoded_once() -> Iterator[None]:
    """Inside this context a body that several workers of one process receive is decoded only once.

    The workers must receive the same object, as in a simulation.
    """
    token = _cache.set(OrderedDict())
    try:
        yield
    finally:
        _cache.reset(token)


@dataclass(frozen=True, eq=False)
class _CacheEntry:
    frame: object
    """Kept so that no other object can get its id."""
    arguments: object
    value: Any
    used: int


_CACHE_SIZE = 2048
_cache: ContextVar[OrderedDict[tuple[int, int], _CacheEntry] | None] = ContextVar(
    "decoded_bodies", default=None
)
