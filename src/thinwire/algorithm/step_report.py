"""How fast a machine takes its steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class StepReport(NamedTuple):
    """A machine's step times, from which the planner divides the work among the machines.

    Args:
        plan: the number of the plan that assigned the machine's latest step.
        seconds: the duration of an undisturbed step under that plan; 0 if not known yet.
        fraction: the fraction of a whole step that the machine has computed in that time.
        whole: the seconds that the machine would need for a whole step alone; 0 if unknown.
        is_measured: False if `whole` only assumes that time is proportional to samples.
        speed: the machine's `--speed`; 0 without one.
        unread: the epoch and the position from which another plan could apply; empty if none can.
        span: the number of steps taken together with other machines, followed by their `Span`;
            empty if unknown.
    """

    plan: int = 0
    seconds: float = 0.0
    fraction: float = 1.0
    whole: float = 0.0
    is_measured: bool = False
    speed: float = 0.0
    unread: Sequence[int] = ()
    span: Sequence[float] = ()
