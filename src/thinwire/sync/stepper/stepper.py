"""`Stepper` runs everything between a complete gradient and the next step, in any kind of loop.

A caller knows the loop, and tells the stepper where it is:

    stepper.meet()                      if `manager.is_needed()`; may return a state to load
    stepper.last_pass_begins(...)       optional: buckets leave during the backward pass
    stepper.gradient_is_complete(...)   stops the step's timer
    stepper.all_reduce(gradient)        in a group: the gradients become the mean
    stepper.trains_alone()              otherwise; `rehearse` follows if `rehearsal` is set
    stepper.script_resumes()            starts the timer again
    stepper.optimizer_steps(...)        lets a measurement of the harm see the step
    optimizer.step()
    stepper.step_ends(...)              compares and repairs the weights when that is due

`meet` is the rendezvous in which machines form a group. A *steady* step only sends its gradient and
a small *frame* of metadata. Measurements, plans and the status are updated in *reviews*, which are
occasional exchanges that also carry each machine's timings; see membership/review.py.

An *exchange* is one all-reduce; a step has one for each `GradientMean`, which holds the buffers for
some tensors. A *check* lets the machines compare their weights, and a *repair* copies the leader's
weights to the others. The *harm* is what compression costs the loss.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple, Protocol

import torch
from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.algorithm.step_report import StepReport
from thinwire.base.ending import has_failed
from thinwire.base.own_time import OWN_TIME
from thinwire.base.platforms import linux
from thinwire.base.private_apis.torch import is_capturing
from thinwire.coordination.machine.channel import Status
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.timer import KEPT_STEPS, MIN_STEPS, StepTimer, StepTimes, TimedStep
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError
from thinwire.sync.harm.probe import HarmProbe
from thinwire.sync.harm.rehearsal import Rehearsal
from thinwire.sync.manager import Manager
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.membership.member import Setup
from thinwire.sync.membership.review import MAX_INTERVAL, Measurements
from thinwire.sync.reducer.checksums import are_finite
from thinwire.sync.reducer.frames import (
    BatchLabel,
    Frames,
    GradientInfo,
    ReplicaCheck,
    Report,
    StepFrame,
    StepHeader,
    StepSample,
)
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.means import Means
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.reducer.skips import SkipWatch
from thinwire.sync.reducer.statistics import read_statistics, write_statistics
from thinwire.sync.state.drift import make_drift_check, sample_of
from thinwire.sync.state.repair import Occasion
from thinwire.sync.stepper.summary import StepSummary

MAX_EXCHANGES_OF_STEP = 16
"""A script that exchanges more often without a step is timed as if it had taken one."""


class Caller(Protocol):
    """The callbacks that a stepper needs from its loop. None of them runs in a steady step."""

    def workload(self) -> Workload:
        """Returns the workload that the next shares must fit."""

    def unread(self) -> Sequence[int]:
        """Returns `StepReport.unread`: the first position at which new shares could apply."""

    def compared_tensors(self, optimizer: int) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        """Returns the weights and the buffers that the machines compare after some steps."""

    def shared_tensors(self, optimizer: int) -> Mapping[str, Tensor]:
        """Returns the tensors that a repair overwrites; empty if there is no model."""

    def bytes_on_link(self) -> Sequence[int]:
        """Returns the bytes that this machine has sent and received."""

    def carries_state(self) -> bool:
        """Returns whether the model may carry a hidden state from each batch to the next."""


class LoggedStep(NamedTuple):
    """The log record of an optimizer's step; `gradient_bits` is None if the machine is alone."""

    optimizer: int
    machines: int = 1
    gradient_bits: float | None = None
    skipped: bool = False


class StepRecorder(Protocol):
    """The interface of common/step_log.py, which documents each method."""

    def step_ends(self, step: LoggedStep, status: Status) -> None: ...

    def close(self) -> None: ...


