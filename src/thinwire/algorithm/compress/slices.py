"""Slices: a long vector is compressed a few whole tensors at a time, with the same result.

    tensors   | embedding        | a | b | c | d   | e | f |
    slices    | 0                | 1         | 2           |      selected and quantized in turn
    message   index sections of 0, 1, 2; all scales; all codes    as if it were made at once

A round therefore needs temporary memory for one slice, not for the whole model. Slices do not
affect the wire format, so each rank may choose its own. A tensor is never split, since its largest
elements must be selected together.

If a slice keeps many elements, their positions are stored as a mask, with one bit per element. An
int64 index would take 64 bits per kept element.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import Compressor
from thinwire.algorithm.compress.by_tensor import ByTensor, Run
from thinwire.algorithm.compress.layout import Codes, Layout, Payload
from thinwire.algorithm.compress.pending import Pending
from thinwire.base import host
from thinwire.base.flat import Spans, starts_of
from thinwire.base.rng import Key
from thinwire.kernels import BLOCK, packed_bytes
from thinwire.kernels.conventions import CHUNK

LONG = 1 << 16
"""The minimum number of elements per 8 tensors for a mask. In shorter slices an index is faster."""
SPARSE = 8
"""A slice that keeps at most 1/SPARSE of its elements uses an index instead of a mask."""
LEAST_BYTES = 1 << 21
"""The smallest memory budget for the temporaries of a slice, in bytes."""


@dataclass(frozen=True, eq=False)
class Slice:
    """Consecutive whole tensors that share one compressor and are compressed together.

    Args:
        run: the run of tensors to which this slice belongs.
        low: the position of the slice's first element in the whole vector.
        tensor: the index of the slice's first tensor in the whole vector.
        layout: the layout of a message that covers only this slice.
        first: the number of elements that the run keeps before this slice.
    """

    run: Run
    low: int
    tensor: int
    layout: Layout
    first: int

    @property
    def high(self) -> int:
        """One past the position of the slice's last element in the whole vector."""
        return self.low + self.layout.d

    @cached_property
    def is_dense(self) -> bool:
        """Whether the slice keeps enough elements to use a mask, or keeps all and needs no mask."""
        layout = self.layout
        # A mask is encoded tensor by tensor, whereas an index is encoded in one call.
        is_long = layout.d >= LONG * max(1, (len(layout.domains) - 1) // 8)
        return is_sliceable(self.run.compressor) and is_long and SPARSE * layout.kept > layout.d

    @cached_property
    def kept_starts(self) -> Tensor:
        """(T + 1,) int64, where each tensor begins among the kept elements."""
        return starts_of(self.layout.domain_counts)

    @cached_property
    def padded(self) -> Layout:
        """The layout of the slice's values, preceded by zeros up to their offset within a chunk.

        The order of summation and the packing of codes depend on that offset.
        """
        layout, padding = self.layout, self.first % CHUNK
        if padding:
            blocks = torch.cat([host.ints([0]), layout.blocks + padding])
            layout = replace(layout, blocks=blocks, codes=blocks)
        return replace(layout, skipped=self.first - padding)


def is_sliceable(C: Compressor) -> bool:
    """Returns whether the compressor treats each tensor by itself."""
    scope = C.sparsifier.scope or C.quantizer.scope
    return C.sparsifier.by_group and C.quantizer.by_block and scope != "global"


def slice_bytes(d: int, device: torch.device, vectors: bool = False) -> int:
    """Returns the memory budget in bytes for a slice's temporaries in a model of d parameters."""
    # The host waits for a device a few times per slice, so devices get fewer, larger slices.
    if device == host.CPU:
        # On a CPU, each slice has a millisecond of call overhead, which matters for a small model.
        return max(4 * LEAST_BYTES, d // 3)
    # If slices are computed as vectors, a small model would need many of them. A few more megabytes
    # save their kernel launches.
    return max(8 * LEAST_BYTES if vectors else LEAST_BYTES, d)


@lru_cache(maxsize=4096)
def plan_slices(
    C: Compressor, spans: Spans, max_bytes: int | None, N: int, vectors: bool = False
) -> tuple[tuple[Slice, ...], ...]:
    """Returns the slices of each run of tensors with one compressor.

    Args:
        C: the compressor of one round.
        spans: the tensors' names and shapes.
        max_bytes: the memory budget in bytes for a slice's temporaries, which only a slice of a
            single tensor may exceed; None for no limit.
        N: the number of updates that are decoded together.
        vectors: whether each slice is computed as a vector, even if few elements are kept.

    Example:
        >>> from thinwire import TopK
        >>> spans = Spans(("a", "b", "c"), ((900,), (50,), (50,)))
        >>> [(s.low, s.high, s.first) for s in plan_slices(TopK(density=0.1), spans, 500, 2)[0]]
        [(0, 900, 0), (900, 1000, 90)]
    """
    runs = C.runs(spans) if isinstance(C, ByTensor) else (Run(0, C, 0, slice(0, spans.d), spans),)
    return tuple(_slices(run, max_bytes, N, vectors) for run in runs)


def _slices(run: Run, max_bytes: int | None, N: int, vectors: bool) -> tuple[Slice, ...]:
    C, spans = run.compressor, run.spans
    run_layout = C.layout(spans)
    if max_bytes is None or not is_sliceable(C):
        return (Slice(run, run.entries.start, run.first, run_layout, 0),)
    # Dense slices are made smaller than the memory budget allows, so that they stay in the cache.
    dense = vectors or SPARSE * run_layout.kept > run_layout.d
    costs = 16 * spans.starts.diff() if dense else 12 * max(N, 2) * run_layout.domain_counts
    cuts, used_bytes = [0], 0
    for t, cost in enumerate(costs.tolist()):
        if used_bytes and cost and used_bytes + cost > max_bytes:
            cuts.append(t)
            used_bytes = 0
        used_bytes += cost
    slices, first = [], 0
    for a, b in zip(cuts, [*cuts[1:], len(costs)], strict=True):
        layout = C.layout(Spans(spans.names[a:b], spans.shapes[a:b], spans.shares[a:b]))
        slices.append(
            Slice(run, run.entries.start + int(spans.starts[a]), run.first + a, layout, first)
        )
        first += layout.kept
    return tuple(slices)


def select(u: Pending, part: Slice, key: Key) -> tuple[Tensor | None, Tensor]:
    """Returns the positions and values of the elements that a slice keeps of the whole vector u.

    Returns:
        The positions and the values. The positions are an index, a mask if the slice is dense, or
        None for every element. The values are (n,) float32, preceded by the zeros of
        `Slice.padded`.
    """
    layout, padding = part.layout, part.first % CHUNK
    if not part.is_dense:
        read = u.piece(part.low, part.high).to_read()
        index, values = part.run.compressor.sparsifier.take(read, layout, key)
        return index, torch.cat([host.zeros(padding, values.device), values]) if padding else values
    # Also compute the last elements of the previous slice, and zero them: this pads without a copy.
    values = u.piece(part.low - padding, part.high).vector()
    values[:padding] = 0
    if layout.kept == layout.d:
        return None, values
    mask = kernels.active(values.device).keep_largest(
        values[padding:], layout.groups, layout.counts
    )
    return mask, values[: padding + layout.kept]


class Collected:
    """The values of a message, or their codes, collected slice by slice.

    Args:
        whole: the layout of the message.
    """

    def __init__(self, whole: Layout) -> None:
        self._n = whole.kept
        self._buffer: Tensor | None = None
        self._scales: list[Tensor] = []
        self._width = 0
        self._unfinished: Tensor | None = None

    def add(self, part: Slice, values: Tensor | Codes) -> None:
        """Appends the values of the next slice, which have the layout `Slice.padded`."""
        padding, end = part.first % CHUNK, part.first + part.layout.kept
        if isinstance(values, Tensor):
            if self._buffer is None:
                self._buffer = host.empty(self._n, device=values.device)
            self._buffer[part.first : end] = values[padding:]
            return
        width, table = values.width, kernels.active(values.packed.device)
        if self._buffer is None:
            self._buffer = host.empty(
                packed_bytes(self._n, width), torch.uint8, values.packed.device
            )
        self._width = width
        self._scales.append(values.scales[1:] if padding else values.scales)
        # Codes are packed in blocks. The first block also holds the previous slice's last codes.
        shared, n = part.first % BLOCK, values.n - padding // BLOCK * BLOCK
        packed = values.packed[packed_bytes(values.n - n, width) :]
        if self._unfinished is not None and shared:
            block = packed[: packed_bytes(min(n, BLOCK), width)]
            codes = table.unpack(block, min(n, BLOCK), width)
            codes[:shared] = self._unfinished
            block.copy_(table.pack(codes, width))
        self._buffer[packed_bytes(part.first - shared, width) :][: len(packed)] = packed
        last = packed[packed_bytes(n // BLOCK * BLOCK, width) :]
        self._unfinished = table.unpack(last, n % BLOCK, width) if end < self._n else None

    def values(self) -> Tensor | Codes:
        """Returns the same result as calling `Quantizer.encode` on all values at once."""
        assert self._buffer is not None
        if not self._width:
            return self._buffer
        return Codes(self._buffer, self._n, self._width, torch.cat(self._scales))


def values_between(C: Compressor, payload: Payload, first: int, last: int) -> Tensor:
    """Returns `C.values(payload)[first:last]`, and decodes little more than that."""
    layout, codes = payload.layout, payload.values
    if not isinstance(codes, Codes) or not C.quantizer.by_block or last - first == layout.kept:
        values = C.values(payload)
        return values if last - first == len(values) else values[first:last]
    if first == last:
        return host.empty(0, device=payload.device)
    low, high = first // BLOCK * BLOCK, min(layout.kept, -(-last // BLOCK) * BLOCK)
    range_layout, blocks = _layout_between(layout, low, high)
    packed = codes.packed[packed_bytes(low, codes.width) : packed_bytes(high, codes.width)]
    range_codes = Codes(packed, high - low, codes.width, codes.scales[blocks])
    return C.quantizer.decode(range_codes, range_layout, payload.key)[first - low : last - low]


@lru_cache(maxsize=512)
def _layout_between(layout: Layout, low: int, high: int) -> tuple[Layout, slice]:
    """Returns the layout of the codes low:high, and the range of blocks that they belong to."""
    starts = layout.blocks.numpy()
    a, b = int(starts.searchsorted(low, "right")) - 1, int(starts.searchsorted(high))
    blocks = torch.from_numpy(starts[a : b + 1].clip(low, high) - low)
    return replace(layout, blocks=blocks, codes=blocks), slice(a, b)
