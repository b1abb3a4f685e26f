"""Reports the script's step, loss, waiting time and received signals to the launcher.

The *launcher* is the `thinwire run` process beside the script. It reads a status and marker files
from their *channel*, a private folder. An optimizer has *rounds* if it takes local steps. A script
that is behind the run *fast-forwards*: it runs the steps that the run has taken, without training.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from threading import current_thread, get_ident, main_thread
from types import FrameType
from typing import Any

from thinwire.base.ending import has_failed
from thinwire.base.log import LOG
from thinwire.base.platforms import STOP_SIGNALS
from thinwire.base.warning import LOGGED
from thinwire.coordination.machine.channel import HALTED, NOTIFIED, STOPPING, TRAINED, Channel
from thinwire.coordination.machine.polled import PolledChannel
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.join_protocol.rounds.status import RoundStatusTracker
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.sample_counts import SampleCounts
from thinwire.script.join_mode.process.store import own_training
from thinwire.script.join_mode.progress.forward_watch import ForwardWatch
from thinwire.script.loops import TotalStepsEstimator
from thinwire.script.losses import LossSum
from thinwire.script.precision import LossWatch
from thinwire.script.rounds import ScriptRounds
from thinwire.sync.common.catch_up import CatchUpWatch

STOP_TIMEOUT = 120.0
"""A script that still takes steps this many seconds after a stop signal does not intend to stop."""
MAX_STEPS_AFTER_NOTICE = 3
"""A script that takes more steps than this after SIGUSR1 or SIGUSR2 does not intend to stop."""
HANDLER_INTERVAL = 0.02
FIRST_STEPS = 16
"""After this many steps, new signal handlers are detected only every `HANDLER_INTERVAL` seconds."""
ENDS_BEHIND = (
    "the script has ended, but lacks steps of the run, so its results are not the run's. Let it "
    "resume from a checkpoint with its optimizer's state, or start a new run with --fresh"
)


class Reporter:
    """Reports for one process. Every rank records its signals, and rank 0 reports the rest.

    An optimizer starts with `begins`, or with `joins` and `has_joined` if it has rounds. Each step
    calls `backward_begins` for its passes, and `stepped`. `training_ends` and `script_ends` follow.

    Args:
        channel: the channel to this machine's launcher.
        data: the objects that follow the script's data.
        counts: the sample counts of all machines.

    Attributes:
        catch_up: holds back the script's output while it fast-forwards to the run's step.
    """

    def __init__(self, channel: PolledChannel, data: MachineData, counts: SampleCounts) -> None:
        self.catch_up = CatchUpWatch(channel, data.machine, lambda: data.sweeps.is_nested)
        self._data = data
        self._counts = counts
        self._channel = channel
        self.tracker = RoundStatusTracker(channel)
        self._status = self.tracker.status
        self._losses = LossSum()
        self._watch: ForwardWatch | None = None
        self._loss_watch = LossWatch() if data.machines > 1 else None
        self._total_estimator = TotalStepsEstimator(data.sweeps.batches_of_epoch)
        # The step of each optimizer that has rounds, and the steps of all trainings before them.
        self._steps: dict[int, int] = {}
        self._earlier_steps = 0
        self._calls = 0
        self._steps_since_notice = 0
        self._wrapped_at = -math.inf
        self._stopping_since = math.inf

    def joins(self, protocol: JoinProtocol, steps: int, is_first: bool) -> None:
        """Records that an optimizer with this step count is about to join its run."""
        self.begins(protocol.phase.optimizer, steps, is_first)
        self.tracker.joins(protocol, steps)

    def begins(self, optimizer: int, steps: int, is_first: bool) -> None:
        """Records that the optimizer with this number is about to train, with or without rounds."""
        self.tracker.reports = is_first
        if is_first and self._watch is None:
            self._watch = ForwardWatch(
                get_ident(), lambda: self._status.taken, self.tracker.shows_life
            )
            self._watch.start()
        self._earlier_steps = max(self._earlier_steps, own_training().steps)
        self._channel.mark(f"trains.{os.getpid()}")
        self._channel.start()
        self._wrap_signal_handlers()
        self._count(optimizer, steps)
        if self._loss_watch is not None:
            self._loss_watch.training_begins()
        self.tracker.begins(steps)

    def has_joined(self, protocol: JoinProtocol, rounds: ScriptRounds) -> None:
        """Follows the rounds of an optimizer that now has the run's model."""
        self.tracker.has_joined(protocol, rounds.runner)
        rounds.on_other_pass.append(self.tracker.shows_life)
        rounds.on_detach.callback(self.tracker.has_left, protocol)

    def backward_begins(self, losses: Any) -> None:
        """Records the losses that the script passes to `backward()`."""
        if self.tracker.reports:
            self._losses.add(losses)
            if self._loss_watch is not None:
                self._loss_watch.look_at(losses)

    def scaler_steps(self, scaler: Any) -> None:
        """Removes the scale of a `GradScaler` from this step's loss."""
        self._losses.unscale(scaler.scale)

    def is_behind(self, steps: int, trains: bool) -> None:
        """Records by how many steps the run is ahead. A step that does not train has no loss."""
        self._status.behind = steps
        if not trains:
            self._losses.drop_step()

    def stepped(self, optimizer: int, step_count: int, last_step: int, weight: float) -> None:
        """Reports a step.

        Args:
            optimizer: the number of the optimizer that has stepped.
            step_count: that optimizer's step count.
            last_step: the step count at which a trainer has said that it ends, or 0.
            weight: how much one step adds to the step count.
        """
        self._calls += 1
        now = time.monotonic()
        if self._calls <= FIRST_STEPS or now > self._wrapped_at + HANDLER_INTERVAL:
            self._wrap_signal_handlers()
        if not self.tracker.reports:
            return
        if self._calls == FIRST_STEPS:
            self.catch_up.script_trains()
        status = self._status
        status.taken += 1
        status.step_weight = weight
        status.left_out = self._counts.missed
        status.warnings = {**LOGGED}
        self._count(optimizer, step_count)
        status.loss_sum, status.losses = self._losses.step_ends()
        # Only training with rounds is watched for divergence. `holds` lists the run's models that
        # this process has, and `alone` those whose newest version is only on this machine.
        if self._loss_watch is not None and status.holds and not status.alone:
            self._loss_watch.step_ends(status.loss_sum, status.losses)
        step = max(self._steps.values())
        last_step = last_step or self._total_estimator.after_step(step)
        status.steps = self._earlier_steps + max(last_step, step) if last_step else 0
        self._forget_signals(now)
        self.tracker.step_ends()

    def follow_catch_up(self, was_fast_forwarded: bool, is_behind: bool) -> None:
        """Runs after each step that has not trained, and after the next one that has.

        Args:
            was_fast_forwarded: whether the script has run the step without training.
            is_behind: whether the weights still belong to a later step.
        """
        step = self._status.step
        if was_fast_forwarded:
            self.catch_up.step_is_fast_forwarded(max(1, step))
        if not is_behind:
            last_fast_forwarded = step if was_fast_forwarded else step - 1
            self.catch_up.end(last_fast_forwarded, logs=self.tracker.reports)
        elif self._data.activity.fit is None:  # A trainer skips the steps, and their checkpoints.
            self.catch_up.hold_output(logs=self.tracker.reports)

    def script_ends(self, is_behind: bool) -> None:
        """Records the script's end, which is a failure if it has not reached the run's step."""
        is_behind |= self.catch_up.holds_output
        step = self._status.step
        last_fast_forwarded = step if is_behind else step + self._status.behind
        self.catch_up.end(last_fast_forwarded, self.tracker.reports)
        if not self.tracker.reports or has_failed() or self._channel.was_signalled():
            return
        if is_behind:
            LOG.error(ENDS_BEHIND)
            self._channel.mark(f"error.{os.getpid()}", ENDS_BEHIND.partition(". ")[0])
        else:
            # The command's next process then starts a new training.
            self._channel.mark(TRAINED, str(own_training()._replace(steps=step)))

    def _count(self, optimizer: int, steps: int) -> None:
        self._steps[optimizer] = steps
        self._status.step = self._earlier_steps + max(self._steps.values())

    def training_ends(self) -> None:
        """Records that no optimizer has rounds. A later optimizer counts its steps from here."""
        self._earlier_steps = self._status.step
        self._steps = {}
        self._total_estimator.forget()

    # Signals.

    def _wrap_signal_handlers(self) -> None:
        """Wraps the script's own handlers, since the launcher may not get the same signal."""
        if current_thread() is not main_thread():
            return
        self._wrapped_at = time.monotonic()
        for number in STOP_SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler) and getattr(handler, "func", None) is not _record_signal:
                signal.signal(number, partial(_record_signal, self._channel, os.getpid(), handler))

    def _forget_signals(self, now: float) -> None:
        """Withdraws a signal if the script has continued to train after it."""
        channel = self._channel
        self._steps_since_notice = self._steps_since_notice + 1 if channel.is_notified() else 0
        if self._steps_since_notice > MAX_STEPS_AFTER_NOTICE:
            channel.unmark(NOTIFIED)
        # A stop that `thinwire stop` has asked for is never withdrawn.
        if channel.is_stopping() and not (channel.has(HALTED) or channel.view().stop):
            self._stopping_since = min(self._stopping_since, now)
        else:
            self._stopping_since = math.inf
        if now - self._stopping_since > STOP_TIMEOUT:
            channel.unmark(STOPPING)


def _record_signal(
    channel: Channel,
    process: int,
    handler: Callable[[int, FrameType | None], Any],
    number: int,
    frame: FrameType | None,
) -> Any:
    if os.getpid() == process:  # A forked worker has inherited the handler.
        channel.mark(f"signalled.{process}")
        channel.mark(STOPPING, str(int(number)))
    return handler(number, frame)
