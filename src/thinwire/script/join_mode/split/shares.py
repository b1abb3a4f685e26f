"""Weights a part by the other parts' divisors, if its terms or passes have different divisors.

A *part* is one machine's samples of a batch, and a *term* is one sum or mean in its loss. A term's
*divisor* is the count by which its sum is divided, such as the number of labelled tokens. Each term
is scaled by this machine's share of that count over all machines. The machines exchange their
divisors in *notes*, which are flat lists of numbers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from math import isclose
from typing import NamedTuple

from torch import Tensor

from thinwire.script.join_mode.split.identities import TermId
from thinwire.script.join_mode.split.other_parts import OtherParts

REGULAR_PASSES = 32
"""The machines stop exchanging divisors once a single weight has sufficed in this many passes."""
TERMS_OF_NOTE = 16
"""Notes are padded to a multiple of this many terms, since all machines must send equal lengths."""
MIN_TERMS_OF_LOOP = 4


class LossPart(NamedTuple):
    """The sample count, loss terms and divisors that a machine reports to the others."""

    samples: float
    terms: list[TermId]
    divisors: list[float]

    def numbers(self) -> list[float]:
        """Encodes this part as a note: a flat, padded list of numbers."""
        numbers = [self.samples]
        for term, divisor in zip(self.terms, self.divisors, strict=True):
            numbers += [term.key, term.counts_all, divisor]
        return numbers + [0, 0, 0] * (-len(self.terms) % TERMS_OF_NOTE)

    @staticmethod
    def of(numbers: Sequence[float]) -> LossPart:
        """Decodes a note that `numbers` has produced."""
        # After the sample count, each term has (key, counts_all, divisor). Padding has the key 0.
        starts = [n for n in range(1, len(numbers), 3) if numbers[n]]
        terms = [TermId(int(numbers[n]), bool(numbers[n + 1])) for n in starts]
        return LossPart(numbers[0], terms, [numbers[n + 2] for n in starts])

    def by_name(self) -> dict[tuple[int, int], int]:
        """Returns each term's index, by its key and the number of earlier terms with that key."""
        keys = [term.key for term in self.terms]
        return {(key, keys[:index].count(key)): index for index, key in enumerate(keys)}


