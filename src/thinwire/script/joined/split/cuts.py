"""Chooses what the machines split in each step, or says why nothing can be split."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from thinwire.script.joined.data.deal import dealt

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


class Cut(NamedTuple):
    """How a step is split.

    Args:
        unit: what is divided; "nothing" if the step cannot be split.
        items: the micro-batches of a full window, or the samples of a full batch.
        least: the fewest that a machine may take.
        multiple: they are dealt so many at a time.
        why: the reason for the unit "nothing".
    """

    unit: Literal["window", "batch", "nothing"]
    items: int = 0
    least: int = 1
    multiple: int = 1
    why: str = ""

    @property
    def word(self) -> str:
        """What the machines compare at the start of a run."""
        return f"{self.unit}:{self.items}:{self.least}:{self.multiple}"

    @property
    def capacity(self) -> int:
        """The most machines that can share a step."""
        return self.items // self.least

    @property
    def in_words(self) -> str:
        """What is divided, for the log."""
        if self.unit == "window":
            return f"the {self.items} micro-batches of each step"
        return f"the {self.items} samples of each batch"

    def taken(self, shares: Sequence[int], machine: int, step: int, items: int) -> list[int]:
        """Returns the ascending indices that a machine takes of so many items.

        Example:
            >>> [Cut("batch", 6, 2, 2).taken((1, 1), machine, 0, 6) for machine in (0, 1)]
            [[0, 1], [2, 3, 4, 5]]
        """
        size = 1 if items % self.multiple else self.multiple
        bundles = items // size
        # A sampler may sort a batch by length or by class, so no machine keeps one end of it.
        shift = step * bundles // sum(1 for share in shares if share)
        own = dealt(bundles, shares, machine, step, self.least // size, shift)
        return [bundle * size + index for bundle in sorted(own) for index in range(size)]


def choose_cut(recipe: Recipe, machines: int) -> Cut:
    """Returns how so many machines split a step.

    A window comes first, since its micro-batches keep their shapes, their loss and their BatchNorm.

    Example:
        >>> [choose_cut(Recipe(16, window), 4).unit for window in (4, 2)]
        ['window', 'batch']
    """
    if recipe.has_groups:
        return Cut("nothing", why="the trainer generates groups of answers for several batches")
    of_batch = _cut_of_batch(recipe, machines)
    if recipe.window >= machines and not (recipe.prefers_batch and of_batch.unit == "batch"):
        return Cut("window", recipe.window)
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
        return Cut("batch", batch, least, multiple)
    return Cut("nothing", why=why)
