"""Models a round's frames by their sizes alone, for the planner and the simulator.

Besides `round`, each exchange has `traffic`, which sends frames of the same sizes in the same
steps; a test runs both and compares them. For an `exact` compressor, the sizes are exact. For other
compressors, they are measured by compressing and packing normally distributed values from a fixed
key. The sample has at most two tensors of 2^20 elements, and a larger model is treated as more
tensors of the same size.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import lru_cache

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Compressor
from thinwire.algorithm.serialization.body import pack, pack_sparse
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.ranks.base import CommCoroutine, CommStep

TENSOR = 1 << 20
"""The assumed number of elements per tensor if a model is too large to be laid out."""
LARGEST = 2 * TENSOR

Traffic = CommCoroutine[None]
"""A round's steps, with frames that have a size and no content."""


class Sized(bytes):
    """A frame that has a length and no bytes.

    Example:
        >>> len(Sized(280_000_000_000))
        280000000000
    """

    def __new__(cls, n: int) -> Sized:
        frame = super().__new__(cls)
        frame.n = n
        return frame

    n: int

    def __len__(self) -> int:
        return self.n

    def __bool__(self) -> bool:
        return self.n > 0


@dataclass(frozen=True)
class Sizes:
    """The sizes of the frames that carry a model's updates.

    Args:
        compressor: the compressor that produces the frames.
        model: the model's tensors, or its number of elements d if it is too large to be laid out.

    Example:
        >>> from thinwire import QSGD
        >>> eight = QSGD(bits=8, norm="max", scale="none", bucket=1024, coding="fixed")
        >>> Sizes(eight, 70_000_000_000).whole
        70273437526
    """

    compressor: Compressor
    model: Spans | int

    def __post_init__(self) -> None:
        if isinstance(self.compressor, ByTensor) and isinstance(self.model, int):
            raise ConfigError(
                f"{self.compressor!r} chooses compressors by tensor name, and a number of "
                f"parameters ({self.model}) has no names: give the model's Spans instead"
            )

    @property
    def d(self) -> int:
        """The total number of elements."""
        return self.model if isinstance(self.model, int) else self.model.d

    @property
    def exact(self) -> bool:
        """Whether the sizes are exact, instead of estimates."""
        return self.compressor.exact

    def in_round(self, turn: int) -> Sizes:
        """Returns the sizes after these tensors have completed `turn` rounds."""
        C = self.compressor.in_round(turn)
        return self if C is self.compressor else replace(self, compressor=C)

    @property
    def whole(self) -> int:
        """The size in bytes of a frame that covers the whole model."""
        return self.piece(0, self.d)

    def piece(self, low: int, high: int) -> int:
        """Returns the size in bytes of a frame with the elements low:high."""
        if isinstance(self.model, Spans):
            return _frame_bytes(self.compressor, self.model.piece(low, high))
        return _frame_bytes_for_length(self.compressor, high - low)

    def max_bytes(self, low: int, high: int) -> int:
        """Returns the maximum frame size for low:high, which decides whether ranks use a ring."""
        if isinstance(self.model, Spans):
            return HEADER + self.compressor.nbytes(self.model.piece(low, high))
        tensors, rest = divmod(high - low, TENSOR)
        nbytes = self.compressor.nbytes
        return HEADER + tensors * (nbytes(TENSOR) if tensors else 0) + nbytes(rest)

    def reply(self, downlink: Compressor | None, N: int) -> int:
        """Returns the size in bytes of a master's reply to N workers; see `Server`."""
        if downlink is not None:
            return 1 + Sizes(downlink, self.model).whole
        dense, bundle = 4 * self.d, N * (self.whole - HEADER)
        kept = self._kept_elements / max(1, self.d)
        union = _sparse_bytes(1 - (1 - kept) ** N, self.d) if kept < 1 else dense
        return HEADER + 1 + min(dense, bundle, union)

    @property
    def _kept_elements(self) -> int:
        d = min(self.d, TENSOR)
        model = self.model if isinstance(self.model, Spans) else Spans.of(d)
        kept = self.compressor.layout(model).kept
        return kept if isinstance(self.model, Spans) else kept * self.d // max(1, d)


@lru_cache(maxsize=1 << 16)
def _frame_bytes(compressor: Compressor, spans: Spans) -> int:
    if compressor.exact:
        # An alarm that replaces a message is not counted: it stops the run.
        return HEADER + compressor.nbytes(spans)
    key = Key(0)
    u = normal(spans.d, key)
    return HEADER + len(pack(compressor.compress(u, key, spans), compressor))


@lru_cache(maxsize=1 << 16)
def _frame_bytes_for_length(compressor: Compressor, n: int) -> int:
    if n <= TENSOR:
        return _frame_bytes(compressor, Spans.of(n))
    rest = n % TENSOR
    one_tensor, two_tensors = (_frame_bytes(compressor, _tensors(k, 0)) for k in (1, 2))
    first = _frame_bytes(compressor, _tensors(1, rest)) if rest else one_tensor
    return first + (n // TENSOR - 1) * (two_tensors - one_tensor)


@lru_cache(maxsize=256)
def _sparse_bytes(density: float, d: int) -> int:
    """Returns the size in bytes of a sparse float32 encoding of d elements at this density."""
    sample = min(d, LARGEST)
    words = kernels.active().words(sample, Key(1).words)
    index = (words < int(density * (1 << 32))).nonzero().view(-1)
    sent = len(pack_sparse(index, host.zeros(len(index)), sample))
    return sent * d // max(1, sample)


def normal(n: int, key: Key) -> Tensor:
    """Returns (n,) float32 standard normal samples, generated from `key`."""
    words = kernels.active().words(n, key.words)
    uniform = (words.double() + 0.5) / (1 << 32)
    return (torch.erfinv(2 * uniform - 1) * math.sqrt(2)).float()


def _tensors(k: int, rest: int) -> Spans:
    sizes = [TENSOR] * k + [rest] * (rest > 0)
    return Spans(tuple(str(n) for n in range(len(sizes))), tuple((n,) for n in sizes))


@dataclass(frozen=True)
class TrafficContext:
    """The parameters that determine the traffic of a round.

    Args:
        rank: this worker's rank.
        N: the number of workers.
        round: the round number.
        seed: the run's seed.
        sizes: the sizes of this worker's frames; for a sharded replica, of one rank's frames.
        fragments: the number of parts of the model that are exchanged in turn. `sizes` covers one
            fragment.
        far: whether the link has high latency, so that frames take few hops.
    """

    rank: int
    N: int
    round: int
    seed: int
    sizes: Sizes
    fragments: int = 1
    far: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "sizes", self.sizes.in_round(self.turn))

    @property
    def turn(self) -> int:
        """The number of earlier rounds of this fragment."""
        return self.round // self.fragments


def receive(step: CommStep, at: TrafficContext) -> Traffic:
    """Receives frames, and raises if one is lost. A caller that only lists steps replies []."""
    frames = yield step
    assert isinstance(frames, list)
    for recv, frame in zip(step.recvs, frames, strict=False):
        if not frame:
            raise FrameError(
                f"frame from rank {recv.source}, round {at.round}: 0 bytes are too few for a "
                "frame; the link dropped it. Only Gossip, Choco, DeepSqueeze and DPSGD can "
                "continue without it"
            )