class StepperOptions(NamedTuple):
    """The settings of a stepper.

    Args:
        device: where the model computes.
        data_advice: what the user should do if the machines read different batches.
        open_disk: opens this machine's own folder for training states.
        speed: the value of `thinwire run --speed`.
        log: writes the file of `--log`.
        averages_statistics: whether running statistics become the mean of all machines.
        ends_at_signal: whether a script that has got a signal must not wait for a repair.
    """

    device: torch.device
    data_advice: str
    open_disk: Callable[[], Driver]
    speed: float = 0.0
    log: StepRecorder | None = None
    averages_statistics: bool = True
    ends_at_signal: bool = False


class Gradient(NamedTuple):
    """This machine's gradient for one exchange.

    Args:
        optimizer: the number under which its weights are compared and its steps are logged.
        mean: the number of its `GradientMean`.
        params: the tensors whose `grad` attributes make up the gradient.
        step: the number by which messages name the gradient's step.
        divisor, is_whole, is_scaled, rates, losses, joined_at, passes: see `GradientInfo`.
        loss_scale: the factor by which the gradient is still scaled. The mean is scaled by it, too.
        is_sum: whether the gradient has not been divided by `divisor`.
        statistics: the running statistics that are averaged along with the gradient.
        label: identifies the gradient's batch.
        data: a checksum of the data, if `Stepper.has_check`.
        has_stepped: see `MeanPlacement.new_mean`.
        loss_key, loss_factor: the gradient is that of this key of `losses`, times the factor.
    """

    optimizer: int
    mean: int
    params: Sequence[Tensor]
    step: int
    divisor: float = 0.0
    is_whole: bool = False
    is_scaled: bool = False
    rates: Sequence[float | None] = ()
    losses: Sequence[tuple[int, float]] = ()
    joined_at: int = 0
    passes: int = 0
    loss_scale: float = 1.0
    is_sum: bool = False
    statistics: Sequence[Tensor] = ()
    label: BatchLabel = BatchLabel()
    data: int = 0
    has_stepped: bool = False
    loss_key: int | None = None
    loss_factor: float = 1.0


class Reduced(NamedTuple):
    """The result of an exchange.

    Args:
        frames: the frames of all members. If `frames.is_void`, no gradient has changed.
        has_statistics: whether the running statistics have been replaced by their mean.
        is_skipped: whether all gradients are NaN, since some machine's gradient was not finite.
    """

    frames: Frames
    has_statistics: bool = False
    is_skipped: bool = False


@dataclass
class _OptimizerState:
    """A stepper's state for one optimizer.

    Args:
        skips: tracks the optimizer's skipped steps.
        check: the check to send in the optimizer's next frame.
        mean: the number of the most recently used mean. A newcomer has no other mean yet.
        steps_left: the number of steps that the loop expected to remain after the latest step.
        logged: how the optimizer has taken the current step; None if the machine was alone.
    """

    skips: SkipWatch
    check: ReplicaCheck | None = None
    mean: int = 0
    steps_left: int | None = None
    logged: LoggedStep | None = None


