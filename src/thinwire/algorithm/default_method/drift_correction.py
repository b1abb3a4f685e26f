"""Corrects the gradients of a worker whose data differ from the other workers' data (non-IID).

Workers with different classes keep pulling against each other, and their mean learns none of these
classes. So each worker subtracts the worker-specific part of its gradients, g = gradient - shift.
The shifts sum to about zero, so the workers together still follow the gradient of all data. There
are two rules for the shifts:

    by updates:    shift = LASTS shift + rate (q - mean q) |mean g of a round| / |mean q|
    by gradients:  shift = KEPT shift + RATE (C(mean g of the round) - the workers' mean of that)

q is the update that the worker has sent. The norms are per tensor, and averaged over about a
hundred rounds. With each round's own norms, every worker would scale its differences differently
each time, and the shifts would no longer cancel. Their sum would keep pushing the model away.

The first rule sends no extra bytes, and so works over an object store. It acts only once
compression has let an update through, which is too slow for many workers. The second rule sends a
second update to all other workers. A process group uses it unless its exchange is a gather.

Neither rule starts until non_iid.py has detected non-IID data. With Lion, the first rule gets a low
rate, and the second rule is not used.

Source: SCAFFOLD (arXiv 1910.06378). Differs: the shifts move by compressed differences, and fade.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

KEPT = 0.99
RATE = 0.25
"""A sparse message of gradients is noisy, so it takes several rounds to move a shift far."""
HIDDEN_RATE = 0.06
OTHER_RATE = 0.21
LASTS = 0.998
MILD = 0.07
"""The factor on the rates for a sign-based optimizer, which magnifies a shift's noise."""
NORM_RATE = 0.01
"""The rate of the norms' moving averages."""
MOMENTUM = 6
"""A shift needs about this many steps to show in an update, so shorter rounds get a lower rate."""


def rates_for(hidden: Sequence[bool], is_mild: bool) -> list[float]:
    """Returns each tensor's rate in the rule by updates, for four workers and `MOMENTUM` steps.

    Args:
        hidden: whether each tensor is a hidden matrix, which is orthogonalized, and so responds to
            a shift more strongly.
        is_mild: whether to scale the rates by `MILD`.
    """
    factor = MILD if is_mild else 1.0
    return [factor * (HIDDEN_RATE if is_hidden else OTHER_RATE) for is_hidden in hidden]


def corrected(grad: Tensor, shift: Tensor, scale: Tensor | None) -> Tensor:
    """Shifts a gradient in place, and returns it without the `scale` of a `GradScaler`."""
    # Skip elements with a zero gradient, where Adam would take a full step along the shift alone.
    used = shift.to(grad.device) * (grad != 0)
    if scale is None:
        return grad.sub_(used)
    factor = scale.to(grad.device)
    # The optimizer skips a step that has overflowed.
    return (grad.sub_(used.mul_(factor)) / factor).nan_to_num_(0, 0, 0)


class ByUpdates(NamedTuple):
    """The correction by updates, for one round.

    Args:
        N: the number of workers whose updates are averaged.
        steps: the number of local steps in the round.
        rates: each tensor's rate, from `rates_for`.
    """

    N: int
    steps: int
    rates: Sequence[float]

    @property
    def kept(self) -> float:
        """The factor on the old shifts."""
        return float(LASTS**self._rate_scale)

    def averaged(self, norms: list[Tensor], latest: list[Tensor]) -> list[Tensor]:
        """Returns the average norms of the mean gradients and of the mean updates."""
        pairs = zip(norms or latest, latest, strict=True)
        return [old.to(new.device).lerp(new, self._rate_scale * NORM_RATE) for old, new in pairs]

    def factors(self, norms: list[Tensor], latest: Tensor) -> list[Tensor]:
        """Returns each tensor's factor on q - mean q, given `averaged` and the last |mean q|."""
        gradient_norms, update_norms = norms
        # Divide by the larger norm, so that a single large update cannot move a shift far.
        ratios = gradient_norms / torch.maximum(update_norms, latest)
        # The mean of N sparse updates is about sqrt(N) times shorter than each of them. With few
        # workers, each update is also a large part of the mean, and so differs less from it.
        worker_ratio = 4 / self.N
        ratios *= max(worker_ratio, worker_ratio**0.5)
        return [
            self._rate_scale * rate * ratio for rate, ratio in zip(self.rates, ratios, strict=True)
        ]

    @property
    def _rate_scale(self) -> float:
        return min(1.0, self.steps / MOMENTUM)


class ByGradients(NamedTuple):
    """The correction by gradients, for one of N workers. `kept` is the factor on the old shifts."""

    N: int
    rank: int
    kept: float = KEPT

    def factor(self, sender: int) -> float:
        """Returns the factor on the mean gradient of a worker."""
        return RATE * ((sender == self.rank) - 1 / self.N)
