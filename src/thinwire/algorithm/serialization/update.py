"""Update: a message's content, stored in little more than its bytes and decoded piece by piece.

The values stay packed as codes. The positions of the kept elements, called *places*, stay decoded
only if that takes little memory. Otherwise their bytes are kept, and decoded again when needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise, starmap

import numpy as np
import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Compressor, Payload
from thinwire.algorithm.compress.layout import Layout
from thinwire.algorithm.compress.slices import LONG, Slice, values_between
from thinwire.algorithm.serialization.body import Reader, once, read_values, reader_of
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.kernels import Entries, masks
from thinwire.kernels.conventions import ALL_OR_NONE, BITMAP

PLACES_BYTES_PER_ELEMENT = 0.85
"""The memory budget for the decoded places of all updates, in bytes per element of the vector."""
BITMAP_FROM = 4
"""A mask is sent as a bitmap if at least 1/BITMAP_FROM of the elements are kept. Encoding gaps
would save at most an eighth of the update, and take ten times as long to write and read."""

Places = Tensor | Bytes | None
"""The kept elements of a slice: an int64 index, a uint8 mask on the host, the index section that
encodes one of these, or None for all elements."""


@dataclass(frozen=True, eq=False)
class Update:
    """One worker's compressed update.

    Args:
        compressor: the compressor that produced the update.
        payload: the update's values, without an index.
        slices: the slices of the vector, in order.
        places: the kept elements of each slice.
    """

    compressor: Compressor
    payload: Payload
    slices: tuple[Slice, ...]
    places: tuple[Places, ...]

    @staticmethod
    def of(
        C: Compressor, spans: Spans, key: Key, device: torch.device,
        runs: Sequence[Payload], kept: Sequence[tuple[Slice, Places]],
    ) -> Update:  # fmt: skip
        """Returns the update with these payloads for its runs, and these places for its slices."""
        payload = C.joined(runs, spans, key, device) if isinstance(C, ByTensor) else runs[0]
        return Update(C, payload, tuple(s for s, _ in kept), tuple(p for _, p in kept))

    @property
    def kept(self) -> int:
        """The number of elements that the update keeps."""
        return self.payload.layout.kept

    def entries(self, cuts: Sequence[int]) -> Iterator[Entries]:
        """Yields the decoded elements between each pair of consecutive offsets in `cuts`.

        Args:
            cuts: ascending offsets from 0 to d, which include the start of every slice.
        """
        first = 0
        for part, places in zip(self.slices, self.places, strict=True):
            end = first
            while cuts[end] < part.high:
                end += 1
            if end > first:
                slice_cuts = cuts[first : end + 1]
                yield from starmap(self._decoder(part, places, slice_cuts), pairwise(slice_cuts))
            first = end

    def vectors(self, ranges: Sequence[tuple[int, int]]) -> Iterator[Tensor]:
        """Yields the elements low:high of each range as a vector, with zeros where none was sent.

        Args:
            ranges: in order; two may overlap only inside one tensor.
        """
        edges, device = {edge for extent in ranges for edge in extent}, self.payload.device
        slices, add = zip(self.slices, self.places, strict=True), kernels.active(device).add_entries
        (part, places), decode = next(slices), None
        for low, high in ranges:
            vector, position = host.zeros(high - low, device), low
            while position < high:
                while part.high <= position:
                    (part, places), decode = next(slices), None
                if decode is None:
                    inside = sorted(edge for edge in edges if part.low < edge < part.high)
                    decode = self._decoder(part, places, [part.low, *inside, part.high])
                end = min(high, part.high)
                add(vector[position - low : end - low], decode(position, end), 1.0)
                position = end
            yield vector

    def _decoder(
        self, part: Slice, places: Places, cuts: Sequence[int]
    ) -> Callable[[int, int], Entries]:
        """Returns a function that decodes a slice's elements between any two of these offsets."""
        C, device = part.run.compressor, self.payload.device
        payload = self.payload.parts[part.run.number] if self.payload.parts else self.payload
        if not C.quantizer.by_block:
            payload = Payload(payload.layout, None, C.values(payload), payload.key)
        if isinstance(places, bytes | memoryview):
            places = read_places(
                reader_of(places, "an update that was valid", device), part, device
            )
        before = _kept_before(places, [cut - part.low for cut in cuts], part.layout.kept)
        firsts, index, mask = dict(zip(cuts, before, strict=True)), places, None
        if places is not None and places.dtype == torch.uint8:
            mask, index = host.to_device(places, device), None

        def decode(low: int, high: int) -> Entries:
            a, b = firsts[low], firsts[high]
            if isinstance(payload.values, Tensor):
                values = payload.values[part.first + a : part.first + b]
            else:
                values = values_between(C, payload, part.first + a, part.first + b)
            return Entries(values, None if index is None else index[a:b], mask, low - part.low)

        return decode


