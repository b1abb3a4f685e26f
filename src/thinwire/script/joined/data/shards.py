"""Shards the batches of a pass over a loader, so that all machines finish the pass together.

A pass is read in groups of consecutive batches. Each machine takes its shard of each group, and the
last group is padded. So every machine reads the source up to the same point, and the source needs
no length.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import count, islice
from typing import Any, NamedTuple

from thinwire.script.joined.data.deal import dealt

MAX_BATCHES_PER_GROUP = 1024
"""The limit on a group's size, since a machine holds a whole group of a stream in memory."""
MAX_ROTATION_WINDOW = 1 << 16
"""The most batches that `rotated` reads ahead, since an infinite sampler may claim any length."""
EXCLUDED_MACHINE_STEP_RATIO = 64
"""The script of a machine that takes no part gets one step for about this many of the others."""


class StepRatioPlan(NamedTuple):
    """The ratio of the machines' steps, which applies from some position in the data on.

    Args:
        steps: how many steps each machine takes in the same time; 0 if it takes no part.
        how: the source of the speeds, for the log.
        epoch: the epoch in which the plan takes effect, counted from 0.
        at: the position in that epoch at which it does, in the units of `group_size`.
        shares: if steps are split, each machine's first share of a step. All machines then take
            equally many steps, and split/plans.py has the later shares.
    """

    steps: tuple[int, ...]
    how: str = ""
    epoch: int = 0
    at: int = 0
    shares: tuple[int, ...] = ()


