"""Estimates the time of a step at each width, or with local steps, before any step is timed.

A group needs these estimates only to begin, to admit a machine, and to compare itself with local
steps. It chooses its width by timing real steps; see width_search.py. `thinwire plan`
uses the estimates, too.

A *width* is a number of bits per gradient element, and a *body* is an encoded gradient. With *local
steps*, machines exchange no gradients, and average their weights in a *round* every few steps.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from thinwire.algorithm import waits
from thinwire.algorithm.routes import TWO_WAY, MeasuredLink
from thinwire.algorithm.waits import Wait
from thinwire.base.units import format_seconds
from thinwire.sync.costs.width_search import MARGIN_SECONDS, MARGIN_SHARE
from thinwire.sync.gradients.partition import MAX_BUCKETS, MIN_BUCKET
from thinwire.sync.gradients.widths import LADDER, SAFE_BITS, WIDTHS, gradient_bytes, is_low_rank

LOCAL = 0
"""The width that stands for local steps."""
DEFAULT_MIN_BITS = 1
"""The width that most fine-tunings earn. It is assumed until a training has been measured."""
FACTORING_ON_CPU = 6e-9
FACTORING_ON_GPU = 2e-10
"""The seconds that low-rank factors add to a step for each element: on one core, and on a GPU."""
MAX_FACTORING_THREADS = 4
SMALL_GRADIENT = 1 << 16
"""Up to this many elements, a gradient may have more than the safe number of bits."""
LITTLE_SHARE = 0.01
LITTLE_SECONDS = 0.002
"""More bits count as cheap if they add at most this fraction of a step, or this many seconds."""
MIN_GAIN = 1.15
"""Local steps are used only if synchronous ones are this much slower."""
LOCAL_SLOWDOWN = 1.05
LOCAL_SECONDS = 0.005
"""The factor and the seconds by which waits for rounds, and hooks, lengthen a local step."""
STEPS_OF_ROUND = 8
"""The assumed number of local steps per round."""
BACKWARD_SHARE = 2 / 3
"""The backward pass's fraction of the time of a forward and a backward pass."""


class HiddenTransfer(NamedTuple):
    """The part of a gradient's transfer that overlaps the backward pass.

    Args:
        seconds: the time from the first bucket to the end of the backward pass.
        share: the fraction of the transfer that has run in that time.
    """

    seconds: float = 0.0
    share: float = 0.0


class StepCosts(NamedTuple):
    """The quantities that determine the duration of a step.

    Args:
        step: the seconds in which the slowest machine computes its part.
        link: the latency of an exchange, and its time per byte of one body.
        entries: the number of elements of a gradient.
        round: the seconds for which a round of local steps would compute.
        overlap: the part of the transfer that overlaps the backward pass.
        factoring: the seconds that low-rank factors would add to a step.
        min_bits: the fewest bits that the loss or the user, and the model's shapes, allow.
        is_asked: whether the user has set a minimum, which allows widths beside `LADDER`.
    """

    step: float
    link: Wait
    entries: int
    round: float = 0.0
    overlap: HiddenTransfer = HiddenTransfer()
    factoring: float = 0.0
    min_bits: float = DEFAULT_MIN_BITS
    is_asked: bool = False

    @property
    def load(self) -> float:
        """The duration of a 4-bit exchange, as a fraction of the step's compute time."""
        return (self.link.latency + self.transfer(SAFE_BITS)) / max(self.step, LITTLE_SECONDS)

    @property
    def safe_bits(self) -> float:
        """The width that a run uses unless it has a reason for another."""
        return max(SAFE_BITS, self.min_bits)

    def transfer(self, bits: float) -> float:
        """Returns the seconds for which a gradient of the given width is on the link."""
        return self.link.per_byte * gradient_bytes(self.entries, bits)

    def is_cheap(self, bits: float) -> bool:
        """Returns whether these bits add little time. A hidden transfer costs the host, too."""
        cheap_seconds = max(LITTLE_SHARE * self.step, LITTLE_SECONDS)
        return self.transfer(bits) <= self.transfer(self.safe_bits) + cheap_seconds

    def seconds(self, bits: float) -> float:
        """Returns the duration of a step at the given width, or of a local step for `LOCAL`."""
        if bits == LOCAL:
            return LOCAL_SLOWDOWN * self.step + LOCAL_SECONDS + self.round / STEPS_OF_ROUND
        computing = self.step + (self.factoring if is_low_rank(bits) else 0.0)
        return computing + self.link.latency + self.transfer(bits) - self.hidden(bits)

    def hidden(self, bits: float) -> float:
        """Returns the seconds of a transfer at this width that overlap the backward pass."""
        return min(self.overlap.seconds, self.overlap.share * self.transfer(bits))

    def seconds_by_width(self) -> dict[float, float]:
        """Returns the time of a step at `safe_bits`, and at each allowed width below that."""
        widths = WIDTHS if self.is_asked else LADDER
        allowed = (bits for bits in widths if self.min_bits <= bits <= self.safe_bits)
        return {bits: self.seconds(bits) for bits in allowed}


