"""Counts the script's own traffic between workers, and warns if it occurs at every step.

Examples are an `all_reduce` for logging, SyncBatchNorm, or an optimizer that communicates. Such
traffic crosses the same link as the rounds, so it counts in `Stats.link`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from itertools import count
from types import FrameType
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor, nn

from thinwire.base.busiest import ring_bytes
from thinwire.base.callers import package_of
from thinwire.base.flat import sparse_bytes
from thinwire.base.private_apis.torch import collectives, is_known, watch_collectives
from thinwire.base.units import format_size
from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.worker import Worker

IN_A_ROW = 3
"""The number of consecutive steps with a collective that triggers the warning."""
PASS_ON = ("thinwire", "torch", "torchmetrics", "contextlib", "accelerate")
"""Packages that communicate only on behalf of their caller; the warning names that caller."""
LESS_OFTEN = "If it only serves the log, call it every few rounds"

_WATCHING: WeakSet[ProgramTraffic] = WeakSet()


class ProgramTraffic:
    """Watches the collectives that a script calls on process groups that reach other workers.

    Args:
        worker: the worker whose `stats` count the bytes.
        across: the global ranks that run rounds together.

    Attributes:
        way_out: the advice in the warning; a trainer's plug-in may set a more specific one.
        named: whether the warning was issued.
        heavy: whether the last step's collectives sent at least half the bytes of a gradient.
    """

    def __init__(self, worker: Worker, across: Sequence[int]) -> None:
        self._worker, self._across = worker, set(across)
        near = worker.stats.shared.near if across else ()
        self._near = {*worker.site.ranks, *(across[rank] for rank in near)}
        self.way_out, self.named, self.heavy = LESS_OFTEN, False, False
        # Since the last step: calls, those on the default group, and bytes.
        self._calls = self._default_calls = self._bytes = 0
        self._largest, self._line = -1, ""
        self._calls_before_inner: int | None = None
        self._row = self._unseen_row = self._sequence = 0
        if len(across) < 2:
            return
        _start_watching()
        _WATCHING.add(self)
        self._sequence = collectives()
        if any(self._reaches_others(held) for held in vars(worker.inner).values()):
            self._name_inner()
        self._name_batchnorm()

    def before_step(self, closure: Callable[..., Any] | None) -> Callable[..., Any] | None:
        """Records the start of an inner step, and returns the closure to pass to the optimizer.

        That closure raises a ConfigError in a line search that communicates between workers.
        """
        # A closure's collectives must not be attributed to the optimizer.
        self._calls_before_inner = self._calls if closure is None else None
        if closure is None or len(self._across) < 2:
            return closure
        before, calls = self._calls, count(1)

        def counted(*args: Any, **kwargs: Any) -> Any:
            # Two calls in every step, as SAM makes, are the same on all ranks.
            if next(calls) > 2 and self._calls > before:
                raise ConfigError(
                    f"{type(self._worker.inner).__name__} calls its closure as often as its search "
                    "needs, and the closure sends between ranks. Each worker has its own gradient "
                    "and needs another number of calls, so they would wait for each other forever. "
                    "Move the collective out of the closure, or use an optimizer without a search"
                )
            return closure(*args, **kwargs)

        return counted

    def after_step(self) -> None:
        """Warns once if this step and those before it have waited for the link."""
        if len(self._across) < 2 or not dist.is_initialized():
            return
        if self._calls_before_inner not in (None, self._calls):
            self._name_inner()
        # Collectives from compiled code or C++ appear only in torch's own count.
        before, self._sequence = self._sequence, collectives()
        unseen = self._sequence - before > self._default_calls and not self._worker.stats.unknown
        self._unseen_row = self._unseen_row + 1 if unseen else 0
        self._row = self._row + 1 if self._calls or unseen else 0
        self.heavy = self._bytes >= 2 * self._worker.spans.d
        if self._unseen_row >= IN_A_ROW:
            self._worker.stats.claim_nothing()
        if self._row >= IN_A_ROW:
            self._name_line()
        self._calls = self._default_calls = self._bytes = 0
        self._largest = -1

    def count(self, group: Any, method: str, arguments: Sequence[Any]) -> None:
        """Counts a call of a process group's method."""
        if not self._reaches_others(group):
            return
        size = link_bytes(method, [_size(a) for a in arguments[:2]], group.size())
        self._worker.stats.count_program(size, self._sharing(group))
        self._calls += 1
        self._default_calls += group is dist.group.WORLD
        self._bytes += size
        if not self.named and self._row >= IN_A_ROW - 1 and size > self._largest:
            self._largest, self._line = size, _calling_line()

    def _sharing(self, group: dist.ProcessGroup) -> int:
        """Returns how many of a group's ranks share this rank's link; 0 if all of them do."""
        if self._worker.stats.shared.ranks == 1:
            return 1
        ranks = {*dist.get_process_group_ranks(group)}
        return 0 if ranks <= self._near else len(ranks & self._near)

    def _reaches_others(self, group: object) -> bool:
        known = isinstance(group, dist.ProcessGroup) and is_known(group)
        return known and len(self._across & {*dist.get_process_group_ranks(group)}) > 1  # type: ignore[arg-type]

    def _name_line(self) -> None:
        what = f"in {self._line}" + f", {format_size(self._bytes)} in all" * bool(self._bytes)
        if self._largest < 0:
            what = "from compiled code or C++, whose bytes cannot be counted"
        way_out = self.way_out
        if self.heavy:
            way_out = "If it averages gradients, remove it: rounds take its place"
        self._name(
            f"the program sends something between ranks at every step, {what}. So every local "
            f"step waits for the link. {way_out}"
        )

    def _name_inner(self) -> None:
        self._name(
            f"the inner optimizer, {type(self._worker.inner).__name__}, sends data between ranks "
            "in its steps, so every local step waits for the link. Use an optimizer that sends "
            "nothing, or give it only the ranks of one site as its process group"
        )

    def _name_batchnorm(self) -> None:
        given = self._worker.given
        modules = given.modules() if isinstance(given, nn.Module) else ()
        layers = [m for m in modules if isinstance(m, nn.SyncBatchNorm)]
        if n := sum(self._reaches_others(m.process_group or dist.group.WORLD) for m in layers):
            self._name(
                f"the model has {n} SyncBatchNorm layer{'s' * (n > 1)} over ranks of other "
                "workers, and each waits for the link twice in every step. Use BatchNorm, whose "
                "statistics the rounds share, or give SyncBatchNorm the process group of one site"
            )

    def _name(self, text: str) -> None:
        if not self.named and self._worker.members.is_first:
            warn("extra-traffic", text)
        self.named = True


