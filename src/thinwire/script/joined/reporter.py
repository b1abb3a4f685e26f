"""Tells the launcher how far the script is: step, loss, waits, and the signals that it has got."""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from threading import RLock, current_thread, main_thread
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from thinwire.base.streams import has_streams, mark
from thinwire.internals.torch import is_capturing
from thinwire.replica.site import local
from thinwire.script.joined.channel import HALTED, NOTIFIED, STOPPING, Channel, Status
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.loops import ExpectedEnd
from thinwire.script.joined.machine import MachineGroup
from thinwire.script.rounds import ScriptRounds

STOPS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
TRAINS_ON = 120.0
"""A script that still takes steps so many seconds after a signal to stop does not mean to stop."""
AFTER_A_NOTICE = 3
"""The same for so many steps after SIGUSR1 or SIGUSR2."""
MOST_HELD = 16
"""The most phases that a status names."""


class Reporter:
    """One process's reports. All ranks note their signals, and the first one reports the rest.

    Args:
        launcher: this machine's.
        data: this process's.
    """

    def __init__(self, launcher: Channel, data: MachineData) -> None:
        self._launcher, self._status, self._losses = launcher, Status(), LossSum()
        self._end, self._is_first = ExpectedEnd(data), False
        # The step of each optimizer that has rounds, and that of all before them.
        self._steps: dict[int, int] = {}
        self._earlier = self._since_notice = self._open_rounds = 0
        self._lock = RLock()
        self._stopping_since = math.inf

    def joins(self, machine: MachineGroup, taken: int, is_first: bool) -> None:
        """Notes that an optimizer with so many steps is about to join its run."""
        status, self._is_first = self._status, is_first
        self._launcher.mark(f"trains.{os.getpid()}")
        self._note_signals()
        status.first_step = taken if status.first_step < 0 else status.first_step
        self._count(machine.phase.optimizer, taken)
        self._wait_begins()

    def has_joined(self, machine: MachineGroup, rounds: ScriptRounds) -> None:
        """Follows the rounds of an optimizer that now has the run's model."""
        self._status.holds = [*self._status.holds, machine.phase.folder][-MOST_HELD:]
        self._status.round = rounds.round
        rounds.runner.on_begin.append(partial(self._count_rounds, 1))
        machine.on_round_end.append(partial(self._count_rounds, -1))
        rounds.runner.on_wait.append(lambda _: self._wait_begins(for_round=True))
        rounds.runner.on_applied.append(lambda report: self._round_ended(report.round))
        rounds.on_detach.callback(self._has_left, machine)
        self._wait_ends()

    def backward_begins(self, losses: Any) -> None:
        """Takes what the script gives to `backward()`."""
        if self._is_first:
            self._losses.add(losses)

    def scaler_steps(self, scaler: Any) -> None:
        """Takes the scale of a `GradScaler` out of this step's loss."""
        self._losses.unscale(scaler.scale)

    def stepped(self, optimizer: int, taken: int, last: int, worth: float) -> None:
        """Reports a step.

        Args:
            optimizer: the number of its optimizer.
            taken: that one's count of steps.
            last: the count at which a trainer has said that it ends; else 0.
            worth: what a step adds to that count.
        """
        self._note_signals()
        if not self._is_first:
            return
        status = self._status
        status.taken, status.worth = status.taken + 1, worth
        self._count(optimizer, taken)
        status.loss_sum, status.losses = self._losses.step_ends()
        own = max(self._steps.values())
        last = last or self._end.after_step(own)
        status.steps = last and self._earlier + max(last, own)
        self._forget_signals()
        self._wait_ends()

    def _count(self, optimizer: int, taken: int) -> None:
        self._steps[optimizer] = taken
        self._status.step = self._earlier + max(self._steps.values())

    def _has_left(self, machine: MachineGroup) -> None:
        status = self._status
        status.holds = [folder for folder in status.holds if folder != machine.phase.folder]
        self._wait_ends()

    def training_ends(self) -> None:
        """Notes that no optimizer has rounds; a further one counts its steps from here."""
        self._earlier, self._steps = self._status.step, {}
        self._end.forget()

    def _round_ended(self, round: int) -> None:
        status = self._status
        status.round, status.rounds = round + 1, status.rounds + 1
        self._wait_ends()

    def _count_rounds(self, more: int) -> None:
        """Ends a wait with the last late round: the script may evaluate before it applies that."""
        with self._lock:
            self._open_rounds += more
            if not self._open_rounds:
                self._wait_ends()

    def _wait_begins(self, for_round: bool = False) -> None:
        with self._lock:
            if self._is_first and (self._open_rounds or not for_round):
                self._status.waits_since = self._status.waits_since or time.monotonic()
                self._launcher.report(self._status)

    def _wait_ends(self) -> None:
        with self._lock:
            status = self._status
            if status.waits_since:
                status.waited += time.monotonic() - status.waits_since
            status.waits_since = 0.0
            if self._is_first:
                self._launcher.report(status)

    # Signals.

    def _note_signals(self) -> None:
        """Wraps the script's own handlers, since the launcher may not get the same signal."""
        for name in STOPS if current_thread() is main_thread() else ():
            handler = signal.getsignal(number := signal.Signals[name])
            if callable(handler) and getattr(handler, "func", None) is not _noted:
                signal.signal(number, partial(_noted, self._launcher, os.getpid(), handler))

    def _forget_signals(self) -> None:
        """Takes back a signal after which the script has trained on."""
        launcher, now = self._launcher, time.monotonic()
        self._since_notice = (self._since_notice + 1) * launcher.has(NOTIFIED)
        if self._since_notice > AFTER_A_NOTICE:
            launcher.unmark(NOTIFIED)
        stopping = launcher.is_stopping() and not (launcher.has(HALTED) or launcher.news().stop)
        self._stopping_since = min(self._stopping_since, now) if stopping else math.inf
        if now - self._stopping_since > TRAINS_ON:
            launcher.unmark(STOPPING)


