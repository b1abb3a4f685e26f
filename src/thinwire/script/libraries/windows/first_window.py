"""Watches whether a script's own loop would miss the micro-batches of other machines."""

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
        for tensor in _FOLLOWED:
            tensor.__class__ = Tensor
        _FOLLOWED.clear()
        return call(*args, **kwargs or {})


_FOLLOWED: list[Tensor] = []


class FirstWindow:
    """Checks whether windows can be split, from how the loop uses its first step's micro-batches.

    Args:
        made_after: an object that is older than the script's schedulers; see `objects_of`.
    """

    def __init__(self, made_after: object) -> None:
        self._made_after = made_after
        self._schedulers: list[LRScheduler] | None = None
        self._counts: list[int] = []
        self._largest: Tensor | None = None

    def hands_out(self, batch: Any) -> None:
        """Starts to watch the micro-batch that the script receives next."""
        if self._schedulers is None:
            self._schedulers = objects_of(LRScheduler, self._made_after)
        self._counts = self._counts_now()
        self._largest = max(tensors_of(batch), key=Tensor.numel, default=None)
        # `torch.compile` would trace the `_Unused` class.
        if self._largest is not None and not has_called_compile():
            _FOLLOWED.append(self._largest)
            self._largest.__class__ = _Unused

    def why_not_assigned(self, has_stepped: bool) -> str:
        """Returns why the last micro-batch rules out splitting windows; "" if it does not."""
        if type(self._largest) is _Unused:
            self._largest.dim()  # Any operation restores the tensor's class.
            return HAS_OTHER_DATA
        return "" if has_stepped or self._counts == self._counts_now() else SCHEDULES_MICRO_BATCHES

    def _counts_now(self) -> list[int]:
        return [getattr(scheduler, "last_epoch", 0) for scheduler in self._schedulers or ()]
