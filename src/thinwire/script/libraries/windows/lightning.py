"""Splits the windows of Lightning's `Trainer`, and keeps its data at the run's step.

Lightning still counts every micro-batch, so its intervals and checkpoints are those of one machine.
For another machine's micro-batch it calls neither `training_step` nor `on_train_batch_end`.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any

from torch import Tensor

from thinwire.internals.lightning import skips_backward, zero_grad_of
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.watch.roles import LoaderRole
from thinwire.script.libraries.windows.window import Window, window_cut
from thinwire.trainers.patch import replaced


def owns_window(trainer: Any) -> bool:
    """Returns whether Lightning itself fetches and accumulates the micro-batches."""
    module = trainer.lightning_module
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        return False
    return module.automatic_optimization and not trainer.strategy.handles_gradient_accumulation


class _NotOwn(Exception):
    """Leaves the epoch loop's `advance` before it trains on a micro-batch."""


class FitWindows(Iterator[Any]):
    """Stands in for the data fetcher of a fit with a split loader, until `undo` closes.

    Attributes:
        skipped: the steps that the trainer has skipped, and whose batches are still to be dropped.
    """

    def __init__(self, trainer: Any, data: MachineData, role: LoaderRole, undo: ExitStack) -> None:
        self._trainer = trainer
        self._data = data
        self._role = role
        self.skipped = 0
        self._cut = window_cut(data, role)
        self._window: Window | None = None
        self._queue: deque[tuple[Any, bool]] = deque()
        self._is_own = True
        self._fetcher: Any = None
        self._loop = loop = trainer.fit_loop.epoch_loop
        self._advance = loop.advance
        self._run = loop.automatic_optimization.run
        self._backward = trainer.strategy.backward
        self._make_zero_grad = zero_grad_of(trainer)
        undo.enter_context(replaced(loop, "advance", self._advance_or_count))
        undo.enter_context(replaced(loop.automatic_optimization, "run", self._run_if_own))
        undo.enter_context(replaced(trainer.strategy, "backward", self._scaled_backward))

    @property
    def done(self) -> bool:
        """Whether the epoch's last batch was fetched."""
        return self._fetcher.done and not self._queue

    def __next__(self) -> Any:
        ready = self._loop.batch_progress.current.ready
        if not (self._queue and ready):  # The last epoch may have ended amid a window.
            self._queue = deque(self._next_window(ready))
        if not self._queue:
            raise StopIteration
        fetched, self._is_own = self._queue.popleft()
        return fetched

    def _next_window(self, ready: int) -> list[tuple[Any, bool]]:
        trainer = self._trainer
        self._window = None
        # A pass without any training would not count as an epoch.
        is_skipped = self.skipped and ready >= trainer.accumulate_grad_batches
        # The last epoch of SWA is one window, in which nothing trains.
        if skips_backward(trainer) or (self._cut is None and not is_skipped):
            return [(next(self._fetcher), True)]
        count = trainer.accumulate_grad_batches - ready % trainer.accumulate_grad_batches
        count = min(count, trainer.num_training_batches - ready)
        trained = self._data.samples_trained
        # `iter(fetcher)` would start the epoch again.
        batches = list(islice(iter(self._fetcher.__next__, None), count))
        if not batches:
            return []
        if is_skipped or self._cut is None:
            self.skipped -= 1
            self._data.samples_trained = trained
            return [(batch, False) for batch in batches]
        self._window = Window(self._data, self._cut, trainer.global_step, batches)
        self._window.begin(self._role)
        return self._window.in_order()

    def _advance_or_count(self, fetcher: Any) -> None:
        self._fetcher = fetcher
        try:
            self._advance(self)
        except _NotOwn:
            self._loop.batch_progress.increment_processed()
            self._loop.batch_progress.increment_completed()

    def _run_if_own(self, optimizer: Any, index: int, arguments: Any) -> Any:
        if self._is_own:
            return self._run(optimizer, index, arguments)
        # Lightning clears the gradients at a window's first micro-batch.
        if (zero_grad := self._make_zero_grad(index, optimizer)) is not None:
            zero_grad()
        raise _NotOwn

    def _scaled_backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        if self._window is None:
            return self._backward(loss, *args, **kwargs)
        return self._window.backward(self._backward, loss, *args, **kwargs)
