"""Forecasts the rest of a run with `H="auto"`, by applying the rule of pacing.py to each round.

A run's log and `thinwire plan` both take their figures from here. Stages and their delay are
defined in pacing.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from thinwire.algorithm.pacing import MAX_LAST_H, Budget, Run, delay, next_stage
from thinwire.algorithm.routes import Route
from thinwire.base.schedules import Stage, Stages
from thinwire.base.traffic import HEADERS
from thinwire.base.units import format_size

MIN_SPEEDUP = 1.1
"""A smaller speedup counts as none, since a forecast is not that exact."""
LONG_DELAY = 16
MANY_ROUNDS = 100
"""In runs of up to MANY_ROUNDS rounds, a delay above LONG_DELAY raises the loss of some benchmark
tasks considerably."""
UNKNOWN_STEPS = 1000
"""The number of further steps that the forecast covers if the run's length is unknown."""


class Forecast(NamedTuple):
    """The cost of the rest of a run, with all times in units of one local step.

    Args:
        steps: the number of remaining local steps.
        coding: the time that rounds spend on compression and other computation.
        waited: the time that steps spend waiting for the link.
        rounds: the number of remaining rounds.
        update_bytes: the total size of one worker's updates in these rounds.
        usual: the stage of the run's later rounds, before the last round.
    """

    steps: int
    coding: float
    waited: float
    rounds: int
    update_bytes: int
    usual: Stage

    @property
    def time(self) -> float:
        """The total duration, in units of one local step."""
        return self.steps + self.coding + self.waited


class Rounds(NamedTuple):
    """A sequence of `number` rounds with the same stage and cost, starting at round `first`."""

    first: int
    number: int
    stage: Stage


def planned_rounds(stages: Stages, round: int, budget: Budget, run: Run) -> Iterator[Rounds]:
    """Yields the remaining rounds of a run, assuming that the link does not change.

    Args:
        stages: the stages chosen so far, which are final for `round` and the next round.
        round: the round that begins now, after `run.position` steps.
        budget: the cost model of a round.
        run: the run's current position and settings.
    """
    budget = budget._replace(size=cache(budget.size))
    stage = stages.at(round)
    yield Rounds(round, 1, stage)
    end = run.total if run.has_end else run.position + UNKNOWN_STEPS
    first = round + 1
    while run.position < end:
        is_decided = first == round + 1
        stage = stages.at(first) if is_decided else next_stage(stage, first, budget, run)
        # Later rounds differ little, so they are batched: a sixteenth of the rounds so far at once.
        before_last = int((end - run.position) / stage.H - MAX_LAST_H)
        number = max(1, min(first // 16, before_last))
        yield Rounds(first, number, stage)
        first += number
        run = run._replace(position=run.position + number * stage.H)


def forecast(stages: Stages, round: int, budget: Budget, run: Run) -> Forecast:
    """Returns the cost of the rest of a run; takes the same arguments as `planned_rounds`."""
    rows = list(planned_rounds(stages, round, budget, run))
    waited = 0.0
    update_bytes = 0
    for row, following in zip(rows, [*rows[1:], None], strict=True):
        late = row.stage.late
        if following is not None:
            late = min(late, following.stage.H)
        elif run.has_end:
            late = 0  # No steps follow the last round.
        waited += row.number * budget.cost(row.first, row.stage.sparsity).waits(late)
        update_bytes += row.number * budget.size(row.first, row.stage.sparsity)
    rounds = sum(row.number for row in rows)
    planned = sum(row.number * row.stage.H for row in rows[1:])
    steps = run.total - run.position if run.has_end else planned
    usual = rows[max(0, len(rows) - 2)].stage
    return Forecast(steps, rounds * budget.coding, waited, rounds, update_bytes, usual)


def traffic_in_words(route: Route, update_bytes: float, seconds: float) -> str:
    """Describes the hourly traffic, if one worker's updates total `update_bytes` in `seconds`.

    Example:
        >>> traffic_in_words(Route("listener", 2), 1e9, 3600)
        'Each link carries 1.05 GB an hour each way'
        >>> traffic_in_words(Route("bucket", 3), 1e9, 3600)
        'Each machine sends 1.05 GB an hour, and receives 2.09 GB'
    """
    hourly = (1 + HEADERS) * update_bytes * 3600 / seconds
    sent = format_size(route.sent * hourly)
    if route.sent == route.busiest:
        return f"Each link carries {sent} an hour each way"
    return f"Each machine sends {sent} an hour, and receives {format_size(route.received * hourly)}"


def caution(rest: Forecast) -> str:
    """Returns a warning for a forecast with few, long rounds; otherwise an empty string."""
    if delay(rest.usual) <= LONG_DELAY or rest.rounds > MANY_ROUNDS:
        return ""
    return ". Few, long rounds can raise the loss: compare a short run with training on one machine"


def why_no_speedup(rest: Forecast, route: Route) -> str:
    """Returns where a run's time goes, and what would make it faster, in words."""
    if rest.time < MIN_SPEEDUP * rest.steps:
        return "The rounds take little time, but the other machines add too little speed"
    remedies = ["train fewer parameters, as with LoRA", "accumulate gradients over more batches"]
    if rest.waited > rest.coding:
        cause = "waiting for the link"
        remedies.append("use a faster link")
    else:
        cause = "compressing updates"
    share = max(rest.waited, rest.coding) / rest.time
    advice = "; or ".join(remedies)
    return f"{100 * share:.0f} % of the time goes to {cause}. To speed it up, {advice}"
