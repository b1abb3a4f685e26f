"""Finds the weights in an object that a script saves, and takes checksums of them."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import shake_128
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.local_steps.worker.site import local

ENTRIES = 1024
"""The approximate number of evenly spaced elements that a tensor's checksum covers. A sample is
enough, since a step changes nearly all elements."""
SKETCH_SIZE = 32
MAX_DEPTH = 6
MAX_WIDTH = 100_000
"""The limits of the search in an object: the number of nesting levels, and of items in each."""
_OPTIMIZER_KEY = re.compile(r"optim|(^|_)opt($|_)|(^|_)grad", re.IGNORECASE)


def tensors_in(value: Any, depth: int = 0) -> Iterator[Tensor]:
    """Yields the floating-point tensors in a value, except for optimizer state.

    Each machine has its own optimizer state, so that must not count as a difference.

    Example:
        >>> model = nn.Linear(3, 2)
        >>> adagrad = torch.optim.Adagrad(model.parameters())
        >>> [tuple(t.shape) for t in tensors_in({"net": model, "more": [adagrad.state_dict()]})]
        [(2, 3), (2,)]
    """
    children: Iterable[Any] = ()
    if isinstance(value, Tensor):
        if value.is_floating_point() and value.layout == torch.strided and not value.is_nested:
            yield value
    elif isinstance(value, nn.Module):
        children = (*value.parameters(), *value.buffers())
    elif isinstance(value, dict) and "param_groups" not in value:
        children = _outside_optimizers(value)
    elif isinstance(value, list | tuple):
        children = value
    if depth < MAX_DEPTH:
        for child in islice(children, MAX_WIDTH):
            yield from tensors_in(child, depth + 1)


def _outside_optimizers(entries: Mapping[Any, Any]) -> Iterator[Any]:
    for key, value in entries.items():
        if isinstance(value, Tensor) or not _OPTIMIZER_KEY.search(str(key)):
            yield value


def is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor is an ordinary one, with all its values in this process."""
    return type(tensor) in (Tensor, nn.Parameter) and bool(tensor.data_ptr())


def addresses_of(tensors: Iterable[Tensor]) -> set[int]:
    """Returns the memory addresses of this rank's local data of these tensors."""
    return {shard.data_ptr() for shard in map(local, tensors) if is_plain(shard)}


def sample_elements(tensor: Tensor, entries: int = ENTRIES) -> Tensor:
    """Returns a copy of about so many elements, evenly spaced."""
    # An odd stride avoids sampling only one column.
    return tensor.detach().reshape(-1)[:: tensor.numel() // entries | 1].clone()


def on_host(samples: Iterable[Tensor]) -> list[Tensor]:
    """Returns the samples in float32 on the host. One device is synchronized only once."""
    return host.together_to_cpu(*(sample.float() for sample in samples))


def sample_checksums(samples: Iterable[Tensor]) -> frozenset[int]:
    """Returns a checksum of each sample."""
    return frozenset(zlib.crc32(sample.numpy().tobytes()) for sample in on_host(samples))


def count_sketch(samples: Sequence[Tensor]) -> tuple[float, ...]:
    """Returns a count sketch of samples on the host. It roughly preserves norms and distances."""
    if not samples:
        return ()
    values = torch.cat(list(samples)).numpy()
    bits = np.frombuffer(shake_128().digest(len(values)), np.uint8) & 1
    signs = 2.0 * bits - 1
    sums = np.bincount(np.arange(len(values)) % SKETCH_SIZE, signs * values, SKETCH_SIZE)
    return tuple(float(f"{total:.7g}") for total in sums)
