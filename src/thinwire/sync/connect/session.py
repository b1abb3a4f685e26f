"""Implements the calls of a `Run` that has a listener.

The *listener* is the machine that the others join, and that serves the run's store. The *launcher*
is a process beside the script that sends the machine's heartbeats. To *meet* is to run the
rendezvous before a step. A *plan* gives each machine its share of a step, and a `Cut` says into
which items (samples or micro-batches) the step can be divided.

An *iteration* is one run of the loop's body. An *exchange* averages the machines' gradients, and a
*frame* is the metadata that each sends with it. `manager.group` is None while a machine is alone.

A step calls `meet`, `step_begins`, `assign_share`, `last_pass_begins`, `all_reduce`,
`optimizer_steps`, `step_ends` and `step_may_begin`, from loops.py, iterations.py and run.py.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from isal.isal_zlib import crc32
from torch import Tensor
from torch.optim import Optimizer

from thinwire.base.device_number import quotient, scale_of
from thinwire.base.own_time import OWN_TIME
from thinwire.base.system import POLL_INTERVAL, REAL
from thinwire.base.traffic import Traffic
from thinwire.base.warning import LOGGED, log_warning, warn_once
from thinwire.coordination.machine.channel import FIRST_STEP, HALTED, RUNNING, STOPPING, UNDECIDED
from thinwire.coordination.machine.identity import OWN_LOOP
from thinwire.coordination.machine.inputs import report_inputs
from thinwire.coordination.machine.polled import PolledChannel
from thinwire.coordination.membership.arrival import Arrival
from thinwire.coordination.membership.peers import just_ended
from thinwire.coordination.membership.rendezvous import SpeedInfo, exchange_shapes
from thinwire.coordination.membership.start_wait import StartWait
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.coordination.state.phases import has_rounds
from thinwire.coordination.store.calls import unless_stopped
from thinwire.coordination.store.driver import Driver, followed_steps
from thinwire.errors import ConfigError
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.sync.common.batches import checksum_of_data
from thinwire.sync.common.carried import CarriedStateWatch
from thinwire.sync.common.catch_up import CatchUpWatch
from thinwire.sync.common.memory import compile_kernels
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.common.start import LoopStart, open_stepper
from thinwire.sync.connect.accumulation import Accumulation, Share
from thinwire.sync.connect.agreement import Farewell, LoopAgreement, Outcome
from thinwire.sync.connect.metrics import Metrics
from thinwire.sync.connect.replica import GRADIENTS, LoopPosition, LoopReplica
from thinwire.sync.connect.resume import ResumePoints
from thinwire.sync.connect.rng import own_rng
from thinwire.sync.reducer.frames import BatchLabel, Frames
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.shared_map import OtherTask, Task, own_items, swap_results
from thinwire.sync.state.drift import compared_buffers
from thinwire.sync.state.repair import Occasion
from thinwire.sync.stepper.stepper import Gradient, Reduced
from thinwire.transport.listener import open_place

DATA_ADVICE = (
    "Give all machines the same data and seeds. A machine that joins later must find its batch by "
    "the step, by run.batches(), or by an argument of connect()"
)
OPTIMIZER = 0
"""The weights of all optimizers are compared together, under this number."""
LOSS_KEY = crc32(b"loss")
"""The key under which the metric `loss` travels."""
FOLDER = ""
"""The training's folder in the run's store: the top level, since a command has one training."""
STEP_GRACE = 10.0
"""The seconds for which a machine that was told to stop still waits in its step's exchange."""
PARTIAL_GRADIENT = (
    "the last loop has ended in the middle of an accumulation, so the first step after a resume "
    "lacks the other machines' samples of those batches"
)
ENDS_BEHIND = (
    "the program has ended before it reached the run's loop, so it has trained nothing. If it has "
    "stopped early on scores from loops that it only passed through, write "
    "`for epoch in run.epochs(n)`"
)
NO_EXACT_STATE = (
    "the interrupt has stored no state, since the weights have changed after the last complete "
    "step. The same command continues from the state that was stored before"
)


