"""Connects the optimizers of one process to its machine's `Stepper`.

Only a machine's first rank has a stepper. DDP has averaged the gradients inside the machine by
then, so the other ranks only receive the result.

A *part* is this machine's portion of a split step. To *meet* is to find the other machines, and to
agree on the group and on the step from which it continues. A machine that is behind then catches
up: its script runs through the missed steps without training. An exchange is *void* if the machines
were at different batches; see drops.py. A *note* is a few numbers exchanged during a step.
An *exchange* averages one optimizer's gradient over the *group*, the machines that train together.
A *frame* is what a machine sends beside its gradient, and a *plan* gives each machine its share.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.algorithm.waits import Wait
from thinwire.base.command import command_options
from thinwire.base.device_number import quotient, read_together, scale_of
from thinwire.base.ending import has_failed
from thinwire.base.host import Bytes
from thinwire.base.log import LOG, routine
from thinwire.base.private_apis.torch import default_store, is_capturing
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning, warn_once
from thinwire.coordination.machine.channel import HALTED, Channel
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.plan import Plan, plans_in, stored_plans
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.step_sampler import MAX_READ_AHEAD
from thinwire.coordination.plans.timer import StepTimes
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import followed_steps
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.local_steps.runtime.pacer import round_seconds
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.script.ending import all_agree
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.counted_steps import TRAINED_INTERVAL
from thinwire.script.join_mode.optimizers.ddp import store_key
from thinwire.script.join_mode.optimizers.learned import set_rates
from thinwire.script.join_mode.optimizers.plain_steps import RANKS_TIMEOUT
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
from thinwire.script.join_mode.synchronous.evaluation import SharedEvaluation
from thinwire.script.join_mode.synchronous.gradients import GradientMarks
from thinwire.script.join_mode.synchronous.interrupt import InterruptHandler
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, Trained
from thinwire.script.join_mode.synchronous.saves import SaveRepairs
from thinwire.script.join_mode.synchronous.support import (
    differences_to_one_machine,
    setting,
    warn_of_unused_settings,
)
from thinwire.script.join_mode.watch.advice import SEED_HINT
from thinwire.sync.common.memory import MeanPlacement
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts, expected_overlap, factoring_seconds
from thinwire.sync.group.notes import Notes
from thinwire.sync.harm.rehearsal import Rehearsal
from thinwire.sync.manager import is_wanted
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.membership.member import Setup
from thinwire.sync.reducer.checksums import are_finite
from thinwire.sync.reducer.frames import (
    BatchLabel,
    Frames,
)
from thinwire.sync.reducer.mean import prepare_gradients
from thinwire.sync.reducer.means import Means
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.state.states import TrainingState, steps_in
from thinwire.sync.stepper.stepper import Gradient, Stepper, StepperOptions

MAX_WHOLE_STEPS = 64
MIN_WHOLE_STEPS = 12
MAX_WHOLE_SECONDS = 30.0
"""The limits on consecutive unsplit steps, beyond which a loader's prefetching is not the cause.

