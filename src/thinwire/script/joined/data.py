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
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from itertools import chain, islice
from operator import length_hint
from typing import Any, ClassVar, cast
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from thinwire.base.log import LOG
from thinwire.internals.torch import filter_loaders
from thinwire.script.joined.share import Reading, Share

HEAD = 4
"""So many batches show whether a sampler shuffles."""


@dataclass
class Seen:
    """What is known of a loader.

    Args:
        shuffles: whether its sampler does.
        trains: None until it was read.
        size: of its dataset; 0 if that has none.
        told_whole: whether the script was given its whole length before it was read.
        reading: how the ranks of this machine read it.
    """

    shuffles: bool
    trains: bool | None = None
    size: int = 0
    told_whole: bool = False
    reading: Reading = "own"


class Division:
    """Gives this process's training loaders its machine's share.

    Args:
        share: returns that share; its first call waits for the other machines.
        seed: returns the script's seed.
        passes: returns the number of backward passes so far.

    Attributes:
        has_divided: whether a loader of this process has trained.
        epochs: how often one has.
        installed: that of this process, if it divides its data.
    """

    has_divided: ClassVar[bool] = False
    installed: ClassVar[Division | None] = None

    def __init__(
        self, share: Callable[[Reading], Share], seed: Callable[[], int], passes: Callable[[], int]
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
        Division.installed = self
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
        return self.share(seen.reading).length(batches, drop_last) if divided else batches

    def has_trained(self, seen: Seen, since: int) -> bool:
        """Returns whether a backward pass has run since there were so many, and notes that."""
        if self.passes() == since:
            return False
        seen.trains, share = True, self.share(seen.reading)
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
            own = self.share(seen.reading).has(number)
            if not self.has_trained(seen, since):
                ahead += not own
                return True
            # Batches of others that it took at first count as its own, so that all end together.
            kept, ahead = own and not ahead, max(0, ahead - own)
            return kept

        return keeps


def follow_accelerator(kind: Any) -> None:
    """Notes how the loaders that an `Accelerator` prepares bring their batches to the ranks."""
    prepare = kind.prepare_data_loader

    @functools.wraps(prepare)
    def prepared(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        loader = prepare(accelerator, *args, **kwargs)
        if Division.installed and isinstance(loader, DataLoader):
            seen = Division.installed.seen(getattr(loader, "base_dataloader", loader))
            dispatches = type(loader).__name__ == "DataLoaderDispatcher"
            seen.reading = (
                "split" if accelerator.split_batches else "dispatched" if dispatches else "own"
            )
        return loader

    kind.prepare_data_loader = prepared


class Divided:
    """A loader's sampler of batches, as this machine reads it."""

    def __init__(self, source: Any, seen: Seen, division: Division) -> None:
        # Accelerate resumes an epoch by skipping batches, and it has counted this machine's.
        self._skips: int = getattr(source, "skip_batches", 0)
        self._source = source.batch_sampler if self._skips else source
        self._seen, self._division = seen, division

    def __len__(self) -> int:
        whole = len(self._source)
        return self._division.length(self._seen, whole, _drops_last(self._source)) - self._skips

    def __iter__(self) -> Iterator[Any]:
        return Epoch(self._source, self._seen, self._division, self._skips)


class Epoch(Iterator[Any]):
    """One pass over a sampler. A `StatefulDataLoader` saves how it began, to repeat it.

    Args:
        source: the sampler of batches.
        seen: what is known of its loader.
        division: this process's.
        skips: how many of this machine's batches it has trained on already.
    """

    def __init__(self, source: Any, seen: Seen, division: Division, skips: int) -> None:
        self._source, self._seen, self._division = source, seen, division
        self._yielded, self._resumes = skips, skips > 0
        self._began: dict[str, Any] = {}
        self._counted = False
        self._rest: Iterator[Any]
        self._own: Iterator[Any] | None = None

    def __next__(self) -> Any:
        self._own = self._own or islice(self._batches(), self._yielded, None)
        batch = next(self._own)
        self._yielded += 1
        return batch

    def state_dict(self) -> dict[str, Any]:
        """Returns its place in the data."""
        if self._own is not None and not self._began:
            return {"began": {}, "yielded": self._yielded, "trains": False}  # An evaluation.
        self._begin()
        return {"began": self._began, "yielded": self._yielded, "trains": bool(self._seen.trains)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved place, also from one that was saved without thinwire."""
        if "began" not in state:
            self._begin(None, state)
            return
        self._began, self._yielded, self._resumes = (
            state["began"],
            state["yielded"],
            state["trains"],
        )
        if not self._began:
            return
        with _seeded(self._began["seed"]):
            self._rest = _started(self._source, *self._began["states"])
            if self._began["states"] == [None, None]:
                list(islice(self._rest, HEAD))
            self._rest = chain(list(islice(self._rest, 1)), self._rest)  # It may shuffle only now.
        if self._resumes:
            self._seen.trains, self._division.epochs = True, self._began["epochs"] + 1
            self._counted = True

    def _begin(self, *loaded: Any) -> None:
        """Starts the sampler with the same generators on all machines, unless it has."""
        if self._began:
            return
        epochs = self._division.epochs
        seed = random.Random(f"{self._division.seed()} {epochs}").getrandbits(32)
        with _seeded(seed):
            self._rest = _started(self._source, *loaded)
            head = list(islice(self._rest, HEAD))
        # Not sooner: until its first batch, a sampler may have the state of the epoch before.
        states = [
            getattr(each, "state_dict", lambda: None)() for each in (self._source, self._rest)
        ]
        self._began = {"epochs": epochs, "seed": seed, "head": head, "states": deepcopy(states)}

    def _batches(self) -> Iterator[Any]:
        seen, since = self._seen, self._division.passes()
        if torch.is_grad_enabled():
            yield from self._share_first(since)
        else:
            yield from chain(self._began["head"], self._rest) if self._began else self._source
        # A script may also read its training data once before it trains.
        seen.trains = seen.trains or (False if since else None)

    def _share_first(self, since: int) -> Iterator[Any]:
        seen, division = self._seen, self._division
        self._begin()
        share, head, rest = division.share(seen.reading), self._began["head"], self._rest
        # Predictions must keep their order, also those of a sampler that is not known.
        divides = seen.trains or self._resumes or (seen.shuffles and not (since or _ascends(head)))
        steps, taken, owned, trains = self._steps(share), 0, 0, False
        others: list[Any] = []
        for number, batch in enumerate(chain(head, rest)):
            if not trains and division.has_trained(seen, since):
                trains = divides = True
                division.epochs += not self._counted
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
        if not (division.has_trained(seen, since) or self._resumes):
            yield from others[lacking:]

    def _steps(self, share: Share) -> int | None:
        try:
            return share.length(len(self._source), _drops_last(self._source))
        except TypeError:  # A sampler without an end.
            return None


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    of_numpy, of_python = np.random.get_state(), random.getstate()
    with torch.random.fork_rng(devices=[]):
        for seeds in (torch.default_generator.manual_seed, np.random.seed, random.seed):
            seeds(seed)
        try:
            yield
        finally:
            np.random.set_state(of_numpy)
            random.setstate(of_python)


def _started(source: Any, of_source: Any = None, of_iterator: Any = None) -> Iterator[Any]:
    """Returns a sampler's iterator, after both have loaded their states, if these are given."""
    if of_source is not None:
        source.load_state_dict(deepcopy(of_source))
    batches = iter(source)
    if of_iterator is not None:
        batches.load_state_dict(deepcopy(of_iterator))
    return cast(Iterator[Any], batches)


def _drops_last(source: Any) -> bool:
    return bool(getattr(source, "drop_last", False))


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
