"""Parameters <-> one flat float32 vector with named spans, one per tensor."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import WRAPPERS, copy_each, subtract_each

PIECE = 1 << 22
"""Entries that are computed at a time where a whole vector would take too much memory."""


@dataclass(frozen=True)
class Spans:
    """The named pieces of a flat vector, one per tensor, in order.

    Args:
        names: one name per tensor.
        shapes: one shape per tensor.
        shares: if this is one rank's part of a site's replica: for each tensor its first entry,
            its end, and the entries of the whole tensor; empty if each tensor is whole.

    Example:
        >>> spans = Spans(("weight", "bias"), ((10, 784), (10,)))
        >>> spans.d, spans.starts.tolist()
        (7850, [0, 7840, 7850])
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    shares: tuple[tuple[int, int, int], ...] = field(default=(), repr=False)

    @staticmethod
    def of(d: int) -> Spans:
        """Returns the spans of one plain vector of d entries."""
        return Spans(("vector",), ((d,),))

    @staticmethod
    def of_tensors(named: Sequence[tuple[str, Tensor]]) -> Spans:
        """Returns the spans of these named tensors, one after another."""
        return Spans(tuple(n for n, _ in named), tuple(tuple(t.shape) for _, t in named))

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The number of entries of each tensor."""
        return tuple(math.prod(shape) for shape in self.shapes)

    @cached_property
    def starts(self) -> Tensor:
        """(T + 1,) int64: tensor t is the slice starts[t]:starts[t + 1]."""
        return starts_of(host.ints(self.sizes))

    @cached_property
    def offsets(self) -> tuple[int, ...]:
        """The same as `starts`, as plain numbers."""
        return (0, *accumulate(self.sizes))

    @cached_property
    def d(self) -> int:
        """The number of entries in all."""
        return sum(self.sizes)

    def piece(self, low: int, high: int) -> Spans:
        """Returns the spans of the slice low:high; tensors it cuts keep their names.

        Whole tensors and whole rows keep their shapes.

        Example:
            >>> Spans(("a", "b"), ((4, 2), (3, 2))).piece(4, 11)
            Spans(names=('a', 'b'), shapes=((2, 2), (3,)))
        """
        return _piece(self, low, high)

    @cached_property
    def _hash(self) -> int:
        return hash((self.names, self.shapes, self.shares))

    def __hash__(self) -> int:
        return self._hash


@lru_cache(maxsize=4096)
def _piece(spans: Spans, low: int, high: int) -> Spans:
    starts = spans.offsets
    first = max(0, bisect_right(starts, low) - 1)
    names: list[str] = []
    shapes: list[tuple[int, ...]] = []
    shares: list[tuple[int, int, int]] = []
    for t in range(first, len(spans.names)):
        a, b = max(low, starts[t]), min(high, starts[t + 1])
        if b > a:
            names.append(spans.names[t])
            shape, row = spans.shapes[t], math.prod(spans.shapes[t][1:])
            in_rows = (a - starts[t]) % row == (b - starts[t]) % row == 0
            shapes.append(((b - a) // row, *shape[1:])[: len(shape)] if in_rows else (b - a,))
            shares += spans.shares[t : t + 1]
        if starts[t + 1] >= high:
            break
    return Spans(tuple(names), tuple(shapes), tuple(shares))


def starts_of(lengths: Tensor) -> Tensor:
    """Returns where each of several consecutive pieces starts, and where the last one ends.

    Args:
        lengths: (G,) int64.

    Returns:
        (G + 1,) int64, the first 0.

    Example:
        >>> starts_of(torch.tensor([3, 0, 2])).tolist()
        [0, 3, 3, 5]
    """
    starts = torch.zeros(len(lengths) + 1, dtype=torch.int64, device=host.CPU)
    torch.cumsum(lengths, 0, out=starts[1:])
    return starts


def row_axis(shape: Sequence[int]) -> int:
    """Returns the axis along which a tensor's rows are counted: the first longer than one."""
    return next((number for number, n in enumerate(shape) if n > 1), 0)


