"""Divides the training data among the machines, by the plans that they have agreed on.

A training loader is either *split*, so that all machines read all batches and each computes a part
of every step, or *sharded*, so that each machine gets different batches. A machine's *shape* is its
ranks, batch size and gradient accumulation. A *plan* gives each machine's share of the work from
some position in the data on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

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
from thinwire.script.join_mode.requested import JoinRequest
from thinwire.script.join_mode.split.log import TOO_SLOW, log_fallback, log_no_loader, why_not_split
from thinwire.script.join_mode.split.policy import SplitPolicy
from thinwire.script.join_mode.split.splitter import StepSplitter
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.advice import own_data_hint
from thinwire.script.join_mode.watch.roles import (
    LoaderRole,
    LoaderRoles,
    is_first_rank,
    local_ranks,
    sampler_chain,
)


class InitialPlans(NamedTuple):
    """The plans that a machine finds at its start, and the reason if they do not split steps."""

    plans: list[Plan]
    why_sharded: str = ""


class Rendezvous(Protocol):
    """The start of a run, at which the machines agree on their first plan."""

    def shapes(self, batch: int, accumulates: int, cut: str) -> Sequence[MachineShape]:
        """Publishes this machine's shape, and waits for the shapes of all machines."""

    def fixed_H(self) -> int:
        """Returns the local steps per round if the command has fixed them; otherwise 0."""

    def plans(
        self, shapes: Sequence[MachineShape], work: Workload, has_loader: bool
    ) -> InitialPlans:
        """Returns the run's plans so far."""


