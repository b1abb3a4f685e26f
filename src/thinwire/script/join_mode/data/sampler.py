"""The batch sampler that gives a sweep this machine's shard, once the sweep is seen to train.

A *sweep* is one iteration over a loader, and a *shard* is the batches of it that one machine trains
on. sweeps.py creates a `ShardingSampler` for each sweep, and tells it when the script has trained
on a batch. Batches are read in *groups* of consecutive ones, which the machines divide. The last
group is *padded* with repeated batches, so that all machines end together.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from thinwire.coordination.plans.shards import ALL_BATCHES, Shard


class BatchInfo(NamedTuple):
    """Where a batch belongs in its sweep.

    Args:
        number: its index in the unsharded sweep; -1 for padding.
        is_own: whether it is in this machine's shard.
        group_head: the first batch of its group, which the machines compare.
        size: its number of indices; 0 if the batch is not a list.
    """

    number: int
    is_own: bool
    group_head: Any = None
    size: int = 0


class ShardingSampler(Iterator[Any]):
    """A batch sampler for one sweep, which may or may not turn out to feed training.

    A training sweep gets this machine's shard, and any other sweep gets all batches. Until
    `confirm` is called, a sweep that is expected to train gets the shard first and the other
    batches after it. Any other sweep gets all batches in their original order.

    A loader's workers prefetch batches ahead of the script. So the sampler is asked twice for each
    batch: `next` when it is to be loaded, and `delivers_next` when it arrives.

    Args:
        read: returns the next n batches of the source, or fewer at its end.
        shard_at: returns the shard that applies at a batch index. It may wait for other machines.
        drop_last: the loader's setting.
        expected: whether the sweep is expected to train.
        max_deferred: how many batches of other shards to buffer. Beyond that, the sweep is no
            longer expected to train.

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
        # Batches of other shards, which the script gets at the end if the sweep does not train.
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
        shard = self._shard_at(first) if self._is_sharding else None
        group = self._read_source(1 if shard is None else shard.batches_per_group)
        self._batches_read += len(group)
        if shard is None:
            self._ready += ((BatchInfo(first, False), batch) for batch in group)
            return bool(group)
        # A shortcut for split steps, where each group is one batch that every machine takes.
        if shard is ALL_BATCHES and self.trains and group:
            self._ready.append((BatchInfo(first, True, group[0]), group[0]))
            return True
        shard = self._shard_at(first)
        shard_indices = shard.indices_in_last_group(len(group), self._drop_last, is_only=first == 0)
        if not self.trains:  # If the sweep never trains, it must still yield each batch once.
            other_indices = sorted(set(range(len(group))) - set(shard_indices))
            self._deferred += ((BatchInfo(first + n, False), group[n]) for n in other_indices)
        for position, n in enumerate(shard_indices):
            is_padding = n in shard_indices[:position]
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
        elif info.number < 0:  # Only a training sweep is padded.
            return False
        if info.number != self._batches_delivered:
            self.is_reordered = True
        self._batches_delivered += 1
        return True

    def stop_sharding(self) -> None:
        """Yields all remaining batches in their original order, unless the sweep is confirmed."""
        if not self.trains:
            queued = (*self._ready, *self._deferred)
            without_padding = [(info, batch) for info, batch in queued if info.number >= 0]
            self._ready = deque(sorted(without_padding, key=lambda pair: pair[0].number))
            self._is_sharding = False
            self._deferred.clear()

    def confirm(self) -> None:
        """Marks the sweep as training, and yields only this machine's shard from now on.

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
        indices = shard.batch_indices(self._batches_read, self._drop_last)
        self._in_flight = deque(
            BatchInfo(info.number, info.number in indices, size=info.size)
            for info in self._in_flight
        )
        queued = {info.number: batch for info, batch in self._ready} | dict(enumerate(rest, first))
        self._ready = deque((BatchInfo(n, True), queued[n]) for n in indices if n in queued)
        upcoming = len(self._ready) + sum(1 for info in self._in_flight if info.is_own)
        self._batches_to_drop = max(0, self._batches_delivered + upcoming - len(indices))
