"""What a worker does around its rounds with `Evened`: its gains, its lead, its evened update."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

import numpy as np
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.algorithm.evening import BATCH, Gain, LocalSteps, Team, Trained, evened
from thinwire.algorithm.fragments import Fragment
from thinwire.algorithm.sample import PerTensor
from thinwire.algorithm.unlike import Skew
from thinwire.base import flat, host, piecewise
from thinwire.outer import LONG_RAMP, Evened, hidden_in, is_stack
from thinwire.replica.site import Named, local, packed
from thinwire.replica.whole import cells_in_site
from thinwire.replica.worker import Worker
from thinwire.runtime.shards import Sharded, even_whole, is_cut
from thinwire.transport import CommCoroutine
from thinwire.transport.run import run_coroutine

R = TypeVar("R")


def full_gains(worker: Worker, round: int, lr: float, turn: int = LONG_RAMP) -> PerTensor | None:
    """Returns each tensor's gain before the brake; None if updates go as they are.

    Args:
        worker: this worker.
        round: the round that sends the update.
        lr: the learning rate at the end of its local steps.
        turn: how many rounds the tensors have had.
    """
    outer, diverged = worker.settings.outer, worker.monitor.diverged
    if not isinstance(outer, Evened) or worker.present < 2:
        return None
    inner = worker.inner_watch.behaviour
    # Not sooner, since late rounds of the other fragments may have begun on some ranks.
    if inner.doubt or (diverged is not None and round >= diverged + len(worker.parts)):
        return np.ones(len(worker.named))
    hidden, others = outer.gains(worker.present, inner.adaptive, turn)
    for_decay = worker.monitor.for_decay(lr)
    hidden *= for_decay
    if not inner.adaptive:
        others *= for_decay  # With Adam they are high already; more raises LoRA's loss.
    return np.where(hidden_of(worker), hidden, others) * worker.monitor.boost


def hidden_of(worker: Worker) -> tuple[bool, ...]:
    """Returns whether each tensor is a hidden matrix, whose update is orthogonalized."""
    outer = worker.settings.outer
    if not isinstance(outer, Evened):
        return ()
    return hidden_in(outer, worker.whole_spans, worker.convolutions)


def gains_of(worker: Worker, round: int, lr: float) -> list[Gain] | None:
    """Returns each tensor's gain in a round; None if updates go as they are."""
    full = full_gains(worker, round, lr)
    risen = full_gains(worker, round, lr, round // len(worker.parts))
    if full is None or risen is None:
        return None
    braked = (full * worker.monitor.factors).tolist()
    boosted = partial(Gain.of, boost=worker.monitor.boost)
    gains = map(boosted, braked, risen.tolist(), hidden_of(worker))
    conflicts = worker.drift.has_begun and worker.monitor.skew is not Skew.MILD
    # Of two workers, each one's residual is half of the mean, and a shorter lookahead costs loss.
    is_non_iid = conflicts and worker.present > 2
    may_swing = _may_swing(worker)
    return [gain._replace(is_non_iid=is_non_iid, may_swing=may_swing) for gain in gains]


def _is_deep(worker: Worker) -> bool:
    matrices = sum(len(shape) > 1 for shape in worker.whole_spans.shapes)
    return matrices > 1 and any(hidden_of(worker))


def needs_firm_brake(worker: Worker) -> bool:
    """Returns whether SGD trains a deep network, unless the data are strongly non-IID.

    Its BatchNorm weights can oscillate even with a gain of 1. Elsewhere a firm brake costs loss.
    """
    is_sgd = not worker.inner_watch.behaviour.adaptive
    return is_sgd and _is_deep(worker) and worker.monitor.skew is not Skew.STRONG


def _may_swing(worker: Worker) -> bool:
    """Returns whether a run needs the long lookahead, lest it swing around its optimum."""
    if not _is_deep(worker):
        return True
    # Measured on deep networks: with SGD, and with two workers, the long lookahead costs loss.
    return worker.inner_watch.behaviour.adaptive and worker.present > 2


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
    if due and (gains := gains_of(worker, applied, worker.learning_rate())):
        residuals = worker.residuals()
        with worker.moving([named[t] for t in due]):
            for t in due:
                lead.take(named[t][1], residuals[t], gains[t].lead)
        worker.tracked.written()


def plan_of(worker: Worker, round: int, lr: float, steps: LocalSteps) -> int:
    """Returns a checksum of all that decides which matrices are evened out, and in which order."""
    # One rank may have moved its model to the host to save it, and would then divide otherwise.
    each = [
        (id(p) in steps.written, steps.decays.get(id(p), 0.0), p.device.type)
        for _, p in worker.named
    ]
    return crc32(repr((gains_of(worker, round, lr), each, worker.device.type)).encode())


def _team(worker: Worker, divided: bool) -> Team:
    site = worker.site
    if site.size == 1 or not site.all_hold([p for _, p in worker.named]):
        return Team()
    engine = site.can_use_engine([p for _, p in worker.named])
    # A card evens out a matrix sooner than frames would bring it.
    pays = engine or worker.named[0][1].device.type != "cuda"
    if not (divided and pays):
        return Team(site.size)
    return Team(site.size, site.rank, partial(_take_from, worker, engine))


def _in_site(worker: Worker, coroutine: CommCoroutine[R]) -> R:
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
    """Like `evened`, for all ranks of a site that shards its model."""
    site, params = worker.site, [p for _, p in named]
    engine = site.can_use_engine([p for _, p in worker.named])
    # Frames would take the model from its cards through the host.
    can = engine or params[0].device.type == "cpu"
    cut = [n for n, p in enumerate(params) if can and is_cut(p, trained[n])]
    # These only get their place in the update here, and keep their values.
    plain = {n: replace(trained[n], gain=Gain(), residual=None, written=True) for n in cut}
    update = evened([plain.get(n, t) for n, t in enumerate(trained)], worker.device, leads)
    if cut:
        cells = _in_site(worker, cells_in_site(params, site, worker.at_site))
        places = flat.pieces(update, site.pieces(named))
        each = [Sharded(params[n], trained[n], [own[n] for own in cells], places[n]) for n in cut]
        even_whole(each, site, partial(_take_from, worker, engine), leads)
    return update


def update_of(
    worker: Worker,
    round: int,
    lr: float,
    tensors: slice,
    steps: LocalSteps,
    ends: Sequence[Tensor] = (),
    leads: bool = False,
    divided: bool = False,
) -> Tensor | None:
    """Returns this rank's part of the evened update; None if that is anchor - parameters.

    Args:
        worker: has taken its local steps.
        round: the round that sends the update.
        lr: the learning rate when it began.
        tensors: which of the worker's tensors it covers.
        steps: what has happened to them.
        ends: the values of all tensors after these steps, if the model no longer holds them.
        leads: as `evened` takes it.
        divided: whether all ranks of this site make this call now, with the same `plan_of`.
    """
    gains, lead = gains_of(worker, round, lr), worker.lead
    if gains is None and not lead.shares:
        return None
    anchors, residuals, trained = flat.pieces(worker.anchor, worker.params), worker.residuals(), []
    for t, (_, p) in list(enumerate(worker.named))[tensors]:
        whole, written = worker.copies.of(p), id(p) in steps.written
        trained.append(
            Trained(
                anchor=anchors[t] if whole is None else whole,
                end=ends[t] if ends else local(p).detach(),
                gain=gains[t] if gains and not written else Gain(),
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
    return evened(trained, worker.device, leads, _team(worker, divided))
