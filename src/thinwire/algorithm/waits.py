"""How long a round waits for its link, told apart into latency and bandwidth.

    seconds = latency + per_byte * the bytes of an update

Only the second part shrinks with a sparser update. A probe measures both before the first round.
Later, rounds with updates of different sizes show the latency: it is where the line through their
waits meets size 0. Once updates have their final size, the latency stays as it was found, and any
change of the wait counts as bandwidth.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from statistics import median
from typing import NamedTuple

SMALL_UPDATE = 1 << 12
"""Bytes. A smaller update is a few packets, so all of its wait is latency."""
MIN_SIZE_RATIO = 1.5
"""Two rounds show the latency only if their updates differ by this factor."""
KEPT_ROUNDS = 16
FITTED_ROUNDS = 8

MIN_PROBE = 1 << 12
MAX_PROBE = 1 << 24
"""The range of bytes of one transfer of a probe."""
PROBE_SHARE = 0.01
"""The bytes of the largest such transfer for each parameter. A probe moves under 1 % of a model."""
PROBE_GROWTH = 4
PROBE_SECONDS = 0.5
"""A probe ends after a transfer that has taken so much longer than the one before it."""
SLOW_START_TRIPS = 8
"""After so many round trips, TCP carries some megabytes in each."""
MAX_SLOW_START = 2.0
"""The most seconds that a probe spends on these, since other machines wait for it."""
RESOLUTION = 0.05
"""Seconds. Transfers that differ by less show the noise of a busy host, and not a link."""


class Wait(NamedTuple):
    """The wait for a link: `latency`, and `per_byte` for each byte."""

    latency: float = 0.0
    per_byte: float = 0.0

    def of(self, nbytes: float) -> float:
        """Returns the wait for so many bytes."""
        return self.latency + self.per_byte * nbytes

    def in_steps(self, step_seconds: float) -> Wait:
        """Returns a wait that was given in seconds as a number of local steps."""
        return Wait(self.latency / step_seconds, self.per_byte / step_seconds)


class Timing(NamedTuple):
    """The seconds that so many bytes have taken."""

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
    """Returns the seconds for each byte by a probe's last two transfers; 0 if they took no time.

    Their difference holds neither the latency nor the burst that a shaped link lets through.

    Example:
        >>> probed_per_byte([Timing(250_000, 0.3), Timing(1_000_000, 1.05)])
        1e-06
    """
    before, last = timings[-2:]
    seconds = last.seconds - before.seconds
    return seconds / (last.nbytes - before.nbytes) if seconds > RESOLUTION else 0.0


def probe_is_done(timings: Sequence[Timing], trip: float, seconds: float = PROBE_SECONDS) -> bool:
    """Returns whether the last transfer has taken so many seconds longer than the one before it.

    Its own time would not do: a lost packet delays a small transfer by as much.
    """
    if len(timings) < 2:
        return False
    before, last = timings[-2:]
    # On a long link, the first trips show how TCP opens its window, and not the bandwidth.
    enough = max(seconds, min(SLOW_START_TRIPS * trip, MAX_SLOW_START))
    return last.seconds - before.seconds > enough


@dataclass(frozen=True)
class WaitEstimate:
    """What a worker knows of its rounds' waits, in seconds.

    Args:
        probed: what a probe has predicted; None if there was none.
        latency: of a round; None while nothing has told it from bandwidth.
        rounds: the last ones, oldest first.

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
        """Whether anything has told latency from bandwidth yet."""
        return self.probed is not None or self.latency is not None

    def after(self, round: Timing) -> WaitEstimate:
        """Returns the estimate after a further round."""
        rounds = (*self.rounds, round)[-KEPT_ROUNDS:]
        # A process's first round also connects, and may wait for workers that start later.
        fitted = _latency_of(rounds[1:][-FITTED_ROUNDS:])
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
            # One slow round among few can pass for latency. The probe has seen what bytes take.
            unexplained = round.seconds - self.probed.per_byte * round.nbytes
            latency = min(max(latency, self.probed.latency), max(0.0, unexplained))
        latency = min(latency, round.seconds)
        return Wait(latency, (round.seconds - latency) / round.nbytes)


def _latency_of(rounds: Sequence[Timing]) -> float | None:
    """Returns the median intercept of the lines through two rounds; None if sizes hardly differ."""
    intercepts = []
    for small, large in combinations(sorted(rounds), 2):
        if large.nbytes >= MIN_SIZE_RATIO * small.nbytes:
            per_byte = (large.seconds - small.seconds) / (large.nbytes - small.nbytes)
            intercepts.append(max(0.0, small.seconds - max(0.0, per_byte) * small.nbytes))
    return median(intercepts) if intercepts else None