class Stepper:
    """Takes one machine's synchronous steps.

    Args:
        setup, plans: the arguments of the `Manager`.
        caller: the training loop's callbacks.
        means, times: the gradient means and the step times. Both belong to the loop's replica,
            which stores the means, and estimates costs from the times.
        tracker: keeps the status for the launcher.
        options: the stepper's settings.

    Attributes:
        manager: meets the other machines, and exchanges with them.
        timer: times the script's work in each step.
        repaired: the optimizers whose weights a repair has replaced since `take_repaired`.
    """

    def __init__(
        self,
        setup: Setup,
        plans: Sequence[Plan],
        caller: Caller,
        means: Means,
        times: StepTimes,
        tracker: StatusTracker,
        options: StepperOptions,
    ) -> None:
        self.manager = Manager(setup, plans)
        self.timer = StepTimer(options.device, self._add_timed_step)
        self.repaired: set[int] = set()
        # The measurement of compression's harm that the last exchange has begun, if any.
        self._probe: HarmProbe | None = None
        self._forecast: Rehearsal | None = None
        self._member = self.manager.member
        self._channel = setup.channel
        self._clock = setup.driver.system.monotonic
        self._caller = caller
        self._means = means
        self._times = times
        self._tracker = tracker
        self._options = options
        self._host = crc32(boot_id.encode()) if (boot_id := linux.boot_id()) else 0
        self._may_be_virtual = not linux.is_bare_metal()
        self._measurements = Measurements(self._report, caller.workload)
        self._summary = StepSummary(times, options.data_advice)
        self._log = options.log
        self._optimizers: defaultdict[int, _OptimizerState] = defaultdict(
            lambda: _OptimizerState(SkipWatch(setup.identity.machine))
        )
        # The mean and the script's count of steps at each exchange of the present step.
        self._exchanges: list[tuple[int, int]] = []
        self._is_exclusive = False
        # For the latest steps, the seconds that one machine would need for their shared work.
        self._shared_work = deque([0.0], maxlen=KEPT_STEPS)
        self._samples: deque[StepSample] = deque(maxlen=MAX_INTERVAL + MIN_STEPS)
        self._previous_step: TimedStep | None = None
        self._group_name = ""
        self._first_step: tuple[float, float] | None = None
        setup.driver.on_transfer = tracker.set_moving
        self._member.transfers.on_change = tracker.set_transfer

    # Before an exchange.

    def meet(self) -> CatchUp | None:
        """Runs `Manager.meet`. If the result has a state, the caller loads its means, too."""
        if self.manager.stands_by:
            self._tracker.status.share = 0.0
        with self.waiting():
            catch_up = self.manager.meet()
        if catch_up is not None and catch_up.state is not None:
            self._forget_checks()
        if self._member.group is None:
            self._tracker.status.exchange = ()
        return catch_up

    def note_first_step(self, began_at: float, seconds: float) -> None:
        """Lets the speedup include the training's first step, if that is taken with others.

        Args:
            began_at: when the script got its first batch.
            seconds: how long the script's own work in that step has taken.
        """
        self._first_step = began_at, seconds

    def last_pass_begins(self, mean: int, contribution: Contribution) -> None:
        """Lets a backward pass send the buckets of a mean, if that mean exists already."""
        if (gradient_mean := self._means.by_number.get(mean)) is not None:
            self.manager.backward_begins(gradient_mean, contribution)

    def gradient_is_complete(self, mean: int, steps: int, fraction: float, plan: int) -> None:
        """Stops the timer before an exchange.

        A timed step ends when the same optimizer reaches an exchange again after it has stepped.

        Args:
            mean: the number of the gradient's mean.
            steps: the number of steps that the gradient's optimizer has taken.
            fraction: the fraction of the step that this machine has computed.
            plan: the number of the plan that has assigned that fraction.
        """
        exchanges = self._exchanges
        has_stepped = [count for number, count in exchanges if number == mean and count != steps]
        if has_stepped or len(exchanges) >= MAX_EXCHANGES_OF_STEP:
            group = self._member.group
            step = TimedStep(
                fraction, plan, has_evaluated=False, is_beside_round=False,
                is_exclusive=self._is_exclusive, exchange=group.index - 1 if group else -1,
            )  # fmt: skip
            self.timer.step_ends(step)
            self._shared_work.append(0.0)
            self._means.step_is_complete([number for number, _ in exchanges])
            self._exchanges = []
        elif exchanges:
            self.timer.mark_exchange()
        self._exchanges.append((mean, steps))

    def _add_timed_step(self, step: TimedStep) -> None:
        """Receives a step from the timer, and completes the previous step's `StepSample`."""
        self._times.add(step)
        # The exchange that precedes this step has ended the previous one.
        previous = self._previous_step
        self._previous_step = step
        if step.exchange < 0 or previous is None:
            return
        script = previous.seconds - previous.own  # `own` is thinwire's work in the step.
        overhead = previous.own + step.waited
        sample = StepSample(step.exchange, previous.plan, script, overhead, previous.fraction)
        self._samples.append(sample)
        self._summary.add_sample(sample)

    def step_is_fast_forwarded(self) -> None:
        """Records a step that the script runs without training, since the run has taken it."""
        self._exchanges = []
        self._first_step = None

    # An exchange.

    def has_check(self, optimizer: int) -> bool:
        """Returns whether an optimizer's next frame compares the machines' weights and data."""
        return self._optimizers[optimizer].check is not None

    def all_reduce(self, gradient: Gradient) -> Reduced | None:
        """Replaces a gradient by the mean of all machines.

        Returns:
            None if the other machines are gone. The gradient is then unchanged.

        Raises:
            ConfigError: this machine must leave the run.
        """
        state = self._optimizers[gradient.optimizer]
        state.mean = gradient.mean
        mean = self._means.of(gradient.mean, gradient.params, gradient.has_stepped)
        bits = self._member.bits
        # A probe's result travels one exchange later, so that the host never waits for a GPU.
        reading = self._probe.reading() if self._probe else None
        self._probe = None
        probe = self._new_probe(mean) if gradient.divisor else None
        info = GradientInfo(
            layout=mean.layout,
            divisor=gradient.divisor,
            rates=gradient.rates,
            is_whole=gradient.is_whole,
            losses=gradient.losses,
            is_scaled=gradient.is_scaled,
            joined_at=gradient.joined_at,
            passes=gradient.passes,
        )
        check = state.check and state.check._replace(data=gradient.data)
        state.check = None
        header = StepHeader(info, gradient.label, check=check, harm=reading)
        frame = StepFrame(header, read_statistics(gradient.statistics))
        self._tracker.wait_begins()
        try:
            exchanged = self.manager.all_reduce(
                mean, frame, gradient.loss_scale, self._measurements, gradient.is_sum
            )
        finally:
            self._tracker.wait_ends()
        if exchanged is None:
            self._renew_status()
            return None
        frames = exchanged.frames
        if not frames.is_void:
            self._summarize(frames, bits, has_check=check is not None)
        if frames.reports or self._member.group is None:
            self._renew_status()
        if frames.is_void:
            return Reduced(frames)
        if probe is not None and not frames.overflows:
            self._continue_probe(probe, gradient, frames)
        has_statistics = bool(gradient.statistics) and self._options.averages_statistics
        has_statistics = has_statistics and write_statistics(gradient.statistics, frames)
        is_skipped = state.skips.is_skipped(frames, gradient.step)
        if is_skipped and (reason := state.skips.why_leave):
            raise ConfigError(reason)
        was_skipped = state.logged is not None and state.logged.skipped
        state.logged = LoggedStep(gradient.optimizer, len(frames), bits, is_skipped or was_skipped)
        return Reduced(frames, has_statistics, is_skipped)

    def _new_probe(self, mean: GradientMean) -> HarmProbe | None:
        group = self._member.group
        if group is None or not self._member.guard.is_probe_due(group.index):
            return None
        return HarmProbe(mean, group.index + self._member.machine)

    def _continue_probe(self, probe: HarmProbe, gradient: Gradient, frames: Frames) -> None:
        losses = frames.mean_of_losses()
        loss = 0.0 if gradient.loss_key is None else losses.get(gradient.loss_key, 0.0)
        probe.mean_arrives(
            factor=(1.0 if gradient.is_sum else gradient.divisor) / gradient.loss_scale,
            divisor=gradient.divisor,
            total_divisor=sum(frames.infos[machine].divisor for machine in frames.counted),
            loss_scale=gradient.loss_scale,
            loss=loss * gradient.loss_factor,
        )
        self._probe = probe

    def optimizer_steps(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs before the first of the optimizers that apply the last exchange's mean."""
        if self._probe is not None and not is_capturing():
            with OWN_TIME:
                self._probe.optimizer_steps(optimizers)
        if (rehearsal := self._forecast or self._member.rehearsal) is not None:
            rehearsal.optimizer_steps(optimizers)

    # A step alone.

    @property
    def rehearsal(self) -> Rehearsal | None:
        """What finds the fewest bits while this machine trains alone; None if nothing does."""
        return self._forecast or self._member.rehearsal

    def begin_forecast(self) -> Rehearsal:
        """Rehearses in all further steps, for `thinwire plan`."""
        self._forecast = Rehearsal()
        return self._forecast

    def rehearse(
        self, mean: int, params: Sequence[Tensor], has_stepped: bool, loss: float, loss_scale: float
    ) -> None:
        """Compresses the gradients of a step alone; see `Gradient` for the arguments."""
        rehearsal = self.rehearsal
        if rehearsal is not None and are_finite(p.grad for p in params if p.grad is not None):
            rehearsal.compress(self._means.of(mean, params, has_stepped), loss, loss_scale)

    def trains_alone(self) -> None:
        """Records a step alone, and frees the gradient buffers, since a full batch needs memory."""
        self._member.follow_rehearsal()
        if (self._forecast or self._member.rehearsal) is None:
            self._means.clear()
        self._probe = None
        self._forget_checks()
        self._summary.is_alone()
        self._first_step = None

    def script_resumes(self) -> None:
        """Starts the timer again, after an exchange or a step alone."""
        if len(self._exchanges) > 1:  # Only a step's first exchange begins a new timed step.
            self.timer.mark_exchange()
            return
        self._is_exclusive = self._member.group is None or self.manager.await_turn()
        self.timer.step_begins()

    def _summarize(self, frames: Frames, bits: float, has_check: bool) -> None:
        summary = self._summary
        summary.widths.exchange_ends(bits, is_step=len(self._exchanges) == 1)
        if frames.reports or frames.readings or bits != self._member.bits:
            summary.widths.log_choice(self._member.bits, self._member.guard)
        if len(self._exchanges) == 1:
            now = self._clock()
            summary.step_ends(now)
            if self._first_step is not None:
                began_at, seconds = self._first_step
                summary.add_first_step(now - began_at, seconds)
                self._first_step = None
        if has_check:
            summary.compare_data(frames)
        if frames.reports:
            plan = self._member.assignment.newest
            summary.review_ends(frames.reports, plan.number, self.manager.reviewer)

    def _report(self) -> Report:
        """Returns this machine's measurements for a review.

        The report has no step times until `MIN_STEPS` steps have been timed.
        """
        times = self._times
        group = self._member.group
        if group is not None and group.view.group != self._group_name:
            self._group_name = group.view.group
            self._samples.clear()  # Each group numbers its exchanges from 0.
        step = StepReport(
            plan=times.steps[-1].plan if times.steps else 0,
            speed=self._options.speed,
            unread=self._caller.unread(),
            span=self._summary.span(),
        )
        if len(times.steps) < MIN_STEPS:
            return Report(step, host=self._host, may_be_virtual=self._may_be_virtual)
        seconds, fraction = times.quick()
        whole, is_measured = times.whole()
        step = step._replace(
            seconds=seconds, fraction=fraction, whole=whole, is_measured=is_measured
        )
        return Report(
            step,
            samples=[*self._samples],
            contention=times.contention(),
            host=self._host,
            solo_steps=times.solo_steps,
            shared_work=median(self._shared_work),
            may_be_virtual=self._may_be_virtual,
            is_contention_clear=times.is_contention_clear,
            was_timed_alone=times.was_timed_alone,
            is_whole_current=times.is_whole_current,
            carries_state=self._caller.carries_state(),
        )

    def _renew_status(self) -> None:
        self._tracker.status.exchange = self.manager.exchange_status()
        self._tracker.status.compression = self._summary.widths.status().numbers()
        self._tracker.status.traffic = self._caller.bytes_on_link()

    def _forget_checks(self) -> None:
        for state in self._optimizers.values():
            state.check = None

    # Waits within a step.

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Returns a context in which the launcher shows the script as waiting for others."""
        self._tracker.wait_begins()
        try:
            with OWN_TIME:
                yield
        finally:
            self._tracker.wait_ends()

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """Returns a context, between two exchanges, that does not count toward the step's time."""
        self.timer.mark_exchange()
        try:
            with OWN_TIME:
                yield
        finally:
            self.timer.mark_exchange()

    def add_shared_work(self, seconds: float) -> None:
        """Records how long one machine alone would have needed for a shared `untimed` block."""
        self._shared_work[-1] += seconds

    # Between two steps.

    def step_ends(
        self,
        optimizer: int,
        step: int,
        steps_left: int | None,
        place: object,
        may_wait: bool = True,
    ) -> None:
        """Runs after each training step, including a skipped one.

        Args:
            optimizer: the number of the optimizer that has stepped.
            step: the number of steps that the optimizer has taken.
            steps_left: the number of steps that the loop still expects to take; None if unknown.
            place: identifies the step's batch, which several optimizers may share.
            may_wait: False while a CUDA graph is captured.
        """
        if self._probe is not None and not is_capturing():
            with OWN_TIME:
                self._probe.step_ends()
        if (rehearsal := self._forecast or self._member.rehearsal) is not None:
            rehearsal.step_ends()
        state = self._optimizers[optimizer]
        logged = state.logged
        state.logged = None
        if self._member.group is not None and may_wait:
            was_skipped = logged is not None and logged.skipped
            self._keep_weights_equal(optimizer, step, steps_left, was_skipped)
        if logged is not None:
            self._summary.count_step(optimizer, place)
        if self._log is not None:
            if logged is not None:
                self._tracker.status.traffic = self._caller.bytes_on_link()
            self._log.step_ends(logged or LoggedStep(optimizer), self._tracker.status)

    def _keep_weights_equal(
        self, optimizer: int, step: int, steps_left: int | None, was_skipped: bool
    ) -> None:
        """Repairs what the last check has found, and prepares the next check if one is due."""
        state = self._optimizers[optimizer]
        is_last = state.steps_left == 1 and steps_left == 0
        is_next_to_last = steps_left == 1 and state.steps_left != 1
        state.steps_left = steps_left
        self.repair(Occasion(optimizer, is_final=is_last))
        if is_next_to_last:
            self.manager.request_review()  # So that the last line of the log covers all steps.
        # Weights that are not finite first show as an overflow.
        is_due = self.manager.repairs.step_ends(optimizer) or was_skipped or is_next_to_last
        if is_due and state.mean in self._means.by_number:
            weights, buffers = self._caller.compared_tensors(optimizer)
            check = make_drift_check(step, optimizer, weights, buffers)
            state.check = self.manager.repairs.with_moves(check)

    def repair(self, occasion: Occasion) -> None:
        """Gives the model the leader's weights, if the machines have drifted apart too far."""
        if not self.manager.repairs.is_due(occasion):
            return
        # A signal handler may save during an exchange.
        if self._tracker.status.waits_since:
            return
        if self._options.ends_at_signal and self._channel.was_signalled():
            return
        if not (tensors := self._caller.shared_tensors(occasion.optimizer)):
            return
        with self.untimed(), self.waiting():
            received = self.manager.repair(occasion, tensors)
        if not received:
            return
        # The tensors include those that other optimizers train in the same model.
        numbers = [
            n for n, state in self._optimizers.items() if state.mean in self._means.by_number
        ]
        weights = {number: self._caller.compared_tensors(number)[0] for number in numbers}
        before = {number: sample_of(weights[number]) for number in numbers}
        for name, tensor in tensors.items():
            if name in received and received[name].shape == tensor.shape:
                tensor.data.copy_(received[name])  # Another optimizer's graph may still hold it.
                self.repaired.add(occasion.optimizer)
        for number in numbers:
            after = sample_of(weights[number])
            self.manager.repairs.weights_are_replaced(number, before[number], after)

    def take_repaired(self) -> list[int]:
        """Returns `repaired`, and empties it."""
        repaired = [*self.repaired]
        self.repaired.clear()
        return repaired

    # The end.

    def store_on_disk(self) -> None:
        """Stores the state on this machine's own disk. A signal handler may call this."""
        self.manager.store_on_disk(self._options.open_disk)

    def training_ends(self) -> None:
        """Logs the traffic and the speedup of the synchronous steps."""
        traffic = self._caller.bytes_on_link()
        if self._member.has_met:
            self._tracker.status.traffic = traffic
            self._tracker.status.compression = self._summary.widths.status().numbers()
        sent, received = traffic
        is_complete = not (has_failed() or self._member.setup.channel.is_stopping())
        self._summary.log_end(sent, received, is_complete)

    def close(self) -> None:
        """Leaves the run, and closes the `--log` file."""
        try:
            self.manager.close()
        finally:
            if self._log is not None:
                self._log.close()
