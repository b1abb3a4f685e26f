"""What the rest of a run will cost with `H="auto"`: the rule of pacing.py, applied to each round.

A run's log and `thinwire plan` both take their figures from here.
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
"""A longer delay costs some tasks of the suite much loss, in runs of up to so many rounds."""
UNKNOWN_STEPS = 1000
"""If a run's length is not known, the forecast covers so many further steps."""


class Forecast(NamedTuple):
    """The rest of a run, with all times in local steps.

    Args:
        steps: that it takes.
        coding: the time in which rounds compute.
        waited: the time in which steps wait for the link.
        rounds: how many it has.
        update_bytes: of one worker's updates in all of them.
        usual: the stage of its later rounds, before the last one.
    """

    steps: int
    coding: float
    waited: float
    rounds: int
    update_bytes: int
    usual: Stage

    @property
    def time(self) -> float:
        """How long it takes."""
        return self.steps + self.coding + self.waited


class Rounds(NamedTuple):
    """A row of rounds that cost the same."""

    first: int
    number: int
    stage: Stage


def planned_rounds(stages: Stages, round: int, budget: Budget, run: Run) -> Iterator[Rounds]:
    """Yields the rounds that a run will have on a link that stays as it is.

    Args:
        stages: what it has chosen so far. That holds for `round` and the one after it.
        round: begins now, after `run.position` steps.
        budget: what rounds cost.
        run: as of now.
    """
    budget = budget._replace(size=cache(budget.size))
    stage = stages.at(round)
    yield Rounds(round, 1, stage)
    end = run.total if run.has_end else run.position + UNKNOWN_STEPS
    first = round + 1
    while run.position < end:
        is_decided = first == round + 1
        stage = stages.at(first) if is_decided else next_stage(stage, first, budget, run)
        # Later rounds are alike, so a sixteenth of those so far is taken at once.
        before_last = int((end - run.position) / stage.H - MAX_LAST_H)
        number = max(1, min(first // 16, before_last))
        yield Rounds(first, number, stage)
        first += number
        run = run._replace(position=run.position + number * stage.H)


def forecast(stages: Stages, round: int, budget: Budget, run: Run) -> Forecast:
    """Returns what a run costs from now on; the arguments are those of `planned_rounds`."""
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
    """Returns a sentence on the bytes an hour, given those of one worker's updates in some time.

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
    """Returns a remark to append to a forecast if its rounds are few and long; else nothing."""
    if delay(rest.usual) <= LONG_DELAY or rest.rounds > MANY_ROUNDS:
        return ""
    return ". So few and long rounds can raise the loss: compare a short run with one machine's"


def why_no_speedup(rest: Forecast, route: Route) -> str:
    """Returns where a run's time goes, and what would make it faster, in words."""
    if rest.time < MIN_SPEEDUP * rest.steps:
        return "The rounds take little time, but the other machines add too little speed"
    ways = ["train fewer parameters, as with LoRA", "accumulate gradients over more batches"]
    if rest.waited > rest.coding:
        cause = "waiting for the link"
        ways.append("use a faster link")
    else:
        cause = "compressing updates"
    share = max(rest.waited, rest.coding) / rest.time
    return f"{100 * share:.0f} % of the time goes to {cause}. To speed it up, {'; or '.join(ways)}"
