"""`RoundContext`: a worker's place in one round, and the settings that all workers agreed on."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.serialization.body import Reader, reader_of
from thinwire.algorithm.serialization.frame import Address, Kind, seal_pooled
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.base.schedules import HSchedule, sparsity_at


@dataclass(frozen=True)
class RoundContext:
    """What a round runs with: this worker's rank and key, and the settings that all agreed on.

    Args:
        rank: this worker.
        N: workers in all.
        round: the round number.
        key: this worker's key of this round.
        compressor: the agreed operator C.
        spans: the agreed tensors.
        run: the agreed fingerprint of the run.
        part: which conversation of the round this is.
        H: the agreed local steps of a round.
        called: whether `sync()` began this round, and not the H-th local step.
        device: where this worker's vectors live.
        fragments: parts of the model that take turns; the tensors are those of one.
        rate: the measured bytes a second at which frames arrive; 0 if it was not measured.
        far: whether the line is long, so that frames should take few hops; equal on all ranks.
        changed: whether this worker's program has changed its model, so that no round can run.
        thinned: if later rounds keep fewer entries, the agreed operator and that of this round;
            `compressor` is then the second.
    """

    rank: int
    N: int
    round: int
    key: Key
    compressor: Compressor
    spans: Spans
    run: int
    part: int = 0
    H: HSchedule = 1
    called: bool = False
    device: torch.device = host.CPU
    fragments: int = 1
    rate: float = 0.0
    changed: bool = False
    thinned: tuple[Compressor, Compressor] | None = field(default=None, repr=False)
    far: bool = False

    def __post_init__(self) -> None:
        agreed = self.compressor
        if self.thinned is not None and self.thinned[1] is agreed:
            agreed = self.thinned[0]  # This is a copy of a context, perhaps for another round.
        own = in_stage(agreed, self.turn, sparsity_at(self.H, self.turn))
        object.__setattr__(self, "compressor", own)
        object.__setattr__(self, "thinned", None if own is agreed else (agreed, own))

    @property
    def turn(self) -> int:
        """How many rounds these tensors have had before this one, as schedules count."""
        return self.round // self.fragments

    def zeros(self) -> Tensor:
        """Returns (d,) float32 zeros where this worker's vectors live."""
        return host.zeros(self.spans.d, self.device)

    def coded_by(self, compressor: Compressor, key: Key) -> RoundContext:
        """Returns the context of a message that another compressor has made under that key."""
        return replace(self, compressor=compressor, key=key, round=key.round, thinned=None)

    def address(self, rank: int, part: int | None = None) -> Address:
        """Returns the address that a frame of that rank must have, in this part or another."""
        return Address(self.run, self.round, rank, self.part if part is None else part)

    def seal(self, kind: Kind, *body: Bytes) -> Bytes:
        """Returns this worker's frame of that body, which may come in pieces."""
        return seal_pooled(kind, self.address(self.rank), *body)

    def key_of(self, rank: int) -> Key:
        """Returns the key under which that rank compressed its message."""
        return replace(self.key, rank=rank)

    def reader(self, body: Bytes, rank: int) -> Reader:
        """Returns a reader whose errors name that rank and this round."""
        return reader_of(body, f"frame from rank {rank}, round {self.round}", self.device)


def tensor_name(ctx: RoundContext, tensor: int) -> str:
    """Returns that tensor's name, or its number where there is no such tensor."""
    names = ctx.spans.names
    return names[tensor] if tensor < len(names) else f"number {tensor}"
