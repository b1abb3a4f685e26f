"""Checks during the first optimizer step whether a script's loop allows its windows to be split.

A *window* is the sequence of micro-batches whose gradients are accumulated for one optimizer step.
If windows are split, the loop on each machine gets only some of those micro-batches from its
loader. That would change the training in two cases:

- The loop steps a scheduler after each micro-batch, so the schedule would fall behind.
- The loop trains on other data than its loader yields, so that data would not be divided.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from thinwire.base.heap import objects_of
from thinwire.base.private_apis.torch import has_called_compile
from thinwire.script.join_mode.watch.content import tensors_of

SCHEDULES_MICRO_BATCHES = "a scheduler counts the micro-batches"
HAS_OTHER_DATA = "the loop does not train on the micro-batches that its loader yields"


class _Unused(Tensor):
    """A tensor subclass that marks a tensor as unread, until any operation reads it."""

    @classmethod
    def __torch_function__(cls, call: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for tensor in _MARKED_UNUSED:
            tensor.__class__ = Tensor
        _MARKED_UNUSED.clear()
        return call(*args, **kwargs or {})


_MARKED_UNUSED: list[Tensor] = []
"""The tensors whose class is `_Unused` now. An operation on any of them restores all."""


class FirstWindow:
    """Checks whether windows can be split, from how the loop uses its first step's micro-batches.

    Args:
        made_after: any object that was created before the script's schedulers. They are found by a
            search of the heap, which this object helps to narrow; see `objects_of`.
    """

    def __init__(self, made_after: object) -> None:
        self._made_after = made_after
        self._schedulers: list[LRScheduler] | None = None
        self._counts: list[int] = []
        self._largest: Tensor | None = None

    def watch_batch(self, batch: Any) -> None:
        """Starts to watch the micro-batch that the script receives next.

        This notes the schedulers' step counts, and marks the batch's largest tensor as unread.
        """
        if self._schedulers is None:
            self._schedulers = objects_of(LRScheduler, self._made_after)
        self._counts = self._counts_now()
        self._largest = max(tensors_of(batch), key=Tensor.numel, default=None)
        # `torch.compile` would trace the `_Unused` class.
        if self._largest is not None and not has_called_compile():
            _MARKED_UNUSED.append(self._largest)
            self._largest.__class__ = _Unused

    def reason_not_to_split(self, has_stepped: bool) -> str:
        """Returns why the loop's use of the watched micro-batch rules out splitting; else "".

        Args:
            has_stepped: whether that micro-batch ended its window, so that a scheduler may step.
        """
        if type(self._largest) is _Unused:
            self._largest.dim()  # Any operation restores the tensor's class.
            return HAS_OTHER_DATA
        return "" if has_stepped or self._counts == self._counts_now() else SCHEDULES_MICRO_BATCHES

    def _counts_now(self) -> list[int]:
        return [getattr(scheduler, "last_epoch", 0) for scheduler in self._schedulers or ()]
