"""Chooses the *cut*: whether machines divide a step's micro-batches or a batch's samples.

If neither is possible, the cut has the unit "batch", and holds the reason. A *window* is the
micro-batches that one step accumulates.
"""

from __future__ import annotations

from typing import NamedTuple

from thinwire.coordination.plans.cut import Cut

MIN_SAMPLES_FOR_BATCH_NORM = 8
"""The statistics of fewer samples are so noisy that the model learns less."""
MIN_SAMPLES = 2
"""With a single sample, `squeeze()` removes the batch dimension, and a variance is NaN."""
NO_LOADER = "the script trains without a DataLoader"


class Recipe(NamedTuple):
    """The properties of a script's step that determine how it can be split.

    Args:
        batch: the number of dataset items in a batch of the loader; 0 if that is unknown.
        window: the number of micro-batches per step if a trainer accumulates them; otherwise 1.
        has_groups: whether the script generates groups of answers and reuses them in later batches.
        has_batch_norm: whether the model has BatchNorm.
        multiple: the number that the size of a batch must be a multiple of.
        has_lists: whether a batch sampler yields the indices of each batch.
        why_no_window: why the accumulated micro-batches cannot be divided among the machines.
    """

    batch: int
    window: int = 1
    has_groups: bool = False
    has_batch_norm: bool = False
    multiple: int = 1
    has_lists: bool = False
    why_no_window: str = ""


def choose_cut(recipe: Recipe, machines: int) -> Cut:
    """Returns how a step is split among the given number of machines.

    Splitting an accumulation window is preferred, since micro-batches keep their shapes, their loss
    and their BatchNorm statistics.

    Example:
        >>> [choose_cut(Recipe(16, window), 4).unit for window in (4, 2)]
        ['micro-batch', 'sample']
    """
    if recipe.has_groups:
        return Cut("batch", reason="the trainer generates groups of answers for several batches")
    if recipe.window >= machines:
        return Cut("micro-batch", recipe.window)
    return _cut_of_batch(recipe, machines)


def for_one_machine(reason: str) -> Cut:
    """Returns the cut of a step that is a single item, so that only one machine gets a share."""
    return Cut("sample", 1, reason=reason)


def _cut_of_batch(recipe: Recipe, machines: int) -> Cut:
    """Returns the cut that divides a batch's samples, or a "batch" cut with the reason why not."""
    min_size = MIN_SAMPLES_FOR_BATCH_NORM if recipe.has_batch_norm else MIN_SAMPLES
    # Until a batch sampler has yielded a batch, its batches are assumed to be large enough.
    batch = recipe.batch or (min_size * machines if recipe.has_lists else 0)
    multiple = 1 if batch % recipe.multiple else recipe.multiple
    min_size += -min_size % multiple  # Round up to a multiple.
    no_window = recipe.why_no_window or (
        f"no Trainer, Lightning or `accelerator.accumulate` accumulates {machines} batches or more"
    )
    if batch <= 1:
        reason = f"its loader takes one item of the dataset at a time, and {no_window}"
    elif batch < multiple * machines:
        reason = f"a batch of {batch} is too small for {machines} machines, and {no_window}"
    elif recipe.has_batch_norm and batch < min_size * machines:
        reason = f"BatchNorm would see fewer than {min_size} of a batch's {batch} samples"
    else:
        return Cut("sample", batch, min_size, multiple)
    return Cut("batch", reason=reason)
