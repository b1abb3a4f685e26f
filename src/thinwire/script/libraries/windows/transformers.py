"""Splits the windows of Hugging Face's `Trainer`, and keeps its data at the run's step.

A *window* is the sequence of micro-batches whose gradients are accumulated for one optimizer step.
"""

from __future__ import annotations

import inspect
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial, wraps
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.transformers import LOG_SAVE_EVALUATE, RUN_EPOCH
from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.policy import Loop
from thinwire.script.join_mode.watch.roles import LoaderRole
from thinwire.script.libraries.windows.window import (
    Window,
    drop_batches,
    window_cut,
)
from thinwire.trainers.patch import replaced

METHODS_WITH_BATCHES = ("training_step", "compute_loss", "_prepare_inputs", "_prepare_input")
"""The methods of a `Trainer` that are called only for this machine's micro-batches."""


def loop_of(trainer: Any) -> Loop:
    """Returns how a trainer's steps can be split."""
    if trainer.is_deepspeed_enabled:
        return Loop(why_no_window="DeepSpeed counts the micro-batches itself")
    owns_window = hasattr(trainer, "get_batch_samples")
    window = trainer.args.gradient_accumulation_steps if owns_window else 1
    # The classes have the methods, since thinwire wraps those of the instance.
    owners = type(trainer).__mro__
    functions = [vars(owner).get(name) for owner in owners for name in METHODS_WITH_BATCHES]
    functions.append(getattr(trainer, "compute_loss_func", None))
    return Loop(window, hides_micro_batches=all(map(_is_of_library, filter(None, functions))))


def _is_of_library(function: Callable[..., Any]) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and not is_of_user(code.co_filename)


