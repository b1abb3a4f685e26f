"""Gives this machine its part of each step, under the run's plans."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.join_mode.plans.deal import Cut
from thinwire.join_mode.plans.dealer import Dealer
from thinwire.join_mode.plans.plan import Plan
from thinwire.script.joined.split.choice import needs_machines, option_for_shards
from thinwire.script.joined.split.coupling import (
    Modules,
    compares_samples,
    inspect_modules,
    is_summed,
)
from thinwire.script.joined.split.cuts import Recipe, choose_cut
from thinwire.script.joined.watch.activity import Activity
from thinwire.script.joined.watch.roles import LoaderRole, is_first_rank, local_ranks

KEPT_PARTS = 256
"""No step is expected to have more batches."""
NOT_SPLIT = (
    "each machine now computes whole steps, so the run ends no sooner than on one machine: %s. "
    "Start a new run with %s, which gives each machine other batches"
)


class StepPart(NamedTuple):
    """What this machine has taken of a window or a batch.

    Args:
        fraction: of its items.
        weight: the micro-batches, samples or tokens over which the loss is a mean.
        plan: the one that has dealt it; None if none has.
    """

    fraction: float = 1.0
    weight: int | Tensor = 1
    plan: Plan | None = None


class Loop(NamedTuple):
    """What a library knows of the loop that trains; `Recipe` documents the fields."""

    window: int = 1
    coupled_by: str = ""
    prefers_batch: bool = False


class StepSplitter:
    """Follows what one process splits, and the parts that its script receives.

    Args:
        dealer: this process's.
        machines: among how many a step must be divisible.
        activity: tells when the script may have made another model.
        is_elastic: whether the run has no way to fall back to shards.

    Attributes:
        plain_steps: those of the present training before it had rounds.
        seconds_alone: what one of those has taken; 0 if that is not known.
        trainer: the loop of the trainer that has declared the training loader.
        accelerated: returns the script's own loop, as Accelerate sees it.
        parts: the latest ones that the script has received.
        count: of all parts so far.
        began_at: when the present training got its first part; 0 before.
        has_summed_loss: whether the loss of a cut batch seems to be a sum over its samples.
        fall_back: takes a reason, and has the command start again with shards if it still can.
            None after the first step.
        first_pass_at: when that training's first backward pass has ended; 0 before.
        micro_batches_left: of this machine's part of a step, the backward passes that are still to
            come; None unless micro-batches are split.
        lacks_other_parts: whether the machines with the other parts of the step are gone.
        can_skip: whether a trainer can skip steps, and their batches.
        on_micro_batch: callbacks for the start of a window's first forward pass, and for the end of
            each backward pass in it.
    """

    def __init__(
        self, dealer: Dealer, machines: int, activity: Activity, is_elastic: bool = False
    ) -> None:
        self.dealer = dealer
        self.machines = machines
        self._is_elastic = is_elastic
        self.plain_steps = 0
        self.seconds_alone = 0.0
        self._activity = activity
        self.trainer = Loop()
        self.accelerated: Callable[[], Loop] = Loop
        self.parts = deque([StepPart()], KEPT_PARTS)
        self.count = 0
        self.began_at = 0.0
        self.first_pass_at = 0.0
        self.micro_batches_left: int | None = None
        self.lacks_other_parts = False
        self.can_skip = False
        self.has_summed_loss = False
        self.fall_back: Callable[[str], None] | None = None
        self.on_micro_batch: list[Callable[[], None]] = []
        self._modules: Modules | None = None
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
            return choose_cut(Recipe(batch=0), self.machines)
        loop = Loop()
        if role.declared:
            loop = self.trainer
        elif role.prefetches_last_batch or not is_final:
            loop = self.accelerated()
        multiple = local_ranks() if role.read_mode == "split" else 1
        if "timm.data.mixup" in sys.modules and role.batch_size >= 2 * multiple * self.machines:
            multiple *= 2  # It refuses a batch of an odd size.
        recipe = Recipe(
            batch=role.batch_size,
            window=loop.window,
            has_groups=role.group_size > 1 or role.repeats > 1,
            multiple=multiple,
            prefers_batch=loop.prefers_batch,
        )
        cut = choose_cut(recipe, self.machines)
        if cut.unit != "sample":
            return cut
        # The search takes long, so it is repeated only where the model may be another one.
        if self._modules is None or self._activity.has_new_optimizer:
            self._modules = inspect_modules()
        recipe = recipe._replace(
            coupled_by=loop.coupled_by or self._modules.coupled_by,
            has_batch_norm=self._modules.has_batch_norm,
        )
        return choose_cut(recipe, self.machines)

    def announce(self, cut: Cut) -> None:
        """Logs, once, how a loader is split that has been seen to train."""
        if cut.unit == "batch":
            self.require_shards(cut.why)
            self.warn_of_whole_steps(cut.why)
        elif cut not in self._logged and self.applies(cut) and is_first_rank():
            self._logged.add(cut)
            is_batch = cut.unit == "sample"
            when = "before it is collated" if is_batch else "which a trainer accumulates"
            LOG.info(
                "the machines split %s, %s. The script keeps its own steps and learning rates",
                cut.in_words,
                when,
            )  # fmt: skip

    def require_shards(self, why: str) -> None:
        """Raises a ConfigError in an elastic run, given why a step cannot be split."""
        if self._is_elastic:
            raise needs_machines(why)

    def applies(self, cut: Cut) -> bool:
        """Returns False if the script has turned out to need what this cut would divide."""
        return cut.unit == "micro-batch" or (cut.unit == "sample" and not self._keeps_batches)

    def keep_batches(self, why: str) -> None:
        """Falls back to shards; if it is too late for that, cuts no further batch."""
        if self.fall_back is not None:
            self.fall_back(why)
        self._keeps_batches = True
        self.warn_of_whole_steps(why)

    def warn_of_whole_steps(self, why: str) -> None:
        """Warns once that all machines do the same work."""
        if not self._has_warned and is_first_rank():
            log_warning("whole-steps", NOT_SPLIT, why, option_for_shards())
        self._has_warned = True

    def look_at(self, losses: Any) -> None:
        """Takes the argument of a backward pass, and inspects the first one of a cut batch."""
        if self._has_seen_loss or self.dealer.cut.unit != "sample":
            return
        self._has_seen_loss = True
        given = losses if isinstance(losses, list | tuple) else (losses,)
        tensors = [each for each in given if isinstance(each, Tensor)]
        if any(map(compares_samples, tensors)):
            why = "the loss compares the samples of a batch with each other"
            self.require_shards(why)
            self.keep_batches(why)
        else:
            self.has_summed_loss = any(map(is_summed, tensors))

    # Parts.

    @property
    def is_idle(self) -> bool:
        """Whether other machines train on the samples that the script has received last."""
        return self.dealer.is_idle(self.parts[-1].plan)

    def record(self, part: StepPart) -> None:
        """Records a part that the script is about to train on."""
        self.began_at = self.began_at or REAL.monotonic()
        self.parts.append(part)
        self.count += 1

    def mark_micro_batch(self) -> None:
        """Calls the functions in `on_micro_batch`."""
        for call in self.on_micro_batch:
            call()

    def training_begins(self) -> None:
        """Forgets what it knows of the last training."""
        self.dealer.training_begins()
        self.plain_steps = 0
        self.seconds_alone = 0.0
        self._has_seen_loss = False
        self._keeps_batches = False
        self._modules = None
        self.parts.append(StepPart())
        self.began_at = 0.0
        self.first_pass_at = 0.0
        self.micro_batches_left = None
