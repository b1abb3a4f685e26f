"""Makes the mean of the parts' gradients the gradient of the whole batch.

A *part* is one machine's samples of a batch, and a *term* is one sum or mean in its loss. A part's
loss is S / D, where S is a sum and the divisor D counts samples, tokens, a mask, or weights. The
whole batch's loss is sum(S) / sum(D), which is the mean of the parts' losses, each weighted by its
D. A term that grows with the number of samples, as a sum does, is first multiplied by the ratio of
the batch size to the part's size.

One weight does not suffice for terms with different divisors, or for several passes in a step. The
machines then exchange their divisors before each pass, and scale each term by its own share.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import isclose, prod
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.shares import DivisorShares, are_close
from thinwire.script.join_mode.split.terms import LossGraph, Term, has_normalized_weights

CHECKED_PASSES = 32
"""The number of passes whose divisors are checked. Each check synchronizes with the GPU."""
Divisor = float | Tensor


class Weighing(NamedTuple):
    """How one backward pass is weighted.

    Args:
        divisor: the pass's weight in the mean over machines; None if the graph shows no divisor.
        scales: for each term's node, the factor that turns its value into a whole-batch estimate.
    """

    divisor: Divisor | None = None
    scales: Mapping[Any, float] = MappingProxyType({})

    @property
    def keeps_values(self) -> bool:
        """Whether the part's values are the estimates."""
        return set(self.scales.values()) <= {1}

    def estimate(self, scalar: Tensor) -> Tensor:
        """Estimates the whole batch's value of a loss, or of some of its terms.

        A scalar whose terms have different factors keeps the part's value.
        """
        value = scalar.data
        if self.keeps_values:
            return value
        scales = [self.scales.get(term.node, 1.0) for term in LossGraph(scalar).terms]
        estimate = _common_value(scales, 1.0) * value
        # A term without any label in this part is NaN, which says nothing about the whole batch.
        return estimate if all(scales) else estimate.masked_fill(estimate.isnan(), 0)


@dataclass
class _History:
    """The values of one Python number in a loss, which may be a constant or a count."""

    value: float
    samples: int
    has_varied: bool = False
    has_had_other_samples: bool = False
    powers: tuple[int, ...] = (1, -1)  # Each n for which value ~ samples**n has held so far.

    def add(self, value: float, samples: int) -> None:
        self.has_varied |= value != self.value
        self.has_had_other_samples |= samples != self.samples
        growth = samples / self.samples
        self.powers = tuple(n for n in self.powers if isclose(value, self.value * growth**n))

    @property
    def power(self) -> int:
        """1 if the number proved proportional to the sample count, -1 if to its inverse; else 0."""
        return self.powers[0] if len(self.powers) == 1 else 0

    def is_count(self, whole: int) -> bool:
        """Returns whether the number seems to count the part's items; `whole` is the batch size."""
        if self.has_varied or self.has_had_other_samples:
            return self.has_varied
        # No evidence yet: guess that a multiple of the part's size counts it.
        return self.value % self.samples == 0 and (self.value != whole or self.samples == whole)


