"""Reads the batch sampler or the stream of one sweep, in the same order on all machines.

A *sweep* is one iteration over a loader. Machines can divide its batches only if they all draw the
same ones, so data/sweeps.py reads them through a `SourceReader`. A *stream* is an
`IterableDataset`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from functools import cached_property
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from thinwire.base.global_rngs import HOST_RNGS
from thinwire.base.private_apis.torch import cloned
from thinwire.base.upgrades import upgrade_sampler_seeds
from thinwire.script.join_mode.watch.content import digest_of
from thinwire.script.join_mode.watch.generators import (
    IsolatedRNGState,
    Seeds,
    states_as_text,
    states_in,
)

SAVED_HEAD_BATCHES = 4
"""A saved sweep stores this many of its first batches. The sampler's own state continues there."""
MAX_REPEATS = 128
"""A stream that repeats its first batch more often than this is assumed to be constant."""


MAX_ROTATION_WINDOW = 1 << 16
"""The most batches that `rotated` reads ahead, since an infinite sampler may claim any length."""


class SourceReader:
    """Reads a batch sampler or a stream under an RNG state that is equal on all machines.

    Args:
        source: the batch sampler or the stream.
        clones_batches: whether to clone each batch before reading the next.

    Attributes:
        rng_state: the RNG state for reading the source; None leaves the global RNGs as they are.
        start_state: how the source started, so that a `StatefulDataLoader` can replay it.
        stateful_iterator: the source's iterator, if its own state replaces `start_state`.
        is_rotated: whether `rotate` was called.
    """

    def __init__(self, source: Any, clones_batches: bool) -> None:
        self._source = source
        self._clones_batches = clones_batches
        self.rng_state: IsolatedRNGState | None = None
        self.start_state: dict[str, Any] = {}
        self.stateful_iterator: Any = None
        self.is_rotated = False
        self._opened: Any = None
        # The value of `_batches` at the last read. If it is unchanged, the source has begun.
        self._read_from: object = None
        self._batches: Iterator[Any] | None = None

    def use_rng(self, state: IsolatedRNGState | None) -> None:
        """Sets `rng_state`."""
        self.rng_state = state

    def rng_context(self) -> AbstractContextManager[None]:
        """Returns a context in which the global RNGs hold the source's state."""
        return nullcontext() if self.rng_state is None else self.rng_state.active()

    def __call__(self, batches: int) -> list[Any]:
        """Returns the next `batches` batches, or fewer at the end of the source."""
        # Swapping the states of three generators takes 1 % of a small model's step.
        has_begun = self._batches is not None and self._batches is self._read_from
        has_drawn = has_begun and _draws_only_at_start(self._source)
        with nullcontext() if has_drawn else self.rng_context():
            if self._batches is None:
                # `chain` never polls an exhausted source again. Some sources would restart.
                self._batches = chain(self._source)
            self._read_from = self._batches if batches else None
            read = islice(self._batches, batches)
            return list(map(cloned, read) if self._clones_batches and batches > 1 else read)

    def open(self) -> None:
        """Creates the iterator for `start` now, as the loader would without thinwire."""
        self._opened = iter(self._source)

    def start(self, seeds: Seeds | None, iterator_state: Any, is_split: bool) -> None:
        """Starts a sampler, loads its iterator's state if one is given, and sets `start_state`.

        With split steps each batch is read when the loader asks for it, as without thinwire. So an
        iterator's own state is accurate, and is valid for any number of machines.
        """
        with self.rng_context():
            batches = iter(self._source) if self._opened is None else self._opened
            if iterator_state is not None:
                batches.load_state_dict(iterator_state)
            if is_split and hasattr(batches, "state_dict"):
                self.stateful_iterator = batches
                self._batches = chain(batches)
                return
            head = list(islice(batches, SAVED_HEAD_BATCHES))
        # Read the states only now: until its first batch, a sampler may hold last epoch's state.
        states = [getattr(obj, "state_dict", lambda: None)() for obj in (self._source, batches)]
        self.start_state = {"seed": seeds, "head": head, "states": deepcopy(states)}
        self._batches = chain(head, batches)

    @cached_property
    def saved_start(self) -> dict[str, Any]:
        """The argument for `replay`: `start_state`, plus the initial RNG states if known."""
        if not self.start_state or self.rng_state is None or self.rng_state.first is None:
            return self.start_state
        return {**self.start_state, "rng": states_as_text(self.rng_state.first)}

    @property
    def may_draw_later(self) -> bool:
        """Whether the source may use a global RNG after its first batch."""
        return not _draws_only_at_start(self._source)

    def replay(self, start_state: dict[str, Any]) -> None:
        """Starts a sampler in the same way as the call of `start` that gave this state."""
        source_state, iterator_state = deepcopy(start_state["states"])
        self.start_state = start_state
        seeds = upgrade_sampler_seeds(start_state["seed"], len(HOST_RNGS))
        first = states_in(start_state["rng"]) if "rng" in start_state else None
        self.rng_state = IsolatedRNGState(seeds, first) if seeds else None
        with self.rng_context():
            if source_state is not None:
                self._source.load_state_dict(source_state)
            batches = iter(self._source)
            if iterator_state is not None:
                batches.load_state_dict(iterator_state)
            if start_state["states"] == [None, None]:
                # A stateless sampler starts over, so skip the batches that were saved.
                list(islice(batches, SAVED_HEAD_BATCHES))
            # Read one batch now, so that a lazy sampler starts under this RNG state.
            self._batches = chain(start_state["head"], list(islice(batches, 1)), batches)

    def count_repeats(self) -> int:
        """Returns how many times in a row a stream yields its next batch, without consuming any."""
        head: list[Any] = []
        digests: set[int] = set()
        # Read until a batch differs. The digest 0 means that a batch cannot be compared.
        while len(digests) < 2 and 0 not in digests and len(head) <= MAX_REPEATS:
            if not (read := self(1)):
                break
            head.append(cloned(read[0]) if self._clones_batches else read[0])
            digests.add(digest_of(read[0]))
        self._batches = chain(iter(head), self._batches or ())
        return len(head) - 1 if len(digests) == 2 else 1

    def rotate(self, length: int, fraction: float) -> None:
        """Rotates the remaining `length` batches, so that they start at this fraction."""
        if self._batches is None:
            self._batches = chain(self._source)
        self._batches = rotated(self._batches, length, fraction)
        self.is_rotated = True


def _draws_only_at_start(source: Any) -> bool:
    """Returns whether `source` is a torch sampler that uses no global RNG after its first batch."""
    sampler = source.sampler if type(source) is BatchSampler else None
    is_known = type(sampler) in (RandomSampler, SequentialSampler, DistributedSampler)
    return is_known and getattr(sampler, "generator", None) is not torch.default_generator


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


def draw_epoch(loader: Any, to_its_end: bool) -> None:
    """Generates and discards an epoch's indices, since later epochs depend on the sampler's RNG.

    Args:
        loader: any `DataLoader`.
        to_its_end: whether the loader's consumer would ask for a batch after the last one.
    """
    # Each new iterator of a loader draws a base seed for its workers.
    if loader.generator is not None and not loader.persistent_workers:
        seed_of_workers = torch.empty((), dtype=torch.int64, device=loader.generator.device)
        seed_of_workers.random_(generator=loader.generator)
    if not isinstance(loader.dataset, IterableDataset):
        source = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        extra_request = 1 if to_its_end else 0  # It runs a generator's code after its last yield.
        deque(islice(source, len(source) + extra_request), maxlen=0)