def link_bytes(method: str, sizes: Sequence[int], N: int) -> int:
    """Returns the bytes that a collective puts on a rank's link, in its busier direction.

    Args:
        method: the name of the `ProcessGroup` method.
        sizes: the bytes of the tensors in the method's first two arguments.
        N: the number of ranks in the group.

    Example:
        >>> link_bytes("allreduce", [4000, 0], 4), link_bytes("broadcast", [4000, 0], 4)
        (6000, 4000)
        >>> link_bytes("allgather", [4000, 1000], 4), link_bytes("alltoall", [4000, 4000], 4)
        (3000, 3000)
    """
    most = max(sizes, default=0)
    if method.startswith("allreduce"):
        return ring_bytes(most, N)
    # If a tensor has one part per rank, this rank's own part is not sent.
    parts = most * (N - 1) // N
    if method.replace("_", "").startswith("alltoall"):
        return parts
    return max(parts, min(filter(None, sizes), default=0))


@functools.cache
def _start_watching() -> None:
    watch_collectives(_called)


def _called(group: Any, method: str, arguments: Sequence[Any]) -> None:
    # The frames and all-reduces of rounds are counted where they are issued.
    if (
        _WATCHING
        and _first_frame(("torch",), sys._getframe(1))[1] != "thinwire.transport.ranks.groups"
    ):
        for traffic in list(_WATCHING):
            traffic.count(group, method, arguments)


def _size(held: object) -> int:
    if isinstance(held, Tensor):
        return held.nbytes if not held.is_sparse else sparse_bytes(held)
    return sum(map(_size, held)) if isinstance(held, list | tuple) else 0


def _calling_line() -> str:
    """Returns the script's line that communicates, and its caller, as it may be in a helper."""
    frames = [_first_frame(PASS_ON, sys._getframe(1))[0]]
    if (caller := frames[0].f_back) is not None:
        frames.append(_first_frame(PASS_ON, caller)[0])
    lines = (f"{f.f_code.co_name} ({f.f_code.co_filename}, line {f.f_lineno})" for f in frames)
    return ", called from ".join(lines)


def _first_frame(skipped: Sequence[str], frame: FrameType) -> tuple[FrameType, str]:
    """Returns the innermost stack frame outside the `skipped` packages, and its module name.

    thinwire's own watchers, and the core of Lightning, are always skipped.
    """
    while True:
        module = frame.f_globals.get("__name__", "")
        core = any(part in f"{module}." for part in (".strategies.", ".trainer.", ".core."))
        lightning = "lightning" in module and (core or "fabric" in module)
        passes_on = package_of(frame) in skipped or module.startswith("thinwire.base.private_apis")
        if frame.f_back is None or not (passes_on or lightning):
            return frame, module
        frame = frame.f_back
