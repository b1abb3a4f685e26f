"""Decides from the measured harm how few bits a training tolerates.

A run starts at a safe width, because harm in its first steps lasts. It may use a narrower width
while the cost stays far below the limit, and gives it up as soon as the cost exceeds the limit.
After each such failure it waits longer before it tries again.

A *width* is a number of bits per gradient element, and the *floor* is the narrowest one that the
run may use. A *reading* is the result of a probe, which measures what compression costs the loss;
see probe.py. All members get the same readings with an exchange (one all-reduce), and so keep the
same `Guard`.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from thinwire.sync.gradients.widths import LADDER, SAFE_BITS
from thinwire.sync.reducer.frames import HarmReading

LIMIT = 0.015
"""A width that costs more than this share of the loss is given up."""
LIMIT_BELOW_ONE_BIT = LIMIT / 10
"""Factors of a very low rank cost about ten times what a probe shows."""


class Narrowing(NamedTuple):
    """A run at `bits` may use `fewer_bits` if its readings' root mean square is below `max_rms`."""

    bits: float
    fewer_bits: float
    max_rms: float


NARROWINGS = (
    Narrowing(16, 8, max_rms=0.003),
    Narrowing(8, 4, max_rms=0.003),
    Narrowing(4, 3, max_rms=0.003),
    Narrowing(4, 1, max_rms=0.0015),
    Narrowing(3, 1, max_rms=0.004),
    Narrowing(1, 0.5, max_rms=0.001),
)
"""In descending order of `bits`."""
MAX_ENERGY = 2.25
"""The *energy* is the sum of the squared norms of the mean's terms, over the mean's squared norm.
It is at most 1 for independent gradients, and larger if they cancel out, as the parts of a full
batch do. Their rounding errors do not cancel out, and that needs more than the safe width."""
MIN_READINGS = 6
FIRST_PATIENCE = 32
PATIENCE_GROWTH = 4
"""The next width is allowed after so many steps, and each failure multiplies that number."""
INTERVAL = 8
"""Every step is probed after a change of the width and after an alarming reading, else one in 8."""
SMOOTHING = 8
"""The running means cover about this many readings."""
MAX_READING = 6.0
"""A reading counts with at most this multiple of the limit, so that one outlier changes nothing."""


class Guard(NamedTuple):
    """The evidence about the harm of compression. Exchanges are named by their index in the group.

    Args:
        floor: the narrowest width that the training is known to tolerate.
        asked_bits: the user's `--min-bits`, which replaces the floor; 0 without one.
        layout: the `GradientInfo.layout` of the tensors that the evidence is about.
        patience: the number of steps at one width after which a narrower one may be allowed.
        since: the first exchange at the present width.
        readings: the number of readings at the present width.
        cost: their running mean, as a share of the loss.
        square: their running mean square. A stiff training shows in large readings of either sign.
        energy: the running mean of the machines' summed `HarmReading.energy`.
        is_alarmed: whether the last reading was above a limit.
    """

    floor: float = SAFE_BITS
    asked_bits: float = 0.0
    layout: int = 0
    patience: int = FIRST_PATIENCE
    since: int = 0
    readings: int = 0
    cost: float = 0.0
    square: float = 0.0
    energy: float = 0.0
    is_alarmed: bool = False

    @property
    def min_bits(self) -> float:
        """The narrowest width that the run may use."""
        return self.asked_bits or self.floor

    def is_probe_due(self, index: int) -> bool:
        """Returns whether the members measure the residuals that precede an exchange."""
        age = index - self.since
        return age > 0 and (age <= MIN_READINGS or self.is_alarmed or age % INTERVAL == 0)

    def prospects(self, bits: float, index: int) -> dict[float, int]:
        """Returns the widths below the floor, each with the steps after which it may be allowed.

        There are none once a training has had its chance: after a failure, after its patience, or
        if its probes cannot judge it.

        Args:
            bits: the present width.
            index: the next exchange.

        Example:
            >>> Guard().prospects(bits=4, index=4)  # 0.5 bits follow only after a time at 1 bit.
            {3: 30, 1: 30, 0.5: 64}
        """
        # The deciding reading arrives one exchange after its probe, and applies to the next.
        full_wait = self.patience + 2
        age = index - self.since if bits <= max(self.floor, SAFE_BITS) else 0
        is_unjudged = age > MIN_READINGS and not self.readings
        if self.patience > FIRST_PATIENCE or age >= full_wait or is_unjudged:
            return {}
        waits = {self.floor: -age}  # The floor was reached so many steps ago.
        for width, fewer, _ in NARROWINGS:
            if width in waits:
                waits.setdefault(fewer, waits[width] + full_wait)
        del waits[self.floor]
        return waits

    def restarted(self, index: int) -> Guard:
        """Returns the guard without its readings, for another width from an exchange on."""
        return self._replace(
            since=index, readings=0, cost=0.0, square=0.0, energy=0.0, is_alarmed=False
        )

    def for_other_tensors(self, layout: int, index: int) -> Guard:
        """Returns a new guard. Optimizers that take turns, as in a GAN, keep the safe width."""
        return Guard(asked_bits=self.asked_bits, layout=layout, since=index)

    def after(self, readings: Collection[HarmReading], bits: float, index: int) -> Guard:
        """Returns the guard after the members' readings of the probe before an exchange.

        Args:
            readings: one for each member that has computed a part of the step.
            bits: the width that the group uses.
            index: the exchange whose frames have carried the readings.
        """
        # The probe ran before exchange `index - 1`, on the residuals that `index - 2` had left.
        if index - 1 <= self.since:
            return self  # The residuals were those of another width.
        if not all(reading.is_known for reading in readings):
            return self._replace(floor=max(self.floor, SAFE_BITS), readings=0, is_alarmed=False)
        limit = LIMIT if bits >= 1 else LIMIT_BELOW_ONE_BIT
        cost = math.fsum(reading.cost for reading in readings)
        energy = math.fsum(reading.energy for reading in readings)
        guard = self._with_reading(cost, min(energy, MAX_READING * MAX_ENERGY), limit)
        cancels_out = guard.energy > MAX_ENERGY and guard.readings >= SMOOTHING // 2
        # The first readings count as if zeros had preceded them, so one alone proves nothing.
        is_harmful = guard.cost * min(1.0, guard.readings / SMOOTHING) > limit
        if cancels_out or is_harmful:
            failed_bits = max(SAFE_BITS if cancels_out else 0, bits if is_harmful else 0)
            return guard._raised_above(failed_bits)
        if index - self.since <= self.patience or guard.readings < MIN_READINGS:
            return guard
        rms = math.sqrt(guard.square)
        allowed = [n.fewer_bits for n in NARROWINGS if n.bits == bits and rms < n.max_rms]
        return guard._replace(floor=min([guard.floor, *allowed]))

    def _with_reading(self, cost: float, energy: float, limit: float) -> Guard:
        weight = 1 / min(self.readings + 1, SMOOTHING)
        bounded = max(-MAX_READING * limit, min(cost, MAX_READING * limit))
        return self._replace(
            readings=self.readings + 1,
            cost=self.cost + weight * (bounded - self.cost),
            square=self.square + weight * (bounded**2 - self.square),
            energy=self.energy + weight * (energy - self.energy),
            is_alarmed=cost > limit or energy > MAX_ENERGY,
        )

    def _raised_above(self, bits: float) -> Guard:
        """Returns the guard after a failure: with a floor above `bits`, and more patience."""
        floor = min((width for width in LADDER if width > bits), default=bits)
        if floor <= self.floor:
            return self
        return self._replace(floor=floor, patience=PATIENCE_GROWTH * self.patience)
