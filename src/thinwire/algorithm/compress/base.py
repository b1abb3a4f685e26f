"""The contract of every compressor: a sparsifier, then a quantizer, as one frozen value.

    u --select--> index --u[index]--> v --encode--> codes, scales        (compress)
    codes, scales --decode--> v --scatter at index--> C(u)               (decompress)

A `Sparsifier` decides which entries are kept, a `Quantizer` how a kept entry is sent. Each is a
compressor by itself, completed by the half that loses nothing: `Everything` or `Float32`, which
together are `Identity`. So everything that a message needs is written here once, and an operator
fits on one page.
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
"""The numbers of the random draws that a compressor may make from one key."""

_FLOAT32 = torch.float32


class Compressor(Value, ABC):
    """Sends a vector in fewer bytes; a frozen value that composes as `sparsifier >> quantizer`.

    Facts every compressor states: `biased`, `additive`, `exact`, `contraction(spans)`,
    `nbytes(spans)`.
    """

    @property
    @abstractmethod
    def sparsifier(self) -> Sparsifier:
        """The first half: which entries are kept."""

    @property
    @abstractmethod
    def quantizer(self) -> Quantizer:
        """The second half: how a kept entry is sent."""

    @property
    def biased(self) -> bool:
        """Whether E[C(u)] differs from u."""
        return self.sparsifier.drops_biased or self.quantizer.rounds_biased

    @property
    def additive(self) -> bool:
        """Whether payloads of one round can be summed entry by entry without decoding."""
        return self.quantizer.scales == 0 and not self.sparsifier.sends_index

    @property
    def exact(self) -> bool:
        """Whether all bodies have the same size: no index is sent, and codes have a fixed width."""
        fixed = not self.sparsifier.sends_index and self.quantizer.coding == "fixed"
        return fixed and not self.thins

    @property
    def thins(self) -> bool:
        """Whether later rounds keep fewer entries than the first ones; see `TopK`."""
        return self.sparsifier.thinning > 0

    def in_round(self, round: int) -> Compressor:
        """Returns the compressor of one round: the same one, with the share that it keeps then.

        `RoundContext` already gives an exchange this one. A compressor that thins out and is used
        by itself takes the round from the key; its `layout` is that of the last rounds.

        Args:
            round: how many rounds the tensors have had.

        Example:
            >>> from thinwire import Sign, TopK
            >>> (TopK(density=0.01, thinning=0.5) >> Sign()).in_round(3)
            TopK(density=0.5) >> Sign()
        """
        if not self.thins:
            return self
        first, then = self.sparsifier, self.quantizer
        return _thinned(first, then if isinstance(self, Chain) else None, stage(round))

    @property
    def settled(self) -> Compressor:
        """The compressor of the last rounds, in which the share that it keeps stays the same."""
        return self.in_round(self.changes[-1]) if self.thins else self

    @property
    def sends_index(self) -> bool:
        """Whether a message includes the positions of its entries."""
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

        Piecewise operators take the least over their groups (Qsparse-local-SGD, Corollary 1), and
        those that thin out the smaller of the first and the last round's: no other is smaller.

        Args:
            spans: the tensors, or d for one plain vector.
        """
        if self.thins:
            ends = self.changes[0], self.changes[-1]
            return min(self.in_round(round).contraction(spans) for round in ends)
        at = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        sizes = {
            (length, kept)
            for length, kept in zip(at.groups.diff().tolist(), at.counts.tolist(), strict=True)
            if length
        }
        gammas = [
            self.sparsifier.shrinks_group(kept, length, self.quantizer) for length, kept in sizes
        ]
        return max(0.0, min(gammas, default=1.0))

    def nbytes(self, spans: Spans | int) -> int:
        """Returns the most bytes that a frame's body can have; if `exact`, all have that many.

        Args:
            spans: the tensors, or d for one plain vector.
        """
        if self.thins:
            return max(self.in_round(round).nbytes(spans) for round in self.changes)
        at = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        index = at.index_bytes if self.sparsifier.sends_index else 0
        return index + 4 * self.quantizer.scales * at.n_blocks + self._code_bytes(at)

    def fixed_width_bits(self, spans: Spans | int) -> int:
        """Returns the bits of a message in the paper's accounting.

        ceil(log2 L) for each index into a domain of L entries, the code width for each value
        (32 uncompressed), 32 for each scale (ALGORITHMS: fixed-width accounting).
        """
        at = self.layout(spans if isinstance(spans, Spans) else Spans.of(spans))
        index = 0
        if self.sparsifier.sends_index:
            lengths = at.domains.diff().tolist()
            index = sum(
                k * max(0, length - 1).bit_length()
                for k, length in zip(at.domain_counts.tolist(), lengths, strict=True)
            )
        return index + at.n_codes * self.quantizer.width + 32 * self.quantizer.scales * at.n_blocks

    def compress(self, u: Tensor, key: Key, spans: Spans | None = None) -> Payload:
        """Compresses u, and returns the payload to send.

        Args:
            u: (d,) float32, finite.
            key: names the randomness; its rank is the sender's.
            spans: the tensors; None for one plain vector.

        Raises:
            ConfigError: u has another length than the spans.
        """
        return self.payload_of(self.keep(u, key, spans))

    def keep(
        self, u: Tensor | PendingUpdate | MarkedVector, key: Key, spans: Spans | None = None
    ) -> Kept:
        """Returns what is kept of u, before it is quantized: the first half of `compress`.

        Args:
            u: (d,) float32, or a `PendingUpdate` or `MarkedVector` of that length.
            key: names the randomness.
            spans: the tensors; None for one plain vector.
        """
        C = self.in_round(key.round)
        at = C.layout(Spans.of(len(u)) if spans is None else spans)
        if len(u) != at.d or (isinstance(u, Tensor) and (u.shape, u.dtype) != ((at.d,), _FLOAT32)):
            found = f"{u.dtype} {tuple(u.shape)}" if isinstance(u, Tensor) else f"of {len(u)}"
            raise ConfigError(f"u is {found}; expected float32 ({at.d},)")
        index, v = self.sparsifier.take(u, at, key)
        return Kept(at, index, v, key)

    def payload_of(self, kept: Kept) -> Payload:
        """Returns the payload of what is kept: the second half of `compress`."""
        at, key = kept.layout, kept.key
        v = self.sparsifier.weigh(kept.values, at)
        return Payload(at, kept.index, self.quantizer.encode(v, at, key), key)

    def decompress(self, payload: Payload) -> Tensor:
        """Returns C(u), dense.

        Returns:
            (d,) float32 on the payload's device, exactly what every receiver of the frame decodes.
        """
        decoded = host.empty(payload.layout.d, device=payload.device)
        self.put(decoded, payload)
        return decoded

    def put(self, out: Tensor, payload: Payload) -> None:
        """Overwrites `out` with C(u); the same bits as `decompress(payload)`.

        Args:
            out: (d,) float32.
            payload: the compressed u.
        """
        if payload.index is None and not isinstance(payload.values, Codes):
            # A sum with +0 has no negative zero, as one that begins at +0 has none.
            torch.add(self.values(payload), 0.0, out=out)
        else:
            self.accumulate(out.zero_(), payload)

    def accumulate(self, total: Tensor, payload: Payload, weight: float = 1.0) -> None:
        """Adds weight C(u) to `total` in place; the same bits as with `decompress(payload)`.

        Args:
            total: (d,) float32 holding no negative zero, as any sum that began at +0 does not.
            payload: the compressed u.
            weight: a factor for C(u).
        """
        index = None if payload.index is None else payload.index.contiguous()
        entries = kernels.Entries(self.values(payload).contiguous(), index)
        kernels.active(total.device).add_entries(total, entries, weight)

    def remove(self, u: Tensor, payload: Payload) -> None:
        """Takes C(u) away from u in place, which leaves the residual u - C(u).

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
            ConfigError: the two do not chain; it says what would work.
        """
        raise ConfigError(
            f"{self!r} >> {other!r}: a chain is one sparsifier, then one quantizer; "
            "write TopK(density=0.01) >> QSGD(bits=4)"
        )

    @property
    def changes(self) -> tuple[int, ...]:
        """The rounds in which the kept share changes; the first is 0."""
        first = self.sparsifier
        if not self.thins:
            return (0,)
        return stages(first.density or 1.0, first.thinning)

    def _code_bytes(self, at: Layout) -> int:
        if not self.quantizer.scales:
            return 4 * at.n_codes
        form = 1 if self.quantizer.coding == "smallest" else 0
        return form + kernels.packed_bytes(at.n_codes, self.quantizer.width)


