"""Chooses what the machines split in each step, or says why nothing can be split."""

from __future__ import annotations

from typing import NamedTuple

from thinwire.join_mode.plans.deal import Cut

MIN_SAMPLES_FOR_BATCH_NORM = 8
"""The statistics of fewer samples are so noisy that the model learns less."""
NO_LOADER = "the script has no DataLoader with a batch size"


class Recipe(NamedTuple):
    """What is known of a script's step.

    Args:
        batch: the samples in a batch of its loader; 0 if that is unknown.
        window: the micro-batches of a step if a trainer accumulates them; otherwise 1.
        has_groups: whether it generates groups of answers, and reuses them in later batches.
        coupled_by: names a loss that compares the samples of a batch; "" if none is known.
        has_batch_norm: whether its model has BatchNorm.
        multiple: a number by which the size of a batch must divide.
        prefers_batch: whether its loop logs a loss that it divides by the window's length.
    """

    batch: int
    window: int = 1
    has_groups: bool = False
    coupled_by: str = ""
    has_batch_norm: bool = False
    multiple: int = 1
    prefers_batch: bool = False


def choose_cut(recipe: Recipe, machines: int) -> Cut:
    """Returns how so many machines split a step.

    A window comes first, since its micro-batches keep their shapes, their loss and their BatchNorm.

    Example:
        >>> [choose_cut(Recipe(16, window), 4).unit for window in (4, 2)]
        ['micro-batch', 'sample']
    """
    if recipe.has_groups:
        return Cut("batch", why="the trainer generates groups of answers for several batches")
    of_batch = _cut_of_batch(recipe, machines)
    if recipe.window >= machines and not (recipe.prefers_batch and of_batch.unit == "sample"):
        return Cut("micro-batch", recipe.window)
    return of_batch


def _cut_of_batch(recipe: Recipe, machines: int) -> Cut:
    batch = recipe.batch
    multiple = 1 if batch % recipe.multiple else recipe.multiple
    least = MIN_SAMPLES_FOR_BATCH_NORM if recipe.has_batch_norm else 1
    least += -least % multiple
    if not batch:
        why = NO_LOADER
    elif batch < multiple * machines:
        why = (
            f"a batch of {batch} is too small for {machines} machines, and no trainer accumulates "
            f"{machines} batches or more"
        )
    elif recipe.coupled_by:
        why = f"{recipe.coupled_by} compares the samples of a batch with each other"
    elif batch < least * machines:
        why = f"BatchNorm would see fewer than {least} of a batch's {batch} samples"
    else:
        return Cut("sample", batch, least, multiple)
    return Cut("batch", why=why)
