"""Bodies: payloads to bytes and back; sizes are checked before memory is allocated."""

from __future__ import annotations

import importlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar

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

T = TypeVar("T")

CLASSES = ("header", "index", "scale", "value")


def device_codes_bodies(device: torch.device) -> bool:
    """Returns whether vectors are on a device that encodes and decodes bodies itself."""
    return device.type != "cpu" and kernels.active(device).name == "gpu"


def _device() -> Any:
    # Imported only where it is needed, since Triton takes a second to import.
    return importlib.import_module("thinwire.algorithm.serialization.device")


def reader_of(body: Bytes, where: str, device: torch.device) -> Reader:
    """Returns a reader for a body that will be added up on that device."""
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
        compressor: the operator that made it.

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

    They are the payload's own bytes if it is on the host, so do not change it while they are used.

    Args:
        payload: the payload to send.
        compressor: the operator that made it.
        rate: the link's speed in bytes per second, if known. Codes that a device makes are
            entropy-coded only if the link is slow enough for that to pay.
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


def index_section(at: Layout, index: Tensor, more: Tensor) -> tuple[memoryview, Tensor]:
    """Returns the bytes of an index, and another tensor of its device on the host: one wait."""
    if device_codes_bodies(index.device):
        section, more = _device().fetch_index_and_values(at, index, more)
    else:
        index, more = host.together_to_cpu(index, more)
        section = kernels.active().encode_index(index, at.counts, at.groups, at.domains)
    return host.bytes_of(section), more


def value_sections(
    payload: Payload, compressor: Compressor, rate: float, fetched: Tensor | None = None
) -> list[memoryview]:
    """Returns the bytes of a payload's scales and values.

    Args:
        payload: a payload of a single compressor.
        compressor: the operator that made it.
        rate: as for `in_pieces`.
        fetched: its values or packed codes on the host, if they were copied there already.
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

    A device checks what it reads: keep nothing before `reader.end()` or `settle` has returned.

    Args:
        reader: a reader before the body's first byte.
        compressor: the operator that made it; both sides have agreed on it.
        spans: the tensors.
        key: the sender's key.
        device: the device on which the payload will be added up.

    Raises:
        FrameError: the bytes are not such a body.
    """
    asked = (compressor, spans, key, device)
    return once(reader, asked, lambda: _unpack(reader, *asked))


def _unpack(
    reader: Reader, compressor: Compressor, spans: Spans, key: Key, device: torch.device
) -> Payload:
    if isinstance(compressor, ByTensor):
        parts = [
            _unpack(reader, run.compressor, run.spans, run.key(key), device)
            for run in compressor.runs(spans)
        ]
        return compressor.joined(parts, spans, key, device)
    at = compressor.in_round(key.round).layout(spans)
    sparsifier = compressor.sparsifier
    if sparsifier.sends_index:
        decoded = reader.index(at.counts, at.groups, at.domains, at.index_bytes)
        index: Tensor | None = host.to_device(decoded, device)
    else:
        index = sparsifier.select(host.empty(0, device=device), at, key)
    return Payload(at, index, read_values(reader, compressor, at, device), key)


def read_values(
    reader: Reader, compressor: Compressor, at: Layout, device: torch.device
) -> Tensor | Codes:
    """Returns the values, or the scales and codes, that follow a body's index section."""
    quantizer = compressor.quantizer
    if quantizer.scales == 0:
        return host.to_device(reader.values(at.kept, "values"), device)
    scales = reader.floats(quantizer.scales * at.n_blocks, "scales").view(-1, quantizer.scales)
    read = reader.coded if quantizer.coding == "smallest" else reader.codes
    packed = host.to_device(read(at.n_codes, quantizer.width, quantizer.top, "codes"), device)
    return Codes(packed, at.n_codes, quantizer.width, scales)


def pack_sparse(index: Tensor, values: Tensor, d: int) -> bytes:
    """Returns the body of a vector with few nonzero entries: count, index section, float32 values.

    Args:
        index: (n,) int64 ascending.
        values: (n,) float32.
        d: the length of the vector.
    """
    counts, domain = host.ints([len(index)]), host.ints([0, d])
    section = kernels.active().encode_index(host.to_cpu(index), counts, domain, None)
    return len(index).to_bytes(6, "little") + as_bytes(section) + as_bytes(values)


def unpack_entries(reader: Reader, d: int) -> tuple[Tensor, Tensor]:
    """Returns the entries that `pack_sparse` wrote: (n,) int64 ascending, (n,) float32.

    Raises:
        FrameError: the bytes are not such a body.
    """
    n = int.from_bytes(reader.take(6, "count"), "little")
    if n > d or 4 * n > len(reader):
        reader.fail(f"{n} entries are announced; d is {d} and {len(reader)} bytes are left")
    counts, domain = host.ints([n]), host.ints([0, d])
    most = kernels.index_bytes_bound(counts, domain)
    index = reader.index(counts, domain, domain, most)
    return index, reader.floats(n, "values")


def once(reader: Reader, asked: object, read: Callable[[], T]) -> T:
    """Returns what `read` reads next; within `decoded_once` it reads the same bytes only once.

    Args:
        reader: is moved past these bytes.
        asked: all that the result depends on besides the bytes.
        read: reads it from the reader.
    """
    known = _known.get()
    if known is None:
        return read()
    frame, left = reader.place
    found = known.get((id(frame), left))
    if found is not None and found.asked == asked:
        reader.take(found.used, "body")
        kept: T = found.value
        return kept
    value = read()
    known[id(frame), left] = _Known(frame, asked, value, left - len(reader))
    if len(known) > _MOST_KNOWN:
        known.popitem(last=False)
    return value


@contextmanager
def decoded_once() -> Iterator[None]:
    """Inside this context a body that several workers of one process receive is decoded only once.

    They must receive the same object, as in a simulation.
    """
    token = _known.set(OrderedDict())
    try:
        yield
    finally:
        _known.reset(token)


@dataclass(frozen=True, eq=False)
class _Known:
    frame: object
    """Kept so that no other object can get its id."""
    asked: object
    value: Any
    used: int


_MOST_KNOWN = 2048
_known: ContextVar[OrderedDict[tuple[int, int], _Known] | None] = ContextVar("known", default=None)
