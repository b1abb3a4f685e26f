"""Norm bounds, which scale down updates with a much larger norm than the other workers' updates.

    share_r = min(1, bound median / |C(u_r)|)        direction = (sum of share_r C(u_r)) / N

The norm is computed from the update that receivers decode, and is never reported by the sender. All
replicas compute the same shares from the same frames, so they stay equal. The clipped part of an
update is dropped, because the residual would otherwise send it again for many rounds.

A bound limits each worker to the influence of an ordinary worker. It does not detect a wrong update
that has an ordinary norm.

With `DropAbove`, an oversized update has a share of 0, and the sum is divided by the number of
remaining updates.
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
"""The minimum number of updates for a bound. With only two, either update could be the outlier."""
MAX_BOUND = 1e6
"""The largest accepted bound. Use None to disable the bound."""
OUTLIER_SHARE = 0.5
"""An update whose share is below this threshold was far too large. With a bound of 1, many good
updates have a share slightly below 1."""
SMALLER = 2.0**-64
"""Scales down values near the float32 maximum before they are squared and summed."""


@dataclass(frozen=True, repr=False)
class DropAbove(Value):
    """A bound that excludes an oversized update from the mean, instead of scaling it down.

    A worker whose updates are always too large then has no influence at all. This can also affect a
    healthy worker whose data or speed differ greatly from the other workers'. The log names such a
    worker.

    Args:
        times: the maximum norm of an update, as a multiple of the median norm. It must be at least
            1.25, since the norms of good updates vary, too.

    Example:
        >>> bounded_shares([1.0, 2.0, 3.0, 5.0], DropAbove(2.0))
        (1.0, 1.0, 1.0, 0.0)
    """

    times: float

    def __post_init__(self) -> None:
        in_range(self, "times", self.times, 1.25, MAX_BOUND)


Bound = float | DropAbove


def check_bound(owner: object, bound: Bound | None) -> None:
    """Raises a ConfigError unless `bound` is a valid bound or None."""
    if bound is not None and not isinstance(bound, DropAbove):
        in_range(owner, "bound", bound, 1.0, MAX_BOUND)


def check_workers(owner: object, bound: Bound | None, N: int) -> None:
    """Raises a ConfigError if there are too few workers to tell which update is too large."""
    if bound is not None and 1 < N < FEWEST:
        raise ConfigError(
            f"{owner!r}: two workers are too few to tell whose update is too long; a bound needs "
            "three or more. Leave out bound="
        )


def bounded_shares(norms: Sequence[float], bound: Bound) -> tuple[float, ...]:
    """Returns each update's share, from 0 to 1, rounded to float32.

    Args:
        norms: each update's norm. A rank that sent nothing is excluded from the median. If fewer
            than three ranks have sent something, all shares are 1.
        bound: the maximum norm of an update, as a multiple of the median norm.

    Example:
        >>> bounded_shares([1.0, 2.0, 4.0, 0.0], 1.0)
        (1.0, 1.0, 0.5, 1.0)
    """
    if sum(norm > 0 for norm in norms) < FEWEST:
        return (1.0,) * len(norms)
    if isinstance(bound, DropAbove):
        max_norm = bound.times * positive_median(norms)
        return tuple(float(n <= max_norm) for n in norms)
    max_norm = bound * positive_median(norms)
    return tuple(1.0 if n <= max_norm or not n else float(host.float_(max_norm / n)) for n in norms)


def positive_median(values: Iterable[float]) -> float:
    """Returns the median of the positive values; for an even count, the lower middle value.

    So even if half of the workers send oversized updates, the median comes from an ordinary worker.
    """
    positive = sorted(value for value in values if value > 0)
    return positive[(len(positive) - 1) // 2] if positive else 0.0


def payload_norm(payload: Payload, C: Compressor) -> float:
    """Returns |C(u)|, the same on all devices."""
    if isinstance(C, ByTensor):
        return math.sqrt(
            sum(payload_norm(part, run.compressor) ** 2 for run, part in C.parts(payload))
        )
    return l2(C.values(payload))


def l2(values: Tensor) -> float:
    """Returns the l2 norm of (n,) float32 values without overflow, identically on all devices."""
    one_block, table = host.ints([0, len(values)]), kernels.active(values.device)
    norm = float(table.norms(values, one_block, "l2"))
    if norm < host.LARGEST:
        return norm
    # Kernels clamp the norm to the float32 maximum, so recompute it from scaled-down values.
    return float(table.norms(values * SMALLER, one_block, "l2")) / SMALLER


def noted(shares: Sequence[float]) -> CommCoroutine[None]:
    """Reports the shares of a round to its observers; sends nothing."""
    yield CommStep(shares=tuple(shares))


def kept_share(share: float) -> float:
    """Returns the factor on a worker's residual u - C(u), given its update's share.

    The factor is normally the share, so (1 - share) u is dropped. The residual of an oversized
    update is as wrong as the update, and would be sent for many rounds. Healthy workers whose share
    is slightly below 1 also learn more this way.

    If the update was excluded (share 0), the whole residual is kept. Otherwise the worker's next
    update would be smaller than the updates of workers that keep their residuals, and a wrong
    update would pass the bound.
    """
    return share or 1.0
