"""Builds one rank's state from a snapshot's files, which may be other ranks' or partly missing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.outer import Evened
from thinwire.base import host
from thinwire.base.warning import log_warning
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.offers import ranks_named
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.writes import quantized_sums
from thinwire.snapshots.content import (
    RunState,
    State,
    check_head,
    check_model,
    frozen_of,
    head_in,
    named_as,
    state_in,
    state_of_part,
)
from thinwire.snapshots.draws import Draws, with_own_generators
from thinwire.snapshots.folder import File, RankFiles
from thinwire.snapshots.frozen import check_quantized, digest_of, files_with
from thinwire.snapshots.loader import ResumableLoader
from thinwire.snapshots.shards import joined


@dataclass(frozen=True)
class Regrouping:
    """Maps the files of a saved snapshot to the ranks of this run that resume from them.

    Args:
        step: the snapshot's step.
        old: the number of workers that saved it.
        old_shards: the number of ranks that each of them had.
        there: the old workers whose files some rank sees.
        exact: whether all these files include the local steps taken up to their writing.
        N: the number of workers now.
        shards: the number of ranks of each worker now.

    Example:
        >>> plan = Regrouping(8, old=3, old_shards=1, there=[0, 2], exact=True, N=2, shards=1)
        >>> [[file.rank for file in plan.needs(rank, 0)] for rank in range(2)]
        [[0, 2], [2]]
    """

    step: int
    old: int
    old_shards: int
    there: list[int]
    exact: bool
    N: int
    shards: int

    @property
    def keeps_workers(self) -> bool:
        """Whether each worker continues from the complete state that it saved itself."""
        return self.exact and len(self.there) == self.old == self.N

    @property
    def is_identical(self) -> bool:
        """Whether the run continues bit-identically."""
        return self.keeps_workers and self.old_shards == self.shards

    def source(self, rank: int) -> int:
        """Returns the old worker whose model, optimizer and parts a worker takes."""
        own = rank % self.old
        return own if own in self.there else self.there[rank % len(self.there)]

    def share(self, rank: int) -> list[int]:
        """Returns the old workers whose residuals and counts a worker takes."""
        return [old for old in self.there if old % self.N == rank]

    def files(self, old: int, shard: int) -> list[File]:
        """Returns the files of an old worker that hold this shard of a replica."""
        parts = [shard] if self.old_shards == self.shards else range(self.old_shards)
        return [File(self.step, self.old, old, self.old_shards, part) for part in parts]

    def drawn(self, rank: int, shard: int) -> File | None:
        """Returns the file whose RNG state a rank takes, if any; no two ranks take the same."""
        if self.old * self.old_shards == self.N * self.shards:
            rank, shard = divmod(rank * self.shards + shard, self.old_shards)
        elif self.shards > self.old_shards:
            # A site's ranks may need the same random numbers, so all keep their program's RNGs.
            return None
        return (
            File(self.step, self.old, rank, self.old_shards, shard) if rank in self.there else None
        )

    def needs(self, rank: int, shard: int) -> list[File]:
        """Returns all files that a rank reads."""
        workers = (self.source(rank), *self.share(rank))
        files = [*(f for old in workers for f in self.files(old, shard)), self.drawn(rank, shard)]
        return [file for file in dict.fromkeys(files) if file is not None]

    def drops_local_steps(self, optimizer: LocalSGD) -> bool:
        """Returns whether all ranks start from the anchor, without the steps since its round."""
        settings = optimizer.worker.settings
        on_way = self.old_shards != self.shards and settings.overlaps
        # A worker's lead is a share of its residual, which other workers do not get as it was.
        movable = settings.in_step and not isinstance(settings.outer, Evened)
        return not self.exact or on_way or not (self.keeps_workers or movable)

    def losses(self, optimizer: LocalSGD) -> list[str]:
        """Returns sentences on how the resumed run differs from one that never stopped."""
        found, missing = [], [old for old in range(self.old) if old not in self.there]
        if self.old_shards != self.shards:
            found.append(
                f"the snapshot has workers of {self.old_shards} ranks each; the run continues with "
                f"{self.shards} ranks each"
            )
        if self.old != self.N:
            found.append(f"the snapshot has {self.old} workers; the run continues with {self.N}")
        if not (self.keeps_workers or optimizer.exchange.replicates):
            found.append("All workers start from the mean of the anchors, with empty residuals")
        elif self.old != self.N and "residual" in optimizer.worker.state.exchange_state:
            found.append(
                f"Residuals are scaled by {self.N}/{self.old} and distributed, so that "
                "sum(residual)/N stays the same"
            )
        if missing:
            found.append(
                f"No rank sees the state that {ranks_named(missing)} had at step {self.step}: "
                "its residual, the updates that it had not sent yet, is lost"
            )
        if new := [rank for rank in range(self.N) if self.source(rank) != rank]:
            found.append(
                f"A peer's model, inner optimizer, buffers and parts go to {ranks_named(new)}"
            )
        each = [(rank, shard) for rank in range(self.N) for shard in range(self.shards)]
        if fresh := [number for number, at in enumerate(each) if self.drawn(*at) is None]:
            found.append(f"The RNGs of {ranks_named(fresh)} stay as the program has seeded them")
        if self.drops_local_steps(optimizer):
            found.append("Local steps after the last finished round are lost")
        return found


def read_state(run: RunState, files: RankFiles, plan: Regrouping) -> State:
    """Reads this rank's state for `RunState.restore`, without applying it.

    If workers have models of their own, and `plan` does not keep them, the mean of all ranks'
    anchors equals the mean of the saved anchors.

    Raises:
        ConfigError: the snapshot has another model, other settings or an unknown format.
        SnapshotError: a file is truncated or altered.
    """
    optimizer, worker = run.optimizer, run.optimizer.worker
    rank, site, own = worker.place[0], worker.site, run.head(plan.step)
    now, source = run.without_quantized(run.model.state_dict()), plan.source(rank)
    params = params_of(optimizer)

    def state_of_file(file: File) -> State:
        state, head = state_in(files, file), head_in(files, file)
        if file.rank == source and "frozen" in head:
            # Large frozen weights are not sent to a rank whose program has loaded the same ones.
            held = {} if files_with(files.folder, head["frozen"]) else run.frozen()
            same = held and digest_of(held) == head["frozen"]
            for key in held if same else ():
                now.pop(key, None)
            state["model"] |= {} if same else frozen_of(files.folder, head)
        return state

    def state_of_worker(old: int) -> State:
        """Returns the state that this rank's shard of a replica had on the old worker."""
        states = [state_of_file(file) for file in plan.files(old, site.rank)]
        if plan.old_shards == site.size:
            return states[0]
        counts = summed_stats((s["optimizer"] for s in states), site.rank, site.size)
        state = joined(states, own, params, now)
        state["optimizer"] |= counts
        return state

    read = plan.files(source, site.rank)
    saved = head_in(files, first := read[site.rank % len(read)])
    if worker.resume_as(saved.get("settings", {})):
        own = {**own, "settings": worker.agreed_settings}
    check_head(saved, own, str(files))
    versions = [head[name] for head in (saved, own) for name in ("thinwire", "torch")]
    if worker.members.is_first and versions[:2] != versions[2:]:
        log_warning(
            "older-version",
            "%s was written by thinwire %s and torch %s; the run continues with thinwire %s "
            "and torch %s, and its numbers may differ slightly from those of a run that "
            "never stopped", files, *versions,
        )  # fmt: skip
    state = state_of_worker(source)
    if "quantized" in saved:
        sums = worker.quantized or quantized_sums(run.model)
        check_quantized(saved["quantized"], sums, str(files))
    # Snapshots of format 1 hold quantized weights, which cannot be loaded.
    state["model"] = named_as(now, run.without_quantized(state["model"]))
    check_model(state["model"], now, str(files))
    if not plan.keeps_workers:
        share = ((state if r == source else state_of_worker(r)) for r in plan.share(rank))
        rounds = (each["optimizer"] for each in share)
        state["optimizer"] = reshard(state["optimizer"], rounds, plan, optimizer)
    if plan.drops_local_steps(optimizer):
        state["optimizer"] |= {"ahead": False, "on_way": []}
    if (drawn := plan.drawn(rank, site.rank)) is None:
        state["parts"] = _without_generators(state["parts"], run)
    elif drawn != first:
        state["parts"] = state_in(files, drawn)["parts"]
    return state


