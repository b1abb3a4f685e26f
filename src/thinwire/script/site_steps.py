"""Keeps a machine from hanging if one of its ranks skips a step alone.

At some steps the ranks of a site wait for each other, to begin or to apply a round. A rank that
has skipped a step would instead wait for them in DDP's next pass, where it can notice nothing.

So each rank posts these meetings in the store. A rank that has had enough backward passes for the
next meeting, but not enough steps, asks before it continues. Either the others have stepped, and it
counts its missing steps; or they ask, too, as when a script accumulates more gradients than before.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from thinwire.base.warning import log_warning
from thinwire.internals.torch import is_known, store_of
from thinwire.runtime.runner import RoundRunner
from thinwire.script.in_step import GLANCE, InStep
from thinwire.trainers.skips import SkippedSteps

PATIENCE = 30.0
"""Seconds that a rank waits for an answer; the others need only end their step."""


class Posted(NamedTuple):
    """A rank's meetings, its backward passes since, its collectives, and where it last asked."""

    meetings: int
    passes: int
    collectives: int
    asked: list[int]


class SiteSteps:
    """What the ranks of a site post and read for one optimizer; all of them make one.

    Args:
        runner: this rank's.
        skips: counts its backward passes.
        in_step: counts its collectives.
        name: tells this optimizer from all others in the store.
        take_steps: counts so many local steps without taking them.
    """

    def __init__(
        self,
        runner: RoundRunner,
        skips: SkippedSteps,
        in_step: InStep,
        name: str,
        take_steps: Callable[[int], None],
    ) -> None:
        self._runner, self._skips, self._in_step = runner, skips, in_step
        self._take_steps, site = take_steps, runner.worker.site
        self._others = [f"thinwire/steps/{name}/{rank}" for rank in site.ranks]
        self._own = self._others.pop(site.rank)
        self._meetings, self._passes_a_step, self._asks = 0, 1, True
        self._asked: list[int] = []
        skips.passes = 1  # It is made in the first step, after that step's backward pass.
        runner.on_meeting.append(self._meets)
        self._post()

    def _meets(self) -> None:
        steps = self._own_steps(self._runner.since_meeting)
        self._passes_a_step = max(1, self._skips.passes // max(1, steps))
        self._meetings, self._skips.passes = self._meetings + 1, 0
        self._post()

    def _own_steps(self, counted: int) -> int:
        """Returns the steps that a machine takes for so many of the fastest."""
        return round(counted * self._runner.pacer.speed) or min(1, counted)

    def ask(self) -> None:
        """Catches up if the site's other ranks have come to a meeting since the last pass."""
        runner, passes = self._runner, self._skips.passes
        steps = self._own_steps(runner.since_meeting + runner.until_meeting)
        if not self._asks or passes < steps * self._passes_a_step:
            return
        self._asked = [self._meetings, passes]
        self._post()
        began = time.monotonic()
        while (waited := time.monotonic() - began) < PATIENCE:
            others = self._read()
            if all(each.asked == self._asked for each in others):
                return  # They have asked here, too, although they may have stepped since.
            if any(each.meetings > self._meetings for each in others):
                self._take_steps(runner.until_meeting)
                return
            if all(each[:2] >= (self._meetings, passes) for each in others):
                return
            time.sleep(min(GLANCE, waited / 8))
        self._asks = False
        log_warning(
            "ranks-drift",
            "the ranks of this machine do not run the same backward passes, so a step that one of "
            "them skips cannot be found. Let all of them take every step",
        )

    def take_part_if_awaited(self) -> bool:
        """Catches up if another rank must meet this one before it can come to this collective."""
        own = self._in_step.collectives
        if any(each.meetings > self._meetings and each.collectives < own for each in self._read()):
            self._take_steps(self._runner.until_meeting)
            return True
        return False

    def _post(self) -> None:
        posted = Posted(self._meetings, self._skips.passes, self._in_step.collectives, self._asked)
        # If the rank with the store has ended, the round itself fails and says so.
        with suppress(RuntimeError):
            if is_known(group := self._in_step.group):
                store_of(group).set(self._own, json.dumps(posted))

    def _read(self) -> list[Posted]:
        with suppress(RuntimeError):
            if is_known(group := self._in_step.group):
                each = store_of(group).multi_get(self._others)
                return [Posted(*json.loads(posted)) for posted in each]
        return []
