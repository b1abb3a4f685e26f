"""Tells a short run of sharded data how to keep the steps that one machine would take."""

from __future__ import annotations

from collections.abc import Sequence

SHORT_RUN = 2000
"""Steps. Shorter runs lose much by a larger batch; see bench/results/jobs.md."""
TINY_RUN = 64
"""Steps. A shorter run has so few rounds that it loses much with any batch."""
MIN_FACTOR = 1.2
"""With a smaller `batch_factor`, the fastest machine trains nearly as it would alone."""


def batch_factor(samples: Sequence[int], ratio: Sequence[int]) -> float:
    """Returns how many times the fastest machine's samples all train on during one of its steps.

    Args:
        samples: those of one step, for each machine.
        ratio: the steps that the machines take in the same time.

    Example:
        >>> batch_factor([8, 8, 8], (1, 1, 1)), batch_factor([8, 8], (4, 1))
        (3.0, 1.25)
    """
    work = [steps * each for steps, each in zip(ratio, samples, strict=True)]
    return sum(work) / max(work)


def advice_for(steps: int, factor: float) -> str:
    """Returns the advice for a run that counts epochs, and could be split; "" if it needs none.

    Args:
        steps: of the whole run.
        factor: see `batch_factor`.
    """
    if steps >= SHORT_RUN or factor < MIN_FACTOR:
        return ""
    return (
        f"this run has only {steps:,} steps, where one machine alone would take about "
        f"{round(steps * factor):,}, and so short a run learns less in fewer steps. To keep them, "
        "give --batch split on all machines, with one machine's batch size and learning rate"
    )


def note_on_fixed_steps(steps: int, factor: float, can_split: bool) -> str:
    """Returns what a run must know that counts steps, and not epochs; "" if nothing."""
    if factor < MIN_FACTOR:
        return ""
    way = "with --batch split, or " if can_split else ""
    return (
        f"this run has a fixed number of steps, as by max_steps, and each machine takes all "
        f"{steps:,}. It ends sooner than on one machine only {way}if you have divided the batch "
        f"size or the steps by {factor:.3g}. A forecast compares the times for the same samples"
    )


def warning_for(steps: int, factor: float) -> str:
    """Returns the warning for a run that counts epochs, as `advice_for` takes it; "" for none."""
    if steps >= TINY_RUN or factor < MIN_FACTOR:
        return ""
    return (
        f"this run has only {steps} steps, which leaves too few rounds: it can end at twice the "
        f"loss of one machine alone. Take {TINY_RUN} steps or more, by a smaller batch or more "
        "epochs, or train on one machine"
    )
