"""Encodes and sends each bucket as soon as a step's last backward pass has its gradients."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from threading import Lock
from weakref import WeakSet, finalize

from torch import Tensor

from thinwire.internals.torch import never_compiled
from thinwire.join_mode.steps.ahead import BucketsAhead
from thinwire.join_mode.steps.frames import GradientInfo
from thinwire.join_mode.steps.mean import GradientMean

MAX_WASTED_PASSES = 4
"""If buckets have changed after so many passes in a row, the script changes them in every step."""


@dataclass
class _Pass:
    """A backward pass whose buckets are sent.

    Args:
        mean, bits, factor: what encodes them, and how.
        ahead: what sends them.
        lacking: for each bucket, the tensors that have yet to get their gradient.
    """

    mean: GradientMean
    bits: int
    factor: float
    ahead: BucketsAhead
    lacking: list[int]


class BackwardOverlap:
    """Follows one backward pass at a time. A bucket that changes afterwards is sent again."""

    def __init__(self) -> None:
        self._pass: _Pass | None = None
        self._hooked: WeakSet[GradientMean] = WeakSet()
        self._wasted = 0
        self._lock = Lock()  # Each GPU has a thread of its own in a backward pass.

    def serves(self, mean: GradientMean) -> bool:
        """Returns whether some buckets of this gradient can be sent ahead."""
        return len(mean.buckets) > 1 and self._wasted < MAX_WASTED_PASSES

    def pass_begins(
        self, mean: GradientMean, bits: int, factor: float, ahead: BucketsAhead
    ) -> None:
        """Takes a pass that should be its step's last."""
        if mean not in self._hooked:
            self._hook(mean)
        lacking = [sum(mean.params[i].requires_grad for i in each) for each in mean.buckets]
        self._pass = _Pass(mean, bits, factor, ahead, lacking)

    def _hook(self, mean: GradientMean) -> None:
        self._hooked.add(mean)
        for bucket, indices in enumerate(mean.buckets):
            hook = never_compiled(partial(self._has_gradient, id(mean), bucket))
            for p in (mean.params[i] for i in indices if mean.params[i].requires_grad):
                finalize(mean, p.register_post_accumulate_grad_hook(hook).remove)  # type: ignore[no-untyped-call]

    def _has_gradient(self, mean: int, bucket: int, _: Tensor) -> None:
        under_way = self._pass
        if under_way is None or id(under_way.mean) != mean:
            return
        with self._lock:
            under_way.lacking[bucket] -= 1
            # The last bucket travels in the frame.
            if under_way.lacking[bucket] or max(under_way.lacking) <= 0:
                return
            body = under_way.mean.encode_bucket(bucket, under_way.bits, under_way.factor)
            if body is not None:
                under_way.ahead.send(bucket, body)

    def take_sent(self, mean: GradientMean, folder: str) -> list[int]:
        """Ends the pass; returns the buckets of a gradient that it has sent for this exchange."""
        ended = self._pass
        self.cancel()
        is_same = ended is not None and ended.mean is mean and ended.ahead.folder == folder
        return ended.ahead.sent if ended is not None and is_same else []

    def cancel(self) -> None:
        """Forgets the pass."""
        self._pass = None

    def judge(self, sent: list[int], info: GradientInfo) -> None:
        """Takes the frame that has followed these buckets."""
        if sent and info.is_sent:
            self._wasted = 0 if info.ahead else self._wasted + 1
