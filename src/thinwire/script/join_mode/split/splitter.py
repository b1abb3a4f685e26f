"""Follows the parts of steps that a script computes, and adds up each step's.

A *part* is one machine's share of a batch, or of the micro-batches that a step accumulates. The
calls for one step come in this order:

    record                            before the script gets a part, from a loader or a window
    backward_begins, backward_ended   around each backward pass
    finish_step                       once the step's gradient is complete
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.system import REAL
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.coordination.plans.timer import time_after_kernels
from thinwire.script.join_mode.split.at_model.splitter import ModelSplit
from thinwire.script.join_mode.split.choice import SplitChoice
from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.loss_check.checks import RECORDED_PASSES, LossChecks
from thinwire.script.join_mode.split.losses import LossGraphs, share_losses
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import OpenBatch, Place, StepPart
from thinwire.script.join_mode.split.policy import SplitPolicy
from thinwire.script.join_mode.split.reads import LossReads
from thinwire.script.join_mode.split.script_frames import functions_of_script
from thinwire.script.join_mode.split.step import Step, StepTotal
from thinwire.script.join_mode.split.ways import OpenWindow, WindowSplit
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import is_first_rank, local_ranks
from thinwire.sync.common.carried import CarriedStateWatch


class PartListener:
    """Is told of a script's parts. The run's kind of steps implements it; see stepping/kind.py."""

    def part_begins(self) -> None:
        """Runs before the script gets a part."""

    def batch_ends(self, skipped_place: Place) -> None:
        """Runs when the script is done with a batch. The place is empty if it has had a pass."""

    def mark_micro_batch(self) -> None:
        """Runs before a window's first forward pass, and after each of its backward passes."""

    def needs_losses(self) -> bool:
        """Returns whether a step's losses are needed although no other machine shares it."""
        return False


@dataclass
class TrainingRecord:
    """What lasts for one training. A script may run several, one after the other.

    Args:
        graphs: reads the training's losses.
        carried: watches for a hidden state that the model carries from batch to batch.
        began_at: the time at which the script got its first part; 0 until then.
        first_gradient_at: the time at which the first step's last backward pass ended; else 0.
        device: where the latest loss was computed.
    """

    graphs: LossGraphs = field(default_factory=LossGraphs)
    carried: CarriedStateWatch = field(default_factory=CarriedStateWatch)
    began_at: float = 0.0
    first_gradient_at: float = 0.0
    device: torch.device = host.CPU


