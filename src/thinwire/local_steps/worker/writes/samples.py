"""Finds the parameters that a program has written to since the last step, such as an average.

Many programs write by `p.data.copy_`, which torch does not count in a tensor's version. So a few
entries of each tensor are copied after every step, in one operation and without a wait for the
device, and again before the next if the program may have written. They are compared only when
somebody asks. A write to a few other entries shows in the norm of the tensor, which takes a loop
over the model.

Some writes are part of training, as when a loop clips or decays its weights after each step. They
show in the last steps, too, and a write of about their size does not count.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.private_apis.data_access import uses_of_data
from thinwire.base.private_apis.torch import norm_each, versions_of
from thinwire.local_steps.worker.site import Named, local

ENTRIES = 16
"""The number of watched entries in each tensor. Other weights differ in nearly all of them."""
LAST_STEPS, USUAL = 4, 4.0
"""A write is part of training if it is at most `USUAL` times the largest of the recent writes."""
FAR = 8.0
"""Other weights are far away if they differ by more than `FAR` times the last step."""
SMALL, BATCH = 1 << 14, 1 << 18
"""On a CPU, tensors of up to `SMALL` entries are copied into batches of up to `BATCH` entries,
since an operation on each would cost more than the copy."""
_PLAIN = {Tensor, nn.Parameter}


class Sample(NamedTuple):
    """A few entries of each tensor that has one device and dtype.

    Args:
        tensors: their identities.
        entries: (T, `ENTRIES`).
        rms: (T,) float32, the root mean square of all their entries, if it was taken.
    """

    tensors: list[int]
    entries: Tensor
    rms: Tensor | None


Samples = list[Sample]


class _Sampler:
    """Takes the `Sample` of tensors that have one device and dtype, given by their identities."""

    def __init__(self, tensors: dict[int, Tensor]) -> None:
        def batch_key(t: Tensor) -> int:
            return t.numel() if t.is_contiguous() and t.numel() <= SMALL else SMALL + 1

        # The order is the same on every device, since a script may move its model.
        self._ids = sorted(tensors, key=lambda t: batch_key(tensors[t]))
        ordered = [tensors[t] for t in self._ids]
        self._device = ordered[0].device
        self._roots = host.floats([t.numel() for t in ordered]).sqrt()
        self._batches: list[list[Tensor]] = []
        self._single: list[Tensor] = []
        for size, alike in groupby(ordered, batch_key):
            if size > SMALL or self._device != host.CPU:
                self._single += alike
                continue
            rows = [t.view(1, -1) for t in alike]
            self._batches += [
                rows[at : at + BATCH // size] for at in range(0, len(rows), BATCH // size)
            ]
        self._views = list(map(spread, self._single))

    def take(self, with_norms: bool) -> Sample:
        entries = []
        norms = []
        for rows in self._batches:
            batch = torch.cat(rows)
            size = batch.shape[1]
            strides = (size, (size - 1) // (ENTRIES - 1))
            entries.append(batch.as_strided((len(rows), ENTRIES), strides).clone())
            if with_norms:
                norms.append(torch.linalg.vector_norm(batch.float(), dim=1))
        if self._single:
            entries.append(torch.cat(self._views).view(-1, ENTRIES))
            if with_norms:
                norms.append(norm_each(self._single))
        rms = _joined(norms) / host.constant(self._roots, self._device) if norms else None
        return Sample(self._ids, _joined(entries), rms)


def _joined(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)


class Writes:
    """Compares a model's parameters with what they held when `note` was last called.

    Args:
        norms: whether to compare their norms, too.

    Attributes:
        seen: what they held then; empty before the first call.
    """

    def __init__(self, norms: bool = False) -> None:
        self._norms = norms
        self.seen: Samples = []
        # For each of the last steps: what the step before had left, and what it began with.
        self._between: deque[tuple[Samples, Samples]] = deque(maxlen=LAST_STEPS)
        self._noted: tuple[Samples, tuple[int, int] | None] = ([], None)
        self._memory: tuple[list[int], list[int]] = ([], [])
        self._samplers: list[_Sampler] = []

    def note(self, named: Named) -> None:
        """Records the present values; later calls report writes relative to them."""
        self.seen = self._samples(named)
        self._noted = self.seen, _counts_of_writes(named)

    def are_untouched(self, named: Named) -> bool:
        """Returns whether torch has shown no way to a write since `note`; it reads no weight."""
        seen, counts = self._noted
        return seen is self.seen and counts is not None and counts == _counts_of_writes(named)

    def step_begins(self, named: Named, is_untouched: bool = False) -> tuple[Samples, Samples]:
        """Returns the samples from the end of the last step, and from the start of this one."""
        self._between.append((self.seen, self.seen if is_untouched else self._samples(named)))
        return self._between[-1]

    def found(self, named: Named, usual_too: bool = False, sparse_too: bool = True) -> set[int]:
        """Returns the identities of the tensors that the program has written to.

        If these are more than half, the program has put in a whole model, and all are returned:
        the watched entries of the others may be equal by chance, as in unused rows of a table.

        Args:
            named: the tensors.
            usual_too: also counts writes of the size that comes after every step.
            sparse_too: False looks only at the watched entries, which is quicker.
        """
        now = _distances(self.seen, self._samples(named, sparse_too)) if self.seen else {}
        usual = 0.0
        if any(now.values()) and not usual_too:
            # Of all tensors together: in a single one, clipping may miss the watched entries.
            earlier = (size for pair in self._between for size in _distances(*pair).values())
            usual = USUAL * max(earlier, default=0.0)
        written = {t for t, distance in now.items() if distance > usual}
        return {id(p) for _, p in named} if 2 * len(written) > len(now) else written

    def are_far(self, named: Named) -> bool:
        """Returns whether the program's writes have moved the model much further than a step."""
        step = _distances(self._between[-1][1], self.seen) if self._between else {}
        return sum(_distances(self.seen, self._samples(named)).values()) > FAR * sum(step.values())

    def forget_usual(self) -> None:
        """Keeps a write that happened once from counting as a part of training."""
        self.seen = []
        self._between.clear()

    def _samples(self, named: Named, norms: bool = True) -> Samples:
        # This runs in every step, so it asks little of each tensor.
        held = [p for _, p in named]
        ids = list(map(id, held))
        if not _PLAIN.issuperset(map(type, held)):
            shards = {id(p): own for p in held if type(own := local(p)) in _PLAIN}
            ids = list(shards)
            held = list(shards.values())
        memory = (ids, list(map(Tensor.data_ptr, held)))
        if memory != self._memory:
            alike: defaultdict[object, dict[int, Tensor]] = defaultdict(dict)
            for t, own in zip(ids, map(local, held), strict=True):
                if own.numel():
                    alike[own.device, own.dtype][t] = own.detach()
            self._memory = memory
            self._samplers = list(map(_Sampler, alike.values()))
        return [sampler.take(norms and self._norms) for sampler in self._samplers]