The limit is `MAX_WHOLE_STEPS`, or `MIN_WHOLE_STEPS` if the steps take over `MAX_WHOLE_SECONDS`.
"""
DATA_ADVICE = f"Copy the same data to all machines. {SEED_HINT}"
CHANGED_BEFORE_MEAN = (
    "at step %d the script changed its gradients before they were averaged, so the change was "
    "based only on this machine's part. This happens at a later optimizer's first step, and at "
    "a step with fewer backward passes than usual. To avoid it, clip with "
    "torch.nn.utils.clip_grad_norm_"
)
NOT_FINITE = (
    "the training has ended with weights that are not finite, so the model is unusable. Resume "
    "from an earlier checkpoint with a lower learning rate, or with higher precision"
)
LOST_STEPS = (
    "the machines that had the run's state are gone, and this script has already passed through {} "
    "steps that its weights lack. Run the same command again, to continue from the stored state"
)
NO_STATE_IN_EVALUATION = (
    "the interrupt has stored no state, since the script was evaluating and may have swapped its "
    "weights. The same command continues from the last checkpoint or stored state"
)


class _Broadcast(NamedTuple):
    """The message from a machine's first rank to its other ranks, after a call of the stepper.

    Args:
        plans: the run's latest plans, as `stored_plans` gives them; None if they have not changed.
        in_group: whether the next exchange is with other machines.
        is_needed: whether the machine must meet the others in the next step.
        repaired: the optimizers whose weights the first rank has replaced.
        result: the return value of the call.
    """

    plans: list[Any] | None
    in_group: bool
    is_needed: bool
    repaired: list[int]
    result: Any


class _ExchangeOutcome(NamedTuple):
    """The outcome of an exchange, which all ranks need.

    Args:
        missing: the indices of the tensors without a gradient.
        rates: the step's learning rates.
        has_statistics: whether the first rank has received new running statistics.
        is_skipped: whether the gradient of some machine is not finite.
        is_together: whether all machines are at the same batch.
        terms_differ: whether the machines' losses have different numbers of terms, and were not
            weighted accordingly.
        furthest: the `BatchLabel` of the furthest batch if the exchange was void; otherwise empty.
        missed: the number of steps that the other machines have taken, and this machine has not.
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
    """Replaces the gradients of this process's optimizers with their mean over all machines.

    steps.py calls `add` and `meet` at an optimizer's first step. In each step it then calls
    `last_pass_begins` (if it foresees that pass), `average`, `optimizer_steps` and `step_ends`. All
    ranks must call `add`, `meet` and `average` together, since these wait for the first rank.

    Args:
        data: the loaders and the plans of this process.
        channel: the channel to the launcher.
        tracker: keeps the status for the launcher.
        optimizer: the first optimizer that takes a step.
        interrupts: handles the signals that would end the script.

    Attributes:
        replica: the script's weights and optimizers.
        in_group: whether the machine's next exchange is with other machines.
        rehearsal: the rehearsal of `thinwire plan`, if it has begun.
        has_trained: whether the script has taken a step that counts.
    """

    def __init__(
        self,
        data: MachineData,
        channel: Channel,
        tracker: StatusTracker,
        optimizer: Optimizer,
        interrupts: InterruptHandler,
    ) -> None:
        self.interrupts = interrupts
        self._placement = MeanPlacement(
            setting("outer_on"),
            lambda number: self.replica.trained[number].models,
            lambda number: [self.replica.trained[number].optimizer()],
        )
        self._means = Means(self._placement.new_mean)
        self.replica = ScriptReplica(data, self._means)
        self.replica.step_costs = self._costs
        self.replica.step_estimates = self._estimates
        self.in_group = False
        self.rehearsal: Rehearsal | None = None
        self.has_trained = False
        self._data = data
        self._channel = channel
        self._tracker = tracker
        self._rank, self._size = own_ranks()
        self._device = params_of(optimizer)[0].device
        self._times = StepTimes()
        self._notes = Notes(data.machine)
        self._drops = BatchDrops(data, self.replica)
        self._losses = data.splitter.losses
        data.splitter.on_batch_end = self._batch_ends
        self._first_step_seconds = max(
            0.0, data.splitter.first_gradient_at - data.splitter.began_at
        )
        self._save_repairs: dict[int, SaveRepairs] = {}
        self._folders: dict[int, str] = {}

        # What the script has done since the last exchange.
        self._backward_passes = 0
        self._eval_forwards = data.activity.counts.eval_forwards
        self._seen_parts = 0
        self._weight: float | Tensor = 1.0
        # Whether `meet` has run for the step under way, and whether its gradient still counts.
        self._has_met = False
        self._has_gradient = True
        self._must_meet = True
        self._missed_steps = 0

        # The values that were last passed to the step sampler, the splitter and the log.
        self._plans: tuple[Plan, ...] = ()
        self._sampler_plans: list[Plan] = []
        self._logged_batch_norm: bool | None = None
        self._whole_steps = 0
        self._whole_since = 0.0
        self._stored_at = -1
        self._has_warned_of_change = False
        self._stepper = self._new_stepper(optimizer) if self._rank == 0 else None
        interrupts.store_state = self.store_at_interrupt

    def _new_stepper(self, optimizer: Optimizer) -> Stepper:
        """Creates this machine's `Stepper` from the options of `thinwire run`.

        It also connects the stepper's timer to the splitter, which marks micro-batches and excludes
        the waits for other machines. Only the first rank calls it.
        """
        data = self._data
        machine = MachineOptions.of(command_options())
        setup = Setup(
            identity=own_identity(),
            channel=self._channel,
            driver=open_driver(follow=followed_steps(data.machines)),
            network=machine.network(TRAFFIC, self._channel),
            replica=self.replica,
            keeps_machines=machine.keeps_machines,
            min_bits=machine.min_bits,
            kept_states=machine.kept_states(Phase(training=own_training().number).folder),
        )
        options = StepperOptions(
            device=self._device,
            data_advice=DATA_ADVICE,
            speed=machine.speed,
            log=machine.step_log(sum(p.numel() for p in training_in(optimizer))),
            averages_statistics=setting("buffers") != "local",
            ends_at_signal=True,
        )
        stepper = Stepper(setup, data.plans, self, self._means, self._times, self._tracker, options)
        if data.splitter.began_at:
            stepper.note_first_step(data.splitter.began_at, self._first_step_seconds)
        data.splitter.on_micro_batch.append(stepper.timer.mark_micro_batch)
        data.splitter.other_parts.carry_bytes(self._swap_bytes)
        data.splitter.other_parts.on_wait.append(stepper.timer.leave_out)
        return stepper

    def add(self, trained: Trained) -> None:
        """Adds an optimizer at its first step."""
        if self._size > 1 and self.in_group:
            self._on_first_rank(lambda _: None)  # A repair must reach models that may now be freed.
        self.replica.add(trained)
        optimizer = trained.optimizer()
        assert optimizer is not None
        self._device = params_of(optimizer)[0].device
        self._folders[trained.number] = Phase(trained.number, training=own_training().number).folder
        if self._stepper is not None:
            self._save_repairs[trained.number] = SaveRepairs(trained, self._stepper)

    # Before an exchange.

    def meet(self, trained: Trained) -> None:
        """Finds the machines that share the current step, or the step to catch up to."""
        while not (self._has_met or self.replica.steps_behind(trained)):
            self.replica.restore()
            if not (self._must_meet or self._has_lost_group() or self._is_wanted_by_all_ranks()):
                break
            self._has_met = not self._meet_once()
        self._data.step_sampler.skims = self.replica.steps_behind(trained) > MAX_READ_AHEAD

    def _has_lost_group(self) -> bool:
        """Returns whether a single-rank machine has lost its group since its last exchange."""
        if self._stepper is None or self._size > 1 or not self.in_group:
            return False
        return self._stepper.manager.member.group is None

    def _is_wanted_by_all_ranks(self) -> bool:
        """Returns whether a machine that trains alone must meet machines that have arrived."""
        if self.in_group:
            return False
        if not is_wanted(self._channel.view()) or self._channel.is_stopping():
            return False
        if self._size == 1:
            return True
        key = f"thinwire/wanted/{store_key('steps', self._data.activity.counts.backward)}"
        return all_agree(default_store(), key, self._size, True, RANKS_TIMEOUT)

    def _meet_once(self) -> bool:
        """Meets the other machines. Returns whether there is a state or steps to catch up on."""
        self.replica.can_skip = self._data.splitter.can_skip
        # `meet` returns only step counts, which go through JSON. This list keeps the tensors.
        catch_ups: list[CatchUp] = []

        def meet(stepper: Stepper) -> Any:
            member = stepper.manager.member
            member.why_alone = member.why_alone or self._data.step_sampler.cut.reason
            catch_up = stepper.meet()
            if catch_up is None:
                return None
            catch_ups.append(catch_up)
            return [catch_up.steps, catch_up.state and catch_up.state.steps]

        result = self._on_first_rank(meet)
        if result is None:
            return False
        steps, state_steps = result
        # The script has already consumed the missed steps' batches, so it must not consume more.
        self.replica.count_missed(steps_in(steps), self._missed_steps)
        self._missed_steps = 0
        state = None
        if state_steps:
            entries = catch_ups[0].state.entries if catch_ups and catch_ups[0].state else {}
            self._means.clear()
            state = TrainingState(steps_in(state_steps), self._from_first_rank(entries))
            # A member that returns at the same step has had nearly the same weights.
            self._has_gradient = self.has_trained and steps_in(steps) == self.replica.steps
        if steps_in(steps) != self.replica.steps:
            # The machine may have been on standby for being slow, so its steps are timed again.
            self.forget_times()
            self._data.splitter.whole_steps.end()
        self.replica.catch_up(CatchUp(steps_in(steps), state))
        return True

    def stop_splitting(self, reason: str) -> None:
        """Leaves all further steps to one machine, unless `reason` is empty."""
        if self._stepper is not None:
            self._stepper.manager.member.stop_splitting(reason)

    @property
    def why_alone(self) -> str:
        """Why one machine must take all steps, as far as the first rank knows; otherwise ""."""
        return "" if self._stepper is None else self._stepper.manager.member.why_alone

    def forget_times(self) -> None:
        """Discards this machine's step times, so that they are measured again."""
        self._times.forget()

    def _on_first_rank(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Runs `call(stepper, *arguments)` on the first rank; all ranks apply the outcome.

        With several ranks the result goes through JSON, so callers rebuild a `NamedTuple` from it.
        """
        if self._size == 1:
            message = self._call_stepper(call, arguments)
        else:
            stepper_call = partial(self._call_stepper, call, arguments)
            message = _Broadcast(*of_first_rank(stepper_call, self._rank, self._size))
        self.in_group = message.in_group
        self._must_meet = message.is_needed
        if message.plans is not None:
            step_sampler = self._data.step_sampler
            step_sampler.follow(plans_in(message.plans, step_sampler.plans[-1]))
            self._sampler_plans = step_sampler.plans
            self._tracker.status.share = step_sampler.plans[-1].fractions[step_sampler.machine]
        if self._size > 1:
            for number in message.repaired:
                tensors = self.replica.shared_tensors(self.replica.trained[number])
                broadcast_tensors(tensors.values(), self._device)
        return message.result

    def _call_stepper(self, call: Callable[..., Any], arguments: Sequence[Any]) -> _Broadcast:
        stepper = self._stepper
        assert stepper is not None
        result = call(stepper, *arguments)
        manager = stepper.manager
        member = manager.member
        plans = None
        # Send the plans if they have changed, or if other code has replaced the sampler's.
        is_followed = self._data.step_sampler.plans is self._sampler_plans
        if member.assignment.plans != self._plans or not is_followed:
            self._plans = member.assignment.plans
            plans = stored_plans(self._plans)
        repaired = [*stepper.repaired]
        stepper.repaired.clear()
        return _Broadcast(plans, member.group is not None, manager.is_needed(), repaired, result)

    def _from_first_rank(self, entries: dict[str, Any]) -> dict[str, Any]:
        if self._size == 1:
            return entries
        for name in of_first_rank(lambda: list(entries), self._rank, self._size):
            entries[name] = broadcast_value(entries.get(name), self._device)
        return entries

    # During a step.

    def _swap_notes(self, topic: str, numbers: Sequence[float]) -> list[list[float]]:
        assert self._stepper is not None
        if (group := self._stepper.manager.group) is None:
            return []
        # The group's id and its count of exchanges name this step on all machines.
        return self._notes.swap((group.view.group, group.index), topic, numbers, self._swap_bytes)

    def _swap_bytes(self, note: bytes) -> Mapping[int, Bytes]:
        assert self._stepper is not None
        manager = self._stepper.manager
        if manager.is_newcomer or self._drops.is_dropping:
            return {}
        with self._stepper.waiting():
            return manager.all_gather(note)

    def last_pass_begins(self, trained: Trained) -> None:
        """Lets a backward pass that should complete a step send its gradient buckets as it runs."""
        mean = self._means.by_number.get(trained.number)
        # Among several ranks, a gradient is complete only when DDP has averaged it.
        if self._stepper is None or self._size > 1 or mean is None or len(mean.buckets) < 2:
            return
        parts = self._new_parts()
        if self._data.step_sampler.is_idle(parts[0].plan) or self._drops.is_dropping:
            return
        weight = self._weight_in_mean(self._data.splitter.backward_weight(parts), parts)
        factor = quotient(weight, self._loss_scale())
        is_whole = all(part.fraction == 1 for part in parts)
        self._stepper.last_pass_begins(trained.number, Contribution(factor, is_whole))

    def _weight_in_mean(self, weight: float | Tensor, parts: Sequence[StepPart]) -> float | Tensor:
        """Returns the step's weight, divided among the machines if each computes the whole step."""
        if parts[0].fraction < 1:
            return weight
        plan = self._data.step_sampler.valid_plan(parts[0].plan)
        return weight_in_mean(weight, parts, len(plan.active_machines))

    def _loss_scale(self) -> float | Tensor:
        return scale_of(self.replica.scaler(), self._device)

    # A step.

    def average(self, trained: Trained, marks: GradientMarks | None) -> None:
        """Gives an optimizer the mean gradient of all machines; zeros while the script catches up.

        Args:
            trained: the optimizer, which has this machine's part of a step's gradient.
            marks: the gradient's marks after the last backward pass; None if that pass just ended.
        """
        self._average(trained, marks)
        self._data.splitter.at_model.exchange_ends()

    def _average(self, trained: Trained, marks: GradientMarks | None) -> None:
        optimizer = trained.optimizer()
        assert optimizer is not None
        stepper = self._stepper
        splitter = self._data.splitter
        if stepper is not None:
            stepper.manager.backward_ends()
        part = self._take_part()
        self._placement.part_ends(
            part.fraction if self._data.step_sampler.cut.unit == "sample" else 1.0
        )
        if stepper is not None:
            stepper.gradient_is_complete(
                trained.number, trained.steps(), part.fraction, part.plan, part.has_evaluated
            )
        # The step is now dropped, run through to catch up, averaged, or taken alone.
        trained.is_skipped = False
        trained.is_dropped = False
        trained.is_counted = True
        label = self._drops.take_label(trained, splitter.take_terms())
        trained.place = splitter.parts[-1].place
        if self._drops.drops(trained, label):
            self._losses.clear()
            return
        was_in_group = self.in_group
        self.meet(trained)
        self._has_met = False
        if self.replica.steps_behind(trained):
            _clear_gradients(optimizer)
            # The next gradient belongs to the run's weights, and after a resume it is the only one.
            self._has_gradient = part.fraction == 1
            if stepper is not None:
                stepper.step_is_fast_forwarded()
            self._losses.clear()
            return
        if self.in_group:
            self._average_in_group(trained, optimizer, part, label, marks)
        else:
            splitter.lacks_other_parts |= was_in_group
            self._add_lost_rows(trained, optimizer, [self._data.machine])
            self._train_alone(trained)
            self._rehearse(trained, optimizer)
        self.has_trained = True
        self._has_gradient = True
        self._losses.clear()
        self._update_splitter()
        self.replica.training_continues()
        self._report_to_launcher(trained)
        if stepper is not None:
            stepper.script_resumes()

    def _average_in_group(
        self,
        trained: Trained,
        optimizer: Optimizer,
        part: _StepTotal,
        label: BatchLabel,
        marks: GradientMarks | None,
    ) -> None:
        """Replaces an optimizer's gradients with their mean over the group's machines.

        A void exchange is repeated until the other machines reach this batch, or until this machine
        must drop the batch.

        Args:
            trained: the session's record of the optimizer.
            optimizer: the optimizer, which has this machine's part of the gradient.
            part: the total of the parts that this machine has computed for the exchange.
            label: identifies the gradient's batch.
            marks: see `average`.
        """
        if part.fraction < 1 and marks is not None and marks.have_changed(optimizer):
            self._warn_of_change(trained)
        # The divisor is this machine's weight in the mean: 0 for a stale or unassigned gradient.
        is_counted = self._has_gradient and not self._data.step_sampler.is_idle(part.assigning_plan)
        divisor, scale = read_together([part.weight if is_counted else 0.0, self._loss_scale()])
        step = trained.steps()
        losses = self._losses.means()
        gradient = Gradient(
            optimizer=trained.number,
            mean=trained.number,
            params=training_in(optimizer),
            step=step + 1,
            divisor=divisor,
            is_whole=part.fraction == 1,
            is_scaled=scale > 1,
            rates=_learning_rates(optimizer),
            losses=(*losses.items(),),
            loss_scale=1.0 if trained.is_unscaled else scale,
            statistics=self.replica.statistics(trained),
            label=label,
            has_stepped=self.has_trained and step > trained.first_step + 1,
            loss_key=next(iter(losses), None),
            loss_factor=self._losses.passes / scale,
        )
        while self._exchange(trained, optimizer, gradient):
            if self._drops.drops(trained, label):
                break

    def _batch_ends(self, skipped_place: tuple[int, ...]) -> None:
        """Reports a skipped batch at once. `skipped_place` is its (epoch, index), or empty."""
        self._drops.batch_ends()
        # Other ranks might not have skipped the batch, and a trainer reads batches ahead.
        if not (skipped_place and self.in_group) or self._size > 1 or self._data.has_trainer:
            return
        trained = next(reversed(self.replica.trained.values()))
        optimizer = trained.optimizer()
        mean = self._means.by_number.get(trained.number)
        if optimizer is None or mean is None or self.replica.steps_behind(trained):
            return
        if (notice := self._drops.notice_of_skip(trained, skipped_place)) is not None:
            self._take_part()  # A backward pass may have failed.
            self._data.splitter.take_terms()
            self._losses.clear()
            empty_gradient = Gradient(
                optimizer=trained.number,
                mean=trained.number,
                params=mean.params,
                step=trained.steps() + 1,
                statistics=self.replica.statistics(trained),
                label=notice,
            )
            self._exchange(trained, optimizer, empty_gradient)
            self._update_splitter()

    def _update_splitter(self) -> None:
        """Tells the splitter which machines take part in the next step."""
        splitter = self._data.splitter
        if self._size == 1:  # With several ranks, each one asks: see stepping/questions.py.
            assert self._stepper is not None
            group = self._stepper.manager.member.group
            members = (group.view.group, group.view.token, *group.members) if group else ()
            splitter.other_parts.follow(members, self._swap_notes)

    def _new_parts(self) -> list[StepPart]:
        """Returns the parts since the last exchange, the newest first."""
        splitter = self._data.splitter
        if splitter.splits_at_model:
            return [splitter.at_model.part]
        passes = self._data.activity.counts.backward - self._backward_passes
        # A resumed script has skipped some parts, and a second optimizer gets no new part.
        count = max(1, min(splitter.count - self._seen_parts, passes))
        return list(islice(reversed(splitter.parts), count))

    def _take_part(self) -> _StepTotal:
        """Returns the total of the parts that this machine has computed since the last exchange."""
        splitter = self._data.splitter
        counts = self._data.activity.counts
        has_new_passes = counts.backward > self._backward_passes
        has_evaluated = counts.eval_forwards > self._eval_forwards
        parts = self._new_parts()
        self._backward_passes = counts.backward
        self._eval_forwards = counts.eval_forwards
        self._seen_parts = splitter.count
        if has_new_passes:
            self._weight = self._weight_in_mean(splitter.take_weight(parts), parts)
        fraction = math.fsum([part.fraction for part in parts]) / len(parts)
        number = self._data.step_sampler.valid_plan(parts[0].plan).number
        return _StepTotal(fraction, self._weight, parts[0].plan, number, has_evaluated)

    def _train_alone(self, trained: Trained) -> None:
        if self.replica.lacking:
            raise ConfigError(LOST_STEPS.format(self.replica.lacking))
        if self._stepper is not None and self.rehearsal is None:
            self._stepper.trains_alone()
        if trained.steps() % TRAINED_INTERVAL == 0:
            self.replica.note_trained(trained)

    @property
    def _running_rehearsal(self) -> Rehearsal | None:
        if self.rehearsal is not None or self._stepper is None:
            return self.rehearsal
        return self._stepper.manager.member.rehearsal

    def _rehearse(self, trained: Trained, optimizer: Optimizer) -> None:
        """Compresses the gradients of a step alone, if a rehearsal is running."""
        rehearsal = self._running_rehearsal
        self._data.splitter.records_losses = rehearsal is not None
        if rehearsal is None:
            return
        params = training_in(optimizer)
        if not are_finite(p.grad for p in params if p.grad is not None):
            return
        scale = float(self._loss_scale())
        loss = next(iter(self._losses.means().values()), 0.0) * self._losses.passes / scale
        mean = self._means.of(
            trained.number, params, has_stepped=trained.steps() > trained.first_step + 1
        )
        rehearsal.compress(mean, loss, 1.0 if trained.is_unscaled else scale)

    def _report_to_launcher(self, trained: Trained) -> None:
        folder = self._folders[trained.number]
        is_alone = not self.in_group
        if is_alone != (folder in self._tracker.status.alone):
            self._tracker.trains(folder, is_alone)

    def _warn_of_change(self, trained: Trained) -> None:
        if self._rank == 0 and not self._has_warned_of_change:
            self._has_warned_of_change = True
            log_warning("partial-gradient", CHANGED_BEFORE_MEAN, trained.steps() + 1)

    def _exchange(self, trained: Trained, optimizer: Optimizer, gradient: Gradient) -> bool:
        """Gives all ranks the mean gradient. Returns whether the exchange was void."""
        result = self._on_first_rank(self._reduce, trained, gradient)
        if not self.in_group and self._stepper is not None:
            self._stepper.trains_alone()
        if result is None:
            self._data.splitter.lacks_other_parts = True
            self._add_lost_rows(trained, optimizer, [self._data.machine])
            return False
        outcome = _ExchangeOutcome(*result)
        if outcome.furthest:
            self._drops.follow(BatchLabel(*outcome.furthest))
            return True
        self._drops.step_is_averaged(outcome.is_together)
        self._missed_steps = outcome.missed
        if outcome.terms_differ:
            self._data.splitter.terms_have_differed()
        trained.is_skipped = outcome.is_skipped
        set_rates(optimizer, outcome.rates)
        if self._size > 1:
            self.replica.note_trained(trained)
            prepare_gradients(gradient.params, {*outcome.missing})
            statistics = gradient.statistics if outcome.has_statistics else []
            grads = [p.grad for p in gradient.params if p.grad is not None]
            broadcast_tensors([*grads, *statistics], self._device)
        return False

    def _reduce(
        self, stepper: Stepper, trained: Trained, gradient: Gradient
    ) -> _ExchangeOutcome | None:
        """Gives the first rank the mean gradient. Returns None if the other machines are gone."""
        if stepper.has_check(trained.number):
            gradient = gradient._replace(data=self._checksum_of_data())
        created = self._means.created
        reduced = stepper.all_reduce(gradient)
        if self._means.created != created:  # Other tensors may train now.
            self.replica.note_trained(trained)
        if reduced is None:
            return None
        frames = reduced.frames
        self._log_differences()
        if frames.is_void:
            return _ExchangeOutcome(furthest=self._drops.furthest_in(frames, gradient.step))
        self._losses.write(frames.mean_of_losses())
        if self._data.splitter.splits_at_model and not reduced.is_skipped:
            self._complete_model_split(trained, frames)
        if gradient.is_whole or self._whole_steps:
            self._count_whole_steps(frames)
        return _ExchangeOutcome(
            missing=frames.missing(),
            rates=_step_learning_rates(frames),
            has_statistics=reduced.has_statistics,
            is_skipped=reduced.is_skipped,
            is_together=check_same_batch(frames),
            terms_differ=not frames.have_same_label and _have_different_terms(frames),
            missed=frames.missed_steps().get(self._data.machine, 0),
        )

    def _complete_model_split(self, trained: Trained, frames: Frames) -> None:
        """Adds the rows of machines that are gone, and checks that all had the same loss."""
        optimizer = trained.optimizer()
        infos = [frames.infos[machine] for machine in frames.counted]
        if optimizer is None or any(info.is_whole for info in infos):
            return
        self._add_lost_rows(trained, optimizer, frames.counted)
        losses = [info.losses[0][1] for info in infos if info.losses and not info.is_scaled]
        self.stop_splitting(self._data.splitter.at_model.why_unequal(losses))

    def _add_lost_rows(
        self, trained: Trained, optimizer: Optimizer, counted: Sequence[int]
    ) -> None:
        if self._data.splitter.splits_at_model:
            scale = float(self._loss_scale()) if trained.is_unscaled else 1.0
            self._data.splitter.at_model.add_lost_rows(counted, training_in(optimizer), scale)

    def _log_differences(self) -> None:
        """Logs why the result differs from single-machine training; again if BatchNorm appears."""
        has_batch_norm = self._data.splitter.cuts_batch_norm
        if self._logged_batch_norm is None:
            warn_of_unused_settings()
        elif self._logged_batch_norm or not has_batch_norm:
            return
        self._logged_batch_norm = has_batch_norm
        routine("%s", differences_to_one_machine(has_batch_norm))

    def _count_whole_steps(self, frames: Frames) -> None:
        """Counts consecutive steps that no machine has split, and warns if there are too many."""
        if not all(info.is_whole for info in frames.infos.values()):
            self._whole_steps = 0
            return
        now = REAL.monotonic()
        self._whole_steps += 1
        if self._whole_steps == 1:
            self._whole_since = now
        is_long = now - self._whole_since > MAX_WHOLE_SECONDS
        if self._whole_steps >= (MIN_WHOLE_STEPS if is_long else MAX_WHOLE_STEPS):
            reason = f"the last {self._whole_steps} steps have had no batch that could be cut"
            self._data.splitter.warn_of_whole_steps(reason)

    def _checksum_of_data(self) -> int:
        latest_sweep = self._data.latest_training_sweep()
        if latest_sweep is None or not (position := latest_sweep.position()).head_checksum:
            return 0
        return crc32(repr((position.size, position.classes, position.head_checksum)).encode())

    # Callbacks for the replica, and for the stepper; see `Caller` in sync/stepper/stepper.py.

    def workload(self) -> Workload:
        return self._data.work()

    def unread(self) -> Sequence[int]:
        return self._data.step_sampler.take_unread(late=0, slots_per_step=1)

    def compared_tensors(self, optimizer: int) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        mean = self._means.by_number.get(optimizer)
        weights = [] if mean is None else mean.params
        if setting("buffers") == "local":
            return weights, []
        trained = self.replica.trained[optimizer]
        averaged = set(map(id, trained.statistics()))
        # A count of batches is a scalar, and differs with a machine's micro-batches.
        return weights, [b for b in trained.buffers().values() if id(b) not in averaged and b.dim()]

    def shared_tensors(self, optimizer: int) -> Mapping[str, Tensor]:
        trained = self.replica.trained[optimizer]
        return {} if trained.is_released else self.replica.shared_tensors(trained)

    def bytes_on_link(self) -> Sequence[int]:
        return bytes_on_link()

    def carries_state(self) -> bool:
        return self._data.splitter.needs_steady_rows

    @property
    def _last_exchanges(self) -> list[int]:
        return self._stepper.last_exchanges if self._stepper else []

    def _trained_tensors(self) -> list[Tensor]:
        """Returns the tensors that a step exchanges; before any exchange, all trained tensors."""
        all_trained = self.replica.trained
        for numbers in (self._last_exchanges, all_trained):
            optimizers = (all_trained[number].optimizer() for number in numbers)
            if tensors := [p for o in optimizers if o is not None for p in training_in(o)]:
                break
        return tensors

    def _entries(self) -> int:
        """Returns the number of elements in all gradients of a step."""
        means = [self._means.by_number.get(number) for number in self._last_exchanges]
        if means and all(means):  # The means have already counted their elements.
            return sum(sum(mean.entries) for mean in means if mean)
        return BLOCK * max(1, sum(blocks_of(p.numel()) for p in self._trained_tensors()))

    def _steps_left(self) -> int | None:
        status = self._tracker.status
        return status.steps - status.step if status.steps else None

    def _estimates(self) -> TrainingEstimates:
        exchanges = max(1, len(self._last_exchanges))
        # A rehearsal runs on the first rank, whose gradients must stay those of the other ranks.
        can_rehearse = self._size == 1 and exchanges == 1
        return TrainingEstimates(self._steps_left(), exchanges, can_rehearse)

    def _costs(self, machines: int) -> StepCosts:
        """Estimates the costs of a step in equal parts for `machines`, without the link's."""
        entries = self._entries()
        seconds = self._first_step_seconds / machines  # The first step is whole.
        if self._times.steps:
            part_seconds, fraction = self._times.quick()
            seconds = part_seconds / fraction / machines
        cut = self._data.step_sampler.cut
        passes = max(1.0, cut.items / machines) if cut.unit == "micro-batch" else 1.0
        overlap = expected_overlap(seconds / passes if self._size == 1 else 0.0, entries)
        round_time = round_seconds(entries, self._device)
        factoring = factoring_seconds(entries, self._device)
        return StepCosts(seconds, Wait(), entries, round_time, overlap, factoring)

    def optimizer_steps(self, optimizer: Optimizer) -> None:
        """Runs before an optimizer applies its gradients."""
        if self._stepper is not None and self._stepper.probe is not None:
            self._stepper.optimizer_steps([optimizer])
        if not self.in_group and (rehearsal := self._running_rehearsal) is not None:
            rehearsal.optimizer_steps([optimizer])

    # Between two steps.

    def step_ends(self, trained: Trained) -> None:
        """Runs after each training step, even if the step was skipped."""
        if not self.in_group and (rehearsal := self._running_rehearsal) is not None:
            rehearsal.step_ends()
        if self._stepper is None:
            return
        may_wait = self.in_group and not is_capturing()
        if may_wait:
            self._save_repairs[trained.number].step_ends()
        self._stepper.step_ends(
            trained.number, trained.steps(), self._steps_left(), trained.place, may_wait
        )

    @property
    def can_share_evaluation(self) -> bool:
        """Whether this machine has the same model, at the same step, as the other machines."""
        if self._stepper is None or self._size > 1:
            return False
        manager = self._stepper.manager
        if manager.group is None or manager.is_newcomer:
            return False
        return not any(map(self.replica.steps_behind, self.replica.trained.values()))

    def shared_evaluation(self, name: str) -> SharedEvaluation:
        """Returns a `SharedEvaluation`. All machines must pass the same `name`."""
        assert self._stepper is not None
        return SharedEvaluation(self._stepper.manager, name, self._tracker, self._times)

    # The end.

    def store_at_interrupt(self) -> None:
        """Stores the newest model's state if this machine has it, so that no step is lost."""
        stepper = self._stepper
        if stepper is None or self._channel.has(HALTED) or not self.replica.is_training:
            return
        has_ended = all(trained.has_ended for trained in self.replica.trained.values())
        if has_ended or not (self.has_trained and stepper.manager.keeps_newest_model):
            return
        if self._data.activity.is_evaluating:
            log_warning("partial-resume", NO_STATE_IN_EVALUATION)
            return
        LOG.info("storing the run's state. Press Ctrl-C again to stop without it")
        folder = Phase(training=own_training().number).folder
        open_disk = MachineOptions.of(command_options()).open_disk
        stepper.manager.store_on_disk(partial(open_disk, folder))

    def training_ends(self) -> None:
        """Stores the trained model if this machine is the leader, and logs the run's speedup."""
        if self._stepper is None:
            return
        is_complete = not (has_failed() or self._channel.was_signalled())
        is_caught_up = not self.replica.is_behind
        if is_complete and not self.replica.is_finite():
            warn_once("non-finite", NOT_FINITE)
        elif (
            is_complete
            and is_caught_up
            and self.has_trained
            and self._stored_at != self.replica.position
        ):
            self._stored_at = self.replica.position
            self._stepper.manager.store_trained_model()
        self._stepper.training_ends()

    def script_ends(self) -> None:
        """Leaves the group."""
        self._data.splitter.other_parts.close()
        self.training_ends()
        if self._stepper is not None:
            self._stepper.close()


class _StepTotal(NamedTuple):
    """All parts that this machine has computed for one exchange.

    Args:
        fraction, weight: see `StepPart`.
        assigning_plan: the plan that assigned the last part; None if no plan did.
        plan: the number of the run's plan that applies to these parts.
        has_evaluated: whether the script has evaluated since the last exchange.
    """

    fraction: float
    weight: float | Tensor
    assigning_plan: Plan | None
    plan: int
    has_evaluated: bool


def _have_different_terms(frames: Frames) -> bool:
    labels = [frames.headers[machine].batch for machine in frames.counted]
    has_same_batches = len({label.batches for label in labels}) == 1
    # A count of 0 means that the machines have already exchanged their counts.
    return has_same_batches and len({label.terms for label in labels} - {0}) > 1


def _learning_rates(optimizer: Optimizer) -> list[float | None]:
    rates = [group.get("lr") for group in optimizer.param_groups]
    return [None if rate is None else float(rate) for rate in rates]


def _step_learning_rates(frames: Frames) -> Sequence[float | None]:
    """Returns the learning rates of the first machine with a share, which cannot be a newcomer."""
    infos = [*frames.infos.values()]
    return ([info for info in infos if info.divisor] or infos)[0].rates


def _clear_gradients(optimizer: Optimizer) -> None:
    for p in params_of(optimizer):
        if p.grad is not None:
            p.grad.zero_()
