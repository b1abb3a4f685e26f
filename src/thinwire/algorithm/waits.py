"""Splits a round's wait for its link into latency and bandwidth.

    seconds = latency + per_byte * the bytes of an update

Only the second term shrinks with a sparser update. A probe, which is a few test transfers, measures
both before the first round. Later, rounds with updates of different sizes reveal the latency: it is
the intercept of the line through their waits. Once updates have their final size, the latency stays
fixed, and any change of the wait counts as bandwidth.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from statistics import median
from typing import NamedTuple

SMALL_UPDATE = 1 << 12
"""An update below this many bytes is only a few packets, so all of its wait is latency."""
MIN_SIZE_RATIO = 1.5
"""Two rounds show the latency only if their updates differ by this factor."""
KEPT_ROUNDS = 16
FITTED_ROUNDS = 8

MIN_PROBE = 1 << 12
MAX_PROBE = 1 << 24
"""The minimum and maximum size in bytes of a probe's transfer."""
PROBE_SHARE = 0.01
"""The bytes per parameter of a probe's largest transfer. A probe sends under 1 % of a model."""
PROBE_GROWTH = 4
PROBE_SECONDS = 0.5
"""A probe ends once a transfer takes this many seconds longer than the previous transfer."""
SLOW_START_TRIPS = 8
"""After this many round trips, TCP's window has grown to several megabytes."""
MAX_SLOW_START = 2.0
"""The maximum number of seconds that a probe allows for slow start, since other machines wait."""
RESOLUTION = 0.05
"""A difference of fewer seconds between two transfers is the noise of a busy host, not the link."""


class Wait(NamedTuple):
    """The wait for a link: `latency`, and `per_byte` for each byte."""

    latency: float = 0.0
    per_byte: float = 0.0

    def of(self, nbytes: float) -> float:
        """Returns the wait for a transfer of `nbytes` bytes."""
        return self.latency + self.per_byte * nbytes

    def in_steps(self, step_seconds: float) -> Wait:
        """Converts this wait from seconds to local steps."""
        return Wait(self.latency / step_seconds, self.per_byte / step_seconds)


class Timing(NamedTuple):
    """The size and the duration of one transfer or round."""

    nbytes: int
    seconds: float


def probe_sizes(parameters: int) -> list[int]:
    """Returns the bytes of a probe's transfers; none if the model is too small to need a probe.

    Example:
        >>> probe_sizes(8_000_000), probe_sizes(1_000_000)
        ([5000, 20000, 80000], [])
    """
    sizes: list[int] = []
    size = min(MAX_PROBE, int(PROBE_SHARE * parameters))
    while size >= MIN_PROBE:
        sizes.insert(0, size)
        size //= PROBE_GROWTH
    return sizes if len(sizes) > 1 else []


def probed_per_byte(timings: Sequence[Timing]) -> float:
    """Returns the seconds per byte from a probe's last two transfers; 0 if too fast to measure.

    Their difference excludes both the latency and the burst that a rate-limited link lets through.

    Example:
        >>> probed_per_byte([Timing(250_000, 0.3), Timing(1_000_000, 1.05)])
        1e-06
    """
    before, last = timings[-2:]
    seconds = last.seconds - before.seconds
    return seconds / (last.nbytes - before.nbytes) if seconds > RESOLUTION else 0.0


def probe_is_done(timings: Sequence[Timing], trip: float, seconds: float = PROBE_SECONDS) -> bool:
    """Returns whether the last transfer took `seconds` longer than the previous transfer.

    The last transfer's duration alone is unreliable: a lost packet delays a small transfer as much.
    A fifth of that time suffices if it has grown with the size twice, which no single delay does.
    Machines probe in turn, so each one's probe keeps all of them waiting.

    Example:
        >>> steady = [Timing(1000, 0.01), Timing(4000, 0.04), Timing(16_000, 0.16)]
        >>> delayed = [Timing(1000, 0.01), Timing(4000, 0.01), Timing(16_000, 0.16)]
        >>> probe_is_done(steady, trip=0.001), probe_is_done(delayed, trip=0.001)
        (True, False)
    """
    if len(timings) < 2:
        return False
    before, last = timings[-2:]
    growth = last.seconds - before.seconds
    if len(timings) > 2:
        expected = PROBE_GROWTH * (before.seconds - timings[-3].seconds)
        if expected / 2 < growth < 2 * expected:
            seconds /= 5
    # On a long link, the first trips show how TCP opens its window, and not the bandwidth.
    enough = max(seconds, min(SLOW_START_TRIPS * trip, MAX_SLOW_START))
    return growth > enough


@dataclass(frozen=True)
class WaitEstimate:
    """A worker's estimate of how long its rounds wait for the link, in seconds.

    Args:
        probed: the wait that a probe has predicted; None if there was no probe.
        latency: a round's latency; None until it can be distinguished from bandwidth.
        rounds: the timings of the most recent rounds, oldest first.

    Example:
        >>> estimate = WaitEstimate()
        >>> for nbytes in (4_000_000, 4_000_000, 2_000_000):
        ...     estimate = estimate.after(Timing(nbytes, 3.0 + nbytes / 1e6))
        >>> estimate.waits(1)
        [Wait(latency=3.0, per_byte=1e-06)]
    """

    probed: Wait | None = None
    latency: float | None = None
    rounds: tuple[Timing, ...] = ()

    @property
    def knows_latency(self) -> bool:
        """Whether a probe or earlier rounds have separated latency from bandwidth."""
        return self.probed is not None or self.latency is not None

    def after(self, round: Timing) -> WaitEstimate:
        """Returns the estimate after a further round."""
        rounds = (*self.rounds, round)[-KEPT_ROUNDS:]
        # A process's first round also connects, and may wait for workers that start later.
        fitted = _fit_latency(rounds[1:][-FITTED_ROUNDS:])
        return replace(self, rounds=rounds, latency=self.latency if fitted is None else fitted)

    def waits(self, count: int) -> list[Wait]:
        """Returns the waits of up to `count` of the last rounds; none if too little is known."""
        rounds = self.rounds[1:]
        if not rounds and self.probed is not None:
            return [self.probed, *map(self._split, self.rounds)]
        return [self._split(round) for round in rounds[-count:]]

    def _split(self, round: Timing) -> Wait:
        if round.nbytes < SMALL_UPDATE:
            return Wait(round.seconds)
        latency = self.latency or 0.0
        if self.probed is not None:
            # One slow round among few can look like latency, but the probe has measured bandwidth.
            unexplained = round.seconds - self.probed.per_byte * round.nbytes
            latency = min(max(latency, self.probed.latency), max(0.0, unexplained))
        latency = min(latency, round.seconds)
        return Wait(latency, (round.seconds - latency) / round.nbytes)


def _fit_latency(rounds: Sequence[Timing]) -> float | None:
    """Returns the median intercept of the lines through two rounds; None if sizes hardly differ."""
    intercepts = []
    for small, large in combinations(sorted(rounds), 2):
        if large.nbytes >= MIN_SIZE_RATIO * small.nbytes:
            per_byte = (large.seconds - small.seconds) / (large.nbytes - small.nbytes)
            intercepts.append(max(0.0, small.seconds - max(0.0, per_byte) * small.nbytes))
    return median(intercepts) if intercepts else None
