"""Divides the training data among machines, as a `DistributedSampler` over all their ranks would.

A loader trains if a backward pass runs while it is read. Any other yields all of its batches, so
every machine evaluates on all data:

    a sampler that shuffles     this machine's share first; the rest unless a backward pass has run
    one in order, or a stream   as it is until a backward pass runs; then this machine's share

Scripts ask for the length before that is known. Until then, a loader counts as training if it
shuffles, or if it is the first and no other trains.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any
from weakref import WeakKeyDictionary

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
        epochs: how often it has begun.
    """

    shuffles: bool
    trains: bool | None = None
    epochs: int = 0


class Division:
    """Gives this process's training loaders its machine's share.

    Args:
        share: returns that share; its first call waits for the other machines.
        seed: returns the script's seed.
        passes: returns the number of backward passes so far.
    """

    def __init__(
        self, share: Callable[[], Share], seed: Callable[[], int], passes: Callable[[], int]
    ) -> None:
        self.share, self.seed, self.passes = functools.cache(share), seed, passes
        self._seen: WeakKeyDictionary[Any, Seen] = WeakKeyDictionary()
        self._named = False

    def install(self) -> None:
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
        filter_loaders(self._sampler, self._stream)

    def seen(self, loader: Any) -> Seen:
        """Returns what is known of a loader."""
        if loader not in self._seen:
            shuffles = not _is_stream(loader) and _shuffles(loader)
            # Accelerate makes a new loader of the same data.
            same = (s for other, s in self._seen.items() if other.dataset is loader.dataset)
            known = next((seen for seen in same if seen.shuffles == shuffles), None)
            self._seen[loader] = known or Seen(shuffles)
        return self._seen[loader]

    def length(self, seen: Seen, batches: int, drop_last: bool) -> int:
        """Returns the length that a loader of so many batches is expected to have."""
        if not torch.is_grad_enabled() or seen.trains is False:
            return batches
        may = [other for other in self._seen.values() if other.trains is not False]
        first = may[:1] and may[0] is seen and not any(o.shuffles or o.trains for o in may)
        divided = seen.trains or seen.shuffles or (first and not self.passes())
        return self.share().length(batches, drop_last) if divided else batches

    def has_trained(self, seen: Seen, since: int) -> bool:
        """Returns whether a backward pass has run since there were so many, and notes that."""
        if self.passes() == since:
            return False
        seen.trains, share = True, self.share()
        if not self._named and not (
            torch.distributed.is_initialized() and torch.distributed.get_rank()
        ):
            self._named = True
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
        if not torch.is_grad_enabled():
            seen.trains = seen.trains or (
                None if seen.shuffles and not division.passes() else False
            )
            yield from self._source
            return
        since, seen.epochs, taken = division.passes(), seen.epochs + 1, 0
        batches, others = enumerate(self._in_common_order()), []
        if not (seen.shuffles or self._skips):
            for number, batch in batches:
                if division.has_trained(seen, since):
                    batches = chain([(number, batch)], batches)  # type: ignore[assignment]
                    break
                taken += 1
                yield batch
            else:
                seen.trains = bool(seen.trains)
                return
        share, batch = division.share(), None
        steps = self._steps(share)
        for number, batch in batches:
            if share.has(number) and (steps is None or taken < steps):
                taken += 1
                yield batch
            elif not division.has_trained(seen, since) or len(others) < share.taken:
                others.append(batch)
        # As `DistributedSampler` does, it fills up with data of others.
        lacking = max(0, (steps or 0) - taken)
        yield from others[:lacking]
        if not (division.has_trained(seen, since) or self._skips):
            yield from others[lacking:]
            # A script may also read its training data once before it trains.
            seen.trains = seen.trains or (False if since else None)

    def _steps(self, share: Share) -> int | None:
        try:
            return share.length(len(self._source), self._drop_last)
        except TypeError:  # A sampler without an end.
            return None

    def _in_common_order(self) -> Iterator[Any]:
        """Starts the sampler with a generator that is the same on all machines."""
        with torch.random.fork_rng(devices=[]):
            seed = random.Random(f"{self._division.seed()} {self._seen.epochs}")
            torch.default_generator.manual_seed(seed.getrandbits(63))
            batches = iter(self._source)
            return chain(list(islice(batches, 1)), batches)


def _is_stream(loader: Any) -> bool:
    return isinstance(loader.dataset, IterableDataset)


def _shuffles(holder: Any) -> bool:
    """Returns whether the innermost sampler may yield its data in any order."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(holder, name, None)) is not None:
            return _shuffles(inner)
    in_order = isinstance(holder, SequentialSampler | range | list)
    return bool(getattr(holder, "shuffle", not in_order))
