"""Pauses between tries, for everything that waits for a store or a server."""

from __future__ import annotations

from collections.abc import Iterator


def doubling(first: float, longest: float) -> Iterator[float]:
    """Yields seconds without end: `first`, then twice as many each time, up to `longest`.

    Example:
        >>> pauses = doubling(0.5, 3.0)
        >>> [next(pauses) for _ in range(5)]
        [0.5, 1.0, 2.0, 3.0, 3.0]
    """
    while True:
        yield first
        first = min(longest, 2 * first)
