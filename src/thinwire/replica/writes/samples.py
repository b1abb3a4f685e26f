"""Finds the parameters that a program has written to since the last step, such as an average.

Many programs write by `p.data.copy_`, which torch does not count in a tensor's version. So a few
entries of each tensor are copied before and after every step, in one operation and without a wait
for the device. They are compared only when somebody asks. A write to a few other entries shows in
the norm of the tensor, which takes a pass over the model.

Some writes are part of training, as when a loop clips or decays its weights after each step. They
show in the last steps, too, and a write of about their size does not count.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.internals.torch import norm_each
from thinwire.replica.site import Named, local

ENTRIES = 16
"""The number of watched entries in each tensor. Other weights differ in nearly all of them."""
LAST_STEPS, USUAL = 4, 4.0
"""A write is part of training if it is at most `USUAL` times the largest of the recent writes."""
FAR = 8.0
"""Other weights are far away if they differ by more than `FAR` times the last step."""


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
        self._memory: list[tuple[int, int]] = []
        self._views: list[tuple[list[int], list[Tensor], list[Tensor], Tensor]] = []

    def note(self, named: Named) -> None:
        """Records the present values; later calls report writes relative to them."""
        self.seen = self._samples(named)

    def step_begins(self, named: Named) -> tuple[Samples, Samples]:
        """Returns the samples from the end of the last step, and from the start of this one."""
        self._between.append((self.seen, self._samples(named)))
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
        plain = Tensor, nn.Parameter
        # This runs three times in a step, so it asks little of each tensor.
        held = [(id(p), p if type(p) in plain else local(p)) for _, p in named]
        memory = [(t, own.data_ptr()) for t, own in held if type(own) in plain]
        if memory != self._memory:
            alike: defaultdict[object, tuple[list[int], list[Tensor]]]
            alike = defaultdict(lambda: ([], []))
            for t, p in held:
                if type(p) not in plain or not p.numel():
                    continue
                own = local(p)
                tensors, views = alike[own.device, own.dtype]
                tensors.append(t)
                views.append(own.detach())
            self._memory, self._views = (
                memory,
                [
                    (
                        tensors,
                        each,
                        list(map(spread, each)),
                        host.floats([t.numel() for t in each]).sqrt(),
                    )
                    for tensors, each in alike.values()
                ],
            )
        return [
            Sample(
                tensors,
                torch.cat(views).view(-1, ENTRIES),
                norm_each(whole) / host.constant(roots, whole[0].device)
                if norms and self._norms
                else None,
            )
            for tensors, whole, views, roots in self._views
        ]


def spread(t: Tensor, entries: int = ENTRIES) -> Tensor:
    """Returns a view of `entries` entries, evenly spread over a tensor's memory.

    Example:
        >>> spread(torch.arange(40.0).view(5, 8).T)[:3].tolist(), len(spread(torch.ones(3)))
        ([0.0, 2.0, 4.0], 16)
    """
    axes = sorted(range(t.dim()), key=t.stride, reverse=True)
    if t.permute(axes).is_contiguous():
        return t.as_strided((entries,), ((t.numel() - 1) // (entries - 1),))
    # Memory between its entries belongs to other tensors, so only its longest axis is used.
    n, stride = max(zip(t.shape, t.stride(), strict=True))
    return t.as_strided((entries,), ((n - 1) // (entries - 1) * stride,))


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
