"""The outer step size with which N workers, with an Nth of the batch each, match one machine.

SGD          1          the mean of N gradients is the gradient of the whole batch
Adam, Muon   sqrt(N)    they divide by one worker's noise, which is sqrt(N) times the mean's
"""

from __future__ import annotations

from math import sqrt

from thinwire.algorithm.default_method.lookahead import STABLE_STEP_SIZE

WARM_UP = 8
"""The number of rounds over which the step size rises from 1. Early gradients have little noise."""


def for_workers(N: int, is_adaptive: bool) -> float:
    """Returns the step size after the warm-up.

    Example:
        >>> [for_workers(N, is_adaptive=True) for N in (1, 4, 9, 81)]
        [1.0, 2.0, 2.0, 3.0]
    """
    if not is_adaptive:
        return 1.0
    # Beyond the range that the lookahead keeps stable, the step size grows only slowly.
    return max(min(sqrt(N), STABLE_STEP_SIZE), sqrt(sqrt(N)))


def warmed_up(step_size: float, turn: int) -> float:
    """Returns the step size of a tensor that has had `turn` rounds."""
    return 1 + (step_size - 1) * min(1.0, (turn + 1) / WARM_UP)
