"""Corrects the gradients of a worker whose data differs from that of the others.

Workers with other classes pull against each other for good, and their mean learns neither's. So
each takes out of its gradients what is its own, g = gradient - shift. The shifts sum to about zero,
so the workers together still follow the gradient of all data. There are two rules for them:

    by updates:    shift = LASTS shift + rate (q - mean q) |mean g of a round| / |mean q|
    by gradients:  shift = KEPT shift + RATE (C(mean g of the round) - the workers' mean of that)

q is the update that the worker has sent. The norms are each tensor's, averaged over some hundred
rounds. If they followed each round, every worker would scale its differences in another way each
time, and the shifts would no longer cancel: their sum then pushes the model away for good.

The first rule sends no byte, and so works over a bucket. It acts only once compression has let an
update through, which is too slow for many workers. The second sends a second update to all other
workers. A process group takes it if it does not gather.

Neither begins before non_iid.py has found that the data differ. With Lion, the
first rule gets a low rate, and the second does not begin.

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
"""The factor on the rates for an optimizer that takes signs, and so magnifies a shift's noise."""
NORM_RATE = 0.01
"""The rate at which the average norms follow those of each round."""
MOMENTUM = 6
"""A shift needs about so many steps to show in an update, so shorter rounds get a lower rate."""


def rates_for(hidden: Sequence[bool], is_mild: bool) -> list[float]:
    """Returns each tensor's rate in the rule by updates, for four workers and `MOMENTUM` steps.

    Args:
        hidden: whether each tensor is a hidden matrix. That is orthogonalized, and so
            answers a shift more strongly.
        is_mild: whether the correction is to be slight.
    """
    factor = MILD if is_mild else 1.0
    return [factor * (HIDDEN_RATE if is_hidden else OTHER_RATE) for is_hidden in hidden]


def corrected(grad: Tensor, shift: Tensor, scale: Tensor | None) -> Tensor:
    """Shifts a gradient in place, and returns it without the `scale` of a `GradScaler`."""
    # Where the batch gives no gradient, Adam would make a full step of the shift alone.
    used = shift.to(grad.device) * (grad != 0)
    if scale is None:
        return grad.sub_(used)
    factor = scale.to(grad.device)
    # The optimizer skips a step that has overflowed.
    return (grad.sub_(used.mul_(factor)) / factor).nan_to_num_(0, 0, 0)


class ByUpdates(NamedTuple):
    """The first rule, for one round.

    Args:
        N: the workers whose updates count.
        steps: the round's local steps.
        rates: what `rates_for` returns.
    """

    N: int
    steps: int
    rates: Sequence[float]

    @property
    def kept(self) -> float:
        """The factor on the old shifts."""
        return float(LASTS**self._share)

    def averaged(self, norms: list[Tensor], latest: list[Tensor]) -> list[Tensor]:
        """Returns the average norms of the mean gradients and of the mean updates."""
        pairs = zip(norms or latest, latest, strict=True)
        return [old.to(new.device).lerp(new, self._share * NORM_RATE) for old, new in pairs]

    def factors(self, norms: list[Tensor], latest: Tensor) -> list[Tensor]:
        """Returns each tensor's factor on q - mean q, given `averaged` and the last |mean q|."""
        of_gradients, of_updates = norms
        # The larger norm, so that no sudden long update moves a shift far.
        ratios = of_gradients / torch.maximum(of_updates, latest)
        # The mean of N sparse updates is about sqrt(N) times shorter than each of them. Of
        # few workers, each is also a large part of the mean, and so differs less from it.
        fewer = 4 / self.N
        ratios *= max(fewer, fewer**0.5)
        return [self._share * rate * ratio for rate, ratio in zip(self.rates, ratios, strict=True)]

    @property
    def _share(self) -> float:
        return min(1.0, self.steps / MOMENTUM)


class ByGradients(NamedTuple):
    """The second rule, for one of N workers. `kept` is the factor on the old shifts."""

    N: int
    rank: int
    kept: float = KEPT

    def factor(self, sender: int) -> float:
        """Returns the factor on the mean gradient of a worker."""
        return RATE * ((sender == self.rank) - 1 / self.N)
