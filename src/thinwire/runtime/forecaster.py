"""Tells the user early in a run what it will gain over one machine, or that it will not pay."""

from __future__ import annotations

from typing import NamedTuple

from thinwire.algorithm.forecast import (
    MIN_SPEEDUP,
    Forecast,
    caution,
    forecast,
    traffic_in_words,
    why_it_does_not_pay,
)
from thinwire.algorithm.pacing import Budget, Run
from thinwire.algorithm.routes import Route
from thinwire.base.log import LOG
from thinwire.base.schedules import Stages
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning

MIN_SECONDS = 60.0
"""A shorter run gets no forecast."""
TOLERANCE = 1.1
"""A forecast is logged again if measured rounds change it by this factor."""
FIRST_GAP = 4
"""The rounds until a forecast is checked; each later gap is twice as long. The first rounds also
connect, load kernels and wait for machines that start later, so one alone says little."""


class Situation(NamedTuple):
    """A run at the start of a round.

    Args:
        stages, round, budget, run: as `forecast` takes them.
        step_seconds: of one step of all machines together.
        alone_seconds: that the fastest machine alone needs for the samples of such a step.
    """

    stages: Stages
    round: int
    budget: Budget
    run: Run
    step_seconds: float
    alone_seconds: float


class Forecaster:
    """Logs a run's forecast, and checks it against the rounds that follow.

    Args:
        route: how updates travel.
        rival: what the speed-up is over, in words.
    """

    def __init__(self, route: Route, rival: str) -> None:
        self._route = route
        self._rival = rival
        self._first: Situation | None = None
        self._logged = 0.0
        self._has_warned = False
        self._next_round = 0
        self._gap = FIRST_GAP

    def review(self, now: Situation, seconds_so_far: float) -> None:
        """Logs a forecast if there is none yet, or the last one was wrong."""
        if now.round < self._next_round:
            return
        # A later forecast covers the same steps, so the slow last round weighs the same in it.
        first = self._first or now
        has_end = first.run.has_end
        if not has_end and seconds_so_far < MIN_SECONDS:
            return
        self._next_round = now.round + self._gap
        self._gap *= 2
        rest = forecast(now.stages, first.round, now.budget, first.run)
        # The steps before the first round have waited for nothing.
        taken = first.run.position if first.round == 0 else 0
        rest = rest._replace(steps=rest.steps + taken)
        seconds = rest.time * now.step_seconds
        if not rest.steps or (has_end and seconds < MIN_SECONDS):
            return
        self._first = first
        speedup = rest.steps * now.alone_seconds / seconds
        if speedup < MIN_SPEEDUP and not self._has_warned:
            self._has_warned = True
            self._warn(speedup, rest, seconds)
        elif not self._logged / TOLERANCE < speedup < self._logged * TOLERANCE:
            self._inform(speedup, rest, seconds, has_end)
        else:
            return
        self._logged = speedup

    def _inform(self, speedup: float, rest: Forecast, seconds: float, has_end: bool) -> None:
        LOG.info(
            "%s: %.2f times as fast as %s%s, with a round every %d steps. %s%s",
            "new forecast" if self._logged else "forecast", speedup, self._rival,
            f", {format_seconds(seconds)} of training" if has_end else "", rest.usual.H,
            traffic_in_words(self._route, rest.update_bytes, seconds), caution(rest),
        )  # fmt: skip

    def _warn(self, speedup: float, rest: Forecast, seconds: float) -> None:
        why = why_it_does_not_pay(rest, self._route)
        log_warning(
            "slow-rounds",
            "forecast: this run will not pay, since it is %.2f times as fast as %s. %s. %s",
            speedup, self._rival, why, traffic_in_words(self._route, rest.update_bytes, seconds),
        )  # fmt: skip
