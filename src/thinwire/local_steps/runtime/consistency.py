"""Collective operations that all ranks run between two rounds, using a few small messages.

They compare replicas, adopt the script's changes to the model, or compute the exact mean.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.algorithm.exchange.chain import adopt, average
from thinwire.algorithm.exchange.consensus import (
    DIGEST,
    HELLO_BOUND,
    SHORT,
    Held,
    Info,
    checked_decision,
    compare,
    decide,
    digests,
)
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.serialization.frame import WATCH_PART, Address
from thinwire.base import flat, piecewise
from thinwire.base.flat import Spans
from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError
from thinwire.kernels import usable
from thinwire.local_steps.runtime.non_iid import conclude_comparison
from thinwire.local_steps.worker.membership import RankInGroup
from thinwire.local_steps.worker.parameters import Part
from thinwire.local_steps.worker.site import Named, all_in_site, fail_together
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change, compare_changes
from thinwire.transport.ranks import CommCoroutine

DRIFT = (
    "the ranks of this machine are one worker, but their copies of {!r} differ after local steps, "
    "so each round keeps only a part of what every rank has learned. Call the DDP wrapper and not "
    "its module, end no_sync() before each step, and give all ranks the same learning rate"
)
ONE_EACH = ". Or make each rank a worker: ranks_per_worker=1, or thinwire run --ranks-per-worker 1"


def decide_together(
    worker: Worker,
    own: Info,
    judge: Callable[[list[Info]], Info],
    when: int,
    long: bool = False,
    place: RankInGroup | None = None,
) -> CommCoroutine[Info]:
    """Gathers all ranks' infos for `judge`, and returns its decision on every rank.

    Args:
        worker: this worker; all others must call this, too.
        own: this rank's info, as JSON of at most 4 KB.
        judge: makes the decision, as in `thinwire.algorithm.exchange.consensus.decide`. It runs
            on rank 0, or on every rank if a site has several.
        when: a number that is equal on all ranks, such as the round.
        long: raises the limit from 4 KB to 64 MB.
        place: this worker's rank among the deciding workers; None for all that it can reach.
    """
    (rank, N, run), most = place or worker.members.together, HELLO_BOUND if long else SHORT
    at = Address(run, when, rank, WATCH_PART)
    if worker.site.size == 1:
        return (yield from decide(own, judge, at, N, most))
    # Each rank collects the infos of its counterparts in the other sites, then the ranks of this
    # site exchange these. So all of them decide on the same list.
    most = min(HELLO_BOUND, most * N)
    # Do not use this rank's round number: a site's ranks may have loaded different checkpoints.
    inside, asks = replace(worker.at_site, round=when), decide(own, _listed, at, N, most)
    part = yield from fail_together(asks, worker.site, inside)
    site = yield from all_in_site(part, worker.site, inside)
    everybody = [info for each in zip(*(p["all"] for p in site), strict=True) for info in each]
    return checked_decision(json.loads(json.dumps(judge(everybody))))


def _listed(infos: list[Info]) -> Info:
    return {"all": infos}


def mean_of(worker: Worker, own: Tensor, place: RankInGroup | None = None) -> CommCoroutine[Tensor]:
    """Overwrites `own`, (d,) float32, with the exact mean over all workers; all ranks run it."""
    return (yield from worker.fail_together(average(own, worker.ctx(place=place))))


def agreed_by_all(worker: Worker) -> CommCoroutine[Tensor]:
    """Returns this rank's part of the run's current global model; every rank must run this.

    That is the anchor, or the mean of all workers' models if each worker has its own model.
    """
    if worker.settings.exchange.replicates or worker.members.together.N == 1:
        return worker.agreed
    return (yield from mean_of(worker, worker.agreed.clone()))


# Checks that replicas are equal.


def compare_at_times(worker: Worker, place: RankInGroup | None = None) -> CommCoroutine[None]:
    """Compares the replicas once every `Watch.compare` rounds."""
    every = worker.settings.watch.compare
    if every and worker.round and worker.round % every == 0:
        yield from compare_replicas(worker, place)


def compare_replicas(worker: Worker, place: RankInGroup | None = None) -> CommCoroutine[None]:
    """Raises a DivergedError if replicas that must be equal are not."""
    place = place or worker.members.together
    if place.N < 2 or worker.settings.exchange.sync_mode != "synchronous":
        return
    held, shared = _alike(worker), worker.shared
    # Statistics are not compared: each round recomputes them, so no difference can grow.
    if shared and worker.settings.shares_all_buffers:
        # Once local steps are done, each rank's own buffers differ, as they should.
        held["shared buffers"] = (shared.agreed if worker.ahead else shared.read(), shared.spans)
    if worker.writes.frozen and worker.settings.watch.frozen == "raise":
        samples = [(n, t.view(torch.uint8)) for n, t in worker.writes.frozen.samples().items()]
        if samples:
            held["frozen weights"] = torch.cat([t for _, t in samples]), Spans.of_tensors(samples)
    yield from worker.fail_together(compare(held, worker.ctx(place=place)))


def _alike(worker: Worker) -> Held:
    """Returns the tensors that must be bit-identical on all ranks between rounds, by name."""
    parts = worker.parts
    if len(parts) == 1:
        return _alike_in(worker, worker.state, worker.spans)
    return {
        f"{name} of fragment {part.number}": held
        for part in parts
        for name, held in _alike_in(worker, part.of(worker.state), part.spans).items()
    }


def _alike_in(worker: Worker, state: RoundState, spans: Spans) -> Held:
    exchange, ctx = worker.settings.exchange, replace(worker.ctx(), spans=spans)
    alike = exchange.alike(state.anchor, state.exchange_state, ctx)
    if exchange.replicates:
        alike |= {f"{name} of the outer step": v for name, v in state.outer.items()}
    return {name: (tensor, spans) for name, tensor in alike.items()}


def compares_copies(round: int) -> bool:
    """Returns whether `compare_copies` checks this round: round 0 and the powers of two."""
    return not round & (round - 1)


def compare_copies(worker: Worker, copies: Named, joined: bool = False) -> CommCoroutine[None]:
    """Raises a ConfigError if this site's copies of a tensor differ after local steps.

    Each rank sends only its own rows, so the other ranks' updates to those rows would be lost.
    In a site that thinwire has formed it only warns, since DDP also lets ranks drift apart.
    Cost: a checksum of these tensors on their own device, at round 0 and the powers of two.

    Args:
        worker: this worker.
        copies: the tensors of which each rank of the site holds a copy, by name.
        joined: whether the site is a machine under `--join`, which counts as formed.
    """
    if worker.site.size == 1 or not copies or not compares_copies(worker.round):
        return
    own = {"held": [fingerprint(p) for _, p in copies]}
    infos = yield from all_in_site(own, worker.site, worker.at_site)
    for (name, _), *hashes in zip(copies, *(info["held"] for info in infos), strict=True):
        if len(set(hashes)) > 1 and (joined or worker.site.formed):
            if worker.site.rank == 0:
                warn_once("ranks-drift", DRIFT.format(name) + ONE_EACH * (not joined))
            return
        if len(set(hashes)) > 1:
            raise ConfigError(
                f"round {worker.round}: the ranks of a site hold copies of tensor {name!r} that "
                "differ after local steps. Let them take the same steps: wrap the module in "
                "DistributedDataParallel(model, process_group=mesh['gpus'].get_group()), or "
                "leave out site=, so that each rank is a worker of its own"
            )


def fingerprint(tensor: Tensor) -> str:
    """Returns a checksum of all bits of a tensor, computed on the tensor's device."""
    total, device = 0, usable(flat.common_device([tensor]))
    for piece in piecewise.pieces(tensor, flat.PIECE) if tensor.numel() else ():
        own = piece.to(device).contiguous().as_strided((piece.numel(),), (1,))
        words = own.view(torch.float32) if own.element_size() >= 4 else own.float()
        total = crc32(digests(words, Spans.of(len(words))).encode(), total)
    return f"{total:0{DIGEST}x}"


