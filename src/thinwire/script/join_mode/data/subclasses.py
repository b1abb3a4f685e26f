"""Corrects the length of a `DataLoader` subclass that computes its own length.

script/libraries/torch.py wraps its `__len__` in `visible_length`, and its `__iter__` in `counted`
if that is a generator. A *sharded* length counts only the batches that this machine trains on.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from thinwire.script.join_mode.data.loaders import MachineData

NAMES_OF_TORCHS_ITERATOR = {"super", "__iter__", "_get_iterator", "len"}
"""An `__iter__` that uses one of these names yields torch's batches, or `len(self)` batches."""


def yields_shard(cls: Any) -> bool:
    """Returns False for a subclass that makes its batches without torch, and so is not sharded."""
    code = getattr(inspect.unwrap(cls.__iter__), "__code__", None)
    names = getattr(code, "co_names", ())
    return cls.__iter__ is DataLoader.__iter__ or not NAMES_OF_TORCHS_ITERATOR.isdisjoint(names)


def visible_length(data: MachineData, own_length: Callable[[Any], int], loader: Any) -> int:
    """Returns the length that the script sees, given the subclass's `__len__`."""
    calls = data.lengths.given
    length = own_length(loader)
    # A length that is computed from another loader's or the base class's is already sharded.
    if data.lengths.given > calls or not data.roles.has(loader) or not yields_shard(type(loader)):
        return length
    role = data.roles.of(loader)
    if length == role.sharded_length and not role.has_own_length:
        return length  # The subclass has cached a length that is already sharded.
    role.computes_own_length()
    return data.lengths.length(loader, lambda: length)


def counted(data: MachineData, batches: Callable[[Any], Iterator[Any]], loader: Any) -> Any:
    """Yields the batches of a subclass's generator, and checks their number."""
    is_resumed = data.activity.loaded_position() is not None
    steps = data.activity.counts.steps
    count = 0
    for batch in batches(loader):
        count += 1
        yield batch
    if data.roles.has(loader) and not is_resumed and data.activity.counts.steps > steps:
        role = data.roles.of(loader)
        if role.has_own_length:
            data.roles.check_length(role, count)
