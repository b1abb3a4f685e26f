"""Detects and corrects non-IID data after a round; see default_method/non_iid.py.

A worker compares the updates that it has received. If every worker has received all updates, they
reach the same decision, and correct their gradients with these updates. Otherwise a worker knows
only a segment, and reports its finding in its next round; the workers then send their gradients.
With a bound, or with many workers that come and go, the finding is only logged.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.default_method.non_iid import (
    WORKERS,
    Signs,
    Skew,
    compared,
    signs_from_json,
    signs_to_json,
)
from thinwire.algorithm.default_method.sample import Sample
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.serialization.frame import Address
from thinwire.base import host
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.local_steps.worker.site import all_in_site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


def follow_updates(
    worker: Worker, outcome: Outcome, lengths: Sequence[Tensor], at: Address
) -> CommCoroutine[None]:
    """Compares a round's updates, or uses them to update the shifts; all of a site's ranks run it.

    Args:
        worker: the worker, which has committed the round.
        outcome: the round's result, with the received updates.
        lengths: the result of `Drift.gradient_lengths` when the round began.
        at: this rank's address in its site, in that round.
    """
    monitor, gathers, ctx = worker.monitor, worker.gathers, outcome.ctx
    steps, has_all = H_at(ctx.H, ctx.turn), len(outcome.results) == 1
    corrects = worker.may_correct and (has_all or worker.is_synchronous)
    if monitor.skew is Skew.NONE:
        signs = None
        if monitor.comparison.needs_signs:
            signs = yield from _of_site(worker, _signs_in(outcome, Sample.of(worker.spans)), at)
        monitor.compare(signs, steps, has_all)
        if monitor.comparison.found and not corrects:
            monitor.set_skew(Skew.STRONG)
            limit = "in this group, with so many workers" if worker.may_correct else "with a bound"
            _warn_of_unlike_data(worker, at.round, limit)
        elif monitor.comparison.found and gathers:
            conclude_comparison(worker, at.round)
    if monitor.skew is not Skew.NONE and gathers and corrects:
        rates = worker.method.correction_rates(monitor.skew)
        yield from worker.drift.follow(outcome, lengths, rates, steps, at)


def conclude_comparison(worker: Worker, round: int) -> None:
    """Responds to non-IID data that some worker has detected; all workers call this."""
    worker.monitor.set_skew(worker.method.skew)
    if worker.monitor.skew is Skew.MILD:
        _warn_of_unlike_data(worker, round, f"fully with {type(worker.inner).__name__}")
        return
    if not worker.gathers:
        worker.drift.begin()
    if worker.members.is_first:
        LOG.info(
            "round %d: the workers' data differs, so from now on each corrects its gradients%s. "
            "The loss may still stay behind that of mixed data: if you can, shuffle the data "
            "across workers, or lower H",
            round, "" if worker.gathers else ", and sends a second update to all others",
        )  # fmt: skip


def _warn_of_unlike_data(worker: Worker, round: int, limit: str) -> None:
    if worker.members.is_first:
        log_warning(
            "unlike-data",
            "round %d: the workers' data differs, which thinwire cannot correct %s. The loss may "
            "stay far behind that of mixed data: shuffle the data across workers, or lower H",
            round, limit,
        )  # fmt: skip


def _of_site(worker: Worker, own: Signs, at: Address) -> CommCoroutine[Signs]:
    """Combines the signs from all ranks of this site, each of which has read its own elements."""
    if worker.site.size == 1:
        return own
    infos = yield from all_in_site({"signs": signs_to_json(own)}, worker.site, at)
    each = [signs_from_json(info["signs"]) for info in infos]
    most = max(each, key=len)
    signs: Signs = np.sum([e for e in each if e.shape == most.shape], axis=0, dtype=np.int8)
    return signs


def _signs_in(outcome: Outcome, sample: Sample) -> Signs:
    """Returns the signs of the workers' updates; 0 where this rank has received only their mean.

    Cost: it decodes the updates once more.
    """
    # The owner of a segment has the other workers' updates among its addends.
    each = {
        result: [u for u in result.addends if u is not None] or result.updates
        for result in outcome.results
    }
    results = [replace(r, updates=us[:WORKERS], sent=None, addends=()) for r, us in each.items()]
    results = [result for result in results if len(result.updates) > 1]
    rows = max((len(result.updates) for result in results), default=0)
    signs, device = np.zeros((rows, len(sample)), np.int8), outcome.ctx.device
    places, values, filled = host.constant(sample.index, device), [], []
    for tile in replace(outcome, results=results).tiles():
        low, high = sample.index.numpy().searchsorted([tile.low, tile.high]).tolist()
        index = places[low:high].long() - tile.low
        # Only the sample's elements are set and read.
        vector, read = host.empty(tile.high - tile.low, device=device), []
        for update in tile.updates:
            kernels.active(device).add_entries(vector.index_fill_(0, index, 0.0), update, 1.0)
            read.append(vector.index_select(0, index))
        values.append(torch.stack(read))
        filled.append(sample.own[low:high])
    if values:
        signs[:, np.concatenate(filled)] = host.to_cpu(torch.cat(values, 1)).sign().numpy()
    chosen: Signs = signs[:, compared(sample)].copy()
    return chosen