class LossDivisors:
    """Weights the backward passes of one training. `LoaderSplit` calls `weigh` before each.

    Args:
        other_parts: queries the machines that compute the other parts.
        names: identifies loss terms across machines.

    Attributes:
        shares: exchanges divisors with the other machines.
        why_inexact: why no single weight reproduces a single machine's step; "" if a weight does.
    """

    def __init__(
        self, other_parts: OtherParts | None = None, names: TermNames | None = None
    ) -> None:
        self._other_parts = other_parts or OtherParts()
        self.shares = DivisorShares(self._other_parts)
        self._names = names or TermNames()
        self.why_inexact = ""
        # Keyed by a term's index and operation, and by the number's position among its factors.
        self._numbers: dict[tuple[int, str, int], _History] = {}
        self._is_mean: dict[tuple[int, str], bool] = {}
        self._has_one_divisor: bool | None = None
        self._passes = 0
        self._first_divisors: list[float] = []
        self._first_samples = 0
        self._previous_divisors: list[float] = []

    def weigh(
        self,
        graph: LossGraph,
        samples: int,
        whole: int,
        is_first: bool,
        counts: bool = True,
        has_ranks: bool = False,
    ) -> Weighing:
        """Prepares a backward pass, and returns how it is weighted.

        Args:
            graph: the graph of the pass's loss.
            samples: the number of samples in this machine's part.
            whole: the number of samples in the whole batch.
            is_first: whether this is the first pass of its step.
            counts: False if other machines train on these samples.
            has_ranks: whether DDP averages the gradients with those of other ranks. A machine's
                weight is then its sample count, and each rank corrects for its own divisors.
        """
        self.shares.pass_begins(is_first)
        terms = graph.of_samples
        if not terms:
            return Weighing()
        divisors, scales = self._read_all(terms, samples, whole)
        if self._passes < (CHECKED_PASSES if samples < whole else 1):
            self._passes += 1
            self._check([*map(float, divisors)], samples, is_first)
        by_divisor = bool(self._has_one_divisor) and not has_ranks
        divisor = divisors[0] if by_divisor else samples
        identities = map(partial(self._names.identify, samples=samples), terms, divisors)
        fraction = samples / whole if counts else 0.0
        if agreed := self.shares.scales(divisors, identities, samples, fraction, by_divisor):
            divisor, factors = agreed
            scales = [scale * factor for scale, factor in zip(scales, factors, strict=True)]
        for term, scale in zip(terms, scales, strict=True):
            if samples < whole:
                _correct(term, scale)
        nodes = [term.node for term in terms]
        return Weighing(divisor, dict(zip(nodes, scales, strict=True)))

    def common_divisor(self, graph: LossGraph, samples: int, whole: int) -> float:
        """Returns the divisor that all terms of a scalar share; `samples` if there is none."""
        divisors, _ = self._read_all(graph.of_samples, samples, whole)
        return _common_value([*map(float, divisors)], float(samples))

    def _read_all(
        self, terms: Sequence[Term], samples: int, whole: int
    ) -> tuple[list[Divisor], list[float]]:
        """Returns each term's divisor, and the factor that scales the term to the whole batch."""
        pairs = [self._read(index, term, samples, whole) for index, term in enumerate(terms)]
        divisors = [divisor for divisor, _ in pairs]
        return divisors, [(whole / samples) ** degree for _, degree in pairs]

    def _read(self, index: int, term: Term, samples: int, whole: int) -> tuple[Divisor, int]:
        """Returns a term's divisor, and the power of the sample count with which the term grows."""
        divisors: list[Any] = [] if term.entries is None else [term.entries]
        degree = 0
        for position, factor in reversed([*enumerate(term.factors)]):
            if isinstance(factor.value, Tensor):
                divisors += [factor.value] if factor.divides else []
                continue
            key = (index, term.node.name(), position)
            history = self._numbers.setdefault(key, _History(factor.value, samples))
            history.add(factor.value, samples)
            if factor.divides and not divisors and history.is_count(whole):
                divisors.append(factor.value)
            else:
                degree += -history.power if factor.divides else history.power
        if divisors:
            return prod(divisors), degree
        name = (index, term.node.name())
        if name not in self._is_mean:
            self._is_mean[name] = has_normalized_weights(term)
        if not self._is_mean[name]:
            degree += 1  # A plain sum grows with the samples.
        return samples, degree

    def _check(self, divisors: list[float], samples: int, is_first: bool) -> None:
        """Sets `why_inexact` if one weight per step cannot stand for these divisors.

        One weight suffices if the divisors are *regular*, which means proportional to the sample
        count. It also suffices if all terms and all passes of the step have the same divisor.
        """
        if self._has_one_divisor is None:
            # All machines must use the same unit for their weights, so this choice is final.
            self._has_one_divisor = are_close(divisors, divisors[:1] * len(divisors))
            self._first_divisors = divisors
            self._first_samples = samples
        # The first loss may have lacked some terms.
        new_divisors = divisors[len(self._first_divisors) :]
        self._first_divisors = [
            *self._first_divisors,
            *(d * self._first_samples / samples for d in new_divisors),
        ]
        by_samples = [d * samples / self._first_samples for d in self._first_divisors]
        is_regular = are_close(divisors, by_samples)
        is_one = self._has_one_divisor and are_close(divisors, divisors[:1] * len(divisors))
        is_same_in_step = is_first or are_close(divisors, self._previous_divisors)
        self._previous_divisors = divisors
        if not (is_regular or is_one):
            self.why_inexact = "the loss adds means with different divisors"
        elif not (is_regular or is_same_in_step):
            self.why_inexact = "the script accumulates batches whose losses have unequal divisors"


def _common_value(numbers: list[float], default: float) -> float:
    return numbers[0] if numbers and are_close(numbers, numbers[:1] * len(numbers)) else default


def _correct(term: Term, scale: float) -> None:
    """Scales a term's gradient, and makes it zero, not NaN, if the part has no label."""
    if scale != 1:
        term.node.register_prehook(
            lambda grads: tuple(g if g is None else g * scale for g in grads)
        )
    for factor in term.factors:
        if factor.divides and (isinstance(factor.value, Tensor) or not factor.value):
            factor.node.register_hook(partial(_zero_without_divisor, factor.value))


def _zero_without_divisor(divisor: Divisor, grads: Sequence[Tensor | None], _: Any) -> Any:
    is_empty = divisor == 0 if isinstance(divisor, Tensor) else torch.tensor(True, device="cpu")
    return tuple(g if g is None else g.masked_fill(is_empty.to(g.device), 0) for g in grads)
