"""Sends each bucket as soon as a step's last backward pass has its gradients."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from threading import Lock
from weakref import WeakKeyDictionary, finalize

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import never_compiled
from thinwire.errors import FrameError
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.reduction import Contribution, Reduction

LOOKS = 4
"""How often a pass looks for arrived messages while it fills one bucket."""


@dataclass
class _Pass:
    """A backward pass; `lacking` counts each bucket's tensors that have no gradient yet."""

    reduction: Reduction
    own: Contribution
    lacking: list[int]


class BackwardOverlap:
    """Follows one backward pass at a time, by hooks on the parameters."""

    def __init__(self) -> None:
        self._pass: _Pass | None = None
        self._hooks: WeakKeyDictionary[GradientMean, list[RemovableHandle]] = WeakKeyDictionary()
        self._lock = Lock()  # Each GPU has a thread of its own in a backward pass.

    def pass_begins(self, reduction: Reduction, own: Contribution) -> None:
        """Takes a pass that should be its step's last."""
        mean = reduction.mean
        if mean not in self._hooks:
            self._hook(mean)
        lacking = [sum(mean.params[i].requires_grad for i in each) for each in mean.buckets]
        self._pass = _Pass(reduction, own, lacking)

    def drain_device(self) -> None:
        """Sends each bucket of a pass that has returned, as soon as its GPU gets there."""
        if self._pass is not None:
            with suppress(FrameError):
                self._pass.reduction.drain_device()

    def pass_ends(self) -> None:
        """Sends nothing more."""
        self._pass = None

    def close(self) -> None:
        """Removes the hooks."""
        self.pass_ends()
        while self._hooks:
            _remove(self._hooks.popitem()[1])

    def _hook(self, mean: GradientMean) -> None:
        handles = self._hooks[mean] = []
        finalize(mean, _remove, handles)
        for bucket, indices in enumerate(mean.buckets):
            hook = never_compiled(partial(self._has_gradient, id(mean), bucket))
            for p in (mean.params[i] for i in indices if mean.params[i].requires_grad):
                handles.append(p.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]

    def _has_gradient(self, mean: int, bucket: int, _: Tensor) -> None:
        under_way = self._pass
        if under_way is None or id(under_way.reduction.mean) != mean:
            return
        reduction = under_way.reduction
        # The exchange meets the same error, outside the script's backward pass.
        with self._lock, OWN_TIME, suppress(FrameError):
            reduction.mean.accumulations[bucket] += 1
            under_way.lacking[bucket] -= 1
            if not under_way.lacking[bucket] and reduction.mean.is_final_after_pass(bucket):
                reduction.send_bucket(bucket, under_way.own)
            # A look at all buckets costs more than the backward pass of a small tensor.
            if under_way.lacking[bucket] % (1 + len(reduction.mean.buckets[bucket]) // LOOKS) == 0:
                reduction.advance()


def _remove(handles: list[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()
