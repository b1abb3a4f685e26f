"""Chooses from the optimizer how a block's scale is fitted, at 3 bits or fewer and in factors.

A block of 128 elements is sent as integer codes and one scale. The residual keeps the error.

A least-squares scale shrinks a gradient, and the residual delivers the rest a step later. That acts
like a second momentum, and lowers the largest rate at which SGD is stable. An unbiased scale has no
such lag, but adds variance. Adam divides by that variance, and so would take smaller steps.

The choice concerns only the sender, so machines need not agree on it.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch.optim import Optimizer

MIN_UNBIASED_BITS = 4
"""From this width on, the added variance is under 2%, so a rounded tensor's scale is unbiased. The
lag would compound where its owner rounds it again. In a product of two factors, the variance is
twice as large, so there the optimizer decides."""


def needs_unbiased_scale(optimizers: Iterable[Optimizer | None]) -> bool:
    """Returns False if all optimizers are known, and of Adam's family, which has `betas`.

    Example:
        >>> import torch
        >>> kinds = torch.optim.SGD, torch.optim.AdamW
        >>> [needs_unbiased_scale([kind([torch.zeros(1)], lr=1)]) for kind in kinds]
        [True, False]
    """
    # An unknown optimizer (None) counts as one group without `betas`.
    groups = [group for each in optimizers for group in (each.param_groups if each else [{}])]
    return not (groups and all("betas" in group for group in groups))
