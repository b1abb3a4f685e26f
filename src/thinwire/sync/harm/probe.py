"""Measures the share of the loss that one machine's residual costs.

The residual is a gradient that the optimizer has not seen yet, and thus a step that the weights
still owe. To first order, taking that step would lower the loss by

    sum over the elements of (gain * residual * gradient)

The *gain* is how far the optimizer moves a weight for one unit of gradient; see gains.py. A
machine's own gradient comes from samples that the residual has not seen, so it can stand for the
true one. The sum over all machines is then the group's cost, and no vector has to be exchanged.

Only a sample of the elements is read, in a bounded number of launches. The result reaches the host
a step later, so a GPU never waits.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple, SupportsFloat

import torch
from torch import Tensor
from torch.linalg import vector_norm
from torch.optim import Optimizer

from thinwire.base.device_number import begin_read
from thinwire.sync.harm.gains import second_moment, total_move
from thinwire.sync.reducer.frames import HarmReading
from thinwire.sync.reducer.mean import GradientMean

DRAWS = 16
ELEMENTS_OF_DRAW = 4096
"""A probe draws so many tensors by their sizes, and reads so many elements for each draw."""
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""Its multiples spread the draws of successive probes evenly, without random numbers."""


class _Sample(NamedTuple):
    """Some elements of one tensor, which stand for `weight` times as many."""

    param: Tensor
    elements: slice
    weight: float
    residual: Tensor
    gradient: Tensor


class _Step(NamedTuple):
    """A sample before the optimizer's step: its weights, and the mean gradient that is applied."""

    optimizer: Optimizer
    weights: Tensor
    applied: Tensor


class HarmProbe:
    """One measurement. Create it before an exchange, and call its methods in order.

    Args:
        mean: holds the residuals, and the parameters with this machine's gradients.
        number: chooses the sample.
    """

    def __init__(self, mean: GradientMean, number: int) -> None:
        self._samples = _draw_samples(mean, number)
        # One gradient's norm stands for all: before the exchange, after it, and after clipping.
        self._reference = mean.sampled_param
        self._local_norm = self._reference_norm()
        self._mean_norm = self._local_norm
        self._residual_scale = 0.0
        self._gradient_scale = 0.0
        self._local_share = 0.0
        # One for each sample, and the factor that turns a residual into a gradient of that step.
        self._steps: list[_Step] = []
        self._to_step = self._local_norm
        self._results: tuple[SupportsFloat, SupportsFloat] | None = None
        self._is_known = True

    def mean_arrives(
        self, factor: float, divisor: float, total_divisor: float, loss_scale: float, loss: float
    ) -> None:
        """Runs when the mean has replaced the gradients.

        Args:
            factor: the weight with which this machine's gradient has entered the sum.
            divisor: this machine's divisor.
            total_divisor: the sum of the divisors that count.
            loss_scale: the factor by which the mean is scaled.
            loss: the step's loss. A share of it means nothing unless it is above 0.
        """
        self._is_known = loss > 0
        self._mean_norm = self._reference_norm()
        self._residual_scale = loss_scale / total_divisor
        self._gradient_scale = factor / divisor / loss if self._is_known else 0.0
        self._local_share = factor * self._residual_scale

    @torch.no_grad()
    def optimizer_steps(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs before the step, once the script has unscaled and clipped the mean."""
        if self._steps or not (self._samples and self._is_known):
            return
        trainers = {id(p): o for o in optimizers for g in o.param_groups for p in g["params"]}
        # What the script has done to this mean, it will also do to a residual in a later one. A
        # fused optimizer unscales the gradients itself, which cancels out in the gain.
        clipping = (self._reference_norm() / self._mean_norm).nan_to_num(1.0, 1.0)
        self._to_step = clipping * self._residual_scale
        for param, elements, *_ in self._samples:
            if id(param) not in trainers or param.grad is None:
                self._is_known = False
                return
            weights, applied = _copy_of(param, elements), _copy_of(param.grad, elements)
            self._steps.append(_Step(trainers[id(param)], weights, applied))

    @torch.no_grad()
    def step_ends(self) -> None:
        """Computes the result from how far the step has moved the weights."""
        if not (self._steps and self._is_known):
            return
        costs = []
        for sample, step in zip(self._samples, self._steps, strict=True):
            param, elements, weight, residual, gradient = sample
            move = step.weights - _copy_of(param, elements)
            moment = second_moment(step.optimizer, param)
            if moment is not None:
                moment = moment.reshape(-1)[elements].to(move)
            owed = residual * self._to_step.to(residual.device)
            cost = weight * total_move(owed, step.applied, move, moment).dot(gradient)
            costs.append(cost.to(self._to_step.device))
        cost = torch.stack(costs).sum() * self._gradient_scale
        energy = (self._local_norm * self._local_share / self._mean_norm).square()
        self._results = begin_read(cost), begin_read(energy)
        self._samples = []
        self._steps = []

    def reading(self) -> HarmReading | None:
        """Returns the result; None if the script has skipped the step. Call it in a later step."""
        if not self._is_known:
            return HarmReading(is_known=False)
        if self._results is None:
            return None
        cost, energy = map(float, self._results)
        if not math.isfinite(cost):
            return None
        return HarmReading(cost, energy if math.isfinite(energy) else 0.0)

    def _reference_norm(self) -> Tensor:
        gradient = self._reference.grad
        if gradient is None or gradient.is_sparse:
            return torch.zeros((), device=self._reference.device)
        elements = _spread(gradient.numel(), ELEMENTS_OF_DRAW, 0.0)
        norm: Tensor = vector_norm(gradient.detach().reshape(-1)[elements].float())
        return norm


def _draw_samples(mean: GradientMean, number: int) -> list[_Sample]:
    """Returns an unbiased sample of the residuals, and of the same elements of the gradients."""
    ends = [*accumulate(map(len, mean.residuals))]
    spacing = ends[-1] / DRAWS
    phase = number * GOLDEN_RATIO % 1
    draws = Counter(bisect_right(ends, (draw + phase) * spacing) for draw in range(DRAWS))
    samples = []
    for index, count in draws.items():
        param = mean.params[index]
        if param.grad is None or param.grad.is_sparse:
            continue
        size = param.numel()
        elements = _spread(size, count * ELEMENTS_OF_DRAW, phase)
        chance = min(1.0, size / spacing)
        # Both are copied, since the exchange overwrites them.
        gradient = _copy_of(param.grad, elements)
        residual = mean.residuals[index][elements].to(gradient)
        samples.append(_Sample(param, elements, elements.step / chance, residual, gradient))
    return samples


def _copy_of(tensor: Tensor, elements: slice) -> Tensor:
    return tensor.detach().reshape(-1)[elements].to(torch.float32, copy=True)


def _spread(size: int, count: int, phase: float) -> slice:
    """Returns about `count` evenly spaced elements, with an offset from `phase` in [0, 1)."""
    stride = (size // count) | 1  # An odd stride reaches all columns.
    return slice(int(phase * stride), size, stride)
