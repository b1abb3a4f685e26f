"""Pending updates in Triton: u is computed where it is read.

Parameters are read in place, through their addresses and in their own dtypes, so they are not
copied into one vector.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np
import torch
import triton.language as tl

from thinwire.base import host
from thinwire.base.flat import starts_of
from thinwire.kernels import conventions
from thinwire.kernels.conventions import PendingUpdate
from thinwire.kernels.gpu.support import (
    SPAN,
    TILE,
    Number,
    Pointer,
    kernel,
    launch,
    pieces,
)
from thinwire.kernels.operands import Operands

KINDS = {dtype: kind for kind, dtype in enumerate(conventions.PARAM_DTYPES)}
_FLOAT32: tl.constexpr = tl.constexpr(0)
_BFLOAT16: tl.constexpr = tl.constexpr(1)


@dataclass(frozen=True, eq=False)
class Places:
    """The addresses of tensors that are read like one vector.

    Args:
        starts: (T + 1,) int64 on the host.
        table: (3, T) int64 on the device: each tensor's address, start and dtype.
        held: the tensors, kept because kernels read their memory.
    """

    starts: torch.Tensor
    table: torch.Tensor
    held: tuple[torch.Tensor, ...] = field(repr=False)

    @staticmethod
    def of(tensors: tuple[torch.Tensor, ...], device: torch.device) -> Places:
        """Returns the places of these tensors; a tensor that is not contiguous is copied first."""
        held = tuple(t.detach().contiguous() for t in tensors)
        starts = _starts(tuple(t.numel() for t in held))
        where = tuple((address_of(t), KINDS[t.dtype]) for t in held)
        return Places(starts, host.constant(_table(starts, where), device), held)


# A round reads the parameters in some hundred pieces, the same ones in each round.
@lru_cache(4096)
def _starts(sizes: tuple[int, ...]) -> torch.Tensor:
    """Returns where tensors of these sizes begin, the same tensor each time."""
    return starts_of(host.ints(sizes))


@lru_cache(4096)
def _table(starts: torch.Tensor, where: tuple[tuple[int, int], ...]) -> torch.Tensor:
    """Returns the address table of `Places`; it is cached, as parameters keep their addresses."""
    columns = [address for address, _ in where], starts[:-1].tolist(), [kind for _, kind in where]
    return torch.tensor(columns, dtype=torch.int64, device=host.CPU)


def address_of(tensor: torch.Tensor) -> int:
    """Returns the address of a tensor's first element in its device's memory."""
    return tensor.data_ptr()


def addresses_of(tensors: Operands) -> np.ndarray:
    """Like `address_of`, for each of some tensors; 0 for None."""
    return tensors.addresses


def whole_pieces(places: Places) -> torch.Tensor:
    """Returns the `tensor_pieces` of whole tensors, on their device."""
    starts = places.starts
    cut = host.made_of(starts, "pieces", lambda: tensor_pieces(starts, starts))
    return host.constant(cut, places.table.device)


def owners_of(tensors: torch.Tensor, places: torch.Tensor) -> torch.Tensor:
    """Returns the index of the tensor that holds each position; past the end, the last index."""
    return (torch.searchsorted(tensors, places, right=True) - 1).clamp(max=len(tensors) - 2)


def tensor_pieces(
    tensors: torch.Tensor | None, starts: torch.Tensor, size: int = SPAN
) -> torch.Tensor:
    """Cuts groups at multiples of `size` and where tensors begin, at `tensors`.

    Returns:
        (4, P) int64 on the host: where each piece starts and ends, its group and its tensor.
    """
    if tensors is None:
        cut = pieces(starts, size)
        return torch.cat([cut, torch.zeros_like(cut[:1])])
    cut = pieces(torch.unique(torch.cat([starts, tensors])), size)
    group, tensor = (
        torch.searchsorted(edges, cut[0], right=True) - 1 for edges in (starts, tensors)
    )
    return torch.stack([cut[0], cut[1], group, tensor])


@kernel
def formed(
    anchor: Pointer, tensors: Pointer, T: Number, residual: Pointer, decay: Number, t: Number,
    i: Number, inside: Number, RESIDUAL: tl.constexpr,
) -> Number:  # fmt: skip
    """Returns u at elements of one tensor, as `reference.materialize` computes it."""
    address = tl.load(tensors + t)
    local = i - tl.load(tensors + T + t)
    kind = tl.load(tensors + 2 * T + t)
    a = tl.load(anchor + i, mask=inside, other=0.0)
    if kind == _FLOAT32:
        p = tl.load(address.to(tl.pointer_type(tl.float32)) + local, mask=inside, other=0.0)
    elif kind == _BFLOAT16:
        # Rounded by hand, since not all devices can round to bfloat16.
        held = tl.load(address.to(tl.pointer_type(tl.uint16)) + local, mask=inside, other=0)
        bits = a.to(tl.uint32, bitcast=True)
        bits = (bits + 0x7FFF + ((bits >> 16) & 1)) & 0xFFFF0000
        moved = bits.to(tl.float32, bitcast=True)
        p = a - (moved - (held.to(tl.uint32) << 16).to(tl.float32, bitcast=True))
    else:
        half = tl.load(address.to(tl.pointer_type(tl.float16)) + local, mask=inside, other=0.0)
        p = a - (a.to(tl.float16).to(tl.float32) - half.to(tl.float32))
    u = a - p
    if RESIDUAL:
        u = u + tl.load(residual + i, mask=inside, other=0.0) * decay
    return u


@kernel
def _form(
    anchor: Pointer, tensors: Pointer, T: Number, residual: Pointer, decay: Number, cut: Pointer,
    count: Number, out: Pointer, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    piece = tl.program_id(0)
    high = tl.load(cut + count + piece)
    t = tl.load(cut + 3 * count + piece)
    for at in range(tl.load(cut + piece), high, TILE):
        i = at + tl.arange(0, TILE)
        u = formed(anchor, tensors, T, residual, decay, t, i, i < high, RESIDUAL)
        tl.store(out + i, u, mask=i < high)


def pending_source(
    pending: PendingUpdate, places: Places
) -> tuple[torch.Tensor, torch.Tensor, int, torch.Tensor, float]:
    """Returns the arguments of `formed` for a pending update."""
    left = pending.anchor if pending.residual is None else pending.residual
    decay = float(host.float_(pending.decay))
    return pending.anchor, places.table, len(places.held), left, decay


def write_pending(pending: PendingUpdate, places: Places, out: torch.Tensor) -> None:
    """Writes u to `out`, which may be the residual: one thread reads and writes an element."""
    cut = whole_pieces(places)
    left = pending.residual is not None
    launch(
        _form, cut.shape[1], *pending_source(pending, places), cut, cut.shape[1], out, RESIDUAL=left
    )


def materialize(pending: PendingUpdate) -> torch.Tensor:
    """Agrees bit for bit with `reference.materialize`."""
    conventions.check_pending(pending)
    out = host.like(pending.anchor)
    write_pending(pending, Places.of(pending.params, out.device), out)
    return out


def update_residual(pending: PendingUpdate) -> None:
    """Agrees bit for bit with `reference.update_residual`."""
    assert pending.residual is not None
    conventions.check_pending(pending)
    write_pending(pending, Places.of(pending.params, pending.anchor.device), pending.residual)
