"""Takes the synchronous steps of one process's optimizers. Read `SyncSession.average` first."""

from __future__ import annotations

from torch.optim import Optimizer

from thinwire.base.command import command_options
from thinwire.base.device_number import quotient
from thinwire.base.ending import has_failed
from thinwire.base.log import LOG
from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.warning import log_warning, warn_once
from thinwire.coordination.machine.channel import HALTED, Channel
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import followed_steps
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.counted_steps import TRAINED_INTERVAL
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import TRAFFIC, open_driver, own_training
from thinwire.script.join_mode.split.choice import CAPTURED_PASS
from thinwire.script.join_mode.split.part import Place
from thinwire.script.join_mode.split.step import Step, StepTotal
from thinwire.script.join_mode.synchronous.caller import ScriptCaller
from thinwire.script.join_mode.synchronous.drops import BatchDrops
from thinwire.script.join_mode.synchronous.evaluation import SharedEvaluation
from thinwire.script.join_mode.synchronous.exchange import Exchanges, LocalGradient
from thinwire.script.join_mode.synchronous.gradients import GradientMarks
from thinwire.script.join_mode.synchronous.log import StepWarnings
from thinwire.script.join_mode.synchronous.meeting import Meetings
from thinwire.script.join_mode.synchronous.notes import GroupNotes
from thinwire.script.join_mode.synchronous.ranks import Ranks
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, StepOutcome, Trained
from thinwire.script.join_mode.synchronous.saves import SaveRepairs
from thinwire.script.join_mode.watch.advice import SEED_HINT
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.common.start import LoopStart, open_stepper
from thinwire.sync.reducer.frames import BatchLabel
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.stepper.stepper import Stepper

DATA_ADVICE = f"Copy the same data to all machines. {SEED_HINT}"
NOT_FINITE = (
    "the training has ended with weights that are not finite, so the model is unusable. Resume "
    "from an earlier checkpoint with a lower learning rate, or with higher precision"
)
LOST_STEPS = (
    "the machines that had the run's state are gone, and this script has already passed through {} "
    "steps that its weights lack. Run the command again. With --continue on the listener, it goes "
    "on from the stored state"
)
NO_STATE_IN_EVALUATION = (
    "the interrupt has stored no state, since the script was evaluating and may have swapped its "
    "weights. The run keeps the last state that was stored before, if any"
)
CAPTURED_STEP = (
    "the script captures its optimizer's step in a CUDA graph, whose replays exchange nothing. So "
    "each machine trains alone on whole batches, and ends no sooner than one machine. To split the "
    'steps, leave the graphs to torch.compile(model, mode="reduce-overhead")'
)


