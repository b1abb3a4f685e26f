"""Keeps the global values of tensors that are replicated on several ranks of a site.

Each such rank's anchor holds only its own rows. But a script evaluates and saves on rank 0 alone,
which then cannot ask the other ranks for their rows. So each rank keeps a full copy of these
tensors as the last round left them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from thinwire.base import flat
from thinwire.local_steps.worker.site import Site, local


class AgreedCopies:
    """The global values of each tensor that this rank exchanges only in part; empty without a site.

    Memory: as much as these tensors take in the model.

    Args:
        site: the ranks that hold this replica.
        device: the device that holds the anchor.

    Attributes:
        unwritten: callbacks that write a late round's changes. They run before a copy is read.
    """

    def __init__(self, site: Site, device: torch.device) -> None:
        self._site, self._device = site, device
        # Holds a reference to the tensor itself, so that its id cannot be reused.
        self._held: dict[int, tuple[Tensor, Tensor]] = {}
        self.unwritten: list[Callable[[], None]] = []

    def keep(self, tensors: Sequence[Tensor], values: Sequence[Tensor] | None = None) -> None:
        """Stores `values` as the tensors' global values; None stores their current values."""
        if self._site.size == 1:
            return
        for tensor, value in zip(tensors, values or map(local, tensors), strict=True):
            if len(self._site.part(tensor).copies) == 1:
                continue
            held = self.of(tensor)
            if held is None or held.dtype != tensor.dtype:
                held = torch.empty(value.shape, dtype=tensor.dtype, device=self._device)
                self._held[id(tensor)] = tensor, held
            held.copy_(value.detach())

    def of(self, tensor: Tensor) -> Tensor | None:
        """Returns the global values of this rank's local tensor, or None if no copy is kept."""
        self._write_changes()
        return self.memory_of(tensor)

    def _write_changes(self) -> None:
        while self.unwritten:
            self.unwritten[0]()
            del self.unwritten[0]

    def memory_of(self, tensor: Tensor) -> Tensor | None:
        """Like `of`, but other ranks' rows may lack the changes that are `unwritten`."""
        return self._held[id(tensor)][1] if id(tensor) in self._held else None

    def write(self, tensors: Sequence[Tensor]) -> None:
        """Writes the global values into each of these tensors for which a copy is kept."""
        for tensor in tensors:
            if (held := self.of(tensor)) is not None:
                own = local(tensor).detach()
                flat.once_each(own).copy_(flat.once_each(held, like=own))

    def move(self, device: torch.device) -> None:
        """Keeps the copies on this device from now on."""
        self._write_changes()
        self._device = device
        self._held = {t: (tensor, held.to(device)) for t, (tensor, held) in self._held.items()}

    def retain(self, tensors: Sequence[Tensor]) -> None:
        """Drops the copies of all tensors except the given ones."""
        self._held = {id(t): self._held[id(t)] for t in tensors if id(t) in self._held}
