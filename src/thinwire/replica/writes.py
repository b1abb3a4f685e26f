"""Finds the parameters that a program has written to since the last step, such as an average.

Many programs write by `p.data.copy_`, which torch does not count in a tensor's version. So a few
entries of each tensor are copied after every step, in one operation and without a wait for the
device. They are compared only when the program evaluates, saves or ends.
"""

from __future__ import annotations

from collections import defaultdict

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.replica.site import Named, local

ENTRIES = 16
"""So many entries of each tensor are watched. Other weights differ in nearly all."""
Samples = list[tuple[list[int], Tensor]]
"""For each device and dtype: the identities of the tensors, and `ENTRIES` entries of each."""


class Writes:
    """Compares a model's parameters with what they held when `note` was last called.

    Attributes:
        seen: what they held then; empty before the first call.
    """

    def __init__(self) -> None:
        self.seen: Samples = []
        self._memory: list[tuple[int, int]] = []
        self._views: list[tuple[list[int], list[Tensor]]] = []

    def note(self, named: Named) -> None:
        """Takes the present values as those that training has left."""
        self.seen = self._samples(named)

    def found(self, named: Named) -> set[int]:
        """Returns the identities of the tensors that the program has written to.

        If these are more than half, the program has put in a whole model, and all are returned:
        the watched entries of the others may be equal by chance, as in unused rows of a table.
        """
        if not self.seen:
            return set()
        before, now = _by_tensor(self.seen), _by_tensor(self._samples(named))
        # A cast to another dtype changes the length, and is no write.
        comparable = [t for t in now if len(before.get(t, b"")) == len(now[t])]
        written = {t for t in comparable if before[t] != now[t]}
        return {id(p) for _, p in named} if 2 * len(written) > len(comparable) else written

    def _samples(self, named: Named) -> Samples:
        held = [(id(p), local(p)) for _, p in named]
        held = [(t, own) for t, own in held if type(own) in (Tensor, nn.Parameter) and own.numel()]
        memory = [(t, own.data_ptr()) for t, own in held]
        if memory != self._memory:
            alike: defaultdict[object, tuple[list[int], list[Tensor]]]
            alike = defaultdict(lambda: ([], []))
            for t, own in held:
                tensors, views = alike[own.device, own.dtype]
                tensors.append(t)
                views.append(_spread(own.detach()))
            self._memory, self._views = memory, list(alike.values())
        return [(tensors, torch.cat(views)) for tensors, views in self._views]


def _spread(t: Tensor) -> Tensor:
    """Returns a view of `ENTRIES` entries, evenly spread over a tensor's memory.

    Example:
        >>> _spread(torch.arange(40.0).view(5, 8).T)[:3].tolist(), len(_spread(torch.ones(3)))
        ([0.0, 2.0, 4.0], 16)
    """
    axes = sorted(range(t.dim()), key=t.stride, reverse=True)
    if t.permute(axes).is_contiguous():
        return t.as_strided((ENTRIES,), ((t.numel() - 1) // (ENTRIES - 1),))
    # Memory between its entries belongs to other tensors, so only its longest axis is used.
    n, stride = max(zip(t.shape, t.stride(), strict=True))
    return t.as_strided((ENTRIES,), ((n - 1) // (ENTRIES - 1) * stride,))


def _by_tensor(samples: Samples) -> dict[int, bytes]:
    found: dict[int, bytes] = {}
    for tensors, entries in samples:
        data = bytes(host.bytes_of(entries))
        n = len(data) // len(tensors)
        found |= {t: data[number * n : (number + 1) * n] for number, t in enumerate(tensors)}
    return found
