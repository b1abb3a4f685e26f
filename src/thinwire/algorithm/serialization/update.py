"""Update: a message's content in little more memory than its bytes, decoded piece by piece.

Its values stay packed codes. The places of its entries stay decoded only if that takes little
memory; otherwise their bytes are kept, and read again when they are needed.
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

ROOM = 0.85
"""Bytes for each entry of a vector that the decoded places of all its updates may take."""
BITMAP_FROM = 4
"""A mask is sent as it is if at least one entry in so many is kept. Gaps could save an eighth of
the update at most, and take ten times as long to write and read."""

Places = Tensor | Bytes | None
"""Which entries of a slice are kept: an index of int64, a mask of uint8 on the host, the index
section that holds one of them, or None for all."""


@dataclass(frozen=True, eq=False)
class Update:
    """One worker's compressed update.

    Args:
        compressor: the operator that made it.
        payload: its values; it has no index.
        slices: of the vector, in order.
        places: for each slice.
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
        """How many entries it has."""
        return self.payload.layout.kept

    def entries(self, cuts: Sequence[int]) -> Iterator[Entries]:
        """Yields the decoded entries from each cut to the next.

        Args:
            cuts: ascending from 0 to d; every slice begins at one of them.
        """
        at = 0
        for part, places in zip(self.slices, self.places, strict=True):
            end = at
            while cuts[end] < part.high:
                end += 1
            if end > at:
                own = cuts[at : end + 1]
                yield from starmap(self._decoder(part, places, own), pairwise(own))
            at = end

    def vectors(self, ranges: Sequence[tuple[int, int]]) -> Iterator[Tensor]:
        """Yields the entries low:high of each range as a vector, with zeros where none was sent.

        Args:
            ranges: in order; two may overlap only inside one tensor.
        """
        edges, device = {edge for each in ranges for edge in each}, self.payload.device
        slices, add = zip(self.slices, self.places, strict=True), kernels.active(device).add_entries
        (part, places), decode = next(slices), None
        for low, high in ranges:
            vector, at = host.zeros(high - low, device), low
            while at < high:
                while part.high <= at:
                    (part, places), decode = next(slices), None
                if decode is None:
                    inside = sorted(edge for edge in edges if part.low < edge < part.high)
                    decode = self._decoder(part, places, [part.low, *inside, part.high])
                end = min(high, part.high)
                add(vector[at - low : end - low], decode(at, end), 1.0)
                at = end
            yield vector

    def _decoder(
        self, part: Slice, places: Places, cuts: Sequence[int]
    ) -> Callable[[int, int], Entries]:
        """Returns what decodes a slice's entries between any two of these cuts."""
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
    """Returns how many entries of a slice are kept before each cut."""
    if places is None:
        return cuts
    if len(cuts) == 2:
        return [0, kept]
    if places.dtype == torch.uint8:
        return list(masks.ones_before(places, np.array(cuts)).tolist())
    edges = host.to_device(host.ints(cuts), places.device)
    return host.to_cpu(torch.searchsorted(places, edges)).tolist()


def compact(places: Tensor | None, section: Bytes, part: Slice, N: int) -> Places:
    """Returns the places of a slice, or their bytes if N like them would take too much memory."""
    if places is None or not len(section) or part.layout.d < LONG:
        return places
    return places if N * places.nbytes <= ROOM * part.layout.d else section


def read_update(
    reader: Reader, C: Compressor, spans: Spans, key: Key, device: torch.device,
    slices: tuple[tuple[Slice, ...], ...], N: int,
) -> Update:  # fmt: skip
    """Returns the update whose body comes next, all of it checked, and moves the reader past it.

    A device checks what it reads: keep nothing before `reader.end()` or `settle` has returned.

    Args:
        reader: before the body's first byte.
        C: the operator that made it.
        spans: the tensors.
        key: the sender's key.
        device: the device on which it will be added up.
        slices: what `slices_of` returns for them.
        N: how many updates of these tensors are held at a time.

    Raises:
        FrameError: the bytes are not such a body.
    """

    def read() -> Update:
        runs, kept = [], []
        for parts in slices:
            run = parts[0].run
            own, at, sparsifier = (
                run.key(key),
                run.compressor.layout(run.spans),
                run.compressor.sparsifier,
            )
            for part in parts:
                rest = reader.rest
                if sparsifier.sends_index:
                    places = read_places(reader, part, device)
                else:
                    places = sparsifier.select(host.empty(0, device=device), part.layout, own)
                kept.append((part, compact(places, rest[: len(rest) - len(reader)], part, N)))
            runs.append(Payload(at, None, read_values(reader, run.compressor, at, device), own))
        return Update.of(C, spans, key, device, runs, kept)

    return once(reader, (C, spans, key, device, slices), read)


