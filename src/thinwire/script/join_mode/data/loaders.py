"""Tracks this process's loaders, and computes this machine's shard and the length of each.

A training loader is either *sharded*, so that each machine gets different batches, or *split*, so
that all machines read all batches and each computes a part of every step. A loader's *role* is what
is known about its use; see watch/roles.py. A machine's *shape* is its ranks, batch size and
gradient accumulation. Shards are assigned in *groups* of consecutive batches.

A *sweep* is one iteration over a loader. A *cut* says what split steps divide: samples or
micro-batches. A *plan* gives each machine's share of the work from some position in the data on.
With local steps, the machines average their updates in a *round* after every H steps.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import get_worker_info

from thinwire.base.log import LOG
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.shards import (
    ALL_BATCHES,
    Shard,
    groups_fit,
    shard_lengths,
    shards_by_start,
)
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.errors import ConfigError
from thinwire.script.join_mode.data.batch_size import batch_factor
from thinwire.script.join_mode.split.choice import (
    TOO_SLOW,
    log_fallback,
    log_no_loader,
    why_not_split,
)
from thinwire.script.join_mode.split.cuts import MIN_SAMPLES, NO_LOADER
from thinwire.script.join_mode.split.splitter import StepSplitter
from thinwire.script.join_mode.watch.activity import Activity, SavedPosition
from thinwire.script.join_mode.watch.advice import own_data_hint
from thinwire.script.join_mode.watch.content import Probe
from thinwire.script.join_mode.watch.generators import RNGSwitcher
from thinwire.script.join_mode.watch.roles import (
    LoaderRole,
    LoaderRoles,
    is_first_rank,
    local_ranks,
    only_shows_length,
    purpose_of_length,
    sampler_chain,
    stack_of_script,
)
from thinwire.script.join_mode.watch.script_rng import Agree, ScriptRNG
from thinwire.script.join_mode.watch.source import draw_epoch

TRAINER_MODULES = ("lightning.pytorch", "pytorch_lightning", "transformers.trainer")


class InitialPlans(NamedTuple):
    """The plans that a machine finds at its start, and the reason if they do not split steps."""

    plans: list[Plan]
    why_sharded: str = ""


class DataPosition(NamedTuple):
    """A machine's position in its training data. The machines compare it in each round.

    It is sent as a list, so the order of the fields must stay.

    Args:
        size: the length of the dataset.
        classes: a checksum of the dataset's class names.
        batch_size: the loader's batch size.
        epoch: the number of training sweeps before this one.
        steps: the steps in this sweep, as the fastest machine counts them; -1 if it was resumed.
        group: the index of the group of batches that the latest batch belongs to.
        head_checksum: a checksum of that group's first sample; 0 if there is none.
    """

    size: int
    classes: int
    batch_size: int
    epoch: int
    steps: int
    group: int
    head_checksum: int


class OpenSweep(Protocol):
    """The interface of a `LoaderSweep` for other modules; that class documents each member."""

    role: LoaderRole
    trains: bool
    epoch: int
    cut: Cut | None
    order_of_files: Callable[[], list[int]]

    def is_training_sweep(self) -> bool | None: ...

    def cut_anew(self) -> None: ...

    @property
    def batches_yielded(self) -> int: ...

    @property
    def place(self) -> tuple[int, ...]: ...

    def batches_of_fastest(self) -> int: ...

    def first_unread_position(self, ahead: float) -> list[int]: ...

    @property
    def is_sharded(self) -> bool: ...

    def position(self) -> DataPosition: ...

    def first_samples(self) -> tuple[list[int], Probe]: ...

    def skip(self, batches: int) -> int: ...

    def remaining_and_total(self) -> tuple[int, int]: ...

    def saved_position(self) -> SavedPosition | None: ...


class TrainerState(Protocol):
    """The state that a trainer and its callbacks have derived from their metrics."""

    def read(self) -> dict[str, Any]:
        """Returns the state as plain data and tensors."""

    def write(self, state: dict[str, Any]) -> None:
        """Loads the state that `read` has returned on another machine."""


class _LoaderDepth(threading.local):
    """A context manager that counts how many loaders the current thread is inside of."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *exception: object) -> None:
        self.depth -= 1


