"""The parts of a message: its value-independent layout, the kept values, and their codes.

With sparsity warm-up (`thinning`), the fraction of elements that a round keeps decreases over time:

    share(r) = max(density, n^-thinning)     n = r + 1, with zeros after its first 3 binary digits

The first round keeps every element, so everything that the workers have learned until then is
applied at once. Later rounds keep fewer and fewer elements. What they omit remains a small part of
the total progress, and the extra bytes of the first rounds are spent only once per run.

The layout of an update depends on this fraction. Since n changes in steps, a new layout is computed
only four times per doubling of the round number, instead of in every round.

Source: Deep Gradient Compression (arXiv 1712.01887) also begins with a higher density, for a number
    of epochs that the user sets.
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
"""The largest `thinning`. With this value, the second round keeps one element in 256."""


def stage(round: int) -> int:
    """Returns the first round that has the same density as the given round.

    Example:
        >>> [stage(round) for round in (0, 1, 6, 7, 8, 9, 10, 100)]
        [0, 1, 6, 7, 7, 9, 9, 95]
    """
    n = round + 1
    low = max(0, n.bit_length() - 3)
    return (n >> low << low) - 1


@lru_cache(maxsize=1024)
def share(density: float, thinning: float, round: int) -> float:
    """Returns the fraction of the elements that a round keeps.

    Example:
        >>> [share(0.01, 0.75, round) for round in (0, 1, 10, 100, 1000)]
        [1.0, 0.5946, 0.1778, 0.03261, 0.01]
    """
    # Round to 4 digits: the 16th digit of a power may differ between machines, and ranks must
    # agree.
    return max(density, float(f"{(stage(round) + 1) ** -thinning:.4g}"))


@lru_cache(maxsize=1024)
def stages(density: float, thinning: float) -> tuple[int, ...]:
    """Returns the first round of each warm-up stage; the last stage has the final density.

    Example:
        >>> stages(0.1, 1.0)
        (0, 1, 2, 3, 4, 5, 6, 7, 9)
    """
    first_rounds, round = [0], 0
    while share(density, thinning, round) > density:
        n = round + 1
        round += 1 << max(0, n.bit_length() - 3)
        first_rounds.append(round)
    return tuple(first_rounds)


Scope = Literal["tensor", "chunk", "global"]
SCOPES: tuple[Scope, ...] = ("tensor", "chunk", "global")
SCALES = ("fit", "beta", "none")
Coding = Literal["smallest", "fixed"]
CODINGS: tuple[Coding, ...] = ("smallest", "fixed")


@dataclass(frozen=True, eq=False)
class Layout:
    """How a message is divided into groups, index domains, and blocks that share a scale.

    Args:
        spans: the tensors' names and shapes.
        groups: (G + 1,) int64, where each group of the sparsifier starts in the vector.
        counts: (G,) int64, the number of kept elements in each group.
        domains: (S + 1,) int64, where each domain starts. A domain's indices are encoded together.
        domain_counts: (S,) int64, the number of kept elements in each domain.
        blocks: (B + 1,) int64, where each block that shares a scale starts in the kept vector.
        codes: (B + 1,) int64, where each block starts in the code vector, which is longer than the
            kept vector if a rotation pads the blocks.
        skipped: for a slice of a message, the number of codes before the slice; a multiple of 128.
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
        """The number of elements in the vector."""
        return self.spans.d

    @cached_property
    def kept(self) -> int:
        """The number of elements that are sent."""
        return int(self.blocks[-1])

    @cached_property
    def n_blocks(self) -> int:
        """The number of blocks; the values of a block share a scale."""
        return len(self.blocks) - 1

    @cached_property
    def n_codes(self) -> int:
        """The number of codes that are sent."""
        return int(self.codes[-1])

    @cached_property
    def index_bytes(self) -> int:
        """The maximum size in bytes of the kept elements' positions in a message."""
        return kernels.index_bytes_bound(self.counts, self.groups, self.domains)

    def words(self, key: Key) -> kernels.Key:
        """Returns a key that gives these codes the random numbers they get in the full message."""
        # Two elements share a random word.
        return kernels.words_from(self.skipped // 2, key.words)

    def per_block(self, of_length: Callable[[int], float]) -> Tensor:
        """Applies `of_length` to each block's length, and returns the results, (B,) float32."""
        lengths = self.blocks.diff().tolist()
        memo = {n: of_length(n) for n in set(lengths)}
        return host.floats([memo[n] for n in lengths])


def cut(spans: Spans, scope: Scope, chunk: int) -> Tensor:
    """Returns where each group starts: a tensor, a chunk of a tensor, or the whole vector.

    Args:
        spans: the tensors' names and shapes.
        scope: "tensor", "chunk" or "global".
        chunk: the number of elements per chunk. Chunks never cross tensors, so a tensor's last
            chunk may be shorter.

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
    """Splits each length into pieces of at most `size`, and returns the pieces' lengths."""
    return [min(size, n - start) for n in lengths for start in range(0, n, size)]


def sums_within(counts: Tensor, groups: Tensor, domains: Tensor) -> Tensor:
    """Returns for each domain the sum of the counts of the groups inside it."""
    kept_before = starts_of(counts)
    first_groups = torch.searchsorted(groups, domains, right=True) - 1
    return kept_before[first_groups].diff()


def check_kept(
    owner: object,
    k: int | None,
    density: float | None,
    scope: str | None,
    chunk: int,
    thinning: float,
) -> None:
    """Raises a ConfigError unless the arguments are valid, with exactly one of k and density."""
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


def count_kept(length: int, k: int | None, density: float | None, width: int | None) -> int:
    """Returns the number of kept elements in a group.

    Args:
        length: the number of elements in the group.
        k: the maximum number of elements to keep.
        density: the fraction to keep if k is None. The count is rounded, and is at least 1.
        width: the number of bits per sent value. If given, the whole group is kept whenever that
            takes no more bytes than a sparse encoding. None disables this.

    Example:
        >>> count_kept(64, 1000, None, None), count_kept(7850, None, 0.01, None)
        (64, 78)
        >>> count_kept(1024, 1000, None, 1)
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
    """The elements that a sparsifier keeps of a vector, before quantization.

    Args:
        layout: the layout of the message.
        index: (n,) int64 ascending positions in the flat vector, or None for every element.
        values: (n,) float32, the vector's values at these positions.
        key: the random key of this message.
    """

    layout: Layout
    index: Tensor | None
    values: Tensor
    key: Key


@dataclass(frozen=True, eq=False)
class Codes:
    """Quantized values: one small integer per element, and the scales of each block.

    Args:
        packed: the codes as they are sent, uint8.
        n: the number of codes.
        width: the number of bits per code.
        scales: (B, c) float32, c scales per block, on the host.
    """

    packed: Tensor
    n: int
    width: int
    scales: Tensor

    @property
    def codes(self) -> Tensor:
        """The unpacked codes, (n,) int32 in [0, 2**width)."""
        return kernels.active(self.packed.device).unpack(self.packed, self.n, self.width)


@dataclass(frozen=True, eq=False)
class Steps:
    """The mapping from codes to values, float32(low + code * step), with a low and step per block.

    Args:
        blocks: (B + 1,) int64, where each block starts.
        lows: (B,) float64, the value of code 0 in each block.
        steps: (B,) float64, the distance between the values of consecutive codes in each block.
    """

    blocks: Tensor
    lows: Tensor
    steps: Tensor

    @staticmethod
    def around_zero(blocks: Tensor, units: Tensor, offset: int) -> Steps:
        """Returns the mapping in which a code stands for (code - offset) * unit.

        Args:
            blocks: (B + 1,) int64.
            units: (B,) float32.
            offset: the code of zero.
        """
        steps = units.double()
        return Steps(blocks, -offset * steps, steps)


@dataclass(frozen=True, eq=False)
class Payload:
    """A compressed update, as tensors that are later packed into a frame's body.

    Args:
        layout: the layout of the message.
        index: (n,) int64 ascending positions in the flat vector, or None for every element.
        values: (n,) float32, or `Codes`.
        key: the random key that was used for compression.
        parts: if tensors have different compressors, one payload for each run of tensors; `index`
            and `values` are then empty. See `ByTensor`.

    The index, values and codes are on the vector's device. The scales and layout are on the host.
    """

    layout: Layout
    index: Tensor | None
    values: Tensor | Codes
    key: Key
    parts: tuple[Payload, ...] = ()

    @property
    def device(self) -> torch.device:
        """The device of the compressed vector."""
        return (self.values.packed if isinstance(self.values, Codes) else self.values).device
