"""Finds the fewest bits that a job tolerates on a single machine, which needs no link.

A run rehearses while a machine waits whose link would gain only with fewer bits; see
costs/choice.py. `thinwire plan` rehearses for its forecast.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.layout import fewest_bits
from thinwire.sync.gradients.widths import LADDER
from thinwire.sync.harm.guard import MIN_READINGS, Guard
from thinwire.sync.harm.probe import HarmProbe
from thinwire.sync.reducer.frames import HarmReading
from thinwire.sync.reducer.mean import GradientMean

STEPS_AT_GOAL = 12
"""A width that is allowed is also tried for so many steps, which shows any harm that it does."""


class Rehearsal:
    """Compresses a machine's own gradients with the fewest bits that a `Guard` allows.

    Each step calls `compress` in place of an all-reduce, then `optimizer_steps` and `step_ends`.

    Args:
        guard: the run's evidence so far. Without one, the rehearsal is a quick forecast.
        goal: the width for which the rehearsal is held.

    Attributes:
        guard: the evidence, including that of the rehearsal.
        goal: see above.
        bits: the width of the next step.
        steps: the number of gradients that it has compressed.
    """

    def __init__(self, guard: Guard | None = None, goal: float = 0.0) -> None:
        self.guard = Guard(patience=MIN_READINGS) if guard is None else guard.restarted(0)
        self.goal = goal
        self.bits = self.guard.floor
        self.steps = 0
        self._probe: HarmProbe | None = None

    @property
    def steps_left(self) -> int:
        """The steps until the goal may have proved harmless; 0 if it has, or is out of reach."""
        if self.guard.floor <= self.goal:
            return max(0, self.guard.since + STEPS_AT_GOAL - self.steps)
        wait = self.guard.prospects(self.bits, self.steps).get(self.goal)
        return 0 if wait is None else wait + STEPS_AT_GOAL

    def compress(self, mean: GradientMean, loss: float, loss_scale: float) -> None:
        """Replaces finite gradients by their compressed form; see `HarmProbe` for the arguments."""
        index = self.steps
        if mean.layout != self.guard.layout:
            new_guard = self.guard.for_other_tensors(mean.layout, index + 1)
            self.guard = new_guard._replace(patience=self.guard.patience)
        reading = self._probe.reading() if self._probe else None
        self._probe = HarmProbe(mean, index) if self.guard.is_probe_due(index) else None
        weight = 1 / loss_scale
        bodies = [mean.encode(bucket, self.bits, weight) for bucket in range(len(mean.buckets))]
        mean.begin_writing([n for n, p in enumerate(mean.params) if p.grad is None], counts=True)
        for bucket, body in enumerate(bodies):
            mean.apply(bucket, [body], self.bits, weight, MeanScaling(1.0, loss_scale))
        if self._probe is not None:
            self._probe.mean_arrives(weight, 1.0, 1.0, loss_scale, loss)  # Both divisors are 1.
        self.advance(reading, fewest_bits(mean.shapes))

    def advance(self, reading: HarmReading | None, reachable_bits: float) -> None:
        """Counts a step, and chooses the next width by the previous step's reading, if any."""
        guard = self.guard
        if reading is not None:
            guard = guard.after([reading], self.bits, self.steps)
        self.steps += 1
        bits = min(
            width for width in LADDER if width >= max(guard.floor, reachable_bits, self.goal)
        )
        self.guard = guard if bits == self.bits else guard.restarted(self.steps)
        self.bits = bits

    def optimizer_steps(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs before the optimizers apply the gradients."""
        if self._probe is not None:
            self._probe.optimizer_steps(optimizers)

    def step_ends(self) -> None:
        """Runs after the optimizers have stepped."""
        if self._probe is not None:
            self._probe.step_ends()
