"""What a whole run of the default costs with `H="auto"`: the pacer's rules, on a plan's times."""

from __future__ import annotations

import math
from dataclasses import dataclass

from thinwire.algorithm import pacing
from thinwire.base.schedules import Stage
from thinwire.simulate.plan import Cost, Job, relative_size

MEASURING = 3
"""Rounds that pass before a run makes its first choice."""


@dataclass(frozen=True)
class AutoPlan:
    """A run of `thinwire run` without an option.

    Args:
        H: local steps of its last rounds.
        late: local steps that each of these overlaps.
        rounds: how many it has.
        seconds: how long it takes.
        utilisation: the part of that time in which machines train.
        busiest_link: bytes on that link, if all workers start from the same model.
    """

    H: int
    late: int
    rounds: int
    seconds: float
    utilisation: float
    busiest_link: int


def auto_plan(job: Job, cost: Cost) -> AutoPlan:
    """Returns what `H="auto"` makes of a job, given the cost of the default's later rounds."""
    C, exchange = cost.option.preset["compressor"], cost.option.preset["exchange"]
    updates = max(cost.sent, cost.received) - job.statistics
    line = min(cost.wire, job.link.seconds(updates))

    def timed(size: float) -> pacing.Cost:
        # Latency does not grow with an update.
        return pacing.Cost(cost.code / job.step, [(cost.wire + (size - 1) * line) / job.step])

    stage, position, rounds, seconds, link = Stage(0, H=8, late=0), 0, 0, 0.0, 0.0
    while position < job.steps:
        if chooses := rounds >= MEASURING:
            stage = stage._replace(hurry=pacing.hurries(stage, timed(1)))
        as_sparse_as = rounds * (rounds + 2) if stage.hurry else rounds
        size = relative_size(C, exchange, job.workers, as_sparse_as)
        if chooses:
            stage = pacing.choose(stage, rounds, timed(size), pacing.ladder(position))
        # Later rounds are alike, so a hundredth of the run so far is taken at once.
        n = min(max(1, rounds // 100), math.ceil((job.steps - position) / stage.H))
        seconds += n * stage.H * job.step * (pacing.slowdown(stage, timed(size)) - 1)
        link += n * (size * updates + job.statistics)
        position, rounds = position + n * stage.H, rounds + n
    training = job.steps * job.step
    seconds += training
    return AutoPlan(stage.H, stage.late, rounds, seconds, training / seconds, round(link))