class StepSplitter:
    """Tracks the parts that one process's script receives, and weights their losses.

    Args:
        policy: the rules of the run.
        step_sampler: assigns this machine its part of each step.
        activity: tells whether the script is training.

    Attributes:
        policy, step_sampler: see above.
        other_parts: queries the machines that compute the other parts.
        whole_steps: decides which batches are left uncut, so that a whole step can be timed.
        windows: splits the micro-batches of a step, if a library accumulates them.
        at_model: splits the calls of the model instead of the batches, if the script needs that.
        loss_checks: checks that a loss may be computed on a part of a batch.
        choice: decides how steps are split.
        training: the state of the current training.
        step: the state of the current step.
        batch: the state of the current batch.
        part: the part that the script has received last.
        trained_batches: the number of batches that have had a backward pass.
        batches_of_step: the number of those that the previous step has had.
        cut_parts: the number of parts that were less than a whole step.
        cutting_sweeps: the `BatchCutter` of each open sweep that has cut a batch.
    """

    def __init__(self, policy: SplitPolicy, step_sampler: StepSampler, activity: Activity) -> None:
        self.policy = policy
        self.other_parts = OtherParts()
        self.whole_steps = WholeSteps()
        self.windows = WindowSplit()
        self.loss_checks = LossChecks()
        self.at_model = ModelSplit(
            step_sampler,
            activity,
            self.other_parts,
            self.whole_steps,
            self.loss_checks,
            policy.is_trial,
        )
        self.choice = SplitChoice(
            policy,
            step_sampler,
            activity,
            self.other_parts,
            self.windows,
            self.at_model,
            self.loss_checks,
        )
        self.training = TrainingRecord()
        self.step = Step(StepTotal())
        self.batch = OpenBatch()
        self.part = StepPart()
        self.trained_batches = 0
        self.batches_of_step = 1
        self.cut_parts = 0
        self.cutting_sweeps: WeakSet[object] = WeakSet()
        self.step_sampler = step_sampler
        self._activity = activity
        self._listener = PartListener()
        self._loops: set[Hashable] = set()
        self._batches_before_step = 0
        self._trained_part = self.part
        self._settle_after_pass: Callable[[], None] | None = None
        self._reads = LossReads(self.other_parts, self._present_part, TermNames(activity.models))

    def report_to(self, listener: PartListener) -> None:
        """Tells the run's kind of steps of all further parts."""
        self._listener = listener

    def training_begins(self) -> None:
        """Forgets the previous training."""
        self.step_sampler.training_begins()
        self.choice.training_begins()
        self.loss_checks.stage_begins()
        self.windows.open_window(passes=0)
        self.training.carried.passes_end()
        self.training = TrainingRecord()
        self.part = StepPart()

    def loop_begins(self, stack: Hashable) -> None:
        """Begins a stage if a sweep's loop is new, or has another optimizer or loss function."""
        activity = self._activity
        choice = self.choice
        if not self.policy.must_be_exact:
            return
        loop = stack, functions_of_script()
        is_new = loop not in self._loops or activity.has_new_optimizer
        self._loops.add(loop)
        if is_new and activity.counts.steps and choice.split is choice.training.in_loader:
            # The script may pair this sweep's batches with those of a sweep that is being cut.
            choice.stage_begins(is_whole=not self.cutting_sweeps)
            if not activity.has_new_optimizer:  # Its first step settles the choice anyway.
                self._settle_after_pass = partial(choice.first_step_ends, str)

    # Parts.

    def record(self, part: StepPart) -> None:
        """Records a part that the script is about to train on."""
        training = self.training
        training.began_at = training.began_at or REAL.monotonic()
        self.cut_parts += part.fraction < 1
        if current_thread() is not main_thread():
            part = part._replace(place=())  # How far a thread has read differs between machines.
        if part.place != self.batch.place:  # Loaders that are read in parallel form one batch.
            self._begin_batch(part.place)
        self.part = part
        self.step.add_part(part)
        self._listener.part_begins()
        self._reads.part_begins()
        if training.carried.is_relevant and part.place and is_first_rank():
            self._watch_carried_state(part)
        if self.loss_checks.passes_left:
            self._record_loss(part)

    def record_guess(self, part: StepPart) -> None:
        """Records a whole batch of a loader that may not train. Its loss must still be checked."""
        self.part = part
        self._record_loss(part)

    def follow_batch(self, batch: Any, samples: int) -> None:
        """Lets the check of the first step see what the script does to a batch."""
        if not self.at_model.why_needed:
            self.loss_checks.batch_arrives(batch, samples)

    def _record_loss(self, part: StepPart) -> None:
        if not self.at_model.why_needed:
            self.loss_checks.batch_begins(part.samples)

    def window_begins(self, part: StepPart) -> OpenWindow:
        """Like `record`, for this machine's micro-batches of a step."""
        self.record(part)
        self._listener.mark_micro_batch()
        return self.windows.open_window(part.passes)

    def batch_ends(self) -> None:
        """Closes the current batch, when its loader has ended."""
        self._begin_batch(())

    def _begin_batch(self, place: Place) -> None:
        previous = self.batch
        self.batch = OpenBatch(place)
        if self.training.carried.is_relevant:
            self.training.carried.passes_end()
        if previous.place and current_thread() is main_thread():
            self._listener.batch_ends(() if previous.has_trained else previous.place)

    def _watch_carried_state(self, part: StepPart) -> None:
        """Tells the check for hidden states that span batches which rows this machine now has."""
        carried = self.training.carried
        if carried.is_watching:
            carried.batch_begins(self._activity.models)
        # The last batch of an epoch may be too short to be split, and changes no share.
        if part.fraction < 1 and part.plan is not None:
            carried.rows_are(part.plan.shares)
        elif part.weight >= self.step_sampler.cut.items:
            carried.rows_are("all")

    @property
    def holds_untrained_part(self) -> bool:
        """Whether the script has received a cut batch, and is on its way to the backward pass."""
        is_training = torch.is_grad_enabled() and not self._activity.is_evaluating
        is_open = bool(self.cutting_sweeps) and self.part is not self._trained_part
        return is_training and is_open and self.part.fraction < 1

    @property
    def is_idle(self) -> bool:
        """Whether other machines train on the samples that the script has received last."""
        return self.step_sampler.is_idle(self.part.plan)

    @property
    def counted_fraction(self) -> float:
        """The fraction of the step that the latest part adds to the machines' mean."""
        return 0.0 if self.is_idle else self.part.fraction

    def _present_part(self) -> tuple[StepPart, bool] | None:
        has_whole_losses = self._activity.is_evaluating or self.choice.splits_at_model
        return None if has_whole_losses else (self.part, not self.is_idle)

    # Backward passes.

    def backward_begins(self, losses: Any) -> None:
        """Inspects and weights the loss of a training backward pass, before that pass runs."""
        step = self.step
        part = self.part
        if self.loss_checks.passes_left:
            self.loss_checks.pause()
        if part.place != self.batch.place:  # The batch was a guess, or Accelerate has read ahead.
            self.batch = OpenBatch(part.place)
        self.batch.pass_begins()
        self._trained_part = part
        if self.training.carried.is_relevant:
            self.training.carried.passes_end()
        loss_list = losses if isinstance(losses, list | tuple) else (losses,)
        loss = loss_list[0] if len(loss_list) == 1 else None
        if not isinstance(loss, Tensor) or loss.numel() != 1 or is_capturing():
            if is_capturing():
                self.choice.pass_is_captured()
            devices = (each.device for each in loss_list if isinstance(each, Tensor))
            self.training.device = next(devices, self.training.device)
            step.add_pass(None)
            return
        self.training.device = loss.device
        graph = self.training.graphs.read(loss, len(step.weights))
        self._reads.pass_begins(graph)
        split = self.choice.split
        is_cut = split is self.choice.training.in_loader
        # The first batch of a later training may precede its cut, and must be checked, too.
        if part.samples and (is_cut or split is self.windows):
            # A batch's further losses, as in a GAN, are other ones even if they end alike.
            is_further = is_cut and self.batch.passes > 1 and not step.has_unused_part
            number = min(self.batch.passes, RECORDED_PASSES) if is_further else 1
            self.choice.check_loss(loss, (f"pass {number}", *graph.kind), part.samples)
        weighing = split.weigh(graph, part, step, counts=is_cut and not self.is_idle)
        step.add_pass(weighing.divisor)
        if self.other_parts.group or self._listener.needs_losses():
            step.losses.add(loss, graph, weighing)

    def backward_ended(self) -> None:
        """Records the end of a backward pass, and shares the loss if no gradient exchange does."""
        self.trained_batches += self.batch.pass_ends()
        passes_left = self.windows.window.passes_left
        if passes_left is not None:
            self._listener.mark_micro_batch()
        if self.other_parts.losses == "by notes" and not (
            passes_left or self._activity.is_evaluating or is_capturing()
        ):
            divisor = self.step.weights[-1] if self.step.weights else None
            weight = float(self.part.weight if divisor is None else divisor)
            share_losses(self.step.losses, self.other_parts, weight, self.counted_fraction)
        if self.loss_checks.passes_left and (finding := self.loss_checks.pass_ends()):
            self.choice.avoid_loader(*finding)
        if (settle := self._settle_after_pass) is not None:
            self._settle_after_pass = None
            settle()
        if self._activity.has_new_optimizer or not self.training.first_gradient_at:
            # On a GPU, the pass has only been queued. Its time decides whether a machine may join.
            self.training.first_gradient_at = time_after_kernels(self.training.device)

    @property
    def decision(self) -> str:
        """How the script or its trainer acts on its training loss; "" if it does not."""
        fit = self._activity.fit
        return (fit.decision if fit else "") or self.training.graphs.decision

    # Steps.

    @property
    def steps(self) -> int:
        """The number of steps that the script's optimizers have taken."""
        return self._activity.counts.steps

    def settle_after_first_gradient(
        self, of_any_rank: Callable[[str], str], has_gradient: bool
    ) -> None:
        """Calls `SplitChoice.first_step_ends` when an optimizer's first step has been seen.

        A step with a closure, as in Lightning, begins before its forward pass.
        """
        if has_gradient or not self.policy.can_split_at_model:
            self.choice.first_step_ends(of_any_rank)
        else:
            self._settle_after_pass = partial(self.choice.first_step_ends, of_any_rank)

    @property
    def first_step_seconds(self) -> float:
        """The time from the training's first part to its first gradient, without the checks."""
        training = self.training
        seconds = training.first_gradient_at - training.began_at
        return max(0.0, seconds - self.at_model.checks.seconds - self.loss_checks.seconds)

    def total(self) -> StepTotal:
        """Returns the sum of this machine's parts of the current step, so far."""
        # A script that caches its batches gets no new part, and neither does a second optimizer.
        parts = self.choice.split.parts_of(self.step) or [self.part]
        # DDP gives all ranks the same weight, so the ranks must have corrected for their divisors.
        return self.step.total(parts, self.other_parts.is_open or local_ranks() == 1)

    def finish_step(self) -> StepTotal:
        """Returns `total`, and begins the next step."""
        total = self.total()
        self.step = Step(total)
        # A second optimizer's step follows without another batch.
        batches = self.trained_batches - self._batches_before_step
        self.batches_of_step = batches or self.batches_of_step
        self._batches_before_step = self.trained_batches
        return total
