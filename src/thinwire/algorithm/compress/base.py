"""The interface of every compressor: a frozen value made of a sparsifier and a quantizer.

    u --select--> index --u[index]--> v --encode--> codes, scales        (compress)
    codes, scales --decode--> v --scatter at index--> C(u)               (decompress)

A `Sparsifier` decides which elements are kept, and a `Quantizer` decides how a kept element is
encoded. Either can be used alone. The missing half is then the lossless `Everything` or `Float32`,
which together make `Identity`. The logic that all messages share is therefore written once, in this
module, and each compressor stays short.

A *group* is a range of the vector from which a sparsifier selects a fixed number of elements: a
tensor, a chunk of a tensor, or the whole vector. A *block* is a range of kept values that share a
scale. A message's `Layout` lists both; methods receive it as the argument `at`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import ClassVar

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.layout import (
    CODINGS,
    SCALES,
    Codes,
    Coding,
    Kept,
    Layout,
    Payload,
    Scope,
    Steps,
    cut,
    pieces,
    share,
    stage,
    stages,
    sums_within,
)
from thinwire.base import host
from thinwire.base.arguments import one_of, whole
from thinwire.base.flat import Spans, starts_of
from thinwire.base.rng import Key
from thinwire.base.value import Value
from thinwire.errors import ConfigError
from thinwire.kernels import MarkedVector, PendingUpdate

SELECTION, ROUNDING, ROTATION = range(3)
"""The identifiers of the random streams that a compressor may derive from one key."""

_FLOAT32 = torch.float32


class Compressor(Value, ABC):
    """Encodes a vector in fewer bytes; a frozen value that composes as `sparsifier >> quantizer`.

    Every compressor describes itself through `biased`, `additive`, `exact`, `contraction(spans)`
    and `nbytes(spans)`.
    """

    @property
    @abstractmethod
    def sparsifier(self) -> Sparsifier:
        """The first half of the compressor, which decides which elements are kept."""

    @property
    @abstractmethod
    def quantizer(self) -> Quantizer:
        """The second half of the compressor, which decides how a kept element is encoded."""

    @property
    def biased(self) -> bool:
        """Whether E[C(u)] differs from u."""
        return self.sparsifier.drops_biased or self.quantizer.rounds_biased

    @property
    def additive(self) -> bool:
        """Whether payloads of one round can be summed element by element without decoding."""
        return self.quantizer.scales == 0 and not self.sparsifier.sends_index

    @property
    def exact(self) -> bool:
        """Whether all bodies have the same size: no index is sent, and codes have a fixed width."""
        fixed = not self.sparsifier.sends_index and self.quantizer.coding == "fixed"
        return fixed and not self.thins

    @property
    def thins(self) -> bool:
        """Whether later rounds keep fewer elements than the first ones; see `TopK`."""
        return self.sparsifier.thinning > 0

    def in_round(self, round: int) -> Compressor:
        """Returns this compressor with its density fixed at the value for the given round.

        `RoundContext` already passes the resulting compressor to an exchange. If a compressor with
        sparsity warm-up (`thinning`) is used directly, it takes the round from the key, and its
        `layout` is the layout after the warm-up.

        Args:
            round: the number of rounds that the tensors have completed.

        Example:
            >>> from thinwire import Sign, TopK
            >>> (TopK(density=0.01, thinning=0.5) >> Sign()).in_round(3)
            TopK(density=0.5) >> Sign()
        """
        if not self.thins:
            return self
        sparsifier, quantizer = self.sparsifier, self.quantizer
        return _thinned(sparsifier, quantizer if isinstance(self, Chain) else None, stage(round))

    @property
    def settled(self) -> Compressor:
        """This compressor after the sparsity warm-up, when its density no longer changes."""
        return self.in_round(self.changes[-1]) if self.thins else self

    @property
    def sends_index(self) -> bool:
        """Whether a message includes the positions of its elements."""
        return self.sparsifier.sends_index

    @property
    def rescales(self) -> bool:
        """Whether kept values are scaled up to make up for the dropped ones."""
        return self.sparsifier.drops and not self.sparsifier.drops_biased

    def layout(self, spans: Spans) -> Layout:
        """Returns the layout of a message over these tensors; computed once and then cached."""
        return _layout(self.sparsifier, self.quantizer, spans)

    def contraction(self, spans: Spans | int) -> float:
        """Returns a gamma with E||u - C(u)||^2 <= (1 - gamma) ||u||^2 for every u; 0 if none.

        A piecewise compressor returns the minimum over its groups (Qsparse-local-SGD, Corollary 1).
        With sparsity warm-up, the result is the minimum over the first and the last round, since no
        round in between has a smaller gamma.

        Args:
            spans: the tensors' names and shapes, or the length d of a single vector.
        """
        if self.thins:
            ends = self.changes[0], self.changes[-1]
            return min(self.in_round(round).contraction(spans) for round in ends)
        layout = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        sizes = {
            (length, kept)
            for length, kept in zip(
                layout.groups.diff().tolist(), layout.counts.tolist(), strict=True
            )
            if length
        }
        gammas = [
            self.sparsifier.shrinks_group(kept, length, self.quantizer) for length, kept in sizes
        ]
        return max(0.0, min(gammas, default=1.0))

    def nbytes(self, spans: Spans | int) -> int:
        """Returns the maximum size in bytes of a frame's body; if `exact`, the actual size.

        Args:
            spans: the tensors' names and shapes, or the length d of a single vector.
        """
        if self.thins:
            return max(self.in_round(round).nbytes(spans) for round in self.changes)
        layout = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        index = layout.index_bytes if self.sparsifier.sends_index else 0
        return index + 4 * self.quantizer.scales * layout.n_blocks + self._code_bytes(layout)

    def fixed_width_bits(self, spans: Spans | int) -> int:
        """Returns the size of a message in bits, as the paper counts it.

        Each index into a domain of L elements counts ceil(log2 L) bits, each value counts the code
        width (32 if uncompressed), and each scale counts 32.
        """
        layout = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        index = 0
        if self.sparsifier.sends_index:
            lengths = layout.domains.diff().tolist()
            index = sum(
                k * max(0, length - 1).bit_length()
                for k, length in zip(layout.domain_counts.tolist(), lengths, strict=True)
            )
        return (
            index
            + layout.n_codes * self.quantizer.width
            + 32 * self.quantizer.scales * layout.n_blocks
        )

    def compress(self, u: Tensor, key: Key, spans: Spans | None = None) -> Payload:
        """Compresses u, and returns the payload to send.

        Args:
            u: (d,) float32, finite.
            key: the random key, with the sender's rank.
            spans: the tensors' names and shapes; None for a single vector.

        Raises:
            ConfigError: the length of u does not match the spans.
        """
        return self.payload_of(self.keep(u, key, spans))

    def keep(
        self, u: Tensor | PendingUpdate | MarkedVector, key: Key, spans: Spans | None = None
    ) -> Kept:
        """Returns the kept elements of u, before quantization: the first half of `compress`.

        Args:
            u: (d,) float32, or a `PendingUpdate` or `MarkedVector` of that length.
            key: the random key.
            spans: the tensors' names and shapes; None for a single vector.
        """
        C = self.in_round(key.round)
        layout = C.layout(Spans.of(len(u)) if spans is None else spans)
        if len(u) != layout.d or (
            isinstance(u, Tensor) and (u.shape, u.dtype) != ((layout.d,), _FLOAT32)
        ):
            found = f"{u.dtype} {tuple(u.shape)}" if isinstance(u, Tensor) else f"of {len(u)}"
            raise ConfigError(f"u is {found}; expected float32 ({layout.d},)")
        index, v = self.sparsifier.take(u, layout, key)
        return Kept(layout, index, v, key)

    def payload_of(self, kept: Kept) -> Payload:
        """Quantizes the kept elements into a payload: the second half of `compress`."""
        layout, key = kept.layout, kept.key
        v = self.sparsifier.weigh(kept.values, layout)
        return Payload(layout, kept.index, self.quantizer.encode(v, layout, key), key)

    def decompress(self, payload: Payload) -> Tensor:
        """Returns C(u) as a dense vector.

        Returns:
            (d,) float32 on the payload's device, exactly what every receiver of the frame decodes.
        """
        decoded = host.empty(payload.layout.d, device=payload.device)
        self.put(decoded, payload)
        return decoded

    def put(self, out: Tensor, payload: Payload) -> None:
        """Overwrites `out` with C(u), bit-identical to `decompress(payload)`.

        Args:
            out: (d,) float32.
            payload: the compressed u.
        """
        if payload.index is None and not isinstance(payload.values, Codes):
            # Adding +0 turns -0 into +0, as accumulating into a vector of zeros does.
            torch.add(self.values(payload), 0.0, out=out)
        else:
            self.accumulate(out.zero_(), payload)

    def accumulate(self, total: Tensor, payload: Payload, weight: float = 1.0) -> None:
        """Adds weight * C(u) to `total` in place, bit-identical to using `decompress(payload)`.

        Args:
            total: (d,) float32 without negative zeros. Any sum that started at +0 qualifies.
            payload: the compressed u.
            weight: a factor for C(u).
        """
        index = None if payload.index is None else payload.index.contiguous()
        entries = kernels.Entries(self.values(payload).contiguous(), index)
        kernels.active(total.device).add_entries(total, entries, weight)

    def remove(self, u: Tensor, payload: Payload) -> None:
        """Subtracts C(u) from u in place, which leaves the residual u - C(u).

        Args:
            u: (d,) float32.
            payload: the compressed u.
        """
        self.accumulate(u, payload, -1.0)

    def values(self, payload: Payload) -> Tensor:
        """Returns the decoded values at the payload's index, (n,) float32."""
        return self.quantizer.decode(payload.values, payload.layout, payload.key)

    def __rshift__(self, other: Compressor) -> Compressor:
        """Chains a sparsifier with a quantizer: `TopK(density=0.01) >> QSGD(bits=4)`.

        Raises:
            ConfigError: the two compressors cannot be chained. The message suggests a valid chain.
        """
        raise ConfigError(
            f"{self!r} >> {other!r}: a chain is one sparsifier, then one quantizer; "
            "write TopK(density=0.01) >> QSGD(bits=4)"
        )

    @property
    def changes(self) -> tuple[int, ...]:
        """The rounds in which the density changes, starting with round 0."""
        sparsifier = self.sparsifier
        if not self.thins:
            return (0,)
        return stages(sparsifier.density or 1.0, sparsifier.thinning)

    def _code_bytes(self, layout: Layout) -> int:
        if not self.quantizer.scales:
            return 4 * layout.n_codes
        form = 1 if self.quantizer.coding == "smallest" else 0
        return form + kernels.packed_bytes(layout.n_codes, self.quantizer.width)


