"""Follows the parts of steps that a script computes, and adds up each step's.

A *part* is one machine's share of a batch, or of the micro-batches that a step accumulates. The
calls for one step come in this order:

    record                            before the script gets a part, from a loader or a window
    backward_begins, backward_ended   around each backward pass
    finish_step                       once the step's gradient is complete
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from threading import current_thread, main_thread
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.private_apis.deferred import is_unknown
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.system import REAL
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.coordination.plans.timer import time_after_kernels
from thinwire.script.join_mode.split.at_model.costs import StepCost
from thinwire.script.join_mode.split.at_model.splitter import ModelSplit
from thinwire.script.join_mode.split.choice import SplitChoice
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import OpenBatch, Place, StepPart
from thinwire.script.join_mode.split.policy import Loops, SplitPolicy
from thinwire.script.join_mode.split.step import Step, StepTotal
from thinwire.script.join_mode.split.terms import KnownTerms, LossGraph
from thinwire.script.join_mode.split.ways import LoaderSplit, OpenWindow
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import is_first_rank, local_ranks
from thinwire.sync.common.carried import CarriedStateWatch

MAX_CACHED_PASSES = 8
"""The later passes of a step share one cache of their losses' terms."""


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
class _TrainingRecord:
    """What lasts for one training. A script may run several, one after the other.

    Args:
        known_terms: a cache for each pass of a step, since the passes may have different losses.
        carried: watches for a hidden state that the model carries from batch to batch.
        began_at: the time at which the script got its first part; 0 until then.
        first_gradient_at: the time at which the first step's last backward pass ended; else 0.
        device: where the latest loss was computed.
    """

    known_terms: defaultdict[int, KnownTerms] = field(default_factory=lambda: defaultdict(dict))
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
        step_sampler: see above.
        other_parts: queries the machines that compute the other parts.
        whole_steps: decides which batches are left uncut, so that a whole step can be timed.
        loops: finds the loop that reads a loader.
        choice: decides how steps are split.
        step: the state of the current step.
        part: the part that the script has received last.
        trained_batches: the number of batches that have had a backward pass.
        cutting_sweeps: the `BatchCutter` of each open sweep that has cut a batch.
    """

    def __init__(self, policy: SplitPolicy, step_sampler: StepSampler, activity: Activity) -> None:
        self.other_parts = OtherParts()
        self.whole_steps = WholeSteps()
        self.loops = Loops()
        self._policy = policy
        self._at_model = ModelSplit(
            step_sampler, activity, self.other_parts, self.whole_steps, policy.is_trial
        )
        self.choice = SplitChoice(
            policy, step_sampler, activity, self.other_parts, self._at_model, self.loops
        )
        self._training = _TrainingRecord()
        self.step = Step(StepTotal())
        self._batch = OpenBatch()
        self.part = StepPart()
        self.trained_batches = 0
        self.cutting_sweeps: WeakSet[object] = WeakSet()
        self.step_sampler = step_sampler
        self._activity = activity
        self._listener = PartListener()
        self._trained_part = self.part
        self._settle_after_pass: Callable[[], None] | None = None
        # Records a loss whose value is known only after its backward pass.
        self._add_loss: Callable[[], None] | None = None

    def report_to(self, listener: PartListener) -> None:
        """Tells the run's kind of steps of all further parts."""
        self._listener = listener

    def training_begins(self) -> None:
        """Forgets the previous training."""
        self.step_sampler.training_begins()
        self.choice.training_begins()
        self.choice.windows.open_window(passes=0)
        self._training.carried.passes_end()
        self._training = _TrainingRecord()
        self.part = StepPart()

    # Models.

    def watch_models(self, models: Iterable[nn.Module], count_steps: Callable[[], int]) -> None:
        """Watches the calls of a new optimizer's models; `count_steps` gives the script's steps."""
        if self._policy.can_split_at_model:
            self._at_model.watch(models, count_steps)

    def model_is_compiled(self, module: nn.Module, compiled: nn.Module) -> None:
        """Runs after `torch.compile` of a module."""
        self._at_model.watch_compiled(module, compiled)

    def pass_is_captured(self) -> None:
        """Runs when the script captures a backward pass in a CUDA graph."""
        self.choice.pass_is_captured()

    def gradient_is_read(self) -> None:
        """Runs when the script gets a gradient of its weights that is not meant for a step."""
        if not self._activity.is_evaluating:
            self._at_model.gradient_is_read()

    # Parts.

    def record(self, part: StepPart) -> None:
        """Records a part that the script is about to train on."""
        training = self._training
        training.began_at = training.began_at or REAL.monotonic()
        if current_thread() is not main_thread():
            part = part._replace(place=())  # How far a thread has read differs between machines.
        if part.place != self._batch.place:  # Loaders that are read in parallel form one batch.
            self._begin_batch(part.place)
        self.part = part
        self.step.add_part(part)
        self._listener.part_begins()
        if self.choice.splits_at_model:  # The script has the whole step's states.
            return
        if training.carried.is_relevant and part.place and is_first_rank():
            self._watch_carried_state(part)

    def record_guess(self, part: StepPart) -> None:
        """Records a whole batch of a loader that may not train."""
        self.part = part

    def window_begins(self, cut: Cut, part: StepPart) -> OpenWindow:
        """Like `record`, for this machine's micro-batches of a step."""
        self.choice.follow(cut)
        self.record(part)
        self._listener.mark_micro_batch()
        return self.choice.windows.open_window(part.passes)

    @property
    def passes_left(self) -> int | None:
        """The passes that follow the present one in a split window; None outside such a pass."""
        return self.choice.windows.window.passes_left

    @property
    def passes_of_batch(self) -> int:
        """The number of backward passes that have begun on the current batch."""
        return self._batch.passes

    def batch_ends(self) -> None:
        """Closes the current batch, when its loader has ended."""
        self._begin_batch(())

    def _begin_batch(self, place: Place) -> None:
        previous = self._batch
        self._batch = OpenBatch(place)
        if self._training.carried.is_relevant:
            self._training.carried.passes_end()
        if previous.place and current_thread() is main_thread():
            self._listener.batch_ends(() if previous.has_trained else previous.place)

    def _watch_carried_state(self, part: StepPart) -> None:
        """Tells the check for hidden states that span batches which rows this machine now has."""
        carried = self._training.carried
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
    def _counted_fraction(self) -> float:
        """The fraction of the step that the latest part adds to the machines' mean."""
        return 0.0 if self.is_idle else self.part.fraction

    @property
    def shares_losses(self) -> bool:
        """Whether the script has only its part's losses, and the machines exchange them."""
        return bool(self.other_parts.group) and not self.choice.splits_at_model

    def whole_metrics(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Averages a trainer's metrics over the parts; returns {} if they cannot be queried."""
        fraction = self._counted_fraction
        return self.other_parts.means("metrics", metrics, fraction, fraction)

    # Backward passes.

    def backward_begins(self, losses: Any) -> None:
        """Inspects and weights the loss of a training backward pass, before that pass runs."""
        step = self.step
        part = self.part
        if part.place != self._batch.place:  # The batch was a guess, or Accelerate has read ahead.
            self._batch = OpenBatch(part.place)
        self._batch.pass_begins()
        self._add_loss = None  # An earlier pass may have failed.
        self._trained_part = part
        if self._training.carried.is_relevant:
            self._training.carried.passes_end()
        loss_list = losses if isinstance(losses, list | tuple) else (losses,)
        loss = loss_list[0] if len(loss_list) == 1 else None
        if not isinstance(loss, Tensor) or loss.numel() != 1 or is_capturing():
            if is_capturing():
                self.pass_is_captured()
            devices = (each.device for each in loss_list if isinstance(each, Tensor))
            self._training.device = next(devices, self._training.device)
            step.add_pass(None)
            return
        self._training.device = loss.device
        self._at_model.pass_begins()
        known_terms = self._training.known_terms[min(len(step.weights), MAX_CACHED_PASSES)]
        graph = LossGraph(loss, known_terms)
        if part.samples and isinstance(self.choice.split, LoaderSplit):
            self.choice.check_loader_split()
        weighing = self.choice.split.weigh(graph, part, step, counts=not self.is_idle)
        step.add_pass(weighing.divisor)
        if self.other_parts.group or self._listener.needs_losses():
            if is_unknown(loss):
                self._add_loss = partial(step.losses.add, loss, graph, weighing)
            else:
                step.losses.add(loss, graph, weighing)

    def backward_ended(self) -> None:
        """Records the end of a backward pass, and shares the loss if no gradient exchange does."""
        self.trained_batches += self._batch.pass_ends()
        self._at_model.pass_ends()
        if (add_loss := self._add_loss) is not None:
            self._add_loss = None
            add_loss()
        passes_left = self.passes_left
        if passes_left is not None:
            self._listener.mark_micro_batch()
        is_complete = not (passes_left or self._activity.is_evaluating or is_capturing())
        if self.other_parts.losses == "by notes" and self.shares_losses and is_complete:
            divisor = self.step.weights[-1] if self.step.weights else None
            weight = float(self.part.weight if divisor is None else divisor)
            self.step.losses.share(self.other_parts, weight, self._counted_fraction)
        if (settle := self._settle_after_pass) is not None:
            self._settle_after_pass = None
            settle()
        if self._activity.has_new_optimizer or not self._training.first_gradient_at:
            # On a GPU, the pass has only been queued. Its time decides whether a machine may join.
            self._training.first_gradient_at = time_after_kernels(self._training.device)

    # Steps.

    @property
    def began_at(self) -> float:
        """The time at which the training got its first part; 0 until then."""
        return self._training.began_at

    def settle_after_first_gradient(
        self, of_any_rank: Callable[[str], str], has_gradient: bool
    ) -> None:
        """Calls `SplitChoice.first_step_ends` when an optimizer's first step has been seen.

        A step with a closure, as in Lightning, begins before its forward pass.
        """
        if has_gradient or not self._policy.can_split_at_model:
            self.choice.first_step_ends(of_any_rank)
        else:
            self._settle_after_pass = partial(self.choice.first_step_ends, of_any_rank)

    @property
    def first_step_seconds(self) -> float:
        """The time from the training's first part to its first gradient, without the checks."""
        training = self._training
        seconds = training.first_gradient_at - training.began_at
        return max(0.0, seconds - self._at_model.checks.seconds)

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
        return total

    # The exchange; see `Split` for the first four.

    def complete_mean(self, counted: Sequence[int], params: Sequence[Tensor], scale: float) -> bool:
        """Adds the parts of machines that have left to a mean gradient, if that is possible."""
        return self.choice.split.complete_mean(counted, params, scale)

    def why_unequal(self, losses: Sequence[float]) -> str:
        """Is told each machine's loss. Returns why they cannot share steps; "" if they can."""
        return self.choice.split.why_unequal(losses)

    def take_terms(self) -> int:
        """Returns the loss terms since the last call, for which other parts must have as many."""
        return self.choice.split.take_terms()

    def terms_have_differed(self) -> None:
        """Handles a step whose parts turned out, only afterwards, to have different loss terms."""
        self.choice.split.terms_have_differed()

    def exchange_ends(self) -> None:
        """Drops what was kept to compute other machines' parts."""
        if cause := self._at_model.exchange_ends():
            self.choice.gains_little(cause)

    # The costs of whole batches.

    def batch_is_loaded(self, seconds: float) -> None:
        """Records the time for which the script has waited for a training batch."""
        self._at_model.costs.batch_is_loaded(seconds)

    @property
    def latest_cost(self) -> StepCost:
        """What the loader and the gathered outputs have cost in the latest step."""
        return self._at_model.costs.latest