def _counts_of_writes(named: Named) -> tuple[int, int] | None:
    """Returns the uses of `.data`, and the sum of the versions; None if they may miss a write."""
    uses = uses_of_data()
    held = [p for _, p in named]
    if uses is None or set(map(type, held)) != {nn.Parameter}:
        return None
    return uses, sum(versions_of(held))


def spread(t: Tensor, entries: int = ENTRIES) -> Tensor:
    """Returns a view of `entries` entries, evenly spread over a tensor's memory.

    Example:
        >>> spread(torch.arange(40.0).view(5, 8).T)[:3].tolist(), len(spread(torch.ones(3)))
        ([0.0, 2.0, 4.0], 16)
    """
    axes = sorted(range(t.dim()), key=t.stride, reverse=True)
    if t.permute(axes).is_contiguous():
        return _strided(t, entries, (t.numel() - 1) // (entries - 1))
    # Memory between its entries belongs to other tensors, so only its longest axis is used.
    n, stride = max(zip(t.shape, t.stride(), strict=True))
    return _strided(t, entries, (n - 1) // (entries - 1) * stride)


def _strided(t: Tensor, entries: int, stride: int) -> Tensor:
    # MPS may lack `as_strided` with a stride of 0.
    return (
        t.as_strided((entries,), (stride,)) if stride else t.as_strided((1,), (1,)).expand(entries)
    )


def comparable(before: Samples, after: Samples) -> Iterator[tuple[Sample, Sample]]:
    """Yields pairs of an old and a new sample, unless their tensors or dtypes differ."""
    for old, new in zip(before, after, strict=False):
        if old.tensors == new.tensors and old.entries.dtype == new.entries.dtype:
            # Another device rounds the norms in another way.
            moved = Sample(new.tensors, new.entries.to(old.entries.device), None)
            yield old, new if new.entries.device == old.entries.device else moved


def _distances(before: Samples, after: Samples) -> dict[int, float]:
    """Returns for each tensor the largest difference in a watched entry or in its norm."""
    found: dict[int, float] = {}
    for old, new in comparable(before, after):
        if (
            old.entries.device == host.CPU
            and new.rms is None
            and torch.equal(old.entries, new.entries)
        ):
            found |= dict.fromkeys(old.tensors, 0.0)  # As in nearly every step.
            continue
        # A value that is not finite is for the round to find.
        apart = (new.entries - old.entries).abs().nan_to_num(0.0, 0.0).amax(1)
        if old.rms is not None and new.rms is not None:
            apart = torch.maximum(apart, (new.rms - old.rms).abs().nan_to_num(0.0, 0.0))
        found |= zip(old.tensors, host.to_cpu(apart).tolist(), strict=True)
    return found
