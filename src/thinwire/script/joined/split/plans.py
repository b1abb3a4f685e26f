"""Says which share of a step each machine takes. Round manifests carry the latest plans."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

KEPT_PLANS = 4
"""A loader may still be reading under the oldest of so many."""


class SharePlan(NamedTuple):
    """The shares from some step on. It is stored as a list, so the order of the fields must stay.

    Args:
        shares: a weight for each machine's number.
        members: the machines that it has considered; a slow one may have no share.
        how: "measured" or "typed" for speeds, "timing" while a whole step is timed, "alone" for a
            machine that knows of no others, or "".
        epoch, at: those of the first `Slot` for which it holds.
        number: counts the run's plans.
    """

    shares: tuple[int, ...]
    members: tuple[int, ...]
    how: str = ""
    epoch: int = 0
    at: int = 0
    number: int = 0

    @staticmethod
    def equal(members: Collection[int], machines: int) -> SharePlan:
        """Returns equal shares for some of a run's machines, from the first step on."""
        shares = tuple(int(machine in members) for machine in range(machines))
        return SharePlan(shares, tuple(sorted(members)))

    @property
    def takers(self) -> list[int]:
        """The machines that have a share."""
        return [machine for machine, share in enumerate(self.shares) if share]

    @property
    def fractions(self) -> list[float]:
        """Each machine's fraction of a step."""
        return [share / sum(self.shares) for share in self.shares]

    def only_for(self, machine: int) -> SharePlan:
        """Returns the next plan, by which one machine takes whole steps at once."""
        plan = SharePlan.equal([machine], len(self.shares))
        return plan._replace(how="alone", number=self.number + 1)


def plans_in(stored: Sequence[Any] | None, machines: int) -> list[SharePlan]:
    """Returns the plans in plain data; none if they are for another number of machines."""
    plans = [SharePlan(tuple(s), tuple(members), *rest) for s, members, *rest in stored or ()]
    return [plan for plan in plans if len(plan.shares) == machines]
