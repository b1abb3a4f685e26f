"""Assembles a scalar of the whole batch from its parts, which may have different terms.

A *part* is one machine's samples of the batch, a *term* is one sum or mean over them, and a *note*
is a list of numbers that the machines exchange. The notes of all machines must have the same topic
and length. Otherwise the step continues without notes, and a term that only some parts have could
not be weighted in the backward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from thinwire.script.join_mode.split.other_parts import weighted_mean
from thinwire.script.join_mode.split.shares import (
    TERMS_OF_NOTE,
    LossPart,
    are_ambiguous,
    total_divisor,
)


class ScalarPart(NamedTuple):
    """One machine's description of a scalar. All values are estimates for the whole batch.

    Args:
        kind: a checksum of `LossGraph.kind`.
        loss: the scalar's terms and their divisors.
        values: the value of each term; zeros if the values are not known.
        rest: the remainder of the scalar that `values` does not account for.
        weight: the weight of `rest` in the mean over machines.
        has_values: whether the values of the terms are known.
    """

    kind: int
    loss: LossPart
    values: list[float]
    rest: float
    weight: float
    has_values: bool

    def numbers(self) -> list[float]:
        """Encodes this part as a note: a flat, padded list of numbers."""
        padding = [0.0] * (-len(self.values) % TERMS_OF_NOTE)
        head = [self.kind, self.has_values, self.weight]
        return [*head, *self.loss.numbers(), *self.values, *padding, self.rest]

    @staticmethod
    def of(numbers: Sequence[float]) -> ScalarPart:
        """Decodes a note that `numbers` has produced."""
        kind, has_values, weight, samples, *term_data, rest = numbers
        # A term has three numbers in `LossPart`, and a value.
        first_value = len(term_data) * 3 // 4
        loss = LossPart.of([samples, *term_data[:first_value]])
        values = term_data[first_value : first_value + len(loss.terms)]
        return ScalarPart(int(kind), loss, values, rest, weight, bool(has_values))


def _have_same_terms(parts: Sequence[ScalarPart]) -> bool:
    """Returns whether all machines have computed their scalars by the same operations."""
    return len({(part.kind, len(part.values)) for part in parts}) == 1


def whole_scalar(parts: Sequence[ScalarPart]) -> float | None:
    """Returns the whole batch's value; None if the machines seem to have read different scalars."""
    losses = [part.loss for part in parts]
    if not _have_same_terms(parts) and are_ambiguous(losses):
        return None
    remainders = [part.rest for part in parts]
    samples = [loss.samples for loss in losses]
    if all(part.has_values for part in parts):
        return weighted_mean(remainders, samples) + _sum_of_terms(parts)
    if _have_same_terms(parts) and not any(part.has_values for part in parts):
        return weighted_mean(remainders, [part.weight for part in parts])
    return weighted_mean([part.rest + sum(part.values) for part in parts], samples)


def _sum_of_terms(parts: Sequence[ScalarPart]) -> float:
    """Returns the sum of the terms, each averaged over the parts with its divisors as weights."""
    if _have_same_terms(parts):
        values = zip(*(part.values for part in parts), strict=True)
        divisors = zip(*(part.loss.divisors for part in parts), strict=True)
        return sum(map(weighted_mean, values, divisors))
    losses = [part.loss for part in parts]
    whole = 0.0
    for part in parts:
        for name, index in part.loss.by_name().items():
            if divisor := part.loss.divisors[index]:  # A term without any label is NaN.
                whole += part.values[index] * divisor / total_divisor(name, losses)
    return whole
