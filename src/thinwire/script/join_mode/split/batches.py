"""Cuts the batches of one sweep over a loader down to this machine's samples.

A *sweep* is one iteration over the loader. A batch's *slot*, or *place*, is its epoch and its
index. It identifies the batch on all machines. A *plan* gives each machine's share of the samples.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from threading import current_thread, main_thread
from typing import Any

import torch
from numpy import ndarray
from torch import Tensor

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan, Slot
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.splitter import StepSplitter
from thinwire.script.join_mode.watch.roles import LoaderRole, local_ranks

IGNORED_LABEL = -100
"""The default `ignore_index` of torch's cross-entropy."""


class BatchCutter:
    """Cuts the batches of one sweep. Workers prefetch, so a batch is cut long before it arrives.

    For each batch, `LoaderSweep` calls `own_indices` (`selection` for an `IterableDataset`) before
    it is loaded, and `arrives` afterwards. Batches arrive in the order in which they were cut.

    Args:
        splitter: the step splitter of this process.
        cut: how the loader is split.
        role: the loader's role.
        first: the first slot of the sweep, whose length counts the loader's batches.
        knows_places: False if another machine may give the same batch another index.

    Attributes:
        withheld_batches: the indices that were cut off before the sweep was seen to train. If the
            sweep never trains, it yields them as extra batches, so an evaluation loses no sample.
        cut_batches: the number of cut batches that have arrived.
    """

    def __init__(
        self, splitter: StepSplitter, cut: Cut, role: LoaderRole, first: Slot, knows_places: bool
    ) -> None:
        self._splitter = splitter
        self._choice = splitter.choice
        self._step_sampler = splitter.step_sampler
        self._cut = cut
        self._role = role
        # A rank that reads for all ranks must give each of them a batch of the same size.
        self._per_slot = local_ranks() if role.read_mode == "dispatched" else 1
        self._first = first._replace(length=first.length // self._per_slot)
        self._read_ahead = self._per_slot if role.prefetches_last_batch else 0
        self._readers = local_ranks() if role.read_mode == "split" else 1
        self._may_train = torch.is_grad_enabled()
        # False while batches must stay whole, since the sweep may be an evaluation.
        self._is_cutting = False
        self.withheld_batches: deque[Any] = deque()
        self.cut_batches = 0
        self._knows_places = knows_places
        self._trains = False
        self._has_cut = False
        self._incomplete_group: tuple[object, ...] | None = None
        # Parts that are being loaded, and loaded parts that Accelerate still holds back.
        self._loading: deque[StepPart] = deque()
        self._arrived: deque[StepPart] = deque()
        self._latest_part: StepPart | None = None

    def begin_cutting(self) -> None:
        """Cuts all further batches, although the sweep has not been seen to train."""
        self._is_cutting = True

    def confirm(self) -> None:
        """Marks the sweep as training."""
        self._trains = True
        self._is_cutting = True
        self.withheld_batches.clear()

    def selection(self, index: int, samples: int) -> Callable[[int], list[int]] | None:
        """Returns a function that selects this machine's samples of the next batch, or None."""
        return self._assign_samples(index, samples)[0]

    def _assign_samples(
        self, index: int, samples: int
    ) -> tuple[Callable[[int], list[int]] | None, list[int]]:
        """Returns `selection`, and the positions that it selects if the batch has its full size."""
        slot = Slot(self._first.epoch, index // self._per_slot, self._first.length)
        place = (slot.epoch, slot.at) if self._knows_places else ()
        if not (self._is_cutting and samples and self._choice.cuts_batches(self._cut)):
            plan = None
            if self._is_cutting and (whole_cut := self._choice.one_machine) is not None:
                _, plan = self._step_sampler.assign(whole_cut, slot)
            self._loading.append(StepPart(1.0, samples or 1, plan, place=place))
            return None, []
        self._choice.follow(self._cut)
        select, plan = self._step_sampler.assign(self._cut, slot)
        # The calls count this batch, so none may be skipped.
        reasons = self._stays_whole(plan), self._lacks_machine(index)
        if any(reasons):
            is_copy = self._step_sampler.machine != min(plan.active_machines)
            self._loading.append(StepPart(1.0, samples, plan, place=place, is_copy=is_copy))
            return None, []
        positions = select(samples)
        if len(positions) < samples and not self._has_cut:
            self._has_cut = True
            self._splitter.cutting_sweeps.add(self)
        self._loading.append(StepPart(len(positions) / samples, len(positions), plan, place=place))
        return select, positions

    def _lacks_machine(self, index: int) -> bool:
        """Returns whether a machine has left since the last epoch, and still has a share.

        Its samples would be lost. That is usual for a script that has joined late and stops early.
        """
        other_parts = self._splitter.other_parts
        if index == 0 and current_thread() is main_thread() and other_parts.has_lost_machine():
            self._incomplete_group = other_parts.group
        return self._incomplete_group == other_parts.group

    @property
    def _in_flight(self) -> int:
        return len(self._loading) + len(self._arrived)

    def _stays_whole(self, plan: Plan) -> bool:
        """Returns whether the next batch stays uncut, so that its step can be compared or timed."""
        if self._choice.is_in_whole_first_step:
            return True
        whole_steps = self._splitter.whole_steps
        if whole_steps.has_ended:
            return False
        step_sampler = self._step_sampler
        if (
            step_sampler.skims  # It fast-forwards through steps that the run has taken.
            or step_sampler.machine not in plan.active_machines
            or self._choice.needs_steady_rows
        ):
            whole_steps.end()
        return whole_steps.takes_whole(self._role, self._in_flight, ranks=self._per_slot)

    def own_indices(self, index: int, batch: Any) -> Any:
        """Returns this machine's part of the indices that a batch sampler has yielded."""
        samples = len(batch) if isinstance(batch, list | tuple | Tensor | ndarray) else 0
        select, positions = self._assign_samples(index, samples)
        if select is None:
            return batch
        if not self._trains and len(positions) < samples:
            withheld = sorted(set(range(samples)) - set(positions))
            self.withheld_batches.append(_select_samples(batch, withheld))
        return _select_samples(batch, positions)

    def arrives(self, batch: Any) -> int:
        """Records a loaded batch, or None for a lost batch; returns its number of new samples."""
        part = self._loading.popleft() if self._loading else StepPart(weight=self._cut.items)
        if part.fraction < 1:
            self.cut_batches += 1
        samples = int(part.weight) // self._readers
        arrived = part._replace(weight=_tokens_in(batch) or part.weight, samples=samples)
        if self._is_cutting:
            self._arrived.append(arrived)
        elif self._may_train:
            self._splitter.record_guess(arrived)
        if len(self._arrived) > self._read_ahead:
            self._splitter.record(self._arrived.popleft())
        self._latest_part = self._splitter.part
        return 0 if part.is_copy else int(part.weight)

    def sweep_ends(self) -> None:
        """Records the batches that Accelerate has read ahead, and the script gets only now."""
        self._splitter.cutting_sweeps.discard(self)
        # The script may hold a batch of another loader, which it has yet to train on.
        if not self._arrived and self._splitter.part is self._latest_part:
            self._splitter.batch_ends()
        while self._arrived:
            self._splitter.record(self._arrived.popleft())


def _select_samples(batch: Any, positions: list[int]) -> Any:
    if isinstance(batch, Tensor | ndarray):
        return batch[positions]
    return [batch[position] for position in positions]


def _tokens_in(batch: Any) -> int:
    """Counts the labelled tokens in a batch of sequences on the host; 0 for any other batch."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.is_floating_point() or labels.dim() != 2:
        return 0
    return int((labels != IGNORED_LABEL).sum()) if labels.is_cpu else 0
