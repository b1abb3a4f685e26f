"""Encodes a worker's update and decodes the other workers' updates, one slice at a time."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Codes, Compressor, Payload
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.compress.slices import Collected, Slice, plan_slices, select, slice_bytes
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import (
    NONFINITE_BODY,
    first_nonfinite,
    largest,
    nonfinite_once_encoded,
)
from thinwire.algorithm.serialization.body import Reader, in_pieces, index_section, value_sections
from thinwire.algorithm.serialization.frame import Kind
from thinwire.algorithm.serialization.update import Places, Update, compact, read_update, write_mask
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.kernels import PendingUpdate


@dataclass(frozen=True)
class Codec:
    """Encodes and decodes the updates of one round.

    Args:
        ctx: the round's context, which provides the compressor, the tensors and the key.
        held: how many updates of these tensors a rank holds at a time.
        sliced: whether to process the tensors in slices, which limits memory if there are many.
    """

    ctx: RoundContext
    held: int
    sliced: bool = True

    def slices(self, vectors: bool = False) -> tuple[tuple[Slice, ...], ...]:
        """Returns the slices of each run of tensors with one compressor; see `plan_slices`."""
        ctx = self.ctx
        max_bytes = slice_bytes(ctx.spans.d, ctx.device, vectors) if self.sliced else None
        return plan_slices(ctx.compressor, ctx.spans, max_bytes, self.held, vectors)

    def message(self, u: Pending) -> tuple[Bytes, Update | None]:
        """Returns the frame and update for C(u), or an ALARM or CHANGED frame and None."""
        if self.ctx.changed:
            return self.ctx.seal(Kind.CHANGED), None
        encoded = self.encode(u)
        if isinstance(encoded, int):
            return self.ctx.seal(Kind.ALARM, encoded.to_bytes(NONFINITE_BODY, "little")), None
        body, update = encoded
        return self.ctx.seal(Kind.UPDATE, *body), update

    def encode(self, u: Pending) -> tuple[list[Bytes], Update] | int:
        """Returns C(u) as body sections and an `Update`, or the first non-finite tensor's index."""
        ctx, runs = self.ctx, []
        body: list[Bytes] = []
        kept: list[tuple[Slice, Places]] = []
        for parts in self.slices(u.takes_memory):
            at_once = len(parts) == 1 and not parts[0].is_dense
            encoded = (self._at_once if at_once else self._in_slices)(u, parts, body, kept)
            if isinstance(encoded, int):
                return encoded
            runs.append(encoded)
        return body, Update.of(ctx.compressor, ctx.spans, ctx.key, ctx.device, runs, kept)

    def read(self, reader: Reader, rank: int) -> Update:
        """Reads the update of `rank` from the reader's current position; see `read_update`."""
        ctx = self.ctx
        settings = ctx.compressor, ctx.spans, ctx.compression_key(rank), ctx.device
        return read_update(reader, *settings, self.slices(), self.held)

    def _at_once(
        self, u: Pending, parts: tuple[Slice, ...], body: list[Bytes],
        kept: list[tuple[Slice, Places]],
    ) -> Payload | int:  # fmt: skip
        """Encodes a run with a single sparse or short slice, and appends to `body` and `kept`."""
        (part,), ctx = parts, self.ctx
        run, C = part.run, part.run.compressor
        read = u.piece(part.low, part.high).to_read()
        payload, broken = _checked_payload(read, C, run.spans, run.key(ctx.key), ctx.device)
        if broken >= 0 or payload is None:
            return run.first + broken
        sections = in_pieces(payload, C, ctx.rate)
        body += sections
        section = sections[0] if C.sends_index else b""
        kept.append((part, compact(payload.index, section, part, self.held)))
        return replace(payload, index=None)

    def _in_slices(
        self, u: Pending, parts: tuple[Slice, ...], body: list[Bytes],
        kept: list[tuple[Slice, Places]],
    ) -> Payload | int:  # fmt: skip
        """Encodes any other run slice by slice, and appends to `body` and `kept`."""
        run = parts[0].run
        C, key = run.compressor, run.key(self.ctx.key)
        whole = C.layout(run.spans)
        collected = Collected(whole)
        # Finite scales imply finite values. Checking the values would wait for the device again.
        Q = C.quantizer
        by_scales = self.ctx.device != host.CPU and Q.scales and Q.scales_show_nonfinite
        for part in parts:
            places, values = select(u, part, key)
            if not by_scales and (broken := _first_nonfinite(values, part)) >= 0:
                return part.tensor + broken
            sent = Payload(part.padded, None, Q.encode(values, part.padded, key), key)
            unsure = isinstance(sent.values, Codes) and not largest(sent, C) < host.LARGEST
            if unsure and by_scales and (broken := _first_nonfinite(values, part)) >= 0:
                return part.tensor + broken
            del values  # Free the values before the index section is allocated.
            # Finite values may become infinite when they are rescaled.
            if unsure and (broken := _first_nonfinite(C.values(sent), part)) >= 0:
                return part.tensor + broken
            collected.add(part, sent.values)
            section: Bytes = b""
            if part.is_dense and C.sends_index:
                places = None if places is None else host.to_cpu(places)
                section = write_mask(places, part.layout)
            elif places is not None:
                section, _ = index_section(part.layout, places, places[:0].view(torch.uint8))
            body.append(section)
            kept.append((part, compact(places, section, part, self.held)))
        payload = Payload(whole, None, collected.values(), key)
        body += value_sections(payload, C, self.ctx.rate)
        return payload


def _checked_payload(
    u: Tensor | PendingUpdate, C: Compressor, spans: Spans, key: Key, device: torch.device
) -> tuple[Payload | None, int]:
    """Returns the payload of C(u), and the index of the first non-finite tensor or -1."""
    starts, table = spans.starts, kernels.active(device)
    if not C.sparsifier.sees_nonfinite:
        # This sparsifier may skip a NaN, which would then stay in the residual forever.
        u = table.materialize(u) if isinstance(u, PendingUpdate) else u
        if (broken := table.first_nonfinite(u, starts)) >= 0:
            return None, broken
    kept = C.keep(u, key, spans)
    scaled = device != host.CPU and C.quantizer.scales and C.quantizer.scales_show_nonfinite
    encoded = C.payload_of(kept) if scaled else None
    if encoded is not None and largest(encoded, C) < host.LARGEST:
        # On a device, finite scales imply finite values. Checking the values themselves would wait
        # for the device again.
        return encoded, -1
    broken = -1
    if C.sparsifier.sees_nonfinite or kept.values is not u:
        broken = first_nonfinite(kept.index, kept.values, starts)
    if broken >= 0:
        return None, broken
    payload = C.payload_of(kept) if encoded is None else encoded
    return payload, nonfinite_once_encoded(payload, kept.values, C, starts)


def _first_nonfinite(values: Tensor, part: Slice) -> int:
    """Returns the index of the slice's first tensor with a non-finite kept value, or -1."""
    unpadded = values[len(values) - part.layout.kept :]
    return kernels.active(values.device).first_nonfinite(unpadded, part.kept_starts)
