"""Finds the parameters that a program has written to since the last step, such as an average.

Many programs write by `p.data.copy_`, which torch does not count in a tensor's version. So a few
entries of each tensor are copied before and after every step, in one operation and without a wait
for the device. They are compared only when somebody asks.

Some writes are part of training, as when a loop clips or decays its weights after each step. They
show in the last steps, too, and a write of about their size does not count.
"""

from __future__ import annotations

from collections import defaultdict, deque

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.replica.site import Named, local

ENTRIES = 16
"""So many entries of each tensor are watched. Other weights differ in nearly all."""
LAST_STEPS, USUAL = 4, 4.0
"""A write is part of training if it is at most `USUAL` times the largest after the last steps."""
FAR = 8.0
"""Other weights are far away if they differ by more than so many times the last step."""
Samples = list[tuple[list[int], Tensor]]
"""For each device and dtype: the identities of the tensors, and `ENTRIES` entries of each."""


class Writes:
    """Compares a model's parameters with what they held when `note` was last called.

    Attributes:
        seen: what they held then; empty before the first call.
    """

    def __init__(self) -> None:
        self.seen: Samples = []
        # For each of the last steps: what the step before had left, and what it began with.
        self._between: deque[tuple[Samples, Samples]] = deque(maxlen=LAST_STEPS)
        self._memory: list[tuple[int, int]] = []
        self._views: list[tuple[list[int], list[Tensor]]] = []

    def note(self, named: Named) -> None:
        """Takes the present values as those that training has left."""
        self.seen = self._samples(named)

    def step_begins(self, named: Named) -> None:
        """Notes what the program has written since the last step, and trains on with."""
        self._between.append((self.seen, self._samples(named)))

    def found(self, named: Named, usual_too: bool = False) -> set[int]:
        """Returns the identities of the tensors that the program has written to.

        If these are more than half, the program has put in a whole model, and all are returned:
        the watched entries of the others may be equal by chance, as in unused rows of a table.

        Args:
            named: the tensors.
            usual_too: also counts writes of the size that comes after every step.
        """
        now = _distances(self.seen, self._samples(named)) if self.seen else {}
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

    def _samples(self, named: Named) -> Samples:
        held = [(id(p), local(p)) for _, p in named]
        held = [(t, own) for t, own in held if type(own) in (Tensor, nn.Parameter) and own.numel()]
        memory = [(t, own.data_ptr()) for t, own in held]
        if memory != self._memory:
            alike: defaultdict[object, tuple[list[int], list[Tensor]]]
            alike = defaultdict(lambda: ([], []))
            for t, own in held:
                tensors, views = alike[own.device, own.dtype]
                tensors.append(t)
                views.append(_spread(own.detach()))
            self._memory, self._views = memory, list(alike.values())
        return [(tensors, torch.cat(views)) for tensors, views in self._views]


def _spread(t: Tensor) -> Tensor:
    """Returns a view of `ENTRIES` entries, evenly spread over a tensor's memory.

    Example:
        >>> _spread(torch.arange(40.0).view(5, 8).T)[:3].tolist(), len(_spread(torch.ones(3)))
        ([0.0, 2.0, 4.0], 16)
    """
    axes = sorted(range(t.dim()), key=t.stride, reverse=True)
    if t.permute(axes).is_contiguous():
        return t.as_strided((ENTRIES,), ((t.numel() - 1) // (ENTRIES - 1),))
    # Memory between its entries belongs to other tensors, so only its longest axis is used.
    n, stride = max(zip(t.shape, t.stride(), strict=True))
    return t.as_strided((ENTRIES,), ((n - 1) // (ENTRIES - 1) * stride,))


def _distances(before: Samples, after: Samples) -> dict[int, float]:
    """Returns by how much the watched entries of each tensor differ at most."""
    found: dict[int, float] = {}
    for (tensors, old), (now, new) in zip(before, after, strict=False):
        # After a cast, or with other tensors in the rounds, nothing can be compared.
        if tensors == now and old.dtype == new.dtype:
            # A value that is not finite is for the round to find.
            apart = (new.to(old.device) - old).abs().nan_to_num(0.0, 0.0)
            found |= zip(
                tensors, host.to_cpu(apart.view(-1, ENTRIES).amax(1)).tolist(), strict=True
            )
    return found
