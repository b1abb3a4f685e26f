"""Finds the step that ends an epoch, by counting the batches that a script fetches."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from threading import current_thread, main_thread
from typing import Any

MAX_PREFETCHED = 2
"""The most batches that count as prefetched. A script that is further ahead at its first step has
skipped those batches in order to resume."""


@dataclass(eq=False)
class BatchCount:
    """How far the script has read in one sweep over a loader.

    Args:
        total: the number of batches in the sweep; 0 while it is unknown.
        fetched: the number of batches that the script has received.
        is_exhausted: whether the script has asked for a batch after the last one.
    """

    total: int = 0
    fetched: int = 0
    is_exhausted: bool = False


class Fetches:
    """Counts the batches of all loaders in this process.

    Attributes:
        latest: the sweep that has yielded the most recent batch.
        before_fetch: callbacks that run before each batch is loaded.
        on_exhausted: callbacks that are called with each sweep that has run to its end.
    """

    def __init__(self) -> None:
        self.latest: BatchCount | None = None
        self.before_fetch: list[Callable[[], None]] = []
        self.on_exhausted: list[Callable[[BatchCount], None]] = []
        self._is_fetching = False

    def fetch(self, count: BatchCount, load_next: Callable[[], Any]) -> Any:
        """Returns the next batch of a sweep, and counts it."""
        # A thread reads ahead by any number of batches, and a dataset may read other loaders.
        if self._is_fetching or current_thread() is not main_thread():
            return load_next()
        for call in self.before_fetch:
            call()
        self._is_fetching = True
        try:
            batch = load_next()
        except StopIteration:
            count.total = count.fetched
            count.is_exhausted = True
        else:
            count.fetched += 1
            self.latest = count
            return batch
        finally:
            self._is_fetching = False
        # The callbacks run outside of `except`, where the script would seem to be failing.
        for callback in tuple(self.on_exhausted):
            callback(count)
        raise StopIteration


FETCHES = Fetches()


class EpochProgress:
    """Tracks how many batches of the current epoch one optimizer has trained on.

    That is not the number of fetches: Accelerate, for example, reads one batch ahead.

    Attributes:
        batches_per_step: the number of batches in a step; more than 1 with gradient accumulation.
    """

    def __init__(self) -> None:
        self.batches_per_step = 1
        self._count: BatchCount | None = None
        self._steps = 0
        self._trained = 0
        self._fetched_at_first_step = 0
        self._prefetched: int | None = None
        self._has_ended = False

    @property
    def batches(self) -> tuple[int, int] | None:
        """The remaining and the total batches of the epoch; None if they are not known."""
        if self._count is None or not self._count.total:
            return None
        return max(0, self._count.total - self._trained), self._count.total

    @property
    def reads_ahead(self) -> bool:
        """False if the script is known to fetch a batch only after it has used the previous one."""
        return self._prefetched != 0

    @property
    def has_loader(self) -> bool:
        """Whether a loader has fed a step."""
        return self._count is not None

    @property
    def steps(self) -> int:
        """The number of steps in a full epoch; 0 if it is unknown."""
        return math.ceil(self._count.total / self.batches_per_step) if self._count else 0

    def stepped(self, latest: BatchCount | None) -> None:
        """Counts a step. `latest` is the sweep that has yielded the most recent batch."""
        # A sweep that has ended before any step was an evaluation.
        if latest is not None and latest is not self._count and not latest.is_exhausted:
            self._count = latest
            self._steps = 0
            self._fetched_at_first_step = latest.fetched
            self._has_ended = False
        count = self._count
        if count is None:
            return
        self._steps += 1
        if count.is_exhausted:
            self._trained += self.batches_per_step
            return
        if self._steps == 2 and count.fetched != count.total:
            self.batches_per_step = max(1, count.fetched - self._fetched_at_first_step)
            ahead = max(0, self._fetched_at_first_step - self.batches_per_step)
            if ahead <= (MAX_PREFETCHED if self._prefetched is None else self._prefetched):
                self._prefetched = ahead
        self._trained = count.fetched - (self._prefetched or 0)

    def exhausted(self, count: BatchCount) -> bool:
        """Records that a sweep has run to its end, and returns whether it is the training epoch."""
        if count is self._count and not self._prefetched:
            self._trained = count.total  # The last batches may be too few for a step.
        return count is self._count

    def take_end(self) -> bool:
        """Returns True once per epoch, when no batch is left to train on."""
        batches = self.batches
        if self._has_ended or batches is None or batches[0]:
            return False
        self._has_ended = True
        return True
