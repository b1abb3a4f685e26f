"""Finds the fewest bits that a job tolerates on a single machine, for `thinwire plan`."""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.layout import fewest_bits
from thinwire.sync.gradients.widths import LADDER, SAFE_BITS
from thinwire.sync.harm.guard import Guard
from thinwire.sync.harm.probe import HarmProbe
from thinwire.sync.reducer.mean import GradientMean


class Rehearsal:
    """Compresses a machine's own gradients with the fewest bits that a `Guard` allows.

    Each step calls `compress` in place of an all-reduce, and then `optimizer_steps`.

    Attributes:
        bits: the width of the next step.
        steps: the number of gradients that it has compressed.
    """

    def __init__(self) -> None:
        self.bits: float = SAFE_BITS
        self.steps = 0
        self._guard = Guard()
        self._probe: HarmProbe | None = None

    def compress(
        self, mean: GradientMean, loss: float, loss_scale: float, is_tolerant_kind: bool
    ) -> None:
        """Replaces finite gradients by their compressed form; see `HarmProbe` for the arguments."""
        index = self.steps
        self.steps += 1
        guard = self._guard
        if mean.layout != guard.layout:
            guard = guard.for_other_tensors(mean.layout, index + 1)
        guard = guard._replace(is_tolerant_kind=is_tolerant_kind)
        reading = self._probe.reading() if self._probe else None
        self._probe = HarmProbe(mean, index) if guard.is_probe_due(index) else None
        weight = 1 / loss_scale
        bodies = [mean.encode(bucket, self.bits, weight) for bucket in range(len(mean.buckets))]
        mean.begin_writing([n for n, p in enumerate(mean.params) if p.grad is None], counts=True)
        for bucket, body in enumerate(bodies):
            mean.apply(bucket, [body], self.bits, weight, MeanScaling(1.0, loss_scale))
        if self._probe is not None:
            self._probe.mean_arrives(weight, 1.0, 1.0, loss_scale, loss)  # Both divisors are 1.
        if reading is not None:
            guard = guard.after([reading], self.bits, index)
        least = max(guard.floor, fewest_bits(mean.shapes))
        bits = min(width for width in LADDER if width >= least)
        self._guard = guard if bits == self.bits else guard.restarted(index + 1)
        self.bits = bits

    def optimizer_steps(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs before the optimizers apply the gradients."""
        if self._probe is not None:
            self._probe.optimizer_steps(optimizers)
