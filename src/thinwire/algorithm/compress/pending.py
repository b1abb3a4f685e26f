"""Pending: what a worker has not sent yet, computed piece by piece and never stored as a vector."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import flat, host
from thinwire.base.flat import Difference, Spans, Vector
from thinwire.base.rng import Key
from thinwire.kernels import Entries, PendingUpdate
from thinwire.kernels.conventions import PARAM_DTYPES

RESIDUAL_PART = 1 << 33
"""The key part for rounding residuals, which no other random stream uses."""


@dataclass(frozen=True, eq=False)
class Pending:
    """A worker's unsent update, u = delta + decay * residual, which is computed on demand.

    Args:
        delta: (d,) float32, the pseudo-gradient.
        residual: (d,) float32, or None without error feedback. With a bfloat16 residual, read u
            through `piece`.
        decay: the factor on the residual.

    Example:
        >>> Pending(torch.tensor([1.0, 2.0]), torch.tensor([4.0, 4.0]), 0.5).piece(1, 2).vector()
        tensor([4.])
    """

    delta: Vector
    residual: Tensor | None = None
    decay: float = 1.0

    def __len__(self) -> int:
        return len(self.delta)

    @property
    def is_halved(self) -> bool:
        """Whether the residual is stored in bfloat16, so that a piece's residual is a copy."""
        return self.residual is not None and self.residual.dtype != torch.float32

    @property
    def takes_memory(self) -> bool:
        """Whether a piece of u must be computed as a vector before its elements can be selected."""
        return self.is_halved or (isinstance(self.delta, Difference) and self.for_kernels() is None)

    @property
    def is_plain(self) -> bool:
        """Whether kernels can overwrite all parameter tensors, which must be contiguous float32."""
        lazy = None if self.is_halved else self.for_kernels()
        params = () if lazy is None else lazy.params
        return bool(params) and all(p.dtype == torch.float32 and p.is_contiguous() for p in params)

    def piece(self, low: int, high: int) -> Pending:
        """Returns the elements low:high without computing them, with a float32 residual."""
        delta, residual = self.delta, self.residual
        if high - low == len(self) and not self.is_halved:
            return self
        delta_piece = delta.piece(low, high) if isinstance(delta, Difference) else delta[low:high]
        return Pending(
            delta_piece, None if residual is None else residual[low:high].float(), self.decay
        )

    def for_kernels(self) -> PendingUpdate | None:
        """Returns u in the form that kernels read in place, or None if they cannot read it."""
        delta = self.delta
        if not isinstance(delta, Difference) or not delta.is_plain:
            return None
        device = delta.anchor.device
        if not all(p.dtype in PARAM_DTYPES and p.device == device for p in delta.tensors):
            return None
        return PendingUpdate(delta.anchor, delta.detached, self.residual, self.decay)

    def to_read(self) -> PendingUpdate | Tensor:
        """Returns u for read-only use, with as little work as possible."""
        if self.residual is None and isinstance(self.delta, Tensor):
            return self.delta.contiguous()
        lazy = self.for_kernels()
        return self.vector() if lazy is None else lazy

    def vector(self) -> Tensor:
        """Returns u as a new vector, (d,) float32."""
        if (lazy := self.for_kernels()) is not None:
            return kernels.active(lazy.anchor.device).materialize(lazy)
        moved, m = self.delta[:], self.residual
        if m is None:
            return host.like(moved).copy_(moved) if isinstance(self.delta, Tensor) else moved
        decayed = m if self.decay == 1 else m * host.float_(self.decay)
        is_new = isinstance(self.delta, Difference)
        return torch.add(moved, decayed, out=moved if is_new else host.like(m))

    def first_nonfinite(self, spans: Spans) -> int:
        """Returns the index of the first tensor in which u has a NaN or an infinity, or -1."""
        for low, high in ((chunk.start, chunk.stop) for chunk in flat.cuts(spans.d)):
            u, cuts = self.piece(low, high).vector(), spans.starts.clamp(low, high) - low
            if (broken := kernels.active(u.device).first_nonfinite(u, cuts)) >= 0:
                return broken
        return -1

    def keep_unsent(self, sent: Entries | None = None) -> None:
        """Overwrites the float32 residual with u - sent, or with u if nothing was sent."""
        assert self.residual is not None
        table, lazy = kernels.active(self.residual.device), self.for_kernels()
        if lazy is None:
            for chunk in flat.cuts(len(self)):
                if self.decay == 1:
                    self.residual[chunk].add_(self.delta[chunk])
                else:
                    self.residual[chunk] = self.piece(chunk.start, chunk.stop).vector()
        else:
            table.update_residual(lazy)
        if sent is not None:
            table.add_entries(self.residual, sent, -1.0)


def rounded(vector: Tensor, key: Key, first: int = 0) -> Tensor:
    """Rounds float32 values stochastically and without bias to values that bfloat16 can represent.

    Args:
        vector: (n,) float32.
        key: the random key.
        first: the vector's offset, if it is a piece of a longer vector.

    Example:
        >>> rounded(torch.tensor([1.0, -0.5]), Key(0)).tolist()
        [1.0, -0.5]
    """
    words = kernels.active(vector.device).words(len(vector), kernels.words_from(first, key.words))
    # bfloat16 keeps the high half of a float32's bits.
    dithered = vector.view(torch.int32) + (words & 0xFFFF).to(torch.int32)
    truncated = (dithered & ~0xFFFF).view(torch.float32)
    return torch.where(truncated.isfinite(), truncated, vector.to(torch.bfloat16).float())
