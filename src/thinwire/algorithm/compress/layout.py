"""The parts of a message: a layout, known before any value, then the kept and the sent values.

Thinning out: the share of the entries that each round keeps, which falls during a run.

    share(r) = max(density, n^-thinning)     n = r + 1, with zeros after its first 3 binary digits

The first round keeps every entry, so all that workers have learned before it counts at once. Later
rounds keep fewer and fewer: what they leave out stays a small part of all that was learned, and the
bytes of the first rounds are spent only once in a run.

The layout of an update depends on the share. Since n changes in steps, a new layout is computed
four times while the number of rounds doubles, and not in every round.

Source: Deep Gradient Compression (arXiv 1712.01887) begins with a higher density, too, for epochs
    that its user sets by hand.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Literal

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.arguments import in_range, one_of, whole
from thinwire.base.flat import Spans, starts_of
from thinwire.base.rng import Key
from thinwire.errors import ConfigError

STEEPEST = 8.0
"""With this, the second round would keep one entry in 256."""


def stage(round: int) -> int:
    """Returns the first round that keeps the same share as this one.

    Example:
        >>> [stage(round) for round in (0, 1, 6, 7, 8, 9, 10, 100)]
        [0, 1, 6, 7, 7, 9, 9, 95]
    """
    n = round + 1
    low = max(0, n.bit_length() - 3)
    return (n >> low << low) - 1


@lru_cache(maxsize=1024)
def share(density: float, thinning: float, round: int) -> float:
    """Returns the share of the entries that a round keeps.

    Example:
        >>> [share(0.01, 0.75, round) for round in (0, 1, 10, 100, 1000)]
        [1.0, 0.5946, 0.1778, 0.03261, 0.01]
    """
    # Four digits: two machines' powers may differ in the last of sixteen, and ranks must agree.
    return max(density, float(f"{(stage(round) + 1) ** -thinning:.4g}"))


@lru_cache(maxsize=1024)
def stages(density: float, thinning: float) -> tuple[int, ...]:
    """Returns the first round of each share, the last of which is the density.

    Example:
        >>> stages(0.1, 1.0)
        (0, 1, 2, 3, 4, 5, 6, 7, 9)
    """
    found, round = [0], 0
    while share(density, thinning, round) > density:
        n = round + 1
        round += 1 << max(0, n.bit_length() - 3)
        found.append(round)
    return tuple(found)


Scope = Literal["tensor", "chunk", "global"]
SCOPES: tuple[Scope, ...] = ("tensor", "chunk", "global")
SCALES = ("fit", "beta", "none")
Coding = Literal["smallest", "fixed"]
CODINGS: tuple[Coding, ...] = ("smallest", "fixed")


@dataclass(frozen=True, eq=False)
class Layout:
    """How one kind of message is cut: groups, kept counts, blocks that share a scale.

    Args:
        spans: the tensors.
        groups: (G + 1,) int64, where each group of the sparsifier starts in the vector.
        counts: (G,) int64, entries kept of each group.
        domains: (S + 1,) int64, where each run that is index-coded together starts.
        domain_counts: (S,) int64, entries kept of each domain.
        blocks: (B + 1,) int64, where each block that shares a scale starts in the kept vector.
        codes: (B + 1,) int64, the same in the code vector (longer where a rotation pads).
        skipped: if this is a later slice of a message, the codes before it; a multiple of 128.
    """

    spans: Spans
    groups: Tensor
    counts: Tensor
    domains: Tensor
    domain_counts: Tensor
    blocks: Tensor
    codes: Tensor
    skipped: int = 0

    @property
    def d(self) -> int:
        """Entries of the vector."""
        return self.spans.d

    @cached_property
    def kept(self) -> int:
        """Entries that are sent."""
        return int(self.blocks[-1])

    @cached_property
    def n_blocks(self) -> int:
        """Blocks that share a scale."""
        return len(self.blocks) - 1

    @cached_property
    def n_codes(self) -> int:
        """Codes that are sent."""
        return int(self.codes[-1])

    @cached_property
    def index_bytes(self) -> int:
        """The most bytes that the positions of the kept entries take in a message."""
        return kernels.index_bytes_bound(self.counts, self.groups, self.domains)

    def words(self, key: Key) -> kernels.Key:
        """Returns the key under which its codes draw what they would in the whole message."""
        # Two entries share a random word.
        return kernels.words_from(self.skipped // 2, key.words)

    def per_block(self, fact: Callable[[int], float]) -> Tensor:
        """Returns `fact` of each block's length, (B,) float32."""
        lengths = self.blocks.diff().tolist()
        memo = {n: fact(n) for n in set(lengths)}
        return host.floats([memo[n] for n in lengths])


def cut(spans: Spans, scope: Scope, chunk: int) -> Tensor:
    """Returns where each group starts: a tensor, a chunk of a tensor, or the whole vector.

    Args:
        spans: the tensors.
        scope: "tensor", "chunk" or "global".
        chunk: entries of a chunk; the last of a tensor is shorter. Chunks never cross tensors.

    Returns:
        (G + 1,) int64.

    Example:
        >>> cut(Spans(("a", "b"), ((5,), (2,))), "chunk", 3).tolist()
        [0, 3, 5, 7]
    """
    if scope == "tensor":
        return spans.starts
    if scope == "global":
        return host.ints([0, spans.d])
    return starts_of(host.ints(pieces(spans.sizes, chunk)))


