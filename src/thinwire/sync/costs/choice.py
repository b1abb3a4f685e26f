"""Chooses the bits of a gradient's elements, or local steps, from the link and the step.

Four bits end at the loss of exact gradients. Fewer are taken only where they are clearly faster,
and more where they cost little, since the weights then stay nearer to one machine's.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from thinwire.algorithm import waits
from thinwire.algorithm.routes import TWO_WAY, MeasuredLink
from thinwire.algorithm.waits import Wait
from thinwire.base.units import format_seconds
from thinwire.sync.gradients.widths import WIDTHS, format_width, gradient_bytes, is_low_rank
from thinwire.sync.reducer.buckets import MAX_BUCKETS, MIN_BUCKET

LOCAL = 0
"""Stands for local steps, in the place of a number of bits."""
SAFE_BITS = 4
DEFAULT_MIN_BITS = 0.5
"""A run takes fewer bits only if the user allows it, since they cost noticeably more loss."""
FACTORING_ON_CPU = 6e-9
FACTORING_ON_GPU = 2e-10
"""The seconds that low-rank factors add to a step for each element: on one core, and on a GPU."""
MAX_FACTORING_THREADS = 4
LITTLE_SHARE = 0.01
LITTLE_SECONDS = 0.002
"""More bits cost little if they add this share of a step, or these seconds."""
MIN_GAIN = 1.15
"""Fewer bits, and then local steps, are taken only if the better way is so many times slower."""
LOCAL_SLOWDOWN = 1.05
LOCAL_SECONDS = 0.005
"""A local step takes so much longer than a plain one: by waits for rounds, and by its hooks."""
STEPS_OF_ROUND = 8
MIN_STEPS = 4
"""So many steps in a row must call for other bits."""
MIN_SAVED_SECONDS = 0.01
"""Fewer bits must also save so much in a step. Less than that may be the work of a busy host."""
MIN_RECOVERY = 1.5
"""A run that has fallen below four bits rises once its link is so many times as fast as it was."""
BACKWARD_SHARE = 2 / 3
"""Of the time of a forward and a backward pass."""
MIN_SLOW_SECONDS = 600.0
"""Local steps are for good. So they must have been faster in every step of so many seconds."""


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
        factoring: the seconds that low-rank factors would add to a step.
        min_bits: the fewest bits that the user and the model's shapes allow.
    """

    step: float
    link: Wait
    entries: int
    round: float = 0.0
    overlap: HiddenTransfer = HiddenTransfer()
    factoring: float = 0.0
    min_bits: float = DEFAULT_MIN_BITS

    @property
    def load(self) -> float:
        """The time of an exchange of four bits, as a share of the step's."""
        return (self.link.latency + self.transfer(SAFE_BITS)) / max(self.step, LITTLE_SECONDS)

    @property
    def safe_bits(self) -> float:
        """The bits that a run takes unless it has a reason for others."""
        return max(SAFE_BITS, self.min_bits)

    def transfer(self, bits: float) -> float:
        """Returns the seconds for which a gradient of so many bits is on the link."""
        return self.link.per_byte * gradient_bytes(self.entries, bits)

    def is_cheap(self, bits: float, slack: float = 1.0) -> bool:
        """Returns whether these bits add little time. A hidden transfer costs the host, too."""
        little = max(LITTLE_SHARE * self.step, LITTLE_SECONDS)
        return self.transfer(bits) <= self.transfer(self.safe_bits) + slack * little

    def seconds(self, bits: float) -> float:
        """Returns the time of a step with so many bits, or with `LOCAL`."""
        if bits == LOCAL:
            return LOCAL_SLOWDOWN * self.step + LOCAL_SECONDS + self.round / STEPS_OF_ROUND
        computing = self.step + (self.factoring if is_low_rank(bits) else 0.0)
        return computing + self.link.latency + self.transfer(bits) - self.hidden(bits)

    def hidden(self, bits: float) -> float:
        """Returns the seconds of that transfer that overlap the backward pass."""
        return min(self.overlap.seconds, self.overlap.share * self.transfer(bits))

    def seconds_by_width(self) -> dict[float, float]:
        """Returns the time of a step at `safe_bits`, and at each allowed width below that."""
        safe_bits = self.safe_bits
        return {bits: self.seconds(bits) for bits in WIDTHS if self.min_bits <= bits <= safe_bits}


def factoring_seconds(entries: int, device: torch.device) -> float:
    """Estimates `StepCosts.factoring` for a gradient with so many elements on a device."""
    if device.type == "cuda":
        return entries * FACTORING_ON_GPU
    return entries * FACTORING_ON_CPU / min(MAX_FACTORING_THREADS, torch.get_num_threads())


def gradients_on_link(machines: int, owners: int | None = None) -> float:
    """Returns how many the busiest link carries each way in a step; by default all own shards.

    Example:
        >>> gradients_on_link(2), gradients_on_link(8), gradients_on_link(8, owners=1)
        (1.0, 1.75, 7.0)
    """
    return 1 + (machines - 2) / (owners or machines)


def expected_wait(link: MeasuredLink, machines: int) -> Wait:
    """Returns that of an exchange before any is measured, given the slowest link."""
    per_byte = max(link.up, link.down) + TWO_WAY * min(link.up, link.down)
    return Wait(link.trip, gradients_on_link(machines) * per_byte)


