"""Names an inner optimizer that sends data between workers, as ZeroRedundancyOptimizer does."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from thinwire.base.log import warn
from thinwire.internals.torch import collectives

STEPS = 3
"""So many first steps are watched."""


class InnerTraffic:
    """Warns once if the inner optimizer uses a process group that reaches other workers.

    Args:
        inner: the inner optimizer.
        across: the ranks that exchange rounds, as numbered among all processes.
    """

    def __init__(self, inner: torch.optim.Optimizer, across: Sequence[int]) -> None:
        self._name, self._left, self._before = type(inner).__name__, 0, -1
        if len(across) < 2:
            return
        self._left = STEPS
        for held in vars(inner).values():
            ranks = (
                dist.get_process_group_ranks(held) if isinstance(held, dist.ProcessGroup) else ()
            )
            if self._left and len({*across} & {*ranks}) > 1:
                self._warn()

    def before_step(self, closure: object) -> None:
        """Notes that a step begins; what its closure sends is not the optimizer's."""
        self._before = collectives() if self._left and closure is None else -1

    def after_step(self) -> None:
        """Warns if the step has used the default process group."""
        if self._before >= 0:
            self._left -= 1
            if collectives() != self._before:
                self._warn()

    def _warn(self) -> None:
        self._left = 0
        warn(
            f"the inner optimizer, {self._name}, sends data between ranks in its steps, so every "
            "local step waits for the link. Use an optimizer that sends nothing, or give it only "
            "the ranks of one site as its process group"
        )
