"""Shards the batches of a sweep over a loader, so that all machines finish the sweep together.

A *sweep* is one iteration over a loader. It is read in *groups* of consecutive batches. Each
machine takes its *shard* of each group, and the last group is padded. So every machine reads the
source up to the same point, and the source needs no length.

The *step ratio* says how many steps each machine takes in the same time. A *block* is the smallest
number of samples that is a whole number of steps on every machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import count

from thinwire.coordination.plans.cut import assigned_indices
from thinwire.coordination.plans.plan import Plan

MAX_BATCHES_PER_GROUP = 1024
"""The limit on a group's size, since a machine holds a whole group of a stream in memory."""
EXCLUDED_MACHINE_STEP_RATIO = 64
"""The script on an excluded machine takes one step for about this many steps of the others."""


def group_size(samples: Sequence[int], steps: Sequence[int]) -> int:
    """Returns the samples in a group, in units of the greatest common divisor of `samples`.

    Example:
        >>> group_size([8, 8], [4, 1]), group_size([8, 16], [1, 1])
        (5, 6)
    """
    weights = [step_samples // math.gcd(*samples) for step_samples in samples]
    return math.lcm(*weights) * sum(w * n for w, n in zip(weights, steps, strict=True))


@dataclass(frozen=True)
class Shard:
    """One machine's shard of a loader.

    Args:
        machine: this machine's index.
        samples: for each machine, a number proportional to its samples per step.
        batches: this machine's batches per step.
        turn: rotates the shards of all machines within each complete group. So over several epochs,
            each machine also gets the batches of a machine that has stopped.
        steps: the step ratio of a `Plan`; by default all machines take the same number of steps.

    Example:
        The second machine's batches are twice as large, so these shards do not overlap:

        >>> Shard(0, (1, 2)).batch_indices(6), Shard(1, (1, 2)).batch_indices(3)
        ([0, 1], [1, 2])
        >>> Shard(0, (1, 2), turn=1).batch_indices(6), Shard(1, (1, 2), turn=1).batch_indices(3)
        ([2, 3], [2, 0])
        >>> [Shard(machine, (1, 1), steps=(3, 1)).batch_indices(8) for machine in (0, 1)]
        [[0, 1, 2, 4, 5, 6], [3, 7]]
    """

    machine: int
    samples: Sequence[int]
    batches: int = 1
    turn: int = 0
    steps: Sequence[int] = ()

    @property
    def _steps(self) -> Sequence[int]:
        return self.steps or [1] * len(self.samples)

    @property
    def batches_per_unit(self) -> float:
        """The number of this machine's batches in one unit of `group_size`."""
        return self.batches / self._weights[self.machine]

    @cached_property
    def _weights(self) -> list[int]:
        """Each machine's samples per step, in the units of `group_size`."""
        return [step_samples // math.gcd(*self.samples) for step_samples in self.samples]

    @cached_property
    def batches_per_group(self) -> int:
        """A group's length in this machine's batches. It has the same samples on all machines."""
        return self.batches * group_size(self.samples, self._steps) // self._weights[self.machine]

    @property
    def fractions(self) -> list[float]:
        """For each machine, the fraction of all samples that it trains on."""
        amounts = [samples * n for samples, n in zip(self.samples, self._steps, strict=True)]
        return [amount / sum(amounts) for amount in amounts]

    @property
    def fraction(self) -> float:
        """The fraction of all samples that this machine trains on."""
        return self.fractions[self.machine]

    def indices_in_group(self, batches: int, may_drop: bool = False) -> list[int]:
        """Returns the indices of this machine's batches within one group.

        Args:
            batches: the group's length. It is less than `batches_per_group` in the last group,
                where indices may repeat as padding.
            may_drop: whether to drop the batches that do not fill a step of all machines, as
                `drop_last` does.
        """
        weights = self._weights
        # Machines count batches of different sizes, so they agree on the end only in whole blocks.
        block = math.lcm(*weights)
        if batches == self.batches_per_group and self._steps[self.machine]:
            shares = [weight * steps for weight, steps in zip(weights, self._steps, strict=True)]
            shift = self.turn * self.batches * block // weights[self.machine]
            return assigned_indices(batches, shares, self.machine, shift=shift)
        # This is a short last group, or a machine without steps. `samples` and `covered` are in the
        # units of `group_size`, and `starts` in each machine's own steps.
        blocks = batches * weights[self.machine] / (self.batches * block)
        samples = block * (math.floor(blocks) if may_drop else math.ceil(blocks))
        # Lay the shards end to end, and repeat the step ratio until they cover the samples.
        for repeats in count(samples * block // group_size(self.samples, self._steps)):
            starts = []
            covered = 0
            for weight, steps in zip(weights, self._steps, strict=True):
                starts.append(covered // weight)
                if steps:
                    covered = (starts[-1] + repeats * steps) * weight
            if may_drop or covered >= samples:
                break
        first = starts[self.machine] * self.batches
        shard_length = repeats * self._steps[self.machine] * self.batches
        return [(first + n) % batches for n in range(shard_length)]

    def indices_in_last_group(self, batches: int, drop_last: bool, is_only: bool) -> list[int]:
        """Like `indices_in_group`, but a loader whose only group is short still yields one step."""
        indices = self.indices_in_group(batches, drop_last)
        if not indices and is_only:
            return self.indices_in_group(batches)
        return indices

    def batch_indices(self, batches: int, drop_last: bool = False) -> list[int]:
        """Returns the indices of this machine's batches in a sweep of this unsharded length."""
        period = self.batches_per_group
        full_groups, rest = divmod(batches, period)
        in_full_group = self.indices_in_group(period)
        in_last_group = self.indices_in_last_group(rest, drop_last, is_only=not full_groups)
        indices = [group * period + n for group in range(full_groups) for n in in_full_group]
        return indices + [full_groups * period + n for n in in_last_group]

    def length(self, batches: int, drop_last: bool = False, starts_sweep: bool = True) -> int:
        """Returns `len(self.batch_indices(...))` without building the list, which may be too large.

        `starts_sweep` is False if other batches of the same sweep have come before these.
        """
        full_groups, rest = divmod(batches, self.batches_per_group)
        is_only = starts_sweep and not full_groups
        in_last_group = self.indices_in_last_group(rest, drop_last, is_only)
        return full_groups * len(self.indices_in_group(self.batches_per_group)) + len(in_last_group)

    def with_plan(self, plan: Plan) -> Shard:
        """Returns this shard under a plan's step ratio.

        A machine that takes no part in the plan gets a few of the other machines' batches.
        """
        if plan.steps[self.machine]:
            return replace(self, steps=plan.steps)
        # Give it one step against the largest multiple of the others' ratio whose groups fit.
        for scale in range(EXCLUDED_MACHINE_STEP_RATIO // max(plan.steps), 0, -1):
            steps = [n * scale for n in plan.steps]
            steps[self.machine] = 1
            if groups_fit(self.samples, steps):
                break
        return replace(self, steps=steps)


ALL_BATCHES = Shard(0, (1,), steps=(1,))
"""The shard with all batches, which each machine reads from a loader whose steps are split."""


def groups_fit(samples: Sequence[int], steps: Sequence[int] = ()) -> bool:
    """Returns whether these samples per step, and this step ratio, give small enough groups."""
    smallest = samples.index(min(samples))  # This machine has the most batches in a group.
    return Shard(smallest, samples, steps=steps).batches_per_group <= MAX_BATCHES_PER_GROUP


@lru_cache(64)  # It is called for each group of batches.
def shards_by_start(split: Shard, plans: tuple[Plan, ...], epoch: int) -> dict[int, Shard]:
    """Returns the shards that apply in an epoch, keyed by the batch index at which each starts."""
    shards: dict[int, Shard] = {}
    for plan in plans:
        if plan.epoch <= epoch:
            # The newest plan of an earlier epoch applies from the start of this one.
            start = round(plan.at * split.batches_per_unit) if plan.epoch == epoch else 0
            shards[start] = split.with_plan(plan)
    return shards


def shard_lengths(
    splits: dict[int, Shard], batches: int, drop_last: bool
) -> Iterator[tuple[Shard, int]]:
    """Yields each shard from `shards_by_start` with its length, given the sweep's full length.

    Example:
        >>> plans = Plan("batch", (1, 1), (0, 1)), Plan("batch", (4, 1), (0, 1), at=10)
        >>> [n for _, n in shard_lengths(shards_by_start(Shard(0, (8, 8)), plans, 0), 100, False)]
        [5, 72]
    """
    ends = [*splits, batches][1:]
    for (start, shard), end in zip(splits.items(), ends, strict=True):
        unsharded = max(0, min(end, batches) - start)
        yield shard, shard.length(unsharded, drop_last, starts_sweep=start == 0)