@lru_cache(maxsize=1024)
def _thinned(sparsifier: Sparsifier, quantizer: Quantizer | None, round: int) -> Compressor:
    density = share(sparsifier.density or 1.0, sparsifier.thinning, round)
    fixed = replace(sparsifier, density=density, thinning=0.0)  # type: ignore[call-arg]
    return fixed if quantizer is None else fixed >> quantizer


@lru_cache(maxsize=4096)
def _layout(sparsifier: Sparsifier, quantizer: Quantizer, spans: Spans) -> Layout:
    scope: Scope = quantizer.scope if sparsifier.scope is None else sparsifier.scope
    groups = cut(spans, scope, sparsifier.chunk)
    counts = host.ints(_counts(sparsifier, quantizer.width, spans, groups, scope))
    domains = groups if scope != "chunk" else spans.starts
    domain_counts = counts if scope != "chunk" else sums_within(counts, groups, domains)
    block_lengths = quantizer.cut(counts.tolist())
    return Layout(
        spans=spans,
        groups=groups,
        counts=counts,
        domains=domains,
        domain_counts=domain_counts,
        blocks=starts_of(host.ints(block_lengths)),
        codes=starts_of(host.ints([quantizer.padded(n) for n in block_lengths])),
    )


def _counts(
    sparsifier: Sparsifier, width: int, spans: Spans, groups: Tensor, scope: Scope
) -> list[int]:
    """Returns the number of kept elements in each group."""
    lengths, k = groups.diff().tolist(), getattr(sparsifier, "k", None)
    if not spans.shares or k is None or scope == "chunk":
        memo = {n: sparsifier.count(n, width) for n in set(lengths)}
        return [memo[n] for n in lengths]
    # k counts elements of the whole tensor, but each rank of a site holds only a shard. Each shard
    # sends at least one element, or other workers would never learn from that shard.
    shares = spans.shares
    if scope == "global":
        shares = ((0, spans.d, sum(whole for _, _, whole in shares)),)
    shard_ks = (
        max(1, k * high // whole - k * low // whole) if whole else 1 for low, high, whole in shares
    )
    return [
        replace(sparsifier, k=k).count(n, width)  # type: ignore[call-arg]
        for n, k in zip(lengths, shard_ks, strict=True)
    ]


class Sparsifier(Compressor):
    """Keeps some elements of each group, and sends their positions."""

    sends_index: ClassVar[bool] = True
    drops: ClassVar[bool] = True
    sees_nonfinite: ClassVar[bool] = False
    """Whether the kept elements always include a NaN or an infinity if the vector contains any."""
    by_marks: ClassVar[bool] = False
    """Whether the sparsifier can select from a `MarkedVector` without reading the whole vector."""
    by_group: ClassVar[bool] = False
    """Whether the sparsifier keeps each group's largest elements, independently of other groups."""
    scope: Scope | None
    chunk: int
    density: float | None = None
    thinning: float = 0.0

    @property
    def sparsifier(self) -> Sparsifier:
        return self

    @property
    def quantizer(self) -> Quantizer:
        return FLOAT32

    @property
    @abstractmethod
    def drops_biased(self) -> bool:
        """Whether the expected message differs from the vector."""

    @abstractmethod
    def count(self, length: int, width: int) -> int:
        """Returns how many of a group's `length` elements are kept, at `width` bits per value."""

    @abstractmethod
    def select(self, u: Tensor, at: Layout, key: Key) -> Tensor | None:
        """Returns the kept positions, (n,) int64 ascending, or None if all elements are kept."""

    def take(
        self, u: Tensor | PendingUpdate | MarkedVector, at: Layout, key: Key
    ) -> tuple[Tensor | None, Tensor]:
        """Returns the kept positions, and the values of u at these positions, (n,) float32."""
        u = u.x if isinstance(u, MarkedVector) else u
        table = kernels.active(u.anchor.device if isinstance(u, PendingUpdate) else u.device)
        vector = table.materialize(u) if isinstance(u, PendingUpdate) else u
        index = self.select(vector, at, key)
        return index, vector if index is None else vector[index]

    def shrinks_group(self, kept: int, length: int, quantizer: Quantizer) -> float:
        """Returns the contraction of keeping `kept` of `length` elements, then quantizing them.

        ||u - Q(u_S)||^2 = ||u||^2 - ||u_S||^2 + ||u_S - Q(u_S)||^2, and E||u_S||^2 is at least
        kept/length of ||u||^2. The result is therefore the product of both contractions.
        """
        return kept / length * max(0.0, quantizer.shrinks(kept))

    def weigh(self, v: Tensor, at: Layout) -> Tensor:
        """Returns the kept values after any rescaling, (n,) float32."""
        return v

    def __rshift__(self, other: Compressor) -> Compressor:
        return Chain(self, other)  # type: ignore[arg-type]


class Quantizer(Compressor):
    """Sends each value as one of a few levels, with one or two scales per block."""

    scales: ClassVar[int] = 1
    by_block: ClassVar[bool] = False
    """Whether each value has one code, which can be decoded from its block's scales alone."""
    scales_show_nonfinite: ClassVar[bool] = True
    """Whether a block that holds a NaN or an infinity has a scale that is not finite."""
    scope: Scope
    bucket: int | None
    coding: Coding

    @property
    def sparsifier(self) -> Sparsifier:
        return EVERYTHING

    @property
    def quantizer(self) -> Quantizer:
        return self

    @property
    @abstractmethod
    def width(self) -> int:
        """The number of bits per code."""

    @property
    @abstractmethod
    def top(self) -> int:
        """The largest code."""

    @property
    @abstractmethod
    def rounds_biased(self) -> bool:
        """Whether E[Q(v)] differs from v."""

    @abstractmethod
    def encode(self, v: Tensor, at: Layout, key: Key) -> Tensor | Codes:
        """Returns the codes of v, an (n,) float32 vector that is divided into `at.blocks`."""

    def steps(self, codes: Codes, at: Layout) -> Steps | None:
        """Returns the mapping from codes to values, or None if `Steps` cannot describe it."""
        return None

    def largest(self, codes: Codes, at: Layout) -> float:
        """Returns an upper bound of the decoded magnitudes; infinity if the scales give none."""
        steps = self.steps(codes, at)
        if steps is None or not len(steps.lows):
            return math.inf
        # The smallest and the largest code bound all decoded values, so nothing is decoded.
        ends = torch.stack([steps.lows, steps.lows + self.top * steps.steps])
        return float(ends.abs().max().nan_to_num(math.inf))

    def decode(self, values: Tensor | Codes, at: Layout, key: Key) -> Tensor:
        """Returns the decoded values, (n,) float32."""
        assert isinstance(values, Codes)
        steps = self.steps(values, at)
        assert steps is not None
        return decoded(values, steps)

    @abstractmethod
    def shrinks_block(self, n: int) -> float:
        """Returns the contraction on a block of n >= 1 values; 0 or less if there is none."""

    def shrinks(self, n: int) -> float:
        """Returns the contraction on a group of n values: the minimum over the group's blocks."""
        return min((self.shrinks_block(m) for m in set(self.cut([n])) if m), default=1.0)

    def cut(self, counts: list[int]) -> list[int]:
        """Splits groups with these numbers of values into blocks, and returns the block lengths."""
        return counts if self.bucket is None else pieces(counts, self.bucket)

    def padded(self, n: int) -> int:
        """Returns the number of codes for a block of n values, including padding."""
        return n

    def check_cut(self) -> None:
        """Raises a ConfigError unless `scope`, `bucket` and `coding` are valid."""
        one_of(self, "scope", self.scope, ("tensor", "global"))
        one_of(self, "coding", self.coding, CODINGS)
        if self.bucket is not None:
            whole(self, "bucket", self.bucket, 1, 1 << 30)

    def scaled(self, scale: str, beta: float) -> float:
        """Returns the contraction of an unbiased compressor with second moment 1 + beta.

        Without scaling, the contraction is 1 - beta. Dividing by 1 + beta, as the paper does, gives
        1/(1 + beta). The fitted scale gives at least as much, since
        E[<v,Q>^2/||Q||^2] >= E[<v,Q>]^2 / E||Q||^2 >= ||v||^2 / (1 + beta).
        """
        one_of(self, "scale", scale, SCALES)
        return 1 - beta if scale == "none" else 1 / (1 + beta)


def decoded(codes: Codes, steps: Steps) -> Tensor:
    """Returns float32(low + code * step) for every code, (n,) float32."""
    mapping = steps.blocks, steps.lows, steps.steps
    return kernels.active(codes.packed.device).decode(codes.packed, codes.width, *mapping)


@dataclass(frozen=True, repr=False)
class Everything(Sparsifier):
    """Keeps every element: the sparsifier of a quantizer that is used alone."""

    sends_index: ClassVar[bool] = False
    drops: ClassVar[bool] = False
    sees_nonfinite: ClassVar[bool] = True
    by_group: ClassVar[bool] = True
    drops_biased: ClassVar[bool] = False
    scope: ClassVar[Scope | None] = None  # type: ignore[misc]
    chunk: ClassVar[int] = 4096  # type: ignore[misc]

    def count(self, length: int, width: int) -> int:
        return length

    def select(self, u: Tensor, at: Layout, key: Key) -> None:
        return None


@dataclass(frozen=True, repr=False)
class Float32(Quantizer):
    """Sends every value exactly: the quantizer of a sparsifier that is used alone."""

    scales: ClassVar[int] = 0
    by_block: ClassVar[bool] = True
    top: ClassVar[int] = 0
    width: ClassVar[int] = 32
    rounds_biased: ClassVar[bool] = False
    scope: ClassVar[Scope] = "global"  # type: ignore[misc]
    bucket: ClassVar[int | None] = None  # type: ignore[misc]
    coding: ClassVar[Coding] = "fixed"  # type: ignore[misc]

    def encode(self, v: Tensor, at: Layout, key: Key) -> Tensor:
        return v

    def decode(self, values: Tensor | Codes, at: Layout, key: Key) -> Tensor:
        assert isinstance(values, Tensor)
        return values

    def shrinks_block(self, n: int) -> float:
        return 1.0


@dataclass(frozen=True, repr=False)
class Chain(Compressor):
    """A sparsifier followed by a quantizer; written `sparsifier >> quantizer`.

    The quantizer's scales follow the sparsifier's groups: there is one scale per group, or one per
    bucket of kept elements.

    Raises:
        ConfigError: the two halves cannot be chained. The message suggests a valid chain.
    """

    first: Sparsifier
    then: Quantizer

    def __post_init__(self) -> None:
        if not isinstance(self.first, Sparsifier):
            raise ConfigError(
                f"a chain begins with a sparsifier (TopK, RandK), not with {self.first!r}"
            )
        if not isinstance(self.then, Quantizer):
            raise ConfigError(
                f"{self.first!r} >> {self.then!r}: a sparsifier must be followed by a quantizer "
                "(Sign, TwoLevel, QSGD, Levels, Rotated, Ternary); a chain has one of each"
            )
        if self.then.scope != "tensor":
            raise ConfigError(
                f"{self!r}: in a chain the sparsifier decides the scope; remove "
                f"scope={self.then.scope!r} from the quantizer and set it on the sparsifier"
            )

    def __repr__(self) -> str:
        return f"{self.first!r} >> {self.then!r}"

    @property
    def sparsifier(self) -> Sparsifier:
        return self.first

    @property
    def quantizer(self) -> Quantizer:
        return self.then


EVERYTHING = Everything()
FLOAT32 = Float32()


@dataclass(frozen=True, repr=False)
class Identity(Compressor):
    """Sends every element exactly, in 4 bytes.

    C(u) = u. Unbiased; contraction 1; exactly 4 d bytes.

    Example:
        >>> Identity().nbytes(7850), Identity().contraction(7850)
        (31400, 1.0)
    """

    @property
    def sparsifier(self) -> Sparsifier:
        return EVERYTHING

    @property
    def quantizer(self) -> Quantizer:
        return FLOAT32
