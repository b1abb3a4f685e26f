"""Prevents a deadlock inside a machine when only one of its ranks skips a step.

The ranks of a site (the ranks that form one worker) wait for each other at some steps, to begin or
to apply a round. Such a step is a sync point, which `RoundRunner` calls a meeting. A rank that has
skipped a step would instead block in DDP's next pass, where it cannot poll the store.

So each rank posts its sync points to the store. A rank that has run enough backward passes for the
next sync point, but not enough steps, queries the others before it continues. Either they have
stepped, and it counts its missing steps; or they query at the same place, as happens when a script
accumulates gradients over more passes than before.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from thinwire.base.private_apis.torch import is_known, store_of
from thinwire.base.warning import log_warning
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.script.in_step import POLL_INTERVAL, DeadlockGuard
from thinwire.trainers.skips import SkippedSteps

QUERY_TIMEOUT = 30.0
"""Seconds that a rank waits for an answer. The others only need to finish their step."""


class RankProgress(NamedTuple):
    """The progress that a rank posts to the store, as a JSON list.

    Args:
        sync_points: the number of sync points that the rank has reached.
        passes: the number of backward passes since the last sync point.
        collectives: the number of collectives that the rank has begun.
        last_query: the values of `sync_points` and `passes` when the rank last queried the others.
    """

    sync_points: int
    passes: int
    collectives: int
    last_query: list[int]


class SiteSteps:
    """Posts and reads the progress of a site's ranks for one optimizer. Every rank creates one.

    Args:
        runner: this rank's round runner.
        skips: counts this rank's backward passes.
        guard: counts this rank's collectives.
        name: identifies this optimizer in the store's keys.
        count_idle_steps: counts a number of local steps without taking them.
    """

    def __init__(
        self,
        runner: RoundRunner,
        skips: SkippedSteps,
        guard: DeadlockGuard,
        name: str,
        count_idle_steps: Callable[[int], None],
    ) -> None:
        self._runner = runner
        self._skips = skips
        self._guard = guard
        self._count_idle_steps = count_idle_steps
        site = runner.worker.site
        self._peer_keys = [f"thinwire/steps/{name}/{rank}" for rank in site.ranks]
        self._own_key = self._peer_keys.pop(site.rank)
        self._sync_points = 0
        self._passes_per_step = 1
        self._queries_enabled = True
        self._last_query: list[int] = []
        skips.passes = 1  # This object is created in the first step, after its backward pass.
        runner.on_meeting.append(self._on_sync_point)
        self._post()

    def _on_sync_point(self) -> None:
        steps = self._own_steps(self._runner.since_meeting)
        self._passes_per_step = max(1, self._skips.passes // max(1, steps))
        self._sync_points += 1
        self._skips.passes = 0
        self._post()

    def _own_steps(self, fastest_steps: int) -> int:
        """Returns how many steps this machine takes while the fastest takes `fastest_steps`."""
        steps = round(fastest_steps * self._runner.pacer.speed)
        if steps == 0:
            return min(1, fastest_steps)
        return steps

    def catch_up_if_behind(self) -> None:
        """Catches up if the site's other ranks have reached a sync point since the last pass."""
        runner = self._runner
        passes = self._skips.passes
        steps = self._own_steps(runner.since_meeting + runner.until_meeting)
        if not self._queries_enabled or passes < steps * self._passes_per_step:
            return
        self._last_query = [self._sync_points, passes]
        self._post()
        start = time.monotonic()
        while (waited := time.monotonic() - start) < QUERY_TIMEOUT:
            peers = self._read()
            if all(peer.last_query == self._last_query for peer in peers):
                return  # The others have queried here, too, though they may have stepped since.
            if any(peer.sync_points > self._sync_points for peer in peers):
                self._count_idle_steps(runner.until_meeting)
                return
            position = (self._sync_points, passes)
            if all((peer.sync_points, peer.passes) >= position for peer in peers):
                return
            time.sleep(min(POLL_INTERVAL, waited / 8))
        self._queries_enabled = False
        log_warning(
            "ranks-drift",
            "the ranks of this machine do not run the same backward passes, so a step that one of "
            "them skips cannot be found. Let all of them take every step",
        )

    def take_part_if_awaited(self) -> bool:
        """Catches up if another rank is blocked at a sync point before this rank's collective."""
        collectives = self._guard.collectives
        is_awaited = any(
            peer.sync_points > self._sync_points and peer.collectives < collectives
            for peer in self._read()
        )
        if is_awaited:
            self._count_idle_steps(self._runner.until_meeting)
        return is_awaited

    def _post(self) -> None:
        progress = RankProgress(
            self._sync_points, self._skips.passes, self._guard.collectives, self._last_query
        )
        group = self._guard.group
        # If the rank that hosts the store has exited, the round itself fails and reports it.
        with suppress(RuntimeError):
            if is_known(group):
                store_of(group).set(self._own_key, json.dumps(progress))

    def _read(self) -> list[RankProgress]:
        group = self._guard.group
        with suppress(RuntimeError):
            if is_known(group):
                values = store_of(group).multi_get(self._peer_keys)
                return [RankProgress(*json.loads(value)) for value in values]
        return []
