"""Splits the windows of Lightning's `Trainer`, and keeps its data at the run's step.

Lightning still counts every micro-batch, so its intervals and checkpoints match a single machine's.
For another machine's micro-batch it calls neither `training_step` nor `on_train_batch_end`.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice
from math import ceil
from typing import Any

from torch import Tensor

from thinwire.base.private_apis.lightning import count_as_stepped, skips_backward, zero_grad_of
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.policy import Loop
from thinwire.script.join_mode.watch.roles import LoaderRole
from thinwire.script.libraries.windows.window import (
    Window,
    drop_batches,
    window_cut,
)
from thinwire.trainers.lightning.pace import steps_of_epoch
from thinwire.trainers.patch import replaced


def owns_window(trainer: Any) -> bool:
    """Returns whether Lightning itself fetches and accumulates the micro-batches."""
    module = trainer.lightning_module
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        return False
    return module.automatic_optimization and not trainer.strategy.handles_gradient_accumulation


def loop_of(trainer: Any) -> Loop:
    """Returns how a fit's steps can be split."""
    return Loop(trainer.accumulate_grad_batches if owns_window(trainer) else 1)


class _NotOwn(Exception):
    """Raised to leave the epoch loop's `advance` before it runs another machine's micro-batch."""


class FitWindows(Iterator[Any]):
    """Stands in for the data fetcher of a fit with a split loader, until `undo` closes.

    Attributes:
        skipped: the number of steps that the trainer has skipped, but whose batches are not yet
            dropped.
        is_on_way: whether the trainer has skipped to the run's step, and has yet to train there.
    """

    def __init__(self, trainer: Any, data: MachineData, role: LoaderRole, undo: ExitStack) -> None:
        self._trainer = trainer
        self._data = data
        self._role = role
        self.skipped = 0
        self.is_on_way = False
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
        self._validate = loop.val_loop.run
        self._end_epoch = trainer.fit_loop.on_advance_end
        undo.enter_context(replaced(loop.val_loop, "run", self._validate_unless_on_way))
        undo.enter_context(replaced(trainer.fit_loop, "on_advance_end", self._end_epochs))
        undo.enter_context(replaced(loop, "advance", self._advance_or_count))
        undo.enter_context(replaced(loop.automatic_optimization, "run", self._run_if_own))
        undo.enter_context(replaced(trainer.strategy, "backward", self._scaled_backward))

    @property
    def done(self) -> bool:
        """Whether the epoch's last batch was fetched."""
        return self._fetcher.done and not self._queue

    def __next__(self) -> Any:
        progress = self._loop.batch_progress.current
        if not (self._queue and progress.ready):  # The last epoch may have ended inside a window.
            self._drop_skipped()
            self._queue = deque(self._next_window(progress.ready))
        if not self._queue:
            raise StopIteration
        fetched, self._is_own = self._queue.popleft()
        return fetched

    def _drop_skipped(self) -> None:
        """Drops the batches of skipped steps before Lightning sees them, up to the epoch's end."""
        trainer = self._trainer
        window = trainer.accumulate_grad_batches
        left = trainer.num_training_batches - self._loop.batch_progress.current.ready
        due = int(min(self.skipped * window, left))
        if due <= 0 or not self.is_on_way:
            return
        fetched = self._fetcher.fetched
        dropped = drop_batches(self._data, self._role, self._batches(), due)
        self._fetcher.fetched = fetched + dropped
        self._fetcher.done |= dropped == left
        self._count_skipped(dropped, ceil(dropped / window))

    def _count_skipped(self, batches: int, steps: int) -> None:
        self.skipped -= steps
        count_as_stepped(self._trainer, steps)
        _advance(self._loop.batch_progress, batches)

    def _end_epochs(self) -> None:
        """Ends an epoch, and skips the following epochs that the run has already completed."""
        trainer = self._trainer
        epochs = trainer.fit_loop.epoch_progress
        if self.is_on_way:  # The callbacks would save, or miss the metrics of a validation.
            epochs.increment_processed()
            epochs.increment_completed()
        else:
            self._end_epoch()
        while self.skipped >= (steps := steps_of_epoch(trainer)) > 0 and not trainer.should_stop:
            self._count_skipped(trainer.num_training_batches, int(steps))
            _advance(epochs, 1)
            self._data.fast_forward_epoch()

    def _validate_unless_on_way(self) -> Any:
        return [] if self.is_on_way else self._validate()

    def _batches(self) -> Iterator[Any]:
        return iter(self._fetcher.__next__, None)  # `iter(fetcher)` would start the epoch again.

    def _next_window(self, ready: int) -> list[tuple[Any, bool]]:
        trainer = self._trainer
        self._window = None
        # The last epoch of SWA is one window, in which nothing trains.
        is_skipped = self.skipped > 0 and not skips_backward(trainer)
        is_single = not is_skipped and (skips_backward(trainer) or self._cut is None)
        count = trainer.accumulate_grad_batches - ready % trainer.accumulate_grad_batches
        count = min(1 if is_single else count, trainer.num_training_batches - ready)
        trained = self._data.samples.trained
        batches = list(islice(self._batches(), max(0, count)))
        self.is_on_way &= not batches
        if is_skipped and batches:  # Lightning counts the batches, and so validates when due.
            self.skipped -= 1
            self._data.samples.rewind(trained)
            return [(batch, False) for batch in batches]
        if is_single or self._cut is None or not batches:
            return [(batch, True) for batch in batches]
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


def _advance(progress: Any, count: int) -> None:
    """Counts batches or epochs as done."""
    for tracker in (progress.total, progress.current):
        for stage in ("ready", "started", "processed", "completed"):
            setattr(tracker, stage, getattr(tracker, stage) + count)
