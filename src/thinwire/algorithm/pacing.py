"""What `H="auto"` and `late="auto"` choose, given how long rounds and local steps take.

A round's time is coding, on the worker's own processor, and waiting for the wire. Longer rounds
spread both over more steps. Late rounds hide only the wire, since coding competes with the steps.

Both cost loss, and a step of lateness about as much as a step of H (bench/results/suite.md). So a
stage's delay is H + late. `choose` finds the fastest stage that is allowed. If others are nearly as
fast, it takes the one with the least delay.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from thinwire.base.schedules import Stage

LADDER = (4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
"""The values of H. Below 4 the loss hardly improves."""
ROUNDS = 100
"""The longest H is max(8, steps taken / ROUNDS). A sparse update leaves most entries in the
residual for some 20 rounds, and these must be a small part of the run."""
COSTLY = 16
"""A longer delay costs some tasks of the suite a few percent, so the log warns of it."""
HURRY_FROM = 6.0
"""If even a settled round takes more steps on a slow line, the dense first rounds end sooner."""
NEAR = 1.05
"""Stages within this factor of the fastest count as equally fast."""
NEAR_IF_UNEQUAL = 1.015
"""The same for machines of unequal speed, where the slower ones may add only a few percent."""
PATIENCE = (8, 500)
"""A stage that is fast enough stays for a quarter of the rounds so far, within these limits."""
MARGIN = 1.1
"""A late round gets this much more time than a slow one has taken."""


class Cost(NamedTuple):
    """How long a round takes, in local steps.

    Args:
        coding: what its own processor does: evening, compressing, decoding and applying.
        wire: the waits for the line, one for each of the last rounds.
        rounds: how many rounds there are in H steps: one for each fragment.
    """

    coding: float
    wire: Sequence[float]
    rounds: int = 1

    @property
    def slow(self) -> float:
        """The wait of a slow round: one in eight takes longer."""
        return sorted(self.wire)[-1 - len(self.wire) // 8]

    @property
    def line_is_fast(self) -> bool:
        """Whether the waits are short enough to be explained by workers that code more slowly."""
        return self.slow <= self.coding / 2

    def waits(self, late: int) -> float:
        """Returns for how many steps a worker waits for the line in an average round."""
        # Half of the coding comes before the wire.
        hidden = max(0.0, late - self.coding / 2)
        return fmean(max(0.0, wire - hidden) for wire in self.wire)


def delay(stage: Stage) -> int:
    """Returns what a stage costs in loss, as the H that costs as much without overlap."""
    return stage.H + stage.late


def slowdown(stage: Stage, cost: Cost) -> float:
    """Returns the time of a stage's steps and rounds, divided by that of its steps alone.

    Example:
        >>> slowdown(Stage(0, H=8, late=2), Cost(coding=0.0, wire=[1.0, 10.0]))
        1.5
    """
    return 1 + cost.rounds * (cost.coding + cost.waits(stage.late)) / stage.H


def ladder(position: int) -> list[int]:
    """Returns the values of H that a run may choose after so many local steps."""
    return [H for H in LADDER if max(8, position // ROUNDS) >= H]


def choose(
    now: Stage, first: int, cost: Cost, Hs: Sequence[int], overlaps: bool = True, near: float = NEAR
) -> Stage:
    """Returns the stage from a round on; `now` if that is still good enough.

    Args:
        now: the stage before.
        first: the round.
        cost: how long that round will take.
        Hs: the values of H to choose from.
        overlaps: False if the program would wait for a late round at once.
        near: stages within this factor of the fastest count as equally fast.

    Example:
        >>> start = Stage(0, H=8, late=0)
        >>> [choose(start, 100, Cost(0.0, [n]), (4, 6, 8))[1:3] for n in (0.1, 2.0, 7.0, 50.0)]
        [(4, 0), (4, 3), (8, 8), (8, 8)]
        >>> choose(start, 100, Cost(coding=7.0, wire=[1.0]), (4, 6, 8)) is start
        True
    """
    needs = math.ceil(MARGIN * (cost.coding + cost.slow)) * (overlaps and not cost.line_is_fast)
    stages = [Stage(first, H, late, now.hurry) for H in Hs for late in (0, min(H, needs))]
    fastest = min(slowdown(stage, cost) for stage in stages)
    fast = (stage for stage in stages if slowdown(stage, cost) <= near * fastest)
    # A late round also takes memory, so one on time wins a tie.
    best = min(fast, key=lambda stage: (delay(stage), stage.late))
    # Times vary, and each change is a line in the log and an entry in the schedule.
    recent = first - now.first < min(max(PATIENCE[0], first // 4), PATIENCE[1])
    short = recent or (delay(now) <= 1.5 * delay(best) and bool(now.late) <= bool(best.late))
    good = short and slowdown(now, cost) <= near**2 * fastest
    return now if good and (overlaps or not now.late) else best


def hurries(now: Stage, settled: Cost) -> int:
    """Returns 1 if the dense first rounds should end sooner, given the cost of a sparse one."""
    limit = HURRY_FROM * (0.75 if now.hurry else 1)
    return int(not settled.line_is_fast and settled.coding + settled.slow > limit)