class MachineData:
    """Gives this machine its shard of each loader that feeds training.

    The patches of `DataLoader` call `register_loader` and `length`, and each `LoaderSweep` asks for
    its shards and records its progress here. The first call that needs a plan runs `shapes`.

    Args:
        machine: this machine's index.
        machines: the number of machines in the run.
        sharding_enabled: if False, each machine reads all its data, in an order of its own.
        shapes: takes this machine's batch size, batches per step and cut, and returns the shapes
            with which all machines have started. Its first call waits for the other machines.
        plans: takes this object, the shapes and the cut, and returns the run's plans so far.
        wants_split: whether the command has `--batch split`.
        is_elastic: whether machines come and go, so that `machines` is only their limit.
        agree: see `ScriptRNG`; None for a run that derives all orders from seeds.
        takes_local_steps: whether the command asks for local steps. At the first step, it becomes
            whether the run takes them.

    Attributes:
        step_sampler: holds the run's plans, once `shapes` was called.
        splitter: gives this machine its part of each step, if a loader is split.
        splits_steps: whether the most recent training loader is split.
        samples_trained: the samples that this machine has trained on since the count was reset.
        completed_epochs: the number of training sweeps that have run to their end.
        sharded_loaders: the newest role of each sharded or split loader, by its source line.
        latest_training_sweep: a weak reference to the sweep that yielded the last training batch.
        drawing_sweep: a weak reference to the open sweep whose source may use the script's RNG.
        last_sweeps: for each loader's role, a weak reference to its most recent sweep.
        compares_batches: whether the machines might train on identical batches, since nothing is
            known to make them differ.
        probes: for each source line whose loader is sharded, a probe of its first dataset.
        first_digest, first_summary: describe the last batch before the first backward pass.
        digests: the digests of the first training batches, until a round sends them.
        absent_machines: the machines that had stopped as of the last round.
        shard_rotations: the `Shard.turn` of each loader's last training sweep, by source line.
        plan_position: the epoch of the last training batch and its position, as in a plan.
        H: the steps per round if the command has fixed them; otherwise 0.
        lengths_given: counts the calls of `length`.
        has_promised_length: whether the script may rely on a sharded length that it was given.
        counts_epochs: whether the script is known to end when a loader does; None before its first
            step.
        has_trainer: whether Hugging Face's `Trainer` or Lightning runs the training loop.
        trainer_state: the state of that trainer; None without a trainer.
        last_step: the step at which the trainer ends; 0 if unknown.
        leader_stepped_at: the step count at the last step of the optimizer that chooses the plans.
        has_suggested_speeds: whether the log has already named the right values of `--speed`.
        on_epoch_end: callbacks that get each sharded training sweep that has run to its end.
    """

    def __init__(
        self,
        machine: int,
        machines: int,
        sharding_enabled: bool,
        shapes: Callable[[int, int, str], Sequence[MachineShape]],
        plans: Callable[[MachineData, Sequence[MachineShape], Cut], InitialPlans],
        wants_split: bool = False,
        is_elastic: bool = False,
        agree: Agree | None = None,
        takes_local_steps: bool = True,
    ) -> None:
        self.machine = machine
        self.machines = machines
        self._gather_shapes = shapes
        self._initial_plans = plans
        self.H = 0
        self._dataset_size = 0
        self.plan_position = (0, 0)
        self.lengths_given = 0
        self.has_promised_length = False
        self.has_trainer = False
        self.trainer_state: TrainerState | None = None
        self.last_step = 0
        self.leader_stepped_at = 0
        self.has_suggested_speeds = False
        self.counts_epochs: bool | None = None
        self.on_epoch_end: list[Callable[[OpenSweep], None]] = []
        self.sharding_enabled = sharding_enabled and machines > 1
        self.activity = Activity(RNGSwitcher(machine) if machines > 1 else None)
        self.roles = LoaderRoles(self.activity)
        self.wants_split = wants_split and self.sharding_enabled
        if self.wants_split and agree is not None:
            self.activity.rng = ScriptRNG(machine, self._keeps_rng, self._may_split_steps, agree)
        self.is_elastic = is_elastic
        self.step_sampler = StepSampler(machine, logs=is_first_rank)
        # An elastic run's size is unknown, so its steps need only be divisible between two.
        self.splitter = StepSplitter(
            self.step_sampler,
            2 if is_elastic else machines,
            self.activity,
            may_shard=takes_local_steps and not is_elastic,
        )
        self.splitter.is_synchronous = not takes_local_steps
        self.splitter.on_new_cut = self._cut_anew
        self.splits_steps = False
        self.takes_local_steps = takes_local_steps
        self.samples_trained = 0
        self.completed_epochs = 0
        self.compares_batches = self.sharding_enabled
        self.sharded_loaders: dict[str, LoaderRole] = {}
        self.probes: dict[str, Probe] = {}
        self.first_digest = 0
        self.first_summary: Probe = []
        self.digests: list[int] = []
        self.absent_machines: Sequence[int] = ()
        self.shard_rotations: dict[str, int] = {}
        self.latest_training_sweep: Callable[[], OpenSweep | None] = lambda: None
        self.drawing_sweep: Callable[[], OpenSweep | None] = lambda: None
        self.last_sweeps: WeakKeyDictionary[LoaderRole, Callable[[], OpenSweep | None]] = (
            WeakKeyDictionary()
        )
        self._loader_depth = _LoaderDepth()
        self._shapes: Sequence[MachineShape] = ()

    def _keeps_rng(self) -> bool:
        """Returns whether training must use the script's own RNG state; see `ScriptRNG`."""
        if self.splitter.splits_at_model:
            return True
        # A script without a loader draws its own batches, which must differ between machines.
        is_first_step = self.splitter.is_in_whole_first_step and self._may_split_steps()
        has_loader = self.splits_steps or self.activity.has_training_batch
        if is_first_step and (has_loader or self.roles.likeliest_training_loader()):
            return True
        has_others = bool(self.plans) and len(self.plans[-1].members) > 1
        is_unsplittable = self.splits_steps and bool(self.step_sampler.cut.reason)
        return self.machine == 0 and (is_unsplittable or (self.is_elastic and not has_others))

    def _may_split_steps(self) -> bool:
        return not self.plans or self.plans[0].splits_steps

    def shapes(self, role: LoaderRole | None = None) -> Sequence[MachineShape]:
        """Returns the shapes that determine the shards. The first call waits for all machines."""
        if self._shapes:
            return self._shapes
        if not self.sharding_enabled:
            role = None
        elif role is None:
            role = self.roles.likeliest_training_loader()
        shapes, why_sharded = self._meet(role)
        # If a batch size is unknown, or the groups would be too large, only the ranks count.
        if not (all(s.batch for s in shapes) and groups_fit([s.samples for s in shapes])):
            shapes = [MachineShape(s.ranks) for s in shapes]
        self._dataset_size = role.size if role is not None and shapes[0].batch else 0
        initial = self._initial_plans(self, shapes, self.step_sampler.cut)
        self._adopt_first_plans(initial.plans, why_sharded or initial.why_sharded)
        # Equal accumulation can be ignored, but only at equal speeds. Machines of unequal speed end
        # an epoch together only if each one's shard consists of whole steps.
        has_equal_accumulation = len({s.accumulates for s in shapes}) == 1
        if has_equal_accumulation and len(set(self.plans[0].steps)) == 1:
            shapes = [s._replace(accumulates=1) for s in shapes]
        self._shapes = shapes
        return shapes

    def _meet(self, role: LoaderRole | None) -> tuple[Sequence[MachineShape], str]:
        """Returns all machines' shapes, and why they cannot split steps; "" if they can."""
        step_sampler = self.step_sampler
        if self.is_elastic and role is None and not self.takes_local_steps:
            self.sharding_enabled = False
            step_sampler.cut = self.splitter.cut_for(None)
            return self._gather_shapes(0, 1, step_sampler.cut.word), ""
        if self.is_elastic and role is None:
            # Each machine draws its own batches, so it does not matter how many there are.
            self.wants_split = False
            self.sharding_enabled = False
            log_no_loader()
            return self._gather_shapes(0, 1, ""), ""
        if self.wants_split:
            step_sampler.cut = self.splitter.cut_for(role)
        word = step_sampler.cut.word if self.wants_split else ""
        if role is None:
            shapes = self._gather_shapes(0, 1, word)
        else:
            shapes = self._gather_shapes(role.batch_size, role.accumulates, word)
        # A machine without a cut has asked for shards. Otherwise, other shapes are refused later.
        may_shard = self.splitter.may_shard or not all(shape.cut for shape in shapes)
        reason = why_not_split(step_sampler.cut, shapes) if may_shard else ""
        if reason:
            step_sampler.cut = Cut("batch", reason=reason)
        return shapes, reason

    def _adopt_first_plans(self, plans: Sequence[Plan], why_sharded: str) -> None:
        """Adopts the run's first plans, which say whether its steps are split."""
        self.splits_steps = plans[0].splits_steps
        if not self.is_elastic:  # Start from equal shares, so that unequal shares get logged.
            self.step_sampler.follow([Plan.of_all(plans[0].unit, (1,) * self.machines)])
        self.step_sampler.follow(plans)
        self.splitter.training_begins()
        if self.splits_steps and not self.wants_split:
            raise ConfigError(
                f"this run splits its steps, but the command of machine {self.machine} does not "
                "say so. Add --batch split, or start a new run"
            )
        if self.wants_split and not self.splits_steps:
            self.splitter.may_shard = True
            self.step_sampler.cut = Cut("batch", reason=why_sharded or TOO_SLOW)
            log_fallback(self.step_sampler.cut.reason, self.machines)

    def _cut_anew(self) -> None:
        for open_sweep in self.open_sweeps():
            open_sweep.cut_anew()

    def follow_cut(self, cut: Cut | None) -> None:
        """Adopts a cut of the training loader that differs from the run's initial cut."""
        if cut is None:
            return
        if cut.unit != "batch":
            self.step_sampler.cut = cut
        elif self.activity.counts.steps:
            self.splitter.warn_of_whole_steps(cut.reason)

    def pass_begins(self) -> None:
        """Chooses the split at the model, if no loader has given the first pass its batch."""
        is_first = not self.activity.counts.backward and self.wants_split
        has_fed = is_first and any(role.trains is not False for role in self.last_sweeps)
        if is_first and not has_fed and self.splitter.can_split_at_model:
            guess = self.roles.likeliest_training_loader()
            # A script may warm up on made-up data, before it reads a loader that shuffles.
            if guess is None or not (guess.shuffles or guess.declared):
                self.splitter.at_model.need(NO_LOADER)

    def training_begins(self) -> None:
        """Exchanges shapes with the other machines, and ignores a loader wrongly taken to train."""
        guess = self.roles.likeliest_training_loader()
        has_fed = any(role.trains is not False for role in self.last_sweeps)
        # A script may warm up on made-up data, before it reads a loader that shuffles.
        is_wrong = guess is not None and not (has_fed or guess.shuffles or guess.declared)
        is_first = self.activity.counts.backward and not self.activity.counts.steps
        if self.is_elastic and self.sharding_enabled and is_first and is_wrong:
            self._shapes = ()
            self.step_sampler.cut = Cut("batch")
            self.step_sampler.plans = []
            self.sharding_enabled = False
        self.shapes()

    def is_split(self, role: LoaderRole) -> bool:
        """Returns whether a training loader is split, and not sharded; may wait for others."""
        if not self.wants_split:
            return False
        if role.is_split is None:
            self.shapes(role)
            role.is_split = self.plans[0].splits_steps and self._may_split(role)
        if role.is_split:
            role.unverified_lengths.clear()  # A split loader keeps its length, even if it trains.
        return role.is_split

    def _may_split(self, role: LoaderRole) -> bool:
        if not role.declared:
            # Inside a trainer's split window, a further loader serves only this machine's part.
            return not (self.has_trainer and self.step_sampler.cut.unit == "micro-batch")
        cut = self.splitter.cut_for(role)
        if cut.unit == "batch":  # The loader belongs to a later training in the script.
            log_fallback(cut.reason, self.machines)
        return cut.unit != "batch"

    @property
    def fractions(self) -> list[float]:
        """For each machine, the fraction of all samples that it trains on."""
        if self.splits_steps or self.is_elastic:
            return self.plans[-1].fractions
        if self.sharded_loaders:
            return self.current_shard(list(self.sharded_loaders.values())[-1]).fractions
        return Shard(self.machine, self.work().samples, steps=self.plan.steps).fractions

    @property
    def is_member(self) -> bool:
        """Whether this machine is a member of the newest plan."""
        return self.machine in self.plans[-1].members

    @property
    def shards(self) -> int:
        """The number of machines among which an epoch's batches are divided."""
        return 1 if self.splits_steps else self.machines

    def work(self, shapes: Sequence[MachineShape] = ()) -> Workload:
        """Returns the workload that the planner divides among the machines."""
        samples = [shape.samples for shape in shapes or self.shapes()]
        has_shards = bool(self.sharded_loaders)
        return Workload(
            samples, self._dataset_size, self.H, self.step_sampler.cut, has_shards, self.is_elastic
        )

    def batches_of_epoch(self) -> tuple[int, int] | None:
        """Returns the remaining and the total batches of the epoch that trains, if there is one."""
        latest_sweep = self.latest_training_sweep()
        return latest_sweep.remaining_and_total() if latest_sweep else None

    @property
    def plans(self) -> list[Plan]:
        """The run's plans; empty until `shapes` was called."""
        return self.step_sampler.plans

    @property
    def plan(self) -> Plan:
        """The plan that applied to the last training batch of a sharded loader."""
        return self.step_sampler.plan_at(*self.plan_position)

    @property
    def _sharding_plans(self) -> tuple[Plan, ...]:
        if self.plans[0].splits_steps:  # A further loader of such a run is sharded equally.
            return (Plan.of_all("batch", (1,) * self.machines),)
        return tuple(self.plans)

    @property
    def shards_all_loaders(self) -> bool:
        """Whether every loader that has fed training is sharded."""
        return self.sharding_enabled and not any(role.stays_unsharded for role in self.last_sweeps)

    def current_shard(self, role: LoaderRole) -> Shard:
        """Returns this machine's shard of a loader under the current plan."""
        if self.is_split(role) or self.is_elastic:
            return ALL_BATCHES
        return self._equal_speed_shard(role, 0).with_plan(self.plan)

    def shards_in_epoch(self, role: LoaderRole, epoch: int, rotation: int = 0) -> dict[int, Shard]:
        """Returns this machine's shards in an epoch, keyed by the batch at which each starts."""
        if self.is_split(role) or self.is_elastic:
            return {0: ALL_BATCHES}
        shard = self._equal_speed_shard(role, rotation)
        return shards_by_start(shard, self._sharding_plans, epoch)

    def sharded_length(self, role: LoaderRole, epoch: int, batches: int, drop_last: bool) -> int:
        """Returns this machine's number of batches in an epoch, given the unsharded number."""
        shards = self.shards_in_epoch(role, epoch)
        return sum(length for _, length in shard_lengths(shards, batches, drop_last))

    def _equal_speed_shard(self, role: LoaderRole, rotation: int) -> Shard:
        shapes = self.shapes(role)
        if role.read_mode == "split":  # A machine reads one batch, however many ranks it has.
            return Shard(self.machine, (1,) * len(shapes), turn=rotation)
        own_shape = shapes[self.machine]
        batches_per_step = own_shape.accumulates
        if role.read_mode == "dispatched":
            batches_per_step *= own_shape.ranks
        samples = tuple(s.samples for s in shapes)
        return Shard(self.machine, samples, max(batches_per_step, role.repeats), rotation)

    @property
    def is_nested(self) -> bool:
        """Whether this call comes from inside another loader. Only the outermost one is sharded."""
        return self._loader_depth.depth > 0 or get_worker_info() is not None

    def inside_loader(self) -> AbstractContextManager[None]:
        """Marks a block as running inside a loader, so any loader that it uses stays unsharded."""
        return self._loader_depth

    def register_loader(self, loader: Any) -> None:
        """Registers a new loader."""
        if not self.is_nested:
            self.roles.of(loader)
            self.activity.capture_script_seeds()

    def length(self, loader: Any, full_length: Callable[[], int], skips: int = 0) -> int:
        """Returns the `len(loader)` that the script sees.

        Args:
            loader: the loader.
            full_length: returns its unsharded number of batches, including those that it skips.
            skips: how many batches it skips at its start.
        """
        self.lengths_given += 1
        with self.inside_loader():
            batches = full_length()
        if self.sharding_enabled and not self.is_nested:
            role = self.roles.of(loader)
            open_sweep = self.last_sweeps[role]() if role in self.last_sweeps else None
            trains = None if open_sweep is None else open_sweep.is_training_sweep()
            may_train = self.roles.should_shard_length(role, trains)
            # A split loader keeps its length, except in a mean over the batches that it yielded.
            if may_train and self._keeps_length(role):
                if role.assigned_batches and purpose_of_length(role) == "mean":
                    batches = role.assigned_batches
            elif may_train:
                purpose = "count" if self.roles.declared_accumulation else purpose_of_length(role)
                if purpose == "count":
                    self.has_promised_length = True
                if open_sweep is not None and trains:
                    epoch = open_sweep.epoch
                elif purpose == "mean":  # The mean is over the epoch that has just ended.
                    epoch = self.activity.epochs - 1
                else:
                    epoch = self.activity.epochs
                batches = self.sharded_length(role, max(0, epoch), batches, drops_last(loader))
                role.sharded_length = batches
                if purpose == "count":
                    role.told_length = batches
        return max(0, batches - skips)

    def _keeps_length(self, role: LoaderRole) -> bool:
        """Returns whether the script gets the full length of a loader that may train."""
        if self.wants_split and not self.plans and not role.declared:
            # Delay the choice if possible: the model, or the trainer's window, may come later.
            if only_shows_length():
                return True
            may_get_trainer = not sys.modules.keys().isdisjoint(TRAINER_MODULES)
            if may_get_trainer and role.batch_size < MIN_SAMPLES * self.splitter.machines:
                role.unverified_lengths[stack_of_script()] = False, self.activity.counts.steps
                return True
        return self.is_split(role)

    def fast_forward_epoch(self) -> None:
        """Advances a trainer's loaders by one epoch, without loading any sample."""
        for loader in self.roles.declared_loaders():
            role = self.roles.of(loader)
            seeds = self.activity.new_seeds(role.size, self.activity.epochs)
            with self.inside_loader(), self.activity.rng_of_source(seeds).active():
                draw_epoch(loader, to_its_end=role.prefetches_last_batch or loader.num_workers > 0)
            self.activity.on_epoch_begin()

    def open_sweeps(self) -> list[OpenSweep]:
        """Returns the most recent sweep of each loader, if the script still holds its iterator."""
        sweeps = (reference() for reference in self.last_sweeps.values())
        return [open_sweep for open_sweep in sweeps if open_sweep is not None]

    def saved_position(self) -> SavedPosition:
        """Returns the position in the data to store in a checkpoint."""
        positions = filter(None, (open_sweep.saved_position() for open_sweep in self.open_sweeps()))
        position = min(positions, default=SavedPosition(self.activity.epochs))
        rng = self.activity.rng
        is_per_machine = rng is not None and rng.is_per_machine
        position = position._replace(machines=self.shards if self.sharded_loaders else 0)
        return position._replace(seed=torch.initial_seed() if is_per_machine else 0)

    def record_sharded_loader(self, role: LoaderRole, full_length: int, drop_last: bool) -> None:
        """Records that a loader is sharded, and logs that once for each source line."""
        is_new = role.source_line not in self.sharded_loaders
        self.sharded_loaders[role.source_line] = role
        if role.declared or not self.has_trainer:
            self.splits_steps = self.is_split(role)
        if self.is_split(role) or self.is_elastic or not (is_new and is_first_rank()):
            return
        shard = self.current_shard(role)
        if full_length:
            length = shard.length(full_length, drop_last)
            text = f"an epoch has {length:,} batches here, and {full_length:,} alone"
        else:
            text = f"this machine trains on {100 * shard.fraction:.3g} % of its samples"
        if role.batch_size and len(set(self.plan.steps)) == 1:
            global_batch_size = round(role.batch_size * reading_ranks(role) / shard.fraction)
            text += f"; a batch of all machines together has {global_batch_size:,} samples"
        LOG.info("the loader of %s trains, so it is sharded: %s", role.source_line, text)
        if len(self.sharded_loaders) == 1 and not self.wants_split:
            factor = batch_factor(self.work().samples, self.plan.steps)
            LOG.info(
                "a step covers %.3g times the data, and so do a warm-up, a schedule or an EMA that "
                "counts steps. To train as one machine does, give --batch split on all machines, "
                "with that machine's batch size", factor,
            )  # fmt: skip
        if 0 < full_length * shard.fraction < 1 and self.plan.steps[self.machine]:
            text = f"has %d batches, too few to shard. Use a smaller batch size. {own_data_hint()}"
            self.roles.warn(role, text, full_length)


def reading_ranks(role: LoaderRole) -> int:
    """Returns how many ranks of this machine each read their own batches from the loader."""
    return local_ranks() if role.read_mode == "own" else 1


def drops_last(loader: Any) -> bool:
    """Returns whether a loader drops an incomplete last batch."""
    # The innermost sampler is ignored: a `DistributedSampler`'s `drop_last` is about the ranks.
    return any(getattr(sampler, "drop_last", False) for sampler in sampler_chain(loader)[:-1])
