"""What a sweep must know about its loader. It keeps no reference to the loader itself."""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import length_hint
from typing import Any, NamedTuple, cast

from thinwire.script.join_mode.data.division import drops_last
from thinwire.script.join_mode.watch.content import Probe, order_of_files, probe_dataset


class LoaderFacts(NamedTuple):
    """The properties of a loader at the start of a sweep.

    Args:
        length: its unsharded number of batches; 0 if its source has no length.
        drops_last: whether it drops an incomplete last batch.
        is_stateful: whether it can save its position, as torchdata's loader does.
        has_generator: whether its `__iter__` is a generator. That may group torch's batches, so
            subclasses.py counts the batches that it yields.
        classes: a checksum of its dataset's class names.
        probe: returns checksums of some samples of its dataset.
        order_of_files: returns the checksums of that dataset's files.
    """

    length: int
    drops_last: bool
    is_stateful: bool
    has_generator: bool
    classes: int
    probe: Callable[[], Probe]
    order_of_files: Callable[[], list[int]]

    @staticmethod
    def of(loader: Any, source: Any, is_stream: bool) -> LoaderFacts:
        """Reads a loader. `source` is its batch sampler, or the iterator of its stream."""
        dataset = loader.dataset
        length = 0
        with suppress(TypeError, NotImplementedError):
            length = len(loader) if is_stream else length_hint(source)
        return LoaderFacts(
            length=length,
            drops_last=drops_last(loader),
            is_stateful=hasattr(loader, "state_dict"),
            has_generator=inspect.isgeneratorfunction(inspect.unwrap(type(loader).__iter__)),
            classes=checksum_of(repr(getattr(dataset, "classes", ""))),
            probe=partial(
                probe_dataset, dataset, loader.num_workers, loader.multiprocessing_context
            ),
            order_of_files=partial(order_of_files, dataset),
        )


def checksum_of(batch: Any, max_values: int = 1024) -> int:
    """Returns a checksum of the first integers or strings in a batch; 0 if it has none.

    Floats are left out, since two processors may compute them differently.

    Example:
        >>> import torch
        >>> checksum_of([7, 8], 1) == checksum_of(torch.tensor([7, 9]), 1) != checksum_of([0.5])
        True
    """

    def leaves(node: Any) -> Iterator[Any]:
        if isinstance(node, Mapping | list | tuple):
            children = node.values() if isinstance(node, Mapping) else node
            for child in children:
                yield from leaves(child)
        elif hasattr(node, "tolist") and hasattr(node, "reshape"):
            with suppress(RuntimeError):  # Sparse and nested tensors cannot be flattened.
                yield from leaves(cast(Any, node).reshape(-1)[:max_values].tolist())
        elif isinstance(node, int | str):
            yield node

    values = list(islice(leaves(batch), max_values))
    if not values:
        return 0
    return zlib.crc32(repr(values).encode(errors="replace")) | 1  # Never 0, which means "none".