@lru_cache(maxsize=1024)
def _thinned(first: Sparsifier, then: Quantizer | None, round: int) -> Compressor:
    kept = share(first.density or 1.0, first.thinning, round)
    plain = replace(first, density=kept, thinning=0.0)  # type: ignore[call-arg]
    return plain if then is None else plain >> then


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
    """Returns how many entries are kept of each group."""
    lengths, k = groups.diff().tolist(), getattr(sparsifier, "k", None)
    if not spans.shares or k is None or scope == "chunk":
        memo = {n: sparsifier.count(n, width) for n in set(lengths)}
        return [memo[n] for n in lengths]
    # k counts entries of the whole tensor, of which each rank of a site has a part. Each part sends
    # at least one entry: if it never sent any, other workers would never learn from it.
    shares = spans.shares
    if scope == "global":
        shares = ((0, spans.d, sum(whole for _, _, whole in shares)),)
    own = (
        max(1, k * high // whole - k * low // whole) if whole else 1 for low, high, whole in shares
    )
    return [
        replace(sparsifier, k=k).count(n, width)  # type: ignore[call-arg]
        for n, k in zip(lengths, own, strict=True)
    ]


class Sparsifier(Compressor):
    """Keeps some entries of each group and sends where they are."""

    sends_index: ClassVar[bool] = True
    drops: ClassVar[bool] = True
    sees_nonfinite: ClassVar[bool] = False
    """Whether a vector that holds a NaN or an infinity has one among its kept entries."""
    by_marks: ClassVar[bool] = False
    """Whether it can select from a `MarkedVector` without reading all of it."""
    by_group: ClassVar[bool] = False
    """Whether it keeps each group's largest entries, whatever groups come before it."""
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
        """Returns how many of a group's `length` entries are kept, at `width` bits a value."""

    @abstractmethod
    def select(self, u: Tensor, at: Layout, key: Key) -> Tensor | None:
        """Returns the kept positions, (n,) int64 ascending, or None for all of them."""

    def take(
        self, u: Tensor | PendingUpdate | MarkedVector, at: Layout, key: Key
    ) -> tuple[Tensor | None, Tensor]:
        """Returns the kept positions and u there, (n,) float32."""
        u = u.x if isinstance(u, MarkedVector) else u
        table = kernels.active(u.anchor.device if isinstance(u, PendingUpdate) else u.device)
        vector = table.materialize(u) if isinstance(u, PendingUpdate) else u
        index = self.select(vector, at, key)
        return index, vector if index is None else vector[index]

    def shrinks_group(self, kept: int, length: int, quantizer: Quantizer) -> float:
        """Returns the contraction of keeping `kept` of `length` entries, then quantizing them.

        ||u - Q(u_S)||^2 = ||u||^2 - ||u_S||^2 + ||u_S - Q(u_S)||^2, and E||u_S||^2 is at least
        kept/length of ||u||^2: the product of both contractions.
        """
        return kept / length * max(0.0, quantizer.shrinks(kept))

    def weigh(self, v: Tensor, at: Layout) -> Tensor:
        """Returns the kept values as they are to be sent, (n,) float32."""
        return v

    def __rshift__(self, other: Compressor) -> Compressor:
        return Chain(self, other)  # type: ignore[arg-type]


class Quantizer(Compressor):
    """Sends each value as one of a few levels, with one or two scales a block."""

    scales: ClassVar[int] = 1
    by_block: ClassVar[bool] = False
    """Whether each value has one code, which its block's scales alone turn back into a value."""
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
        """Bits of a code."""

    @property
    @abstractmethod
    def top(self) -> int:
        """The greatest code."""

    @property
    @abstractmethod
    def rounds_biased(self) -> bool:
        """Whether E[Q(v)] differs from v."""

    @abstractmethod
    def encode(self, v: Tensor, at: Layout, key: Key) -> Tensor | Codes:
        """Returns the codes of v, (n,) float32 cut into `at.blocks`."""

    def steps(self, codes: Codes, at: Layout) -> Steps | None:
        """Returns what each code stands for, or None if `Steps` cannot describe it."""
        return None

    def largest(self, codes: Codes, at: Layout) -> float:
        """Returns an upper bound of the decoded magnitudes; infinity if the scales show none."""
        steps = self.steps(codes, at)
        if steps is None or not len(steps.lows):
            return math.inf
        # Decoded values lie between those of the first and the last code: no need to decode each.
        ends = torch.stack([steps.lows, steps.lows + self.top * steps.steps])
        return float(ends.abs().max().nan_to_num(math.inf))

    def decode(self, values: Tensor | Codes, at: Layout, key: Key) -> Tensor:
        """Returns the values the codes stand for, (n,) float32."""
        assert isinstance(values, Codes)
        steps = self.steps(values, at)
        assert steps is not None
        return decoded(values, steps)

    @abstractmethod
    def shrinks_block(self, n: int) -> float:
        """Returns the contraction on a block of n >= 1 values; 0 or less if there is none."""

    def shrinks(self, n: int) -> float:
        """Returns the contraction on a group of n values, the least over its blocks."""
        return min((self.shrinks_block(m) for m in set(self.cut([n])) if m), default=1.0)

    def cut(self, counts: list[int]) -> list[int]:
        """Returns the lengths of the blocks that groups of these counts are cut into."""
        return counts if self.bucket is None else pieces(counts, self.bucket)

    def padded(self, n: int) -> int:
        """Returns how many codes a block of n values takes."""
        return n

    def check_cut(self) -> None:
        """Raises a ConfigError unless `scope`, `bucket` and `coding` are sound."""
        one_of(self, "scope", self.scope, ("tensor", "global"))
        one_of(self, "coding", self.coding, CODINGS)
        if self.bucket is not None:
            whole(self, "bucket", self.bucket, 1, 1 << 30)

    def scaled(self, scale: str, beta: float) -> float:
        """Returns the contraction of an unbiased operator with second moment 1 + beta.

        Unscaled: 1 - beta. Divided by 1 + beta: 1/(1 + beta), the paper's. Fitted: at least that,
        since E[<v,Q>^2/||Q||^2] >= E[<v,Q>]^2 / E||Q||^2 >= ||v||^2 / (1 + beta).
        """
        one_of(self, "scale", scale, SCALES)
        return 1 - beta if scale == "none" else 1 / (1 + beta)


def decoded(codes: Codes, steps: Steps) -> Tensor:
    """Returns float32(low + code step) for every code, (n,) float32."""
    at = steps.blocks, steps.lows, steps.steps
    return kernels.active(codes.packed.device).decode(codes.packed, codes.width, *at)


@dataclass(frozen=True, repr=False)
class Everything(Sparsifier):
    """Keeps every entry: the sparsifier of a quantizer that is used alone."""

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
    """A sparsifier, then a quantizer on what it keeps; written `sparsifier >> quantizer`.

    The quantizer's scales follow the sparsifier's groups: one a group, or one a bucket of kept
    entries.

    Raises:
        ConfigError: the halves do not fit; it says what would work.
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
    """Sends every entry exactly, in 4 bytes.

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