class Session:
    """Connects one machine's loop to the stepper, the launcher and the listener's store.

    Args:
        options: the options from this machine's launcher.
        replica: the loop's training state.
        machines: the number of machines that the first step waits for.
        check_launcher: raises an error if the launcher has ended.

    Attributes:
        manager: meets the other machines.
        tracker: keeps the status for the launcher.
        accumulation: tracks the gradient that has not been applied yet.
        carried: watches for a state that the model carries between batches.
        catch_up: holds back the program's output while it fast-forwards through completed loops.
        is_skipped: whether some gradient of the current step is not finite.
    """

    def __init__(
        self,
        options: MachineOptions,
        replica: LoopReplica,
        machines: int,
        check_launcher: Callable[[], None],
    ) -> None:
        identity = options.identity
        self.is_skipped = False
        self._options = options
        self._machine = identity.machine
        self._replica = replica
        self._objects = replica.objects
        self._machines = identity.machines if identity.awaits_all else machines
        self._check_launcher = check_launcher
        self._channel = PolledChannel(options.channel)
        if self._channel.has(FIRST_STEP):
            raise ConfigError(
                "under `thinwire run`, connect() must begin the command's only training. Run each "
                "training by a command of its own, or give connect() listen= and invitation="
            )
        traffic = self._traffic = Traffic(options.max_bandwidth)
        follow = followed_steps(identity.machines)
        where = str(options.listener)
        deputy = self._channel.deputy
        store = open_place(where, None, options.key, follow, traffic, identity.listens, deputy)
        self._driver = Driver(store, DEFAULT_STORE_TIMEOUT, self._channel)
        self._driver.stop_grace = STEP_GRACE
        if identity.listens:  # Such a loop resumes exactly, so its launcher continues the run.
            store.create(OWN_LOOP, b"")
        self._plan = Plan.equal("micro-batch", [identity.machine], identity.machines)
        self._shares_buffers = options.settings.get("buffers") != "local"
        self.tracker = StatusTracker(self._channel)
        self.tracker.reports = True
        start = LoopStart(
            caller=self,
            replica=replica,
            estimator=replica.estimator,
            params=self._objects.trained(),
            plans=[self._plan],
            data_advice=DATA_ADVICE,
            has_own_loop=True,
        )
        self._stepper = open_stepper(
            start, options, self._channel, self._driver, traffic, self.tracker
        )
        self.manager = self._stepper.manager
        self._step_sampler = StepSampler(identity.machine)
        self._checksum_of_data = 0
        self._reseed_count = 0
        self.accumulation = Accumulation(replica.objects)
        self.carried = CarriedStateWatch()
        self.catch_up = CatchUpWatch(self._channel, identity.machine)
        self._agreement = LoopAgreement(identity.machine)
        self._farewells: dict[int, bytes] = {}
        self._has_run_ended = False
        # These add work to every step, so only the listener has them, or a machine once it leads.
        self._resume_points = ResumePoints(replica) if identity.listens else None
        # What an interrupt has stored last: None at first, and () once `NO_EXACT_STATE` is logged.
        self._stored_position: object = None

    @property
    def is_stopping(self) -> bool:
        """Whether this machine was told to stop, or the other machines have ended the training."""
        return self._has_run_ended or self._channel.is_stopping()

    @property
    def was_signalled(self) -> bool:
        """Whether this machine's launcher has got a signal, rather than a request to stop."""
        return self._channel.is_stopping() and not self._channel.has(HALTED)

    # Between two steps.

    def meet(self) -> Mapping[str, Any] | None:
        """Finds the machines of the next step; returns a state that must be loaded first."""
        self._check_launcher()
        if self.tracker.status.first_step < 0:
            self._arrive()
        catch_up = None
        if self.manager.group is None and self.manager.member.rehearsal is None:
            self._replica.means.clear()
        if is_needed := self.manager.is_needed():
            with self._stepper.untimed():
                catch_up = self._stepper.meet()
        may_lead = catch_up is None and (is_needed or self.manager.group is None)
        if may_lead and self._resume_points is None and self.manager.member.leads:
            self._resume_points = ResumePoints(self._replica)
        if catch_up is None or catch_up.state is None:
            return None
        self._stepper.step_is_fast_forwarded()
        return catch_up.state.entries

    def load(self, state: Mapping[str, Any], loop: int) -> None:
        """Loads a state that `meet` has returned. `loop` is the program's current loop."""
        if self._resume_points is not None:
            self._resume_points.forget()
        self.catch_up.step_is_fast_forwarded(self._replica.position + 1)
        self._replica.load(state, loop)
        self.accumulation.restart()
        self._agreement.state_is_loaded()
        self._farewells = {}

    def loop_continues(self, has_skipped: bool) -> None:
        """Runs before the first iteration after a state was loaded.

        `has_skipped` is True if the loop continues in its middle.
        """
        if not self.tracker.status.taken:
            self._replica.variables.compare(self._replica.variables_of_run, self._replica.position)
        if has_skipped and not self._replica.loop_position.is_over:
            self.carried.batches_are_skipped()

    def step_may_begin(self) -> None:
        """Runs between two iterations of a loop, and before its first."""
        if self._resume_points is not None and not self.accumulation.is_pending:
            self._resume_points.step_may_begin()

    def step_begins(self) -> None:
        """Runs before the loop's body."""
        self._plan = self._next_plan()
        self.is_skipped = False
        if self.manager.group is not None:
            self._farewells = self.manager.group.mailbox.farewells
        assignment = self.manager.member.assignment
        if self._step_sampler.plans[-1:] != [assignment.newest]:
            self._step_sampler.follow(assignment.plans)
            self.tracker.status.share = assignment.newest.fractions[self._machine]

    def share_of(self, cut: Cut, is_in_step: bool) -> int:
        """Returns the number of items that this machine takes in the current or the next step."""
        plan = self._plan if is_in_step else self._next_plan()
        return len(cut.taken(plan.shares, self._machine, cut.items))

    def _next_plan(self) -> Plan:
        """Returns the next step's plan. `group.index` is 0 before a group's first exchange."""
        member = self.manager.member
        group = member.group
        if group is None:
            member.take_whole_steps()
        plan = member.assignment.newest
        if group is None or group.index:
            return plan
        # A new group's members all know each other, so they start with equal shares right away.
        return plan._replace(shares=tuple(int(m in group.members) for m in range(len(plan.shares))))

    def batch_ends_unreduced(self) -> None:
        """Runs after a loop's body that has not called `all_reduce`."""
        self.accumulation.batch_ends_unreduced()
        self.tracker.shows_life()

    def step_ends(self, has_stepped: bool, batches_left: int | None) -> None:
        """Runs after a loop's body that has reduced a gradient.

        Args:
            has_stepped: whether some optimizer has stepped.
            batches_left: the number of steps or batches that the loops have left; None if unknown.
        """
        self.accumulation.step_ends(has_stepped or self.is_skipped)
        steps_left = batches_left and batches_left // self.accumulation.length
        steps = self._replica.position
        status = self.tracker.status
        status.taken += 1
        status.warnings = {**LOGGED}
        status.step = steps
        status.steps = 0 if steps_left is None else steps + steps_left
        is_alone = self.manager.group is None
        if is_alone != bool(status.alone):
            self.tracker.trains(FOLDER, is_alone)
        self.tracker.step_ends()
        self._replica.steps_left = steps_left
        self._stepper.step_ends(OPTIMIZER, steps, steps_left, place=steps)

    def loop_ends(self, is_last: bool) -> None:
        """Gives all machines the same weights, if they round differently."""
        self._stepper.repair(Occasion(OPTIMIZER, "end", is_final=is_last))

    def keep_end_of_loop(self, end: LoopPosition) -> None:
        """Keeps the state at the end of a loop, for an interrupt before the next loop."""
        if self._resume_points is not None and self.tracker.status.taken:
            self._resume_points.loop_ends(end, self.accumulation.is_pending)

    def keep_left_loop(self, end: LoopPosition, is_complete: bool) -> None:
        """Like `keep_end_of_loop`, for a loop that was left early; see `ResumePoints`."""
        if self._resume_points is not None:
            has_gradients = self.accumulation.is_pending and not is_complete
            self._resume_points.loop_is_left(end, has_gradients, is_complete)

    def left_loop_is_over(self) -> None:
        """Records that the program cannot re-enter the loop that it left last."""
        if self._resume_points is not None:
            self._resume_points.left_loop_is_over()

    def store_interrupted(self, is_within_loop: bool) -> None:
        """Stores the latest exact state, so that the same command resumes from there."""
        if self._resume_points is None or not self.manager.keeps_newest_model:
            return
        entries = self._resume_points.latest(is_within_loop)
        if entries is None:
            if self.tracker.status.taken and self._stored_position is None:
                self._stored_position = ()
                log_warning("partial-resume", NO_EXACT_STATE)
            return
        loop_position = LoopPosition(**entries["position"])
        position = (
            loop_position.steps,
            loop_position.loop,
            loop_position.index,
            loop_position.is_over,
        )
        if loop_position.steps == self._replica.joined_at or position == self._stored_position:
            return
        if not self.accumulation.is_whole and any(name.startswith(GRADIENTS) for name in entries):
            log_warning("partial-resume", PARTIAL_GRADIENT)
        with self._replica.overridden_by(entries):
            self._stepper.store_on_disk()
        self._stored_position = position

    def close(self, is_complete: bool, signalled: int = 0) -> None:
        """Leaves the run. After an error it waits for nobody.

        Args:
            is_complete: whether the program has completed its training.
            signalled: the signal that has interrupted the training; 0 if none has.
        """
        try:
            is_behind = self.catch_up.holds_output
            self.catch_up.end(self._replica.position)
            if is_behind and is_complete and not self.is_stopping:
                raise ConfigError(ENDS_BEHIND)
            if signalled and not self._channel.is_stopping():
                self._channel.mark(STOPPING, str(int(signalled)))
            if is_complete and self.tracker.status.taken and not self.is_stopping:
                self.manager.store_trained_model(always=True)
                if self.manager.group is not None:
                    farewell = Farewell(self._replica.position, self.accumulation.batches)
                    self.manager.group.mailbox.farewell = farewell.to_bytes()
        except BaseException:
            is_complete = False
            raise
        finally:
            self._driver.is_offline = not is_complete
            with closing(self._channel), closing(self._driver):
                self._stepper.close()
                self.tracker.status.step = self._replica.position
                self._stepper.training_ends()
                self.tracker.has_trained(FOLDER)
            self._replica.means.clear()

    def _arrive(self) -> None:
        """Announces this machine before its first step, and waits for those that start with it."""
        channel = self._channel
        steps = self._replica.position
        trained = self._objects.trained()
        compile_kernels(trained, self._options.settings.get("outer_on"))
        # A launcher assumes that a store without any `MachineShape` has lost the run.
        elastic_identity = replace(self._options.identity, is_elastic=True)
        shape = MachineShape(ranks=1, batch=0, accumulates=1)  # 0 means an unknown batch size.
        shapes = exchange_shapes(elastic_identity, shape, SpeedInfo(), channel, logs=False)
        self._driver.drive(unless_stopped(shapes))
        channel.mark(f"trains.{os.getpid()}")
        channel.mark(FIRST_STEP, str(steps))
        report_inputs(channel, has_resumed=steps > 0)
        self._await_machines()
        running = [m for m, peer in channel.view().peers.items() if peer.state in RUNNING]
        has_run = partial(has_rounds, optimizer=0, tensor_count=len(trained))
        arrival = Arrival(self._options.identity, channel, FOLDER, has_run)
        self._driver.drive(unless_stopped(arrival.await_first_machine()))
        channel.start()
        self.tracker.begins(steps)
        self.tracker.trains(FOLDER, is_alone=False)
        first_members = arrival.first_members(
            steps, sum(p.nbytes for p in trained), awaits_models=False
        )
        expected = (
            running if self._machines > 1 else self._driver.drive(unless_stopped(first_members))
        )
        self.manager.member.expected = {*(expected or ())} - {self._machine}

    def _await_machines(self) -> None:
        """Waits until the launcher has chosen the run, and that run has its machines or trains."""
        start_time = REAL.monotonic()
        start_wait = StartWait(self._machines)
        while not self.is_stopping:
            peers = self._channel.view().peers
            running = [peer for peer in peers.values() if peer.state in RUNNING]
            ended = len(just_ended(peers))
            # This machine, the running ones, and any that the run need not wait for.
            ready = 1 + len(running) + (ended if self._options.identity.skips_failed else 0)
            if ready < self._machines and not any(peer.trains for peer in running):
                start_wait.check(REAL.monotonic() - start_time, ready)
            elif not self._channel.has(UNDECIDED):
                return
            self._check_launcher()
            REAL.sleep(POLL_INTERVAL)

    # The stepper's callbacks; see `Caller`.

    def workload(self) -> Workload:
        return Workload([1] * len(self._plan.shares), cut=self._step_sampler.cut, is_elastic=True)

    def unread(self) -> Sequence[int]:
        """Returns the first (epoch, step) at which new shares could apply: the next step."""
        return 0, self._replica.position + 1

    def compared_tensors(self, optimizer: int) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        buffers = compared_buffers(self._buffers(), self._objects.statistics())
        return self._objects.trained(), buffers

    def shared_tensors(self, optimizer: int) -> Mapping[str, Tensor]:
        return self._objects.weights() | {
            f"b{n}": buffer for n, buffer in enumerate(self._buffers())
        }

    def bytes_on_link(self) -> Sequence[int]:
        byte_counts = zip(self._traffic.on_link(), self._channel.traffic(), strict=True)
        return [script_bytes + launcher_bytes for script_bytes, launcher_bytes in byte_counts]

    def carries_state(self) -> bool:
        return self.carried.is_carried

    def _buffers(self) -> list[Tensor]:
        return self._objects.buffers() if self._shares_buffers else []

    # In a step.

    def own_rng(self) -> AbstractContextManager[None]:
        """Returns a context that gives this machine its own random numbers for its share."""
        if self.manager.group is None:
            return nullcontext()
        self._reseed_count += 1
        return own_rng(
            self._objects.device, self._machine, self._replica.position, self._reseed_count
        )

    def assign_share(self, cut: Cut, data: Any) -> Share:
        """Returns this machine's share of a step's data.

        The share has two flags. `adds_up` is True if the items' gradients are summed, not averaged.
        `counts` is False if this machine has no items, and only repeats one to keep its loop going.
        """
        if cut.unit != self._step_sampler.cut.unit or cut.items > self._step_sampler.cut.items:
            self._step_sampler.use_cut(cut)  # An epoch's last batch may be short.
        if self._stepper.has_check(OPTIMIZER):
            self._checksum_of_data = checksum_of_data(data)
        shares = self._plan.shares
        indices = cut.taken(shares, self._machine, cut.items)
        share = Share(
            cut.items, indices, adds_up=cut.unit == "micro-batch", counts=shares[self._machine] > 0
        )
        if share.fraction == 1:
            share.copies = len(self._plan.active_machines)
        self.accumulation.batch_begins(share)
        if self.carried.is_relevant:
            self.carried.rows_are(shares)
        self._replica.placement.part_ends(1.0 if share.adds_up else share.fraction)
        return share

    def last_pass_begins(self, share: Share) -> None:
        """Lets the next backward pass send its buckets."""
        means = self._replica.means.by_number
        is_sent = share.counts and self.accumulation.expects_exchange
        if is_sent and self.manager.group is not None and len(means) == 1:
            (mean,) = means
            scale = scale_of(self._objects.scaler, self._objects.device)
            factor = quotient(1 if share.adds_up else share.samples, scale)
            self._stepper.last_pass_begins(mean, Contribution(factor, self.accumulation.is_whole))

    def optimizer_steps(self, optimizer: Optimizer) -> None:
        """Runs before an optimizer changes the weights."""
        self._agreement.optimizer_steps(optimizer)
        self._stepper.optimizer_steps(self._objects.optimizers)
        if self._resume_points is not None:
            self._resume_points.update_begins()

    def mark_micro_batches(self) -> None:
        """Notes the start or the end of this machine's micro-batches, to time a whole step."""
        if len(self._replica.means.by_number) == 1:  # Otherwise other exchanges lie between.
            self._stepper.timer.mark_micro_batch()

    def uncomputed_share(self, share: Share) -> list[int] | None:
        """Returns this machine's part of the micro-batches that a lost machine has left undone.

        Call it until it returns None. An empty list means that only other machines have work left.
        """
        if not share.counts or self._plan.active_machines == [self._machine]:
            return None
        local_note = json.dumps([share.items, share.indices]).encode()
        # `all_gather` matches calls by their order within a period, and periods must grow. Each
        # step has two: an even one for the `map` calls before it, and an odd one for this call.
        period = 2 * self._replica.position + 1
        with self._stepper.untimed(), self._stepper.waiting():
            notes = {
                self._machine: local_note,
                **self.manager.all_gather(local_note, self._plan.active_machines, period),
            }
        missing = set(range(share.items))
        for machine, note in notes.items():
            items, done_indices = json.loads(bytes(note))
            if items != share.items:
                raise ConfigError(
                    f"run.split() got {share.items} micro-batches here, and {items} on machine "
                    f"{machine}. Pass all micro-batches of the step on every machine"
                )
            missing -= set(done_indices)
        if not missing:
            return None
        # Deal the missing indices out in turn, among the machines that have answered.
        return sorted(missing)[sorted(notes).index(self._machine) :: len(notes)]

    def all_reduce(
        self, optimizer: Optimizer | None, share: Share, weight: float | None, metrics: Metrics
    ) -> dict[str, float] | None:
        """Reduces the gradients of one optimizer, or of all; see `Run.all_reduce`.

        Returns:
            The metrics of the whole step; None if this machine must leave the batch out.
        """
        stepper = self._stepper
        accumulation = self.accumulation
        accumulation.exchange_begins()
        optimizers = self._objects.optimizers
        mean_number = 0 if optimizer is None else 1 + optimizers.index(optimizer)
        params = self._objects.trained(optimizer)
        # A sum over a fraction of the items, divided by that fraction, estimates the whole sum.
        is_sum = share.adds_up and weight is None
        to_whole = 1 / share.fraction if is_sum else 1.0
        if is_sum:
            means = {**metrics.means, **metrics.sums}
            metrics = Metrics({name: to_whole * value for name, value in means.items()}, {})
        # The divisor is this machine's weight in the mean of all machines' gradients.
        divisor = weight
        if divisor is None:
            divisor = share.fraction if is_sum else share.samples
        reduced = None  # Stays None if this machine is alone.
        outcome = Outcome.TAKE
        with OWN_TIME:
            position = self._replica.position
            stepper.gradient_is_complete(mean_number, position, share.fraction, self._plan.number)
            if self.manager.group is not None:
                reduced_optimizers = optimizers if optimizer is None else [optimizer]
                gradient = self._gradient(mean_number, params, reduced_optimizers, metrics)
                if not share.counts:  # A share that only repeats an item gets no weight.
                    divisor = 0.0
                gradient = gradient._replace(divisor=divisor, is_sum=is_sum)
                reduced, outcome = self._exchange(gradient, reduced_optimizers)
            if self._farewells and outcome is Outcome.TAKE:
                farewells = self._farewells
                outcome = self._agreement.after_farewells(farewells, position, accumulation.batches)
            if self.manager.group is None:
                self._train_alone(mean_number, params, metrics)
            stepper.script_resumes()
        if outcome is not Outcome.TAKE:
            self._has_run_ended = outcome is Outcome.END
            accumulation.batch_is_left_out()
            return None
        values = metrics.means | metrics.sums
        if reduced is not None:
            self.is_skipped |= reduced.is_skipped
            values = self._whole_metrics(reduced.frames, metrics, share)
        elif to_whole != 1:
            for p in params:
                if p.grad is not None:
                    p.grad.mul_(to_whole)
        accumulation.gradient_is_reduced(has_user_weight=weight is not None)
        if accumulation.is_manual and self._resume_points is not None:
            self._resume_points.update_begins()
        if math.isfinite(loss := values.get("loss", math.nan)):
            self.tracker.status.loss_sum += loss
            self.tracker.status.losses += 1
        return values

    def _train_alone(self, mean_number: int, params: list[Tensor], metrics: Metrics) -> None:
        stepper = self._stepper
        stepper.trains_alone()
        if stepper.rehearsal is not None:
            has_stepped = len(self._replica.estimator.times.steps) > 1
            loss = (metrics.means | metrics.sums).get("loss", 0.0)
            stepper.rehearse(mean_number, params, has_stepped, loss, self._objects.loss_scale())

    def _gradient(
        self, mean_number: int, params: list[Tensor], optimizers: list[Optimizer], metrics: Metrics
    ) -> Gradient:
        """Describes the local gradient of `params`, and the metadata that travels with it."""
        replica = self._replica
        accumulation = self.accumulation
        scale = self._objects.loss_scale()
        values = metrics.means | metrics.sums
        return Gradient(
            optimizer=OPTIMIZER,
            mean=mean_number,
            params=params,
            step=replica.position,
            is_whole=accumulation.is_whole,
            is_scaled=scale > 1,
            rates=self._agreement.rates(optimizers),
            losses=[(_metric_key(name), value) for name, value in values.items()],
            joined_at=replica.joined_at,
            passes=accumulation.passes + 1,
            loss_scale=scale,
            statistics=self._objects.statistics(),
            label=BatchLabel(
                (replica.loop_position.loop, replica.loop_position.index),
                accumulation.batches,
                may_drop=True,
            ),
            data=self._checksum_of_data,
            has_stepped=len(replica.estimator.times.steps) > 1,
            loss_key=LOSS_KEY,
        )

    def _exchange(
        self, gradient: Gradient, optimizers: list[Optimizer]
    ) -> tuple[Reduced | None, Outcome]:
        """Exchanges a gradient, and does so again while other machines are at earlier batches."""
        while (reduced := self._stepper.all_reduce(gradient)) is not None:
            outcome = self._agreement.after_exchange(reduced.frames, optimizers, gradient.step)
            if outcome is not Outcome.RETRY:
                return reduced, outcome
            if self.manager.group is None:
                break
        return None, Outcome.TAKE

    def _whole_metrics(self, frames: Frames, metrics: Metrics, share: Share) -> dict[str, float]:
        """Returns the metrics of the whole step, combined from all machines' values."""
        means = frames.mean_of_losses()
        values = {
            name: means.get(_metric_key(name), local_value)
            for name, local_value in metrics.means.items()
        }
        if not metrics.sums:
            return values
        # A machine without a share repeats a sample, and a batch too small to split is copied.
        authors = [machine for machine in self._plan.active_machines if machine in frames]
        if self.accumulation.is_whole:
            authors = authors[:1]
        elif share.copies > 1:
            warn_once(
                "inexact-split",
                "an accumulation has ended with a batch that is too small to split, so its samples "
                "count once for each machine in sums=",
            )
        losses_by_author = [dict(frames.infos[machine].losses) for machine in authors]
        for name in metrics.sums:
            values[name] = math.fsum(
                losses.get(_metric_key(name), 0.0) for losses in losses_by_author
            )
        return values

    def map(self, name: str, items: int, compute: Callable[[int], Any]) -> list[Any]:
        """Returns the results for all indices, and computes any that no other machine sends."""
        local_indices = own_items(self.manager, items)
        times = self._replica.estimator.times
        start_time = REAL.monotonic()
        with self.own_rng(), self._stepper.untimed():
            results = {index: compute(index) for index in local_indices}
            seconds_alone = (REAL.monotonic() - start_time) * items / max(1, len(local_indices))
            try:
                with self._stepper.waiting():
                    period = 2 * self._replica.position  # See `uncomputed_share`.
                    results |= swap_results(self.manager, Task(name, items), results, period)
            except OtherTask as other:
                raise ConfigError(
                    f"run.map() got {name} and {items} items here, but {other.task.name} and "
                    f"{other.task.items} on machine {other.machine}. Make the same calls on all "
                    "machines"
                ) from None
            all_results = [results[n] if n in results else compute(n) for n in range(items)]
        # A machine alone would have spent this time, too, plus the time for the others' items.
        seconds = REAL.monotonic() - start_time
        self._stepper.add_shared_work(seconds_alone if local_indices else seconds)
        times.paused += seconds
        times.shared += seconds_alone - seconds if local_indices else 0.0
        return all_results


def _metric_key(metric: str) -> int:
    """Returns the number under which a metric travels in a frame."""
    return crc32(metric.encode())
