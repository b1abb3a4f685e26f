"""What all ranks do together between two rounds, by a few small messages.

They compare replicas, adopt what the program has changed in the model, or compute the exact mean.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.errors import ConfigError
from thinwire.exchange.agree import (
    HELLO_BOUND,
    SHORT,
    Held,
    Info,
    compare,
    decide,
    digest,
    digests,
)
from thinwire.exchange.chain import adopt, average
from thinwire.flat import Spans
from thinwire.model import Change, carried, compare_changes
from thinwire.round import RoundState
from thinwire.site import Named, all_in_site
from thinwire.transport import CommCoroutine
from thinwire.wire.frame import WATCH_PART, Address
from thinwire.worker import Worker


def decide_together(
    worker: Worker, own: Info, judge: Callable[[list[Info]], Info], when: int, long: bool = False
) -> CommCoroutine[Info]:
    """Sends `own` to rank 0, which judges all ranks' infos, and returns the verdict on every rank.

    Args:
        worker: this worker; all others must call this, too.
        own: its info, as JSON of at most 4 KB.
        judge: runs on rank 0; see `thinwire.exchange.agree.decide`.
        when: a number that is equal on all ranks, such as the round.
        long: raises the limit from 4 KB to 64 MB.
    """
    (rank, N), most = worker.place, HELLO_BOUND if long else SHORT
    at = Address(worker.members.run, when, rank, WATCH_PART)
    if worker.site.size == 1:
        return (yield from decide(own, judge, at, N, most))
    # Each rank collects the infos of its counterparts in the other sites, then the ranks of this
    # site exchange these. So all of them judge the same list.
    most = min(HELLO_BOUND, most * N)
    part = yield from worker.as_one(decide(own, lambda infos: {"all": infos}, at, N, most))
    site = yield from all_in_site(part, worker.site, worker.at_site)
    everybody = [info for each in zip(*(p["all"] for p in site), strict=True) for info in each]
    return dict(json.loads(json.dumps(judge(everybody))))


def mean_of(worker: Worker, own: Tensor) -> CommCoroutine[Tensor]:
    """Overwrites `own`, (d,) float32, with the exact mean over all workers; all ranks run it."""
    return (yield from worker.as_one(average(own, worker.ctx())))


def agreed_by_all(worker: Worker) -> CommCoroutine[Tensor]:
    """Returns this rank's part of the model that the run has reached; every rank must run it.

    That is the anchor, or the mean of all workers' models where each has its own.
    """
    if worker.settings.exchange.replicates or worker.members.N <= 1:
        return worker.agreed
    return (yield from mean_of(worker, worker.agreed.clone()))


# Whether replicas are equal.


def compare_at_times(worker: Worker) -> CommCoroutine[None]:
    """Compares the replicas after every so many rounds, as `Watch` is set."""
    every = worker.settings.watch.compare
    if every and worker.round % every == 0:
        yield from compare_replicas(worker)


def compare_replicas(worker: Worker) -> CommCoroutine[None]:
    """Raises a DivergedError if replicas that must be equal are not."""
    if worker.members.N < 2 or worker.settings.exchange.sync_mode != "synchronous":
        return
    held, shared = _alike(worker), worker.shared
    if shared:
        # Once local steps are done, each rank's own buffers differ, as they should.
        held["shared buffers"] = (shared.agreed if worker.ahead else shared.read(), shared.spans)
    yield from worker.as_one(compare(held, worker.ctx()))


def _alike(worker: Worker) -> Held:
    """Returns the tensors that must hold the same bits on all ranks between rounds, by name."""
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


def compare_copies(worker: Worker, copies: Named) -> CommCoroutine[None]:
    """Raises a ConfigError if this site's copies of a tensor differ after local steps.

    Each rank sends only its own rows, so what the others have learned about them would be lost.
    Price: a hash of these tensors, at round 0 and the powers of two.

    Args:
        worker: this worker.
        copies: the tensors of which each rank of the site holds a copy, by name.
    """
    if worker.site.size == 1 or not copies or worker.round & (worker.round - 1):
        return
    own = {"held": [digest(p) for _, p in copies]}
    infos = yield from all_in_site(own, worker.site, worker.at_site)
    for (name, _), *hashes in zip(copies, *(info["held"] for info in infos), strict=True):
        if len(set(hashes)) > 1:
            raise ConfigError(
                f"round {worker.round}: the ranks of a site hold copies of tensor {name!r} that "
                "differ after local steps. Let them take the same steps: wrap the module in "
                "DistributedDataParallel(model, process_group=mesh['gpus'].get_group()), or "
                "leave out site=, so that each rank is a worker of its own"
            )


# What the program has changed in the model.


def notice_changes(worker: Worker) -> None:
    """Finds what the program has changed in the model since the last local step.

    A single worker continues from the change. One among others reports it in the next round, which
    then fails on all ranks, and they compare their changes; see `follow_changes`.

    Raises:
        ConfigError: workers of this exchange, or in this moment, cannot take the change over.
    """
    fresh, exchange = worker.tracked.fresh, worker.settings.exchange
    change = worker.tracked.look(worker.state.anchor, not worker.ahead, worker.change)
    if change is None or change is worker.change:
        return
    elastic, what = worker.members.elastic, change.described(worker.spans.names)
    other, alone = change.names != worker.spans.names, worker.members.N == 1
    if other and not alone and (elastic is not None or not worker.settings.in_step):
        raise ConfigError(
            f"{what} since LocalSGD was made, which workers of "
            f"{'an elastic group' if elastic else repr(exchange)} cannot take over during a run: "
            "make a new LocalSGD on all ranks, between two rounds"
        )
    if other and worker.settings.ledger is not None:
        raise ConfigError(
            f"{what} since LocalSGD was made, but its Ledger covers only the tensors it started "
            "with: make a new LocalSGD on all ranks"
        )
    if worker.settings.in_turns and worker.ahead and not alone:
        raise ConfigError(
            f"{what} while rounds were on their way or fragments took turns: call "
            "optimizer.sync() on all ranks first"
        )
    if alone and exchange.sync_mode != "asynchronous":
        take_change(worker, change)
    elif worker.settings.in_step:
        worker.change = change
    elif fresh and exchange.sync_mode == "asynchronous":
        raise ConfigError(
            f"{what} since this worker joined the hub, but all workers train the hub's model: load "
            "weights before join(), or start the hub from them"
        )
    elif fresh:
        # Nothing was sent yet. The new run number has ranks refuse frames from other weights.
        take_change(worker, change)
        starts = digests(change.start, worker.spans).encode()
        worker.members.run = crc32(starts, worker.members.run)


def take_change(worker: Worker, change: Change) -> None:
    """Makes the rounds continue with the tensors that the program trains now."""
    state = carried(worker.state, worker.named, change)
    worker.lay_out(change.named)
    worker.state, worker.change = state, None


def follow_changes(worker: Worker) -> CommCoroutine[None]:
    """Takes over what programs have changed in their models; all ranks call it after such a round.

    Raises:
        ConfigError: the ranks' changes differ; on every rank, naming rank and tensor.
    """
    old = worker.named
    change = worker.change or Change(old, worker.state.anchor, site=worker.site)
    yield from worker.as_one(_compare_changes(worker, change))
    left = [tensor for _, tensor in change.left(old)]
    take_change(worker, change)
    yield from worker.site.hand_on(left, worker.at_site)


def _compare_changes(worker: Worker, change: Change) -> CommCoroutine[None]:
    old, (rank, N), run = worker.named, worker.place, worker.members.run
    at = Address(run, worker.round, rank, WATCH_PART)
    verdict = yield from decide(change.to_json(old), compare_changes, at, N, HELLO_BOUND)
    if verdict["error"] is not None:
        raise ConfigError(verdict["error"])
    if verdict["apart"]:
        # Frozen after local steps, which differ between ranks: all take rank 0's values.
        for _, tensor in change.left(old):
            yield from adopt(worker.site.piece(tensor), run, rank, N)
