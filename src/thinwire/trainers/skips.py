"""Finds the steps that a script has skipped, as for a gradient that is not finite.

Under DDP all ranks skip such a step. Here only one rank does, and it must still count the step, or
its rounds would come later than the other ranks', and it would evaluate and save another model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar
from weakref import ref

from torch import Tensor

from thinwire.base.private_apis.torch import is_sharded, never_compiled


class SkippedSteps:
    """Counts gradients of the wrapped model that were cleared although no optimizer has stepped.

    Some scripts clear gradients in every step, as SAM does. Only clears beyond that number count.

    It counts nothing until `watch` is called.

    Attributes:
        passes: counts the backward passes outside `no_sync()`, which all ranks of a site run.
        samples: the samples in the forward passes since the last round, if a caller counts them.
    """

    _steps: ClassVar[int] = 0
    """The steps of all optimizers with rounds: a critic's gradient may serve a generator's step."""

    def __init__(self) -> None:
        self._watched: Callable[[], Tensor | None] = lambda: None
        self.passes, self.samples, self._syncs, self._wrapped = 0, 0, True, False
        self._last: int | None = None
        self._cleared: int | None = None
        self._usual: deque[int] = deque(maxlen=4)
        self._gradient: Callable[[], Tensor | None] = lambda: None

    def watch(self, watched: Tensor) -> Any:
        """Begins to count, by the gradient of a parameter that trains; returns the hook."""
        self._watched = ref(watched)
        # FSDP2 sets the gradient of a shard itself, and then calls only the hooks that come after.
        hook: Any = watched.register_hook
        if sharded := is_sharded(watched):
            hook = watched.register_post_accumulate_grad_hook
        return hook(never_compiled(self._after if sharded else self._before))

    def forward_begins(self, syncs: bool = True) -> None:
        """Notes a training pass through the wrapper, which under DDP all ranks run."""
        self._wrapped, self._syncs = True, syncs

    def _before(self, _: Tensor) -> None:
        if (p := self._watched()) is not None:
            self._backward(cleared=p.grad is None)

    def _after(self, p: Tensor) -> None:
        if p.grad is not None:
            self._backward(cleared=p.grad is not self._gradient())
            self._gradient = ref(p.grad)

    def _backward(self, cleared: bool) -> None:
        if self._wrapped:
            if cleared and self._last == SkippedSteps._steps and self._cleared is not None:
                self._cleared += 1
            self._last, self._wrapped = SkippedSteps._steps, False
            self.passes += self._syncs

    def counts(self) -> list[int]:
        """Returns the counters, to pass to `take` on a rank that has not run these passes."""
        return [self.passes, -1 if self._cleared is None else self._cleared, self.samples]

    def take(self, passes: int, cleared: int, samples: int) -> None:
        """Continues from the `counts` of another rank."""
        self.passes, self._cleared = passes, None if cleared < 0 else cleared
        self.samples = samples

    def forget(self) -> None:
        """Counts nothing until the next step, since this rank has caught up in another way."""
        self._cleared = None

    def stepped(self) -> int:
        """Notes a step, and returns how many were skipped before it."""
        SkippedSteps._steps += 1
        cleared, self._cleared = self._cleared, 0
        if cleared is None:
            return 0
        self._usual.append(cleared)
        return cleared - min(self._usual)
