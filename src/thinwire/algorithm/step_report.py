"""How fast a machine takes its steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class StepReport(NamedTuple):
    """What a machine tells the planner.

    Args:
        plan: the number of the plan that has dealt its latest step.
        seconds: of a quick step under that plan; 0 if that is not known yet.
        fraction: of a whole step that it has computed in this time.
        whole: the seconds that its script would need for a step alone; 0 if unknown.
        is_measured: False if `whole` only assumes that time is proportional to samples.
        speed: its `--speed`; 0 without one.
        unread: the epoch and the position from which another plan could hold; empty if none can.
        span: the steps that it has taken with others, and their `Span`; empty if it is unknown.
    """

    plan: int = 0
    seconds: float = 0.0
    fraction: float = 1.0
    whole: float = 0.0
    is_measured: bool = False
    speed: float = 0.0
    unread: Sequence[int] = ()
    span: Sequence[float] = ()
