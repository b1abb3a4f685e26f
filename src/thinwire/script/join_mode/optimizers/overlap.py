"""Finds out from round metadata whether two machines train on the same samples.

A machine with a sharded loader sends digests of its first batches. Any other machine sends a sketch
of its inputs: a short bit string that is similar for the same samples, even after augmentation.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from thinwire.local_steps.store_rounds.metadata import DataEvidence
from thinwire.script.join_mode.watch.content import are_same_batches

MAX_SKETCH_BITS = 64
"""The maximum number of bits in one round's sketch."""
SKETCH_SAMPLES_PER_STEP = 8
"""A sketch has one bit for each of this many samples at the start of a step's batch."""
MIN_EQUAL_BIT_FRACTION = 0.75
"""Two sketches match if at least this fraction of their bits is equal."""
MIN_MATCHING_SKETCHES = 3
"""Two machines have the same samples if this many consecutive sketches match.

By chance that happens once in 1e13 times.
"""
MIN_EQUAL_BATCHES = 8
"""Overlap is proven once this many distinct batches were equal on both machines at equal steps."""


@dataclass
class _Bits:
    """How many bits of two machines' sketches were compared, and how many were equal."""

    compared: int = 0
    equal: int = 0


@dataclass
class Overlap:
    """Collects the evidence that one other machine trains on the same samples as this machine.

    Args:
        incarnation: identifies the other machine's present start; a restart needs a new `Overlap`.
    """

    incarnation: int
    _pending: _Bits = field(default_factory=_Bits)
    _total: _Bits = field(default_factory=_Bits)
    _matches: deque[bool] = field(default_factory=lambda: deque(maxlen=MIN_MATCHING_SKETCHES))
    _own_digests: list[int] = field(default_factory=list)
    _other_digests: list[int] = field(default_factory=list)

    def add(self, own: DataEvidence, other: DataEvidence) -> None:
        """Adds the digests and sketches that both machines have sent in a round."""
        self._own_digests += own.digests
        self._other_digests += other.digests
        self._add_sketches(own.sketch, other.sketch)

    def _add_sketches(self, own_sketch: int, other_sketch: int) -> None:
        if own_sketch.bit_length() != other_sketch.bit_length():
            return
        # Neither count includes the leading 1 bit.
        bits = own_sketch.bit_length() - 1
        one_bits = own_sketch.bit_count() - 1
        # Inputs that are constant, or only grow, give equal sketches even for different data.
        if not bits / 8 < one_bits < 7 * bits / 8:
            return
        for count in (self._total, self._pending):
            count.compared += bits
            count.equal += bits - (own_sketch ^ other_sketch).bit_count()
        # Short rounds give few bits, so they are collected until they make a complete sketch.
        pending = self._pending
        if pending.compared >= MAX_SKETCH_BITS - SKETCH_SAMPLES_PER_STEP:
            self._matches.append(pending.equal >= MIN_EQUAL_BIT_FRACTION * pending.compared)
            self._pending = _Bits()

    @property
    def is_proven(self) -> bool:
        """Whether the machines have trained on the very same batches, step by step."""
        has_equal_inputs = self.is_likely and self._total.equal == self._total.compared
        return has_equal_inputs or are_same_batches(
            self._own_digests, self._other_digests, MIN_EQUAL_BATCHES
        )

    @property
    def is_likely(self) -> bool:
        """Whether the machines' latest inputs were as similar as augmented copies of a sample."""
        return sum(self._matches) == MIN_MATCHING_SKETCHES

    @property
    def was_likely_throughout(self) -> bool:
        """Like `is_likely`, but requires a closer match, for a run too short for three sketches."""
        required = 0.9 * self._total.compared
        has_enough_bits = required >= 40  # Fewer bits may match by chance.
        return has_enough_bits and self._total.equal >= required
