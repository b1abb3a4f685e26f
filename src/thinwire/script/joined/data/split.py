"""Which batches of a pass are one machine's, so that all machines end it together.

A pass is read in groups. Each machine takes its part of each group, and the last group is padded.
So every machine reads the source to the same point, and needs no length for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import count, islice
from typing import Any, NamedTuple

LONGEST = 1024
"""The most batches in a group: a machine holds that many of a stream at a time."""
WINDOW = 1 << 16
"""The most batches that `rotated` reads ahead; a sampler without an end may claim any length."""
LEFT_OUT = 64
"""The script of a machine that takes no part gets one step for about so many of the others."""


class Plan(NamedTuple):
    """How many steps the machines take in the same time, from some place in the data on.

    Args:
        steps: for each machine; 0 if it takes no part.
        how: where its speeds are from, for the log.
        epoch: the passes that have trained before it begins.
        at: where in the next one it does, in the units of `group_size`.
    """

    steps: tuple[int, ...]
    how: str = ""
    epoch: int = 0
    at: int = 0


def group_size(samples: Sequence[int], steps: Sequence[int]) -> int:
    """Returns the samples of a group, in units of the largest number that divides all `samples`.

    Example:
        >>> group_size([8, 8], [4, 1]), group_size([8, 16], [1, 1])
        (5, 6)
    """
    weights = [each // math.gcd(*samples) for each in samples]
    return math.lcm(*weights) * sum(w * n for w, n in zip(weights, steps, strict=True))


@dataclass(frozen=True)
class Split:
    """One machine's part of a loader.

    Args:
        machine: its number.
        samples: for each machine, a number in proportion to the samples of one of its steps.
        batches: how many batches this machine reads for a step.
        turn: moves the parts of all machines through each whole group, so that over some epochs
            each machine gets the batches of one that is away.
        steps: those of a `Plan`; by default equal ones.

    Example:
        A step of the second machine covers twice the samples, so these do not overlap:

        >>> Split(0, (1, 2)).numbers(6), Split(1, (1, 2)).numbers(3)
        ([0, 1], [1, 2])
        >>> Split(0, (1, 2), turn=1).numbers(6), Split(1, (1, 2), turn=1).numbers(3)
        ([2, 3], [2, 0])
        >>> [Split(machine, (1, 1), steps=(3, 1)).numbers(8) for machine in (0, 1)]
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
    def unit(self) -> float:
        """This machine's batches in a unit of `group_size`."""
        return self.batches / self._weights[self.machine]

    @cached_property
    def _weights(self) -> list[int]:
        return [each // math.gcd(*self.samples) for each in self.samples]

    @cached_property
    def period(self) -> int:
        """This machine's batches in a group, which covers the same samples on all machines."""
        return self.batches * group_size(self.samples, self._steps) // self._weights[self.machine]

    @property
    def shares(self) -> list[float]:
        """The part of all samples that each machine trains on."""
        each = [samples * n for samples, n in zip(self.samples, self._steps, strict=True)]
        return [own / sum(each) for own in each]

    @property
    def fraction(self) -> float:
        """The part of all samples that this machine trains on."""
        return self.shares[self.machine]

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
        for times in count(samples * block // group_size(self.samples, self._steps)):
            starts, covered = [], 0
            for weight, steps in zip(weights, self._steps, strict=True):
                starts.append(covered // weight)
                covered = (starts[-1] + times * steps) * weight if steps else covered
            if may_drop or covered >= samples:
                break
        first = starts[self.machine] * self.batches
        if batches == self.period:
            first += self.turn * self.batches * block // weights[self.machine]
        return [
            (first + n) % batches for n in range(times * self._steps[self.machine] * self.batches)
        ]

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

    def length(self, batches: int, drop_last: bool = False, is_whole: bool = True) -> int:
        """Returns `len(self.numbers(...))`, also for a length that is too large to list.

        Unless `is_whole`, other batches of the pass have come before these.
        """
        full, rest = divmod(batches, self.period)
        last = self.own_of_last(rest, drop_last, is_whole and not full)
        return full * len(self.own(self.period)) + len(last)

    def by(self, plan: Plan) -> Split:
        """Returns it with the steps of a plan; a machine without any gets a few of the others'."""
        if plan.steps[self.machine]:
            return replace(self, steps=plan.steps)
        for times in range(LEFT_OUT // max(plan.steps), 0, -1):
            steps = [own * times or int(m == self.machine) for m, own in enumerate(plan.steps)]
            if fits(self.samples, steps):
                break
        return replace(self, steps=steps)


def fits(samples: Sequence[int], steps: Sequence[int] = ()) -> bool:
    """Returns whether machines with so many samples in a step have groups of a sensible size."""
    return Split(samples.index(min(samples)), samples, steps=steps).period <= LONGEST


@lru_cache(64)  # Each group of batches asks.
def splits_in(split: Split, plans: tuple[Plan, ...], epoch: int) -> dict[int, Split]:
    """Returns the splits of an epoch, each by the number of the batch with which it begins."""
    begun = (plan for plan in plans if plan.epoch <= epoch)
    return {round(p.at * split.unit) * (p.epoch == epoch): split.by(p) for p in begun}


def lengths_in(
    splits: dict[int, Split], batches: int, drop_last: bool
) -> Iterator[tuple[Split, int]]:
    """Yields each of the `splits_in` a pass of so many batches, with this machine's batches in it.

    Example:
        >>> plans = Plan((1, 1)), Plan((4, 1), epoch=0, at=10)
        >>> [n for _, n in lengths_in(splits_in(Split(0, (8, 8)), plans, 0), 100, False)]
        [5, 72]
    """
    for (first, split), end in zip(splits.items(), [*splits, batches][1:], strict=True):
        yield split, split.length(max(0, min(end, batches) - first), drop_last, not first)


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
        split: returns this machine's part from a batch on; it may wait for the other machines.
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
        split: Callable[[int], Split],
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

    @property
    def read(self) -> int:
        """How many batches of the source it has read."""
        return self._read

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
        first, size = self._read, self._split(self._read).period if self._divides else 1
        group = self._source(size)
        self._read += len(group)
        if not self._divides:
            self._ready += ((Dealt(first, False), batch) for batch in group)
            return bool(group)
        own = self._split(first).own_of_last(len(group), self._drop_last, not first)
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
        split, self._divides, first = self._split(0), True, self._read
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
