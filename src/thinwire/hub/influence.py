"""How much an update counts on a hub, by its length and by how often its owner sends.

    share = min(1, bound median(norms) / norm) min(1, bound median(rates) / rate)

A hub takes updates one by one, so the medians are over the last update of each connected owner.
The rate is one update in the time since the owner's last one: without it, an owner that sends a
hundred times as often would count a hundred times. An owner is a worker or, if the hub lists
certificates, the name in one, so that nobody counts more by joining under many names.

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
"""Seconds between two updates, at least, as rates are reckoned."""


@dataclass
class Habit:
    """How an owner sends.

    Args:
        norm: of its last update; 0 before the first.
        rate: updates a second, by the time between its last two; 0 if unknown.
        last: when the last one came; None if that was before the hub's start.
        held: updates in a row that counted less than half.
    """

    norm: float = 0.0
    rate: float = 0.0
    last: float | None = None
    held: int = 0


@dataclass
class Influence:
    """Limits what the updates of one owner do to a hub's model.

    Args:
        bound: how many times the median an update may be long, and an owner's rate may be high.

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
            worker: its name.
            owner: the name in its certificate, or its own.
            members: all that the hub knows, this one among them, perhaps from before a restart.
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
        """Returns a worker's owner: the name in its certificate, or its own name."""
        return self._owners.get(worker, worker)

    def keep(self, worker: str, member: Member) -> None:
        """Writes what a restart needs into a worker's record."""
        habit = self._habits[self.owner_of(worker)]
        member.norm, member.rate = habit.norm, habit.rate

    def share(self, worker: str, norm: float, now: float, here: Iterable[str]) -> float:
        """Returns how much the next update counts, from 0 to 1; remembers its norm and time.

        Args:
            worker: the name of its sender.
            norm: of the update, as the hub decodes it.
            now: seconds.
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
