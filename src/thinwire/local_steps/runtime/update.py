"""Brings a worker's tensors to the default method, and divides that work within its site."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.algorithm.default_method.matrices import is_stack
from thinwire.algorithm.default_method.update import (
    BATCH,
    Coefficients,
    LocalSteps,
    Team,
    Trained,
    shaped_update,
)
from thinwire.algorithm.fragments import Fragment
from thinwire.algorithm.outer import Evened
from thinwire.base import flat, host, piecewise
from thinwire.local_steps.runtime.shards import Sharded, is_cut, shape_whole
from thinwire.local_steps.worker.site import Named, local, packed
from thinwire.local_steps.worker.whole import cells_in_site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.run import run_coroutine


def coefficients_of(worker: Worker, round: int) -> list[Coefficients] | None:
    """Returns each tensor's coefficients in a round; None if updates go as they are."""
    if not worker.shapes_updates:
        return None
    return worker.method.coefficients(worker.monitor.state(), round)


def take_lead(worker: Worker, applied: int, on_way: Sequence[Fragment]) -> None:
    """Adds the lead to each tensor that a round has left at the anchor.

    Args:
        worker: has just taken a local step.
        applied: the rounds whose result is in its model.
        on_way: the fragments whose rounds are still being exchanged.
    """
    # After a change by the program, `named` may have tensors that no longer train.
    if not isinstance(worker.settings.outer, Evened) or worker.change is not None:
        return
    numbers, named, lead = range(len(worker.named)), worker.named, worker.lead
    free = [t for part in worker.parts if part not in on_way for t in numbers[part.tensors]]
    due = [t for t in free if id(named[t][1]) not in lead.shares]
    if due and (each := coefficients_of(worker, applied)):
        residuals = worker.residuals()
        with worker.moving([named[t] for t in due]):
            lead.take([(named[t][1], residuals[t], each[t].lookahead) for t in due])
        worker.tracked.written()


def plan_of(worker: Worker, round: int, steps: LocalSteps) -> int:
    """Returns a checksum of what decides which matrices are orthogonalized, in which order."""
    # One rank may have moved its model to the host to save it, and would then divide otherwise.
    each = [
        (id(p) in steps.written, steps.decays.get(id(p), 0.0), p.device.type)
        for _, p in worker.named
    ]
    return crc32(repr((coefficients_of(worker, round), each, worker.device.type)).encode())


def _team(worker: Worker, divided: bool) -> Team:
    site = worker.site
    if site.size == 1 or not site.all_hold([p for _, p in worker.named]):
        return Team()
    engine = site.can_use_engine([p for _, p in worker.named])
    # A card orthogonalizes a matrix sooner than frames would bring it.
    pays = engine or worker.named[0][1].device.type != "cuda"
    if not (divided and pays):
        return Team(site.size)
    return Team(site.size, site.rank, partial(_take_from, worker, engine))


def _in_site[R](worker: Worker, coroutine: CommCoroutine[R]) -> R:
    inside = worker.members.inside
    assert inside is not None
    return run_coroutine(coroutine, inside, worker.stats, inside)


def _take_from(worker: Worker, engine: bool, root: int, tensor: Tensor) -> None:
    site, card, run = worker.site, worker.named[0][1].device, worker.members.site_run
    if not engine or tensor.device == card:
        _in_site(worker, site.take_from(root, tensor, engine, run))
        return
    # The state is on the host, since the card has little room.
    for piece in piecewise.pieces(tensor.view(-1), BATCH["cpu"]):
        sends = site.rank == root
        there = host.to_device(piece, card) if sends else packed([piece], piece.dtype, card, False)
        _in_site(worker, site.take_from(root, there, engine, run))
        if not sends:
            piece.copy_(host.to_cpu(there))


def _with_shards(worker: Worker, named: Named, trained: list[Trained], leads: bool) -> Tensor:
    """Like `shaped_update`, for all ranks of a site that shards its model."""
    site, params = worker.site, [p for _, p in named]
    engine = site.can_use_engine([p for _, p in worker.named])
    # Frames would take the model from its cards through the host.
    can = engine or params[0].device.type == "cpu"
    cut = [n for n, p in enumerate(params) if can and is_cut(p, trained[n])]
    # These only get their place in the update here, and keep their values.
    plain = {
        n: replace(trained[n], coefficients=Coefficients(), residual=None, written=True)
        for n in cut
    }
    update = shaped_update([plain.get(n, t) for n, t in enumerate(trained)], worker.device, leads)
    if cut:
        cells = _in_site(worker, cells_in_site(params, site, worker.at_site))
        places = flat.pieces(update, site.pieces(named))
        each = [Sharded(params[n], trained[n], [own[n] for own in cells], places[n]) for n in cut]
        shape_whole(each, site, partial(_take_from, worker, engine), leads)
    return update


def update_of(
    worker: Worker,
    round: int,
    tensors: slice,
    steps: LocalSteps,
    ends: Sequence[Tensor] = (),
    leads: bool = False,
    divided: bool = False,
) -> Tensor | None:
    """Returns this rank's part of the shaped update; None if that is anchor - parameters.

    Args:
        worker: has taken its local steps.
        round: the round that sends the update.
        tensors: which of the worker's tensors it covers.
        steps: what has happened to them.
        ends: the values of all tensors after these steps, if the model no longer holds them.
        leads: as `shaped_update` takes it.
        divided: whether all ranks of this site make this call now, with the same `plan_of`.
    """
    each, lead = coefficients_of(worker, round), worker.lead
    if each is None and not lead.shares:
        return None
    anchors, residuals, trained = flat.pieces(worker.anchor, worker.params), worker.residuals(), []
    for t, (_, p) in list(enumerate(worker.named))[tensors]:
        whole, written = worker.copies.of(p), id(p) in steps.written
        trained.append(
            Trained(
                anchor=anchors[t] if whole is None else whole,
                end=ends[t] if ends else local(p).detach(),
                coefficients=each[t] if each and not written else Coefficients(),
                decay=steps.decays.get(id(p), 0.0),
                residual=lead.residual_of(p, residuals[t]),
                lead=lead.shares.get(id(p), 0.0),
                rows=None if whole is None else partial(worker.site.piece, p),
                stacked=is_stack(worker.whole_spans.shapes[t], t in worker.convolutions),
                written=written,
            )
        )
    if divided and not worker.site.all_hold([p for _, p in worker.named]):
        return _with_shards(worker, worker.named[tensors], trained, leads)
    return shaped_update(trained, worker.device, leads, _team(worker, divided))
