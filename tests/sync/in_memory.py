"""Runs the reductions of several members in one process, in turns."""

from collections import Counter, defaultdict

import torch

from thinwire.sync.reducer.frames import GradientInfo, StepFrame, StepHeader
from thinwire.sync.reducer.reduction import Contribution, Reduction, Roles


class Mail:
    def __init__(self, exchange, machine):
        self._exchange = exchange
        self._machine = machine

    def send(self, kind, key, number, data, to):
        for machine in to:
            is_own = machine == self._machine
            arrived = data if is_own else self._exchange.on_link(kind, data)
            self._exchange.held[machine, kind, key, number][self._machine] = arrived
            self._exchange.sent[self._machine] += 0 if is_own else len(data)

    def received(self, kind, key, number):
        return self._exchange.held[self._machine, kind, key, number]


class Exchange:
    def __init__(self, means, bits, owners=(), pause=lambda: None):
        self.held = defaultdict(dict)
        self.sent = Counter()
        self.on_link = lambda kind, data: data
        members = range(len(means))
        self.reductions = [
            Reduction(means[m], bits, Roles(m, members, owners), Mail(self, m), pause)
            for m in members
        ]

    def run(self, infos=None, loss_scales=None):
        """Gives all tensors their mean gradients, and returns the frames."""
        infos = infos or [GradientInfo(divisor=1.0)] * len(self.reductions)
        scales = loss_scales or [1.0] * len(infos)
        running = {
            each: each.run(
                StepFrame(StepHeader(info)),
                Contribution(info.divisor / scale, info.is_whole, scale),
            )
            for each, info, scale in zip(self.reductions, infos, scales, strict=True)
        }
        for _ in range(8):
            for each in list(running):
                try:
                    next(running[each])
                except StopIteration as stop:
                    frames = stop.value
                    del running[each]
        assert not running
        return frames


def gradients_of(mean) -> torch.Tensor:
    return torch.cat([(p * 0 if p.grad is None else p.grad).detach().ravel() for p in mean.params])


def residual_of(mean) -> torch.Tensor:
    return torch.cat(mean.residuals).float()


def state_of(means) -> torch.Tensor:
    """Returns the gradients and the residuals of all members."""
    return torch.cat([t for mean in means for t in (gradients_of(mean), residual_of(mean))])


def assert_is_held(residuals: torch.Tensor, missing: torch.Tensor, roundings: int) -> None:
    """Asserts that residuals hold what is missing, but for that many roundings to bfloat16."""
    assert (residuals - missing).norm() < 2**-8 * roundings**0.5 * missing.norm()
