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

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import isclose, prod
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.script.join_mode.split.addends import is_watching_sums, term_contributions, watch_sums
from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.scalars import ScalarPart
from thinwire.script.join_mode.split.shares import (
    DivisorShares,
    LossPart,
    are_close,
    has_term_per_sample,
)
from thinwire.script.join_mode.split.terms import (
    LossGraph,
    Term,
    has_normalized_weights,
    shape_before_mask,
)

CHECKED_PASSES = 32
"""The number of passes whose divisors are checked. Each check synchronizes with the GPU."""
MIN_EQUAL_PASSES = 8
"""If a loss keeps the whole batch's shapes for this many parts, it does not use the cut batches."""
Divisor = float | Tensor


class Weighing(NamedTuple):
    """How one backward pass is weighted.

    Args:
        divisor: the pass's weight in the mean over machines; None if the graph shows no divisor.
        scales: for each term's node, the factor that turns its value into a whole-batch estimate.
    """

    divisor: Divisor | None = None
    scales: Mapping[Any, float] = MappingProxyType({})

    def estimate(self, node: Any, local_value: Tensor) -> Tensor | float:
        """Estimates the whole-batch value of a loss scalar. A term without labels adds nothing."""
        if set(self.scales.values()) <= {1}:
            return local_value
        if len(self.scales) == 1 and not is_watching_sums() and all(self.scales.values()):
            return next(iter(self.scales.values())) * local_value  # This avoids a GPU sync.
        value = float(local_value)
        addends = term_contributions(node, value, self.scales)
        if addends is None:
            return _common_value(list(self.scales.values()), 1.0) * value
        pairs = ((self.scales.get(term, 1.0), addend) for term, addend in addends.items())
        return sum(scale * addend for scale, addend in pairs if scale)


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
        ignores_parts: whether the loss's tensors have kept their shapes although batches are cut.
    """

    def __init__(
        self, other_parts: OtherParts | None = None, names: TermNames | None = None
    ) -> None:
        self._other_parts = other_parts or OtherParts()
        self.shares = DivisorShares(self._other_parts)
        self._names = names or TermNames()
        self.why_inexact = ""
        self.ignores_parts = False
        # Keyed by a term's index and operation, and by the number's position among its factors.
        self._numbers: dict[tuple[int, str, int], _History] = {}
        self._is_mean: dict[tuple[int, str], bool] = {}
        self._has_one_divisor: bool | None = None
        self._has_mask = False
        self._passes = 0
        self._term_counts: set[int] = set()
        self._first_divisors: list[float] = []
        self._first_shapes: list[tuple[int, ...]] = []
        self._first_samples = 0
        self._equal_passes = 0  # -1 once a smaller part has changed the loss's shapes.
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
            counts_of_terms = [float(divisor) for divisor in divisors]
            # A divisor that is no multiple of the sample count must count a subset.
            self._has_mask |= any(count != 1 and count % samples for count in counts_of_terms)
            self._check(counts_of_terms, samples, is_first)
            self._check_shapes([shape_before_mask(term) for term in terms], samples)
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
        # The values of the terms must be recorded before the first loss that needs them is added.
        if is_first and not has_term_per_sample(len(terms), samples):
            self._term_counts.add(len(graph.terms))
        has_optional_term = len(self._term_counts) > 1 or self.shares.has_other_terms
        has_scaled_term = len(graph.terms) > 1 and (self._has_mask or set(scales) != {1})
        if self._other_parts.group and (has_optional_term or has_scaled_term):
            watch_sums()
        nodes = [term.node for term in terms]
        return Weighing(divisor, dict(zip(nodes, scales, strict=True)))

    def of_value(self, graph: LossGraph, value: float, samples: int, whole: int) -> ScalarPart:
        """Describes a scalar with this value, so that the machines can combine their parts."""
        terms = graph.of_samples
        divisors, scales = self._read_all(terms, samples, whole)
        weights = [float(divisor) for divisor in divisors]
        identities = map(partial(self._names.identify, samples=samples), terms, divisors)
        nodes = [term.node for term in terms]
        addends = term_contributions(graph.scalars[0], value, nodes)
        if addends is None:
            values = [0.0] * len(terms)
            rest = _common_value(scales, 1.0) * value
        else:
            pairs = zip(nodes, scales, strict=True)
            values = [scale * addends.get(node, 0.0) for node, scale in pairs]
            rest = addends.get(None, 0.0)
        return ScalarPart(
            kind=zlib.crc32(repr(graph.kind).encode()),
            loss=LossPart(samples, list(identities), weights),
            values=values,
            rest=rest,
            weight=_common_value(weights, float(samples)),
            has_values=addends is not None,
        )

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

    def _check_shapes(self, shapes: list[tuple[int, ...]], samples: int) -> None:
        """Sets `ignores_parts` if parts smaller than the first keep giving the same shapes."""
        self._first_shapes = self._first_shapes or shapes
        if len(shapes) != len(self._first_shapes):
            return  # The loss has an optional term or one term per sample, which proves nothing.
        if samples < self._first_samples and self._equal_passes >= 0:
            self._equal_passes = self._equal_passes + 1 if shapes == self._first_shapes else -1
            self.ignores_parts = self._equal_passes >= MIN_EQUAL_PASSES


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