def checksum_of(tensors: Sequence[Tensor], device: torch.device) -> int:
    """Returns a checksum of the values of these tensors, computed on that device."""
    total = 0
    for tensor in tensors:
        for piece in piecewise.pieces(tensor) if tensor.numel() else ():
            values = flat.read([piece], device=device)
            total = crc32(digests(values, Spans.of(len(values))).encode(), total)
    return total


# The script's changes to the model.


def follow_changes(
    worker: Worker, large: Sequence[int], late: bool
) -> CommCoroutine[tuple[bool, set[int]]]:
    """Adopts the scripts' changes to their models; all ranks call it if a round reports any.

    Args:
        worker: this worker.
        large: the ids of the tensors to which this worker's script has made a large write.
        late: whether this worker's local steps continue meanwhile.

    Returns:
        Whether the ranks have written different weights, which now count as local updates; and the
        ids of the tensors whose exact mean all workers must take.

    Raises:
        ConfigError: the ranks' changes differ; on every rank, naming rank and tensor.
    """
    old = worker.named
    change = worker.change or Change(old, worker.state.anchor, site=worker.site)
    numbers = [t for t, (_, p) in enumerate(old) if id(p) in large]
    verdict = yield from worker.fail_together(_compare_changes(worker, change, numbers))
    if verdict.get("unlike"):
        conclude_comparison(worker, worker.round)
        if verdict["unchanged"]:
            return False, set()  # The monitor keeps its history of the anchor.
    exact = [old[t] for t in verdict.get("large", ())]
    # The damping must not treat a write as a move of the anchor.
    worker.monitor.lay_out(worker.spans)
    if verdict.get("differ"):
        worker.writes.edits.alike = bool(exact)
        if worker.members.is_first and not (exact or change.unseen):
            warn_once(
                "different-weights",
                "the ranks have put different weights into the model, and train on with them. They "
                "are sent as compressed updates, so the model takes many rounds to reach their "
                "mean",
            )
        worker.forget_change()
        return True, {id(p) for _, p in exact}
    left = [tensor for _, tensor in change.left(old)]
    if not late:
        worker.take_change(change)
    yield from worker.site.broadcast_in_site(left, worker.at_site)
    # A write that all ranks made right after a round is now in the anchor, without any traffic.
    return False, {id(p) for name, p in exact if name not in change.loaded}


def _compare_changes(worker: Worker, change: Change, large: list[int]) -> CommCoroutine[Info]:
    """Returns the decision of `compare_changes`, or raises its error as a ConfigError."""
    old, (rank, N), run = worker.named, worker.place, worker.members.run
    at = Address(run, worker.round, rank, WATCH_PART)
    lenient = isinstance(worker.given, Part) or change.unseen or not change.loaded
    own = change.to_json(old) | {"lenient": lenient and change.names == worker.spans.names}
    own |= {"large": large} if large else {}
    own |= {"unlike": True} if worker.announces_unlike_data else {}
    own |= {"unchanged": worker.change is None and not large}
    verdict = yield from decide(own, compare_changes, at, N, HELLO_BOUND)
    if verdict["error"] is not None:
        raise ConfigError(verdict["error"])
    if verdict["apart"]:
        # Frozen after local steps, which differ between ranks: all take rank 0's values.
        for _, tensor in change.left(old):
            yield from adopt(worker.site.piece(tensor), run, rank, N)
    return verdict
