"""Assembles the objects that give one process its part of the training data.

Machines divide a loader's data in one of two ways:

    split      all read the same batches, and each computes a part of every step; see split/
    sharded    each reads a part of the dataset, and takes whole steps

A *sweep* is one iteration over a loader. A loader's *role* is what is known about it, above all
whether it feeds training: a trainer *declares* that, and otherwise it is guessed.
"""

from __future__ import annotations

from typing import Any

import torch

from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.data.division import DataDivision, Rendezvous
from thinwire.script.join_mode.data.lengths import LoaderLengths
from thinwire.script.join_mode.data.records import SampleRecord, SweepRecord
from thinwire.script.join_mode.requested import JoinRequest
from thinwire.script.join_mode.split.policy import SplitPolicy
from thinwire.script.join_mode.split.splitter import StepSplitter
from thinwire.script.join_mode.watch.activity import Activity, SavedPosition
from thinwire.script.join_mode.watch.generators import RNGSwitcher
from thinwire.script.join_mode.watch.roles import LoaderRoles, is_first_rank
from thinwire.script.join_mode.watch.script_rng import Agree, ScriptRNG
from thinwire.script.join_mode.watch.source import draw_epoch


class MachineData:
    """The objects that follow a script's data. It answers the questions that span several of them.

    Args:
        request: what the command asks for.
        rendezvous: meets the other machines.
        agree: see `ScriptRNG`; None for a run that derives all orders from seeds.

    Attributes:
        machine, machines, is_elastic: see `JoinRequest`.
        activity: tells whether the script is training or evaluating.
        roles: what is known about each loader.
        step_sampler: holds the run's plans, and assigns samples and micro-batches by them.
        policy: what the run allows if steps are hard to split.
        choice, other_parts, whole_steps, loops: see `StepSplitter`.
        splitter: follows this machine's part of each step, if a loader is split.
        division: knows whether a loader is split or sharded, and this machine's shard.
        sweeps: the latest iteration over each loader.
        samples: what this machine has trained on.
        lengths: answers `len(loader)`.
    """

    def __init__(self, request: JoinRequest, rendezvous: Rendezvous, agree: Agree | None) -> None:
        self.machine = request.machine
        self.machines = request.machines
        self.is_elastic = request.is_elastic
        rng: RNGSwitcher | ScriptRNG | None = None
        if request.wants_split and agree is not None:
            rng = ScriptRNG(self.machine, self._keeps_rng, self._may_split_steps, agree)
        elif self.machines > 1:
            rng = RNGSwitcher(self.machine)
        activity = self.activity = Activity(rng)
        roles = self.roles = LoaderRoles(activity)
        policy = self.policy = SplitPolicy.of(request)
        self.step_sampler = StepSampler(self.machine, logs=is_first_rank)
        self.splitter = StepSplitter(policy, self.step_sampler, activity)
        self.choice = self.splitter.choice
        self.other_parts = self.splitter.other_parts
        self.whole_steps = self.splitter.whole_steps
        self.loops = self.splitter.loops
        self.division = DataDivision(
            request, rendezvous, activity, roles, self.step_sampler, policy, self.splitter
        )
        self.sweeps = SweepRecord()
        self.samples = SampleRecord(may_repeat=request.shards_data)
        self.lengths = LoaderLengths(self.division, self.sweeps, roles, activity, policy)

    def _keeps_rng(self) -> bool:
        """Returns whether training uses the script's own RNG state, instead of this machine's."""
        # Under a split at the model, all machines must draw the same batches and augmentations.
        if self.choice.splits_at_model:
            return True
        return self._compares_first_step() or self._is_first_machine_alone()

    def _compares_first_step(self) -> bool:
        """Returns whether all machines are computing the same first step, to compare its result."""
        if not (self.choice.is_in_whole_first_step and self._may_split_steps()):
            return False
        # Without a loader, a script draws its own batches, which must then differ between machines.
        has_read_loader = self.division.splits_steps or self.activity.has_training_batch
        return has_read_loader or self.roles.likeliest_training_loader() is not None

    def _is_first_machine_alone(self) -> bool:
        """Returns whether machine 0 trains alone, which must give the plain script's very bits."""
        if self.machine != 0:
            return False
        plans = self.step_sampler.plans
        has_others = bool(plans) and len(plans[-1].members) > 1
        is_unsplittable = self.division.splits_steps and bool(self.step_sampler.cut.reason)
        return is_unsplittable or (self.is_elastic and not has_others)

    def _may_split_steps(self) -> bool:
        plans = self.step_sampler.plans
        return not plans or plans[0].splits_steps

    def register_loader(self, loader: Any) -> None:
        """Gives a new loader its role, unless it only serves another loader."""
        if not self.sweeps.is_nested:
            self.roles.of(loader)
            self.activity.capture_script_seeds()

    # The first step. `first_pass_begins` precedes its backward pass, and `training_begins` its
    # optimizer's step.

    def _trains_without_loader(self) -> bool:
        """Returns whether no loader has given the first backward pass its batch, or will later."""
        guess = self.roles.likeliest_training_loader()
        has_fed = any(role.trains is not False for role in self.sweeps.read_roles)
        # A script may warm up on made-up data, before it reads a loader that shuffles.
        return not (has_fed or (guess is not None and (guess.shuffles or guess.declared)))

    def first_pass_begins(self) -> None:
        """Chooses the split at the model for a script that draws its batches itself."""
        if self.division.wants_split and self._trains_without_loader():
            self.choice.follow(None)

    def training_begins(self) -> None:
        """Exchanges shapes with the other machines, and ignores a loader wrongly taken to train."""
        counts = self.activity.counts
        is_first = counts.backward and not counts.steps
        has_guess = self.roles.likeliest_training_loader() is not None
        may_forget = self.is_elastic and self.division.sharding_enabled and is_first and has_guess
        if may_forget and self._trains_without_loader():
            self.division.forget_loader()
        self.division.shapes()  # The first call meets the other machines.

    # Epochs.

    @property
    def shards_all_loaders(self) -> bool:
        """Whether every loader that has fed training is sharded."""
        has_unsharded = any(role.stays_unsharded for role in self.sweeps.read_roles)
        return self.division.sharding_enabled and not has_unsharded

    def fast_forward_epoch(self) -> None:
        """Advances a trainer's loaders by one epoch, without loading any sample."""
        for loader in self.roles.declared_loaders():
            role = self.roles.of(loader)
            seeds = self.activity.new_seeds(role.size, self.activity.epochs)
            with self.sweeps.inside_loader, self.activity.rng_of_source(seeds).active():
                draw_epoch(loader, to_its_end=role.prefetches_last_batch or loader.num_workers > 0)
            self.activity.on_epoch_begin()

    def saved_position(self) -> SavedPosition:
        """Returns the position in the data to store in a checkpoint."""
        positions = filter(None, (sweep.saved_position() for sweep in self.sweeps.open_sweeps()))
        position = min(positions, default=SavedPosition(self.activity.epochs))
        rng = self.activity.rng
        is_per_machine = rng is not None and rng.is_per_machine
        return position._replace(
            machines=self.division.shards if self.division.sharded_loaders else 0,
            seed=torch.initial_seed() if is_per_machine else 0,
        )
