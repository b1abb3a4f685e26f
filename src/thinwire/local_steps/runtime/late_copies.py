"""The copies of the model that a late round works on, while local steps change the model itself.

When the round is applied, the local steps since it began are added to its result, the new anchor:

    p = new anchor + (p - p when the round began)

These steps are part of the next pseudo-gradient, so nothing is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from thinwire.algorithm import in_place
from thinwire.base import flat, host
from thinwire.base.batches import change_each, copies_of
from thinwire.local_steps.worker.news import broadcast_changes
from thinwire.local_steps.worker.site import Named, Site, local
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


@dataclass(eq=False)
class LateCopies:
    """The start and the result of one late round. For a round on time all lists are empty.

    Args:
        begun: this rank's values of the round's tensors when it began.
        params: the entries of the parameters that this rank exchanges; at the end, their result.
        whole: the result for each tensor of `begun`, without the local steps since.
        in_rows: whether `begun` and `whole` have only the rows that this rank exchanges.
    """

    begun: list[Tensor] = field(default_factory=list)
    params: list[Tensor] = field(default_factory=list)
    whole: list[Tensor] = field(default_factory=list)
    in_rows: bool = False
    _views_anchor: bool = field(default=False, init=False)

    @staticmethod
    def of_tensors(worker: Worker, tensors: Named, trained: Named) -> LateCopies:
        """Copies all that this rank holds of `tensors`, which begin with those of `trained`."""
        begun = copies_of([local(t) for _, t in tensors], worker.device)
        pairs = zip(trained, begun, strict=False)
        return LateCopies(begun, [worker.site.piece(p, own) for (_, p), own in pairs])

    @staticmethod
    def of_rows(worker: Worker) -> LateCopies:
        """Copies only the rows of the parameters that this rank exchanges."""
        begun = copies_of(worker.params, worker.device)
        return LateCopies(begun, list(begun), in_rows=True)

    # The round's result.

    def view_anchor(self, anchor: Tensor, tensors: slice) -> None:
        """Makes a new anchor the result for a slice of `params`, without a copy."""
        self.params[tensors], self._views_anchor = flat.pieces(anchor, self.params[tensors]), True

    def view_restored(self, anchor: Tensor) -> None:
        """Makes the anchor of a worker that is ahead the result for all `params`."""
        self.params, self._views_anchor = flat.pieces(anchor, self.params), True

    def detach_from_anchor(self) -> None:
        """Copies the result if it is a view of the anchor, which a later round will overwrite."""
        if self._views_anchor:
            pairs = zip(self.whole, self.begun, strict=True)
            self.whole = [result if result is begun else result.clone() for result, begun in pairs]
            self.params, self._views_anchor = [], False

    def gather_result(self, worker: Worker, tensors: Named, buffers: bool) -> CommCoroutine[None]:
        """Puts `whole` together from the results of this site's ranks.

        Args:
            worker: this rank's worker.
            tensors: the tensors of `begun`.
            buffers: whether the shared buffers are among them.
        """
        site, shared = worker.site, worker.shared
        own = self.params
        if buffers:
            own = [*own, *flat.pieces(shared.agreed, shared.tensors)]
        self.whole = own
        if site.size > 1:
            self._views_anchor = False
            self.whole = [torch.empty_like(begun, dtype=torch.float32) for begun in self.begun]
            for (_, t), whole, piece in zip(tensors, self.whole, own, strict=True):
                site.piece(t, whole).copy_(piece)
            yield from site.broadcast_in_site([t for _, t in tensors], worker.at_site, self.whole)

    def broadcast_rows(self, worker: Worker) -> CommCoroutine[None]:
        """With `in_rows`, sends the changed entries to the other ranks, for their agreed copies."""
        self.whole = self.params
        copies = _agreed_copies(worker)
        writes = yield from broadcast_changes(worker.site, copies, self.whole, worker.at_site)
        worker.copies.unwritten.extend(writes)

    # From the result to the model.

    def add_to_model(self, tensors: Named, site: Site, mend: bool) -> None:
        """Writes the result plus the local steps since into the model; see `flat.carry`."""
        due = [
            (site.piece(p) if self.in_rows else local(p), result, begun)
            for (_, p), result, begun in zip(tensors, self.whole, self.begun, strict=True)
            if result is not begun
        ]
        if due:
            change_each(partial(flat.carry, mend=mend), *zip(*due, strict=True))
        self._views_anchor = False

    def apply_in_site(self, worker: Worker, apply: Callable[[], None]) -> CommCoroutine[None]:
        """With `in_rows`, has each rank `apply` its rows, and all-gathers them into the model."""
        site, at = worker.site, worker.at_site
        yield from worker.gather_residual_in_site()
        # Whole rows also repair a copy that a program has written to on one rank.
        tensors, copies = zip(*_agreed_copies(worker), strict=True)
        yield from site.broadcast_in_site(tensors, at, copies)
        worker.copies.unwritten.clear()
        with in_place.uninterrupted(), worker.moving():
            apply()
            yield from site.broadcast_in_site(tensors, at)
            worker.tracked.written()

    def mark_applied(self) -> None:
        """Notes that the model holds the result already, so that `add_to_model` adds nothing."""
        self.begun[:] = self.whole

    def free(self) -> None:
        """Frees the copies. `begun` keeps its length, which says that the round was late."""
        self.begun[:] = [host.empty(0)] * len(self.begun)
        self.params, self.whole = [], []


def _agreed_copies(worker: Worker) -> list[tuple[Tensor, Tensor]]:
    of = worker.copies.memory_of
    return [(p, held) for _, p in worker.named if (held := of(p)) is not None]
