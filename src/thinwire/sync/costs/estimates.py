"""Estimates the time of a step at each width, or with local steps, before any step is timed.

The estimates come from the link's rate and the model's size. A group corrects them by timing real
steps; see timings.py. A leader and `thinwire plan` use them as they are.

A *width* is a number of bits per gradient element, and a *body* is an encoded gradient. With *local
steps*, machines exchange no gradients, and average their weights in a *round* every few steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch

from thinwire.algorithm import waits
from thinwire.algorithm.routes import TWO_WAY, MeasuredLink
from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.choice import Width, choose
from thinwire.sync.gradients.partition import MAX_BUCKETS, MIN_BUCKET
from thinwire.sync.gradients.widths import LADDER, WIDTHS, gradient_bytes, is_low_rank

DEFAULT_MIN_BITS = 1
"""The width that most fine-tunings tolerate. A forecast without a trial assumes it."""
FACTORING_ON_CPU = 6e-9
FACTORING_ON_GPU = 2e-10
"""The seconds that low-rank factors add to a step for each element: on one core, and on a GPU."""
MAX_FACTORING_THREADS = 4
HOST_SECONDS_PER_BYTE = 5e-10
"""What a byte of a gradient costs the host to copy and encrypt, even if its transfer is hidden."""
STATE_BYTES = 12
"""The bytes per parameter that a newcomer receives: the weights, and Adam's state."""
MIN_GAIN = 1.3
"""Local steps are suggested only if they promise this gain. Real runs fall short of the promise."""
LOCAL_SLOWDOWN = 1.05
LOCAL_SECONDS = 0.005
"""The factor and the seconds by which waits for rounds, and hooks, lengthen a local step."""
STEPS_OF_ROUND = 8
"""The assumed number of local steps per round."""
LOCAL_BITS = 0.02
"""About the fewest bits per element and step that local steps need."""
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
        min_bits: the fewest bits that the user and the model's shapes allow.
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

    def transfer(self, bits: float) -> float:
        """Returns the seconds for which a gradient of the given width is on the link."""
        return self.link.per_byte * gradient_bytes(self.entries, bits)

    @property
    def state_seconds(self) -> float:
        """The seconds for which a run pauses to send its state over the link."""
        return STATE_BYTES * self.entries * self.link.per_byte

    @property
    def local_seconds(self) -> float:
        """The duration of a local step."""
        computing = LOCAL_SLOWDOWN * self.step + LOCAL_SECONDS + self.round / STEPS_OF_ROUND
        return max(computing, self.transfer(LOCAL_BITS))

    def seconds(self, bits: float) -> float:
        """Returns the duration of a step at the given width."""
        computing = self.step + (self.factoring if is_low_rank(bits) else 0.0)
        on_host = HOST_SECONDS_PER_BYTE * gradient_bytes(self.entries, bits)
        exposed = max(self.transfer(bits) - self.hidden(bits), min(on_host, self.transfer(bits)))
        return computing + self.link.latency + exposed

    def hidden(self, bits: float) -> float:
        """Returns the seconds of a transfer at this width that overlap the backward pass."""
        return min(self.overlap.seconds, self.overlap.share * self.transfer(bits))

    def waits(
        self, floor: float = 0.0, later: Mapping[float, int] | None = None
    ) -> dict[float, int]:
        """Returns the widths that a run may use, each with the steps until it may.

        Args:
            floor: the narrowest width that the guard allows. A user's minimum replaces it.
            later: the result of `Guard.prospects`.
        """
        if self.is_asked:
            return {bits: 0 for bits in WIDTHS if bits >= self.min_bits}
        waits = {**(later or {}), **{bits: 0 for bits in LADDER if bits >= floor}}
        return {bits: wait for bits, wait in waits.items() if bits >= self.min_bits}

    def widths(self, waits: Mapping[float, int]) -> dict[float, Width]:
        """Returns the estimates for the result of `waits`, as `choose` takes them."""
        return {bits: Width(self.seconds(bits), wait) for bits, wait in waits.items()}

    def best_bits(self, floor: float = 0.0) -> float:
        """Returns the width that a group would choose; see `waits` for the argument.

        Example:
            >>> links = (Wait(0.001, 8 / (mbit * 1e6)) for mbit in (10_000, 1000, 50))
            >>> [StepCosts(1.0, link, 10_000_000).best_bits() for link in links]
            [16, 1, 1]
        """
        return choose(self.widths(self.waits(floor))).bits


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


def sizes_of_probe(entries: int) -> list[int]:
    """Returns the sizes in bytes of a probe's transfers, which grow up to the widest gradient's.

    A smaller probe may be too short to measure, and would make that width seem free.

    Example:
        >>> sizes_of_probe(640_000)
        [5078, 20312, 81250, 325000, 1300000]
    """
    sizes = [
        max(
            min(gradient_bytes(entries, max(LADDER)), waits.MAX_PROBE),
            8 * max(1, int(waits.MIN_PROBE)),
        )
    ]
    while sizes[0] // waits.PROBE_GROWTH >= max(1, waits.MIN_PROBE):
        sizes.insert(0, sizes[0] // waits.PROBE_GROWTH)
    return sizes


def advice_for_local_steps(costs: StepCosts, seconds: float) -> str:
    """Returns what local steps would gain over steps of so many `seconds`; "" if it is little."""
    gain = seconds / costs.local_seconds
    if gain < MIN_GAIN:
        return ""
    return (
        f"exchanging only every few steps would be up to {gain:.1f}x as fast on this link, but the "
        "model would differ from one machine's. To do so, start a new run with --sync updates"
    )