def _noted(
    launcher: Channel,
    process: int,
    handler: Callable[[int, FrameType | None], Any],
    number: int,
    frame: FrameType | None,
) -> Any:
    if os.getpid() == process:  # A forked worker has inherited the handler.
        launcher.mark(f"signalled.{process}")
        launcher.mark(STOPPING, str(int(number)))
    return handler(number, frame)


class LossSum:
    """Adds up the losses of steps. Those of a card are read only once they have arrived."""

    def __init__(self) -> None:
        self._sum, self._steps = 0.0, 0
        # Of this step, as given and without a scaler's factor.
        self._given: Tensor | None = None
        self._unscaled: Tensor | None = None
        # On a card: the sum of so many steps; and one that is being copied, with its event.
        self._held: tuple[Tensor, int] | None = None
        self._coming: tuple[Tensor, int, Any] | None = None

    def add(self, losses: Any) -> None:
        """Takes the argument of a backward pass; only single numbers are losses."""
        for loss in losses if isinstance(losses, (list, tuple)) else (losses,):
            if not (isinstance(loss, Tensor) and loss.numel() == 1) or is_capturing():
                continue
            own = local(loss.detach())
            if type(own) is not Tensor or own.numel() != 1 or not own.is_floating_point():
                continue
            if own.device.type == "cpu" or has_streams(own.device):
                # A copy, since a CUDA graph overwrites its outputs.
                own = own.reshape(()).to(torch.float32, copy=True)
                given = self._given
                self._given = own if given is None or given.device != own.device else own + given

    def unscale(self, scale: Callable[[Tensor], Tensor]) -> None:
        """Divides this step's loss by the factor that `scale` multiplies with."""
        if (given := self._given) is not None and not is_capturing():
            self._given, self._unscaled = None, given / scale(torch.ones_like(given))

    def step_ends(self) -> tuple[float, int]:
        """Returns the sum of all finite losses that are known, and the number of their steps."""
        loss = self._given if self._unscaled is None else self._unscaled
        self._given = self._unscaled = None
        if loss is not None and loss.device.type == "cpu":
            self._count(float(loss), 1)
        elif loss is not None and not is_capturing():
            held, steps = self._held or (None, 0)
            self._held = loss, 1
            if held is not None and held.device == loss.device:
                self._held = loss + held, steps + 1
            if self._coming is not None and self._coming[2].query():
                self._count(float(self._coming[0]), self._coming[1])
                self._coming = None
            if self._coming is None:
                (total, steps), self._held = self._held, None
                self._coming = total.to("cpu", non_blocking=True), steps, mark(total.device)
        return self._sum, self._steps

    def _count(self, total: float, steps: int) -> None:
        if math.isfinite(total):
            self._sum, self._steps = self._sum + total, self._steps + steps