def _kept_before(places: Tensor | None, cuts: list[int], kept: int) -> list[int]:
    """Returns how many elements of a slice are kept before each offset in `cuts`."""
    if places is None:
        return cuts
    if len(cuts) == 2:
        return [0, kept]
    if places.dtype == torch.uint8:
        return list(masks.ones_before(places, np.array(cuts)).tolist())
    edges = host.to_device(host.ints(cuts), places.device)
    return host.to_cpu(torch.searchsorted(places, edges)).tolist()


def compact(places: Tensor | None, section: Bytes, part: Slice, N: int) -> Places:
    """Returns the places of a slice, or their bytes if N updates' places would be too large."""
    if places is None or not len(section) or part.layout.d < LONG:
        return places
    return places if N * places.nbytes <= PLACES_BYTES_PER_ELEMENT * part.layout.d else section


def read_update(
    reader: Reader, C: Compressor, spans: Spans, key: Key, device: torch.device,
    slices: tuple[tuple[Slice, ...], ...], N: int,
) -> Update:  # fmt: skip
    """Reads and validates the update whose body comes next, and moves the reader past it.

    A device validates asynchronously: keep no result until `reader.end()` or `settle` has returned.

    Args:
        reader: a reader at the body's first byte.
        C: the sender's compressor.
        spans: the tensors' names and shapes.
        key: the sender's key.
        device: the device on which the update will be summed.
        slices: the result of `plan_slices` for these tensors.
        N: how many updates of these tensors are held at a time.

    Raises:
        FrameError: the bytes are not such a body.
    """

    def read() -> Update:
        runs, kept = [], []
        for parts in slices:
            run = parts[0].run
            run_key, layout, sparsifier = (
                run.key(key),
                run.compressor.layout(run.spans),
                run.compressor.sparsifier,
            )
            for part in parts:
                rest = reader.rest
                if sparsifier.sends_index:
                    places = read_places(reader, part, device)
                else:
                    places = sparsifier.select(host.empty(0, device=device), part.layout, run_key)
                kept.append((part, compact(places, rest[: len(rest) - len(reader)], part, N)))
            runs.append(
                Payload(layout, None, read_values(reader, run.compressor, layout, device), run_key)
            )
        return Update.of(C, spans, key, device, runs, kept)

    return once(reader, (C, spans, key, device, slices), read)


# The index section of a dense slice: a mask, tensor by tensor.


@dataclass(frozen=True, eq=False)
class _Domain:
    """One tensor of a slice, whose indices are encoded together.

    Args:
        low: the position of the tensor's first element in the slice.
        high: one past the position of its last element.
        kept: the number of kept elements.
        cut: counts, groups and domains of this tensor alone.
        most: the maximum size in bytes of the tensor's index section.
    """

    low: int
    high: int
    kept: int
    cut: tuple[Tensor, Tensor, Tensor]
    most: int

    @property
    def bitmap_bytes(self) -> int:
        return 1 + (self.high - self.low + 7) // 8


