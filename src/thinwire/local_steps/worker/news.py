"""Tells a site's other ranks which elements a late round has changed, and their new values.

Each rank must know the global model as soon as a round has ended; see copies.py. But a late round
cannot use the site's backend, and sending whole rows would move the whole model through the host.
The changes stay on the host unless the script reads the global model before the round is applied.

A frame has the new values in the tensors' dtype, then one bit per element of the sender's rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from thinwire.algorithm.exchange.all_gather import all_gather
from thinwire.algorithm.serialization.frame import BUFFER_PART, HEADER, Address, Kind, seal, unseal
from thinwire.algorithm.serialization.reader import as_tensor
from thinwire.base import flat, host
from thinwire.local_steps.worker.site import Site, blocks_of, packed
from thinwire.transport.ranks.base import CommCoroutine, at_site

BITS = host.ints([1 << n for n in range(8)]).to(torch.uint8)


def broadcast_changes(
    site: Site, copies: Sequence[tuple[Tensor, Tensor]], rows: Sequence[Tensor], at: Address
) -> CommCoroutine[list[Callable[[], None]]]:
    """Writes this rank's new rows into its copies, and exchanges the changes within the site.

    Returns callbacks that write the other ranks' changes into the copies.

    Cost: two device synchronizations per block.

    Args:
        site: this rank's site, in which every rank holds a full copy of all these tensors.
        copies: pairs of a tensor and its global values so far.
        rows: this rank's new rows of each tensor.
        at: this rank's address in the site.
    """
    news = {id(p): new for (p, _), new in zip(copies, rows, strict=True)}
    at = replace(at, part=BUFFER_PART)
    writes: list[Callable[[], None]] = []
    for block in blocks_of(copies):
        like = block[0][1]
        each = [[site.rows(p, rank, held) for p, held in block] for rank in range(site.size)]
        new = packed([news[id(p)] for p, _ in block], like.dtype, like.device)
        body = _changes_of(packed(each[site.rank], like.dtype, like.device), new)
        flat.write(new, each[site.rank])
        most = HEADER + max(sum(t.nbytes + t.numel() for t in own) for own in each)
        frame = seal(Kind.VECTOR, at, host.bytes_of(body))
        frames = yield from at_site(all_gather(frame, site.rank, site.size, most, far=True))
        for rank, (theirs, own) in enumerate(zip(frames, each, strict=True)):
            _, told = unseal(theirs, replace(at, rank=rank), Kind.VECTOR)
            if rank != site.rank and len(told):
                # A copy, since the frame may not be aligned for the dtype.
                writes.append(partial(_write_changes, as_tensor(told).clone(), own))
    return writes


def _changes_of(old: Tensor, new: Tensor) -> Tensor:
    """Returns the body of a frame as uint8; it is empty if nothing has changed."""
    if new.device == host.CPU and new.dtype == torch.float32:
        # NumPy selects and packs several times as fast as torch.
        before, after = old.numpy().view(np.int32), new.numpy().view(np.int32)
        kept = after.take(np.flatnonzero(mask := before != after)).view(np.uint8)
        both = np.concatenate([kept, np.packbits(mask, bitorder="little")])
        return torch.from_numpy(both) if len(kept) else host.empty(0, torch.uint8)
    changed = (old != new) | (old.signbit() != new.signbit())
    if not len(values := new.masked_select(changed)):
        return host.empty(0, torch.uint8)
    eights = torch.cat([changed, changed.new_zeros(-len(changed) % 8)]).view(-1, 8)
    bits = (eights * host.constant(BITS, new.device)).sum(1, dtype=torch.uint8)
    return torch.cat([values.view(torch.uint8), bits])


def _write_changes(body: Tensor, rows: Sequence[Tensor]) -> None:
    """Applies a frame body from `_changes_of` to the tensors that hold the old values."""
    old = packed(rows, rows[0].dtype, rows[0].device)
    body = host.to_device(body, old.device)
    cut = len(body) - (len(old) + 7) // 8
    changed = (body[cut:, None] & host.constant(BITS, old.device)).view(-1)[: len(old)] != 0
    old.masked_scatter_(changed, body[:cut].view(old.dtype))
    flat.write(old, rows)
