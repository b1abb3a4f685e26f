"""The default method, as one of N workers runs it in each round.

    1  start     = anchor - lookahead residual                        lookahead.py
    2  end       = H steps from start, on gradient - shift            drift_correction.py
    3  learned   = start - end - weight decay                         update.py
    4  learned   = orthogonalize(learned), for a hidden matrix        orthogonalize.py
    5  step size = for N workers, for missing steps, damped           step_size.py, missing_steps.py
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

from thinwire.algorithm.default_method import drift_correction, lookahead, step_size
from thinwire.algorithm.default_method.damping import Damping
from thinwire.algorithm.default_method.missing_steps import (
    Boost,
    limit_for,
    limit_of_earlier_releases,
)
from thinwire.algorithm.default_method.non_iid import Skew
from thinwire.algorithm.default_method.sample import PerTensor, Sample, Values
from thinwire.algorithm.default_method.update import Coefficients

Part = Literal[
    "step_size",
    "missing_steps",
    "damping",
    "orthogonalization",
    "lookahead",
    "drift_correction",
    "sparse_momentum",
    "step_size_cap",
    "sgd_step_size",
    "plain_mean",
    "sign_correction",
]
PARTS: tuple[Part, ...] = get_args(Part)
"""What `without=` can switch off."""


class State(NamedTuple):
    """What earlier rounds have shown.

    Args:
        damping: the factor on each tensor's step size, at most 1.
        boost: the factor for missing steps; None if none are missing.
        diverged: the round in which the run was found to diverge; None if it never was.
        always_boosts: whether it began in a release that took steps to be missing in every run.
    """

    damping: PerTensor
    boost: Boost | None = None
    diverged: int | None = None
    always_boosts: bool = False


@dataclass(frozen=True)
class Method:
    """The default method for one run.

    Args:
        N: the workers.
        hidden: whether each tensor is a hidden matrix.
        gains: `Evened.gains`, which is step_size.py unless a subclass replaces it.
        is_adaptive: whether the inner optimizer normalizes its steps, as Adam and Muon do.
        takes_signs: whether it moves all entries equally far, as Lion does.
        needs_plain_mean: whether its steps depend on where the weights are, as Prodigy's do.
        fragments: the parts of the model that take turns.
        without: the `PARTS` that are off.
        step_ratio: the script's steps on one machine, over those of this run.
    """

    N: int
    hidden: tuple[bool, ...]
    gains: Callable[[int, bool, int], tuple[float, float]]
    is_adaptive: bool
    takes_signs: bool = False
    needs_plain_mean: bool = False
    fragments: int = 1
    without: tuple[str, ...] = ()
    step_ratio: float = 1.0

    def coefficients(self, state: State, round: int) -> list[Coefficients]:
        """Returns each tensor's numbers for lines 1, 4 and 5."""
        warm = self._for_workers(state, round, turn=round // self.fragments)
        damped = np.minimum(warm, self._for_workers(state, round) * state.damping)
        step_sizes = damped * self._for_missing_steps(state, round)

        # Longer weak directions would keep an oscillation going, so they are damped, too.
        orthogonal = state.damping * self.hidden
        orthogonal *= self._has("orthogonalization") and not self._falls_back(state, round)

        # What makes up for missing steps counts as steps, so it does not shorten the lookahead.
        lookaheads = lookahead.fractions(damped) * self._has("lookahead")

        columns = step_sizes.tolist(), orthogonal.tolist(), lookaheads.tolist()
        return [Coefficients(*each) for each in zip(*columns, strict=True)]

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
        """Returns the state of line 8.

        Args:
            state: before the round.
            old: the damping before it.
            values: the sample of the new anchor.
            sample: its layout.
            round: the round's number.
            lr: the learning rate at the end of its local steps.
            steps: their number.
        """
        new = replace(old, values=values)
        if self._has("damping"):
            undamped = self._for_workers(state, round) * self._for_missing_steps(state, round)
            new = old.after(values, sample, undamped)
        limit = self._max_boost(state, round + 1)
        if limit == 1:
            return new, None
        before = state.boost or Boost.at(old.values)
        boost = before.after(values, sample, steps, lr, limit)
        # Both answer the same overshoot, and together they would all but stop a tensor.
        fell = max(1.0, before.factor / boost.factor)
        return replace(new, factors=(new.factors * fell).clip(max=1)), boost

    @property
    def skew(self) -> Skew:
        """What to correct for, once the workers' data are known to differ."""
        # Where a gradient is small, Lion turns any error of its shift into a full step. Only those
        # of two workers are opposite, and cancel.
        is_limited = self.takes_signs and self.N > 2 and self._has("sign_correction")
        return Skew.MILD if is_limited else Skew.STRONG

    def correction_rates(self, skew: Skew) -> list[float]:
        """Returns the rate at which each tensor's shift follows the updates."""
        return drift_correction.rates_for(self.hidden, skew is Skew.MILD)

    def _for_workers(self, state: State, round: int, turn: int = step_size.WARM_UP) -> PerTensor:
        if self._falls_back(state, round) or not self._has("step_size"):
            return np.ones(len(self.hidden))
        adaptive = self.is_adaptive or not self._has("sgd_step_size")
        if adaptive and not self._has("step_size_cap"):
            return np.full(len(self.hidden), step_size.warmed_up(self.N**0.5, turn))
        return np.where(self.hidden, *self.gains(self.N, adaptive, turn))

    def _for_missing_steps(self, state: State, round: int) -> float:
        if state.boost is None or self._falls_back(state, round):
            return 1.0
        return state.boost.factor

    def _max_boost(self, state: State, round: int) -> float:
        # With fragments, a round may begin while another still changes the factor on all.
        if self.fragments > 1 or not self._has("missing_steps"):
            return 1.0
        if state.always_boosts:
            return limit_of_earlier_releases(self.N)
        if self.step_ratio == 1:
            return 1.0
        # The steps of machines that are away are not in the mean.
        step_ratio = min(self.step_ratio, self.N)
        return limit_for(step_ratio, max(self.gains(self.N, self.is_adaptive, round)))

    def _falls_back(self, state: State, round: int) -> bool:
        """Returns whether updates are neither lengthened nor orthogonalized."""
        # Not sooner, since overlapped rounds of the other fragments may have begun on some ranks.
        has_diverged = state.diverged is not None and round >= state.diverged + self.fragments
        return (self.needs_plain_mean and self._has("plain_mean")) or has_diverged

    def _has(self, part: Part) -> bool:
        return part not in self.without
