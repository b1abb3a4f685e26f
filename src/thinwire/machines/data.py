"""Divides the training data among machines, as a `DistributedSampler` over all their ranks would.

A loader trains if a backward pass runs while it is read. Any other yields all of its batches, so
every machine evaluates on all data:

    a sampler that shuffles     this machine's share first; the rest unless a backward pass has run
    one in order, or a stream   as it is until a backward pass runs; then this machine's share

Scripts ask for the length before that is known. Until then, a loader counts as training if it
shuffles, or if it has the most data and no other trains.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from operator import length_hint
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from thinwire.base.log import LOG
from thinwire.internals.torch import filter_loaders
from thinwire.machines.share import Share


@dataclass
class Seen:
    """What is known of a loader.

    Args:
        shuffles: whether its sampler does.
        trains: None until it was read.
        size: of its dataset; 0 if that has none.
        told_whole: whether the script was given its whole length before it was read.
    """

    shuffles: bool
    trains: bool | None = None
    size: int = 0
    told_whole: bool = False


class Division:
    """Gives this process's training loaders its machine's share.

    Args:
        share: returns that share; its first call waits for the other machines.
        seed: returns the script's seed.
        passes: returns the number of backward passes so far.

    Attributes:
        has_divided: whether a loader of this process has trained.
        epochs: how often one has.
    """

    has_divided: ClassVar[bool] = False

    def __init__(
        self, share: Callable[[], Share], seed: Callable[[], int], passes: Callable[[], int]
    ) -> None:
        self.share, self.seed, self.passes = functools.cache(share), seed, passes
        self._seen: WeakKeyDictionary[Any, Seen] = WeakKeyDictionary()
        self.epochs = 0

    def install(self, machine: int) -> None:
        """Begins to divide, in `DataLoader` and its subclasses."""
        init, length = DataLoader.__init__, DataLoader.__len__

        @functools.wraps(init)
        def made(loader: Any, *args: Any, **kwargs: Any) -> None:
            init(loader, *args, **kwargs)
            self.seen(loader)

        def batches(loader: Any) -> int:
            n = length(loader)
            return self.length(self.seen(loader), n, True) if _is_stream(loader) else n

        DataLoader.__init__, DataLoader.__len__ = made, batches  # type: ignore[method-assign, assignment]
        filter_loaders(self._sampler, self._stream, machine << 16)

    def seen(self, loader: Any) -> Seen:
        """Returns what is known of a loader."""
        if loader not in self._seen:
            shuffles = not _is_stream(loader) and _shuffles(loader)
            # Accelerate makes a new loader of the same data.
            same = (s for other, s in self._seen.items() if other.dataset is loader.dataset)
            known = next((seen for seen in same if seen.shuffles == shuffles), None)
            self._seen[loader] = known or Seen(shuffles, size=length_hint(loader.dataset))
        return self._seen[loader]

    def length(self, seen: Seen, batches: int, drop_last: bool) -> int:
        """Returns the length that a loader of so many batches is expected to have."""
        if not torch.is_grad_enabled() or seen.trains is False:
            return batches
        may = [other for other in self._seen.values() if other.trains is not False]
        largest = max(may, key=lambda other: other.size, default=None) is seen
        alone = not (self.passes() or any(other.shuffles for other in may))
        divided = seen.trains or seen.shuffles or (largest and alone)
        seen.told_whole |= not (divided or self.passes())
        return self.share().length(batches, drop_last) if divided else batches

    def has_trained(self, seen: Seen, since: int) -> bool:
        """Returns whether a backward pass has run since there were so many, and notes that."""
        if self.passes() == since:
            return False
        seen.trains, share = True, self.share()
        first, Division.has_divided = not self.has_divided, True
        if first and not (torch.distributed.is_initialized() and torch.distributed.get_rank()):
            if seen.told_whole:
                LOG.warning(
                    "the script has read the length of its training loader before that was known "
                    "to train, so a schedule made from it is too long. Give that loader "
                    "shuffle=True, or a DistributedSampler"
                )
            LOG.info(
                "this machine trains on %d of every %d batches. If each machine has data of its "
                "own, give --own-data", share.taken, share.period,
            )  # fmt: skip
        return True

    def _sampler(self, loader: Any, source: Any) -> Any:
        return source if _is_stream(loader) else Divided(source, self.seen(loader), self)

    def _stream(self, loader: Any) -> Callable[[int], bool] | None:
        """Returns which batches of a stream to keep, by their number."""
        if not _is_stream(loader):
            return None
        seen, since, ahead = self.seen(loader), 0, 0

        def keeps(number: int) -> bool:
            nonlocal since, ahead
            if number == 0:  # Here, since persistent workers begin again.
                since, ahead = self.passes(), 0
            own = self.share().has(number)
            if not self.has_trained(seen, since):
                ahead += not own
                return True
            # Batches of others that it took at first count as its own, so that all end together.
            kept, ahead = own and not ahead, max(0, ahead - own)
            return kept

        return keeps


class Divided:
    """A loader's sampler of batches, as this machine reads it."""

    def __init__(self, source: Any, seen: Seen, division: Division) -> None:
        # Accelerate resumes an epoch by skipping batches, and it has counted this machine's.
        self._skips: int = getattr(source, "skip_batches", 0)
        self._source = source.batch_sampler if self._skips else source
        self._seen, self._division = seen, division
        self._drop_last = bool(getattr(self._source, "drop_last", False))

    def __len__(self) -> int:
        return self._division.length(self._seen, len(self._source), self._drop_last) - self._skips

    def __iter__(self) -> Iterator[Any]:
        return islice(self._batches(), self._skips, None)

    def _batches(self) -> Iterator[Any]:
        seen, division = self._seen, self._division
        since = division.passes()
        if torch.is_grad_enabled():
            yield from self._share_first(since)
        else:
            yield from self._source
        # A script may also read its training data once before it trains.
        seen.trains = seen.trains or (False if since else None)

    def _share_first(self, since: int) -> Iterator[Any]:
        seen, division, share = self._seen, self._division, self._division.share()
        head, rest = self._in_common_order()
        # Predictions must keep their order, also those of a sampler that is not known.
        divides = seen.trains or self._skips or (seen.shuffles and not (since or _ascends(head)))
        steps, taken, owned, trains = self._steps(share), 0, 0, False
        others: list[Any] = []
        for number, batch in enumerate(chain(head, rest)):
            if not trains and division.has_trained(seen, since):
                trains = divides = True
                division.epochs += 1
            # Batches that it has taken before it divided count as its own.
            owned += share.has(number)
            if not divides or (owned > taken and (steps is None or taken < steps)):
                taken += 1
                yield batch
            elif not trains or len(others) < share.taken:
                others.append(batch)
        # As `DistributedSampler` does, it fills up with data of others.
        lacking = max(0, (steps or 0) - taken)
        yield from others[:lacking]
        if not (division.has_trained(seen, since) or self._skips):
            yield from others[lacking:]

    def _steps(self, share: Share) -> int | None:
        try:
            return share.length(len(self._source), self._drop_last)
        except TypeError:  # A sampler without an end.
            return None

    def _in_common_order(self) -> tuple[list[Any], Iterator[Any]]:
        """Starts the sampler with the same generators on all machines: first batches, and rest."""
        seed = random.Random(f"{self._division.seed()} {self._division.epochs}").getrandbits(32)
        of_numpy, of_python = np.random.get_state(), random.getstate()
        with torch.random.fork_rng(devices=[]):
            for seeds in (torch.default_generator.manual_seed, np.random.seed, random.seed):
                seeds(seed)
            try:
                batches = iter(self._source)
                return list(islice(batches, 4)), batches
            finally:
                np.random.set_state(of_numpy)
                random.setstate(of_python)


def _ascends(batches: list[Any]) -> bool:
    indices = [i for batch in batches for i in (batch if isinstance(batch, list) else [batch])]
    return all(isinstance(i, int) for i in indices) and indices == sorted(indices)


def _is_stream(loader: Any) -> bool:
    return isinstance(loader.dataset, IterableDataset)


def _shuffles(holder: Any) -> bool:
    """Returns whether the innermost sampler may yield its data in any order."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(holder, name, None)) is not None:
            return _shuffles(inner)
    in_order = isinstance(holder, SequentialSampler | range | list)
    return bool(getattr(holder, "shuffle", not in_order))
