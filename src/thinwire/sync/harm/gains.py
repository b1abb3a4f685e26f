"""How far an optimizer moves each weight, over all later steps, for one unit of gradient.

probe.py needs this factor, the *gain*, to convert a gradient that compression has not sent yet into
a change of the weights. Its size is read from a real step, so no optimizer's rule or rate has to be
known. If the optimizer keeps a second moment, that says how the elements of a tensor differ.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.optim import Optimizer

SECOND_MOMENTS = ("exp_avg_sq", "square_avg")
"""The keys of a second moment in an optimizer's state."""
MOMENT_WEIGHT = 0.001
"""The weight with which a gradient enters a second moment, which limits one element's step."""
MIN_COSINE = math.sqrt(1 - 0.9**2)
"""A step with a momentum of 0.9 has this cosine with its gradient. Less may have other causes."""
TINY = 1e-30
"""Keeps an element without any gradient from dividing 0 by 0."""


def second_moment(optimizer: Optimizer, param: Tensor) -> Tensor | None:
    """Returns an optimizer's second moment of a parameter; None unless it is a plain tensor."""
    state = optimizer.state.get(param, {})
    moment = next((state[name] for name in SECOND_MOMENTS if name in state), None)
    return moment if type(moment) is Tensor and moment.shape == param.shape else None


def total_move(owed: Tensor, applied: Tensor, move: Tensor, moment: Tensor | None) -> Tensor:
    """Returns how far the gradient `owed` would move some elements of one tensor, over all steps.

    Args:
        owed: the gradient whose effect is wanted.
        applied: the gradient of a real step.
        move: how far that step has lowered the weights.
        moment: the second moment after that step, in any unit; None if there is none.
    """
    direction = applied if moment is None else applied * (moment + TINY).rsqrt()
    direction_square = direction.dot(direction)
    move_square = move.dot(move)
    # The mean square of each element's gradients, in their own unit.
    variance = direction_square / len(move) * (1.0 if moment is None else moment)
    # With momentum b and noisy gradients, cosine**2 = 1 - b**2, and a gradient moves the weights
    # (1 + b) / cosine times as far as this step has. With a steady gradient, that factor is 1.
    cosine = move.dot(direction) / (move_square.sqrt() * direction_square.sqrt() + TINY)
    cosine = cosine.clamp(MIN_COSINE, 1.0)
    momentum = (1 - cosine.square()).sqrt()
    rate = (move_square / len(move)).sqrt() * (1 + momentum) / cosine
    return rate * owed * torch.addcmul(variance + TINY, owed, owed, value=MOMENT_WEIGHT).rsqrt()
