"""Keeps a script from hanging if its ranks decide differently.

Under DDP all ranks have the same gradient and the same moving average, so they skip the same steps
and stop at the same one. Here one rank may skip a step, or stop early, alone. It would then wait in
a collective, or at the script's end, while the others wait for it in a round.

So a rank that waits for a round posts that in the store, with the number of collectives that it has
begun. A rank that waits in a later collective, and has not begun that round, knows that neither can
continue. It takes part in the round without further steps.

NCCL connects inside the first collective of each kind, and that call returns only when all ranks
have made it. A rank could notice nothing meanwhile, so the ranks first meet in the store.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.internals.torch import is_known, store_of, timeout_of
from thinwire.transport.board import NEVER
from thinwire.transport.waits import waiting, waits_of_this_process

SOON, GLANCE = 0.5, 0.02
"""Seconds until a rank that waits first reads the store, and at least between two reads."""
FIRST_STEP = -1
"""Posted in place of a round by a rank that waits for the others to take their first step."""


class InStep:
    """What the ranks of one wrapper post and read.

    Args:
        group: the wrapper's process group.
        name: tells the wrapper from all others in the store.
        take_part: given the number of an optimizer and of a round, takes part in that round unless
            this rank has begun it; returns whether it did.

    Attributes:
        period: the longest time so far from one of this rank's rounds to the next, in seconds.
        collectives: those that the script has begun on this rank.
        in_site: like `take_part_if_awaited`, for the ranks of this site; one for each optimizer.
    """

    def __init__(self, group: Any, name: str, take_part: Callable[[int, int], bool]) -> None:
        self.group, self._key, self._take_part = group, f"thinwire/awaited/{name}", take_part
        self.collectives, self._takes_part = 0, False
        self.period = 0.0
        self.in_site: list[Callable[[], bool]] = []
        self._began: float | None = None

    def round_begins(self) -> None:
        """Measures `period`."""
        before, self._began = self._began, time.monotonic()
        self.period = max(self.period, self._began - (before or self._began))

    def post(self, optimizer: int, round: int) -> None:
        """Posts that this rank waits for a round; it waits for no answer."""
        if not self._takes_part and is_known(self.group):
            # If the rank with the store has ended, the round itself fails and says so.
            with suppress(RuntimeError):
                posted = json.dumps([optimizer, round, self.collectives])
                store_of(self.group).set(self._key, posted)

    def collective_begins(self) -> None:
        """Counts a collective of the script, or its end."""
        self.collectives += 1

    def take_part_if_awaited(self) -> bool:
        """Takes part in a round in which others wait for this rank; False if there is none."""
        if not waits_of_this_process().unequal and any(catch_up() for catch_up in self.in_site):
            return True
        try:
            posted = store_of(self.group).compare_set(self._key, NEVER, NEVER).decode()
        except RuntimeError:
            return False
        # Loops that have resumed at different steps would stay apart, and get an error instead.
        if posted == NEVER or waits_of_this_process().unequal:
            return False
        optimizer, round, collectives = json.loads(posted)
        self._takes_part = True
        try:
            return collectives < self.collectives and self._take_part(optimizer, round)
        finally:
            self._takes_part = False


class Peers(NamedTuple):
    """The ranks that run a script together, and can reach each other through its store.

    Args:
        group: their process group.
        name: tells one wrapper, or one optimizer, from all others in the store.
        in_step: what they post; None if they wrap no model over that group.
    """

    group: Any
    name: str
    in_step: InStep | None = None


class Arrival:
    """Posts that this rank has come to a collective; `wait_for` takes it as it does a `Work`."""

    def __init__(self, group: Any, key: str) -> None:
        self._group, self._key, self._began = group, key, time.monotonic()
        self._timeout = timeout_of(group)
        self._all_came = self._add(1)

    def is_completed(self) -> bool:
        """Returns whether all ranks have come, or else the collective is left to fail by itself."""
        late = self._timeout and time.monotonic() - self._began > self._timeout.total_seconds()
        self._all_came = self._all_came or self._add(0)
        return bool(self._all_came or late)

    def _add(self, ranks: int) -> bool:
        try:
            return bool(store_of(self._group).add(self._key, ranks) >= self._group.size())
        except RuntimeError:
            return True  # The rank with the store has ended, and the collective will say so.


class FirstCollectives:
    """Finds the collectives in which a process group may still have to connect.

    Args:
        name: tells the group from all others in the store.
    """

    def __init__(self, name: str) -> None:
        self._key, self._seen = f"thinwire/connects/{name}", set[str]()

    def arrive(self, group: Any, method: str, arguments: Sequence[Any]) -> Arrival | None:
        """Posts this rank's arrival, if it is the first call of this method on such a device."""
        held = (t for each in arguments for t in (each if isinstance(each, list) else [each]))
        device = next((t.device.type for t in held if isinstance(t, Tensor)), "")
        if (kind := f"{method}/{device}") in self._seen:
            return None
        self._seen.add(kind)
        return Arrival(group, f"{self._key}/{kind}")


def wait_for(work: Any, function: str, wrappers: list[InStep]) -> None:
    """Waits until a collective has ended, and takes part in the rounds that it would hold up."""
    began = time.monotonic()
    while not work.is_completed() and (waited := time.monotonic() - began) < SOON:
        time.sleep(waited / 20)
    while not work.is_completed():
        began = read = time.monotonic()
        with waiting(f"in torch.distributed.{function}"):
            while not work.is_completed():
                if (now := time.monotonic()) >= read:
                    if any(each.take_part_if_awaited() for each in wrappers):
                        break
                    # Ever less often, since each read crosses the line.
                    read = now + (now - began) / 8
                time.sleep(GLANCE)
