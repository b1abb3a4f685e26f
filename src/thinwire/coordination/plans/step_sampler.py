"""Applies the plans on one machine: its part of each step, and the weight of its steps.

Like a `DistributedSampler`, a `StepSampler` selects the items, such as samples, that one machine
takes. A `Cut` describes the items of a step, and a `Slot` is the position of a step or a batch in
the data. A `Plan` gives each machine a *share*, or weight, from some slot on. Loaders read ahead,
so a new plan can begin only at a slot that no machine has read yet.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.log import log_plan
from thinwire.coordination.plans.plan import TRIAL, Plan, Slot

MAX_READ_AHEAD = 32
"""The maximum number of steps for which a loader is expected to have split batches in advance."""
MAX_STEPS_WITHOUT_LEADER = 64
"""If the optimizer that chooses the plans pauses for this many steps, another one takes over."""


class StepSampler:
    """Assigns items to this machine, and tracks how far the machine has read its data.

    Args:
        machine: this machine's number.
        logs: returns whether this process logs new plans.

    Attributes:
        cut: how the steps of the current training are split.
        leader: the planning object of the optimizer whose rounds choose the plans.
        plans: the run's latest plans, or all its plans if a loader is sharded. Empty before the
            run starts.
        skims: whether the machine fast-forwards through steps that need no training, and therefore
            takes the smallest possible part of each.
    """

    def __init__(self, machine: int, logs: Callable[[], bool] = lambda: True) -> None:
        self.machine = machine
        self.logs = logs
        self.cut = Cut("batch")
        self.leader: object = None
        self.plans: list[Plan] = []
        self.skims = False
        self._furthest: Slot | None = None
        self._led_at = 0

    def use_cut(self, cut: Cut) -> None:
        """Records how the following steps are split."""
        self.cut = cut

    def start_with(self, active_machines: Sequence[int], machines: int) -> None:
        """Replaces the plans by equal shares for some of the run's machines, without a log."""
        self.plans = [Plan.equal(self.plans[-1].unit, active_machines, machines)]

    def forget_plans(self) -> None:
        """Returns to the state before the start of a run."""
        self.cut = Cut("batch")
        self.plans = []

    def follow_backlog(self, steps: int) -> None:
        """Sets `skims` for a machine that must still pass through so many of the run's steps."""
        self.skims = steps > MAX_READ_AHEAD

    def offer_lead(self, planning: object, step: int) -> None:
        """Makes an optimizer that has stepped the `leader`, unless another one still leads."""
        if self.leader in (None, planning) or step - self._led_at > MAX_STEPS_WITHOUT_LEADER:
            self.leader = planning
            self._led_at = step

    def follow(self, plans: Sequence[Plan]) -> None:
        """Adopts the run's latest plans, and logs what they change."""
        if self.plans and self.plans[-1] != plans[-1] and self.logs():
            log_plan(self.plans[-1], plans[-1], self.cut, self.machine)
        self.plans = list(plans)

    def plan_at(self, epoch: int, at: int) -> Plan:
        """Returns the plan that applies at a position in the data."""
        started_plans = [plan for plan in self.plans if (plan.epoch, plan.at) <= (epoch, at)]
        return started_plans[-1] if started_plans else self.plans[0]

    def assign(
        self, cut: Cut, slot: Slot, rotates: bool = False
    ) -> tuple[Callable[[int], list[int]], Plan]:
        """Returns a function from a slot's size to this machine's indices, and the slot's plan.

        The function can be pickled, since only a loader worker knows the size of a stream's batch.
        If the division is uneven and `rotates` is set, the machines take its remainder in turns.
        """
        self.cut = cut
        self._furthest = max(self._furthest or slot, slot)
        plan = self.plan_at(slot.epoch, slot.at)
        if self.skims:
            other_machine = 1 if self.machine == 0 else 0
            plan = plan.only_for(other_machine)
        shares = list(plan.shares)
        if plan.how == TRIAL and not shares[self.machine] and cut.unit == "sample":
            # A batch of one sample would make `torch.compile` compile the model again.
            cut = cut._replace(least=max(cut.least, 2))
        if self.machine not in plan.members and not self.skims:
            # A newcomer's optimizer warms up on a part about as large as its future share.
            shares[self.machine] = math.ceil(sum(shares) / len(plan.active_machines))
        turn = slot.at if rotates else 0
        return partial(cut.taken, shares, self.machine, turn=turn), plan

    def newest_plan(self, cut: Cut) -> Plan:
        """Returns the plan for a step that is divided only when it begins, with nothing read ahead.

        All machines learn of a plan in the same exchange, so they can follow it at once.
        """
        self.cut = cut
        self._furthest = Slot(0, 0)
        other_machine = 1 if self.machine == 0 else 0
        return self.plans[-1].only_for(other_machine) if self.skims else self.plans[-1]

    def valid_plan(self, plan: Plan | None) -> Plan:
        """Returns `plan` if it is one of the run's plans, and otherwise the newest plan.

        A part of a step may have been assigned before the run's plans were known.
        """
        return plan if plan in self.plans else self.plans[-1]

    def is_idle(self, plan: Plan | None) -> bool:
        """Returns whether this machine has no share under `plan`, so others train on its part."""
        return not self.valid_plan(plan).shares[self.machine]

    def take_unread(self, late: int, slots_per_step: int) -> tuple[int, ...]:
        """Returns the epoch and the position from which a new plan could apply on this machine.

        This is `StepReport.unread`. It is () if no items were assigned since the previous call.

        Args:
            late: the number of steps that the machine takes until it has the round's result.
            slots_per_step: the number of slots that the machine reads in each step.
        """
        furthest = self._furthest
        self._furthest = None
        if furthest is None:
            return ()
        # The loader reads on until the new plan arrives. Allow 50% more than `late` for that.
        first = furthest.after((1 + math.ceil(1.5 * late)) * slots_per_step)
        return first.epoch, first.at

    def training_begins(self) -> None:
        """Applies the newest plan of split steps at once, since slot numbers may start over."""
        if self.plans and self.plans[-1].splits_steps:
            self.plans = [self.plans[-1]._replace(epoch=0, at=0)]
        self._furthest = None


class StepWeights:
    """Converts a machine's whole steps into steps of the fastest machine.

    Example:
        >>> weights = StepWeights((3, 2), machine=1)
        >>> [weights.next() for _ in range(4)]
        [2, 1, 2, 1]

    Attributes:
        steps: the number of steps that each machine takes in the same time.
    """

    def __init__(self, steps: Sequence[int], machine: int) -> None:
        self.steps = tuple(steps)
        self._machine_steps = steps[machine]
        # The fraction of a step that earlier steps have left uncounted, as a numerator. It is
        # rounded up: a machine that is ahead in its count cannot end before the others.
        self._remainder = max(0, self._machine_steps - 1)

    def next(self) -> int:
        """Returns the weight of the next step. The machine must have a share."""
        self._remainder += max(self.steps)
        weight = max(1, self._remainder // self._machine_steps)
        self._remainder -= weight * self._machine_steps
        return weight

    def take_back(self, steps: int) -> None:
        """Lowers the weights of the next steps, to make up for `steps` steps counted too early."""
        self._remainder -= steps * self._machine_steps
