"""The outer step size: the factor on a worker's update."""

from __future__ import annotations

from math import sqrt

WARM_UP = 4
"""The rounds in which step sizes rise from 1: at first the workers' updates agree."""
LONG_WARM_UP = 8
"""The same for the hidden matrices of three or more workers. An optimizer's first steps are large,
and orthogonalized they fill small weights with noise."""


def for_workers(N: int, adaptive: bool, turn: int) -> tuple[float, float]:
    """Returns the step size of hidden matrices, and that of all other tensors."""
    root = float(N**0.25)
    hidden = 1.5 * root
    # Adam divides by the noise of one worker's gradient, which is sqrt(N) times the mean's.
    # The lookahead keeps a factor of up to 2 stable.
    others = max(root, min(sqrt(N), 2.0)) if adaptive else 1.0
    return _warmed_up(hidden, turn, LONG_WARM_UP if N > 2 else WARM_UP), _warmed_up(
        others, turn, WARM_UP
    )


def _warmed_up(step_size: float, turn: int, rounds: int) -> float:
    return 1 + (step_size - 1) * min(1.0, (turn + 1) / rounds)
