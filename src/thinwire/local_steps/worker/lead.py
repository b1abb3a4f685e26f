"""Knows by how much each tensor is ahead of the anchor; default_method/lookahead.py says why it is.

A round ends with the anchor in every model, as programs expect. The lookahead, or lead, is added
after the next local step, and the next update is measured from there.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.algorithm.default_method.update import move_all_ahead
from thinwire.algorithm.serialization.frame import Address
from thinwire.local_steps.worker.site import Site, local
from thinwire.transport.ranks import CommCoroutine


class Lead:
    """Knows which of a worker's tensors hold their lead.

    Memory: none, but 2 bytes an entry of tensors that other ranks of the site hold, too, unless
    they are `released`.

    Attributes:
        shares: by the identity of each tensor that holds its lead, the share of its residual.
        released: whether the site must share its residuals again before the next update.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self.shares: dict[int, float] = {}
        self.released = False
        # A rank's residual has only its own rows of a tensor that it holds whole.
        self._wholes: dict[int, Tensor] = {}

    def residual_of(self, p: Tensor, rows: Tensor | None) -> Tensor | None:
        """Returns the residual of all that this rank holds of a tensor, given that of its rows."""
        return self._wholes.get(id(p)) if self._has_copies(p) else rows

    def take(self, leads: Sequence[tuple[Tensor, Tensor | None, float]]) -> None:
        """Moves each tensor by a share of its residual, given the residual of this rank's rows."""
        moves = []
        for p, rows, share in leads:
            if (residual := self.residual_of(p, rows)) is not None:
                moves.append((local(p), residual, share))
            self.shares[id(p)] = 0.0 if residual is None else share
        move_all_ahead(moves)

    def move(self, device: torch.device) -> None:
        """Follows the residual to another device."""
        self._wholes = {t: whole.to(device) for t, whole in self._wholes.items()}

    def drop(self, tensors: Sequence[Tensor]) -> None:
        """Notes that a round has replaced these tensors by its result."""
        for p in tensors:
            self.shares.pop(id(p), None)

    def leave_out(self, tensors: Sequence[Tensor]) -> None:
        """Notes that these tensors have lost their residual: they were frozen, or replaced."""
        gone = {id(p) for p in tensors}
        self.shares = {t: share for t, share in self.shares.items() if t not in gone}
        self._wholes = {t: whole for t, whole in self._wholes.items() if t not in gone}

    def give_up(self, tensors: Sequence[Tensor], residuals: Sequence[Tensor | None]) -> None:
        """Takes the lead out of these tensors again, before their residual is cleared."""
        pairs = zip(tensors, residuals, strict=True)
        self.take([(p, rows, -self.shares[id(p)]) for p, rows in pairs if id(p) in self.shares])
        self.leave_out(tensors)

    def release(self) -> None:
        """Frees the other ranks' residuals for the local steps, which do not read them."""
        self._wholes, self.released = {}, True

    def gather_in_site(
        self, tensors: Sequence[Tensor], residuals: Sequence[Tensor | None], at: Address
    ) -> CommCoroutine[None]:
        """Puts together the residuals of this site's ranks, whose copies must stay equal."""
        shared = []
        for p, rows in zip(tensors, residuals, strict=True):
            if rows is not None and self._has_copies(p):
                if id(p) not in self._wholes:
                    self._wholes[id(p)] = torch.zeros(
                        local(p).shape, dtype=torch.bfloat16, device=rows.device
                    )
                self._site.piece(p, self._wholes[id(p)]).copy_(rows)
                shared.append(p)
        yield from self._site.broadcast_in_site(shared, at, [self._wholes[id(p)] for p in shared])
        self.released = False

    def _has_copies(self, p: Tensor) -> bool:
        return self._site.size > 1 and len(self._site.part(p).copies) > 1