class TrainerWindows:
    """Intercepts the batches of a trainer with a split loader, until `undo` closes.

    Attributes:
        skipped: the number of steps that the trainer has skipped, but whose batches are not yet
            dropped.
        is_on_way: whether the trainer has skipped to the run's step, and has yet to train there.
        fast_forwards_epochs: whether the trainer can skip beyond its current epoch.
    """

    def __init__(
        self,
        trainer: Any,
        data: MachineData,
        role: LoaderRole,
        steps_of_epoch: float,
        undo: ExitStack,
    ) -> None:
        self._trainer = trainer
        self._data = data
        self._role = role
        self.skipped = 0
        self.is_on_way = False
        self._steps_of_epoch = steps_of_epoch
        self.fast_forwards_epochs = steps_of_epoch < math.inf and hasattr(trainer, RUN_EPOCH)
        for name, unless in (
            (RUN_EPOCH, self._fast_forwards_epoch),
            (LOG_SAVE_EVALUATE, self._is_on_way),
        ):
            if hasattr(trainer, name):
                call = partial(_call_unless, unless, getattr(trainer, name))
                undo.enter_context(replaced(trainer, name, call))
        self._cut = window_cut(data, role)
        self._window: Window | None = None
        self._is_own: deque[bool] = deque()
        self._is_new_epoch = True
        self._has_dropped = False
        self._get_batches = trainer.get_batch_samples
        self._fetch: Callable[[Iterator[Any], int], Any] = self._get_batches
        self._step = trainer.training_step
        self._backward = trainer.accelerator.backward
        undo.enter_context(replaced(trainer, "get_batch_samples", self._next_window))
        if self._cut is not None:
            step = wraps(self._step)(partial(self._step_if_own))
            undo.enter_context(replaced(trainer, "training_step", step))
            undo.enter_context(replaced(trainer.accelerator, "backward", self._scaled_backward))

    def epoch_begins(self) -> None:
        """Notes that the next window is the first of an epoch."""
        self._is_new_epoch = True
        self._has_dropped = False

    def _is_on_way(self) -> bool:
        return self.is_on_way

    def _fast_forwards_epoch(self) -> bool:
        """Skips the next epoch if the run has taken all its steps; returns whether it did."""
        if self.skipped < self._steps_of_epoch:
            return False
        self.skipped -= int(self._steps_of_epoch)
        self._data.fast_forward_epoch()
        return True

    def _next_window(self, source: Iterator[Any], count: int, *args: Any, **kwargs: Any) -> Any:
        """Replaces `Trainer.get_batch_samples`, and first drops the batches of skipped steps.

        Returns:
            The window's micro-batches, and the token count that the loss divides by, or None. A
            split window still lists the other machines' micro-batches, which `_step_if_own` skips.
            Its token count is this machine's count, multiplied by `Window.scale`.
        """
        # An epoch without any batch would end the training.
        if self.fast_forwards_epochs or not self._is_new_epoch:
            self._drop_skipped(source)
        self._is_new_epoch = False
        if self._cut is None:
            batches, tokens = self._get_batches(source, count, *args, **kwargs)
            self.is_on_way &= not batches
            return batches, _at_least_one(tokens)
        batches = list(islice(source, count))
        if not batches:
            return batches, None
        self.is_on_way = False
        trainer = self._trainer
        window = self._window = Window(self._data, self._cut, trainer.state.global_step, batches)
        if self._has_dropped:
            # The trainer has not counted the dropped batches, so it would not step after a short
            # last window.
            window.pad(count)
        self._fetch = lambda source, count: self._get_batches(source, count, *args, **kwargs)
        window.local_batches, tokens = self._fetch(
            iter(window.local_batches), len(window.local_batches)
        )
        if tokens is None or getattr(trainer, "loss_is_scaled_for_ga", None) is False:
            window.begin(self._role)
        else:
            window.begin(self._role, tokens.sum().long() if isinstance(tokens, Tensor) else tokens)
        # A shorter list would confuse the trainer's own count of micro-batches.
        batches, is_own = map(list, zip(*window.in_order(), strict=True))
        self._is_own = deque(is_own)
        # This keeps `scale` right whether the loss divides by tokens or by micro-batches.
        return batches, None if tokens is None else _at_least_one(tokens) * window.scale

    def _drop_skipped(self, source: Iterator[Any]) -> None:
        count = self._trainer.args.gradient_accumulation_steps
        due = self.skipped * count
        dropped = drop_batches(self._data, self._role, source, due)
        self._has_dropped |= dropped > 0
        self.skipped -= math.ceil(dropped / count)  # An epoch's last step may be short.

    def _step_if_own(self, *args: Any, **kwargs: Any) -> Any:
        if self._window is None or not self._is_own:  # A subclass has a loop of its own.
            self._window = None
            return self._step(*args, **kwargs)
        if self._is_own.popleft():
            loss = self._step(*args, **kwargs) * self._window.scale
            if self._window.lacks_other_parts and not self._is_own:
                self._add_other_parts(self._window, *args)
            return loss
        return torch.zeros((), device=self._trainer.args.device)

    def _add_other_parts(
        self, window: Window, model: Any, _: Any = None, tokens: Any = None
    ) -> None:
        """Completes the step's gradient with the micro-batches of machines that have left."""
        if not window.other_batches or window.is_padded:
            return
        other_batches, other_tokens = self._fetch(
            iter(window.other_batches), len(window.other_batches)
        )
        share = 1 / window.scale
        if tokens is not None:
            own_tokens = tokens / window.scale
            tokens = own_tokens + other_tokens
            if getattr(self._trainer, "loss_is_scaled_for_ga", None) is not False:
                share = float(own_tokens / tokens)
        for p in model.parameters():
            if p.grad is not None:
                p.grad.mul_(share)
        self._window = None
        for batch in other_batches:
            self._step(model, batch, tokens)

    def _scaled_backward(self, loss: Tensor, **kwargs: Any) -> Any:
        if self._window is None:
            return self._backward(loss, **kwargs)
        return self._window.backward(self._backward, loss, **kwargs)


def _call_unless(
    unless: Callable[[], bool], call: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    return None if unless() else call(*args, **kwargs)


def _at_least_one(tokens: Any) -> Any:
    """Keeps the loss finite if all labelled tokens of a step are on other machines."""
    return None if tokens is None else tokens + (tokens == 0)