def pieces(lengths: Sequence[int], size: int) -> list[int]:
    """Returns the lengths of the pieces of at most `size` that each length is cut into."""
    return [min(size, n - at) for n in lengths for at in range(0, n, size)]


def sums_within(counts: Tensor, groups: Tensor, domains: Tensor) -> Tensor:
    """Returns for each domain the sum of the counts of the groups inside it."""
    upto = starts_of(counts)
    at = torch.searchsorted(groups, domains, right=True) - 1
    return upto[at].diff()


def check_kept(
    owner: object,
    k: int | None,
    density: float | None,
    scope: str | None,
    chunk: int,
    thinning: float,
) -> None:
    """Raises a ConfigError unless exactly one of k and density is given, and all are sound."""
    if (k is None) == (density is None):
        raise ConfigError(
            f"{type(owner).__name__}: give k (entries) or density (a fraction), one of the two; "
            f"got k={k!r}, density={density!r}"
        )
    if isinstance(k, float) and 0 < k < 1:
        raise ConfigError(
            f"{type(owner).__name__}: k={k!r} is not a number of entries; for that fraction of "
            f"them write {type(owner).__name__}(density={k!r})"
        )
    if k is not None:
        whole(owner, "k", k, 1, 1 << 40)
    if isinstance(density, (int, float)) and 1 < density <= 100:
        raise ConfigError(
            f"{type(owner).__name__}: density is {density!r}, and it is a fraction: for "
            f"{density:g} % write density={density / 100:g}"
        )
    if density is not None:
        in_range(owner, "density", density, 1e-12, 1.0)
    one_of(owner, "scope", scope, SCOPES)
    whole(owner, "chunk", chunk, 1, 1 << 30)
    in_range(owner, "thinning", thinning, 0.0, STEEPEST)
    if thinning and density is None:
        raise ConfigError(
            f"{type(owner).__name__}: thinning={thinning!r} lowers a density from round to round, "
            f"but k={k!r} is a fixed number of entries; give density=0.01 instead of k"
        )


def kept_of(length: int, k: int | None, density: float | None, width: int | None) -> int:
    """Returns the kept entries of a group of `length`.

    Args:
        length: entries of the group.
        k: at most this many.
        density: or this fraction, rounded, at least 1.
        width: bits of a sent value, if all entries may be sent when that takes no more bytes; None
            if they may not.

    Example:
        >>> kept_of(64, 1000, None, None), kept_of(7850, None, 0.01, None)
        (64, 78)
        >>> kept_of(1024, 1000, None, 1)
        1024
    """
    kept = min(length, k if k is not None else max(1, round((density or 0.0) * length)))
    if width is not None and 0 < kept < length:
        rice = min(kept * (b + 1) + (length >> b) for b in range(length.bit_length()))
        index_bits = min(length, kept * max(1, (length - 1).bit_length()), rice)
        if index_bits + kept * width >= length * width:
            return length
    return kept


@dataclass(frozen=True, eq=False)
class Kept:
    """What a sparsifier keeps of a vector, before a quantizer sends it.

    Args:
        layout: how the message is cut.
        index: (n,) int64 ascending positions in the flat vector, or None for every entry.
        values: (n,) float32, the vector's values there.
        key: the key of this message.
    """

    layout: Layout
    index: Tensor | None
    values: Tensor
    key: Key


@dataclass(frozen=True, eq=False)
class Codes:
    """Quantized values: one small whole number an entry, and the scales of each block.

    Args:
        packed: the codes as they are sent, uint8.
        n: how many codes.
        width: bits of a code.
        scales: (B, c) float32, c scales a block, on the host.
    """

    packed: Tensor
    n: int
    width: int
    scales: Tensor

    @property
    def codes(self) -> Tensor:
        """The codes themselves, (n,) int32 in [0, 2**width)."""
        return kernels.active(self.packed.device).unpack(self.packed, self.n, self.width)


@dataclass(frozen=True, eq=False)
class Steps:
    """What codes stand for: float32(low + code step), one low and one step a block.

    Args:
        blocks: (B + 1,) int64, where each block starts.
        lows: (B,) float64.
        steps: (B,) float64.
    """

    blocks: Tensor
    lows: Tensor
    steps: Tensor

    @staticmethod
    def around_zero(blocks: Tensor, units: Tensor, offset: int) -> Steps:
        """Returns the steps of codes that mean (code - offset) unit.

        Args:
            blocks: (B + 1,) int64.
            units: (B,) float32.
            offset: the code of zero.
        """
        steps = units.double()
        return Steps(blocks, -offset * steps, steps)


@dataclass(frozen=True, eq=False)
class Payload:
    """What one worker sends in one round, as tensors; the wire packs it into a frame's body.

    Args:
        layout: how the message is cut.
        index: (n,) int64 ascending positions in the flat vector, or None for every entry.
        values: (n,) float32, or `Codes`.
        key: the key with which it was compressed.
        parts: if tensors have different compressors, a payload for each run of them; index and
            values are then empty. See `ByTensor`.

    Index, values and codes are on the vector's device; scales and the layout on the host.
    """

    layout: Layout
    index: Tensor | None
    values: Tensor | Codes
    key: Key
    parts: tuple[Payload, ...] = ()

    @property
    def device(self) -> torch.device:
        """The device of its vector."""
        return (self.values.packed if isinstance(self.values, Codes) else self.values).device
