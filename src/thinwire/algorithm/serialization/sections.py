"""Sections: how many bytes of an update's frame are header, index, scales and values."""

from __future__ import annotations

from thinwire import kernels
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.slices import Slice, plan_slices, slice_bytes
from thinwire.algorithm.serialization.body import CLASSES, Reader, read_values
from thinwire.algorithm.serialization.frame import HEADER, Kind, address_of, peek_kind
from thinwire.algorithm.serialization.parts import UpdateParts
from thinwire.algorithm.serialization.update import read_places
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes


def sections(frame: Bytes, compressor: Compressor, spans: Spans) -> dict[str, int]:
    """Returns how many bytes of an UPDATE frame belong to each class; they add up to its length.

    It decodes the index section if values may be entropy-coded, and the whole body if tensors have
    different compressors; otherwise it costs nothing.

    Args:
        frame: the frame as it was sent.
        compressor: the compressor that produced the frame's payload.
        spans: the tensors that the payload covers; for a frame of PARTS, the whole ones.

    Raises:
        FrameError: the frame holds no such payload.

    Example:
        >>> import torch
        >>> from thinwire import Key, Sign, TopK
        >>> from thinwire.algorithm.serialization.body import pack
        >>> from thinwire.algorithm.serialization.frame import Address, Kind, seal
        >>> C, spans = TopK(k=40) >> Sign(), Spans.of(7850)
        >>> body = pack(C.compress(torch.randn(7850), Key(0)), C)
        >>> found = sections(seal(Kind.UPDATE, Address(0, 0, 0), body), C, spans)
        >>> found["header"], found["scale"], found["value"]
        (26, 4, 5)
    """
    if compressor.thins:
        compressor = compressor.in_round(address_of(frame).round)
    bodies: list[tuple[Bytes, Spans]] = [(memoryview(frame)[HEADER:], spans)]
    if peek_kind(frame) == Kind.PARTS:
        sent = UpdateParts.read(frame, address_of(frame), spans)
        bodies = [(body, sent.sharding.spans(number)) for number, body in sent.bodies.items()]
    sizes = dict.fromkeys(CLASSES, 0)
    for body, body_spans in bodies:
        reader = Reader(body, "frame")
        runs = plan_slices(compressor, body_spans, slice_bytes(body_spans.d, host.CPU), 1)
        for parts in runs:
            for name, nbytes in _run_sections(reader, parts, parts is runs[-1]).items():
                sizes[name] += nbytes
    return sizes | {"header": len(frame) - sum(sizes.values())}


def _run_sections(reader: Reader, parts: tuple[Slice, ...], last: bool) -> dict[str, int]:
    """Returns the sections of the next run of tensors; decodes only what their lengths need."""
    C = parts[0].run.compressor
    layout, quantizer = C.layout(parts[0].run.spans), C.quantizer
    left, scale = len(reader), 4 * quantizer.scales * layout.n_blocks
    if not C.sparsifier.sends_index:
        index = 0
    elif last and not (quantizer.scales and quantizer.coding == "smallest"):
        packed = kernels.packed_bytes(layout.n_codes, quantizer.width) if quantizer.scales else 0
        index = left - scale - (packed or 4 * layout.kept)
    else:
        for part in parts:
            read_places(reader, part, host.CPU)
        index = left - len(reader)
    if not last:
        read_values(reader, C, layout, host.CPU)
        left -= len(reader)
    value = left - index - scale
    if min(index, value) < 0:
        reader.fail(f"{left} bytes cannot be a payload of {C!r}")
    return {"index": index, "scale": scale, "value": value}
