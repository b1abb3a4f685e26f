"""Sends each bucket as soon as a step's last backward pass has its gradients.

A *bucket* is a group of tensors whose gradients are sent together, as in DDP. Sending it early lets
the transfer overlap the rest of the backward pass. `Manager` tells a `BackwardOverlap` when such a
pass begins and ends.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Lock, RLock
from typing import NamedTuple
from weakref import WeakKeyDictionary, finalize

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import never_compiled
from thinwire.errors import FrameError
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.reduction import Contribution, Reduction

KEPT_HOOKS = 4
"""The number of hooks that a bucket keeps once its order is known. They also handle messages."""
STEADY_PASSES = 3
"""A bucket's order is known once its gradients have arrived in that order in this many passes."""


class _BucketHooks:
    """The hooks on one bucket's tensors.

    At first every tensor has a hook. Once the gradients keep arriving in one order, only a few
    tensors keep their hook, including the last one. If the order then changes, the bucket may be
    sent too early. The exchange detects that and resends it, and all hooks are restored for good.

    Attributes:
        arrived: the tensors whose hooks have run in the present pass, in order.
    """

    def __init__(self, params: dict[int, Tensor], hook: Callable[[int, Tensor], None]) -> None:
        self.arrived: list[int] = []
        self._params = params
        self._hook = hook
        self._handles: dict[int, RemovableHandle] = {}
        self._last_order: list[int] = []
        self._repeats = 0
        self._may_remove_hooks = True
        self._add_all()

    @property
    def is_complete(self) -> bool:
        """Whether the last hook has just run."""
        return len(self.arrived) == len(self._handles)

    @property
    def is_turn_for_messages(self) -> bool:
        """Whether the hook that has just run is one of the `KEPT_HOOKS` that handle messages."""
        stride = -(-len(self._handles) // KEPT_HOOKS)  # Rounds up.
        return (len(self._handles) - len(self.arrived)) % stride == 0

    def pass_begins(self, has_changed: bool) -> None:
        """Learns from the previous pass; `has_changed` if the bucket changed after it was sent."""
        order = self.arrived
        self.arrived = []
        is_steady = order == self._last_order and not has_changed
        if self._repeats >= STEADY_PASSES:  # Most hooks have been removed.
            # The pass may have been for another optimizer, and reached none of these tensors.
            if order and not is_steady:
                self._may_remove_hooks = False
                self._repeats = 0
                self._add_all()
            return
        is_whole = len(order) == len(self._handles)
        self._repeats = (
            self._repeats + 1 if is_steady and is_whole and self._may_remove_hooks else 1
        )
        self._last_order = order
        if self._repeats == STEADY_PASSES:
            stride = math.ceil(len(order) / KEPT_HOOKS) or 1
            self._last_order = order[::-stride][::-1]  # Counted from the end, to keep the last.
            for index in self._handles.keys() - {*self._last_order}:
                self._handles.pop(index).remove()

    def remove(self) -> None:
        """Removes all hooks."""
        while self._handles:
            self._handles.popitem()[1].remove()

    def _add_all(self) -> None:
        for index, p in self._params.items():
            if p.requires_grad and index not in self._handles:
                hook = never_compiled(partial(self._hook, index))
                self._handles[index] = p.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]


class _Pass(NamedTuple):
    """A backward pass whose buckets are sent."""

    reduction: Reduction
    contribution: Contribution
    hooks: list[_BucketHooks]


class BackwardOverlap:
    """Tracks one backward pass at a time, using hooks on the parameters.

    Attributes:
        reduction_lock: held while a hook uses the reduction; see summing_thread.py.
    """

    def __init__(self) -> None:
        self._pass: _Pass | None = None
        self._hooks: WeakKeyDictionary[GradientMean, list[_BucketHooks]] = WeakKeyDictionary()
        self._lock = Lock()  # Each GPU has a thread of its own in a backward pass.
        self.reduction_lock = RLock()  # A signal handler may interrupt a hook, and then take it.

    def pass_begins(self, reduction: Reduction, contribution: Contribution) -> None:
        """Starts to track a backward pass that is expected to be the last of its step."""
        mean = reduction.mean
        hooks = self._hooks.get(mean) or self._add_hooks(mean)
        for bucket, bucket_hooks in enumerate(hooks):
            bucket_hooks.pass_begins(mean.has_changed(bucket))
        self._pass = _Pass(reduction, contribution, hooks)

    def drain_device(self) -> None:
        """After `backward()` has returned, sends each bucket as soon as the GPU has computed it."""
        if self._pass is not None:
            with suppress(FrameError):
                self._pass.reduction.drain_device()

    def pass_ends(self) -> None:
        """Stops sending buckets."""
        self._pass = None

    def close(self) -> None:
        """Removes the hooks."""
        self.pass_ends()
        while self._hooks:
            _remove(self._hooks.popitem()[1])

    def _add_hooks(self, mean: GradientMean) -> list[_BucketHooks]:
        hooks = self._hooks[mean] = [
            _BucketHooks(
                {index: mean.params[index] for index in indices},
                partial(self._on_gradient, id(mean), bucket),
            )
            for bucket, indices in enumerate(mean.buckets)
        ]
        finalize(mean, _remove, hooks)
        return hooks

    def _on_gradient(self, mean_id: int, bucket: int, index: int, _: Tensor) -> None:
        """Runs as tensor `index`'s hook. It holds only the mean's id, so the mean can be freed."""
        if self._pass is None or id(self._pass.reduction.mean) != mean_id:
            return
        reduction, contribution, all_hooks = self._pass
        hooks = all_hooks[bucket]
        # The exchange raises the same FrameError later, outside the script's backward pass.
        with self._lock, OWN_TIME, self.reduction_lock, suppress(FrameError):
            reduction.mean.accumulations[bucket] += 1
            hooks.arrived.append(index)
            if hooks.is_complete and reduction.mean.is_final_after_pass(bucket):
                reduction.send_bucket(bucket, contribution)
            # Handling messages costs more than the backward pass of a small tensor.
            if hooks.is_turn_for_messages:
                reduction.advance()


def _remove(hooks: list[_BucketHooks]) -> None:
    for bucket_hooks in hooks:
        bucket_hooks.remove()
