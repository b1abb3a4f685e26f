"""Advice for short runs with sharded data, on how to keep a single machine's number of steps.

With *sharded* data, each machine trains on different batches, so an epoch has fewer steps. With
*split* steps, the machines divide each batch instead. A *round* averages the machines' updates.
"""

from __future__ import annotations

from collections.abc import Sequence

TINY_RUN = 64
"""Runs with fewer steps have so few rounds that they lose much accuracy with any batch size."""
MIN_FACTOR = 1.2
"""With a smaller `batch_factor`, the fastest machine trains nearly as it would alone."""


def batch_factor(samples: Sequence[int], ratio: Sequence[int]) -> float:
    """Returns the samples that all machines train on, divided by the fastest machine's samples.

    Args:
        samples: for each machine, the number of samples in one step.
        ratio: for each machine, the number of steps that it takes in the same period of time.

    Example:
        >>> batch_factor([8, 8, 8], (1, 1, 1)), batch_factor([8, 8], (4, 1))
        (3.0, 1.25)
    """
    work = [steps * step_size for steps, step_size in zip(ratio, samples, strict=True)]
    return sum(work) / max(work)


def note_on_fixed_steps(steps: int, factor: float) -> str:
    """Returns the log message for a run that counts steps, not epochs; "" if it needs none."""
    if factor < MIN_FACTOR:
        return ""
    return (
        "this run has a fixed number of steps, as with max_steps, and each machine takes all "
        f"{steps:,}. It ends sooner than on one machine only if its steps are split, or if you "
        f"have divided the batch size or the steps by {factor:.3g}. A forecast compares the times "
        "for the same samples"
    )


def warning_for(steps: int, factor: float) -> str:
    """Returns the warning for a run that counts epochs; "" if it needs none."""
    if steps >= TINY_RUN or factor < MIN_FACTOR:
        return ""
    return (
        f"this run has only {steps} steps, which leaves too few rounds: it can end at twice the "
        f"loss of one machine alone. Take {TINY_RUN} steps or more, with a smaller batch or more "
        "epochs, or train on one machine"
    )
