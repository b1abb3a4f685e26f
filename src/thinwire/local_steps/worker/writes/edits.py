"""Tracks the writes that a script makes to its model between two steps, and keeps training with.

Such a write is no optimizer update, so a round must neither orthogonalize it nor scale it up:

    any write                          the tensor's next update is sent unchanged
    a large write that is new          the workers take the tensor's exact mean, uncompressed
    a write after each step (a mask)   the write that follows a round goes into the global model

The last two need workers that end each round together; see `follow_changes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.local_steps.worker.site import Named
from thinwire.local_steps.worker.writes.samples import USUAL, Samples, comparable

LARGE = 0.05
"""A write is large if it changes the elements by more than this fraction of their magnitude."""
EDITS = "edits"
"""The key of the `Edits` state in a `state_dict`."""


class Edits:
    """Collects the sizes of writes without synchronizing with the device; a round reads them.

    Attributes:
        last: maps `id(tensor)` to the largest write before its last round, relative to the tensor's
            size. Tensors without a write are left out.
        alike: False once the ranks have written different values into the same weights.
        ignores_next: whether thinwire itself has written to the model since the last step.
    """

    def __init__(self) -> None:
        self._unread: dict[tuple[int, ...], Tensor] = {}
        self._sizes: dict[int, float] = {}
        self.last: dict[int, float] = {}
        self.alike, self.ignores_next = True, False

    def add(self, before: Samples, after: Samples) -> None:
        """Records the writes between the end of a step and the start of the next."""
        for old, new in () if self.ignores_next or before is after else comparable(before, after):
            if old.rms is None or new.rms is None:
                continue
            if new.rms.is_cpu and old.rms.equal(new.rms) and old.entries.equal(new.entries):
                continue  # The usual case. On a GPU, this check would synchronize.
            size, moved = torch.maximum(old.rms, new.rms), (new.entries - old.entries).abs().float()
            # A script that adds a value and subtracts it again, as SAM does, changes the last bits.
            noise = (
                2 * torch.finfo(new.entries.dtype).eps * new.entries.abs() + 1e-6 * size[:, None]
            )
            # The third largest of 16 elements: a write to a few rows suits a compressed update.
            apart = (moved - noise).clamp_(min=0).topk(3).values
            changed = apart[:, 0] + ((new.rms - old.rms).abs() - 4e-7 * size).clamp_(min=0)
            sizes = (torch.maximum(apart[:, 2], 1e-6 * changed) / size).nan_to_num_(0.0, 0.0)
            key = tuple(new.tensors)
            self._unread[key] = torch.maximum(sizes, self._unread.get(key, sizes))

    def _read(self) -> dict[int, float]:
        while self._unread:
            tensors, sizes = self._unread.popitem()
            for t, size in zip(tensors, host.to_cpu(sizes).tolist(), strict=True):
                if size > self._sizes.get(t, 0.0):
                    self._sizes[t] = size
        return self._sizes

    def take(self, named: Named) -> tuple[frozenset[int], list[int], bool]:
        """Returns the writes since the last round, when a round of these tensors begins.

        Returns:
            The ids of all tensors that were written to. The ids of the given tensors whose write is
            large and new. Whether a given tensor was written to before its last round, too.
        """
        sizes = self._read()
        written, large, again = frozenset(sizes), [], False
        for t in (id(p) for _, p in named) if sizes or self.last else ():
            size, before = sizes.pop(t, 0.0), self.last.pop(t, 0.0)
            large += [t] * (size > max(LARGE, USUAL * before))
            again = again or bool(size and before)
            self.last |= {t: size} if size else {}
        return written, large, again

    def state_dict(self, named: Named) -> dict[str, Any]:
        """Returns the write sizes for a worker's state; empty if the script has not written."""
        if not (self._read() or self.last):
            return {}
        sizes = [[each.get(id(p), 0.0) for _, p in named] for each in (self._sizes, self.last)]
        return {EDITS: {"sizes": sizes, "alike": self.alike}}

    def load_state_dict(self, saved: Mapping[str, Any], named: Named) -> None:
        """Restores the write sizes from a worker's state."""
        state = saved.get(EDITS, {"sizes": [[], []], "alike": True})
        self._sizes, self.last = (
            {id(p): size for (_, p), size in zip(named, sizes, strict=False) if size}
            for sizes in state["sizes"]
        )
        self._unread, self.alike, self.ignores_next = {}, state["alike"], True
