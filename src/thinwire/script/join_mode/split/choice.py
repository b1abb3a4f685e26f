"""Chooses the way in which a training's steps are split; see ways.py for the ways.

    by default            the calls of the model, so that the script sees whole batches; or the
                          micro-batches, if only a trainer's own code sees them
    with --batch split,   the micro-batches, if a library accumulates enough of them; or else the
    or with local steps   samples in the loader

If that way divides nothing, one machine trains. A loader's sweep asks `cut_for` what could be
divided, and calls `sweep_begins`. After the first step, `first_step_ends` settles the choice.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.errors import ConfigError
from thinwire.script.join_mode.split.at_model.splitter import ModelSplit
from thinwire.script.join_mode.split.cuts import (
    MIN_SAMPLES,
    NO_LOADER,
    Recipe,
    choose_cut,
    for_one_machine,
)
from thinwire.script.join_mode.split.log import AT_MODEL, SEES_PARTS, SplitLog
from thinwire.script.join_mode.split.modules import Modules, inspect_modules
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.policy import Loop, Loops, SplitPolicy
from thinwire.script.join_mode.split.ways import LoaderSplit, Split, WindowSplit
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import LoaderRole, local_ranks

NO_SPLIT = Split()
CAPTURED_PASS = "the script captures a backward pass in a CUDA graph, whose shapes cannot change"
CAPTURED_PART = (
    f"{CAPTURED_PASS}, but its loader has already been cut to this machine's part of a batch. "
    "Leave out --batch split, or capture the graphs before the first step"
)
NO_MODEL_WITH_ROWS = "it calls no model whose inputs have a row for each sample"


@dataclass
class _Training:
    """What is known about the current training. A script may run several, one after the other.

    Args:
        in_loader: the split in the loader, which learns the divisors of the training's loss.
        modules: the properties of the script's modules; None until they are needed.
        keeps_batches: whether neither batches nor calls are divided, although they could be.
        one_machine: the cut of a run that leaves its steps to one machine; otherwise None.
    """

    in_loader: LoaderSplit
    modules: Modules | None = None
    keeps_batches: bool = False
    one_machine: Cut | None = None


class SplitChoice:
    """Decides how one process splits its steps, and logs that.

    Args:
        policy: the rules of the run.
        step_sampler: is told the cut that applies.
        activity: tells when the script may have created another model.
        other_parts: queries the machines that compute the other parts.
        at_model: the split at the model, which checks the calls of the first step.
        loops: finds the loop that reads a loader.

    Attributes:
        split: the way in which the current step is split. Only `follow` assigns it.
        windows: the split by micro-batches.
    """

    def __init__(
        self,
        policy: SplitPolicy,
        step_sampler: StepSampler,
        activity: Activity,
        other_parts: OtherParts,
        at_model: ModelSplit,
        loops: Loops,
    ) -> None:
        self.windows = WindowSplit()
        self._could_cut_loader = False
        self._policy = policy
        self._step_sampler = step_sampler
        self._activity = activity
        self._other_parts = other_parts
        self._at_model = at_model
        self._loops = loops
        self._log = SplitLog()
        self._training = _Training(LoaderSplit(activity, other_parts))
        self._loader_cut: Cut | None = None
        self._has_captured_pass = False
        self.follow(None)

    def training_begins(self) -> None:
        """Forgets the previous training."""
        self._training = _Training(LoaderSplit(self._activity, self._other_parts))
        self.follow(self._loader_cut)

    # The present choice.

    def follow(self, cut: Cut | None) -> None:
        """Chooses the split of the steps that a loader with this cut feeds; None for no loader."""
        self._loader_cut = cut
        self.split = self._split_for(cut)
        self._at_model.set_chosen(self.split is self._at_model)

    def _split_for(self, cut: Cut | None) -> Split:
        policy = self._policy
        if cut is not None and cut.unit == "micro-batch":
            return self.windows
        if self._training.keeps_batches or self._has_captured_pass:
            return NO_SPLIT
        if cut is None or policy.must_be_exact:
            return self._at_model if policy.can_split_at_model else NO_SPLIT
        return self._training.in_loader if cut.unit == "sample" and not cut.reason else NO_SPLIT

    @property
    def splits_at_model(self) -> bool:
        """Whether the script gets whole batches, and only its model's calls are divided."""
        return self.split is self._at_model

    @property
    def has_other_way(self) -> bool:
        """Whether `--batch split` is not given, and could divide the latest training loader."""
        return self._could_cut_loader and self._policy.must_be_exact

    def cuts_batches(self, cut: Cut) -> bool:
        """Returns whether a loader with this cut yields only this machine's samples."""
        return self._split_for(cut) is self._training.in_loader

    @property
    def one_machine(self) -> Cut | None:
        """The cut of a training that leaves its steps to one machine; otherwise None."""
        return self._training.one_machine

    @property
    def is_in_whole_first_step(self) -> bool:
        """Whether this process has yet to take its first step, and computes all of that step."""
        return self._policy.begins_whole and not self._activity.counts.steps

    @property
    def cuts_batch_norm(self) -> bool:
        """Whether a BatchNorm layer sees only a part of each batch."""
        modules = self._training.modules
        has_batch_norm = modules is not None and modules.has_batch_norm
        return has_batch_norm and self.split in (self._training.in_loader, self._at_model)

    @property
    def needs_steady_rows(self) -> bool:
        """Whether the model may carry a hidden state, which an uncut batch would not fit."""
        if self.splits_at_model:
            return False
        training = self._training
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
            loop = self._loops.of(role, is_final)
            if policy.must_be_exact and not loop.hides_micro_batches:
                loop = Loop(why_no_window="the script's own code sees the micro-batches")
            cut = self._best_cut(role, loop, policy.machines)
            if cut.reason and policy.fewest_machines < policy.machines:
                cut = self._best_cut(role, loop, policy.fewest_machines)
        return for_one_machine(cut.reason) if cut.reason and not policy.may_shard else cut

    def _best_cut(self, role: LoaderRole, loop: Loop, machines: int) -> Cut:
        """Returns the cut that suits a loader, its training loop and the model; see `cut_for`."""
        multiple = local_ranks() if role.read_mode == "split" else 1
        if "timm.data.mixup" in sys.modules and role.batch_size >= 2 * multiple * machines:
            multiple *= 2  # timm's Mixup rejects a batch of odd size.
        recipe = Recipe(
            batch=role.batch_size or role.seen_batch_size,
            has_lists=role.has_lists,
            why_no_window=loop.why_no_window,
            window=loop.window,
            has_groups=_has_groups(role),
            multiple=multiple,
        )
        cut = choose_cut(recipe, machines)
        if cut.unit != "sample":
            return cut
        # The search is slow, so it is repeated only when the model may have changed.
        modules = self._training.modules
        if modules is None or self._activity.has_new_optimizer:
            modules = self._training.modules = inspect_modules(made_after=self)
        return choose_cut(recipe._replace(has_batch_norm=modules.has_batch_norm), machines)

    def sweep_begins(self, role: LoaderRole, cut: Cut) -> None:
        """Chooses the split for a sweep that is expected to train."""
        has_window = self._loops.of(role, is_final=True).window > 1
        self._could_cut_loader = not _has_groups(role) and (has_window or not cut.reason)
        self.follow(cut)

    def announce(self, role: LoaderRole, cut: Cut) -> None:
        """Logs once how a loader is split, after it has been seen to feed training."""
        self.follow(cut)
        if cut.unit == "batch":
            self._log.whole_steps(cut.reason)
        elif self.splits_at_model and not _has_groups(role):
            return  # The rows of the model's calls count, and not the loader's batch size.
        elif cut.reason:
            self._leave_to_one_machine(cut.reason)
        elif self.split is not NO_SPLIT:
            self._log.split(cut, cut.in_words + (SEES_PARTS if self._policy.accepts_parts else ""))

    # The first step.

    def check_loader_split(self) -> None:
        """Stops cutting batches in the loader if that leaves too few samples."""
        items = self._step_sampler.cut.items
        if items < MIN_SAMPLES * self._policy.fewest_machines:
            self.keep_batches(f"a batch of {items} would leave a machine with a single sample")

    def first_step_ends(self, of_any_rank: Callable[[str], str]) -> None:
        """Settles where an optimizer's steps are split, once its first step has been seen.

        Args:
            of_any_rank: is given this rank's reason, and returns the first among all ranks. They
                have seen other samples, and must still come to the same choice.
        """
        self.follow(self._loader_cut)  # The run may have turned out to take local steps.
        checks = self._at_model.checks
        has_refusal = self.splits_at_model and checks.cut is None
        if reason := of_any_rank((checks.refusal or NO_MODEL_WITH_ROWS) if has_refusal else ""):
            self._cannot_split_at_model(reason)
        elif self.splits_at_model and checks.cut is not None:
            self._step_sampler.use_cut(checks.cut)
            self._log.split(checks.cut, AT_MODEL.format(checks.cut.items))
        if not self.splits_at_model:
            self._at_model.stop()

    def gains_little(self, cause: str) -> None:
        """Logs why the split at the model is slow."""
        if not self._policy.is_trial:
            self._log.gains_little(cause, self.has_other_way)

    # No split.

    def _cannot_split_at_model(self, reason: str) -> None:
        if self._loader_cut is not None:
            self._leave_to_one_machine(reason)
            return
        self._log.unsplit_calls(reason)
        self._training.keeps_batches = True
        self.follow(None)
        self._step_sampler.use_cut(self.cut_for(None))

    def _leave_to_one_machine(self, reason: str) -> None:
        """Lets one machine take whole steps, since the run must not shard its data instead."""
        training = self._training
        if training.one_machine is None:
            training.one_machine = for_one_machine(reason)
            self._log.one_machine(reason, self.has_other_way)
        self._step_sampler.use_cut(training.one_machine)
        self.keep_batches(reason)

    def pass_is_captured(self) -> None:
        """Keeps all further batches whole, since a graph is replayed with the rows of its capture.

        Raises:
            ConfigError: those rows may be a part of a batch, which no replay would complete.
        """
        if isinstance(self.split, LoaderSplit) and self._policy.is_synchronous:
            raise ConfigError(CAPTURED_PART)
        self._has_captured_pass = True
        self.follow(self._loader_cut)
        self._at_model.stop()

    def keep_batches(self, reason: str) -> None:
        """Stops cutting batches, so that each machine computes whole steps."""
        self._training.keeps_batches = True
        self.follow(self._loader_cut)
        self.steps_stay_whole(reason)

    def steps_stay_whole(self, reason: str) -> None:
        """Warns once that all machines do the same work."""
        self._log.whole_steps(reason)

    def trains_alone(self) -> None:
        """Stops cutting batches, since no other machine could compute the remaining samples."""
        self._log.whole_steps_are_explained()
        self.keep_batches("this machine trains alone")
        self._at_model.stop()


def _has_groups(role: LoaderRole) -> bool:
    """Returns whether the script generates groups of answers, and reuses them in later batches."""
    return role.group_size > 1 or role.repeats > 1
