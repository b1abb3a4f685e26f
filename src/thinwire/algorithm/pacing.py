"""What `H="auto"` chooses, given how long a round and a local step take.

Long rounds and late rounds both cost loss, and a step of lateness about three times as much as a
step of H (bench/results/suite.md). So a stage's delay is H + 3 late. `choose` finds the fastest
stage whose delay is allowed. If others are nearly as fast, it takes the one with the least delay.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from thinwire.base.schedules import Stage

LADDER = (4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
"""The values of H. Below 4 the loss hardly improves."""
ALLOWED, GROWTH = 32, 40
"""The longest delay is max(ALLOWED, steps taken / GROWTH)."""
ROUNDS = 100
"""The longest H is max(8, steps taken / ROUNDS). A sparse update leaves most entries in the
residual for some 20 rounds, and these must be a small part of the run."""
COSTLY = 16
"""A longer delay costs some tasks of the suite a few percent, so the log warns of it."""
HURRY_FROM = 6.0
"""If even a settled round takes more steps, the dense first rounds end sooner."""
NEAR = 1.05
"""Stages within this factor of the fastest count as equally fast."""
PATIENCE = (8, 500)
"""A stage that is fast enough stays for a quarter of the rounds so far, within these limits."""
MARGIN = 1.1
"""Rounds vary, so a late one gets this much more time than it usually takes."""


def delay(stage: Stage) -> int:
    """Returns what a stage costs in loss, as the H that costs as much without overlap."""
    return stage.H + 3 * stage.late


def slowdown(stage: Stage, needs: float) -> float:
    """Returns the time of a stage's steps and waits, divided by that of its steps alone.

    Args:
        stage: H and lateness.
        needs: how many local steps a round takes.

    Example:
        >>> slowdown(Stage(0, H=8, late=2), needs=6.0)
        1.5
    """
    return 1 + max(0.0, needs - stage.late) / stage.H


def choose(
    now: Stage, first: int, needs: float, settled: float, position: int, overlaps: bool = True
) -> Stage:
    """Returns the stage from a round on; `now` if that is still good enough.

    Args:
        now: the stage before.
        first: the round.
        needs: how many local steps that round will take.
        settled: how many a round takes once its density has stopped falling.
        position: the local steps that the run has taken.
        overlaps: False if the program would wait for a late round at once.

    Example:
        >>> start = Stage(0, H=8, late=0)
        >>> [choose(start, 100, n, n, 800)[1:3] for n in (0.1, 2.0, 7.0, 50.0)]
        [(4, 0), (8, 3), (8, 8), (8, 8)]
    """
    hurry = int(settled > HURRY_FROM * (0.75 if now.hurry else 1)) if needs > settled else now.hurry
    stages = [s for s in _allowed(first, needs, position, hurry) if overlaps or not s.late]
    fastest = min(slowdown(stage, needs) for stage in stages)
    best = min((s for s in stages if slowdown(s, needs) <= NEAR * fastest), key=delay)
    # Times vary, and each change is a line in the log and an entry in the schedule.
    recent = first - now.first < min(max(PATIENCE[0], first // 4), PATIENCE[1])
    short = recent or delay(now) <= 1.5 * delay(best)
    good = short and slowdown(now, needs) <= NEAR**2 * fastest
    if good and (overlaps or not now.late):
        return now if hurry == now.hurry else now._replace(first=first, hurry=hurry)
    return best._replace(late=max(s.late for s in stages if s.H == best.H) if best.late else 0)


def _allowed(first: int, needs: float, position: int, hurry: int) -> Iterator[Stage]:
    most = max(ALLOWED, position // GROWTH)
    longest = max(8, position // ROUNDS)
    # Coding shares the processor with local steps, so more rounds pay only if they are cheap.
    shortest = min(8, 4 * needs)
    for H in (H for H in LADDER if shortest <= H <= longest):
        for late in range(min(H, math.ceil(MARGIN * needs), (most - H) // 3) + 1):
            yield Stage(first, H, late, hurry)
