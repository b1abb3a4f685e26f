"""Logs a forecast of the speedup early in a run, and warns if there will be none."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import NamedTuple

from thinwire.algorithm.forecast import (
    MIN_SPEEDUP,
    Forecast,
    caution,
    forecast,
    traffic_in_words,
    why_no_speedup,
)
from thinwire.algorithm.pacing import Budget, Run
from thinwire.algorithm.routes import Route
from thinwire.base.log import LOG
from thinwire.base.own_time import OWN_TIME
from thinwire.base.schedules import Stages
from thinwire.base.units import format_poor_speedup, format_seconds
from thinwire.base.warning import log_warning

MIN_SECONDS = 60.0
"""The minimum duration in seconds of a run that gets a forecast."""
TOLERANCE = 1.1
"""A forecast is logged again if measured rounds change it by this factor."""
FIRST_GAP = 4
"""The number of rounds until a forecast is first checked; the gap then doubles each time. A single
round says little, since the first rounds also connect, load kernels and wait for late machines."""
MIN_TIMED_ROUNDS = 3
"""The number of rounds needed to estimate the host's overhead; one may include a checkpoint."""
MAX_DELAY = 30.0
"""The maximum seconds for which a run with split steps delays its forecast for those rounds."""
KEPT_TIMES = 16


class Elapsed(NamedTuple):
    """A run's steps so far, the seconds since its first batch, and how many were pauses."""

    steps: int = 0
    seconds: float = 0.0
    paused: float = 0.0


class Baseline:
    """The time that the script would need on this machine alone, without thinwire.

    Attributes:
        whole_seconds: seconds per step of the user's own command; 0 while that is being measured.
            If None, the baseline is one machine that takes all machines' steps in sequence.
        paused: the seconds spent so far on evaluations and checkpoints, which a second machine does
            not shorten.
        elapsed: the run's progress at the last round, if the forecast is to include that part.
    """

    def __init__(self) -> None:
        self.whole_seconds: float | None = None
        self.paused = 0.0
        self.elapsed = Elapsed()
        self._own_times = deque([0.0], KEPT_TIMES)
        self._own_total = OWN_TIME.seconds

    def step_ends(self) -> None:
        """Records how long thinwire's hooks have taken since the last step."""
        self._own_times.append(OWN_TIME.seconds - self._own_total)
        self._own_total = OWN_TIME.seconds

    def of_script(self, step_seconds: float) -> float:
        """Returns the seconds of a step without thinwire's overhead."""
        return max(step_seconds - median_low(self._own_times), step_seconds / 2)

    def alone_seconds(self, step_seconds: float, share: float) -> float:
        """Returns the seconds that this machine alone needs for one step of all machines.

        `step_seconds` is this machine's step time, and `share` its fraction of a step's samples.
        Returns 0 if the time is not known.
        """
        if self.whole_seconds is not None:
            return self.whole_seconds
        return self.of_script(step_seconds) / share if share else 0.0


class Situation(NamedTuple):
    """A snapshot of a run at the start of a round.

    Args:
        stages, round, budget, run: the arguments of `forecast`.
        step_seconds: the duration of one step of all machines together.
        alone_seconds: the time that the fastest machine alone needs for the samples of such a step.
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
        rival: the name of the baseline in the log, such as "the fastest machine alone".
        baseline: this machine's baseline timings.
    """

    def __init__(self, route: Route, rival: str, baseline: Baseline | None = None) -> None:
        self._route = route
        self._rival = rival
        self._first: Situation | None = None
        self._start = Elapsed()
        self._logged = 0.0
        self._has_warned = False
        self._next_round = 0
        self._gap = FIRST_GAP
        self._baseline = baseline or Baseline()
        # The last round, the step at which it was applied, and the seconds of training until then.
        self._last: tuple[int, int, float] | None = None
        self._host_costs: deque[float] = deque(maxlen=KEPT_TIMES)

    def _time_round(self, now: Situation, seconds_so_far: float) -> None:
        """Records the part of a round's time that steps, compression and the link do not explain.

        It is host overhead: applying the round, serving the store, and waiting for other machines.
        """
        stage = now.stages.at(now.round)
        position = now.run.position + stage.late
        seconds = seconds_so_far - self._baseline.paused
        if self._last is not None and self._last[0] == now.round - 1:
            _, last_position, last_seconds = self._last
            waits = now.budget.cost(now.round, stage.sparsity).waits(stage.late)
            explained = position - last_position + now.budget.coding + waits
            self._host_costs.append(seconds - last_seconds - explained * now.step_seconds)
        self._last = (now.round, position, seconds)

    def _with_host_cost(self, rest: Forecast, step_seconds: float) -> Forecast:
        if len(self._host_costs) < MIN_TIMED_ROUNDS:
            return rest
        # The cost is negative if compression overlaps the steps, on a core of its own.
        cost = rest.rounds * median_low(self._host_costs) / step_seconds
        return rest._replace(coding=max(0.0, rest.coding + cost))

    def revise(self, now: Situation, seconds_so_far: float) -> None:
        """Logs a forecast if there is none yet, or the last one was wrong."""
        self._time_round(now, seconds_so_far)
        is_split = self._baseline.whole_seconds is not None
        is_early = len(self._host_costs) < MIN_TIMED_ROUNDS and seconds_so_far < MAX_DELAY
        if now.round < self._next_round or (is_split and is_early):
            return
        # A later forecast covers the same steps, so the slow last round has the same weight in it.
        first = self._first or now
        has_end = first.run.has_end
        if not has_end and seconds_so_far < MIN_SECONDS:
            return
        self._next_round = now.round + self._gap
        self._gap *= 2
        rest = forecast(now.stages, first.round, now.budget, first.run)
        # The steps before the first round have waited for nothing.
        taken = first.run.position if first.round == 0 else 0
        rest = self._with_host_cost(rest._replace(steps=rest.steps + taken), now.step_seconds)
        pauses = rest.steps * self._baseline.paused / max(1, now.run.position)
        seconds = rest.time * now.step_seconds + pauses
        earlier = seconds_so_far if is_split else 0.0
        if not rest.steps or (has_end and earlier + seconds < MIN_SECONDS):
            return
        if self._first is None and has_end and not taken:
            self._start = self._baseline.elapsed
        self._first = first
        alone = rest.steps * now.alone_seconds + pauses
        pays = alone / seconds >= MIN_SPEEDUP
        # The slow first rounds lower the speedup, but they are over, and no reason to give up.
        start = self._start if pays else Elapsed()
        alone += start.steps * now.alone_seconds + start.paused
        speedup = alone / (start.seconds + seconds)
        if not pays and not self._has_warned:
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
        why = why_no_speedup(rest, self._route)
        noun = "machines" if "machine" in self._rival else "workers"
        log_warning(
            "slow-rounds", "forecast: %s. %s. %s", format_poor_speedup(speedup, noun), why,
            traffic_in_words(self._route, rest.update_bytes, seconds),
        )  # fmt: skip
