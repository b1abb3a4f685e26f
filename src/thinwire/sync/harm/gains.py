"""How far an optimizer moves each weight, over all later steps, for one unit of gradient.

probe.py needs this factor, the *gain*, to convert a gradient that compression has not sent yet into
a change of the weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import SGD, Optimizer

SECOND_MOMENTS = (("exp_avg_sq", "betas"), ("square_avg", "alpha"))
"""The key of a second moment in an optimizer's state, and the key of its decay in a group."""


def gain_of(
    optimizer: Optimizer, group: Mapping[str, Any], param: Tensor, sample: slice, gradient: Tensor
) -> Tensor | float | None:
    """Returns the gain of some elements of a parameter; None for an optimizer of unknown kind.

    Args:
        optimizer: trains the parameter.
        group: the parameter's group.
        param: the parameter.
        sample: selects the elements from the flattened parameter.
        gradient: the gradient of those elements whose effect is wanted. It raises their second
            moment, which may still be 0.
    """
    rate: Tensor | float | None = group.get("lr")
    if rate is None:
        return None
    momentum: float = group.get("momentum", 0.0)
    # Momentum applies a gradient 1 / (1 - momentum) times in all; Adam's running mean, once.
    if isinstance(optimizer, SGD):
        dampening: float = group["dampening"] if momentum else 0.0
        return rate * (1 - dampening) / (1 - momentum)
    state = optimizer.state.get(param, {})
    name = next((name for name, key in SECOND_MOMENTS if name in state and key in group), None)
    if name is None:
        return None
    moment = state[name]
    if type(moment) is not Tensor or moment.shape != param.shape:
        return None
    decay = group["betas"][1] if "betas" in group else group["alpha"]
    moment = moment.reshape(-1)[sample].to(gradient).lerp(gradient.square(), 1 - decay)
    if "betas" in group:  # Adam's bias correction, as of the coming step.
        moment = moment / (1 - decay ** (state.get("step", group.get("step", 0)) + 1))
    # The smallest float32 keeps an element without any gradient from dividing 0 by 0.
    denominator: Tensor = moment.sqrt() + max(group.get("eps", 0.0), 1e-30)
    return rate / (1 - momentum) / denominator
