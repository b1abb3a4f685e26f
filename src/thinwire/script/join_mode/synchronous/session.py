"""One process's synchronous steps, for all its optimizers.

A machine's first rank has the manager. DDP has averaged the gradients inside the machine by then,
so the other ranks only receive the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple, TypeVar

import torch
from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.algorithm.step_report import StepReport
from thinwire.algorithm.waits import Wait
from thinwire.base import host
from thinwire.base.command import command_options
from thinwire.base.device_number import quotient, read_together, scale_of
from thinwire.base.ending import has_failed
from thinwire.base.log import LOG
from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import default_store, is_capturing
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning, warn_once
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.plans.dealer import MAX_READ_AHEAD
from thinwire.coordination.plans.plan import Plan, plans_in, stored_plans
from thinwire.coordination.plans.timer import MIN_STEPS, StepTimer, StepTimes, TimedStep
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import followed_steps
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.local_steps.join_protocol.rounds.status import StatusTracker
from thinwire.local_steps.runtime.pacer import round_seconds
from thinwire.local_steps.worker.held import params_of
from thinwire.script.ending import all_agree
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.counted_steps import TRAINED_INTERVAL
from thinwire.script.join_mode.optimizers.ddp import store_key
from thinwire.script.join_mode.optimizers.learned import set_rates
from thinwire.script.join_mode.optimizers.plain_steps import RANKS_TIMEOUT
from thinwire.script.join_mode.optimizers.state import training_in
from thinwire.script.join_mode.process.broadcast import broadcast_tensors, broadcast_value
from thinwire.script.join_mode.process.machine import bytes_on_link, own_identity, own_ranks
from thinwire.script.join_mode.process.store import (
    TRAFFIC,
    of_first_rank,
    open_driver,
    own_training,
)
from thinwire.script.join_mode.split.part import StepPart, weight_in_mean
from thinwire.script.join_mode.synchronous.drops import BatchDrops, check_same_batch
from thinwire.script.join_mode.synchronous.equalizer import Equalizer
from thinwire.script.join_mode.synchronous.evaluation import SharedEvaluation
from thinwire.script.join_mode.synchronous.gradients import have_changed
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, Trained
from thinwire.script.join_mode.synchronous.summary import StepSummary
from thinwire.script.join_mode.synchronous.support import (
    asked_for,
    differences_to_one_machine,
    setting,
)
from thinwire.sync.common.memory import MeanPlacement
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.common.step_log import LoggedStep, StepLog
from thinwire.sync.costs.admission import Outlook
from thinwire.sync.costs.choice import StepCosts, expected_overlap
from thinwire.sync.group.notes import Notes
from thinwire.sync.manager import Manager, is_wanted
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.membership.member import Setup
from thinwire.sync.reducer.frames import (
    BatchLabel,
    GradientInfo,
    StepFrame,
    StepHeader,
    counted_in,
    is_void,
    mean_of_losses,
    missed_steps,
    missing_in,
)
from thinwire.sync.reducer.mean import GradientMean, prepare_gradients
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.reducer.skips import SkipWatch
from thinwire.sync.reducer.statistics import read_statistics, write_statistics
from thinwire.sync.state.repair import Occasion, Weights
from thinwire.sync.state.states import TrainingState, steps_in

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
FIRST_LOSS = (
    "the first step's loss is that of this machine's part, and later ones are the whole step's"
)
LOST_STEPS = (
    "the machines that had the run's state are gone, so this one continues from an earlier state, "
    "which lacks %d steps"
)


class Told(NamedTuple):
    """What a machine's first rank tells the others after a call of the manager.

    Args:
        plans: the run's latest, as `stored_plans` gives them.
        in_group: whether the next exchange is with other machines.
        is_needed: whether the manager must be called in the next step, too.
        why_local: see `Manager`.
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
        is_together: whether all machines are at the same batch.
        terms_differ: whether their losses have unequally many terms, and were not weighted for it.
        furthest: a `BatchLabel` if the exchange was void; else empty.
        missed: the steps of the others that this machine has left out.
    """

    missing: Sequence[int] = ()
    rates: Sequence[float | None] = ()
    has_statistics: bool = False
    is_skipped: bool = False
    is_together: bool = True
    terms_differ: bool = False
    furthest: Sequence[Any] = ()
    missed: int = 0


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
        self._times = StepTimes()
        self._summary = StepSummary(self._times)
        self._notes = Notes(data.machine)
        self._drops = BatchDrops(data, self.replica)
        data.splitter.on_batch_end = self._batch_ends
        self._differences = ""
        self._placement = MeanPlacement(setting("outer_on"))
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
        self._missed_steps = 0
        self._stored_at = -1
        self._has_warned_of_change = False
        self._manager: Manager | None = None
        if self._rank == 0:
            driver = open_driver(follow=followed_steps(data.machines))
            driver.on_transfer = tracker.set_moving
            options = MachineOptions.of(command_options())
            self._speed = options.speed
            setup = Setup(
                own_identity(), channel, driver, options.network(TRAFFIC), self.replica,
                "forbidden" if asked_for() == "gradients" else "allowed",
            )  # fmt: skip
            self._manager = Manager(setup, data.plans)
            self._manager.member.fall_back(why_local)
            self._manager.member.transfers.on_change = tracker.set_transfer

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
        if self._manager is not None:
            repairs = self._manager.repairs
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

        def meet(manager: Manager) -> Any:
            manager.member.can_share = not self._data.dealer.cut.why
            catch_up = manager.meet()
            if catch_up is None:
                return None
            found.append(catch_up)
            return [catch_up.steps, catch_up.state and catch_up.state.steps]

        result = self._on_first_rank(meet)
        if result is None:
            return False
        steps, steps_of_state = result
        # Its script has had the batches of those steps, so it must not run through further ones.
        self.replica.count_missed(steps_in(steps), self._missed_steps)
        self._missed_steps = 0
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
            self.forget_times()
            self._data.splitter.whole_steps.end()
        self.has_met = True
        self.replica.catch_up(CatchUp(steps_in(steps), state))
        return True

    def forget_times(self) -> None:
        """Times this machine's steps anew."""
        self._times.steps.clear()
        self._times.alone = 0.0

    def _drop_means(self) -> None:
        for trained in self.replica.trained.values():
            trained.mean = None
        for equalizer in self._equalizers.values():
            equalizer.take_check()

    def _on_first_rank(self, call: Callable[[Manager], Any]) -> Any:
        """Calls the manager, and lets all ranks follow what it has learned."""

        def act() -> Told:
            manager = self._manager
            assert manager is not None
            self._tracker.wait_begins()
            try:
                result = call(manager)
            finally:
                self._tracker.wait_ends()
            self._tracker.status.exchange = manager.exchange_status()
            plans = stored_plans(manager.member.assignment.plans)
            is_needed = manager.is_needed() and not manager.why_local
            repaired = [number for number, each in self._equalizers.items() if each.has_written]
            for number in repaired:
                self._equalizers[number].has_written = False
            in_group = manager.group is not None
            return Told(plans, in_group, is_needed, manager.why_local, repaired, result)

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
        manager = self._manager
        assert manager is not None
        if manager.group is None or manager.is_newcomer or self._drops.is_dropping:
            return []
        step = manager.group.view.group, manager.group.index
        return self._wait_for(partial(self._notes.swap, step, topic, numbers, manager.all_gather))

    def _wait_for(self, call: Callable[[], R]) -> R:
        self._tracker.wait_begins()
        try:
            with OWN_TIME:
                return call()
        finally:
            self._tracker.wait_ends()

    def last_pass_begins(self, trained: Trained) -> None:
        """Lets a backward pass send its buckets, since it should complete a step's gradient."""
        manager = self._manager
        mean = trained.mean
        # Among several ranks, a gradient is complete only when DDP has averaged it.
        if manager is None or self._size > 1 or mean is None or len(mean.buckets) < 2:
            return
        parts = self._new_parts()
        if self._data.dealer.is_idle(parts[0].plan) or self._drops.is_dropping:
            return
        weight = self._shared_out(self._data.splitter.weight_of(parts), parts)
        factor = quotient(weight, self._loss_scale())
        is_whole = all(part.fraction == 1 for part in parts)
        manager.backward_begins(mean, Contribution(factor, is_whole))

    def _shared_out(self, weight: float | Tensor, parts: Sequence[StepPart]) -> float | Tensor:
        plan = self._data.dealer.valid_plan(parts[0].plan)
        return weight_in_mean(weight, parts, len(plan.takers))

    def _loss_scale(self) -> float | Tensor:
        return scale_of(self.replica.scaler(), self._device)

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
        if self._manager is not None:
            self._manager.backward_ends()
        part = self._take_part()
        self._placement.part_ends(part.fraction if self._data.dealer.cut.unit == "sample" else 1.0)
        self._stop_timer(self._timer, trained, part)
        trained.is_skipped = False
        trained.is_dropped = False
        trained.is_counted = True
        label = self._drops.take_label(trained)._replace(terms=self._data.splitter.take_terms())
        trained.place = self._data.splitter.parts[-1].place
        if self._drops.drops(trained, label):
            self._losses.clear()
            return
        was_in_group = self._in_group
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
            if part.fraction < 1 and self._size == 1 and not self.has_trained:
                self._log_first_loss(trained)
            counts = self._has_gradient and not self._data.dealer.is_idle(part.plan)
            divisor, scale = read_together([part.weight if counts else 0.0, self._loss_scale()])
            info = GradientInfo(divisor=divisor, is_whole=part.fraction == 1, is_scaled=scale > 1)
            scale = 1.0 if trained.is_unscaled else scale
            while self._exchange(trained, optimizer, info, label, scale):
                if self._drops.drops(trained, label):
                    break
        else:
            self._data.splitter.lacks_other_parts |= was_in_group and not self.why_local
            self._train_alone(trained)
        self.has_trained = self.has_trained or not self.why_local
        self._has_gradient = True
        self._losses.clear()
        self._tell_splitter()
        self.replica.training_continues()
        self._tell_launcher(trained)
        if len(self._exchanges) == 1:
            self._timer.step_begins()
        else:
            self._timer.mark_exchange()

    def _batch_ends(self, skipped: tuple[int, ...]) -> None:
        """Runs when the script is done with a batch; gets its place if it has not trained on it."""
        self._drops.batch_ends()
        # Ranks might not all have skipped it, and a trainer reads batches ahead.
        if not (skipped and self._in_group) or self._size > 1 or self._data.has_trainer:
            return
        trained = next(reversed(self.replica.trained.values()))
        optimizer = trained.optimizer()
        if optimizer is None or trained.mean is None or self.replica.steps_behind(trained):
            return
        if (notice := self._drops.notice_of_skip(trained, skipped)) is not None:
            self._take_part()  # A backward pass may have failed.
            self._data.splitter.take_terms()
            self._losses.clear()
            self._exchange(trained, optimizer, GradientInfo(), notice, loss_scale=1.0)
            self._tell_splitter()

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
        group = self._manager.group if self._manager else None
        if self.why_local:
            splitter.others.close()
        elif self._size == 1:  # Several ranks ask each by itself: see stepping/questions.py.
            members = (group.view.group, group.view.number, *group.members) if group else ()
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
            self._weight = self._shared_out(splitter.take_weight(parts), parts)
        weight = self._weight
        return _StepTotal(
            fmean(part.fraction for part in parts), weight, plan, number, has_evaluated
        )

    def _train_alone(self, trained: Trained) -> None:
        self._drop_means()
        self.replica.sizes_of(trained)  # A later group must not begin with them.
        self._summary.is_alone()
        if trained.steps() % TRAINED_INTERVAL == 0:
            self.replica.note_trained(trained)

    def _tell_launcher(self, trained: Trained) -> None:
        folder = Phase(trained.number, training=own_training().number).folder
        is_alone = not self._in_group or bool(self.why_local)
        if is_alone != (folder in self._tracker.status.alone):
            self._tracker.trains(folder, is_alone)
        if self._in_group and self._rank == 0:
            self._tracker.status.traffic = bytes_on_link()

    def _log_first_loss(self, trained: Trained) -> None:
        has_read = self._data.has_trainer or self._data.splitter.has_read_loss
        # A newcomer's first steps have not counted.
        if has_read and trained.steps() == trained.first_step:
            LOG.info(FIRST_LOSS)

    def _warn_of_change(self, trained: Trained) -> None:
        if self._rank == 0 and not self._has_warned_of_change:
            self._has_warned_of_change = True
            log_warning("partial-gradient", CHANGED_BEFORE_MEAN, trained.steps() + 1)

    def _exchange(
        self,
        trained: Trained,
        optimizer: Optimizer,
        info: GradientInfo,
        label: BatchLabel,
        loss_scale: float,
    ) -> bool:
        """Returns whether the exchange was void."""
        params = training_in(optimizer) if self._size > 1 else []
        result = self._on_first_rank(
            lambda p: self._exchange_frames(p, trained, optimizer, info, label, loss_scale)
        )
        self.has_met = True
        if not self._in_group:
            self._drop_means()  # Whole steps may need their room.
        if result is None:
            self._data.splitter.lacks_other_parts = True
            return False
        exchanged = _Exchanged(*result)
        if exchanged.furthest:
            self._drops.follow(BatchLabel(*exchanged.furthest))
            return True
        self._drops.step_is_averaged(exchanged.is_together)
        self._missed_steps = exchanged.missed
        if exchanged.terms_differ:
            self._data.splitter.terms_have_differed()
        trained.is_skipped = exchanged.is_skipped
        set_rates(optimizer, exchanged.rates)
        if self._size > 1:
            self.replica.note_trained(trained)
            prepare_gradients(params, {*exchanged.missing})
            statistics = self.replica.statistics(trained) if exchanged.has_statistics else []
            grads = [p.grad for p in params if p.grad is not None]
            broadcast_tensors([*grads, *statistics], self._device)
        return False

    def _exchange_frames(
        self,
        manager: Manager,
        trained: Trained,
        optimizer: Optimizer,
        info: GradientInfo,
        label: BatchLabel,
        loss_scale: float,
    ) -> _Exchanged | None:
        """Gives the first rank the mean; returns None if the other machines are gone."""
        mean = trained.mean if label.is_empty else self._mean_of(trained, optimizer)
        assert mean is not None
        bits = manager.bits
        self._summary.exchange_begins(bits)
        self._log_differences(bits)
        statistics = self.replica.statistics(trained)
        own = StepFrame(self._header(trained, optimizer, info, label), read_statistics(statistics))
        exchanged = manager.all_reduce(mean, own, loss_scale, self._data.work())
        if exchanged is None:
            return None
        frames = exchanged.frames
        if is_void(frames):
            return _Exchanged(furthest=self._drops.furthest_in(frames, trained.steps() + 1))
        has_statistics = self._averages_statistics and write_statistics(statistics, frames)
        self._losses.write(mean_of_losses(frames))
        self._summarize(frames, manager.member.assignment.newest.number)
        skips = self._skips[trained.number]
        infos = {machine: frame.header.gradient for machine, frame in frames.items()}
        is_skipped = skips.is_skipped(infos, trained.steps() + 1)
        if skips.why_leave:
            raise ConfigError(skips.why_leave)
        self._logged[trained.number] = LoggedStep(trained.number, len(frames), bits, is_skipped)
        missed = missed_steps({machine: frame.header for machine, frame in frames.items()})
        return _Exchanged(
            missing_in(frames), _rates_of_step(frames), has_statistics, is_skipped,
            is_together=check_same_batch(frames), terms_differ=_have_other_terms(frames),
            missed=missed.get(self._data.machine, 0),
        )  # fmt: skip

    def _log_differences(self, bits: int) -> None:
        text = differences_to_one_machine(bits, self._data.splitter.cuts_batch_norm)
        if text != self._differences:
            self._differences = text
            LOG.info("%s", text)

    def _summarize(self, frames: Mapping[int, StepFrame], plan: int) -> None:
        if why := self._summary.why_no_gain(frames, REAL.monotonic()):
            self._data.splitter.warn_of_whole_steps(why)
        self._summary.compare_data(frames)
        if len(self._exchanges) == 1:
            self._summary.step_ends(frames, plan, REAL.monotonic())

    def _mean_of(self, trained: Trained, optimizer: Optimizer) -> GradientMean:
        """Returns the optimizer's; a new one if other tensors train than in its last step."""
        params = training_in(optimizer)
        if trained.mean is not None and [*map(id, trained.mean.params)] == [*map(id, params)]:
            return trained.mean
        self.replica.note_trained(trained)
        trained.mean = None
        has_stepped = self.has_trained and trained.steps() > trained.first_step + 1
        mean = self._placement.new_mean(params, trained.number, has_stepped)
        sizes = self.replica.sizes_of(trained)
        if sizes is not None and sizes.shape == mean.flat.shape:
            mean.codec.sizes.copy_(sizes)
        trained.mean = mean
        return mean

    def _header(
        self, trained: Trained, optimizer: Optimizer, info: GradientInfo, label: BatchLabel
    ) -> StepHeader:
        rates = [None if g.get("lr") is None else float(g["lr"]) for g in optimizer.param_groups]
        info = info._replace(rates=rates, losses=(*self._losses.means().items(),))
        check = self._equalizers[trained.number].take_check()
        if check.step:
            check = check._replace(data=self._checksum_of_data())
        return StepHeader(info, self._report(), check, batch=label)

    def _checksum_of_data(self) -> int:
        latest = self._data.latest_training_pass()
        if latest is None or not (position := latest.position()).head_checksum:
            return 0
        return crc32(repr((position.size, position.classes, position.head_checksum)).encode())

    def _report(self) -> StepReport:
        steps = self._times.steps
        report = StepReport(
            plan=steps[-1].plan if steps else 0,
            speed=self._speed,
            unread=self._data.dealer.take_unread(late=0, slots_per_step=1),
            span=self._summary.span(),
        )
        if len(steps) < MIN_STEPS:
            return report
        seconds, fraction = self._times.quick()
        whole, is_measured = self._times.whole()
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

    def _entries(self) -> int:
        """Returns those of all gradients of a step."""
        means = [self.replica.trained[number].mean for number, _ in self._last_exchanges]
        if means and all(means):  # They have counted their tensors.
            return sum(sum(mean.entries) for mean in means if mean)
        return BLOCK * max(1, sum(blocks_of(p.numel()) for p in self._trained_tensors()))

    def _outlook(self) -> Outlook:
        status = self._tracker.status
        steps_left = status.steps - status.step if status.steps else None
        return Outlook(self._first_step_seconds, steps_left, max(1, len(self._last_exchanges)))

    def _costs(self, machines: int) -> StepCosts:
        entries = self._entries()
        seconds = self._first_step_seconds
        if self._times.steps:
            part, fraction = self._times.quick()
            seconds = part / fraction / machines
        cut = self._data.dealer.cut
        passes = max(1.0, cut.items / machines) if cut.unit == "micro-batch" else 1.0
        overlap = expected_overlap(seconds / passes if self._size == 1 else 0.0, entries)
        return StepCosts(seconds, Wait(), entries, round_seconds(entries, self._device), overlap)

    # Between two steps.

    def step_ends(self, trained: Trained) -> None:
        """Runs after each step that trains, also one that is skipped."""
        if self._manager is None:
            return
        if self._in_group and not is_capturing():
            equalizer = self._equalizers[trained.number]
            equalizer.step_ends(self._outlook().steps_left, trained.is_skipped)
        if trained.number in self._logged:
            self._summary.count_step(trained.number, trained.place)
        logged = self._logged.pop(trained.number, LoggedStep(trained.number))
        if self._log is not None:
            self._log.step_ends(logged, self._tracker.status)

    def _repair(self, occasion: Occasion, weights: Weights) -> Weights:
        assert self._manager is not None
        assert self._timer is not None
        # A signal's handler may save amid an exchange.
        if self._tracker.status.waits_since or self._channel.was_signalled():
            return {}
        began = REAL.monotonic()
        received = self._wait_for(partial(self._manager.repair, occasion, weights))
        self._timer.leave_out(REAL.monotonic() - began)
        return received

    @property
    def can_share_evaluation(self) -> bool:
        """Whether the script has the model of other machines, which are at the same step."""
        manager = self._manager
        if manager is None or self._size > 1 or manager.group is None or manager.is_newcomer:
            return False
        return not any(map(self.replica.steps_behind, self.replica.trained.values()))

    def shared_evaluation(self, name: str) -> SharedEvaluation:
        """Returns what shares out the evaluation that all machines give this name."""
        assert self._manager is not None
        return SharedEvaluation(self._manager, name, self._tracker, self._times)

    def rounds_begin(self) -> None:
        """Runs when the run turns to local steps."""
        self._data.splitter.whole_steps.seconds = self._times.seconds_alone()
        if self._log is not None:
            self._log.make_way()

    # The end.

    def training_ends(self) -> None:
        """Stores the trained model, if this machine leads, and logs what the steps have gained."""
        manager = self._manager
        if manager is None or self.why_local:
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
            manager.store_trained_model()
        self._summary.log_end(*bytes_on_link())

    def script_ends(self) -> None:
        """Leaves the group."""
        self._data.splitter.others.close()
        self.training_ends()
        if self._manager is not None:
            self._manager.close()
        if self._log is not None:
            self._log.close()


class _StepTotal(NamedTuple):
    """All parts of one step: as `StepPart`, with the number of the run's plan for them."""

    fraction: float
    weight: float | Tensor
    plan: Plan | None
    number: int
    has_evaluated: bool


def _have_other_terms(frames: Mapping[int, StepFrame]) -> bool:
    labels = [frames[machine].header.batch for machine in counted_in(frames)]
    has_same_batches = len({each.batches for each in labels}) == 1
    return has_same_batches and len({each.terms for each in labels} - {0}) > 1


def _rates_of_step(frames: Mapping[int, StepFrame]) -> Sequence[float | None]:
    """Returns the rates of the first machine that has had a share, and so is no newcomer."""
    infos = [frame.header.gradient for _, frame in sorted(frames.items())]
    return next((info for info in infos if info.divisor), infos[0]).rates


def _clear_gradients(optimizer: Optimizer) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