class SyncSession:
    """Replaces the gradients of this process's optimizers with their mean over all machines.

    At an optimizer's first step, call `add`. In each step, steps.py then calls `last_pass_begins`
    (if it foresees that pass), `average` and `step_ends`. All ranks must call `add` and `average`
    together, since these wait for the first rank.

    Args:
        data: the objects that follow the script's data.
        replica: the script's weights and optimizers.
        channel: the channel to the launcher.
        tracker: keeps the status for the launcher.
        optimizer: the first optimizer that takes a step.

    Attributes:
        replica: see above.
        stepper: exchanges with the other machines; None except on a machine's first rank.
        ranks: lets the other ranks follow the stepper.
    """

    def __init__(
        self,
        data: MachineData,
        replica: ScriptReplica,
        channel: Channel,
        tracker: StatusTracker,
        optimizer: Optimizer,
    ) -> None:
        is_first_rank = own_ranks()[0] == 0
        stepper = (
            _new_stepper(data, replica, channel, tracker, optimizer) if is_first_rank else None
        )
        self.replica = replica
        self.stepper = stepper
        self.ranks = Ranks(stepper, replica, data.step_sampler, tracker)
        self._data = data
        self._channel = channel
        self._tracker = tracker
        self._meetings = Meetings(data, replica, self.ranks, stepper, channel)
        self._drops = BatchDrops(data, replica)
        self._warnings = StepWarnings(data.choice)
        self._exchanges = Exchanges(data, replica, self.ranks, self._drops, self._warnings)
        # Several ranks each send their own notes; see stepping/questions.py.
        is_only_rank = self.ranks.size == 1
        self._notes: GroupNotes | None = None
        if stepper is not None and is_only_rank:
            self._notes = GroupNotes(stepper, self._drops, data.other_parts)
        self._save_repairs: dict[int, SaveRepairs] = {}
        self._stored_at = -1
        self._has_uncounted_steps = False

    def add(self, trained: Trained) -> None:
        """Adds an optimizer at its first step, and meets the other machines."""
        if self.ranks.size > 1 and self.ranks.in_group:
            self.ranks.call(lambda _: None)  # A repair must reach models that may now be freed.
        self.replica.add(trained)
        if self.stepper is not None:
            self._save_repairs[trained.number] = SaveRepairs(trained, self.stepper)
        self._meetings.meet(trained, self._data.splitter.step)

    def stop_splitting(self, reason: str) -> None:
        """Leaves all further steps to one machine, unless `reason` is empty."""
        if self.stepper is not None:
            self.stepper.manager.member.stop_splitting(reason)

    def step_is_captured(self) -> None:
        """Gives up the exchanges, since no hook sees the replays of a CUDA graph."""
        self._has_uncounted_steps = True
        if self.stepper is not None:
            self.stepper.manager.member.keep_steps_whole(CAPTURED_PASS)
            warn_once("whole-steps", CAPTURED_STEP)

    @property
    def why_alone(self) -> str:
        """Why one machine must take all steps, as far as the first rank knows; otherwise ""."""
        return "" if self.stepper is None else self.stepper.manager.member.why_alone

    # A step.

    def last_pass_begins(self, trained: Trained) -> None:
        """Lets a backward pass that should complete a step send its gradient buckets as it runs."""
        mean = self.replica.means.by_number.get(trained.number)
        # Among several ranks, a gradient is complete only when DDP has averaged it.
        if self.stepper is None or self.ranks.size > 1 or mean is None or len(mean.buckets) < 2:
            return
        total = self._data.splitter.total()
        plan = self._data.step_sampler.valid_plan(total.plan)
        if plan.shares[self._data.machine] and not self._drops.is_dropping:
            factor = quotient(total.weight_in_mean(plan), self.replica.loss_scale())
            self.stepper.last_pass_begins(trained.number, Contribution(factor, total.fraction == 1))

    def average(
        self, trained: Trained, optimizer: Optimizer, marks: GradientMarks | None
    ) -> StepOutcome:
        """Gives an optimizer the mean gradient of all machines, and returns what its step is to do.

        Args:
            trained: the session's record of the optimizer.
            optimizer: the optimizer, which has this machine's part of a step's gradient.
            marks: the gradient's marks after the last backward pass; None if that pass just ended.
        """
        splitter = self._data.splitter
        step = splitter.step
        total = self._finish_step(trained)
        label = self._drops.take_label(trained)
        outcome = self._drops.drops(label)
        if outcome is None and self._meetings.meet(trained, step):
            outcome = self._fast_forward(optimizer, total)
        if outcome is None:
            if marks is not None and total.fraction < 1 and marks.have_changed(optimizer):
                self._warnings.gradient_was_changed(trained.counter.steps + 1)
            outcome = self._train(trained, optimizer, step, total, label)
        splitter.exchange_ends()
        return outcome

    def _finish_step(self, trained: Trained) -> StepTotal:
        """Stops the step's timer, and returns the sum of this machine's parts."""
        data = self._data
        stepper = self.stepper
        if stepper is not None:
            stepper.manager.backward_ends()
        total = data.splitter.finish_step()
        has_samples = data.step_sampler.cut.unit == "sample"
        self.replica.gradient_is_complete(trained, total.fraction if has_samples else 1.0)
        if stepper is not None:
            plan = data.step_sampler.valid_plan(total.plan)
            steps = trained.counter.steps
            stepper.gradient_is_complete(trained.number, steps, total.fraction, plan.number)
        # Ranks have different times, but must cut their batches alike.
        if total.fraction == 1 and self.ranks.in_group and self.ranks.size == 1:
            timed_steps = self.replica.estimator.times.steps
            data.whole_steps.follow_times(data.splitter.first_step_seconds, timed_steps)
        return total

    def _fast_forward(self, optimizer: Optimizer, total: StepTotal) -> StepOutcome:
        """Discards the gradient of a step that the run has taken already."""
        for p in params_of(optimizer):
            if p.grad is not None:
                p.grad.zero_()
        self._meetings.step_is_fast_forwarded(was_whole=total.fraction == 1)
        if self.stepper is not None:
            self.stepper.step_is_fast_forwarded()
        return StepOutcome.FAST_FORWARDED

    def _train(
        self,
        trained: Trained,
        optimizer: Optimizer,
        step: Step,
        total: StepTotal,
        label: BatchLabel,
    ) -> StepOutcome:
        """Completes the gradient of a step that counts: with other machines, or else alone."""
        meetings = self._meetings
        outcome = None
        if self.ranks.in_group:
            plan = self._data.step_sampler.valid_plan(total.plan)
            counts = meetings.has_gradient and plan.shares[self._data.machine]
            divisor = total.weight_in_mean(plan) if counts else 0.0
            has_stepped = meetings.has_trained and trained.counter.steps > trained.first_step + 1
            local = LocalGradient(
                trained, optimizer, divisor, total.fraction == 1, step.losses, label, has_stepped
            )
            outcome = self._exchanges.average(local)
        else:
            self._train_alone(trained, optimizer, step)
        if outcome is None and total.fraction < 1 and not self._data.policy.is_trial:
            self._exchanges.complete_mean(trained, optimizer, [self._data.machine])
        meetings.step_is_trained()
        if self._notes is not None:
            self._notes.follow_group()
        is_alone = not self.ranks.in_group
        if is_alone != (trained.folder in self._tracker.status.alone):
            self._tracker.trains(trained.folder, is_alone)
        if self.stepper is not None:
            self.stepper.script_resumes()
        return outcome or StepOutcome.TAKEN

    def _train_alone(self, trained: Trained, optimizer: Optimizer, step: Step) -> None:
        replica = self.replica
        stepper = self.stepper
        if replica.lacking:
            raise ConfigError(LOST_STEPS.format(replica.lacking))
        if trained.counter.steps % TRAINED_INTERVAL == 0:
            replica.note_trained(trained)
        if stepper is None:
            return
        stepper.trains_alone()
        if stepper.rehearsal is not None:
            scale = float(replica.loss_scale())
            loss = next(iter(step.losses.means().values()), 0.0) * step.losses.passes / scale
            has_stepped = trained.counter.steps > trained.first_step + 1
            left_scale = scale / replica.removed_scale(trained)
            stepper.rehearse(trained.number, training_in(optimizer), has_stepped, loss, left_scale)

    def batch_ends(self, skipped_place: Place) -> None:
        """Reports a skipped batch at once. `skipped_place` is its (epoch, index), or empty."""
        self._drops.batch_ends()
        if not (skipped_place and self.ranks.in_group):
            return
        # Other ranks might not have skipped the batch, and a trainer reads batches ahead.
        if self._notes is None or self._data.activity.fit is not None:
            return
        replica = self.replica
        trained = next(reversed(replica.trained.values()))
        optimizer = trained.optimizer()
        has_mean = trained.number in replica.means.by_number
        if optimizer is None or not has_mean or replica.steps_behind(trained):
            return
        if (notice := self._drops.notice_of_skip(trained, skipped_place)) is not None:
            self._data.splitter.finish_step()  # A backward pass may have failed.
            self._exchanges.report_skip(trained, optimizer, notice)
            self._notes.follow_group()

    def step_ends(self, trained: Trained) -> None:
        """Runs after each training step, even if the step was skipped."""
        if self.stepper is None:
            return
        may_wait = self.ranks.in_group and not is_capturing()
        if may_wait:
            self._save_repairs[trained.number].step_ends()
        steps_left = self._tracker.status.steps_left
        steps = trained.counter.steps
        self.stepper.step_ends(trained.number, steps, steps_left, trained.place, may_wait)

    # Between two steps.

    def shared_evaluation(self, name: str) -> SharedEvaluation:
        """Returns a `SharedEvaluation`. All machines must pass the same `name`."""
        assert self.stepper is not None
        times = self.replica.estimator.times
        return SharedEvaluation(self.stepper.manager, name, self._tracker, times)

    @property
    def can_share_evaluation(self) -> bool:
        """Whether this machine has the same model, at the same step, as the other machines."""
        if self.stepper is None or self.ranks.size > 1:
            return False
        manager = self.stepper.manager
        if manager.group is None or manager.is_newcomer:
            return False
        return not any(map(self.replica.steps_behind, self.replica.trained.values()))

    # The end.

    @property
    def lacks_steps(self) -> bool:
        """Whether the run has taken a step, or is about to, that the script has not reached."""
        return self.replica.is_behind or self._drops.is_awaited

    def store_at_interrupt(self) -> None:
        """Stores the newest model's state if this machine has it, so that no step is lost."""
        stepper = self.stepper
        if stepper is None or self._channel.has(HALTED) or not self.replica.is_training:
            return
        if self._has_uncounted_steps:  # The state would be stored under an earlier step's number.
            return
        has_ended = all(trained.has_ended for trained in self.replica.trained.values())
        if has_ended or not (self._meetings.has_trained and stepper.manager.keeps_newest_model):
            return
        if self._data.activity.is_evaluating:
            log_warning("partial-resume", NO_STATE_IN_EVALUATION)
            return
        LOG.info("storing the run's state. Press Ctrl-C again to stop without it")
        stepper.store_on_disk()

    def training_ends(self) -> None:
        """Stores the trained model if this machine is the leader, and logs the run's speedup."""
        if self.stepper is None:
            return
        replica = self.replica
        is_complete = not (has_failed() or self._channel.was_signalled())
        has_news = self._meetings.has_trained and self._stored_at != replica.position
        if is_complete and not replica.is_finite():
            warn_once("non-finite", NOT_FINITE)
        elif is_complete and has_news and not replica.is_behind:
            self._stored_at = replica.position
            self.stepper.manager.store_trained_model()
        self.stepper.training_ends()

    def script_ends(self) -> None:
        """Leaves the group."""
        self._data.other_parts.close()
        self.training_ends()
        if self.stepper is not None:
            self.stepper.close()


def _new_stepper(
    data: MachineData,
    replica: ScriptReplica,
    channel: Channel,
    tracker: StatusTracker,
    optimizer: Optimizer,
) -> Stepper:
    """Creates this machine's `Stepper` from the options of `thinwire run`."""
    start = LoopStart(
        caller=ScriptCaller(data, replica),
        replica=replica,
        estimator=replica.estimator,
        params=training_in(optimizer) or params_of(optimizer),
        plans=data.step_sampler.plans,
        data_advice=DATA_ADVICE,
        folder=Phase(training=own_training().number).folder,
    )
    options = MachineOptions.of(command_options())
    driver = open_driver(follow=followed_steps(data.machines))
    stepper = open_stepper(start, options, channel, driver, TRAFFIC, tracker)
    if began_at := data.splitter.began_at:
        stepper.note_first_step(began_at, data.splitter.first_step_seconds)
    return stepper
