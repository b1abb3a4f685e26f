"""Gives this machine its part of each step, and weights the loss of that part.

The *cut* says whether a batch's samples or a step's micro-batches are divided. A *plan* gives each
machine's share of them, and the *step sampler* assigns the items accordingly. A batch's *place* is
its epoch and its index. A machine is *idle* if it has no share: its script still computes a small
part, but that part does not count. In an *elastic* run, machines may come and go.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from threading import current_thread, main_thread
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.log import LOG, routine
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning, warn_once
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.at_model.loop import why_loop_looks
from thinwire.script.join_mode.split.at_model.splitter import ModelSplitter
from thinwire.script.join_mode.split.choice import log_one_machine
from thinwire.script.join_mode.split.counts import line_that_skips_short_batches
from thinwire.script.join_mode.split.coupling import BatchShape, couples_samples
from thinwire.script.join_mode.split.cuts import (
    MIN_SAMPLES,
    NO_LOADER,
    Recipe,
    choose_cut,
    for_one_machine,
)
from thinwire.script.join_mode.split.decisions import place_of_decision
from thinwire.script.join_mode.split.divisors import Divisor, LossDivisors, Weighing
from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.modules import Modules, inspect_modules
from thinwire.script.join_mode.split.other_parts import OtherParts, weighted_mean
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.reads import LossReads
from thinwire.script.join_mode.split.terms import KnownTerms, LossGraph
from thinwire.script.join_mode.split.values import LossValues
from thinwire.script.join_mode.split.whole_steps import WholeSteps
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.advice import option_for_shards
from thinwire.script.join_mode.watch.roles import LoaderRole, is_first_rank, local_ranks
from thinwire.sync.common.carried import CarriedStateWatch

KEPT_PARTS = 256
"""The number of recent parts that are kept. No step is expected to have more batches than this."""
NOT_SPLIT = (
    "each machine now computes whole steps, so the run ends no sooner than on one machine: %s. "
    "Start a new run with %s, which gives each machine its own batches"
)
SPLITS_AT_MODEL = "the machines split the %d rows of each call of the model, since %s"
INEXACT = (
    "%s, and local steps give each machine's part of a batch a single weight. So the parts are "
    "averaged as under DDP. The average is exact if a trainer or Accelerate accumulates "
    "micro-batches"
)
SEES_PARTS = (
    "%s, but gets only this machine's part of each step. So what it counts or keeps differs from "
    "one machine's"
)
OTHER_TERMS = (
    "the parts of a batch have had different terms in their losses, as under `if mask.any():`, and "
    "in at least one step such a term was averaged as under DDP. To match one machine, compute "
    "each term in every step, with a mask; or weight the terms yourself, with thinwire.connect"
)
SEARCHED_PASSES = 2
"""The number of initial passes searched for a loss-based decision, since a GAN has two losses."""
MAX_PROBED_LOSSES = 8
"""Limits how many kinds of loss are probed, since a script may build a new graph in every step."""


class Loop(NamedTuple):
    """The training loop as a library reports it; `Recipe` documents the fields."""

    window: int = 1
    coupled_by: str = ""
    prefers_batch: bool = False
    why_no_window: str = ""


class StepSplitter:
    """Tracks how one process splits its steps, and the parts that its script receives.

    The calls for one step come in this order:

        record                   before the script gets a part, from a loader or a window
        look_at, backward_ended  before and after each backward pass
        take_weight              once the step's passes are done

    Args:
        step_sampler: assigns this machine its part of each step.
        machines: the number of machines among which a step must be divisible.
        activity: tells when the script may have created another model.
        may_shard: whether the data is sharded if steps cannot be split. Else one machine trains.

    Attributes:
        begins_whole: whether every machine computes its whole first step. The machines can then
            compare its result, and no part counts before the script's gradients were examined.
        is_synchronous: False once the run is known not to take synchronous steps.
        accepts_parts: whether the user lets a loop that looks at its batch see only a part of it.
        plain_steps: the steps that the current training took before its local steps began.
        whole_steps: decides which batches are left uncut, so that a whole step can be timed.
        trainer: the loop of the `Trainer` or Lightning that has declared the training loader.
        accelerated: returns the script's own loop, as Accelerate sees it.
        parts: the most recent parts that the script has received.
        count: the total number of parts so far.
        began_at: the time at which the current training got its first part; 0 until then.
        records_losses: whether `losses` is filled although no other machine needs it.
        losses: the loss scalars of the current step, if the machines are to average them.
        other_parts: queries the machines that compute the other parts.
        at_model: splits the calls of the model instead of the batches, if the script needs that.
        decision: the source line at which the script acts on its training loss; "" if it does not.
        on_part: called before the script gets a part.
        on_batch_end: called when the script is done with a batch. The argument is the batch's place
            if the batch had no backward pass, and () otherwise.
        trained_batches: the number of batches that have had a backward pass.
        passes_of_batch: the number of backward passes begun on the current batch; 0 if the batch's
            place is unknown.
        on_new_cut: called when the first step has shown that micro-batches cannot be split.
        first_gradient_at: the time at which the last backward pass of the current training's
            first step ended; 0 until then.
        micro_batches_left: the number of backward passes left in this machine's part of the step;
            None unless micro-batches are split.
        lacks_other_parts: whether the machines with the other parts of the step are gone.
        can_skip: whether a trainer can skip steps, and their batches.
        one_machine: the cut of a run that leaves its steps to one machine; otherwise None.
        on_micro_batch: callbacks for the start of an accumulation window's first forward pass, and
            for the end of each backward pass in the window.
    """

    def __init__(
        self, step_sampler: StepSampler, machines: int, activity: Activity, may_shard: bool = True
    ) -> None:
        self.step_sampler = step_sampler
        self.machines = machines
        self.may_shard = may_shard
        self.begins_whole = not may_shard
        self.is_synchronous = not may_shard
        self.accepts_parts = False
        self.plain_steps = 0
        self.whole_steps = WholeSteps()
        self._activity = activity
        self.trainer = Loop()
        self.accelerated: Callable[[], Loop] = Loop
        self.parts = deque([StepPart()], KEPT_PARTS)
        self.count = 0
        self.began_at = 0.0
        self.first_gradient_at = 0.0
        self.micro_batches_left: int | None = None
        self.lacks_other_parts = False
        self.can_skip = False
        self.one_machine: Cut | None = None
        self.losses = LossValues()
        self.records_losses = False
        self.other_parts = OtherParts()
        self.at_model = ModelSplitter(step_sampler, activity, self.other_parts, self.whole_steps)
        self._reads = LossReads(self.other_parts, self._present_part, TermNames(activity.models))
        self.decision = ""
        self.on_part: Callable[[], None] = lambda: None
        self.on_batch_end: Callable[[tuple[int, ...]], None] = lambda _: None
        self.trained_batches = 0
        self.passes_of_batch = 0
        self._begun_place: tuple[int, ...] = ()
        # The places of the script's current batch, and of the last batch with a backward pass.
        self._open_place: tuple[int, ...] = ()
        self._trained_place: tuple[int, ...] = ()
        self.on_new_cut: Callable[[], None] = lambda: None
        self.on_micro_batch: list[Callable[[], None]] = []
        self._modules: Modules | None = None
        self._divisors = LossDivisors(self.other_parts, TermNames(activity.models))
        self._carried = CarriedStateWatch()
        # The operations of each kind of loss that has been probed.
        self._probed_kinds: set[tuple[str, ...]] = set()
        self._known_terms: defaultdict[int, KnownTerms] = defaultdict(dict)
        # The weights of the backward passes since the last `take_weight`; None if unknown.
        self._weights: list[Divisor | None] = []
        self._keeps_batches = False
        self._searched_passes = 0
        self._has_warned = False
        self._is_watching_model = False
        self._logged_cuts: set[Cut] = set()
        # How each loop, by its call stack, can tell a part from a batch; and how the newest can.
        self._loops: dict[Hashable, str] = {}
        self._why_looks = ""

    # What is split.

    def cut_for(self, role: LoaderRole | None, is_final: bool = False) -> Cut:
        """Returns how a loader's steps can be split.

        Args:
            role: the loader's role; None if the script has no loader.
            is_final: False if the script may still give this loader to Accelerate.
        """
        if role is None:
            model_cut = self.at_model.cut if self.can_split_at_model else None
            cut = model_cut or Cut("batch", reason=NO_LOADER)
        else:
            cut = self._best_cut(role, is_final, self.machines)
            if cut.reason and self._fewest_machines < self.machines:
                cut = self._best_cut(role, is_final, self._fewest_machines)
        return for_one_machine(cut.reason) if cut.reason and not self.may_shard else cut

    @property
    def _fewest_machines(self) -> int:
        """The fewest machines among which a split is worth it. Shards would use all machines."""
        return self.machines if self.may_shard else 2

    def _best_cut(self, role: LoaderRole, is_final: bool, machines: int) -> Cut:
        """Returns the cut that suits a loader, its training loop and the model; see `cut_for`.

        The model is inspected only if batches would be cut into samples, since only then does it
        matter whether a layer couples the samples of a batch.
        """
        loop = Loop()
        if role.declared:
            loop = self.trainer
        elif role.prefetches_last_batch or not is_final:
            loop = self.accelerated()
        multiple = local_ranks() if role.read_mode == "split" else 1
        if "timm.data.mixup" in sys.modules and role.batch_size >= 2 * multiple * machines:
            multiple *= 2  # timm's Mixup rejects a batch of odd size.
        recipe = Recipe(
            batch=role.batch_size or role.seen_batch_size,
            has_lists=role.has_lists,
            why_no_window=loop.why_no_window,
            window=loop.window,
            has_groups=role.group_size > 1 or role.repeats > 1,
            multiple=multiple,
            prefers_batch=loop.prefers_batch,
        )
        cut = choose_cut(recipe, machines)
        if cut.unit != "sample":
            return cut
        # The search is slow, so it is repeated only when the model may have changed.
        if self._modules is None or self._activity.has_new_optimizer:
            self._modules = inspect_modules(made_after=self)
        coupled_by = loop.coupled_by or self._modules.coupled_by
        if coupled_by and self.can_split_at_model:
            self.at_model.need(f"{coupled_by} compares the samples of a batch with each other")
            coupled_by = ""
        recipe = recipe._replace(coupled_by=coupled_by, has_batch_norm=self._modules.has_batch_norm)
        return choose_cut(recipe, machines)

    @property
    def can_split_at_model(self) -> bool:
        """Whether the machines could exchange a model's outputs. Only a first rank has a link."""
        return self.is_synchronous and not self.may_shard and local_ranks() == 1

    @property
    def must_be_exact(self) -> bool:
        """Whether one machine trains if a loop could tell its part from a whole step."""
        return self.is_synchronous and not (self.may_shard or self.accepts_parts)

    def sweep_begins(self, role: LoaderRole, cut: Cut, stack: Hashable) -> None:
        """Chooses the split at the model, if the loop with this call stack looks at its batch."""
        self.at_model.checks_calls = not role.declared and cut.unit == "sample"
        if role.declared or cut.reason or self.at_model.why_needed:
            return
        if stack not in self._loops:
            self._loops[stack] = why_loop_looks(has_whole_batches=cut.unit != "sample")
        self._why_looks = self._loops[stack]
        if self._why_looks and self.at_model.checks_calls and self.can_split_at_model:
            self.at_model.need(self._why_looks)

    def first_step_ends(self, is_synchronous: bool) -> None:
        """Settles where an optimizer's steps are split, once its first step has been seen."""
        at_model = self.at_model
        refusal = at_model.refusal
        self.first_gradient_at -= at_model.take_check_seconds()  # That is no work of the script.
        # A recurrent model may keep a state for each row, which stays on one machine.
        if self._cuts_samples and refusal and refusal.couples_rows and not self.needs_steady_rows:
            at_model.need(refusal.reason)
        reason = at_model.why_needed
        self.is_synchronous &= is_synchronous
        at_model.first_step_ends(self.can_split_at_model and at_model.cut is not None)
        if not reason:
            return
        if at_model.why_needed and at_model.cut is not None:
            self.step_sampler.cut = at_model.cut
            self.announce(at_model.cut)
        elif reason == NO_LOADER:
            if refusal is not None:
                LOG.info("the calls of the model cannot be split, since %s", refusal.reason)
            self.step_sampler.cut = self.cut_for(None)
        elif refusal is None or refusal.reason == reason:
            self._cannot_split_at_model(reason, "it calls no model whose rows could be split")
        else:
            self._cannot_split_at_model(reason, refusal.reason)

    def _cannot_split_at_model(self, why_needed: str, why_not: str) -> None:
        """Lets one machine train, unless a loop only looks at its batch and may see parts."""
        refusal = self.at_model.refusal
        only_looks = why_needed == self._why_looks and not (refusal and refusal.couples_rows)
        if only_looks and not self.must_be_exact:
            if is_first_rank():
                warn_once("inexact-split", SEES_PARTS % why_needed)
            return
        is_explained = (refusal and refusal.reason == why_needed) or not self.is_synchronous
        reason = why_needed if is_explained else f"{why_needed}, and {why_not}"
        self._leave_to_one_machine(reason, may_accept=only_looks)

    def announce(self, cut: Cut) -> None:
        """Logs once how a loader is split, after it has been seen to feed training."""
        if cut.unit == "batch":
            self.warn_of_whole_steps(cut.reason)
        elif cut.reason:
            self._leave_to_one_machine(cut.reason)
        elif self.at_model.why_needed:
            if cut not in self._logged_cuts and cut is self.at_model.cut:
                self._logged_cuts.add(cut)
                routine(SPLITS_AT_MODEL, cut.items, self.at_model.why_needed)
        elif self.applies(cut):
            if self._why_looks:
                self._cannot_split_at_model(self._why_looks, "a machine has several ranks")
            if cut not in self._logged_cuts and self.applies(cut) and is_first_rank():
                self._logged_cuts.add(cut)
                routine("the machines split %s", cut.in_words)

    def _leave_to_one_machine(self, reason: str, may_accept: bool = False) -> None:
        """Lets one machine take whole steps, since the run must not shard its data instead."""
        if self.one_machine is None:
            self.one_machine = for_one_machine(reason)
            self._has_warned = True
            log_one_machine(reason, may_accept)
        self.step_sampler.cut = self.one_machine
        self._keeps_batches = True

    def applies(self, cut: Cut) -> bool:
        """Returns False if the cut divides nothing, or the script needs whole batches after all."""
        if cut.unit == "sample":
            return not (self._keeps_batches or cut.reason or self.at_model.why_needed)
        return cut.unit == "micro-batch"

    @property
    def _cuts_samples(self) -> bool:
        """Whether the loader yields only this machine's samples of each batch."""
        return self.step_sampler.cut.unit == "sample" and self.applies(self.step_sampler.cut)

    @property
    def splits_at_model(self) -> bool:
        """Whether the script gets whole batches, and only its model's calls are divided."""
        return bool(self.at_model.why_needed) and self.one_machine is None

    @property
    def cuts_batch_norm(self) -> bool:
        """Whether a BatchNorm layer sees only a part of each batch."""
        return (
            (self._cuts_samples or self.splits_at_model)
            and self._modules is not None
            and self._modules.has_batch_norm
        )

    @property
    def needs_steady_rows(self) -> bool:
        """Whether the model may carry a hidden state, which an uncut batch would not fit."""
        self._modules = self._modules or inspect_modules(made_after=self)
        return self._modules.is_recurrent

    def keep_batches(self, reason: str) -> None:
        """Stops cutting batches, so that each machine computes whole steps."""
        self._keeps_batches = True
        self.warn_of_whole_steps(reason)

    def trains_alone(self) -> None:
        """Stops cutting batches, since no other machine could compute the remaining samples."""
        self._keeps_batches = True
        self._has_warned = True

    def warn_of_whole_steps(self, reason: str) -> None:
        """Warns once that all machines do the same work."""
        if not self._has_warned and is_first_rank():
            log_warning("whole-steps", NOT_SPLIT, reason, option_for_shards())
        self._has_warned = True

    # Losses.

    def look_at(self, losses: Any) -> None:
        """Inspects and weights the loss of a training backward pass, before that pass runs."""
        self._count_pass()
        if self._is_watching_model:
            self._stop_watching_model()
        loss_list = losses if isinstance(losses, list | tuple) else (losses,)
        loss = loss_list[0] if len(loss_list) == 1 else None
        if not isinstance(loss, Tensor) or loss.numel() != 1 or is_capturing():
            self._weights.append(None)
            return
        # Each pass of a step has its own cache, since the passes may have different losses.
        graph = LossGraph(loss, self._known_terms[min(len(self._weights), MAX_PROBED_LOSSES)])
        self._reads.pass_begins(graph)
        if not self.decision and self._searched_passes < SEARCHED_PASSES:
            self._searched_passes += 1
            self.decision = place_of_decision(graph.scalars)
        part = self.parts[-1]
        if part.shape is None or not self.applies(self.step_sampler.cut):
            self._weights.append(None)
            self._add_loss(loss, graph, Weighing())
            return
        self._probe(loss, graph, part.shape)
        samples = part.shape.samples
        whole = round(samples / part.fraction)
        divisors = self._divisors
        divisors.has_ranks = local_ranks() > 1
        is_idle = self.is_idle
        is_first_pass = not self._weights
        weighing = divisors.weigh(graph, samples, whole, is_first_pass, counts=not is_idle)
        self._weights.append(weighing.divisor)
        self._add_loss(loss, graph, weighing)
        if divisors.ignores_parts:
            self.keep_batches(
                "the loss does not shrink with the batch, so it must use data from outside the "
                "batch"
            )
        # The kind of steps is known only at the first step.
        may_ask = self.other_parts.is_open or self._activity.has_new_optimizer
        is_part = part.fraction < 1 and not is_idle
        if divisors.why_inexact and is_part and not may_ask and is_first_rank():
            warn_once("inexact-split", INEXACT % divisors.why_inexact)
        if divisors.shares.is_ambiguous and is_first_rank():
            warn_once("inexact-split", OTHER_TERMS)

    def _count_pass(self) -> None:
        place = self.parts[-1].place
        if place != self._begun_place:
            self._begun_place = place
            self.passes_of_batch = 0
        if place:
            self.passes_of_batch += 1

    def take_terms(self) -> int:
        """Returns the number of loss terms since the last call whose divisors stayed local."""
        return self._divisors.shares.take_terms()

    def terms_have_differed(self) -> None:
        """Handles a step whose parts turned out, only afterwards, to have different loss terms."""
        self._divisors.shares.expect_other_terms()
        if is_first_rank():
            warn_once("inexact-split", OTHER_TERMS)

    def _add_loss(self, loss: Tensor, graph: LossGraph, weighing: Weighing) -> None:
        if self.other_parts.group or self.records_losses:
            self.losses.add(loss, graph, weighing)

    def _share_losses(self) -> None:
        """Overwrites the losses of the passes since the last call with the whole step's values."""
        part = self.parts[-1]
        means = self.losses.means()
        divisor = self._weights[-1] if self._weights else None
        weight = float(part.weight if divisor is None else divisor)
        fraction = 0.0 if self.is_idle else part.fraction
        rows = self.other_parts.rows(f"losses {[*means]}", [weight, *means.values()], fraction)
        if rows:
            weights, *columns = zip(*rows, strict=True)
            step_means = (weighted_mean(column, weights) for column in columns)
            self.losses.write(dict(zip(means, step_means, strict=True)))
        self.losses.clear()

    def _probe(self, loss: Tensor, graph: LossGraph, shape: BatchShape) -> None:
        """Looks for a reason not to cut batches, once for each kind of loss."""
        kind = graph.kind
        if kind in self._probed_kinds or len(self._probed_kinds) >= MAX_PROBED_LOSSES:
            return
        is_first = not self._probed_kinds
        self._probed_kinds.add(kind)
        items = self.step_sampler.cut.items
        reason = ""
        if couples_samples(loss, shape, not (self._modules and self._modules.has_backward_hooks)):
            reason = "the loss compares the samples of a batch with each other"
        elif is_first and (line := line_that_skips_short_batches(shape.samples)):
            reason = f"line {line} of the script leaves out a batch that has fewer samples"
        if reason and self.can_split_at_model and self.is_in_whole_first_step:
            self.at_model.need(reason)
            return
        if reason and is_first and not self.may_shard:
            self._leave_to_one_machine(reason)
        if not reason and items < MIN_SAMPLES * self._fewest_machines:
            reason = f"a batch of {items} would leave a machine with a single sample"
        if reason:
            self.keep_batches(reason)

    def backward_weight(self, parts: Sequence[StepPart]) -> Divisor:
        """Returns the weight of the backward passes on `parts` since the last `take_weight`."""
        weights = [weight for weight in self._weights if weight is not None]
        # DDP gives all ranks the same weight, so the ranks must have corrected for their divisors.
        is_valid = self.other_parts.is_open or local_ranks() == 1
        if weights and len(weights) == len(self._weights) and is_valid:
            return sum(weights)
        return sum(part.weight for part in parts)

    def take_weight(self, parts: Sequence[StepPart]) -> Divisor:
        """Returns a finished step's weight, as `backward_weight` does, and resets the weights."""
        weight = self.backward_weight(parts)
        self._weights = []
        return weight

    def _present_part(self) -> tuple[StepPart, bool] | None:
        has_whole_losses = self._activity.is_evaluating or self.splits_at_model
        return None if has_whole_losses else (self.parts[-1], not self.is_idle)

    def whole_metrics(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Averages a trainer's metrics over the machines; returns {} if they cannot be queried."""
        names = sorted(metrics)
        fraction = 0.0 if self.is_idle else self.parts[-1].fraction
        numbers = [fraction, *(metrics[name] for name in names)]
        rows = self.other_parts.rows(f"metrics {names}", numbers, fraction)
        if not rows:
            return {}
        fractions, *columns = zip(*rows, strict=True)
        return {n: weighted_mean(col, fractions) for n, col in zip(names, columns, strict=True)}

    # Parts.

    @property
    def is_in_whole_first_step(self) -> bool:
        """Whether this process has yet to take its first step, and computes all of that step."""
        return self.begins_whole and not self._activity.counts.steps

    @property
    def is_idle(self) -> bool:
        """Whether other machines train on the samples that the script has received last."""
        return self.step_sampler.is_idle(self.parts[-1].plan)

    def record(self, part: StepPart) -> None:
        """Records a part that the script is about to train on."""
        self.began_at = self.began_at or REAL.monotonic()
        if current_thread() is not main_thread():
            part = part._replace(place=())  # How far a thread has read differs between machines.
        if part.place != self._open_place:  # Loaders read in parallel form one batch.
            self.batch_ends()
        self._open_place = part.place
        self.parts.append(part)
        if not (self.other_parts.group or self.records_losses):
            self.losses.clear()  # The last step may have had no exchange.
        self.on_part()
        self._reads.part_begins()
        self.count += 1
        if self._carried.is_relevant and part.place and is_first_rank():
            self._watch_carried_state(part)

    def _watch_carried_state(self, part: StepPart) -> None:
        """Tells the check for hidden states that span batches which rows this machine now has."""
        if self._carried.is_watching:
            self._carried.batch_begins(self._activity.models)
            self._is_watching_model = True
        # The last batch of an epoch may be too short to be split, and changes no share.
        if part.fraction < 1 and part.plan is not None:
            self._carried.rows_are(part.plan.shares)
        elif part.weight >= self.step_sampler.cut.items:
            self._carried.rows_are("all")

    def _stop_watching_model(self) -> None:
        self._is_watching_model = False
        self._carried.passes_end()

    def batch_ends(self) -> None:
        """Closes the current batch, once the script has asked for the next one."""
        place = self._open_place
        self._open_place = ()
        if self._is_watching_model:
            self._stop_watching_model()
        if place and current_thread() is main_thread():
            self.on_batch_end(() if place == self._trained_place else place)

    def backward_ended(self) -> None:
        """Records the end of a backward pass, and shares the loss if no gradient exchange does."""
        if self.parts[-1].place != self._trained_place:
            self._trained_place = self.parts[-1].place
            self.trained_batches += 1
        if self.micro_batches_left is not None:
            self.mark_micro_batch()
        if self.other_parts.losses == "by notes" and not (
            self.micro_batches_left or self._activity.is_evaluating or is_capturing()
        ):
            self._share_losses()
        if self._activity.has_new_optimizer or not self.first_gradient_at:
            self.first_gradient_at = REAL.monotonic()

    def mark_micro_batch(self) -> None:
        """Calls the functions in `on_micro_batch`."""
        for call in self.on_micro_batch:
            call()

    def training_begins(self) -> None:
        """Resets the state that is left from the previous training."""
        self.step_sampler.training_begins()
        self.plain_steps = 0
        self._divisors = LossDivisors(self.other_parts, TermNames(self._activity.models))
        self._carried.passes_end()
        self._carried = CarriedStateWatch()
        self._probed_kinds = set()
        self._known_terms.clear()
        self._searched_passes = 0
        self._keeps_batches = False
        self.one_machine = None
        self._modules = None
        self.parts.append(StepPart())
        self.began_at = 0.0
        self.first_gradient_at = 0.0
        self.micro_batches_left = None