def group_size(samples: Sequence[int], steps: Sequence[int]) -> int:
    """Returns the samples in a group, in units of the greatest common divisor of `samples`.

    Example:
        >>> group_size([8, 8], [4, 1]), group_size([8, 16], [1, 1])
        (5, 6)
    """
    weights = [each // math.gcd(*samples) for each in samples]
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
        steps: the step ratio of a `StepRatioPlan`; by default all machines take equally many steps.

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
        """How many batches of this machine's size make one unit of `group_size`."""
        return self.batches / self._weights[self.machine]

    @cached_property
    def _weights(self) -> list[int]:
        """Each machine's samples per step, in the units of `group_size`."""
        return [each // math.gcd(*self.samples) for each in self.samples]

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
            return dealt(batches, shares, self.machine, shift=shift)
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
        """Returns the indices of this machine's batches in a pass of this unsharded length."""
        period = self.batches_per_group
        full_groups, rest = divmod(batches, period)
        in_full_group = self.indices_in_group(period)
        in_last_group = self.indices_in_last_group(rest, drop_last, is_only=not full_groups)
        indices = [group * period + n for group in range(full_groups) for n in in_full_group]
        return indices + [full_groups * period + n for n in in_last_group]

    def length(self, batches: int, drop_last: bool = False, starts_pass: bool = True) -> int:
        """Returns `len(self.batch_indices(...))` without building the list, which may be too large.

        `starts_pass` is False if other batches of the same pass have come before these.
        """
        full_groups, rest = divmod(batches, self.batches_per_group)
        is_only = starts_pass and not full_groups
        in_last_group = self.indices_in_last_group(rest, drop_last, is_only)
        return full_groups * len(self.indices_in_group(self.batches_per_group)) + len(in_last_group)

    def with_plan(self, plan: StepRatioPlan) -> Shard:
        """Returns this shard under a plan's step ratio.

        A machine that takes no part in the plan gets a few of the other machines' batches.
        """
        if plan.steps[self.machine]:
            return replace(self, steps=plan.steps)
        for scale in range(EXCLUDED_MACHINE_STEP_RATIO // max(plan.steps), 0, -1):
            steps = [n * scale for n in plan.steps]
            steps[self.machine] = 1
            if groups_fit(self.samples, steps):
                break
        return replace(self, steps=steps)


ALL_BATCHES = Shard(0, (1,), steps=(1,))
"""What each machine reads of a loader whose steps are split."""


def groups_fit(samples: Sequence[int], steps: Sequence[int] = ()) -> bool:
    """Returns whether these samples per step, and this step ratio, give small enough groups."""
    smallest = samples.index(min(samples))  # This machine has the most batches in a group.
    return Shard(smallest, samples, steps=steps).batches_per_group <= MAX_BATCHES_PER_GROUP


@lru_cache(64)  # It is called for each group of batches.
def shards_by_start(split: Shard, plans: tuple[StepRatioPlan, ...], epoch: int) -> dict[int, Shard]:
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
    """Yields each shard from `shards_by_start` with its length, given the pass's full length.

    Example:
        >>> plans = StepRatioPlan((1, 1)), StepRatioPlan((4, 1), epoch=0, at=10)
        >>> [n for _, n in shard_lengths(shards_by_start(Shard(0, (8, 8)), plans, 0), 100, False)]
        [5, 72]
    """
    ends = [*splits, batches][1:]
    for (start, shard), end in zip(splits.items(), ends, strict=True):
        unsharded = max(0, min(end, batches) - start)
        yield shard, shard.length(unsharded, drop_last, starts_pass=start == 0)


class BatchInfo(NamedTuple):
    """Where a batch belongs in its pass.

    Args:
        number: its index in the unsharded pass; -1 for padding.
        is_own: whether it is in this machine's shard.
        group_head: the first batch of its group, which the machines compare.
        size: its number of indices; 0 if it is no list.
    """

    number: int
    is_own: bool
    group_head: Any = None
    size: int = 0


class ShardingSampler(Iterator[Any]):
    """A batch sampler for one pass, which may or may not turn out to feed training.

    A training pass gets this machine's shard, and any other pass gets all batches. Until `confirm`
    is called, a pass that is expected to train gets the shard first and the other batches after it.
    Any other pass gets all batches in their original order.

    A loader's workers prefetch batches ahead of the script. So the sampler is asked twice for each
    batch: `next` when it is to be loaded, and `delivers_next` when it arrives.

    Args:
        read: returns the next n batches of the source, or fewer at its end.
        shard_at: returns the shard that applies at a batch index. It may wait for other machines.
        drop_last: the loader's setting.
        expected: whether the pass is expected to train.
        max_deferred: how many batches of other shards to buffer. Beyond that, the pass is no longer
            expected to train.

    Attributes:
        trains: whether `confirm` was called.
        last_arrived: the batch that `delivers_next` was last asked about.
        is_reordered: whether the script has received a batch out of its original order.
    """

    def __init__(
        self,
        read: Callable[[int], list[Any]],
        shard_at: Callable[[int], Shard],
        drop_last: bool,
        expected: bool,
        max_deferred: float = math.inf,
    ) -> None:
        self._read_source = read
        self._shard_at = shard_at
        self._drop_last = drop_last
        self._is_sharding = expected
        self._max_deferred = max_deferred
        self.trains = False
        self.is_reordered = False
        self.last_arrived = BatchInfo(-1, False)
        self._batches_read = 0
        self._batches_delivered = 0
        # Batches of the shard to drop, to make up for those that were delivered before `confirm`.
        self._batches_to_drop = 0
        self._ready: deque[tuple[BatchInfo, Any]] = deque()
        # Batches of other shards, which the script gets at the end if the pass does not train.
        self._deferred: deque[tuple[BatchInfo, Any]] = deque()
        # Batches that `next` has returned, and that `delivers_next` has not been asked about yet.
        self._in_flight: deque[BatchInfo] = deque()

    @property
    def batches_read(self) -> int:
        """The number of batches that were read from the source."""
        return self._batches_read

    def continue_at(self, batches: int) -> None:
        """Counts the batches that the source has skipped by its own state."""
        self._batches_read = batches
        self._batches_delivered = batches

    def __next__(self) -> Any:
        while not self._ready:
            if len(self._deferred) > self._max_deferred:
                self.stop_sharding()
            elif not self._read_group():
                if not self._deferred:
                    raise StopIteration
                self._ready.append(self._deferred.popleft())
        info, batch = self._ready.popleft()
        self._in_flight.append(info._replace(size=len(batch) if isinstance(batch, list) else 0))
        return batch

    def _read_group(self) -> bool:
        """Queues the next group, or one batch if unsharded. Returns False at the source's end."""
        first = self._batches_read
        size = self._shard_at(first).batches_per_group if self._is_sharding else 1
        group = self._read_source(size)
        self._batches_read += len(group)
        if not self._is_sharding:
            self._ready += ((BatchInfo(first, False), batch) for batch in group)
            return bool(group)
        shard = self._shard_at(first)
        own = shard.indices_in_last_group(len(group), self._drop_last, is_only=first == 0)
        if not self.trains:  # If the pass never trains, it must still yield each batch once.
            others = sorted(set(range(len(group))) - set(own))
            self._deferred += ((BatchInfo(first + n, False), group[n]) for n in others)
        for position, n in enumerate(own):
            is_padding = n in own[:position]
            info = BatchInfo(-1 if is_padding else first + n, True, group[0])
            self._ready.append((info, group[n]))
        return bool(group)

    def delivers_next(self) -> bool:
        """Returns whether the oldest batch in flight is delivered to the script, or dropped."""
        if not self._in_flight:
            return True  # A stateful loader has restored a batch that it had prefetched.
        info = self._in_flight.popleft()
        self.last_arrived = info
        if self.trains:
            if not info.is_own:
                return False
            if self._batches_to_drop:
                self._batches_to_drop -= 1
                return False
        elif info.number < 0:  # Only a training pass is padded.
            return False
        if info.number != self._batches_delivered:
            self.is_reordered = True
        self._batches_delivered += 1
        return True

    def stop_sharding(self) -> None:
        """Yields all remaining batches in their original order, unless the pass is confirmed."""
        if not self.trains:
            queued = (*self._ready, *self._deferred)
            without_padding = [(info, batch) for info, batch in queued if info.number >= 0]
            self._ready = deque(sorted(without_padding, key=lambda pair: pair[0].number))
            self._is_sharding = False
            self._deferred.clear()

    def confirm(self) -> None:
        """Marks the pass as training, and yields only this machine's shard from now on.

        Batches that were already delivered count towards the shard, so all machines end together.
        """
        self.trains = True
        self._deferred.clear()
        if self._is_sharding:
            return
        shard = self._shard_at(0)
        self._is_sharding = True
        # Read up to the end of the current group, and shard all that was read so far.
        first = self._batches_read
        rest = self._read_source(-first % shard.batches_per_group)
        self._batches_read += len(rest)
        own = shard.batch_indices(self._batches_read, self._drop_last)
        self._in_flight = deque(
            BatchInfo(info.number, info.number in own, size=info.size) for info in self._in_flight
        )
        queued = {info.number: batch for info, batch in self._ready} | dict(enumerate(rest, first))
        self._ready = deque((BatchInfo(n, True), queued[n]) for n in own if n in queued)
        upcoming = len(self._ready) + sum(1 for info in self._in_flight if info.is_own)
        self._batches_to_drop = max(0, self._batches_delivered + upcoming - len(own))


def rotated(source: Iterator[Any], length: int, fraction: float) -> Iterator[Any]:
    """Yields all of a source, starting at a fraction of its length and wrapping around.

    The last batch stays last, since it may be short.

    Example:
        >>> list(rotated(iter(range(7)), 7, 0.5))
        [3, 4, 5, 0, 1, 2, 6]
    """
    window_size = min(max(length, 1), MAX_ROTATION_WINDOW)
    while window := list(islice(source, window_size)):
        first = int(fraction * (len(window) - 1))
        yield from (*window[first:-1], *window[:first], window[-1])
