"""Chooses the way in which a training's steps are split; see ways.py for the ways.

    micro-batches, if a library accumulates enough of them
    else the samples in the loader, unless the script could tell a part from a whole batch
    else the calls of the model, if their parts add up
    else one machine trains

A loader's sweep asks `cut_for` what could be divided, and calls `sweep_begins`. The first step is
whole: `check_loss` has its losses checked, and `first_step_ends` settles the choice. Each later
*stage*, which has another loop, optimizer or loss function, begins in the same way.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable

from torch import Tensor

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.errors import ConfigError, ThinwireError
from thinwire.script.join_mode.split.at_model.loop import why_loop_looks
from thinwire.script.join_mode.split.at_model.splitter import ModelSplit
from thinwire.script.join_mode.split.collate import CollateChecks
from thinwire.script.join_mode.split.counts import line_that_skips_short_batches
from thinwire.script.join_mode.split.cuts import (
    MIN_SAMPLES,
    NO_LOADER,
    Recipe,
    choose_cut,
    for_one_machine,
)
from thinwire.script.join_mode.split.log import SplitLog
from thinwire.script.join_mode.split.loss_check.checks import Kind, LossChecks
from thinwire.script.join_mode.split.modules import Modules, inspect_modules
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.policy import Loops, SplitPolicy
from thinwire.script.join_mode.split.script_frames import script_line
from thinwire.script.join_mode.split.shares import adds_up_samples
from thinwire.script.join_mode.split.ways import LoaderSplit, Split, WindowSplit
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import LoaderRole, local_ranks

MAX_CHECKED_LOSSES = 8
"""Limits how many kinds of loss are checked, since a script may build a new graph in every step."""
NO_SPLIT = Split()
OTHER_TERMS = "the loss before %s has a term in only some parts of a batch"
CAPTURED_PASS = "the script captures a backward pass in a CUDA graph, whose shapes cannot change"
CAPTURED_PART = (
    f"{CAPTURED_PASS}, but its loader has already been cut to this machine's part of a batch. "
    'Leave the graphs to torch.compile(model, mode="reduce-overhead"), or capture them before the '
    "first step"
)
UNFORESEEN_LOSS = (
    "%s. The loss has changed after the machines began to split their batches, so the run cannot "
    "give one machine's model, and stops. Compute every term from the first step on, with a weight "
    "of 0 until it is needed. To accept a few inexact steps instead, pass --batch split"
)


class _Training:
    """What is known about the current training. A script may run several, one after the other.

    Attributes:
        in_loader: the split in the loader, which learns the divisors of the training's loss.
        modules: the properties of the script's modules; None until they are needed.
        doubt: why the loss could not be checked; "" if it could.
        sees_parts: whether the user has accepted parts, since the calls cannot be split.
        why_whole: why loaders yield whole batches, although they could be cut; otherwise "".
        one_machine: the cut of a run that leaves its steps to one machine; otherwise None.
    """

    def __init__(self, activity: Activity, other_parts: OtherParts) -> None:
        self.in_loader = LoaderSplit(activity, other_parts)
        self.modules: Modules | None = None
        self.doubt = ""
        self.sees_parts = False
        self.why_whole = ""
        self.one_machine: Cut | None = None


class SplitChoice:
    """Decides how one process splits its steps, and logs that.

    Args:
        policy: the rules of the run.
        step_sampler: is told the cut that applies.
        activity: tells when the script may have created another model.
        other_parts: queries the machines that compute the other parts.
        windows: the split by micro-batches.
        at_model: the split at the model, which checks the calls of the first step.
        loss_checks: checks the losses of the first step.

    Attributes:
        loops: finds the loop that reads a loader.
        collate_checks: checks the loaders' collate functions.
        log: logs the choice.
        training: what is known about the current training.
        has_cut_batch: whether a loader has been asked for only a part of a batch in this stage.
    """

    def __init__(
        self,
        policy: SplitPolicy,
        step_sampler: StepSampler,
        activity: Activity,
        other_parts: OtherParts,
        windows: WindowSplit,
        at_model: ModelSplit,
        loss_checks: LossChecks,
    ) -> None:
        self.loops = Loops()
        self.collate_checks = CollateChecks()
        self.log = SplitLog()
        self.training = _Training(activity, other_parts)
        self.has_cut_batch = False
        self._policy = policy
        self._step_sampler = step_sampler
        self._activity = activity
        self._other_parts = other_parts
        self._windows = windows
        self._at_model = at_model
        self._loss_checks = loss_checks
        # How each loop, by its call stack, can tell a part from a batch; and how the newest can.
        self._why_loops_look: dict[Hashable, str] = {}
        self._why_looks = ""
        self._first_step_of_stage = 0
        self._has_captured_pass = False

    def training_begins(self) -> None:
        """Forgets the previous training."""
        self.training = _Training(self._activity, self._other_parts)

    def stage_begins(self, is_whole: bool) -> None:
        """Has the losses of the next step checked, and keeps that step whole if it can be."""
        if is_whole:
            self._first_step_of_stage = self._activity.counts.steps
            self.has_cut_batch = False
        self._loss_checks.stage_begins()
        self._at_model.resume()

    # The present choice.

    @property
    def split(self) -> Split:
        """The way in which the current step is split."""
        training = self.training
        cut = self._step_sampler.cut
        if self._at_model.why_needed:
            return self._at_model if training.one_machine is None else NO_SPLIT
        if cut.unit == "micro-batch":
            return self._windows
        cuts_samples = cut.unit == "sample" and not (training.why_whole or cut.reason)
        return training.in_loader if cuts_samples else NO_SPLIT

    @property
    def splits_at_model(self) -> bool:
        """Whether the script gets whole batches, and only its model's calls are divided."""
        return bool(self._at_model.why_needed) and self.training.one_machine is None

    def applies(self, cut: Cut) -> bool:
        """Returns False if the cut divides nothing, or the script needs whole batches after all."""
        if cut.unit == "sample":
            return not (self.training.why_whole or cut.reason or self._at_model.why_needed)
        return cut.unit == "micro-batch"

    @property
    def is_in_whole_first_step(self) -> bool:
        """Whether this process has yet to take its first step, and computes all of that step."""
        return self._policy.begins_whole and not self._activity.counts.steps

    @property
    def awaits_check(self) -> bool:
        """Whether batches must stay whole, since a loss of this stage has not been checked yet."""
        if self.has_cut_batch or not self._policy.must_be_exact:
            return False
        is_first_step = self._activity.counts.steps == self._first_step_of_stage
        return is_first_step or self._loss_checks.awaits_loss

    @property
    def cuts_batch_norm(self) -> bool:
        """Whether a BatchNorm layer sees only a part of each batch."""
        training = self.training
        has_batch_norm = training.modules is not None and training.modules.has_batch_norm
        return has_batch_norm and self.split in (training.in_loader, self._at_model)

    @property
    def needs_steady_rows(self) -> bool:
        """Whether the model may carry a hidden state, which an uncut batch would not fit."""
        training = self.training
        training.modules = training.modules or inspect_modules(made_after=self)
        return training.modules.is_recurrent

    # Before a loader's first batch.

    def cut_for(self, role: LoaderRole | None, is_final: bool = False) -> Cut:
        """Returns how a loader's steps can be split.

        Args:
            role: the loader's role; None if the script has no loader.
            is_final: False if the script may still give this loader to Accelerate.
        """
        policy = self._policy
        if self._has_captured_pass:
            cut = Cut("batch", reason=CAPTURED_PASS)
        elif role is None:
            model_cut = self._at_model.checks.cut if policy.can_split_at_model else None
            cut = model_cut or Cut("batch", reason=NO_LOADER)
        else:
            cut = self._best_cut(role, is_final, policy.machines)
            if cut.reason and policy.fewest_machines < policy.machines:
                cut = self._best_cut(role, is_final, policy.fewest_machines)
        return for_one_machine(cut.reason) if cut.reason and not policy.may_shard else cut

    def _best_cut(self, role: LoaderRole, is_final: bool, machines: int) -> Cut:
        """Returns the cut that suits a loader, its training loop and the model; see `cut_for`."""
        loop = self.loops.of(role, is_final)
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
        modules = self.training.modules
        if modules is None or self._activity.has_new_optimizer:
            modules = self.training.modules = inspect_modules(made_after=self)
        return choose_cut(recipe._replace(has_batch_norm=modules.has_batch_norm), machines)

    def read_loop(self, stack: Hashable, has_whole_batches: bool = False) -> str:
        """Returns `why_loop_looks` for a call stack. The first call must come from its loader."""
        key = stack, has_whole_batches
        if key not in self._why_loops_look:
            self._why_loops_look[key] = why_loop_looks(has_whole_batches)
        return self._why_loops_look[key]

    def sweep_begins(
        self, role: LoaderRole, cut: Cut, stack: Hashable, why_collate_looks: Callable[[], str]
    ) -> None:
        """Chooses the split at the model, if a sweep's loop or its loader looks at the batch."""
        cuts_samples = cut.unit == "sample"
        self._at_model.sweep_begins(cut)
        if cut.reason or self._at_model.why_needed:
            return
        if role.declared:
            self._why_looks = self.loops.of(role, is_final=True).why_looks if cuts_samples else ""
        else:
            self._why_looks = self.read_loop(stack, has_whole_batches=not cuts_samples)
        if cuts_samples and not self._why_looks:
            self._why_looks = why_collate_looks()
        may_split = self._policy.can_split_at_model and not self.training.sees_parts
        if self._why_looks and cuts_samples and may_split:
            self._split_at_model(self._why_looks)

    def announce(self, cut: Cut) -> None:
        """Logs once how a loader is split, after it has been seen to feed training."""
        at_model = self._at_model
        if cut.unit == "batch":
            self.log.whole_steps(cut.reason)
        elif cut.reason:
            self._leave_to_one_machine(cut.reason)
        elif at_model.why_needed:
            if cut is at_model.checks.cut:
                self.log.split_at_model(cut, at_model.why_needed)
        elif self.applies(cut):
            if self._why_looks:
                self._cannot_split_at_model(self._why_looks, "its micro-batches are divided")
            if self.applies(cut):
                self.log.split(cut)

    # The first step.

    def check_loss(self, loss: Tensor, kind: Kind, samples: int) -> None:
        """Looks for a reason not to cut batches in the loader, before a loss's backward pass."""
        divisors = self.training.in_loader.divisors
        if divisors.shares.is_ambiguous and self._policy.must_be_exact:
            self.keep_batches("the parts of a batch have loss terms that cannot be matched")
        if divisors.ignores_parts:
            self.keep_batches(
                "the loss does not shrink with the batch, so it must use data from outside the "
                "batch"
            )
        kinds = self._loss_checks.kinds
        is_first = not kinds
        if self._loss_checks.is_missed(kind) and not self.training.doubt:
            reason = f"the loss of {script_line()} has a term too rarely for it to be checked"
            self.avoid_loader(reason, is_certain=False)
        if not (kinds[kind] if kind in kinds else len(kinds) >= MAX_CHECKED_LOSSES):
            self._loss_checks.pass_begins(loss, kind)
        if not is_first:
            return
        items = self._step_sampler.cut.items
        if line := line_that_skips_short_batches(samples):
            self.avoid_loader(
                f"line {line} of the script leaves out a batch that has fewer samples"
            )
        elif items < MIN_SAMPLES * self._policy.fewest_machines:
            self.keep_batches(f"a batch of {items} would leave a machine with a single sample")
        elif self._policy.must_be_exact and adds_up_samples(kind, samples):
            # No divisor shows how such a sum grows with its samples.
            reason = f"the loss of {script_line()} adds a term for each sample"
            self.avoid_loader(reason, is_certain=False)

    def avoid_loader(self, reason: str, is_certain: bool = True) -> None:
        """Stops cutting batches in the loader. The user may overrule an uncertain reason."""
        policy = self._policy
        if not is_certain:
            self.training.doubt = reason
        if policy.can_split_at_model and policy.begins_whole and not self.has_cut_batch:
            self._split_at_model(reason)
        elif policy.accepts_parts and not is_certain:
            self.log.sees_parts(reason)
        elif is_certain and self.has_cut_batch and policy.must_be_exact:
            raise ThinwireError(UNFORESEEN_LOSS % reason)
        elif len(self._loss_checks.kinds) == 1 and not policy.may_shard:
            self._leave_to_one_machine(reason, may_accept=not is_certain)
        else:
            self.keep_batches(reason)

    def terms_have_differed(self) -> None:
        """Handles a step whose parts turned out, before it is taken, to have different terms."""
        if self._policy.must_be_exact:
            raise ThinwireError(UNFORESEEN_LOSS % (OTHER_TERMS % script_line()))
        self.training.in_loader.terms_have_differed()

    def _split_at_model(self, reason: str) -> None:
        self._at_model.need(reason)
        # A loader may prove to feed the training only after the first step.
        if self._activity.counts.steps and not self._activity.has_new_optimizer:
            self._settle()

    def first_step_ends(self, of_any_rank: Callable[[str], str]) -> None:
        """Settles where an optimizer's steps are split, once its first step has been seen.

        Args:
            of_any_rank: is given this rank's reason, and returns the first among all ranks. They
                have seen other samples, and must still come to the same choice.
        """
        self._loss_checks.first_step_ends()
        at_model = self._at_model
        training = self.training
        training.doubt = of_any_rank(training.doubt)
        if reason := of_any_rank(at_model.why_needed or self._why_model_couples_samples()):
            at_model.need(reason)
        self._settle()
        own_cut = training.one_machine
        if (reason := of_any_rank(own_cut.reason if own_cut else "")) and own_cut is None:
            self._leave_to_one_machine(reason)
        if (reason := of_any_rank(training.why_whole)) and not training.why_whole:
            self.keep_batches(reason)

    def _why_model_couples_samples(self) -> str:
        refusal = self._at_model.checks.refusal
        # A recurrent model may keep a state for each row, which stays on one machine.
        cuts_samples = self.split is self.training.in_loader
        if cuts_samples and refusal and self._model_couples_samples and not self.needs_steady_rows:
            return refusal.reason
        return ""

    def _settle(self) -> None:
        at_model = self._at_model
        refusal = at_model.checks.refusal
        model_cut = at_model.checks.cut
        reason = at_model.why_needed
        if not (reason and self._policy.can_split_at_model and model_cut is not None):
            at_model.stop()
        if not reason:
            return
        if at_model.why_needed and model_cut is not None:
            self._step_sampler.use_cut(model_cut)
            self.announce(model_cut)
        elif reason == NO_LOADER:
            if refusal is not None:
                self.log.unsplit_calls(refusal.reason)
            self._step_sampler.use_cut(self.cut_for(None))
        elif refusal is None or refusal.reason == reason:
            self._cannot_split_at_model(reason, "it calls no model whose rows could be split")
        else:
            self._cannot_split_at_model(reason, refusal.reason)

    @property
    def _model_couples_samples(self) -> bool:
        refusal = self._at_model.checks.refusal
        return refusal is not None and refusal.couples_samples(self._step_sampler.cut.items)

    # No split.

    def _cannot_split_at_model(self, why_needed: str, why_not: str) -> None:
        """Lets one machine train, unless a loop only looks at its batch and may see parts."""
        refusal = self._at_model.checks.refusal
        is_doubt = why_needed == self.training.doubt
        only_looks = (is_doubt or why_needed == self._why_looks) and not self._model_couples_samples
        if only_looks and (
            self._policy.accepts_parts if is_doubt else not self._policy.must_be_exact
        ):
            self.training.sees_parts = True
            self.log.sees_parts(why_needed)
            return
        is_explained = (refusal and refusal.reason == why_needed) or not self._policy.is_synchronous
        reason = why_needed if is_explained else f"{why_needed}, and {why_not}"
        self._leave_to_one_machine(reason, may_accept=only_looks)

    def _leave_to_one_machine(self, reason: str, may_accept: bool = False) -> None:
        """Lets one machine take whole steps, since the run must not shard its data instead."""
        training = self.training
        if training.one_machine is None:
            training.one_machine = for_one_machine(reason)
            self.log.one_machine(reason, may_accept)
        self._step_sampler.use_cut(training.one_machine)
        training.why_whole = reason

    def pass_is_captured(self) -> None:
        """Keeps all further batches whole, since a graph is replayed with the rows of its capture.

        Raises:
            ConfigError: those rows may be a part of a batch, which no replay would complete.
        """
        if self.has_cut_batch and self._policy.must_be_exact:
            raise ConfigError(CAPTURED_PART)
        self._has_captured_pass = True
        self.training.why_whole = CAPTURED_PASS
        self._at_model.stop()

    def keep_batches(self, reason: str) -> None:
        """Stops cutting batches, so that each machine computes whole steps."""
        self.training.why_whole = reason
        self.log.whole_steps(reason)

    def trains_alone(self) -> None:
        """Stops cutting batches, since no other machine could compute the remaining samples."""
        self.training.why_whole = "this machine trains alone"
        self._loss_checks.stop()
        self.log.whole_steps_are_explained()
