"""Which batches of a pass are one machine's, so that all machines take equally many steps.

A pass is read in groups. Each machine takes its part of each group, and the last group is padded.
So every machine reads the source to the same point, and needs no length for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, NamedTuple

LONGEST = 1024
"""The most batches in a group: a machine holds that many of a stream at a time."""
WINDOW = 1 << 16
"""The most batches that `rotated` reads ahead; a sampler without an end may claim any length."""


@dataclass(frozen=True)
class Split:
    """One machine's part of a loader.

    Args:
        machine: its number.
        samples: for each machine, a number in proportion to the samples of one of its steps.
        batches: how many batches this machine reads for a step.
        turn: moves the parts of all machines through each whole group, so that over some epochs
            each machine gets the batches of one that is away.

    Example:
        A step of the second machine covers twice the samples, so these do not overlap:

        >>> Split(0, (1, 2)).numbers(6), Split(1, (1, 2)).numbers(3)
        ([0, 1], [1, 2])
        >>> Split(0, (1, 2), turn=1).numbers(6), Split(1, (1, 2), turn=1).numbers(3)
        ([2, 3], [2, 0])
    """

    machine: int
    samples: Sequence[int]
    batches: int = 1
    turn: int = 0

    @property
    def _weights(self) -> list[int]:
        return [each // math.gcd(*self.samples) for each in self.samples]

    @property
    def period(self) -> int:
        """This machine's batches in a group, which covers the same samples on all machines."""
        weights = self._weights
        return self.batches * math.lcm(*weights) * sum(weights) // weights[self.machine]

    @property
    def fraction(self) -> float:
        """The part of all samples that this machine trains on."""
        return self.samples[self.machine] / sum(self.samples)

    def own(self, batches: int, may_drop: bool = False) -> list[int]:
        """Returns the numbers of this machine's batches in a group of so many.

        Args:
            batches: fewer than `period` in the last group, whose batches may repeat as padding.
            may_drop: whether to leave out what fills no step of all machines, as `drop_last` does.
        """
        weights, block = self._weights, math.lcm(*self._weights)
        # Machines count batches of different sizes, and agree on the end only in whole blocks.
        blocks = batches * weights[self.machine] / (self.batches * block)
        samples = block * (math.floor(blocks) if may_drop else math.ceil(blocks))
        for steps in count(samples // sum(weights)):
            starts, covered = [], 0
            for weight in weights:
                starts.append(covered // weight)
                covered = (starts[-1] + steps) * weight
            if may_drop or covered >= samples:
                break
        first = starts[self.machine] * self.batches
        if batches == self.period:
            first += self.turn * self.batches * block // weights[self.machine]
        return [(first + n) % batches for n in range(steps * self.batches)]

    def own_of_last(self, batches: int, drop_last: bool, is_only: bool) -> list[int]:
        """Like `own`, but a loader with a single short group still takes a step."""
        return self.own(batches, drop_last) or (self.own(batches) if is_only else [])

    def numbers(self, batches: int, drop_last: bool = False) -> list[int]:
        """Returns the numbers of this machine's batches in a pass of so many."""
        full, rest = divmod(batches, period := self.period)
        own, last = self.own(period), self.own_of_last(rest, drop_last, not full)
        return [g * period + n for g in range(full) for n in own] + [
            full * period + n for n in last
        ]

    def length(self, batches: int, drop_last: bool = False) -> int:
        """Returns `len(self.numbers(...))`, also for a length that is too large to list."""
        full, rest = divmod(batches, self.period)
        return full * len(self.own(self.period)) + len(self.own_of_last(rest, drop_last, not full))


def fits(samples: Sequence[int]) -> bool:
    """Returns whether machines with so many samples in a step have groups of a sensible size."""
    return Split(samples.index(min(samples)), samples).period <= LONGEST


class Dealt(NamedTuple):
    """A batch's number in its pass, whether it is this machine's, and its group's first batch."""

    number: int
    is_own: bool
    head: Any = None


class Dealer(Iterator[Any]):
    """Hands out the batches of one pass, which may or may not turn out to train.

    A pass that trains gets this machine's batches, and any other gets all. Until `confirm` is
    called, a pass that is expected to train gets this machine's first, and any other gets all in
    their order.

    Workers ask for batches ahead of the script. So the dealer is asked twice for each: `next` when
    it is to be loaded, and `keeps` when it arrives.

    Args:
        read: returns so many further batches of the source; fewer at its end.
        split: returns this machine's part; it may wait for the other machines.
        drop_last: as the loader has it.
        expected: whether the pass is expected to train.
        patience: how many batches of others to hold, before it is no longer expected to.

    Attributes:
        trains: whether `confirm` was called.
        last: the batch that `keeps` was last asked about.
        is_reordered: whether it has handed out a batch ahead of an earlier one.
    """

    def __init__(
        self,
        read: Callable[[int], list[Any]],
        split: Callable[[], Split],
        drop_last: bool,
        expected: bool,
        patience: float = math.inf,
    ) -> None:
        self._source, self._split, self._drop_last = read, split, drop_last
        self._divides, self._patience = expected, patience
        self.trains = self.is_reordered = False
        self.last = Dealt(-1, False)
        self._read = self._delivered = self._debt = 0
        self._ready: deque[tuple[Dealt, Any]] = deque()
        self._others: deque[tuple[Dealt, Any]] = deque()
        self._loading: deque[Dealt] = deque()

    def __next__(self) -> Any:
        while not self._ready:
            if len(self._others) > self._patience:
                self.expect_none()
            elif not self._read_on():
                if not self._others:
                    raise StopIteration
                self._ready.append(self._others.popleft())
        dealt, batch = self._ready.popleft()
        self._loading.append(dealt)
        return batch

    def _read_on(self) -> bool:
        first, size = self._read, self._split().period if self._divides else 1
        group = self._source(size)
        self._read += len(group)
        if not self._divides:
            self._ready += ((Dealt(first, False), batch) for batch in group)
            return bool(group)
        own = self._split().own_of_last(len(group), self._drop_last, not first)
        if not self.trains:  # If it never does, each batch must have come once.
            others = sorted({*range(len(group))} - {*own})
            self._others += ((Dealt(first + n, False), group[n]) for n in others)
        for index, n in enumerate(own):
            is_padding = n in own[:index]
            dealt = Dealt(-1 if is_padding else first + n, True, group[0])
            self._ready.append((dealt, group[n]))
        return bool(group)

    def keeps(self) -> bool:
        """Returns whether the script gets the oldest batch that `next` has returned."""
        if not self._loading:
            return True  # A stateful loader has restored a batch that it had loaded before.
        self.last = dealt = self._loading.popleft()
        if self.trains and dealt.is_own and self._debt:
            self._debt -= 1
            return False
        if not (dealt.is_own if self.trains else dealt.number >= 0):
            return False
        self.is_reordered |= dealt.number != self._delivered
        self._delivered += 1
        return True

    def expect_none(self) -> None:
        """Hands out all further batches in their order, unless the pass is known to train."""
        if not self.trains:
            waiting = (each for each in (*self._ready, *self._others) if each[0].number >= 0)
            self._ready = deque(sorted(waiting, key=lambda each: each[0].number))
            self._divides = False
            self._others.clear()

    def confirm(self) -> None:
        """Hands out only this machine's batches from now on.

        Batches that were delivered already count towards its part, so that all end together.
        """
        self.trains = True
        self._others.clear()
        if self._divides:
            return
        split, self._divides, first = self._split(), True, self._read
        rest = self._source(-first % split.period)
        self._read += len(rest)
        own = split.numbers(self._read, self._drop_last)
        self._loading = deque(Dealt(d.number, d.number in own) for d in self._loading)
        unread = {d.number: batch for d, batch in self._ready} | dict(enumerate(rest, first))
        self._ready = deque((Dealt(n, True), unread[n]) for n in own if n in unread)
        coming = len(self._ready) + sum(dealt.is_own for dealt in self._loading)
        self._debt = max(0, self._delivered + coming - len(own))


def rotated(source: Iterator[Any], length: int, fraction: float) -> Iterator[Any]:
    """Yields all of a source, from a fraction of its length on; a short last batch stays last.

    Example:
        >>> list(rotated(iter(range(7)), 7, 0.5))
        [3, 4, 5, 0, 1, 2, 6]
    """
    while window := list(islice(source, min(max(length, 1), WINDOW))):
        first = int(fraction * (len(window) - 1))
        yield from (*window[first:-1], *window[:first], window[-1])
