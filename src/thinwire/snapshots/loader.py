"""A data loader that resumes at its place: in the same epoch and order, with the batches left."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from torch import Generator
from torch.utils.data import DataLoader, IterableDataset

from thinwire.base.arguments import of_kind
from thinwire.base.private_apis.torch import forget_workers
from thinwire.errors import ConfigError
from thinwire.snapshots.draws import Draws, one_draw

NAMES = "epoch", "batches", "batch_size", "workers", "start"


class ResumableLoader:
    """Yields the batches of a `DataLoader`, and can resume where a stopped run was.

    A `for` loop over it yields the rest of the epoch. It counts the batches that training has
    received, and not those that worker processes have loaded ahead. If the sampler has `set_epoch`,
    as torch's `DistributedSampler` has, it is called with the epoch. When a run resumes in the
    middle of an epoch, earlier samples are not loaded again, except those of an `IterableDataset`.

    Args:
        loader: the loader, with any data and any sampler.

    Attributes:
        epoch: the number of epochs done.

    Example:
        >>> import torch
        >>> torch.manual_seed(0)  # doctest: +ELLIPSIS
        <torch._C.Generator object at ...>
        >>> def loader():
        ...     return ResumableLoader(DataLoader(range(6), batch_size=2, shuffle=True))
        >>> first = loader()
        >>> batches = iter(first)
        >>> _, place = next(batches), first.state_dict()
        >>> rest = [batch.tolist() for batch in batches]
        >>> second = loader()
        >>> second.load_state_dict(place)
        >>> [batch.tolist() for batch in second] == rest
        True
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        of_kind(self, "loader", loader, DataLoader)
        self.loader, self.epoch = loader, 0
        self._batches = 0
        self._start: dict[str, Any] | None = None
        # A copy, since a loader refuses a new sampler. The copy may keep its own worker processes.
        self._copy = copy.copy(loader)
        batched = loader.batch_sampler is not None
        self._order = Order(loader.batch_sampler if batched else loader.sampler)
        vars(self._copy)["batch_sampler" if batched else "sampler"] = self._order
        forget_workers(self._copy)

    def __len__(self) -> int:
        """Returns the number of batches in a whole epoch."""
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        for batch in self._rest():
            # Counted first: a snapshot is taken while the program has the batch.
            self._batches += 1
            yield batch
        self.epoch, self._batches, self._start = self.epoch + 1, 0, None

    def state_dict(self) -> dict[str, Any]:
        """Returns the place in the data, as plain data and tensors."""
        own = self.epoch, self._batches, self.loader.batch_size or 1, self._workers, self._start
        return dict(zip(NAMES, own, strict=True))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved place in the data.

        With another number of workers or another batch size, the first batches may repeat a few
        samples; none is left out.

        Raises:
            ConfigError: this is not the state of a `ResumableLoader`.
        """
        if not isinstance(state, dict) or state.keys() != set(NAMES):
            raise ConfigError(
                f"this is not the state of a ResumableLoader: it must have all of {NAMES}"
            )
        seen = state["batches"] * state["batch_size"] * state["workers"]
        self.epoch, self._start = state["epoch"], state["start"]
        self._batches = seen // ((self.loader.batch_size or 1) * self._workers)

    @property
    def _workers(self) -> int:
        """The number of workers that divide one order of the data among them."""
        return int(getattr(self.loader.sampler, "num_replicas", 1))

    def _rest(self) -> Iterator[Any]:
        """Returns the batches of this epoch that training has not received."""
        loader, draws = self.loader, Draws()
        for sampler in (loader.sampler, loader.batch_sampler):
            if callable(set_epoch := getattr(sampler, "set_epoch", None)):
                set_epoch(self.epoch)
        # An epoch's order depends on the generators as they were when it began. To draw it again,
        # they are set back to that state, and afterwards to the one that they have now.
        now = None
        if self._start is None:
            self._start = self._drawn_from()
        else:
            now = draws.state_dict()
            draws.load_state_dict(self._start["global"])
            for generator, state in zip(self._generators, self._start["own"], strict=False):
                generator.set_state(state)
        if isinstance(loader.dataset, IterableDataset):
            batches = iter(loader)
            next(islice(batches, self._batches, self._batches), None)
        else:
            order = islice(iter(self._order.sampler), self._batches, None)
            # Samplers draw when their first item is taken, so take it now.
            self._order.rest = chain(list(islice(order, 1)), order)
            # The loader draws a seed for new worker processes, and none for those that it kept.
            with one_draw():
                batches = iter(self._copy)
        if now is not None:
            draws.load_state_dict(now)
        return batches

    @property
    def _generators(self) -> list[Generator]:
        """The generators that the loader and its samplers own; its order may depend on them."""
        owners = self.loader, self.loader.sampler, self.loader.batch_sampler
        found = (getattr(owner, "generator", None) for owner in owners)
        return list({id(g): g for g in found if isinstance(g, Generator)}.values())

    def _drawn_from(self) -> dict[str, Any]:
        own = [generator.get_state() for generator in self._generators]
        # No sampler draws on a device.
        return {"global": {**Draws().state_dict(), "cuda": []}, "own": own}


class Order:
    """Replaces the sampler of a `DataLoader`, and yields the rest of an epoch.

    Args:
        sampler: the loader's own sampler.
    """

    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler
        self.rest: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        return self.rest

    def __len__(self) -> int:
        return len(self.sampler)
