"""Stacks small tensors of one kind, since an operation on each costs more than copying it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import repeat

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import copy_each

ENTRIES = 1 << 20
"""The most entries of a batch, whose temporaries must fit beside a step's gradients."""
SMALL_ON_CPU = 1 << 14
"""A CPU works faster on a larger tensor where it is."""


def batches_of(tensors: Sequence[Tensor], keys: Sequence[Hashable] = ()) -> Iterator[list[int]]:
    """Yields the indices of tensors with the same shape, dtype, device and key.

    A tensor that is large, or not contiguous, comes alone.

    Example:
        >>> list(batches_of([torch.ones(2), torch.ones(3), torch.ones(2)]))
        [[0, 2], [1]]
    """
    alike: defaultdict[Hashable, list[int]] = defaultdict(list)
    for n, (t, key) in enumerate(zip(tensors, keys or repeat(None), strict=False)):
        alike[t.shape, t.dtype, t.device, t.is_contiguous(), key].append(n)
    for indices in alike.values():
        count = _batch_length(tensors[indices[0]])
        for first in range(0, len(indices), count):
            yield indices[first : first + count]


def _batch_length(t: Tensor) -> int:
    if not t.is_contiguous() or (t.device.type == "cpu" and t.numel() > SMALL_ON_CPU):
        return 1
    return max(1, ENTRIES // max(1, t.numel()))


@torch.no_grad()
def change_each(
    change: Callable[..., object], tensors: Sequence[Tensor], *operands: Sequence[Tensor]
) -> None:
    """Calls an elementwise function that overwrites its first argument, batch by batch.

    Example:
        >>> sums = [torch.ones(1), torch.ones(1)]
        >>> change_each(torch.Tensor.add_, sums, [torch.zeros(1), torch.ones(1)])
        >>> sums
        [tensor([1.]), tensor([2.])]
    """
    columns = (tensors, *operands)
    for batch in batches_of(tensors):
        if len(batch) == 1:
            change(*(column[batch[0]] for column in columns))
            continue
        stacks = [torch.stack([column[n] for n in batch]) for column in columns]
        change(*stacks)
        copy_each([tensors[n] for n in batch], stacks[0].unbind())


@torch.no_grad()
def copies_of(tensors: Sequence[Tensor], device: torch.device) -> list[Tensor]:
    """Returns a copy of each tensor on a device."""
    copies = list(tensors)
    for batch in batches_of(tensors):
        if len(batch) == 1:
            copies[batch[0]] = tensors[batch[0]].detach().to(device, copy=True)
            continue
        stack = torch.stack([tensors[n] for n in batch]).to(device)
        for n, copy in zip(batch, stack.unbind(), strict=True):
            copies[n] = copy
    return copies
