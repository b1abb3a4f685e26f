"""Chooses where a worker's state lives, and whether rounds may overlap, from the free GPU memory.

A script's first steps show how much memory it needs itself, so the state stays on the host until
the first round. Then the worker takes the first of `PLANS` that fits. Workers may choose
differently, since a frame has the same effect on every device. The ranks of a site must choose the
same plan: a GPU rounds an orthogonalized update differently from the host, and their copies must
stay equal.

The choice is not part of any saved state, so a run may resume on other GPUs.
"""

from __future__ import annotations

from collections import Counter
from math import prod
from typing import NamedTuple

import torch

from thinwire.algorithm.compress import ByTensor
from thinwire.algorithm.default_method.matrices import hidden_in, is_stack
from thinwire.algorithm.default_method.update import BATCH
from thinwire.algorithm.exchange import Server
from thinwire.algorithm.outer import Evened
from thinwire.base import host
from thinwire.base.log import LOG
from thinwire.base.streams import empty_cache
from thinwire.base.units import format_size
from thinwire.local_steps.worker.devices import Bytes, bytes_on_cards
from thinwire.local_steps.worker.site import all_in_site, local
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


class Plan(NamedTuple):
    """Whether the state is on the GPU, its residual is in bfloat16, and rounds may overlap."""

    on_card: bool
    narrow: bool
    overlaps: bool


PLANS = (
    Plan(on_card=True, narrow=False, overlaps=True),
    Plan(on_card=True, narrow=True, overlaps=True),
    Plan(on_card=True, narrow=False, overlaps=False),
    Plan(on_card=True, narrow=True, overlaps=False),
    Plan(on_card=False, narrow=False, overlaps=True),
)
"""The plans, best first. With the state on the host, a late round needs no extra GPU memory."""


def choose_placement(worker: Worker) -> CommCoroutine[None]:
    """Chooses, applies and logs a plan; all ranks of a site run this before a round."""
    budget, free, allowed = worker.placement.budget, _free(worker), _allowed(worker)
    fits = [plan for plan in allowed if free.hold(needs(worker, plan))] or allowed[-1:]
    own = {"fits": [PLANS.index(p) for p in fits], "free": free.at_peak, "steps": budget.steps}
    # The ranks of a site wait for each other, since they must choose the same plan.
    infos = yield from all_in_site(own, worker.site, worker.at_site)
    if not all(info["steps"] for info in infos):
        return  # As in a `sync()` before the first step. The next round chooses.
    common = (p for p in fits if all(PLANS.index(p) in info["fits"] for info in infos))
    plan = next(common, fits[-1])
    taken, drift = needs(worker, plan).at_peak, _drift_bytes(worker)
    # Most runs never need drift correction, so memory is reserved only once it has begun.
    drift_fits = taken + drift <= free.at_peak
    on_host, drift = bool(drift) and not drift_fits, drift * worker.drift.has_begun
    taken += drift * drift_fits
    wanted = max(needs(worker, allowed[0]))
    budget.reserve(taken, max(0, free.at_peak - taken), plan.overlaps)
    if plan.on_card:
        empty_cache()  # Otherwise the state would split free blocks that activations need again.
    with torch.inference_mode(False):  # A script may call `sync()` while it evaluates.
        worker.move(worker.placement.card if plan.on_card else host.CPU, plan.narrow)
        worker.drift.move(on_host)
    if worker.site.rank == 0 and (worker.members.speaks_for_machine or plan != allowed[0]):
        LOG.info(
            "rank %d: the script's peak leaves %s of GPU memory, and rounds would use up to %s. %s",
            worker.members.rank, format_size(min(info["free"] for info in infos)),
            format_size(wanted + drift), _described(worker, plan),
        )  # fmt: skip


