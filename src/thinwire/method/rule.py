"""The default method, as one of N workers runs it in each round.

    1  start     = anchor - lookahead residual                        lookahead.py
    2  end       = H steps from start, on gradient - shift            drift_correction.py
    3  learned   = start - end - weight decay                         update.py
    4  learned   = orthogonalize(learned), for a hidden matrix        orthogonalize.py
    5  step size = for N workers, times boost, times damping          step_size.py
    6  update    = weight decay + step size learned                   update.py
    7  anchor    = anchor - mean of compress(update + residual)       algorithm/one_round.py
    8  damping and shift follow that move                             damping.py, non_iid.py

`Method` computes only a few numbers for each tensor, on the host. One pass then applies them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, get_args

import numpy as np

from thinwire.method import drift_correction, lookahead, step_size
from thinwire.method.boost import Boost
from thinwire.method.damping import Damping
from thinwire.method.non_iid import Comparison, Skew
from thinwire.method.sample import PerTensor, Sample, Values
from thinwire.method.update import Coefficients

Part = Literal[
    "step_size",
    "boost",
    "damping",
    "orthogonalization",
    "lookahead",
    "drift_correction",
    "sparse_momentum",
]
PARTS: tuple[Part, ...] = get_args(Part)
"""What `without=` can switch off."""


class State(NamedTuple):
    """What earlier rounds have shown.

    Args:
        damping: the factor on each tensor's step size, at most 1.
        boost: None before the first round.
        skew: how far the workers' data differ.
        is_corrected: whether this worker shifts its gradients.
        diverged: the round in which the run was found to diverge; None if it never was.
    """

    damping: PerTensor
    boost: Boost | None = None
    skew: Skew = Skew.NONE
    is_corrected: bool = False
    diverged: int | None = None


class Verdict(NamedTuple):
    """The skew to correct for, the next comparison, and whether the true skew is stronger."""

    skew: Skew
    comparison: Comparison
    is_limited: bool = False


@dataclass(frozen=True)
class Method:
    """The default method for one run.

    Args:
        N: the workers.
        hidden: whether each tensor is a hidden matrix.
        matrices: how many tensors have several axes.
        is_adaptive: whether the inner optimizer normalizes its steps, as Adam and Muon do.
        takes_signs: whether it moves all entries equally far, as Lion does.
        needs_plain_mean: whether its steps depend on where the weights are, as Prodigy's do.
        fragments: the parts of the model that take turns.
        without: the `PARTS` that are off.
        for_workers: `Evened.gains`, which a subclass may replace.
    """

    N: int
    hidden: tuple[bool, ...]
    matrices: int
    is_adaptive: bool
    takes_signs: bool = False
    needs_plain_mean: bool = False
    fragments: int = 1
    without: tuple[str, ...] = ()
    for_workers: Callable[[int, bool, int], tuple[float, float]] = step_size.for_workers

    def coefficients(self, state: State, round: int, lr: float) -> list[Coefficients]:
        """Returns each tensor's numbers for lines 1, 4 and 5."""
        damped = self._undamped(state, round, lr) * state.damping
        step_sizes = np.minimum(damped, self._undamped(state, round, lr, round // self.fragments))
        # Orthogonalization lengthens the weak directions, so it fades out with the step size.
        orthogonal = ((damped - 1) / 0.75).clip(0, 1) * self.hidden * self._has("orthogonalization")
        boost = 1.0 if state.boost is None else state.boost.factor
        # Of two workers, each one's residual is half of the mean.
        is_non_iid = state.is_corrected and state.skew is not Skew.MILD and self.N > 2
        # In deep networks with SGD, and with two workers, the long lookahead costs loss.
        may_swing = not self._is_deep or (self.is_adaptive and self.N > 2)
        each = []
        for size, weight in zip(step_sizes.tolist(), orthogonal.tolist(), strict=True):
            ahead = lookahead.fraction(size, boost, weight > 0, may_swing, is_non_iid)
            each.append(Coefficients(size, weight, ahead * self._has("lookahead")))
        return each

    def after_round(
        self,
        state: State,
        old: Damping,
        values: Values,
        sample: Sample,
        round: int,
        lr: float,
        steps: int,
    ) -> tuple[Damping, Boost | None]:
        """Returns the state of line 8, given the sample of the new anchor."""
        new = replace(old, values=values)
        if self._has("damping"):
            # With SGD, BatchNorm weights can oscillate even with a step size of 1.
            is_firm = not self.is_adaptive and self._is_deep and state.skew is not Skew.STRONG
            new = old.after(values, sample, self._undamped(state, round, lr), is_firm)
        # With fragments, a round may begin while another still changes the factor on all.
        if self.fragments > 1 or not self._has("boost"):
            return new, state.boost
        before = state.boost or Boost.at(old.values)
        boost = before.after(values, sample, steps, lr, self.N, self.hidden)
        # Both answer the same overshoot, and together they would all but stop a tensor.
        fell = max(1.0, before.factor / boost.factor)
        return replace(new, factors=(new.factors * fell).clip(max=1)), boost

    def verdict(self, comparison: Comparison) -> Verdict:
        """Returns what follows from a comparison that has found the workers' data to differ."""
        skew, following = comparison.concluded(self.is_adaptive and not self.takes_signs)
        if skew is Skew.STRONG and self.takes_signs and self.N > 2:
            # Where a gradient is small, any error of its shift becomes a full step. Only those of
            # two workers are opposite, and cancel.
            return Verdict(Skew.MILD, following, is_limited=True)
        return Verdict(skew, following)

    def correction_rates(self, skew: Skew) -> list[float]:
        """Returns the rate at which each tensor's shift follows the updates."""
        return drift_correction.rates_for(self.hidden, self.is_adaptive, skew is Skew.MILD)

    def _undamped(
        self, state: State, round: int, lr: float, turn: int = step_size.LONG_WARM_UP
    ) -> PerTensor:
        if self._falls_back(state, round) or not self._has("step_size"):
            return np.ones(len(self.hidden))
        hidden, others = self.for_workers(self.N, self.is_adaptive, turn)
        if state.boost is None:
            return np.where(self.hidden, hidden, others)
        hidden *= state.boost.for_decay(lr)
        if not self.is_adaptive:
            others *= state.boost.for_decay(lr)  # With Adam, more raises LoRA's loss.
        return np.where(self.hidden, hidden, others) * state.boost.factor

    @property
    def _is_deep(self) -> bool:
        return self.matrices > 1 and any(self.hidden)

    def _falls_back(self, state: State, round: int) -> bool:
        """Returns whether updates are neither lengthened nor orthogonalized."""
        # Not sooner, since overlapped rounds of the other fragments may have begun on some ranks.
        has_diverged = state.diverged is not None and round >= state.diverged + self.fragments
        return self.needs_plain_mean or has_diverged

    def _has(self, part: Part) -> bool:
        return part not in self.without
