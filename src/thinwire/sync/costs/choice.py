"""Chooses a group's width and its machines together. Read `choose` first.

A *width* is a number of bits per gradient element. The guard allows some widths now, and may allow
narrower ones after some steps; see harm/guard.py. To *rehearse* is to take those steps on one
machine, which compresses its own gradients and needs no link.

The same function serves a group that has timed its steps (controller.py), a leader that has only a
probe of a newcomer's link (admission.py), and `thinwire plan`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

CHEAP_SHARE = 0.02
CHEAP_SECONDS = 0.001
"""More bits are free if they add less than this share of a step, or less than timings resolve."""
CHANCE = 0.5
"""The assumed probability that the guard will allow a narrower width."""


class Width(NamedTuple):
    """One width that all machines together could use.

    Args:
        seconds: the duration of their step at this width, timed or estimated.
        wait: the steps after which the guard may allow the width; 0 if it does now.
    """

    seconds: float
    wait: int = 0


class Machines(Enum):
    """Which machines should train."""

    ALL = auto()
    FEWER = auto()
    ALL_AFTER_REHEARSAL = auto()


class Choice(NamedTuple):
    """The result of `choose`.

    Args:
        machines: which machines should train.
        bits: the width for all machines together: now, or after the rehearsal.
    """

    machines: Machines
    bits: float


def choose(
    widths: Mapping[float, Width],
    fewer_seconds: float = math.inf,
    steps: int = 1,
    pause: float = 0.0,
    later_pause: float = math.inf,
) -> Choice:
    """Returns the machines and the width with which the remaining steps should end soonest.

    Args:
        widths: the widths that are allowed now, and those that may be allowed later.
        fewer_seconds: the duration of a step without the machines in question.
        steps: the number of steps that remain.
        pause: the seconds that it costs to have all machines now, since some need the state.
        later_pause: the same after a rehearsal; infinite if none is possible.

    Example:
        >>> widths = {16: Width(9.0), 4: Width(3.0), 1: Width(0.8, wait=30)}
        >>> choose(widths, 1.0, steps=1000, later_pause=150)
        Choice(machines=<Machines.ALL: 1>, bits=4)
        >>> choose(widths, 1.0, steps=1000, later_pause=40)
        Choice(machines=<Machines.ALL_AFTER_REHEARSAL: 3>, bits=1)
        >>> choose(widths, 1.0, steps=100, later_pause=40)
        Choice(machines=<Machines.FEWER: 2>, bits=4)
    """
    # A stage begins whenever the guard allows further widths, and uses the best width so far.
    starts = sorted({0, *(width.wait for width in widths.values() if width.wait < steps)})
    stage_bits = [_widest_fast(widths, start) for start in starts]
    stage_seconds = [widths[bits].seconds for bits in stage_bits]
    # If the guard allows nothing more, the run keeps the better of its present options.
    otherwise = min(stage_seconds[0], fewer_seconds)
    stage_seconds[1:] = [CHANCE * each + (1 - CHANCE) * otherwise for each in stage_seconds[1:]]
    ends = [*starts[1:], steps]
    stage_totals = [
        (end - start) * seconds
        for start, end, seconds in zip(starts, ends, stage_seconds, strict=True)
    ]
    totals = {
        Choice(Machines.ALL, stage_bits[0]): pause + sum(stage_totals),
        Choice(Machines.FEWER, stage_bits[0]): steps * fewer_seconds,
    }
    for stage in range(1, len(starts)):
        total = starts[stage] * fewer_seconds + CHANCE * later_pause + sum(stage_totals[stage:])
        totals.setdefault(Choice(Machines.ALL_AFTER_REHEARSAL, stage_bits[stage]), total)
    return min(totals, key=totals.__getitem__)


def cheap_seconds(step_seconds: float) -> float:
    """Returns the time that more bits may add to a step."""
    return max(CHEAP_SHARE * step_seconds, CHEAP_SECONDS)


def _widest_fast(widths: Mapping[float, Width], step: int) -> float:
    """Returns the widest width that is allowed after so many steps, and costs next to no time."""
    allowed = {bits: width.seconds for bits, width in widths.items() if width.wait <= step}
    fastest = min(allowed.values())
    return max(bits for bits in allowed if allowed[bits] <= fastest + cheap_seconds(fastest))