def needs(worker: Worker, plan: Plan) -> Bytes:
    """Returns the maximum GPU memory that a plan adds to the worker's current use."""
    if not plan.on_card:
        return Bytes(0, 0)
    settings, state, d, fixed = worker.settings, worker.state, worker.spans.d, worker.members.fixed
    held = [local(p) for _, p in worker.named]
    model = sum(t.nbytes for t in held)
    copies = [c for p in worker.moved if (c := worker.copies.of(p)) is not None]
    vectors = [state.anchor, *state.exchange_state.values(), *state.outer.values(), *copies]
    evens = isinstance(settings.outer, Evened)
    kept = sum(t.nbytes for t in vectors) - bytes_on_cards(vectors) - 2 * d * plan.narrow
    # The lead in a site, and the result of `model.state_dict()`, which many scripts keep.
    kept += 2 * evens * sum(t.numel() for t in copies) + model
    # A worker that may catch up copies all fragments.
    turns = 1 if worker.members.catches_up else len(worker.parts)
    part = d if turns == 1 else max(each.spans.d for each in worker.parts)
    # Counted on the simulated device: frames and tiles, or else about ten whole vectors.
    C = settings.compressor.settled
    used = [run.compressor for run in C.runs(worker.spans)] if isinstance(C, ByTensor) else [C]
    frames = 3 if all(each.sparsifier.drops for each in used) else 8
    by_tiles = _works_in_place(worker) and not isinstance(settings.exchange, Server)
    round = part * (frames if by_tiles else 42)
    round += 2 * part if evens else 4 * min(part, BATCH["cuda"])
    round += d * (5 * worker.drift.has_begun + 12 * (settings.ledger is not None))
    # In a `Bucket`, a site receives a stored state next to its own; `Isotropic` uses whole vectors.
    round += (12 if settings.outer.shapes else 4) * d * (worker.site.size > 1 and not fixed)
    evening = _orthogonalization_bytes(worker)
    if not (plan.overlaps and settings.overlaps):
        return Bytes(kept, kept + round + evening)
    # A snapshot of the model; in a site that cannot use its backend, also the whole result.
    in_rows = evens and turns == 1 and worker.site.can_use_engine(held)
    late = model + 4 * sum(t.numel() for t in copies) * (not in_rows)
    return Bytes(kept + round + late, kept + round + late + evening)


def _free(worker: Worker) -> Bytes:
    budget = worker.placement.budget
    free = budget.free()
    if budget.steps > 1 or (worker.round and not budget.has_skipped):
        return free
    # The first step allocates the optimizer's state and the gradients only after its peak.
    unseen = bytes_on_cards([worker.inner.state, [p for _, p in worker.named]])
    return free._replace(at_peak=max(0, free.at_peak - unseen))


def _allowed(worker: Worker) -> list[Plan]:
    """Returns the plans that are compatible with the user's settings."""
    settings, fixed = worker.settings, worker.members.fixed
    if worker.placement.card == host.CPU:
        return [PLANS[-1]]
    own = "residual" in worker.state.exchange_state
    narrows = own and settings.is_open("residual") and _works_in_place(worker)
    # Workers that come and go follow the schedule of the others.
    stages = settings.auto_stages
    waits = fixed and stages is not None and not any(stage.late for stage in stages.chosen)
    return [
        plan
        for plan in PLANS
        if (plan.on_card or settings.is_open("outer_on"))
        and (narrows or not plan.narrow)
        and (waits or plan.overlaps)
    ]


def _works_in_place(worker: Worker) -> bool:
    settings = worker.settings
    return settings.exchange.in_place and settings.outer.by_pieces and settings.ledger is None


def _orthogonalization_bytes(worker: Worker) -> int:
    """Returns the bytes for orthogonalization: about seven float32 copies of its largest batch."""
    if not isinstance(outer := worker.settings.outer, Evened):
        return 0
    spans, kernels, most = worker.whole_spans, worker.convolutions, BATCH["cuda"]
    # Matrices of one shape are batched, and none is split. Other tensors are processed in pieces.
    batches = [min(n * prod(shape), most) for shape, n in Counter(spans.shapes).items()]
    for t, hidden in enumerate(hidden_in(spans, outer.plain, kernels)):
        shape = spans.shapes[t]
        batches.append(hidden * prod(shape[-2:] if is_stack(shape, t in kernels) else shape))
    # Sharded matrices are gathered first.
    each = 28 if worker.site.all_hold([p for _, p in worker.named]) else 40
    return each * max(batches) + 2 * max(spans.sizes) * (worker.site.size > 1)


def _drift_bytes(worker: Worker) -> int:
    """Returns the bytes that `Drift` may need: old and new shifts, a sum, and two updates."""
    entries = sum(local(p).numel() for _, p in worker.named)
    return (
        8 * entries + (4 if worker.drift.has_begun else 12) * worker.spans.d
    ) * worker.may_correct


def _described(worker: Worker, plan: Plan) -> str:
    residual = worker.state.exchange_state.get("residual")
    dtype = "" if residual is None else str(residual.dtype).removeprefix("torch.")
    what = f"The global model and a {dtype} residual are" if dtype else "The global model is"
    parts = [f"{what} on {'the GPU' if plan.on_card else 'the host, where rounds are slower'}"]
    if worker.settings.overlaps:
        parts.append("rounds may overlap" if plan.overlaps else "no round overlaps")
    if worker.drift.on_host and worker.drift.has_begun:
        parts.append("a correction for different data would go through the host in each step")
    return "; ".join(parts)
