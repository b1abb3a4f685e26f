"""One process's synchronous steps, for all its optimizers.

A machine's first rank runs the protocol. DDP has averaged the gradients inside the machine by then,
so the other ranks only receive the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple, TypeVar

import torch
from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.algorithm.waits import Wait
from thinwire.base import host
from thinwire.base.command import command_options
from thinwire.base.ending import has_failed
from thinwire.base.host import Bytes
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning, warn_once
from thinwire.bucket.calls import StoreCoroutine, unless_stopped
from thinwire.bucket.driver import followed_steps
from thinwire.bucket.metadata import StepReport
from thinwire.errors import ConfigError, FrameError
from thinwire.gradients.codec import encoded_bytes
from thinwire.internals.torch import copy_each, default_store, is_capturing
from thinwire.join_mode.machine.channel import Channel
from thinwire.join_mode.plans.dealer import MAX_READ_AHEAD
from thinwire.join_mode.plans.plan import Plan, plans_in, stored_plans
from thinwire.join_mode.rounds.status import StatusTracker
from thinwire.join_mode.state.phases import Phase
from thinwire.join_mode.steps.admission import Outlook
from thinwire.join_mode.steps.choice import StepCosts
from thinwire.join_mode.steps.frames import GradientInfo, StepFrame, StepHeader
from thinwire.join_mode.steps.mean import (
    GradientMean,
    mean_of_losses,
    mean_of_statistics,
    prepare_gradients,
)
from thinwire.join_mode.steps.protocol import CatchUp, SyncProtocol, is_wanted
from thinwire.join_mode.steps.repair import Occasion, Weights
from thinwire.join_mode.steps.states import TrainingState, steps_in
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.replica.held import params_of
from thinwire.runtime.pacer import round_seconds
from thinwire.script.ending import all_agree
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.optimizers.ddp import store_key
from thinwire.script.joined.optimizers.learned import set_rates
from thinwire.script.joined.optimizers.plain_steps import RANKS_TIMEOUT, TRAINED_INTERVAL
from thinwire.script.joined.optimizers.state import training_in
from thinwire.script.joined.process.broadcast import broadcast_tensors, broadcast_value
from thinwire.script.joined.process.machine import bytes_on_link, own_identity, own_ranks
from thinwire.script.joined.process.store import of_first_rank, open_driver, own_training
from thinwire.script.joined.split.part import StepPart
from thinwire.script.joined.split.timer import MIN_STEPS, StepTimer, StepTimes, TimedStep
from thinwire.script.joined.synchronous.equalizer import Equalizer
from thinwire.script.joined.synchronous.gradients import have_changed
from thinwire.script.joined.synchronous.memory import MeanPlacement
from thinwire.script.joined.synchronous.overlap import BackwardOverlap
from thinwire.script.joined.synchronous.replica import ScriptReplica, Trained
from thinwire.script.joined.synchronous.skips import SkipWatch
from thinwire.script.joined.synchronous.step_log import LoggedStep, StepLog
from thinwire.script.joined.synchronous.summary import StepSummary
from thinwire.script.joined.synchronous.support import asked_for, setting

R = TypeVar("R")
MAX_EXCHANGES_OF_STEP = 16
"""A script that exchanges more often without a step is timed as if it had taken one."""
CHANGED_BEFORE_MEAN = (
    "at step %d the script has changed its gradients before the machines had averaged them, so "
    "that change has seen only this machine's part. This happens at a first step, and at one with "
    "fewer backward passes than usual. To avoid it, clip with torch.nn.utils.clip_grad_norm_"
)
NOT_FINITE = (
    "the training has ended with weights that are not finite, so its model is of no use. Resume "
    "an earlier checkpoint with a lower learning rate, or with a wider precision"
)
LOST_STEPS = (
    "the machines that had the run's state are gone, so this one continues from an earlier state, "
    "which lacks %d steps"
)


class Told(NamedTuple):
    """What a machine's first rank tells the others after a call of the protocol.

    Args:
        plans: the run's latest, as `stored_plans` gives them.
        in_group: whether the next exchange is with other machines.
        is_needed: whether the protocol must be called in the next step, too.
        why_local: see `SyncProtocol`.
        repaired: the optimizers whose weights the first rank has replaced.
        result: of that call.
    """

    plans: list[Any]
    in_group: bool
    is_needed: bool
    why_local: str
    repaired: list[int]
    result: Any


class _Exchanged(NamedTuple):
    """What all ranks need of an exchange.

    Args:
        missing: the indices of the tensors without a gradient.
        rates: the step's learning rates.
        has_statistics: whether the first rank has got new running statistics.
        is_skipped: whether the gradient of some machine is not finite.
    """

    missing: list[int]
    rates: Sequence[float | None]
    has_statistics: bool
    is_skipped: bool


class SyncSession:
    """Makes the gradients of this process's optimizers the mean of all machines.

    Args:
        data: this process's.
        channel: to the launcher.
        tracker: keeps the status for that.
        why_local: why it only loads a stored state, and then takes local steps; else "".

    Attributes:
        replica: the script's weights and optimizers.
        why_local: why the run takes local steps from now on; "" if it does not.
        has_trained: whether the script has taken a step that counts.
        has_met: whether it has had a step with other machines, or has got a state.
    """

    def __init__(
        self, data: MachineData, channel: Channel, tracker: StatusTracker, why_local: str = ""
    ) -> None:
        self.replica = ScriptReplica(data)
        self.replica.step_costs = self._costs
        self.replica.step_outlook = self._outlook
        self.why_local = why_local
        self.has_trained = False
        self.has_met = False
        self._data = data
        self._channel = channel
        self._tracker = tracker
        self._rank, self._size = own_ranks()
        self._summary = StepSummary()
        self._overlap = BackwardOverlap()
        self._placement = MeanPlacement()
        self._averages_statistics = setting("buffers") != "local"
        # On the first rank, by the optimizer's number.
        self._equalizers: dict[int, Equalizer] = {}
        self._skips: dict[int, SkipWatch] = {}
        self._logged: dict[int, LoggedStep] = {}
        self._log: StepLog | None = None
        # The optimizer and its count of steps at each exchange: of this step, and of the last.
        self._exchanges: list[tuple[int, int]] = []
        self._last_exchanges: list[tuple[int, int]] = []
        self._has_evaluated = False
        self._times = StepTimes()
        self._timer: StepTimer | None = None
        self._counts = data.activity.counts._replace(backward=0)
        self._seen_parts = 0
        self._weight: float | Tensor = 1.0
        self._losses = data.splitter.losses
        self._first_step_seconds = max(0.0, data.splitter.first_pass_at - data.splitter.began_at)
        self._device = host.CPU
        self._in_group = False
        self._is_needed = True
        # Whether `meet` has run for the step under way, and whether its gradient still counts.
        self._is_met = False
        self._has_gradient = True
        self._stored_at = -1
        self._has_warned_of_change = False
        self._protocol: SyncProtocol | None = None
        if self._rank == 0:
            driver = open_driver(follow=followed_steps(data.machines))
            driver.on_transfer = tracker.set_moving
            may_be_local = asked_for() != "gradients"
            self._drive = driver.drive
            self._protocol = SyncProtocol(
                own_identity(), channel, driver, self.replica, data.plans, may_be_local
            )
            self._protocol.why_local = why_local
            self._protocol.transfers.on_change = tracker.set_transfer

    @property
    def in_group(self) -> bool:
        """Whether the machine has taken its last step with others."""
        return self._in_group

    def add(self, trained: Trained, device: torch.device) -> None:
        """Takes an optimizer at its first step."""
        if self._size > 1 and self._in_group:
            self._on_first_rank(lambda _: None)  # A repair must reach models that may now be freed.
        self.replica.add(trained)
        self._device = device
        if self._protocol is not None:
            repairs = self._protocol.repairs
            self._equalizers[trained.number] = Equalizer(
                trained, self.replica, repairs, self._repair
            )
            self._skips[trained.number] = SkipWatch(self._data.machine)
            if self._log is None and (file := command_options().get("log")):
                parameters = sum(p.numel() for p in self._trained_tensors())
                self._log = StepLog(Path(file), parameters)
        if self._timer is None:
            self._timer = StepTimer(device, self._times.add)
            self._data.splitter.on_micro_batch.append(self._timer.mark_micro_batch)
            self._data.splitter.others.on_wait.append(self._timer.leave_out)

    # Before an exchange.

    def meet(self, trained: Trained) -> None:
        """Finds the machines with which the step under way is taken, or how far the run is."""
        while not (self._is_met or self.replica.steps_behind(trained)):
            self.replica.restore()
            if not (self._is_needed or self._is_wanted_by_all_ranks()):
                break
            self._is_met = not self._meet_once()
        self._data.dealer.skims = self.replica.steps_behind(trained) > MAX_READ_AHEAD

    def _is_wanted_by_all_ranks(self) -> bool:
        if self.why_local or not is_wanted(self._channel.view()) or self._channel.is_stopping():
            return False
        key = f"thinwire/wanted/{store_key('steps', self._data.activity.counts.backward)}"
        return self._size == 1 or all_agree(default_store(), key, self._size, True, RANKS_TIMEOUT)

    def _meet_once(self) -> bool:
        """Returns whether the machine has got a state, or steps to catch up with."""
        self.replica.can_skip = self._data.splitter.can_skip
        found: list[CatchUp] = []

        def meet(protocol: SyncProtocol) -> Any:
            catch_up = self._drive(protocol.meet())
            if catch_up is None:
                return None
            found.append(catch_up)
            return [catch_up.steps, catch_up.state and catch_up.state.steps]

        result = self._on_first_rank(meet)
        if result is None:
            return False
        steps, steps_of_state = result
        state = None
        if steps_of_state:
            entries = found[0].state.entries if found and found[0].state else {}
            if not self._in_group:  # The sizes are those of one exchange.
                entries = {n: each for n, each in entries.items() if not n.startswith("sizes/")}
            state = TrainingState(steps_in(steps_of_state), self._from_first_rank(entries))
            # A member that returns at the same step has had nearly the same weights.
            self._has_gradient = self.has_trained and steps_in(steps) == self.replica.steps
            self._drop_means()
        if steps_in(steps) != self.replica.steps:
            # It may have stood by for being slow, and is timed anew.
            self._times.steps.clear()
            self._data.splitter.seconds_alone = 0.0
        self.has_met = True
        self.replica.catch_up(CatchUp(steps_in(steps), state))
        return True

    def _drop_means(self) -> None:
        for trained in self.replica.trained.values():
            trained.mean = None
        for equalizer in self._equalizers.values():
            equalizer.take_check()

    def _on_first_rank(self, call: Callable[[SyncProtocol], Any]) -> Any:
        """Calls the protocol, and lets all ranks follow what it has learned."""

        def act() -> Told:
            protocol = self._protocol
            assert protocol is not None
            self._tracker.wait_begins()
            try:
                result = call(protocol)
            finally:
                self._tracker.wait_ends()
            plans = stored_plans(protocol.assignment.plans)
            is_needed = protocol.is_needed(self._channel.view()) and not protocol.why_local
            repaired = [number for number, each in self._equalizers.items() if each.has_written]
            for number in repaired:
                self._equalizers[number].has_written = False
            in_group = protocol.group is not None
            return Told(plans, in_group, is_needed, protocol.why_local, repaired, result)

        told = Told(*of_first_rank(act, self._rank, self._size))
        dealer = self._data.dealer
        dealer.follow(plans_in(told.plans, dealer.plans[-1]))
        self._in_group = told.in_group
        self._is_needed = told.is_needed
        self.why_local = told.why_local
        self._tracker.status.share = dealer.plans[-1].fractions[dealer.machine]
        for number in told.repaired if self._size > 1 else ():
            tensors = self.replica.shared_tensors(self.replica.trained[number])
            broadcast_tensors(tensors.values(), self._device)
        return told.result

    def _from_first_rank(self, entries: dict[str, Any]) -> dict[str, Any]:
        if self._size == 1:
            return entries
        for name in of_first_rank(lambda: list(entries), self._rank, self._size):
            entries[name] = broadcast_value(entries.get(name), self._device)
        return entries

    # Amid a step.

    def _swap_notes(self, topic: str, numbers: Sequence[float]) -> list[list[float]]:
        protocol = self._protocol
        assert protocol is not None
        return self._wait_for(protocol.swap_notes(topic, numbers))

    def _wait_for(self, coroutine: StoreCoroutine[R]) -> R:
        self._tracker.wait_begins()
        try:
            return self._drive(coroutine)
        finally:
            self._tracker.wait_ends()

    def last_pass_begins(self, trained: Trained) -> None:
        """Lets a backward pass send its buckets, since it should complete a step's gradient."""
        protocol = self._protocol
        mean = trained.mean
        # Among several ranks, a gradient is complete only when DDP has averaged it.
        if protocol is None or self._size > 1 or mean is None or not self._overlap.serves(mean):
            return
        parts = self._new_parts()
        if self._data.dealer.is_idle(parts[0].plan):
            return
        factor = float(self._data.splitter.weight_of(parts)) / self._loss_scale()
        if factor and (ahead := protocol.begin_buckets()) is not None:
            self._overlap.pass_begins(mean, protocol.choice.bits, factor, ahead)

    def _loss_scale(self) -> float:
        scaler = self.replica.scaler()
        return 1.0 if scaler is None else float(scaler.get_scale())

    # A step.

    def average(self, trained: Trained, marks: Sequence[Tensor]) -> None:
        """Gives an optimizer the mean gradient of all machines; zeros while the script catches up.

        Args:
            trained: has its part of a step's gradient.
            marks: of that gradient after the last backward pass; empty if that has just ended.
        """
        optimizer = trained.optimizer()
        assert optimizer is not None
        assert self._timer is not None
        part = self._take_part()
        self._placement.part_ends(part.fraction if self._data.dealer.cut.unit == "sample" else 1.0)
        self._stop_timer(self._timer, trained, part)
        trained.is_skipped = False
        self.meet(trained)
        self._is_met = False
        if self.replica.steps_behind(trained):
            _clear_gradients(optimizer)
            self._exchanges = []
            self._losses.clear()
            return
        if self.replica.lacking and not (self._in_group or self.why_local) and self._rank == 0:
            log_warning("missing-checkpoint", LOST_STEPS, self.replica.lacking)
        if self._in_group:
            if part.fraction < 1 and have_changed(marks, optimizer):
                self._warn_of_change(trained)
            counts = self._has_gradient and not self._data.dealer.is_idle(part.plan)
            divisor = float(part.weight) if counts else 0.0
            self._exchange(
                trained, optimizer, GradientInfo(divisor=divisor, is_whole=part.fraction == 1)
            )
        else:
            self._train_alone(trained)
        self.has_trained = self.has_trained or not self.why_local
        self._has_gradient = True
        self._losses.clear()
        self._overlap.cancel()
        self._tell_splitter()
        self.replica.training_continues()
        self._tell_launcher(trained)
        if len(self._exchanges) == 1:
            self._timer.step_begins()
        else:
            self._timer.mark_exchange()

    def _stop_timer(self, timer: StepTimer, trained: Trained, part: _StepTotal) -> None:
        """Ends a timed step when an optimizer comes again: a GAN's exchanges are far from equal."""
        exchanges = self._exchanges
        self._has_evaluated |= part.has_evaluated
        has_stepped = any(n == trained.number and step != trained.steps() for n, step in exchanges)
        if has_stepped or len(exchanges) >= MAX_EXCHANGES_OF_STEP:
            timer.step_ends(TimedStep(part.fraction, part.number, self._has_evaluated))
            self._has_evaluated = False
            self._last_exchanges = exchanges
            self._exchanges = []
        elif exchanges:
            timer.mark_exchange()
        self._exchanges.append((trained.number, trained.steps()))

    def _tell_splitter(self) -> None:
        """Tells it with whom the next step is taken."""
        splitter = self._data.splitter
        group = self._protocol.group if self._protocol else None
        if self.why_local:
            splitter.others.close()
        elif self._size == 1:  # Several ranks ask each by itself: see stepping/questions.py.
            members = (group.name, *sorted(group.members.items())) if group else ()
            splitter.others.follow(members, self._swap_notes)

    def _new_parts(self) -> list[StepPart]:
        """Returns the parts since the last exchange, the newest first."""
        splitter = self._data.splitter
        passes = self._data.activity.counts.backward - self._counts.backward
        # A script that resumes has skipped some parts, and a second optimizer has no new one.
        count = max(1, min(splitter.count - self._seen_parts, passes))
        return list(islice(reversed(splitter.parts), count))

    def _take_part(self) -> _StepTotal:
        """Returns what this machine has computed since the last exchange."""
        splitter = self._data.splitter
        counts = self._data.activity.counts
        passes = counts.backward - self._counts.backward
        has_evaluated = counts.eval_forwards > self._counts.eval_forwards
        parts = self._new_parts()
        self._counts = counts
        self._seen_parts = splitter.count
        plan = parts[0].plan
        number = self._data.dealer.valid_plan(plan).number
        if passes:
            self._weight = splitter.take_weight(parts)
        weight = self._weight
        return _StepTotal(
            fmean(part.fraction for part in parts), weight, plan, number, has_evaluated
        )

    def _train_alone(self, trained: Trained) -> None:
        self._drop_means()
        self.replica.sizes_of(trained)  # A later group must not begin with them.
        self._summary.is_alone()
        steps = self._times.steps
        if len(steps) >= MIN_STEPS and steps[-1].fraction == 1:
            self._data.splitter.seconds_alone = self._times.usual_seconds()
        if trained.steps() % TRAINED_INTERVAL == 0:
            self.replica.note_trained(trained)

    def _tell_launcher(self, trained: Trained) -> None:
        folder = Phase(trained.number, training=own_training().number).folder
        is_alone = not self._in_group or bool(self.why_local)
        if is_alone != (folder in self._tracker.status.alone):
            self._tracker.trains(folder, is_alone)
        if self._in_group and self._rank == 0:
            self._tracker.status.traffic = bytes_on_link()

    def _warn_of_change(self, trained: Trained) -> None:
        if self._rank == 0 and not self._has_warned_of_change:
            self._has_warned_of_change = True
            log_warning("partial-gradient", CHANGED_BEFORE_MEAN, trained.steps() + 1)

    def _exchange(self, trained: Trained, optimizer: Optimizer, info: GradientInfo) -> None:
        params = training_in(optimizer)
        result = self._on_first_rank(lambda p: self._exchange_frames(p, trained, optimizer, info))
        self.has_met = True
        if not self._in_group:
            self._drop_means()  # Whole steps may need their room.
        if result is None:
            self._data.splitter.lacks_other_parts = True
            return
        exchanged = _Exchanged(*result)
        trained.is_skipped = exchanged.is_skipped
        set_rates(optimizer, exchanged.rates)
        if self._size > 1:
            self.replica.note_trained(trained)
            prepare_gradients(params, {*exchanged.missing})
            statistics = trained.statistics() if exchanged.has_statistics else []
            grads = [p.grad for p in params if p.grad is not None]
            broadcast_tensors([*grads, *statistics], self._device)

    def _exchange_frames(
        self, protocol: SyncProtocol, trained: Trained, optimizer: Optimizer, info: GradientInfo
    ) -> _Exchanged | None:
        """Gives the first rank the mean; returns None if the other machines are gone."""
        assert protocol.group is not None
        mean = self._mean_of(trained, optimizer, len(protocol.group.members))
        loss_scale = self._loss_scale()
        info = info._replace(is_scaled=loss_scale > 1)
        if trained.is_unscaled:
            loss_scale = 1.0
        bits = protocol.choice.bits
        self._summary.exchange_begins(bits)
        own = self._frame(protocol, trained, mean, info, loss_scale)
        size = encoded_bytes(len(mean.flat), bits)
        frames = self._drive(protocol.exchange(own, size, self._data.work()))
        if len(frames) == 1:
            return None
        try:
            missing = mean.apply(frames, self._data.machine, bits)
        except FrameError as error:
            self._drive(unless_stopped(protocol.refuse_frames(error)))
            return None
        mean.write({*missing}, loss_scale)
        statistics = mean_of_statistics(frames) if self._averages_statistics else None
        if statistics is not None:
            _write_statistics(trained.statistics(), statistics)
        self._losses.write(mean_of_losses(frames))
        self._summarize(frames, protocol.assignment.newest.number)
        skips = self._skips[trained.number]
        infos = {machine: frame.header.gradient for machine, frame in frames.items()}
        is_skipped = skips.is_skipped(infos, trained.steps() + 1)
        if skips.why_leave:
            raise ConfigError(skips.why_leave)
        self._logged[trained.number] = LoggedStep(trained.number, len(frames), bits, is_skipped)
        return _Exchanged(missing, _rates_of_step(frames), statistics is not None, is_skipped)

    def _summarize(self, frames: Mapping[int, StepFrame], plan: int) -> None:
        if why := self._summary.why_no_gain(frames, REAL.monotonic()):
            self._data.splitter.warn_of_whole_steps(why)
        self._summary.compare_data(frames)
        if len(self._exchanges) == 1:
            self._summary.step_ends(frames, plan, REAL.monotonic())

    def _mean_of(self, trained: Trained, optimizer: Optimizer, machines: int) -> GradientMean:
        """Returns the optimizer's; a new one if other tensors train than in its last step."""
        params = training_in(optimizer)
        if trained.mean is not None and [*map(id, trained.mean.params)] == [*map(id, params)]:
            return trained.mean
        self.replica.note_trained(trained)
        trained.mean = None
        has_stepped = self.has_trained and trained.steps() > trained.first_step + 1
        mean = self._placement.new_mean(params, trained.number, machines, has_stepped)
        sizes = self.replica.sizes_of(trained)
        if sizes is not None and sizes.shape == mean.flat.shape:
            mean.codec.sizes.copy_(sizes)
        trained.mean = mean
        return mean

    def _frame(
        self,
        protocol: SyncProtocol,
        trained: Trained,
        mean: GradientMean,
        info: GradientInfo,
        loss_scale: float,
    ) -> StepFrame:
        optimizer = trained.optimizer()
        assert optimizer is not None
        rates = [None if g.get("lr") is None else float(g["lr"]) for g in optimizer.param_groups]
        info = info._replace(
            layout=mean.layout,
            rates=rates,
            losses=(*self._losses.means().items(),),
        )
        assert protocol.group is not None
        sent = self._overlap.take_sent(mean, protocol.group.folder)
        info, body = mean.encode(info, protocol.choice.bits, loss_scale, sent)
        self._overlap.judge(sent, info)
        check = self._equalizers[trained.number].take_check()
        if check.step:
            check = check._replace(data=self._checksum_of_data())
        statistics: Bytes = b""
        if tensors := trained.statistics():
            together = torch.cat(
                [each.detach().flatten().float().to(mean.flat.device) for each in tensors]
            )
            statistics = host.bytes_of(host.to_cpu(together))
        return StepFrame(StepHeader(info, self._report(), check), statistics, body)

    def _checksum_of_data(self) -> int:
        latest = self._data.latest_training_pass()
        if latest is None or not (position := latest.position()).head_checksum:
            return 0
        return crc32(repr((position.size, position.classes, position.head_checksum)).encode())

    def _report(self) -> StepReport:
        steps = self._times.steps
        report = StepReport(
            plan=steps[-1].plan if steps else 0,
            speed=command_options()["join"].get("speed") or 0.0,
            unread=self._data.dealer.take_unread(late=0, slots_per_step=1),
        )
        if len(steps) < MIN_STEPS:
            return report
        seconds, fraction = self._times.quick()
        whole, is_measured = self._times.whole(self._data.splitter.seconds_alone)
        return report._replace(
            seconds=seconds, fraction=fraction, whole=whole, is_measured=is_measured
        )

    def _trained_tensors(self) -> list[Tensor]:
        """Returns the tensors of each exchange of a step; before the first, of all optimizers."""
        every = self.replica.trained
        for numbers in ([number for number, _ in self._last_exchanges], every):
            optimizers = (every[number].optimizer() for number in numbers)
            if tensors := [p for o in optimizers if o is not None for p in training_in(o)]:
                break
        return tensors

    def _outlook(self) -> Outlook:
        status = self._tracker.status
        steps_left = status.steps - status.step if status.steps else None
        return Outlook(self._first_step_seconds, steps_left, max(1, len(self._last_exchanges)))

    def _costs(self, machines: int) -> StepCosts:
        params = self._trained_tensors()
        entries = BLOCK * max(1, sum(blocks_of(p.numel()) for p in params))
        seconds = self._first_step_seconds
        if self._times.steps:
            part, fraction = self._times.quick()
            seconds = part / fraction / machines
        return StepCosts(seconds, Wait(), entries, round_seconds(entries, self._device))

    # Between two steps.

    def step_ends(self, trained: Trained) -> None:
        """Runs after each step that trains, also one that is skipped."""
        if self._protocol is None:
            return
        if self._in_group and not is_capturing():
            equalizer = self._equalizers[trained.number]
            equalizer.step_ends(self._outlook().steps_left, trained.is_skipped)
        logged = self._logged.pop(trained.number, LoggedStep(trained.number))
        if self._log is not None:
            self._log.step_ends(logged, self._tracker.status)

    def _repair(self, occasion: Occasion, weights: Weights) -> Weights:
        assert self._protocol is not None
        assert self._timer is not None
        # A signal's handler may save amid an exchange.
        if self._tracker.status.waits_since or self._channel.was_signalled():
            return {}
        began = REAL.monotonic()
        received = self._wait_for(self._protocol.repair(occasion, weights))
        self._timer.leave_out(REAL.monotonic() - began)
        return received

    def rounds_begin(self) -> None:
        """Runs when the run turns to local steps."""
        if self._log is not None:
            self._log.make_way()

    # The end.

    def training_ends(self) -> None:
        """Stores the trained model, if this machine leads, and logs what the steps have gained."""
        protocol = self._protocol
        if protocol is None or self.why_local:
            return
        is_complete = not (has_failed() or self._channel.was_signalled())
        is_caught_up = not any(map(self.replica.steps_behind, self.replica.trained.values()))
        if is_complete and not self.replica.is_finite():
            warn_once("non-finite", NOT_FINITE)
        elif (
            is_complete
            and is_caught_up
            and self.has_trained
            and self._stored_at != self.replica.position
        ):
            self._stored_at = self.replica.position
            self._drive(unless_stopped(protocol.store_trained_model()))
        self._summary.log_end(*bytes_on_link(), self._times.paused)

    def script_ends(self) -> None:
        """Leaves the group."""
        self._data.splitter.others.close()
        self.training_ends()
        if self._protocol is not None:
            self._drive(unless_stopped(self._protocol.leave()))
        if self._log is not None:
            self._log.close()


class _StepTotal(NamedTuple):
    """All parts of one step: as `StepPart`, with the number of the run's plan for them."""

    fraction: float
    weight: float | Tensor
    plan: Plan | None
    number: int
    has_evaluated: bool


def _rates_of_step(frames: Mapping[int, StepFrame]) -> Sequence[float | None]:
    """Returns the rates of the first machine that has had a share, and so is no newcomer."""
    infos = [frame.header.gradient for _, frame in sorted(frames.items())]
    return next((info for info in infos if info.divisor), infos[0]).rates


def _write_statistics(tensors: Sequence[Tensor], averaged: Tensor) -> None:
    parts = torch.split(averaged.to(tensors[0].device), [each.numel() for each in tensors])
    # A later backward pass of the step may have saved them, and does not use them.
    copy_each(
        [t.data for t in tensors], [p.view_as(t) for p, t in zip(parts, tensors, strict=True)]
    )


def _clear_gradients(optimizer: Optimizer) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
