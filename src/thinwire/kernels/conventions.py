"""The conventions of all kernels: constants, compound arguments, and checks.

All kernel implementations give the same sums, the same bytes, and the same errors for invalid
bytes. They share the checks, too: Numba checks no bounds, so layouts are checked here. A check
costs at most one loop over the groups or the indices, never one over a gradient. The checks use
NumPy, whose operations on a few hundred numbers start several times faster than torch's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, wraps
from itertools import pairwise
from math import inf
from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import version_of

PARAM_DTYPES = torch.float32, torch.bfloat16, torch.float16
"""Dtypes of parameters that kernels read in place."""
MASK32 = 0xFFFFFFFF
ENTRIES = 1 << 32
"""The maximum length of a vector in one call: random words exist for no more positions."""
MAGNITUDE = 0x7FFFFFFF
"""The bits of a float32 below its sign; as integers they have the order of the magnitudes."""
LANES = 64
"""The number of sums that run side by side, each over every 64th element."""
CHUNK = 1 << 16
"""The number of elements that are summed separately, so that chunks can be summed in parallel."""
BLOCK = 4096
"""The number of codes that are packed together."""
PAIR = 64
"""Of every 128 elements, the first 64 share their random words with the last 64."""

MIX = (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9)
"""Odd multipliers that spread an element's bits and position over 64 bits."""

HELD = (64, 256, 1024, 4096, 8192)
"""The capacities, in elements, with which a GPU program selects from a short group in one step.
Each size is compiled, and tested by the self-check; longer groups use other kernels."""
LLOYD_ROUNDS = 12
"""The maximum number of Lloyd iterations that search for the threshold between two levels."""
LLOYD_STILL = 2.0**-10
"""The iteration ends when the threshold moves by no more than this fraction of itself."""

ALL_OR_NONE, BITMAP, FIXED, RICE, RICE_PIECES = range(5)
"""The encodings of the positions in a domain, which is a run of groups that are coded together."""
PIECE = 1 << 11
"""The number of gaps per piece of a long stream; pieces are coded separately for parallel reads."""
LONG_PIECE = 1 << 16
"""The number of gaps per piece in long `RICE` streams, as senders of frame version 3 wrote them."""

AS_PACKED, AS_ENTROPY = range(2)
"""The forms of a message's codes: bit-packed or entropy-coded."""
STATE = 1 << 24
"""The entropy coder's state before its first code; the state stays below 2**16 times this value."""
STATE_BYTES = 5
SEGMENT = 1 << 20
"""The number of codes that are entropy-coded separately, so that segments can run in parallel."""

# One row for each reason to refuse a stream; all kernels return the reason's index in this list.
PROBLEMS = (
    "",
    "index stream ends early",
    "unknown index code {0}",
    "index tag {0} has unused bits set",
    "all-or-none code for {0} positions in a group of {1}",
    "bitmap holds {0} ones, expected {1}",
    "position {0} outside a group of {1}",
    "a gap runs past a group of {0}",
    "positions do not ascend",
    "padding bits are not zero",
    "position {0} lies in another chunk than the counts say",
    "unknown form {0} of the codes",
    "code {0} is above {1}",
    "padding bits after the codes are not zero",
    "code stream ends early",
    "a table of {0} codes, at most {1} can be distinguished",
    "a table holds a code above {0}",
    "shares add up to more than {0}",
    "a state lies outside its range",
    "the code stream does not end as it began",
    "segment {0} of the codes ends before its words",
    "piece {0} of the gaps ends before its bytes",
)
(
    FINE,
    ENDS_EARLY,
    UNKNOWN_CODE,
    UNUSED_BITS,
    NOT_ALL_OR_NONE,
    WRONG_ONES,
    OUTSIDE,
    GAP_OUTSIDE,
    NOT_ASCENDING,
    PADDING,
    WRONG_CHUNK,
    UNKNOWN_FORM,
    CODE_ABOVE,
    CODE_PADDING,
    CODES_END_EARLY,
    TOO_MANY_CODES,
    TABLE_ABOVE,
    SHARES_ABOVE,
    STATE_OUTSIDE,
    UNFINISHED,
    WORDS_LEFT,
    PIECE_LEFT,
) = range(len(PROBLEMS))