def expected_overlap(last_pass: float, entries: int) -> HiddenTransfer:
    """Returns the overlap before any is measured, given the seconds of the last micro-batch."""
    buckets = min(MAX_BUCKETS, entries // MIN_BUCKET)
    # The last bucket is complete only at the end, and the one before it is still being summed.
    share = max(0, buckets - 2) / max(1, buckets)
    return HiddenTransfer(BACKWARD_SHARE * share * last_pass, share)


def best_bits(costs: StepCosts, may_be_local: bool = True) -> float:
    """Returns the most bits that cost little time; `LOCAL` if local steps are clearly faster.

    Example:
        >>> links = (Wait(0.001, 8 / (mbit * 1e6)) for mbit in (10_000, 300, 150, 50, 25, 10))
        >>> [best_bits(StepCosts(1.0, link, 10_000_000)) for link in links]
        [8, 4, 2, 1, 0.5, 0]
    """
    seconds = costs.seconds_by_width()
    fastest = min(seconds.values())
    if may_be_local and fastest > MIN_GAIN * costs.seconds(LOCAL):
        return LOCAL
    affordable = max(MIN_GAIN * fastest, fastest + MIN_SAVED_SECONDS)
    best = max(bits for bits in seconds if seconds[bits] <= affordable)
    return max(filter(costs.is_cheap, WIDTHS)) if best == costs.safe_bits else best


class Choice(NamedTuple):
    """The bits of a group's next step, and the evidence against them.

    Times are noisy, so a link near a limit would cross it again and again. But a run rises above
    four bits only once, and takes back a fall below four only if the link has really changed. So
    on a steady link the bits change at most twice.

    Args:
        bits: one of `WIDTHS`.
        steps: in a row that have called for other bits.
        slow_steps: in a row in which local steps would have been clearly faster.
        slow_seconds: what these have taken.
        may_rise: whether it may still choose more than four bits.
        load_at_fall: the `StepCosts.load` at which its bits have last changed.
    """

    bits: float
    steps: int = 0
    slow_steps: int = 0
    slow_seconds: float = 0.0
    may_rise: bool = True
    load_at_fall: float = math.inf

    @property
    def is_too_slow(self) -> bool:
        """Whether the link has long been too slow for synchronous steps."""
        return self.slow_steps >= 2 * MIN_STEPS and self.slow_seconds >= MIN_SLOW_SECONDS

    def afresh(self) -> Choice:
        """Returns the same bits without any evidence against them, for other members."""
        return self._replace(steps=0, slow_steps=0, slow_seconds=0.0)

    def after_step(
        self, costs: StepCosts, may_be_local: bool, seconds: float, is_host_busy: bool = False
    ) -> Choice:
        """Returns the choice after a further review, so many seconds after the last one.

        On a busy host the link may only seem slow, and fewer than four bits would gain nothing.
        """
        best = best_bits(costs, may_be_local)
        if is_host_busy:
            best = max(best, costs.safe_bits)
        choice = self.afresh()
        if best == LOCAL:
            slow_seconds = self.slow_seconds + seconds
            choice = choice._replace(slow_steps=self.slow_steps + 1, slow_seconds=slow_seconds)
            best = best_bits(costs, may_be_local=False)
        bits = self._allowed(best, costs)
        if bits == self.bits:
            return choice
        if self.steps + 1 < MIN_STEPS and self.bits >= costs.min_bits:
            return choice._replace(steps=self.steps + 1)
        return choice._replace(bits=bits, may_rise=False, load_at_fall=costs.load)

    def _allowed(self, best: float, costs: StepCosts) -> float:
        safe_bits = costs.safe_bits
        has_recovered = MIN_RECOVERY * costs.load <= self.load_at_fall
        if costs.min_bits <= self.bits < min(best, safe_bits) and not has_recovered:
            return self.bits
        if best < safe_bits or (self.may_rise and best > self.bits):
            return best
        # Bits that have cost little may cost up to twice that.
        stays = self.bits > safe_bits and costs.is_cheap(self.bits, slack=2)
        return self.bits if stays else safe_bits


def sizes_of_probe(entries: int) -> list[int]:
    """Returns the bytes of a probe's transfers, which grow up to those of a gradient.

    Example:
        >>> sizes_of_probe(2_560_000)
        [5312, 21250, 85000, 340000, 1360000]
    """
    sizes = [
        max(
            min(gradient_bytes(entries, SAFE_BITS), waits.MAX_PROBE),
            8 * max(1, int(waits.MIN_PROBE)),
        )
    ]
    while sizes[0] // waits.PROBE_GROWTH >= max(1, waits.MIN_PROBE):
        sizes.insert(0, sizes[0] // waits.PROBE_GROWTH)
    return sizes


def why_local(costs: StepCosts) -> str:
    """Returns why a link does not afford synchronous steps."""
    seconds = costs.seconds_by_width()
    bits = min(seconds, key=seconds.__getitem__)
    return (
        f"even gradients of {format_width(bits)} would add "
        f"{format_seconds(seconds[bits] - costs.step)} to each step of {format_seconds(costs.step)}"
    )