@lru_cache(maxsize=512)
def _domains(layout: Layout) -> tuple[_Domain, ...]:
    if layout.groups is layout.domains:
        firsts = list(range(len(layout.domains)))
    else:
        firsts = torch.searchsorted(layout.groups, layout.domains).tolist()
    domains = []
    extents = zip(
        pairwise(layout.domains.tolist()),
        pairwise(firsts),
        layout.domain_counts.tolist(),
        strict=True,
    )
    for (low, high), (a, b), kept in extents:
        if b == a + 1:
            domains.append(_Domain(low, high, kept, *_single_group(high - low, kept)))
            continue
        cut = layout.counts[a:b], layout.groups[a : b + 1] - low, host.ints([0, high - low])
        domains.append(_Domain(low, high, kept, cut, kernels.index_bytes_bound(*cut)))
    return tuple(domains)


@lru_cache(maxsize=512)
def _single_group(length: int, kept: int) -> tuple[tuple[Tensor, Tensor, Tensor], int]:
    """Returns `cut` and `most` of a `_Domain`, which a model's tensors of one size share."""
    cut = host.ints([kept]), host.ints([0, length]), host.ints([0, length])
    return cut, kernels.index_bytes_bound(*cut)


def write_mask(mask: Tensor | None, layout: Layout) -> bytes:
    """Returns the index section of a mask on the host; None stands for every entry."""
    sections: list[Bytes] = []
    for domain in _domains(layout):
        length = domain.high - domain.low
        if mask is None or domain.kept in (0, length):
            sections.append(bytes([ALL_OR_NONE]))
        elif BITMAP_FROM * domain.kept >= length and domain.bitmap_bytes <= domain.most:
            sections += [bytes([BITMAP]), masks.bitmap_of(mask, domain.low, domain.high).data]
        else:
            index = masks.index_of(mask, domain.low, domain.high)
            sections.append(host.bytes_of(kernels.active().encode_index(index, *domain.cut)))
    return b"".join(sections)


def read_places(reader: Reader, part: Slice, device: torch.device) -> Tensor | None:
    """Reads a slice's index section: as an index on the device, or if it is dense as a mask.

    Raises:
        FrameError: the bytes are no such section.
    """
    layout = part.layout
    if not part.is_dense:
        return host.to_device(
            reader.index(layout.counts, layout.groups, layout.domains, layout.index_bytes), device
        )
    mask = None if layout.kept == layout.d else masks.empty_mask(layout.d)
    for domain in _domains(layout):
        rest, length = reader.rest, domain.high - domain.low
        if mask is None and len(rest) and rest[0] == ALL_OR_NONE:
            reader.take(1, "index section")
            continue
        bitmap = _valid_bitmap(rest, domain)
        if bitmap is None:
            # Another encoding, or broken bytes. Decode on the host, even for a device, so that an
            # error names the problem.
            bitmap = masks.mask_of(Reader.index(reader, *domain.cut, domain.most), length)
        else:
            reader.take(domain.bitmap_bytes, "index section")
        if mask is not None:
            masks.set_bits(mask, domain.low, bitmap.numpy()[: domain.bitmap_bytes - 1])
    return mask


def _valid_bitmap(data: memoryview, domain: _Domain) -> Tensor | None:
    """Returns the mask of one tensor if the bytes begin with a valid bitmap of it."""
    if not (domain.bitmap_bytes <= min(domain.most, len(data)) and data[0] == BITMAP):
        return None
    mask, (counts, groups, _) = masks.empty_mask(domain.high - domain.low), domain.cut
    masks.set_bits(mask, 0, np.frombuffer(data[1 : domain.bitmap_bytes], np.uint8))
    # The last count is that of the padding.
    found = np.diff(masks.ones_before(mask, np.append(groups.numpy(), 8 * domain.bitmap_bytes - 8)))
    return mask if np.array_equal(found, np.append(counts.numpy(), 0)) else None