def explain(status: int, first: int, second: int) -> str:
    """Returns a message that says why a stream was refused, or "" if it was not.

    Args:
        status: an index into `PROBLEMS`.
        first: the first number to put into the message.
        second: the second number to put into the message.

    Examples:
        >>> explain(OUTSIDE, 900, 784)
        'position 900 outside a group of 784'
    """
    return PROBLEMS[status].format(first, second)


@dataclass(frozen=True, eq=False)
class PendingUpdate:
    """The pending update u = (anchor - params) + decay residual, never stored as a vector.

    Args:
        anchor: (d,) float32.
        params: d elements in all, concatenated: float32, bfloat16 or float16. In the last two,
            params began as the anchor rounded to their dtype, and that rounding is no part of u.
        residual: (d,) float32, or None if there is none.
        decay: the factor of the residual.
    """

    anchor: Tensor
    params: tuple[Tensor, ...]
    residual: Tensor | None = None
    decay: float = 1.0

    def __len__(self) -> int:
        return len(self.anchor)


@dataclass(frozen=True, eq=False)
class Entries:
    """The values of an update within a range of n elements of a vector, and their positions.

    Args:
        values: (k,) float32, contiguous. Without index and mask there is one for every element.
        index: (k,) int64, contiguous, ascending from `first` to less than first + n.
        mask: (mask_bytes(first + n) or more,) uint8, a bit for each position, lowest first; k of
            the n bits from `first` on are set.
        first: the position of the first of the n elements, as index and mask count it.
    """

    values: Tensor
    index: Tensor | None = None
    mask: Tensor | None = None
    first: int = 0


