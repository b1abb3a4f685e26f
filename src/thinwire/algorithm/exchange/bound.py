"""Shares scale down updates that are much longer than those of the other workers.

    share_r = min(1, bound median / |C(u_r)|)        direction = (sum of share_r C(u_r)) / N

The norm is that of what was sent, as receivers decode it, and never one that a worker claims. All
replicas compute the same shares from the same frames, so they stay equal. What is cut off is
dropped: in the residual it would come again for many rounds.

It limits a worker to the influence of an ordinary one. It does not find an update of ordinary
length that is wrong.

With `DropAbove` the share of a long update is 0, and the sum is divided by the number of the rest.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Compressor, Payload
from thinwire.base import host
from thinwire.base.arguments import in_range
from thinwire.base.value import Value
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import CommCoroutine, CommStep

FEWEST = 3
"""Updates that a bound needs: of two, either may be the one that is too long."""
MOST = 1e6
"""The largest bound that is accepted; None turns it off."""
HELD = 0.5
"""An update with a smaller share was much too long. With a bound of 1 many good ones have a share
a little below 1."""
SMALLER = 2.0**-64
"""Factor on values near the largest float32, before they are squared and summed."""


@dataclass(frozen=True, repr=False)
class DropAbove(Value):
    """A bound that leaves a long update out of the mean, instead of scaling it down.

    A worker whose updates are always too long then has no influence at all. That holds for a good
    one, too, whose data or speed differ much from the others'; the log names it.

    Args:
        times: how many times the median norm an update may have. Good updates differ in length as
            well, so at least 1.25.

    Example:
        >>> shares_of([1.0, 2.0, 3.0, 5.0], DropAbove(2.0))
        (1.0, 1.0, 1.0, 0.0)
    """

    times: float

    def __post_init__(self) -> None:
        in_range(self, "times", self.times, 1.25, MOST)


Bound = float | DropAbove


def check_bound(owner: object, bound: Bound | None) -> None:
    """Raises a ConfigError unless this is a bound, or None."""
    if bound is not None and not isinstance(bound, DropAbove):
        in_range(owner, "bound", bound, 1.0, MOST)


def check_workers(owner: object, bound: Bound | None, N: int) -> None:
    """Raises a ConfigError if there are too few workers to tell which update is too long."""
    if bound is not None and 1 < N < FEWEST:
        raise ConfigError(
            f"{owner!r}: two workers are too few to tell whose update is too long; a bound needs "
            "three or more. Leave out bound="
        )


def shares_of(norms: Sequence[float], bound: Bound) -> tuple[float, ...]:
    """Returns each update's share, from 0 to 1, rounded to float32.

    Args:
        norms: each update's norm; a rank that sent nothing has no part in the median. If fewer
            than three have sent something, all count in full.
        bound: how many times the median an update may be long.

    Example:
        >>> shares_of([1.0, 2.0, 4.0, 0.0], 1.0)
        (1.0, 1.0, 0.5, 1.0)
    """
    if sum(norm > 0 for norm in norms) < FEWEST:
        return (1.0,) * len(norms)
    if isinstance(bound, DropAbove):
        most = bound.times * median_of(norms)
        return tuple(float(n <= most) for n in norms)
    most = bound * median_of(norms)
    return tuple(1.0 if n <= most or not n else float(host.float_(most / n)) for n in norms)


def median_of(values: Iterable[float]) -> float:
    """Returns the median of the values above 0; of an even number the lower one of the middle two.

    So even if half of the workers send too much, it is the value of an ordinary one.
    """
    some = sorted(value for value in values if value > 0)
    return some[(len(some) - 1) // 2] if some else 0.0


def norm_of(payload: Payload, C: Compressor) -> float:
    """Returns |C(u)|, the same on all devices."""
    if isinstance(C, ByTensor):
        return math.sqrt(sum(norm_of(part, run.compressor) ** 2 for run, part in C.parts(payload)))
    return l2(C.values(payload))


def l2(values: Tensor) -> float:
    """Returns the l2 norm of (n,) float32, the same on all devices, however large the values."""
    all_of_them, table = host.ints([0, len(values)]), kernels.active(values.device)
    norm = float(table.norms(values, all_of_them, "l2"))
    if norm < host.LARGEST:
        return norm
    # Kernels return at most the largest float32, which would be too small for such values.
    return float(table.norms(values * SMALLER, all_of_them, "l2")) / SMALLER


def noted(shares: Sequence[float]) -> CommCoroutine[None]:
    """Reports the shares of a round to its observers; sends nothing."""
    yield CommStep(shares=tuple(shares))


def kept_share(share: float) -> float:
    """Returns the factor on a worker's residual, given its update's share: share (u - C(u)).

    So (1 - share) u is dropped. The residual of an update that was too long is as wrong, and would
    be sent for many rounds. Good workers whose share is a little below 1 learn more this way, too.

    After an update that was left out the residual stays whole. Without it the worker's next update
    would be shorter than those of the others, who keep theirs, and a wrong one would pass.
    """
    return share or 1.0
