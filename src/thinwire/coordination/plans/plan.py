"""Defines `Plan`: each machine's share of the work, from some position in the data on."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Literal, NamedTuple

Unit = Literal["batch", "micro-batch", "sample"]
"""The items that a plan divides: an epoch's batches, or each step's micro-batches or samples."""
KEPT_PLANS = 4
"""The number of plans stored with a round, since a loader may still be reading under an old one."""
FEWER = "fewer"
"""The `how` of a plan that leaves out machines, since the run is faster without them."""
TRIAL = "trial"
"""The `how` of a plan that leaves out machines for a few steps, to time the others without them."""


class Slot(NamedTuple):
    """Identifies a step's micro-batches, or a batch, in the same way on all machines.

    Args:
        epoch: the batch's epoch; 0 for micro-batches.
        at: the batch's index in its epoch, or the number of the micro-batches' step.
        length: the number of batches in the epoch; 0 if it is unknown, and for micro-batches.
    """

    epoch: int
    at: int
    length: int = 0

    def after(self, slots: int) -> Slot:
        """Returns the slot that comes `slots` slots after this one."""
        if self.at >= self.length:  # A sampler may repeat itself beyond its length.
            return self._replace(at=self.at + slots)
        epochs, at = divmod(self.at + slots, self.length)
        return Slot(self.epoch + epochs, at, self.length)


class Plan(NamedTuple):
    """The machines' shares of the work, from some position in the data on.

    A plan is stored as a list, so the order of the fields must not change.

    Args:
        unit: what the shares divide. It is not stored, since all machines agree on it at the start.
        shares: a weight for each machine, indexed by machine number. For the unit "batch", the
            number of steps that each machine takes in the same time.
        members: the machines that the plan has considered; a slow member may have no share.
        how: why the plan was made. Usually the source of the speeds: "measured" in this run,
            "typed" as `--speed`, "remembered" from an earlier run, "estimated" by a benchmark, or
            "" for none of these. Otherwise `FEWER`, `TRIAL`, or "alone" for a plan of `only_for`.
        epoch, at: where the plan begins: a `Slot`, or for the unit "batch" a position in the units
            of `group_size`.
        number: the plan's index among the run's plans.
    """

    unit: Unit
    shares: tuple[int, ...]
    members: tuple[int, ...]
    how: str = ""
    epoch: int = 0
    at: int = 0
    number: int = 0

    @staticmethod
    def equal(unit: Unit, members: Collection[int], machines: int) -> Plan:
        """Returns equal shares for some of a run's machines, from the first step on."""
        shares = tuple(int(machine in members) for machine in range(machines))
        return Plan(unit, shares, tuple(sorted(members)))

    @staticmethod
    def of_all(unit: Unit, shares: Sequence[int], how: str = "") -> Plan:
        """Returns the first plan of a run that has all its machines."""
        return Plan(unit, tuple(shares), tuple(range(len(shares))), how)

    @property
    def splits_steps(self) -> bool:
        """Whether all machines take the same steps, and each computes a part of them."""
        return self.unit != "batch"

    @property
    def steps(self) -> tuple[int, ...]:
        """The number of steps that each machine takes in the same time.

        A machine that is not a member keeps pace with the fastest machine.
        """
        if self.splits_steps:
            return (1,) * len(self.shares)
        fastest = max(self.shares)
        return tuple(n if m in self.members else fastest for m, n in enumerate(self.shares))

    @property
    def active_machines(self) -> list[int]:
        """The machines that have a share."""
        return [machine for machine, share in enumerate(self.shares) if share]

    @property
    def fractions(self) -> list[float]:
        """Each machine's fraction of the divided items."""
        return [share / sum(self.shares) for share in self.shares]

    def only_for(self, machine: int) -> Plan:
        """Returns the next plan, under which `machine` takes whole steps alone, starting now."""
        plan = Plan.equal(self.unit, [machine], len(self.shares))
        return plan._replace(how="alone", number=self.number + 1)

    def open_to_dropped(self) -> Plan:
        """Returns this `FEWER` plan, changed so that the dropped machines count as newcomers."""
        return self._replace(members=tuple(self.active_machines), how="")


def stored_plans(plans: Sequence[Plan]) -> list[Any]:
    """Returns plans as plain data, for `plans_in`."""
    return [plan[1:] for plan in plans]  # All fields but `unit`.


def plans_in(stored: Sequence[Any] | None, template: Plan) -> list[Plan]:
    """Parses the result of `stored_plans`; skips plans for a different number of machines."""
    plans = [
        Plan(template.unit, tuple(s), tuple(members), *rest) for s, members, *rest in stored or ()
    ]
    return [plan for plan in plans if len(plan.shares) == len(template.shares)]
