"""Chooses the bits of a gradient's entries, or local steps, by the link and the step.

Four bits end at the loss of exact gradients, and two nearly so. More are taken where they cost
little, since the weights then stay nearer to one machine's.
"""

from __future__ import annotations

from typing import NamedTuple

from thinwire.algorithm import waits
from thinwire.algorithm.waits import Wait
from thinwire.base.units import format_seconds
from thinwire.gradients.codec import BITS, encoded_bytes

LOCAL = 0
"""Stands for local steps, in the place of a number of bits."""
SAFE_BITS = 4
LITTLE_SHARE = 0.01
LITTLE_SECONDS = 0.002
"""More bits cost little if they add this share of a step, or these seconds."""
MIN_GAIN = 1.15
"""Two bits, and then local steps, are taken only if the better way needs so many times as long."""
LOCAL_SLOWDOWN = 1.05
LOCAL_SECONDS = 0.005
"""A local step takes so much longer than a plain one: by waits for rounds, and by its hooks."""
STEPS_OF_ROUND = 8
MIN_STEPS = 4
"""So many steps in a row must call for other bits."""
MIN_STEPS_FOR_LOCAL = 16
MIN_LOST_SECONDS = 5.0
MAX_LOST_SECONDS = 60.0
"""Local steps are for good. They need so many steps in a row, which have lost the first number of
seconds; or two that have lost the second."""


class HiddenTransfer(NamedTuple):
    """What a backward pass hides of a gradient's transfer.

    Args:
        seconds: from its first bucket to its end.
        share: of the transfer that has run in that time.
    """

    seconds: float = 0.0
    share: float = 0.0


class StepCosts(NamedTuple):
    """What decides the time of a step.

    Args:
        step: the seconds in which the slowest machine computes its part.
        link: the time of an exchange, for each byte of one body.
        entries: of a gradient.
        round: the seconds for which a round of local steps would compute.
        overlap: with the backward pass.
    """

    step: float
    link: Wait
    entries: int
    round: float = 0.0
    overlap: HiddenTransfer = HiddenTransfer()

    def transfer(self, bits: int) -> float:
        """Returns the seconds for which a gradient of so many bits is on the link."""
        return self.link.per_byte * encoded_bytes(self.entries, bits)

    def is_cheap(self, bits: int, slack: float = 1.0) -> bool:
        """Returns whether these bits add little to four. A hidden transfer costs the host, too."""
        little = max(LITTLE_SHARE * self.step, LITTLE_SECONDS)
        return self.transfer(bits) <= self.transfer(SAFE_BITS) + slack * little

    def seconds(self, bits: int) -> float:
        """Returns the time of a step with so many bits, or with `LOCAL`."""
        if bits == LOCAL:
            return LOCAL_SLOWDOWN * self.step + LOCAL_SECONDS + self.round / STEPS_OF_ROUND
        transfer = self.transfer(bits)
        hidden = min(self.overlap.seconds, self.overlap.share * transfer)
        return self.step + self.link.latency + transfer - hidden


def best_bits(costs: StepCosts, may_be_local: bool = True) -> int:
    """Returns the most bits that cost little time; `LOCAL` if local steps are clearly faster.

    Example:
        >>> links = (Wait(0.001, 8 / (mbit * 1e6)) for mbit in (10_000, 1000, 300, 150, 50))
        >>> [best_bits(StepCosts(1.0, link, 10_000_000)) for link in links]
        [8, 4, 4, 2, 0]
    """
    safe = costs.seconds(SAFE_BITS)
    fewest = min(BITS)
    if may_be_local and costs.seconds(fewest) > MIN_GAIN * costs.seconds(LOCAL):
        return LOCAL
    rival = costs.seconds(LOCAL if may_be_local else fewest)
    if safe > MIN_GAIN * rival:
        return fewest
    return max(filter(costs.is_cheap, BITS))


class Choice(NamedTuple):
    """The bits of a group's next step, and the evidence against them.

    Args:
        bits: one of `BITS`, or `LOCAL`.
        steps: in a row that have called for other bits.
        slow_steps: in a row in which local steps would have been clearly faster.
        lost: the seconds that these would have saved.
    """

    bits: int
    steps: int = 0
    slow_steps: int = 0
    lost: float = 0.0

    def after_step(self, costs: StepCosts, may_be_local: bool) -> Choice:
        """Returns the choice after a further step. A link that slows down first costs bits."""
        best = best_bits(costs, may_be_local)
        slow_steps = 0
        lost = 0.0
        if best == LOCAL:
            slow_steps = self.slow_steps + 1
            lost = self.lost + costs.seconds(self.bits) - costs.seconds(LOCAL)
            is_lasting = slow_steps >= MIN_STEPS_FOR_LOCAL and lost >= MIN_LOST_SECONDS
            if is_lasting or (slow_steps > 1 and lost >= MAX_LOST_SECONDS):
                return Choice(LOCAL)
            best = best_bits(costs, may_be_local=False)
        # The times are noisy, so bits that have cost little may cost up to twice that.
        is_cheap = costs.is_cheap(self.bits, slack=2)
        is_right = best == self.bits or (SAFE_BITS <= best < self.bits and is_cheap)
        steps = 0 if is_right else self.steps + 1
        if steps >= MIN_STEPS:
            return Choice(best, 0, slow_steps, lost)
        return Choice(self.bits, steps, slow_steps, lost)


def sizes_of_probe(entries: int) -> list[int]:
    """Returns the bytes of a probe's transfers, which grow up to those of a gradient.

    Example:
        >>> sizes_of_probe(2_560_000)
        [5312, 21250, 85000, 340000, 1360000]
    """
    sizes = [
        max(
            min(encoded_bytes(entries, SAFE_BITS), waits.MAX_PROBE),
            8 * max(1, int(waits.MIN_PROBE)),
        )
    ]
    while sizes[0] // waits.PROBE_GROWTH >= max(1, waits.MIN_PROBE):
        sizes.insert(0, sizes[0] // waits.PROBE_GROWTH)
    return sizes


def why_local(costs: StepCosts) -> str:
    """Returns why a link does not afford synchronous steps."""
    wait = costs.seconds(min(BITS)) - costs.step
    return (
        f"even gradients of {min(BITS)} bits would add {format_seconds(wait)} to each step of "
        f"{format_seconds(costs.step)}"
    )
