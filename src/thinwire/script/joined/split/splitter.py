"""Gives this machine its part of each step, under the run's plans."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.script.joined.data.activity import Activity
from thinwire.script.joined.data.roles import LoaderRole, is_first_rank, local_ranks
from thinwire.script.joined.data.shards import StepRatioPlan
from thinwire.script.joined.split.coupling import (
    Modules,
    compares_samples,
    inspect_modules,
    is_summed,
)
from thinwire.script.joined.split.cuts import Cut, Recipe, choose_cut

KEPT_PARTS = 256
"""No step is expected to have more batches."""
NOT_SPLIT = (
    "each machine now computes whole steps, so the run ends no sooner than on one machine: %s. "
    "Start a new run with --batch keep, which gives each machine other batches"
)


class Slot(NamedTuple):
    """Names a window or a batch in the same way on all machines.

    Args:
        epoch: that of a batch; 0 for a window.
        at: a batch's index in its epoch, or a window's step.
        length: the batches of that epoch; 0 if they are unknown, and for a window.
    """

    epoch: int
    at: int
    length: int = 0

    def after(self, slots: int) -> Slot:
        """Returns the slot that comes so many later."""
        if self.at >= self.length:  # A sampler may repeat itself beyond its length.
            return self._replace(at=self.at + slots)
        epochs, at = divmod(self.at + slots, self.length)
        return Slot(self.epoch + epochs, at, self.length)


class Part(NamedTuple):
    """What this machine has taken of a window or a batch.

    Args:
        fraction: of its items.
        weight: the micro-batches, samples or tokens over which the loss is a mean.
        plan: the number of the plan that has dealt it.
    """

    fraction: float = 1.0
    weight: int | Tensor = 1
    plan: int = 0


class Loop(NamedTuple):
    """What a library knows of the loop that trains; `Recipe` documents the fields."""

    window: int = 1
    coupled_by: str = ""
    prefers_batch: bool = False


class StepSplitter:
    """Deals the windows and batches of one process.

    Args:
        machine: this machine's number.
        machines: how many the run has.
        plans: the run's plans, to which others append.
        activity: tells when the script may have made another model.

    Attributes:
        trainer: the loop of the trainer that has declared the training loader.
        accelerated: returns the script's own loop, as Accelerate sees it.
        cut: how the present training is split.
        parts: the latest ones that the script has received.
        count: of all parts so far.
        began_at: when the present training got its first part; 0 before.
        has_summed_loss: whether the loss of a cut batch seems to be a sum over its samples.
        on_micro_batch: callbacks for the start of a window's first forward pass, and for the end of
            each backward pass in it.
    """

    def __init__(
        self, machine: int, machines: int, plans: Sequence[StepRatioPlan], activity: Activity
    ) -> None:
        self._machine = machine
        self._machines = machines
        self._plans = plans
        self._activity = activity
        self.trainer = Loop()
        self.accelerated: Callable[[], Loop] = Loop
        self.cut = Cut("nothing")
        self.parts = deque([Part()], KEPT_PARTS)
        self.count = 0
        self.began_at = 0.0
        self.has_summed_loss = False
        self.on_micro_batch: list[Callable[[], None]] = []
        self._modules: Modules | None = None
        self._first_plan = 0
        self._furthest: Slot | None = None
        self._has_seen_loss = False
        self._keeps_batches = False
        self._has_warned = False
        self._logged: set[Cut] = set()

    # What is split.

    def cut_for(self, role: LoaderRole | None, is_final: bool = False) -> Cut:
        """Returns how a loader's steps can be split.

        Args:
            role: the loader's; None if the script has none.
            is_final: False if the script may still give this loader to Accelerate.
        """
        if role is None:
            return choose_cut(Recipe(batch=0), self._machines)
        loop = Loop()
        if role.declared:
            loop = self.trainer
        elif role.prefetches_last_batch or not is_final:
            loop = self.accelerated()
        multiple = local_ranks() if role.read_mode == "split" else 1
        if "timm.data.mixup" in sys.modules and role.batch_size >= 2 * multiple * self._machines:
            multiple *= 2  # It refuses a batch of an odd size.
        recipe = Recipe(
            batch=role.batch_size,
            window=loop.window,
            has_groups=role.group_size > 1 or role.repeats > 1,
            multiple=multiple,
            prefers_batch=loop.prefers_batch,
        )
        cut = choose_cut(recipe, self._machines)
        if cut.unit != "batch":
            return cut
        # The search takes long, so it is repeated only where the model may be another one.
        if self._modules is None or self._activity.has_new_optimizer:
            self._modules = inspect_modules()
        recipe = recipe._replace(
            coupled_by=loop.coupled_by or self._modules.coupled_by,
            has_batch_norm=self._modules.has_batch_norm,
        )
        return choose_cut(recipe, self._machines)

    def announce(self, cut: Cut) -> None:
        """Logs, once, how a loader is split that has been seen to train."""
        if cut.unit == "nothing":
            self.warn_of_whole_steps(cut.why)
        elif cut not in self._logged and self.applies(cut) and is_first_rank():
            self._logged.add(cut)
            LOG.info(
                "the machines split %s, %s. The script keeps its own steps and learning rates",
                cut.in_words,
                "which a trainer accumulates" if cut.unit == "window" else "before it is collated",
            )  # fmt: skip

    def applies(self, cut: Cut) -> bool:
        """Returns False if the script has turned out to need what this cut would divide."""
        return cut.unit == "window" or (cut.unit == "batch" and not self._keeps_batches)

    def keep_batches(self, why: str) -> None:
        """Cuts no further batch. The script knows its epochs' length, so they cannot be sharded."""
        self._keeps_batches = True
        self.warn_of_whole_steps(why)

    def warn_of_whole_steps(self, why: str) -> None:
        """Warns once that all machines do the same work."""
        if not self._has_warned and is_first_rank():
            log_warning("whole-steps", NOT_SPLIT, why)
        self._has_warned = True

    def look_at(self, losses: Any) -> None:
        """Takes the argument of a backward pass, and inspects the first one of a cut batch."""
        if self._has_seen_loss or self.cut.unit != "batch":
            return
        self._has_seen_loss = True
        given = losses if isinstance(losses, list | tuple) else (losses,)
        tensors = [each for each in given if isinstance(each, Tensor)]
        if any(map(compares_samples, tensors)):
            self.keep_batches("the loss compares the samples of a batch with each other")
        else:
            self.has_summed_loss = any(map(is_summed, tensors))

    # Dealing.

    def deal(self, cut: Cut, slot: Slot) -> tuple[Callable[[int], list[int]], int]:
        """Returns a function from a slot's size to this machine's indices, and its plan's number.

        The function can be pickled, since only a worker knows the size of a stream's batch.
        """
        self.cut = cut
        self._furthest = max(self._furthest or slot, slot)
        number = len(self._plans) - 1
        while number > self._first_plan:
            plan = self._plans[number]
            if (plan.epoch, plan.at) <= (slot.epoch, slot.at):
                break
            number -= 1
        step = slot.epoch * (slot.length or 1) + slot.at
        return partial(cut.taken, self._plans[number].shares, self._machine, step), number

    def record(self, part: Part) -> None:
        """Records a part that the script is about to train on."""
        self.began_at = self.began_at or REAL.monotonic()
        self.parts.append(part)
        self.count += 1

    def mark_micro_batch(self) -> None:
        """Calls the functions in `on_micro_batch`."""
        for call in self.on_micro_batch:
            call()

    def take_furthest(self) -> Slot | None:
        """Returns the last slot that was dealt since the previous call; None if there is none."""
        furthest = self._furthest
        self._furthest = None
        return furthest

    def training_begins(self) -> None:
        """Applies the newest plan at once, since a new training may count its slots anew."""
        self._first_plan = len(self._plans) - 1
        self._furthest = None
        self._has_seen_loss = False
        self._keeps_batches = False
        self._modules = None
        self.parts.append(Part(plan=self._first_plan))
        self.began_at = 0.0