class DivisorShares:
    """Exchanges divisors to find this machine's share of each, unless one weight suffices.

    All machines see the same numbers, so they start and stop exchanging divisors in the same step.
    Before each backward pass, `LossDivisors` calls `pass_begins` and then `scales`.

    Attributes:
        has_other_terms: whether the parts of a step have had different terms.
        is_ambiguous: whether it was ever unclear which of this part's terms another part lacked.
    """

    def __init__(self, other_parts: OtherParts) -> None:
        self._other_parts = other_parts
        self._group: object = ()
        self._regular_passes = 0
        self._needs_shares = False
        self.is_ambiguous = False
        self._has_several_terms = False
        self.has_other_terms = False
        self._unshared_terms = 0
        self._accumulates = False
        self._must_query = False
        # The weight of each pass of the current step, and its share of all machines' weights.
        self._weight: tuple[float, float] | None = None

    def pass_begins(self, is_first: bool) -> None:
        """Records the start of a backward pass; `is_first` marks the first pass of a step."""
        self._accumulates |= not is_first
        if not is_first:
            return
        if self._group != self._other_parts.group:
            self._group = self._other_parts.group
            self._regular_passes = 0
            self._needs_shares = False
            self.has_other_terms = False
        self._must_query = bool(self._group) and (
            self._needs_shares or self._regular_passes < REGULAR_PASSES
        )
        self._weight = None

    def expect_other_terms(self) -> None:
        """Exchanges divisors in every pass from now on, since the parts had different terms."""
        self._needs_shares = True
        self._has_several_terms = True
        self.has_other_terms = True

    def take_terms(self) -> int:
        """Returns the number of terms since the last call whose divisors were not exchanged."""
        terms = self._unshared_terms
        self._unshared_terms = 0
        return terms

    def scales(
        self,
        divisors: Sequence[float | Tensor],
        identities: Iterable[TermId],
        samples: int,
        fraction: float,
        by_divisor: bool,
    ) -> tuple[float, list[float]] | None:
        """Returns a pass's weight, and a factor for each term; None if its usual weight holds.

        Args:
            divisors: the divisor of each term of the loss.
            identities: the identity of each term; only read if the other machines are queried.
            samples: the number of samples in this machine's part.
            fraction: see `OtherParts.rows`.
            by_divisor: whether the usual weight is the first divisor; otherwise it is `samples`.
        """
        self._has_several_terms |= len(divisors) > 1
        parts = []
        if self._must_query and (self._accumulates or self._has_several_terms or not by_divisor):
            local_part = LossPart(samples, list(identities), [*map(float, divisors)])
            rows = self._other_parts.rows("divisors", local_part.numbers(), fraction)
            parts = [*map(LossPart.of, rows)]
        if not parts:
            if not has_term_per_sample(len(divisors), samples):
                self._unshared_terms += len(divisors)
            return None
        all_samples = sum(part.samples for part in parts)
        if len({len(part.terms) for part in parts}) > 1:
            if all(has_term_per_sample(len(part.terms), part.samples) for part in parts):
                return None
            self.expect_other_terms()
        if self.has_other_terms:
            by_divisor = False  # The first divisor may belong to another term in each part.
            self.is_ambiguous |= are_ambiguous(parts)
            totals = [total_divisor(name, parts) for name in local_part.by_name()]
        else:
            totals = self._totals_of_same_terms(parts, by_divisor)
        if len(parts) < 2 or not 0 < fraction < 1:
            return None
        if self._weight is None:
            share = samples / all_samples
            unit = totals[0] if by_divisor else all_samples
            self._weight = share * (unit or all_samples), share
        weight, share = self._weight
        if self.has_other_terms and are_ambiguous(parts):
            return weight, [1.0] * len(divisors)
        # The mean over machines multiplies by `share`, so this leaves each term divisor / total.
        pairs = zip(local_part.divisors, totals, strict=True)
        return weight, [divisor / total / share if total else 0.0 for divisor, total in pairs]

    def _totals_of_same_terms(self, parts: Sequence[LossPart], by_divisor: bool) -> list[float]:
        """Returns each term's total divisor, and records whether one weight would have sufficed."""
        rows = [[part.samples, *part.divisors] for part in parts]
        totals = [sum(column) for column in zip(*rows, strict=True)]
        keys = [{term.key for term in part.terms} for part in parts]
        # Each part may have another optional term, or the same term may read other experts.
        common_keys = set.intersection(*keys)
        if common_keys and common_keys != set.union(*keys):
            self.is_ambiguous = True
        # The column of the usual weight: 0 for the samples, and 1 for the first divisor.
        usual = 1 if by_divisor and not self._accumulates else 0
        if all(_is_in_proportion(row, totals, usual) for row in rows):
            self._regular_passes += 1
        else:
            self._needs_shares = True
        return totals[1:]


def has_term_per_sample(terms: int, samples: float) -> bool:
    """Returns whether the loss seems to come from a loop over the samples.

    Such a loss has different terms in each part, but a single weight suffices.
    """
    return terms >= MIN_TERMS_OF_LOOP and terms % samples == 0


def total_divisor(name: tuple[int, int], parts: Sequence[LossPart]) -> float:
    """Returns the divisor that a term has in the whole batch."""
    matches = [(part, part.by_name()[name]) for part in parts if name in part.by_name()]
    total = sum(part.divisors[index] for part, index in matches)
    if matches and all(part.terms[index].counts_all for part, index in matches):
        # The samples of the parts that lack the term belong to its divisor, too.
        total *= sum(part.samples for part in parts) / sum(part.samples for part, _ in matches)
    return total


def are_ambiguous(parts: Sequence[LossPart]) -> bool:
    """Returns whether the parts have no term in common, or unequal numbers of identical terms."""
    counts = [Counter(term.key for term in part.terms) for part in parts]
    if not set.intersection(*map(set, counts)):
        return True
    return any(len({count[key] for count in counts} - {0}) > 1 for key in set().union(*counts))


def _is_in_proportion(row: Sequence[float], totals: Sequence[float], usual: int) -> bool:
    """Returns whether a machine has the same share of each divisor as of the usual weight."""
    scaled = [divisor * totals[usual] for divisor in row[1:]]
    return are_close(scaled, [total * row[usual] for total in totals[1:]])


def are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether numbers differ by no more than float16 may have rounded them."""
    return all(isclose(a, b, rel_tol=1e-3) for a, b in zip(first, second, strict=False))
