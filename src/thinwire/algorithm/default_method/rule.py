"""The default method, as one of N workers runs it in each round.

    1  start     = anchor - lookahead residual                        lookahead.py
    2  end       = H steps from start, on gradient - shift            drift_correction.py
    3  learned   = start - end - weight decay                         update.py
    4  learned   = orthogonalize(learned), for a hidden matrix        orthogonalize.py
    5  step size = for N workers, for missing steps, damped           step_size.py, missing_steps.py
    6  update    = weight decay + step size learned                   update.py
    7  anchor    = anchor - mean of compress(update + residual)       algorithm/one_round.py
    8  damping and shift adapt to that move                           damping.py, non_iid.py

`Method` computes only a few numbers for each tensor, on the host. One loop then applies them.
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
"""The parts of the method that `without=` can switch off."""


class State(NamedTuple):
    """The method's state, which earlier rounds have determined.

    Args:
        damping: the factor on each tensor's step size, at most 1.
        boost: the factor for missing steps; None if none are missing.
        diverged: the round in which the run was found to diverge; None if it never was.
        always_boosts: whether the run began in a release that applied the boost to every run.
    """

    damping: PerTensor
    boost: Boost | None = None
    diverged: int | None = None
    always_boosts: bool = False


@dataclass(frozen=True)
class Method:
    """The default method for one run.

    Args:
        N: the number of workers.
        hidden: whether each tensor is a hidden matrix.
        gains: `Evened.gains`, which follows step_size.py unless a subclass overrides it.
        is_adaptive: whether the inner optimizer normalizes its steps, as Adam and Muon do.
        takes_signs: whether the optimizer moves all elements equally far, as Lion does.
        needs_plain_mean: whether the optimizer's steps depend on the weights, as Prodigy's do.
        fragments: the number of parts of the model that are exchanged in turn.
        without: the `PARTS` that are off.
        step_ratio: the script's number of steps on one machine, divided by this run's number.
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
        """Returns each tensor's coefficients for lines 1, 4 and 5 of the module's docstring."""
        warmed_up = self._for_workers(state, round, turn=round // self.fragments)
        damped = np.minimum(warmed_up, self._for_workers(state, round) * state.damping)
        step_sizes = damped * self._for_missing_steps(state, round)

        # Longer weak directions would keep an oscillation going, so they are damped, too.
        orthogonal = state.damping * self.hidden
        orthogonal *= self._has("orthogonalization") and not self._falls_back(state, round)

        # The boost stands in for missing steps, so it does not shorten the lookahead.
        lookaheads = lookahead.fractions(damped) * self._has("lookahead")

        columns = step_sizes.tolist(), orthogonal.tolist(), lookaheads.tolist()
        return [Coefficients(*row) for row in zip(*columns, strict=True)]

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
        """Returns the damping and the boost after a round: line 8 of the module's docstring.

        Args:
            state: the state before the round.
            old: the damping before the round.
            values: the sample of the new anchor.
            sample: the layout of `values`.
            round: the round's number.
            lr: the learning rate at the end of the round's local steps.
            steps: the number of local steps in the round.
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
        # Boost and damping react to the same overshoot, and together would almost stop a tensor.
        boost_drop = max(1.0, before.factor / boost.factor)
        return replace(new, factors=(new.factors * boost_drop).clip(max=1)), boost

    @property
    def skew(self) -> Skew:
        """The strength of the correction, once the workers' data are known to be non-IID."""
        # Where a gradient is small, Lion turns any error in the shift into a full step. These
        # errors cancel only with two workers, whose shifts are opposite.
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
        # With fragments, a round may begin while another round still changes the shared factor.
        if self.fragments > 1 or not self._has("missing_steps"):
            return 1.0
        if state.always_boosts:
            return limit_of_earlier_releases(self.N)
        if self.step_ratio == 1:
            return 1.0
        # Absent machines contribute no steps to the mean.
        step_ratio = min(self.step_ratio, self.N)
        return limit_for(step_ratio, max(self.gains(self.N, self.is_adaptive, round)))

    def _falls_back(self, state: State, round: int) -> bool:
        """Returns whether updates are neither lengthened nor orthogonalized."""
        # Not sooner, since overlapped rounds of the other fragments may have begun on some ranks.
        has_diverged = state.diverged is not None and round >= state.diverged + self.fragments
        return (self.needs_plain_mean and self._has("plain_mean")) or has_diverged

    def _has(self, part: Part) -> bool:
        return part not in self.without