class DataDivision:
    """Knows how the machines divide the data. The first call that needs a plan runs `shapes`.

    Args:
        request: what the command asks for.
        rendezvous: meets the other machines.
        activity: tells whether the script has trained.
        roles: what is known about the script's loaders.
        step_sampler: holds the run's plans.
        policy: the rules of the run.
        splitter: tells how the script's steps could be split.

    Attributes:
        sharding_enabled: if False, each machine reads all its data, in an order of its own.
        wants_split: whether the steps are to be split if possible.
        splits_steps: whether the most recent training loader is split.
        sharded_loaders: the newest role of each sharded or split loader, by its source line.
        H: the local steps per round if the command has fixed them; otherwise 0.
    """

    def __init__(
        self,
        request: JoinRequest,
        rendezvous: Rendezvous,
        activity: Activity,
        roles: LoaderRoles,
        step_sampler: StepSampler,
        policy: SplitPolicy,
        splitter: StepSplitter,
    ) -> None:
        self.sharding_enabled = request.shards_data
        self.wants_split = request.wants_split
        self.splits_steps = False
        self.sharded_loaders: dict[str, LoaderRole] = {}
        self.H = 0
        self._request = request
        self._rendezvous = rendezvous
        self._activity = activity
        self._roles = roles
        self._step_sampler = step_sampler
        self._policy = policy
        self._splitter = splitter
        self._choice = splitter.choice
        self._shapes: Sequence[MachineShape] = ()
        self._dataset_size = 0
        # The epoch of the last training batch of a sharded loader, and its position in a plan.
        self._position = (0, 0)

    # The start of the run.

    def shapes(self, role: LoaderRole | None = None) -> Sequence[MachineShape]:
        """Returns the shapes that determine the shards. The first call waits for all machines."""
        if self._shapes:
            return self._shapes
        if not self.sharding_enabled:
            role = None
        elif role is None:
            role = self._roles.likeliest_training_loader()
        shapes, why_sharded = self._meet(role)
        # If a batch size is unknown, or the groups would be too large, only the ranks count.
        if not (all(s.batch for s in shapes) and groups_fit([s.samples for s in shapes])):
            shapes = [MachineShape(s.ranks) for s in shapes]
        self._dataset_size = role.size if role is not None and shapes[0].batch else 0
        initial = self._initial_plans(shapes)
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
        step_sampler = self._step_sampler
        choice = self._choice
        policy = self._policy
        is_elastic = self._request.is_elastic
        if is_elastic and role is None and not policy.takes_local_steps:
            self.sharding_enabled = False
            step_sampler.use_cut(choice.cut_for(None))
            return self._rendezvous.shapes(0, 1, step_sampler.cut.word), ""
        if is_elastic and role is None:
            # Each machine draws its own batches, so it does not matter how many there are.
            self.wants_split = False
            self.sharding_enabled = False
            log_no_loader()
            return self._rendezvous.shapes(0, 1, ""), ""
        if self.wants_split:
            step_sampler.use_cut(choice.cut_for(role))
        word = step_sampler.cut.word if self.wants_split else ""
        if role is None:
            shapes = self._rendezvous.shapes(0, 1, word)
        else:
            shapes = self._rendezvous.shapes(role.batch_size, role.accumulates, word)
        # A machine without a cut has asked for shards. Otherwise, other shapes are refused later.
        may_shard = policy.may_shard or not all(shape.cut for shape in shapes)
        reason = why_not_split(step_sampler.cut, shapes) if may_shard else ""
        if reason:
            step_sampler.use_cut(Cut("batch", reason=reason))
        return shapes, reason

    def _initial_plans(self, shapes: Sequence[MachineShape]) -> InitialPlans:
        request = self._request
        if request.machines == 1:
            return InitialPlans([Plan.of_all("batch", (1,))])
        self.H = self._rendezvous.fixed_H()
        if request.is_elastic:  # Machines come and go, so each begins with a plan for itself.
            unit = self._step_sampler.cut.unit
            return InitialPlans([Plan.equal(unit, [request.machine], request.machines)])
        has_loader = self._roles.likeliest_training_loader() is not None
        return self._rendezvous.plans(shapes, self.work(shapes), has_loader)

    def _adopt_first_plans(self, plans: Sequence[Plan], why_sharded: str) -> None:
        """Adopts the run's first plans, which say whether its steps are split."""
        request = self._request
        step_sampler = self._step_sampler
        self.splits_steps = plans[0].splits_steps
        if not request.is_elastic:  # Start from equal shares, so that unequal shares get logged.
            step_sampler.follow([Plan.of_all(plans[0].unit, (1,) * request.machines)])
        step_sampler.follow(plans)
        self._splitter.training_begins()
        if self.splits_steps and not self.wants_split:
            raise ConfigError(
                f"this run splits its steps, but the command of machine {request.machine} does not "
                "say so. Add --batch split, or start a new run"
            )
        if self.wants_split and not self.splits_steps:
            self._policy.allow_shards()
            step_sampler.use_cut(Cut("batch", reason=why_sharded or TOO_SLOW))
            log_fallback(step_sampler.cut.reason, request.machines)

    def forget_loader(self) -> None:
        """Forgets the first plans, which were made for a loader that does not feed training."""
        self._shapes = ()
        self._step_sampler.forget_plans()
        self.sharding_enabled = False

    # Split loaders.

    def divides(self, role: LoaderRole) -> bool:
        """Returns whether all machines read a loader's batches alike, to split or shard them."""
        return self.sharding_enabled and not role.stays_unsharded

    def is_split(self, role: LoaderRole) -> bool:
        """Returns whether a training loader is split, and not sharded; may wait for others."""
        if not self.wants_split:
            return False
        is_split = role.is_split
        if is_split is None:
            self.shapes(role)
            is_split = self.plans[0].splits_steps and self._may_split(role)
        if role.is_split is None or role.unverified_lengths:
            role.set_split(is_split)
        return is_split

    def _may_split(self, role: LoaderRole) -> bool:
        if not role.declared:
            # Inside a trainer's split window, a further loader serves only this machine's part.
            return self._activity.fit is None or self._step_sampler.cut.unit != "micro-batch"
        cut = self._choice.cut_for(role)
        if cut.unit == "batch":  # The loader belongs to a later training in the script.
            log_fallback(cut.reason, self._request.machines)
        return cut.unit != "batch"

    def train_on(self, role: LoaderRole) -> bool:
        """Records that a loader feeds the training's steps, and returns whether it is split."""
        self.splits_steps = self.is_split(role)
        return self.splits_steps

    # Plans.

    @property
    def plans(self) -> list[Plan]:
        """The run's plans; empty until `shapes` was called."""
        return self._step_sampler.plans

    @property
    def plan(self) -> Plan:
        """The plan that applied to the last training batch of a sharded loader."""
        return self._step_sampler.plan_at(*self._position)

    def advance_to(self, role: LoaderRole, epoch: int, index: int) -> None:
        """Records that the script gets a sharded loader's batch, by its index among all batches."""
        self._position = epoch, int(index / self.current_shard(role).batches_per_unit)

    @property
    def fractions(self) -> list[float]:
        """For each machine, the fraction of all samples that it trains on."""
        if self.splits_steps or self._request.is_elastic:
            return self.plans[-1].fractions
        if self.sharded_loaders:
            return self.current_shard(list(self.sharded_loaders.values())[-1]).fractions
        return Shard(self._request.machine, self.work().samples, steps=self.plan.steps).fractions

    @property
    def is_member(self) -> bool:
        """Whether this machine is a member of the newest plan."""
        return self._request.machine in self.plans[-1].members

    def work(self, shapes: Sequence[MachineShape] = ()) -> Workload:
        """Returns the workload that the planner divides among the machines."""
        return Workload(
            [shape.samples for shape in shapes or self.shapes()],
            self._dataset_size,
            self.H,
            self._step_sampler.cut,
            bool(self.sharded_loaders),
            self._request.is_elastic,
        )

    # Shards.

    @property
    def shards(self) -> int:
        """The number of machines among which an epoch's batches are divided."""
        return 1 if self.splits_steps else self._request.machines

    def current_shard(self, role: LoaderRole) -> Shard:
        """Returns this machine's shard of a loader under the current plan."""
        if self.is_split(role) or self._request.is_elastic:
            return ALL_BATCHES
        return self._equal_speed_shard(role, 0).with_plan(self.plan)

    def shards_in_epoch(self, role: LoaderRole, epoch: int, rotation: int = 0) -> dict[int, Shard]:
        """Returns this machine's shards in an epoch, keyed by the batch at which each starts."""
        if self.is_split(role) or self._request.is_elastic:
            return {0: ALL_BATCHES}
        shard = self._equal_speed_shard(role, rotation)
        plans = tuple(self.plans)
        if plans[0].splits_steps:  # A further loader of such a run is sharded equally.
            plans = (Plan.of_all("batch", (1,) * self._request.machines),)
        return shards_by_start(shard, plans, epoch)

    def shard_at(self, role: LoaderRole, epoch: int, rotation: int, index: int) -> Shard:
        """Returns the shard that applies at a batch index of an epoch."""
        shards = self.shards_in_epoch(role, epoch, rotation)
        return [shard for start, shard in shards.items() if start <= index][-1]

    def sharded_length(self, role: LoaderRole, epoch: int, batches: int, drop_last: bool) -> int:
        """Returns this machine's number of batches in an epoch, given the unsharded number."""
        shards = self.shards_in_epoch(role, epoch)
        return sum(length for _, length in shard_lengths(shards, batches, drop_last))

    def _equal_speed_shard(self, role: LoaderRole, rotation: int) -> Shard:
        machine = self._request.machine
        shapes = self.shapes(role)
        if role.read_mode == "split":  # A machine reads one batch, however many ranks it has.
            return Shard(machine, (1,) * len(shapes), turn=rotation)
        batches_per_step = shapes[machine].accumulates
        if role.read_mode == "dispatched":
            batches_per_step *= shapes[machine].ranks
        samples = tuple(s.samples for s in shapes)
        return Shard(machine, samples, max(batches_per_step, role.repeats), rotation)

    def record_sharded_loader(self, role: LoaderRole, full_length: int, drop_last: bool) -> None:
        """Records that a loader is split or sharded, and logs a shard once for each source line."""
        is_new = role.source_line not in self.sharded_loaders
        self.sharded_loaders[role.source_line] = role
        if role.declared or self._activity.fit is None:
            self.train_on(role)
        has_shard = not (self.is_split(role) or self._request.is_elastic)
        if has_shard and is_new and is_first_rank():
            self._log_shard(role, full_length, drop_last)

    def _log_shard(self, role: LoaderRole, full_length: int, drop_last: bool) -> None:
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
        if 0 < full_length * shard.fraction < 1 and self.plan.steps[self._request.machine]:
            text = f"has %d batches, too few to shard. Use a smaller batch size. {own_data_hint()}"
            self._roles.warn(role, text, full_length)


def reading_ranks(role: LoaderRole) -> int:
    """Returns how many ranks of this machine each read their own batches from the loader."""
    return local_ranks() if role.read_mode == "own" else 1


def drops_last(loader: Any) -> bool:
    """Returns whether a loader drops an incomplete last batch."""
    # The innermost sampler is ignored: a `DistributedSampler`'s `drop_last` is about the ranks.
    return any(getattr(sampler, "drop_last", False) for sampler in sampler_chain(loader)[:-1])