# The index section of a dense slice: a mask, tensor by tensor.


@dataclass(frozen=True, eq=False)
class _Domain:
    """One tensor of a slice, as the index codes see it.

    Args:
        low: its first entry in the slice.
        high: one past its last.
        kept: how many are kept.
        cut: counts, groups and domains of this tensor alone.
        most: the most bytes of its index section.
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
def _domains(at: Layout) -> tuple[_Domain, ...]:
    if at.groups is at.domains:
        firsts = list(range(len(at.domains)))
    else:
        firsts = torch.searchsorted(at.groups, at.domains).tolist()
    found = []
    each = zip(
        pairwise(at.domains.tolist()), pairwise(firsts), at.domain_counts.tolist(), strict=True
    )
    for (low, high), (a, b), kept in each:
        if b == a + 1:
            found.append(_Domain(low, high, kept, *_of_one_group(high - low, kept)))
            continue
        cut = at.counts[a:b], at.groups[a : b + 1] - low, host.ints([0, high - low])
        found.append(_Domain(low, high, kept, cut, kernels.index_bytes_bound(*cut)))
    return tuple(found)


@lru_cache(maxsize=512)
def _of_one_group(length: int, kept: int) -> tuple[tuple[Tensor, Tensor, Tensor], int]:
    """Returns `cut` and `most` of a `_Domain`, which a model's tensors of one size share."""
    cut = host.ints([kept]), host.ints([0, length]), host.ints([0, length])
    return cut, kernels.index_bytes_bound(*cut)


def write_mask(mask: Tensor | None, at: Layout) -> bytes:
    """Returns the index section of a mask on the host; None stands for every entry."""
    sections: list[Bytes] = []
    for own in _domains(at):
        length = own.high - own.low
        if mask is None or own.kept in (0, length):
            sections.append(bytes([ALL_OR_NONE]))
        elif BITMAP_FROM * own.kept >= length and own.bitmap_bytes <= own.most:
            sections += [bytes([BITMAP]), masks.bitmap_of(mask, own.low, own.high).data]
        else:
            index = masks.index_of(mask, own.low, own.high)
            sections.append(host.bytes_of(kernels.active().encode_index(index, *own.cut)))
    return b"".join(sections)


def read_places(reader: Reader, part: Slice, device: torch.device) -> Tensor | None:
    """Reads a slice's index section: as an index on the device, or if it is dense as a mask.

    Raises:
        FrameError: the bytes are no such section.
    """
    at = part.layout
    if not part.is_dense:
        return host.to_device(
            reader.index(at.counts, at.groups, at.domains, at.index_bytes), device
        )
    mask = None if at.kept == at.d else masks.empty_mask(at.d)
    for own in _domains(at):
        rest, length = reader.rest, own.high - own.low
        if mask is None and len(rest) and rest[0] == ALL_OR_NONE:
            reader.take(1, "index section")
            continue
        bitmap = _valid_bitmap(rest, own)
        if bitmap is None:
            # Another code, or broken bytes: this names the problem. On the host, also for a device.
            bitmap = masks.mask_of(Reader.index(reader, *own.cut, own.most), length)
        else:
            reader.take(own.bitmap_bytes, "index section")
        if mask is not None:
            masks.set_bits(mask, own.low, bitmap.numpy()[: own.bitmap_bytes - 1])
    return mask


def _valid_bitmap(data: memoryview, own: _Domain) -> Tensor | None:
    """Returns the mask of one tensor if the bytes begin with a valid bitmap of it."""
    if not (own.bitmap_bytes <= min(own.most, len(data)) and data[0] == BITMAP):
        return None
    mask, (counts, groups, _) = masks.empty_mask(own.high - own.low), own.cut
    masks.set_bits(mask, 0, np.frombuffer(data[1 : own.bitmap_bytes], np.uint8))
    # The last count is that of the padding.
    found = np.diff(masks.ones_before(mask, np.append(groups.numpy(), 8 * own.bitmap_bytes - 8)))
    return mask if np.array_equal(found, np.append(counts.numpy(), 0)) else None
