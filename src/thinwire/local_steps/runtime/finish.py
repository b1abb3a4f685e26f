"""How training ends: with one model on all ranks, even if the program has put it there.

Trainers may put other weights into the model after the last step: averages of earlier ones, or the
best checkpoint. A round would take the difference for something learned, and compress it.
"""

from __future__ import annotations

from dataclasses import replace

from thinwire.algorithm.exchange.chain import adopt_all, broadcast
from thinwire.algorithm.exchange.consensus import Info, strict
from thinwire.algorithm.serialization.frame import BUFFER_PART
from thinwire.base import flat, piecewise
from thinwire.base.private_apis.torch import is_sharded
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.local_steps.runtime.consistency import checksum_of, decide_together, mean_of
from thinwire.local_steps.worker.membership import RankInGroup
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.statistics import statistics_in
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.base import at_site


def take_written(worker: Worker, written: bool, place: RankInGroup) -> CommCoroutine[bool]:
    """Gives all ranks the weights that programs put into the model; returns whether any did.

    Args:
        worker: this worker; all others of `place` must call this, too.
        written: whether its program has put other weights into the model since the last step.
        place: its place among the workers that end together.
    """
    # Whole tensors: ranks of a site that hold the same weights then have the same sum.
    held = [local(p) for _, p in worker.named]
    info = {"written": written, "sum": checksum_of(held, worker.device)}
    verdict = yield from decide_together(worker, info, strict(judge), worker.round, place=place)
    way = verdict["way"]
    if way == "round":
        if not worker.ahead and (statistics := statistics_in(worker.shared)):
            # No round follows, but forward passes since the last one may have changed them.
            ended = statistics.at_finish(worker.ctx(place=place), worker.at_site, first=False)
            statistics.write((yield from ended))
        return False
    if way == "differ":
        raise ConfigError(
            "some ranks have put other weights into the model since the last step, but rank 0 has "
            "not: load the same checkpoint on all ranks, or on none"
        )
    if way == "first" and place.rank == 0 and (site := worker.site).size > 1:
        # The site's other ranks send their rows, but may not have loaded these weights.
        whole = [p for _, p in worker.named if not is_sharded(p)]
        yield from at_site(adopt_all(whole, worker.members.site_run, site.rank, site.size))
    if way != "same":
        yield from _check_finite(worker, way == "mean" or place.rank == 0, place)
    shared = yield from worker.shared.at_finish(
        worker.ctx(place=place), worker.at_site, way == "first"
    )
    # The old anchor is not needed any more. If the exchange fails, the model still holds the
    # program's weights, and `finish()` can be called again.
    anchor = flat.read(worker.params, out=worker.anchor)
    if way == "mean":
        yield from mean_of(worker, anchor, place)
    elif way == "first":
        yield from worker.fail_together(
            broadcast(anchor, place.run, BUFFER_PART, place.rank, place.N)
        )
    worker.restore(replace(worker.state, anchor=anchor), shared)
    yield from worker.broadcast_in_site()
    return True


def _check_finite(worker: Worker, sent: bool, place: RankInGroup) -> CommCoroutine[None]:
    """Raises a NonFiniteError on all ranks if parameters that are to be `sent` are not finite."""
    named = zip(worker.spans.names, worker.params, strict=True) if sent else ()
    broken = next((name[:500] for name, p in named if not piecewise.is_finite(p)), None)
    own = {} if broken is None else {"found": [place.rank, broken]}
    first = yield from decide_together(
        worker,
        own,
        strict(lambda infos: next((i for i in infos if "found" in i), {})),
        worker.round,
        place=place,
    )
    if first:
        rank, name = first["found"]
        raise NonFiniteError([(rank, name)], worker.round)


def judge(infos: list[Info]) -> Info:
    """Returns how the ranks end, given whether each one's program has written to the model.

    Example:
        >>> judge([{"written": True, "sum": 1}, {"written": True, "sum": 2}])
        {'way': 'mean'}
    """
    wrote = [info.get("written") is True for info in infos]
    if not any(wrote):
        return {"way": "round"}
    if len({info.get("sum") for info in infos}) == 1:
        return {"way": "same"}
    if all(wrote):
        return {"way": "mean"}
    # This happens when a checkpoint is on the first machine's disk alone.
    return {"way": "first" if wrote[0] else "differ"}
