"""Prevents deadlocks between rounds and a script's collectives when ranks decide differently.

Under DDP all ranks have the same gradient and the same moving average, so they skip the same steps
and stop at the same step. With local steps, one rank may skip a step or stop early on its own. It
would then block in a collective, or at the script's end, while the others wait for it in a round.

So a rank that waits for a round posts that to the store, with the number of collectives that it has
begun. A rank that is blocked in a later collective, and has not begun that round, knows that
neither can continue. It then takes part in the round without taking further steps.

NCCL connects lazily inside the first collective of each kind, and that call blocks until all ranks
have made it. A rank could not poll the store meanwhile, so the ranks first pass a store barrier.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.private_apis.torch import is_known, store_of, timeout_of
from thinwire.transport.ranks.board import NEVER
from thinwire.transport.ranks.waits import waiting, waits_of_this_process

FIRST_POLL_DELAY = 0.5
"""Seconds that a blocked rank waits before it first reads the store."""
POLL_INTERVAL = 0.02
"""The shortest time between two reads of the store, in seconds."""
FIRST_STEP = -1
"""Posted in place of a round number by a rank that waits for the others' first step."""


class DeadlockGuard:
    """Posts and reads, for the ranks of one DDP wrapper, which round a rank is waiting for.

    Args:
        group: the wrapper's process group.
        name: identifies the wrapper in the store's keys.
        take_part: takes an optimizer's index and a round number, and takes part in that round
            unless this rank has already begun it. It returns whether it took part.

    Attributes:
        max_round_interval: the longest time so far between two of this rank's rounds, in seconds.
        collectives: the number of collectives that the script has begun on this rank.
        catch_ups: callbacks that do what `take_part_if_awaited` does, but for a closing round, or
            among the ranks of this site (the ranks that form one worker).
    """

    def __init__(self, group: Any, name: str, take_part: Callable[[int, int], bool]) -> None:
        self.group = group
        self._key = f"thinwire/awaited/{name}"
        self._take_part = take_part
        self.collectives = 0
        self._is_taking_part = False
        self.max_round_interval = 0.0
        self.catch_ups: list[Callable[[], bool]] = []
        self._last_round_start: float | None = None

    def round_begins(self) -> None:
        """Updates `max_round_interval`."""
        now = time.monotonic()
        if self._last_round_start is not None:
            self.max_round_interval = max(self.max_round_interval, now - self._last_round_start)
        self._last_round_start = now

    def post(self, optimizer: int, round: int) -> None:
        """Posts that this rank is waiting for a round, without waiting for a reply."""
        if not self._is_taking_part and is_known(self.group):
            # If the rank that hosts the store has exited, the round itself fails and reports it.
            with suppress(RuntimeError):
                posted = json.dumps([optimizer, round, self.collectives])
                store_of(self.group).set(self._key, posted)

    def is_awaited(self, optimizer: int, round: int) -> bool:
        """Returns whether another rank has begun to wait for this round of an optimizer."""
        posted = store_of(self.group).compare_set(self._key, NEVER, NEVER).decode()
        return bool(posted != NEVER and json.loads(posted)[:2] == [optimizer, round])

    def collective_begins(self) -> None:
        """Counts a collective of the script. The script's end counts as one, too."""
        self.collectives += 1

    def take_part_if_awaited(self) -> bool:
        """Takes part in a round in which others wait for this rank; returns whether it did."""
        may_catch_up = not waits_of_this_process().unequal
        if may_catch_up and any(catch_up() for catch_up in self.catch_ups):
            return True
        try:
            posted = store_of(self.group).compare_set(self._key, NEVER, NEVER).decode()
        except RuntimeError:
            return False
        # Ranks that have resumed at different steps would never realign, so they get an error.
        if posted == NEVER or waits_of_this_process().unequal:
            return False
        optimizer, round, collectives = json.loads(posted)
        self._is_taking_part = True
        try:
            return collectives < self.collectives and self._take_part(optimizer, round)
        finally:
            self._is_taking_part = False


class Peers(NamedTuple):
    """The ranks that run a script together, and can reach each other through its store.

    Args:
        group: their process group.
        name: identifies one wrapper, or one optimizer, in the store's keys.
        guard: their deadlock guard, or None if they wrap no model over that group.
    """

    group: Any
    name: str
    guard: DeadlockGuard | None = None


class StoreBarrier:
    """A non-blocking barrier in the store, which `wait_for` polls like a `Work`."""

    def __init__(self, group: Any, key: str) -> None:
        self._group = group
        self._key = key
        self._start = time.monotonic()
        self._timeout = timeout_of(group)
        self._all_arrived = self._add(1)

    def is_completed(self) -> bool:
        """Returns whether all ranks have arrived, or the group's timeout has passed.

        After a timeout, the collective is left to fail with its own error.
        """
        timed_out = False
        if self._timeout:
            timed_out = time.monotonic() - self._start > self._timeout.total_seconds()
        if not self._all_arrived:
            self._all_arrived = self._add(0)
        return self._all_arrived or timed_out

    def _add(self, ranks: int) -> bool:
        """Adds to the count of arrived ranks, and returns whether the barrier is open."""
        try:
            return bool(store_of(self._group).add(self._key, ranks) >= self._group.size())
        except RuntimeError:
            return True  # The rank that hosts the store has exited; the collective will report it.


class FirstCollectives:
    """Detects the collectives in which a process group may still have to connect.

    Args:
        name: identifies the group in the store's keys.
    """

    def __init__(self, name: str) -> None:
        self._key = f"thinwire/connects/{name}"
        self._seen: set[str] = set()

    def arrive(self, group: Any, method: str, arguments: Sequence[Any]) -> StoreBarrier | None:
        """Enters a barrier if this is the first call of `method` on this type of device."""
        values = (
            t
            for argument in arguments
            for t in (argument if isinstance(argument, list) else [argument])
        )
        device = next((t.device.type for t in values if isinstance(t, Tensor)), "")
        kind = f"{method}/{device}"
        if kind in self._seen:
            return None
        self._seen.add(kind)
        return StoreBarrier(group, f"{self._key}/{kind}")


def wait_for(work: Any, function: str, guards: list[DeadlockGuard]) -> None:
    """Waits until a collective completes, and meanwhile takes part in the rounds that it blocks."""
    start = time.monotonic()
    while not work.is_completed():
        waited = time.monotonic() - start
        if waited >= FIRST_POLL_DELAY:
            break
        time.sleep(waited / 20)
    while not work.is_completed():
        start = time.monotonic()
        next_poll = start
        with waiting(f"in torch.distributed.{function}"):
            while not work.is_completed():
                now = time.monotonic()
                if now >= next_poll:
                    if any(guard.take_part_if_awaited() for guard in guards):
                        break
                    # Back off, since each read of the store crosses the slow link.
                    next_poll = now + (now - start) / 8
                time.sleep(POLL_INTERVAL)
