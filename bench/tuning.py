"""The search by which every method in a comparison gets its settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache


def climb[T](values: Sequence[T], first: T, score: Callable[[T], float]) -> T:
    """Returns a value that scores at least as high as both its neighbours, searching from `first`.

    Example:
        >>> climb((1, 2, 4, 8, 16), 2, lambda value: -abs(value - 7))
        8
    """
    at, scored = values.index(first), cache(lambda n: score(values[n]))
    for step in (1, -1):
        while 0 <= at + step < len(values) and scored(at + step) > scored(at):
            at += step
    return values[at]
