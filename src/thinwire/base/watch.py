"""`Watch` and `Deadline`: the health checks of a run, and when a round counts as late."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Literal

from thinwire.base.arguments import in_range, of_kind, one_of, whole
from thinwire.base.value import Value

FEWEST = 5
"""The number of rounds that must have been timed before any counts as late."""
WINDOW = 64
"""The number of recent rounds whose median is the usual duration of a round."""
NORMAL = 1.4826
"""Converts the median absolute deviation to the standard deviation of a normal distribution."""


@dataclass(frozen=True, repr=False)
class Deadline(Value):
    """Defines when a round is late: after the median of recent rounds plus some deviations.

    A late round continues, and the log names the ranks that this one waits for. If a wait of Gloo
    expires, it breaks all connections of the group, so only `hard` ends a wait, with an error.

    Args:
        deviations: k, the number of deviations. A deviation is 1.4826 times the median absolute
            deviation, which one straggler does not move.
        least: the minimum time in seconds before a round is late.
        hard: seconds after which a rank that has sent nothing ends the run with a `RoundTimeout`;
            None leaves it to the process group's own timeout.

    Example:
        >>> Deadline(deviations=6, least=1).limit([2.0, 2.1, 1.9, 2.0, 60.0])
        2.88956
        >>> Deadline().limit([2.0]) is None
        True
    """

    deviations: float = 6.0
    least: float = 5.0
    hard: float | None = None

    def __post_init__(self) -> None:
        in_range(self, "deviations", self.deviations, 0.0, 1e6)
        in_range(self, "least", self.least, 0.0, 1e9)
        if self.hard is not None:
            in_range(self, "hard", self.hard, 1e-3, 1e9)

    def limit(self, past: Sequence[float]) -> float | None:
        """Returns the seconds after which a round is late, None while too few are known.

        Args:
            past: the durations of the recent rounds, in seconds.
        """
        if len(past) < FEWEST:
            return None
        usual = median(past)
        deviation = NORMAL * median(abs(seconds - usual) for seconds in past)
        return max(self.least, round(usual + self.deviations * deviation, 6))


@dataclass(frozen=True, repr=False)
class Watch(Value):
    """Configures a run's health checks, and the handling of a round with a NaN or an infinity.

    "raise": all ranks raise the same `NonFiniteError`, and no update is applied.
    "skip": no worker's update is applied. All return to the anchor without their last local steps,
    and keep their residuals.
    "drop": the round is repeated without the workers that hold such a value. These return to the
    anchor without their last local steps, and keep their residuals. If the round cannot be repeated
    so, it is skipped.
    The inner optimizer's state is reset for each tensor in which it is not finite. After ten failed
    rounds in a row the error is raised all the same.

    Args:
        nonfinite: "raise", "skip" or "drop", as described above.
        compare: rounds from one comparison of the replicas to the next, 0 for never; each rank
            sends 16 bytes per tensor. Replicas are always compared before a snapshot.
        deadline: defines when a round is late.
        frozen: "raise" ends the run with an error if a program writes to frozen weights in a way
            that makes them differ between workers; "ignore" lets each worker keep its own values;
            "warn" does so, too, and names the first such tensor.
    """

    nonfinite: Literal["raise", "skip", "drop"] = "raise"
    compare: int = 100
    deadline: Deadline = field(default_factory=Deadline)
    frozen: Literal["raise", "warn", "ignore"] = "raise"

    def __post_init__(self) -> None:
        one_of(self, "nonfinite", self.nonfinite, ("raise", "skip", "drop"))
        whole(self, "compare", self.compare, 0, 1 << 40)
        one_of(self, "frozen", self.frozen, ("raise", "warn", "ignore"))
        of_kind(self, "deadline", self.deadline, Deadline)
