"""Weights each update on a hub by its norm and by how often its owner sends updates.

    share = min(1, bound median(norms) / norm) min(1, bound median(rates) / rate)

A hub applies updates one by one, so the medians are over the last update of each connected owner.
The rate is the inverse of the time since the owner's last update. Without it, an owner that sends a
hundred times as often would count a hundred times as much. An owner is a worker or, if the hub
lists certificates, the name in a certificate, so that joining under many names gains no weight.

The journal holds each update's divisor, its share included. So a replay needs neither norms nor
times, and the bound may differ from one start to the next.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from thinwire.algorithm.exchange.bound import FEWEST, OUTLIER_SHARE, positive_median
from thinwire.algorithm.stats import LONG_HELD
from thinwire.base.warning import log_warning
from thinwire.hub.state import Member

LOG = logging.getLogger("thinwire.hub")
LEAST = 1e-9
"""The smallest share: the journal's divisor must stay finite."""
SOONEST = 1e-3
"""The minimum seconds between two updates that is assumed when computing a rate."""


@dataclass
class Habit:
    """Statistics of one owner's recent updates.

    Args:
        norm: the norm of the last update; 0 before the first.
        rate: updates per second, from the time between the last two; 0 if unknown.
        last: the arrival time of the last update; None if that was before the hub started.
        held: the number of consecutive updates with a share below one half.
    """

    norm: float = 0.0
    rate: float = 0.0
    last: float | None = None
    held: int = 0


@dataclass
class Influence:
    """Limits the influence of any one owner's updates on a hub's model.

    Args:
        bound: the multiple of the median up to which an update's norm and rate count in full.

    Example:
        >>> influence, names = Influence(1.0), ("a", "b", "c")
        >>> for now in (10.0, 20.0):
        ...     shares = [influence.share(n, 100.0 if n == "c" else 1.0, now, names) for n in names]
        >>> shares
        [1.0, 1.0, 0.01]
    """

    bound: float
    _owners: dict[str, str] = field(default_factory=dict)
    _habits: dict[str, Habit] = field(default_factory=dict)

    def enters(self, worker: str, owner: str, members: Mapping[str, Member]) -> None:
        """Records the owner of a worker that joins.

        Args:
            worker: the worker's name.
            owner: the name in the worker's certificate, or else the worker's name.
            members: all workers that the hub knows, including this one and any from before a
                restart.
        """
        if len(self._owners) > 2 * len(members):
            # The hub has forgotten workers that left long ago.
            self._owners = {name: o for name, o in self._owners.items() if name in members}
            left = set(self._owners.values())
            self._habits = {o: habit for o, habit in self._habits.items() if o in left}
        member = members[worker]
        self._owners[worker] = owner
        self._habits.setdefault(owner, Habit(member.norm, member.rate))

    def owner_of(self, worker: str) -> str:
        """Returns a worker's owner: the name in its certificate, or else the worker's name."""
        return self._owners.get(worker, worker)

    def keep(self, worker: str, member: Member) -> None:
        """Copies the owner's norm and rate into the worker's `Member`, to survive a restart."""
        habit = self._habits[self.owner_of(worker)]
        member.norm, member.rate = habit.norm, habit.rate

    def share(self, worker: str, norm: float, now: float, here: Iterable[str]) -> float:
        """Returns an update's weight, from 0 to 1, and records its norm and arrival time.

        Args:
            worker: the name of the update's sender.
            norm: the norm of the update, as the hub decodes it.
            now: the current time in seconds.
            here: the names of all workers that are connected.
        """
        own = self._habits.setdefault(self.owner_of(worker), Habit())
        if own.last is not None:
            own.rate = 1 / max(SOONEST, now - own.last)
        own.norm, own.last = norm, now
        owners = {self.owner_of(name) for name in here}
        habits = [self._habits[each] for each in owners if each in self._habits]
        if sum(habit.norm > 0 for habit in habits) < FEWEST:
            return 1.0
        long = self._limited(norm, [habit.norm for habit in habits])
        often = self._limited(own.rate, [habit.rate for habit in habits])
        share = max(LEAST, long * often)
        own.held = own.held + 1 if share < OUTLIER_SHARE else 0
        if own.held in (1, LONG_HELD):
            why = "longer" if long < often else "more frequent"
            log_warning(
                "outlier-worker",
                "the update of worker %r counts %.2g, since its updates are much %s than the "
                "others'%s", worker, share, why,
                f", for the {LONG_HELD}th time in a row. Look at that machine and its data"
                if own.held == LONG_HELD else "", log=LOG,
            )  # fmt: skip
        return share

    def _limited(self, value: float, all_values: list[float]) -> float:
        most = self.bound * positive_median(all_values)
        return 1.0 if value <= most or not most else most / value
