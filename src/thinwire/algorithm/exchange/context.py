"""`RoundContext`: a worker's identity in one round, and the settings that all workers share."""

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
    """The context of a round: this worker's rank and key, and the settings that all workers share.

    Args:
        rank: this worker's rank.
        N: the number of workers.
        round: the round number.
        key: this worker's random key for this round.
        compressor: the compressor C that all workers use.
        spans: the names and shapes of the exchanged tensors.
        run: the run's fingerprint.
        part: the part number in the frames' address, which separates a round's message streams.
        H: the number of local steps per round, or a schedule of that number.
        called: whether `sync()` started this round, instead of the H-th local step.
        device: the device of this worker's vectors.
        fragments: the number of parts of the model that are exchanged in turn. `spans` covers one
            fragment.
        rate: the measured rate at which frames arrive, in bytes per second; 0 if not measured.
        far: whether the link has high latency, so that frames should take few hops. It is the same
            on all ranks.
        changed: whether this worker's program has changed its model, so that no round can run.
        thinned: with sparsity warm-up, the configured compressor and this round's compressor.
            `compressor` is then this round's compressor.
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
        configured = self.compressor
        if self.thinned is not None and self.thinned[1] is configured:
            configured = self.thinned[0]  # This context is a copy, possibly for another round.
        current = in_stage(configured, self.turn, sparsity_at(self.H, self.turn))
        object.__setattr__(self, "compressor", current)
        object.__setattr__(
            self, "thinned", None if current is configured else (configured, current)
        )

    @property
    def turn(self) -> int:
        """The number of earlier rounds of this fragment, which is the round that schedules use."""
        return self.round // self.fragments

    def zeros(self) -> Tensor:
        """Returns (d,) float32 zeros on this worker's device."""
        return host.zeros(self.spans.d, self.device)

    def coded_by(self, compressor: Compressor, key: Key) -> RoundContext:
        """Returns the context of a message that was encoded with another compressor and key."""
        return replace(self, compressor=compressor, key=key, round=key.round, thinned=None)

    def address(self, rank: int, part: int | None = None) -> Address:
        """Returns the expected address of a frame from `rank`; `part` defaults to `self.part`."""
        return Address(self.run, self.round, rank, self.part if part is None else part)

    def seal(self, kind: Kind, *body: Bytes) -> Bytes:
        """Builds this worker's frame from a body, which may be given in several pieces."""
        return seal_pooled(kind, self.address(self.rank), *body)

    def compression_key(self, rank: int) -> Key:
        """Returns the random key with which `rank` compressed its message."""
        return replace(self.key, rank=rank)

    def reader(self, body: Bytes, rank: int) -> Reader:
        """Returns a reader for `body` whose errors name the sender's rank and this round."""
        return reader_of(body, f"frame from rank {rank}, round {self.round}", self.device)


def tensor_name(ctx: RoundContext, tensor: int) -> str:
    """Returns the name of the tensor with this index, or "number <index>" if it is out of range."""
    names = ctx.spans.names
    return names[tensor] if tensor < len(names) else f"number {tensor}"