def mask_bytes(n: int) -> int:
    """Returns the bytes of a mask for n elements: whole words, and one more that kernels may read.

    Example:
        >>> mask_bytes(64), mask_bytes(65)
        (16, 24)
    """
    return 8 * ((n + 63) // 64 + 1)


@dataclass(frozen=True, eq=False)
class MarkedVector:
    """A vector x with a limit for each group, and a mark on every element that may reach it.

    Every element whose magnitude reaches the limit is marked; a marked element need not reach it.
    So the largest elements of a group are among the marked ones, as long as enough of these reach
    the limit. Code that changes x must mark the changed elements, or call `forget`.

    Args:
        x: (d,) float32.
        starts: (G + 1,) int64, the group boundaries.
        limits: (G,) float32; infinite if unknown.
        marks: uint8, one bit for each element, lowest first, padded to whole words of 64 bits.

    Raises:
        ValueError: the sizes of the arguments do not match.
    """

    x: Tensor
    starts: Tensor
    limits: Tensor
    marks: Tensor

    def __post_init__(self) -> None:
        check_vector(self.x, self.starts)
        words = (len(self.x) + 63) // 64
        if self.limits.numel() != self.starts.numel() - 1 or self.marks.numel() != 8 * words:
            raise ValueError("the marks are those of another vector")

    @staticmethod
    def over(x: Tensor, starts: Tensor) -> MarkedVector:
        """Returns x with unknown limits and without marks."""
        limits = torch.full((len(starts) - 1,), inf, device=host.CPU)
        marks = torch.zeros(8 * ((len(x) + 63) // 64), dtype=torch.uint8, device=host.CPU)
        return MarkedVector(x, starts, limits, marks)

    @cached_property
    def arrays(self) -> tuple[np.ndarray[Any, Any], ...]:
        """The vector, starts, limits, and marks in words of 64 bits, as NumPy arrays."""
        marks = self.marks.numpy().view(np.uint64)
        return self.x.detach().numpy(), self.starts.numpy(), self.limits.numpy(), marks

    def forget(self) -> None:
        """Drops all limits; call it when x may have changed anywhere."""
        self.limits.fill_(inf)

    def __len__(self) -> int:
        return len(self.x)


@dataclass(frozen=True, eq=False)
class BodyShape:
    """The layout of an update's body: an index section, scales, and a packed code for each index.

    Args:
        counts: (G,) int64.
        starts: (G + 1,) int64, at most 2**31.
        domains: (S + 1,) int64, as in `encode_index`.
        index_bytes: the maximum size of an index section, from `index_bytes_bound`.
        units: (c, 2) float64: the c scales of a block, times this, give the value of its code 0 and
            the distance between its codes.
        width: bits per code, 1..16.
        top: the largest valid code.
        blocks: (B + 1,) int64, where blocks of codes start.

    Raises:
        ValueError: the arguments are inconsistent.
    """

    counts: Tensor
    starts: Tensor
    domains: Tensor
    index_bytes: int
    units: Tensor
    width: int
    top: int
    blocks: Tensor

    def __post_init__(self) -> None:
        check_counts(self.counts, self.starts)
        check_domains(self.domains, self.starts)
        check_width(self.width)
        check_starts(self.blocks, self.n)
        c = self.units.shape[0] if self.units.dim() == 2 else 0
        if self.units.dtype != torch.float64 or c < 1 or self.units.shape != (c, 2):
            raise ValueError("units must be float64, a low and a step for each scale of a block")
        if self.d > 2**31:
            raise ValueError(f"indices into {self.d} entries do not fit into int32")

    @cached_property
    def arrays(self) -> tuple[np.ndarray[Any, Any], ...]:
        """Counts, starts, domains, units and blocks, as NumPy arrays."""
        tensors = self.counts, self.starts, self.domains, self.units, self.blocks
        return tuple(t.contiguous().numpy() for t in tensors)

    @cached_property
    def d(self) -> int:
        """The number of elements of the vector."""
        return int(self.starts.numpy()[-1])

    @cached_property
    def n(self) -> int:
        """The number of elements that a body holds."""
        return int(self.counts.sum())

    @cached_property
    def scale_bytes(self) -> int:
        """The size of the scales in bytes."""
        return 4 * len(self.units) * (self.blocks.numel() - 1)

    @cached_property
    def code_bytes(self) -> int:
        """The size of the packed codes in bytes."""
        return packed_bytes(self.n, self.width)


def check_bodies(data: Tensor, ends: Tensor) -> None:
    """Raises ValueError unless the bodies that end at `ends` exactly fill `data`.

    Args:
        data: uint8.
        ends: (F,) int64, where each body ends.
    """
    check_typed(data, torch.uint8)
    check_typed(ends, torch.int64)
    places, last = [0, *ends.tolist()], data.numel()
    if places[-1] != last or any(low > high for low, high in pairwise(places)):
        raise ValueError(f"ends must ascend to {last}")


def check_steps(
    marked: Tensor | MarkedVector,
    shape: BodyShape,
    divisors: Tensor,
    F: int,
    touched: Tensor | None,
) -> None:
    """Raises ValueError unless F bodies of that shape can be subtracted from x."""
    x = marked.x if isinstance(marked, MarkedVector) else marked
    if isinstance(marked, MarkedVector) and touched is not None:
        raise ValueError("give a marked vector or the versions of its entries, not both")
    if x.dtype != torch.float32 or not x.is_contiguous() or x.shape != (shape.d,):
        raise ValueError(f"bodies step through {shape.d} contiguous float32, not through this x")
    if touched is not None and not (
        touched.dtype == torch.int64 and touched.shape == x.shape and touched.is_contiguous()
    ):
        raise ValueError("touched must hold an int64 for each entry of x, contiguous")
    if divisors.dtype != torch.float32 or divisors.shape != (F,):
        raise ValueError(f"divisors must be float32, one for each of {F} bodies")


def check_marked(marked: MarkedVector, starts: Tensor) -> None:
    """Raises ValueError unless a vector's marks are for these groups."""
    if starts is not marked.starts and not np.array_equal(marked.starts.numpy(), starts.numpy()):
        raise ValueError("the marks are of other groups")


KINDS = ("l1", "l2", "max")


def _once[By: (int, torch.Tensor)](
    check: Callable[[torch.Tensor, By], None],
) -> Callable[[torch.Tensor, By], None]:
    """Skips a check for tensors that have passed it and that torch has not changed since.

    A run splits its vectors in the same way in every round, and each round checks the boundaries a
    dozen times. Changes made through NumPy are not noticed.
    """
    name = f"passed_{check.__name__}"

    @wraps(check)
    def asked(cuts: torch.Tensor, by: By) -> None:
        given = [cuts] if isinstance(by, int) else [cuts, by]
        if any(t.is_inference() for t in given):  # torch does not count their changes.
            check(cuts, by)
            return
        now = version_of(cuts), None if isinstance(by, int) else version_of(by)
        before = getattr(cuts, name, None)
        if before is None or before[0] != now or not _same(before[1], by):
            check(cuts, by)
            setattr(cuts, name, (now, by))

    return asked


def _same(one: int | torch.Tensor, other: int | torch.Tensor) -> bool:
    return one is other or (isinstance(one, int) and isinstance(other, int) and one == other)


def check_kind(kind: str) -> None:
    """Raises ValueError unless `kind` names a norm."""
    if kind not in KINDS:
        raise ValueError(f"no norm named {kind!r}: choose from {', '.join(KINDS)}")


@_once
def check_starts(starts: torch.Tensor, n: int) -> None:
    """Raises ValueError unless `starts` splits a vector of n elements into groups.

    Args:
        starts: (G + 1,) int64.
        n: the length of the vector, at most `ENTRIES`.
    """
    if starts.dtype != torch.int64 or starts.dim() != 1 or starts.numel() == 0:
        raise ValueError("starts must be a non-empty int64 vector")
    cuts = starts.numpy()
    if cuts[0] != 0 or cuts[-1] != n or (cuts[1:] < cuts[:-1]).any():
        raise ValueError(f"starts must ascend from 0 to {n}")
    if n > ENTRIES:
        raise ValueError(f"{n} entries in one call: at most {ENTRIES}")


def check_vector(v: torch.Tensor, starts: torch.Tensor) -> None:
    """Raises ValueError unless `v` is a float32 vector that `starts` cuts into groups.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.
    """
    if v.dtype != torch.float32 or v.dim() != 1:
        raise ValueError("expected a float32 vector")
    check_starts(starts, v.numel())


def check_typed(v: torch.Tensor, dtype: torch.dtype) -> None:
    """Raises ValueError unless `v` is a vector of that dtype."""
    if v.dtype != dtype or v.dim() != 1:
        raise ValueError(f"expected a vector of {dtype}")


@_once
def check_counts(counts: torch.Tensor, starts: torch.Tensor) -> None:
    """Raises ValueError unless every count is between 0 and the length of its group.

    Args:
        counts: (G,) int64.
        starts: (G + 1,) int64.
    """
    check_starts(starts, int(starts.numpy()[-1]) if starts.numel() else 0)
    if counts.dtype != torch.int64 or counts.shape != (starts.numel() - 1,):
        raise ValueError("counts must be an int64 vector with one entry per group")
    kept = counts.numpy()
    if (kept < 0).any() or (kept > np.diff(starts.numpy())).any():
        raise ValueError("a count lies outside its group")


def widths_of(cuts: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Returns the bits that a position in each group needs.

    Args:
        cuts: (G + 1,) int64, where the groups start.
    """
    # The exponent of a float64 is the bit length of the integer it holds.
    _, widths = np.frexp(np.maximum(np.diff(cuts) - 1, 0).astype(np.float64))
    return np.asarray(widths)


def check_domains(domains: torch.Tensor | None, starts: torch.Tensor) -> None:
    """Raises ValueError unless every domain is made of whole groups.

    Args:
        domains: (S + 1,) int64, or None if each group is a domain of its own.
        starts: (G + 1,) int64.
    """
    if domains is not None:
        check_starts(domains, int(starts.numpy()[-1]))
        places = np.searchsorted(starts.numpy(), domains.numpy())
        if (starts.numpy()[places] != domains.numpy()).any():
            raise ValueError("every domain must start where a group does")


def check_encoded(
    index: torch.Tensor, counts: torch.Tensor, starts: torch.Tensor, domains: torch.Tensor | None
) -> None:
    """Raises ValueError unless the counts of these groups add up to the number of indices."""
    check_counts(counts, starts)
    check_domains(domains, starts)
    check_typed(index, torch.int64)
    if int(counts.sum()) != index.numel():
        raise ValueError(f"{index.numel()} indices for counts that add up to {int(counts.sum())}")


def check_rotation(starts: torch.Tensor, out_starts: torch.Tensor, n: int, inverse: bool) -> None:
    """Raises ValueError unless `out_starts` pads every group of `starts` to a power of two.

    Args:
        starts: (G + 1,) int64.
        out_starts: (G + 1,) int64.
        n: the input's length, laid out by `out_starts` when `inverse` and else by `starts`.
        inverse: which of the two layouts the input has.
    """
    check_starts(starts, int(starts[-1]) if inverse else n)
    check_starts(out_starts, n if inverse else int(out_starts[-1]))
    lengths, padded = starts.diff(), out_starts.diff()
    if lengths.shape != padded.shape:
        raise ValueError("starts and out_starts must have the same number of groups")
    fits = (lengths <= padded) & ((padded & (padded - 1)) == 0) & ((lengths > 0) == (padded > 0))
    if not bool(fits.all()):
        raise ValueError("every non-empty group must be padded to a power of two")


@lru_cache(1024)
def packed_bytes(n: int, width: int) -> int:
    """Returns the bytes that n packed codes of `width` bits take.

    That is n width / 8; in a last block of less than 4096 codes each plane is rounded up.

    Args:
        n: number of codes.
        width: bits per code, 1..16.

    Examples:
        >>> packed_bytes(8192, 3), packed_bytes(5, 3)
        (3072, 3)
    """
    check_width(width)
    whole, rest = divmod(n, 4096)
    planes = [p for p in (8, 4, 2, 1) if width & p] + [8] * (width // 16 * 2)
    return 512 * width * whole + sum((rest * p + 7) // 8 for p in planes)


def check_packed(data: torch.Tensor, n: int, width: int) -> None:
    """Raises ValueError unless `data` has exactly the bytes of n codes of `width` bits.

    Args:
        data: (packed_bytes(n, width),) uint8.
        n: number of codes.
        width: bits per code, 1..16.
    """
    check_width(width)
    if n < 0 or data.dtype != torch.uint8 or data.numel() != packed_bytes(n, width):
        raise ValueError(f"{n} codes of {width} bits need {packed_bytes(n, width)} uint8 bytes")


def check_coded(
    packed: torch.Tensor,
    width: int,
    starts: torch.Tensor,
    lows: torch.Tensor,
    steps: torch.Tensor,
) -> None:
    """Raises ValueError unless these are packed codes with a low and a step for each group."""
    n = int(starts.numpy()[-1]) if starts.numel() else 0
    check_starts(starts, n)
    check_packed(packed, n, width)
    check_per_group(starts, lows, steps)
    if lows.dtype != torch.float64 or steps.dtype != torch.float64:
        raise ValueError("lows and steps must be float64")


def check_books(
    packed: torch.Tensor, width: int, starts: torch.Tensor, books: torch.Tensor
) -> None:
    """Raises ValueError unless these are packed codes with a float32 codebook for each group."""
    n = int(starts.numpy()[-1]) if starts.numel() else 0
    check_starts(starts, n)
    check_packed(packed, n, width)
    if books.dtype != torch.float32 or books.shape != (starts.numel() - 1, 1 << width):
        raise ValueError(f"expected {1 << width} float32 values for each group")


def check_width(width: int) -> None:
    """Raises ValueError unless `width` is between 1 and 16 bits."""
    if not 1 <= width <= 16:
        raise ValueError(f"width {width} outside 1..16")


def check_levels(levels: int) -> None:
    """Raises ValueError unless `levels` can be stored in a signed 16-bit code."""
    if not 1 <= levels <= 32767:
        raise ValueError(f"levels {levels} outside 1..32767")


def check_unsigned_levels(levels: int) -> None:
    """Raises ValueError unless `levels` can be stored in an unsigned 16-bit code."""
    if not 1 <= levels <= 65535:
        raise ValueError(f"levels {levels} outside 1..65535")


def check_per_group(starts: torch.Tensor, *values: torch.Tensor) -> None:
    """Raises ValueError unless each vector has one element per group.

    Args:
        starts: (G + 1,) int64.
        *values: (G,) each.
    """
    if any(value.numel() != starts.numel() - 1 for value in values):
        raise ValueError(f"expected one value for each of {starts.numel() - 1} groups")


def check_pending(pending: PendingUpdate) -> None:
    """Raises ValueError unless anchor, params and residual are of one length and known dtypes."""
    d = pending.anchor.numel()
    vectors = [pending.anchor] if pending.residual is None else [pending.anchor, pending.residual]
    if any(v.shape != (d,) or not v.is_contiguous() for v in vectors):
        raise ValueError("anchor and residual must be contiguous vectors of one length")
    if any(v.dtype != torch.float32 for v in vectors):
        raise ValueError("anchor and residual must be float32")
    if sum(p.numel() for p in pending.params) != d:
        raise ValueError(f"params have {sum(p.numel() for p in pending.params)} entries, not {d}")
    if any(
        p.dtype not in PARAM_DTYPES or p.device != pending.anchor.device for p in pending.params
    ):
        raise ValueError("params must be float32, bfloat16 or float16 where the anchor is")


def check_entries(update: Entries, n: int) -> None:
    """Raises an error unless `update` is a valid update of a range of n elements.

    Raises:
        ValueError: dtypes or lengths do not fit.
        IndexError: the first or last index on the host lies outside the n elements.
    """
    values, index, mask = update.values, update.index, update.mask
    check_plain((values,))
    if mask is not None:
        check_typed(mask, torch.uint8)
        if update.first < 0 or not mask.is_contiguous() or len(mask) < mask_bytes(update.first + n):
            raise ValueError(f"a mask of {len(mask)} bytes for {n} entries from {update.first} on")
        return
    if values.numel() != (n if index is None else index.numel()):
        raise ValueError(f"{values.numel()} values for {n if index is None else len(index)} places")
    if index is not None:
        check_typed(index, torch.int64)
        if not index.is_contiguous():
            raise ValueError("the index must be contiguous")
        # Reading a device's index would wait for the device.
        if index.device.type != "cpu" or not len(places := index.numpy()):
            return
        if not update.first <= places[0] <= places[-1] < update.first + n:
            raise IndexError(f"index outside {n} entries from {update.first} on")


def check_applied(pending: PendingUpdate, updates: Sequence[Entries]) -> None:
    """Raises unless these updates can be applied to the anchor and to float32 params in place."""
    check_pending(pending)
    check_plain(pending.params)
    for update in updates:
        check_entries(update, len(pending))


def check_plain(tensors: tuple[torch.Tensor, ...]) -> None:
    """Raises ValueError unless every tensor is contiguous float32, on one device."""
    for t in tensors:
        if t.dtype != torch.float32 or t.device != tensors[0].device or not t.is_contiguous():
            raise ValueError("expected contiguous float32 tensors on one device")