def _without_generators(parts: State, run: RunState) -> State:
    """Returns another rank's parts with this rank's RNG state, so that they draw different data."""
    kept = {}
    for name, part in run.parts.items():
        if isinstance(part, ResumableLoader):
            kept[name] = {**parts[name], "start": None}
        elif not isinstance(part, (torch.Generator, Draws)):
            kept[name] = with_own_generators(parts[name], state_of_part(part))
    return kept


def reshard(source: State, share: Iterable[State], plan: Regrouping, optimizer: LocalSGD) -> State:
    """Returns this rank's `LocalSGD` state, built from the saved states of other workers.

    Each exchange declares what happens to its state; see `StateField`. Shared-out state keeps its
    sum / N: it is scaled by N' / N, and rank r takes the part of the old ranks r, r + N', ...

    Args:
        source: the state of `LocalSGD` of the old worker that this one continues.
        share: the `LocalSGD` states of the old workers in `plan.share`.
        plan: the mapping from the snapshot's workers to the current ones.
        optimizer: this rank's optimizer, in a group of N' workers.
    """
    exchange, own = optimizer.exchange, optimizer.saver.state_dict(copies=False)
    d = len(source["anchor"])

    def first(tensor: Tensor) -> Tensor:
        # Layers may have been frozen or unfrozen since the run began.
        resized = tensor.shape == own["anchor"].shape and d != len(tensor)
        return torch.zeros(d, dtype=tensor.dtype, device=host.CPU) if resized else tensor

    held = {name: first(tensor) for name, tensor in own["mem"].items()}
    shared = {
        name: torch.zeros_like(tensor, device="cpu")
        for name, tensor in held.items()
        if exchange.state_field(name).on_resize == "share_out"
    }
    total, counts = host.zeros(0 if exchange.replicates else d), []
    for state in share:
        if not exchange.replicates:
            total += exchange.agreed(state["anchor"], state["mem"])
        counts.append({"stats": state["stats"]} if "stats" in state else {})
        for name in shared.keys() & state["mem"].keys():
            shared[name] += state["mem"][name]
        # Freed before the next one is read.
        del state
    for name, tensor in source["mem"].items():
        field = exchange.state_field(name)
        if field.on_resize == "keep" and (field.late or name in held):
            held[name] = tensor
    held |= {name: tensor.mul_(host.float_(plan.N / plan.old)) for name, tensor in shared.items()}
    anchor = total.mul_(host.float_(plan.N / len(plan.there)))
    # Each worker of a master has its own count of rounds, and the master knows them all.
    anew = {"round": 0, "local": 0, "position": [0, plan.step, 0]}
    return {
        **source,
        **(anew if exchange.sync_mode == "scheduled" else {}),
        "anchor": source["anchor"] if exchange.replicates else anchor,
        "mem": held,
        "settings": own["settings"],
        "rank": own["rank"],
        # A worker that was not there counts from 0.
        **(summed_stats(counts, 0, 1) if counts else summed_stats([source], 1, 2)),
    }


def summed_stats(states: Iterable[State], rank: int, new: int) -> State:
    """Returns the byte counts for one of `new` ranks; the sum over all ranks stays the same.

    Args:
        states: the saved states of the optimizers, in rank order.
        rank: this rank; it takes the counts of the old ranks rank, rank + new, ...
        new: the number of ranks now.

    Returns:
        {"stats": the counts}, or {} if an older version has saved none.

    Example:
        >>> summed_stats([{"stats": {"sent": {"SAID": n}, "lost": 1}} for n in (1, 2, 4)], 0, 2)
        {'stats': {'sent': {'SAID': 5}, 'lost': 2}}
    """
    each = [state["stats"] for state in states if "stats" in state]
    if not each:
        return {}
    mine = each[rank::new]
    return {"stats": {name: _sum([counts[name] for counts in mine], like)
                      for name, like in each[0].items()}}  # fmt: skip


def _sum(counts: list[Any], like: Any) -> Any:
    if not isinstance(like, dict):
        return sum(counts)
    total: Counter[str] = Counter()
    for count in counts:
        total.update(count)
    return dict(total)