def common_device(tensors: Sequence[Tensor]) -> torch.device:
    """Returns the device on which a round computes: the CUDA device all tensors share, or the CPU.

    Args:
        tensors: on any devices.
    """
    first, *more = {tensor.device for tensor in tensors} or {host.CPU}
    return first if first.type == "cuda" and not more else host.CPU


def read(
    tensors: Sequence[Tensor], out: Tensor | None = None, device: torch.device = host.CPU
) -> Tensor:
    """Returns the tensors, one after another, as one float32 vector on one device.

    Args:
        tensors: any shapes, floating dtypes, devices and strides.
        out: (d,) float32 to write into, or None for a new one on `device`.
        device: where the vector is made.

    Returns:
        (d,) float32.
    """
    d = sum(t.numel() for t in tensors)
    vector = host.empty(d, device=device) if out is None else out
    copy_all(_parts(vector, tensors), tensors)
    return vector


def pieces(vector: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Returns views of a flat vector as tensors of these shapes, one after another."""
    parts = vector.split_with_sizes([t.numel() for t in like])
    # Torch parses plain numbers twice as fast as a `Size`.
    return [
        part.view(*t.shape) if t.shape else part[0] for part, t in zip(parts, like, strict=True)
    ]


def as_dtype(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Returns entries of a flat vector in a tensor's dtype; two make one complex entry.

    Example:
        >>> as_dtype(torch.tensor([1.0, 2.0]), torch.complex64)
        tensor([1.+2.j])
    """
    if dtype.is_complex and not values.is_complex():
        values = torch.complex(*values.reshape(-1, 2).unbind(1))
    return values.to(dtype)


def write(vector: Tensor, tensors: Sequence[Tensor]) -> None:
    """Copies a flat vector into the tensors, each in its own dtype, on its own device.

    Args:
        vector: (d,) float32.
        tensors: d entries in all.
    """
    parts = _parts(vector, tensors)
    values = [once_each(part, like=t) for part, t in zip(parts, tensors, strict=True)]
    copy_all([once_each(tensor) for tensor in tensors], values)


def _parts(vector: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns the part of a flat vector that belongs to each tensor, in its shape."""
    ends = [0, *accumulate(tensor.numel() for tensor in tensors)]
    return [vector[a:b].view(t.shape) for (a, b), t in zip(pairwise(ends), tensors, strict=True)]


def copy_all(to: Sequence[Tensor], given: Sequence[Tensor]) -> None:
    """Copies each tensor to its place; on a CUDA device in one launch where that is possible."""
    with torch.no_grad():
        if to and all(t.device.type == "cuda" for t in (*to, *given)):
            copy_each(to, given)
            return
        for place, tensor in zip(to, given, strict=True):
            place.copy_(tensor)


def carry(tensor: Tensor, came: Tensor, begun: Tensor, mend: bool = False) -> None:
    """Sets a tensor to a round's result plus the local steps taken since the round began.

    Args:
        tensor: a parameter, as the local steps have left it.
        came: float32 of its shape, the round's result.
        begun: the tensor's values when the round began.
        mend: leaves out changes that are not finite.

    Example:
        >>> tensor = torch.tensor([2.5, 1.0])
        >>> carry(tensor, came=torch.tensor([1.0, 1.0]), begun=torch.tensor([2.0, 1.0]))
        >>> tensor
        tensor([1.5000, 1.0000])
    """
    with torch.no_grad():
        if _is_like(tensor, came) and _is_like(begun, came):
            # In the tensor itself: two temporaries of an embedding can exceed all else in a round.
            since = tensor.sub_(begun)
            (since.nan_to_num_(0.0, 0.0, 0.0) if mend else since).add_(came)
            return
        tensor, came, begun = (once_each(t, like=tensor) for t in (tensor, came, begun))
        rows = max(1, PIECE * len(tensor) // max(1, tensor.numel())) if tensor.dim() else 1
        split = (torch.split(t if t.dim() else t[None], rows) for t in (tensor, came, begun))
        for own, result, before in zip(*split, strict=True):
            since = own.float() - before.to(own.device).float()
            if mend:
                since.nan_to_num_(0.0, 0.0, 0.0)
            own.copy_(since.add_(result.to(own.device)))


def _is_like(tensor: Tensor, other: Tensor) -> bool:
    return (tensor.dtype, tensor.device) == (other.dtype, other.device) and tensor.is_contiguous()


def cuts(d: int) -> Iterator[slice]:
    """Yields the pieces in which d entries are computed or copied, to keep temporaries small."""
    return (slice(low, min(d, low + PIECE)) for low in range(0, d, PIECE))


def once_each(tensor: Tensor, like: Tensor | None = None) -> Tensor:
    """Returns a view in which a tensor made by `expand()` has each entry in memory once.

    Torch refuses to write to several entries that share one place in memory.

    Args:
        tensor: the tensor to view.
        like: the tensor whose strides show which axes repeat; None for `tensor` itself.

    Example:
        >>> once_each(torch.zeros(1, 4).expand(3, 4)).shape
        torch.Size([1, 4])
    """
    strides = (tensor if like is None else like).stride()
    if 0 in strides:
        for axis, stride in enumerate(strides):
            if stride == 0 and tensor.shape[axis] > 1:
                tensor = tensor.narrow(axis, 0, 1)
    return tensor


@dataclass(frozen=True, eq=False)
class Difference:
    """anchor - tensors, as `difference` computes it, but computed only for the slice that is read.

    Args:
        anchor: (d,) float32.
        tensors: d entries in all, one after another.
        weight: a factor on the difference; see `Timed`.
        evened: (d,) bfloat16, what the worker sends in place of the difference; see `Evened`.

    Example:
        >>> Difference(torch.tensor([3.0, 1.0]), [torch.tensor([2.5]), torch.tensor([1.0])])[:1]
        tensor([0.5000])
    """

    anchor: Tensor
    tensors: Sequence[Tensor]
    weight: float = 1.0
    evened: Tensor | None = None

    def __len__(self) -> int:
        return len(self.anchor)

    @property
    def is_plain(self) -> bool:
        """Whether it is anchor - tensors and nothing else."""
        return self.weight == 1 and self.evened is None

    def __getitem__(self, at: slice) -> Tensor:
        own = self.piece(*at.indices(len(self))[:2])
        if own.evened is None:
            vector = difference(own.anchor, own.tensors)
        else:
            vector = host.like(own.anchor).copy_(own.evened)
        return vector if self.weight == 1 else vector.mul_(host.float_(self.weight))

    @cached_property
    def detached(self) -> tuple[Tensor, ...]:
        """The tensors, without their gradients."""
        return tuple(t.detach() if t.requires_grad else t for t in self.tensors)

    def piece(self, low: int, high: int) -> Difference:
        """Returns the entries low:high, without computing them."""
        if high - low == len(self):
            return self
        parts = [_entries(tensor, a, b) for tensor, _, a, b in self._within(low, high)]
        evened = None if self.evened is None else self.evened[low:high]
        return Difference(self.anchor[low:high], parts, self.weight, evened)

    def write_anchor(self, low: int, high: int) -> None:
        """Copies the anchor's entries low:high into the tensors; call it for all pieces in order.

        A tensor that is not contiguous is written whole, together with its last entry.
        """
        to: list[Tensor] = []
        given: list[Tensor] = []
        for tensor, start, a, b in self._within(low, high):
            if tensor.is_contiguous():
                to.append(tensor.view(-1)[a:b])
                given.append(self.anchor[start + a : start + b])
            elif b == tensor.numel():
                write(self.anchor[start : start + b], [tensor])
        copy_all(to, given)

    @cached_property
    def _starts(self) -> tuple[int, ...]:
        return (0, *accumulate(tensor.numel() for tensor in self.tensors))

    def _within(self, low: int, high: int) -> Iterator[tuple[Tensor, int, int, int]]:
        """Yields each tensor with entries in low:high, where it starts, and which entries."""
        starts = self._starts
        for t in range(max(0, bisect_right(starts, low) - 1), len(self.tensors)):
            if starts[t] >= high:
                return
            a, b = max(low, starts[t]) - starts[t], min(high, starts[t + 1]) - starts[t]
            if a < b:
                yield self.detached[t], starts[t], a, b


Vector = Tensor | Difference
"""(d,) float32 that can be sliced; a slice is a new vector or a view."""
ALL = slice(None)


def _entries(tensor: Tensor, low: int, high: int) -> Tensor:
    """Returns a tensor's entries low:high; if it is not contiguous, their rows are copied."""
    if high - low == tensor.numel():
        return tensor
    if tensor.is_contiguous():
        return tensor.view(-1)[low:high]
    row = tensor.numel() // len(tensor)
    return tensor[low // row : -(-high // row)].reshape(-1)[low % row :][: high - low]


def difference(anchor: Tensor, tensors: Sequence[Tensor]) -> Tensor:
    """Returns anchor - tensors: how far local steps have moved them, without a copy of them.

    Tensors of another dtype than float32 started as the anchor rounded to it. That rounding is no
    progress: with h the rounded anchor, their difference is anchor - (anchor - (h - tensor)).

    Args:
        anchor: (d,) float32, on the device on which a round computes.
        tensors: d entries in all, one after another; any floating dtypes, devices and strides.

    Returns:
        (d,) float32, a new vector.

    Example:
        >>> difference(torch.tensor([3.0, 1.0]), [torch.tensor([2.5]), torch.tensor([1.0])])
        tensor([0.5000, 0.0000])
    """
    vector = host.like(anchor)
    each = list(zip(_parts(anchor, tensors), tensors, _parts(vector, tensors), strict=True))
    with torch.no_grad():
        if anchor.device.type == "cuda" and all(t.device == anchor.device for t in tensors):
            _subtract_there(anchor, vector, each)
            return vector
        for a, tensor, out in each:
            values = tensor.to(anchor.device)
            if tensor.dtype != torch.float32:
                values = a - (a.to(tensor.dtype).float() - values.float())
            torch.sub(a, values, out=out)
    return vector


TOGETHER = 1 << 24
"""Entries of half-precision tensors that are converted to float32 at a time."""
Triple = tuple[Tensor, Tensor, Tensor]


def _subtract_there(anchor: Tensor, vector: Tensor, each: Sequence[Triple]) -> None:
    """Does the same as `difference`, with a few launches for many tensors.

    Args:
        anchor: the whole anchor.
        vector: the whole result, written here.
        each: for each tensor: its part of the anchor, the tensor, and its part of the result.
    """
    vector.copy_(anchor)
    if same := [(t, out) for _, t, out in each if t.dtype == torch.float32]:
        subtract_each([out for _, out in same], [t for t, _ in same])
    block: list[Triple] = []
    for triple in (*(triple for triple in each if triple[1].dtype != torch.float32), None):
        if block and (triple is None or sum(len(a.view(-1)) for a, _, _ in block) >= TOGETHER):
            a, t, out = (list(column) for column in zip(*block, strict=True))
            rounded, wide = ([torch.empty_like(x) for x in like] for like in (t, a))
            copy_each(rounded, a)
            copy_each(out, rounded)
            copy_each(wide, t)
            subtract_each(out, wide)
            copy_each(wide, a)
            subtract_each(wide, out)
            copy_each(out, a)
            subtract_each(out, wide)
            block = []
        if triple is not None:
            block.append(triple)


def sparse_bytes(tensor: Tensor) -> int:
    """Returns the bytes of a sparse tensor's indices and values.

    Example:
        >>> sparse_bytes(torch.eye(3).to_sparse())
        60
    """
    merged = tensor.coalesce()
    return merged.indices().nbytes + merged.values().nbytes


def unwrapped_name(name: str) -> str:
    """Returns a tensor's name without the prefixes of wrappers."""
    for wrapper in WRAPPERS:
        name = name.replace(wrapper, "")
    while name.startswith("module."):
        name = name.removeprefix("module.")
    return name
