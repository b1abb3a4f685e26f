"""`tw.own_order`: workers that run one program on one dataset get different batches.

Without a process group each worker believes that it is rank 0 of 1, and reads what all others read.
Here each still reads all of its data in an epoch, but in an order of its own. So no data is lost if
a worker stays away or has data of its own, and an epoch has as many steps as before.

    a worker with a rank    batches rank, rank + N, ... first, as in a process group; then the
                            shares of the next ranks
    a worker with a name    an order that follows from its name

The order is a fixed rearrangement of the loader's own. So it changes from epoch to epoch if the
loader shuffles, and a resumed run needs no state for it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.group import Group, Share

SWEEPS = 4
"""How often a worker with a name reads a stream; it keeps another part in each sweep."""
LISTED = 1 << 24
"""The most batches whose indices are held in memory; longer samplers are read like streams."""


def own_order[Loader](loader: Loader, group: object) -> Loader:
    """Makes a `DataLoader` yield its data in an order of this worker's own, and returns it.

    Args:
        loader: the training data's loader: shuffled, sequential or streamed. Changed in place.
        group: what you pass to `LocalSGD` as `group=`. With a process group, whose ranks have a
            `DistributedSampler`, the loader stays as it is.

    Raises:
        ConfigError: `loader` is not a `DataLoader`.

    Example:
        >>> import tempfile, thinwire as tw
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     group = tw.Bucket(folder, rank=1, N=2)
        >>> [batch.tolist() for batch in tw.own_order(DataLoader(range(8), batch_size=2), group)]
        [[2, 3], [6, 7], [0, 1], [4, 5]]
    """
    if not isinstance(loader, DataLoader):
        raise ConfigError(f"own_order takes a torch DataLoader, not a {type(loader).__name__}")
    if (share := share_of(group)) is not None:
        reorder(loader, share)
    return loader


def share_of(group: object) -> Share | None:
    """Returns how the worker of a `group=` differs from the others; None in a process group."""
    return group.share() if isinstance(group, Group) else None


def reorder(loader: Any, share: Share, when: Callable[[], bool] = lambda: True) -> None:
    """Puts a worker's order into a `DataLoader`, or into Accelerate's wrapper of one.

    Args:
        loader: the loader, which is changed in place; an earlier reordering is replaced.
        share: the worker's name, rank and group size, which determine the order.
        when: is called at the start of each epoch, and returns whether the order applies.
    """
    # A DataLoader refuses to have these attributes assigned.
    held = getattr(getattr(loader, "base_dataloader", loader), "__dict__", {})
    if "batch_sampler" not in held:
        warn(
            "same-batches",
            f"{share.name} cannot reorder the training data of a {type(loader).__name__}, which is "
            "not a DataLoader: give each worker its own part of the data, and pass reorder=False",
        )
        return
    name = "sampler" if held["batch_sampler"] is None else "batch_sampler"
    name = "dataset" if isinstance(held["dataset"], IterableDataset) else name
    source = held[name].source if isinstance(held[name], Reordered) else held[name]
    kinds = (Stream, SizedStream) if name == "dataset" else (Reordered, Sized)
    held[name] = kinds[hasattr(type(source), "__len__")](source, share, when)


def reseed(share: Share) -> None:
    """Gives torch's RNG a seed of this worker's own, for dropout, augmentation and sampling."""
    drawn = int(torch.randint(1 << 62, (), device="cpu"))
    torch.manual_seed(random.Random(f"{drawn} {share.name}").getrandbits(63))


class Reordered:
    """Wraps a sampler or a stream, and yields its items in a worker's own order.

    Args:
        source: the sampler or the stream.
        share: the worker's name, rank and group size, which determine the order.
        when: is called at the start of each epoch, and returns whether the order applies.
    """

    def __init__(self, source: Any, share: Share, when: Callable[[], bool]) -> None:
        self.source, self._share, self._when = source, share, when

    def __getattr__(self, name: str) -> Any:
        # Trainers look for `set_epoch`, `sampler` and `batch_size`. The source's saved position
        # would not be the position in this order.
        if name.startswith("_") or name in ("source", "state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self.source, name)

    def __getstate__(self) -> dict[str, Any]:
        # A loader's processes get the stream at the start of an epoch, and not the program's model.
        return {**vars(self), "_when": self._when().__bool__}

    def __iter__(self) -> Iterator[Any]:
        return iter(self._ordered() if self._when() else self.source)

    def _ordered(self) -> Iterable[Any]:
        name, rank, N = self._share
        for turn in range(SWEEPS if rank is None else N):
            if rank is not None:
                yield from islice(self.source, (rank + turn) % N, None, N)
                continue
            draws = random.Random(name)
            yield from (item for item in self.source if draws.randrange(SWEEPS) == turn)


class Sized(Reordered):
    """A `Reordered` for a sampler that has a length.

    The sampler is read once per epoch, unless it has more than `LISTED` batches.
    """

    def __len__(self) -> int:
        return len(self.source)

    def _ordered(self) -> Iterable[Any]:
        try:
            if len(self) > LISTED:
                return super()._ordered()
        except TypeError:  # A BatchSampler over a sampler without a length.
            return super()._ordered()
        return self._listed()

    def _listed(self) -> Iterator[Any]:
        (name, rank, N), batches = self._share, list(self.source)
        if rank is not None:
            yield from chain.from_iterable(batches[(rank + turn) % N :: N] for turn in range(N))
        elif _groups_nothing(self.source):
            samples = list(chain.from_iterable(batches))
            random.Random(name).shuffle(samples)
            left = iter(samples)
            yield from (list(islice(left, len(batch))) for batch in batches)
        else:
            random.Random(name).shuffle(batches)
            yield from batches


class Stream(Reordered, IterableDataset[Any]):
    """A `Reordered` for an `IterableDataset`."""


class SizedStream(Stream):
    """A `Reordered` for an `IterableDataset` that has a length."""

    def __len__(self) -> int:
        return len(self.source)


def _groups_nothing(batches: Any) -> bool:
    """Returns whether samples may change their batch: not if a sampler groups them by length."""
    plain = (RandomSampler, SequentialSampler, torch.utils.data.DistributedSampler)
    return type(batches) is BatchSampler and isinstance(batches.sampler, plain)