def factoring_seconds(entries: int, device: torch.device) -> float:
    """Estimates `StepCosts.factoring` for a gradient with `entries` elements on a device."""
    if device.type == "cuda":
        return entries * FACTORING_ON_GPU
    return entries * FACTORING_ON_CPU / min(MAX_FACTORING_THREADS, torch.get_num_threads())


def gradients_on_link(machines: int, owners: int | None = None) -> float:
    """Returns how many gradients the busiest link carries in each direction per step.

    `owners` is the number of machines that each sum one shard of the gradient; by default all.

    Example:
        >>> gradients_on_link(2), gradients_on_link(8), gradients_on_link(8, owners=1)
        (1.0, 1.75, 7.0)
    """
    # An owner sends the others' shards, 1 - 1 / owners, and its sum to machines - 1 receivers.
    return 1 + (machines - 2) / (owners or machines)


def expected_wait(link: MeasuredLink, machines: int) -> Wait:
    """Estimates an exchange's wait time from the slowest link, before any exchange is timed."""
    per_byte = max(link.up, link.down) + TWO_WAY * min(link.up, link.down)
    return Wait(link.trip, gradients_on_link(machines) * per_byte)


def expected_overlap(last_pass: float, entries: int) -> HiddenTransfer:
    """Estimates the overlap from the last micro-batch's seconds, before any overlap is measured."""
    buckets = min(MAX_BUCKETS, entries // MIN_BUCKET)
    # The last bucket is complete only at the end, and the one before it is still being summed.
    share = max(0, buckets - 2) / max(1, buckets)
    return HiddenTransfer(BACKWARD_SHARE * share * last_pass, share)


def best_bits(costs: StepCosts, may_be_local: bool = True) -> float:
    """Returns the most bits that cost little time; `LOCAL` if local steps are clearly faster.

    Example:
        >>> links = (Wait(0.001, 8 / (mbit * 1e6)) for mbit in (1000, 600, 50, 10))
        >>> [best_bits(StepCosts(1.0, link, 10_000_000)) for link in links]
        [4, 3, 1, 0]
    """
    seconds = costs.seconds_by_width()
    fastest = min(seconds.values())
    if may_be_local and fastest > MIN_GAIN * costs.seconds(LOCAL):
        return LOCAL
    affordable = fastest + max(MARGIN_SHARE * fastest, MARGIN_SECONDS)
    best = max(bits for bits in seconds if seconds[bits] <= affordable)
    is_small = costs.entries <= SMALL_GRADIENT
    if best == costs.safe_bits and is_small:
        return max(filter(costs.is_cheap, WIDTHS))
    return best


def sizes_of_probe(entries: int) -> list[int]:
    """Returns the sizes in bytes of a probe's transfers, which grow up to a gradient's size.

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
    """Returns a message that explains why a link is too slow for synchronous steps."""
    seconds = costs.seconds_by_width()
    bits = min(seconds, key=seconds.__getitem__)
    return (
        f"even {bits:g}-bit gradients would add {format_seconds(seconds[bits] - costs.step)} to "
        f"each step of {format_seconds(costs.step)}"
    )
