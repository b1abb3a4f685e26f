"""Several workers in one process, which average the gradients of one model as machines do."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from bench.gradients.gradients_page import EXACT, GUARDED
from tests.sync.in_memory import Exchange
from thinwire.sync.gradients.layout import fewest_bits
from thinwire.sync.gradients.scales import needs_unbiased_scale
from thinwire.sync.gradients.widths import LADDER, SAFE_BITS, width_of_step
from thinwire.sync.harm.guard import Guard
from thinwire.sync.harm.probe import HarmProbe
from thinwire.sync.reducer.frames import GradientInfo
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.stepper.width_log import WidthLog


class Workers:
    """The reducers and the probes of all workers.

    Args:
        model: has the parameters that the optimizer trains.
        optimizer: applies the mean.
        count: the number of workers.
        bits: a fixed width, `EXACT`, or `GUARDED` for the fewest bits that the guard allows.

    Attributes:
        sent_bits: the sum over all steps of the bits per parameter that a worker has sent.
        widths: the steps at each width.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, count: int, bits: float) -> None:
        self.sent_bits = 0.0
        self.widths = WidthLog()
        self._params = [p for p in model.parameters() if p.requires_grad]
        self._optimizer = optimizer
        self._asked_bits = bits
        self._bits: float = SAFE_BITS
        self._guard = Guard()
        self._gradients: list[list[Tensor | None]] = []
        self._losses: list[float] = []
        self._probes: list[HarmProbe] = []
        self._steps = 0
        is_unbiased = needs_unbiased_scale([optimizer])
        self._means = [
            GradientMean(self._params, modules=[model], is_unbiased=is_unbiased)
            for _ in range(count)
        ]
        self._reachable_bits = fewest_bits(self._means[0].shapes)

    def take(self, loss: Tensor) -> None:
        """Runs the backward pass of the next worker."""
        gradients = torch.autograd.grad(loss, self._params, allow_unused=True)
        self._gradients.append([None if g is None else g.contiguous() for g in gradients])
        self._losses.append(loss.item())

    def average(self) -> None:
        """Gives the model the mean of the gradients. A small batch leaves some workers idle."""
        means = self._exact() if self._asked_bits == EXACT else self._compressed()
        self._steps += 1
        self._set_gradients(self._params, means)
        for probe in self._probes:
            probe.mean_arrives(1.0, 1.0, len(self._losses), 1.0, fmean(self._losses))
        self._gradients = []
        self._losses = []

    def step(self) -> None:
        """Applies the mean, which the caller may have clipped."""
        for probe in self._probes:
            probe.optimizer_steps([self._optimizer])
        self._optimizer.step()
        for probe in self._probes:
            probe.step_ends()

    def _exact(self) -> list[Tensor | None]:
        count = len(self._gradients)
        by_param = zip(*self._gradients, strict=True)
        columns = [[g for g in each if g is not None] for each in by_param]
        return [torch.stack(each).sum(0) / count if each else None for each in columns]

    def _compressed(self) -> list[Tensor | None]:
        index = self._steps
        readings = [reading for probe in self._probes if (reading := probe.reading())]
        self._probes = []
        for worker, mean in enumerate(self._means):
            mean.params = self._params
            gradient = self._gradients[worker] if worker < len(self._gradients) else None
            if gradient is not None and self._guard.is_probe_due(index):
                self._set_gradients(self._params, gradient)
                self._probes.append(HarmProbe(mean, index + worker))
            mean.params = [p.detach() for p in self._params]
            self._set_gradients(mean.params, gradient or [None] * len(self._params))
        N = len(self._means)
        infos = [GradientInfo(divisor=float(worker < len(self._gradients))) for worker in range(N)]
        is_guarded = self._asked_bits == GUARDED
        bits = self._bits if is_guarded else width_of_step(self._asked_bits, index)
        exchange = Exchange(self._means, bits, range(N) if N > 2 else ())
        exchange.run(infos)
        entries = sum(p.numel() for p in self._params)
        self.sent_bits += 8 * sum(exchange.sent.values()) / (2 * (N - 1) * entries)
        self.widths.exchange_ends(bits, is_step=True)
        if readings and is_guarded:
            self._guard = self._guard.after(readings, bits, index)
            least = max(self._guard.floor, self._reachable_bits)
            self._bits = min(width for width in LADDER if width >= least)
            if self._bits != bits:
                self._guard = self._guard.restarted(index + 1)
        return [p.grad for p in self._means[0].params]

    @staticmethod
    def _set_gradients(params: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
        for p, gradient in zip(params, gradients, strict=True):
            p.grad = gradient

    def figures(self) -> dict[str, float]:
        """Returns the mean width, and the bits sent."""
        steps = self.widths.status().steps
        if not steps:
            return {"sent_bits": 0.0}
        return {
            "mean_bits": sum(bits * count for bits, count in steps.items()) / self._steps,
            "sent_bits": self.sent_bits / self._steps,
        }
