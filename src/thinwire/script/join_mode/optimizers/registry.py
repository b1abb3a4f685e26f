"""Tracks a script's optimizers: their numbers, their loaded steps, and how they join the run.

Optimizers are numbered in the order of their first steps. The *origin* is the run's unique name,
which checkpoints store so that a checkpoint of another run is recognized. To *defer* an optimizer
is to let it train alone, without rounds, until another machine arrives. *Rounds* exchange the
machines' updates after some local steps. In an *elastic* run machines come and go.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.command import UPLOAD_VETOES, command_options, started_machines
from thinwire.base.log import LOG
from thinwire.coordination.machine.inputs import read_files, report_inputs
from thinwire.coordination.membership.arrival import Arrival
from thinwire.coordination.membership.origin import Origin, OriginCheck, name_of_run
from thinwire.coordination.state.phases import Phase, has_rounds, read_newest_phase
from thinwire.coordination.state.trainings import begin_training
from thinwire.coordination.store.calls import unless_stopped
from thinwire.local_steps.store_rounds.opening import find_run
from thinwire.local_steps.worker.held import params_of, steps_taken, training_in
from thinwire.script.follower import ScriptFollower
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.sample_counts import SampleCounts
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.counted_steps import CountedSteps, CountStart
from thinwire.script.join_mode.optimizers.plain_steps import PlainSteps
from thinwire.script.join_mode.optimizers.state import (
    IN_DATA,
    OPTIMIZER,
    RUN,
)
from thinwire.script.join_mode.process.board import MachineBoard
from thinwire.script.join_mode.process.machine import (
    own_identity,
    own_ranks,
)
from thinwire.script.join_mode.process.optimizer_starts import (
    OptimizerStart,
    number_among,
    read_starts,
    store_start,
)
from thinwire.script.join_mode.process.recipe import read_recipe
from thinwire.script.join_mode.process.store import (
    of_first_rank,
    open_driver,
    own_training,
    training_driver,
)
from thinwire.script.join_mode.process.training_check import TrainingCheck
from thinwire.script.join_mode.progress.reporter import Reporter
from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.train_mode import TrainModeWatch
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY, WAS_LOADED
from thinwire.sync.state.states import Steps

LATE_UPLOAD = "an upload is left to machine %d, since a late machine's best model may be wrong"


class OptimizerRegistry:
    """The state of this process's optimizers that both local and synchronous steps need.

    At an optimizer's first step, world.py calls `number_of`. The code in stepping/ then calls
    `arrive` (for synchronous steps only once), and starts rounds, or calls `defer`, or
    `start_counting` and `begin_without_rounds`.

    Args:
        data: the objects that follow the script's data.
        follower: the `ScriptFollower` of this process.
        train_mode: is told of each step of any optimizer.

    Attributes:
        sample_counts: the number of samples that all machines together have trained on.
        reporter: reports the script's progress to the launcher; None if this host has no launcher.
        training_check: compares this machine with the run; None if this host has no launcher.
        new: maps each optimizer that was created since the last step to the count of backward
            passes at its creation.
        numbers: the numbers that identify the optimizers that have trained.
    """

    def __init__(
        self, data: MachineData, follower: ScriptFollower, train_mode: TrainModeWatch
    ) -> None:
        self.data = data
        self.follower = follower
        self.sample_counts = SampleCounts()
        launcher = launcher_channel()
        self.reporter = Reporter(launcher, data, self.sample_counts) if launcher else None
        self.training_check = TrainingCheck(data, launcher) if launcher else None
        self.new: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self.numbers: list[int] = []
        self._step_of_trainer = 0  # At which a trainer with split steps has resumed.
        self._train_mode = train_mode
        self._origins: dict[int, str] = {}
        # The positions of the checkpoints that `take_loaded_state` has removed.
        self._positions: WeakKeyDictionary[Optimizer, SavedPosition | None] = WeakKeyDictionary()
        self._has_begun = False

    def add_new(self, optimizer: Optimizer) -> None:
        """Records an optimizer that the script has just created."""
        self.new[optimizer] = self.follower.passes

    def trainer_resumes(self, step: int) -> None:
        """Records the step at which a trainer continues. It counts only if steps are split."""
        self._step_of_trainer = step if self.data.division.splits_steps else 0

    def script_steps(self) -> int:
        """Returns the step count of the newest optimizer that trains, or 0 if there is none."""
        steps = [rounds.script_steps for rounds in self.follower.rounds]
        plain = (*self.follower.deferred.values(), *self.follower.synchronous.values())
        steps += [cast(CountedSteps, counter).steps for counter in plain]
        return steps[-1] if steps else 0

    def stepped(self) -> None:
        """Records a step of any optimizer."""
        if self.new:
            self.new.clear()
        self._train_mode.stepped()

    def loaded_steps(self, optimizer: Optimizer) -> int:
        """Returns the step count in an optimizer's state; 0 if backward hooks took those steps."""
        # Plain SGD keeps no step count.
        steps = steps_taken(optimizer) or self._step_of_trainer
        passes = self.follower.passes - self.new.get(optimizer, self.follower.passes)
        # More steps than backward passes since its creation can only come from a checkpoint.
        return steps if optimizer in WAS_LOADED or steps > passes else 0

    def steps_of(self, optimizer: Optimizer) -> int:
        """Returns the steps that the script has taken with an optimizer before this process."""
        loaded = LOADED_STATES.get(optimizer, {})
        return int(loaded.get(SCRIPT_STEPS_KEY, self.loaded_steps(optimizer)))

    def loaded_position(self) -> SavedPosition | None:
        """Returns the data position of a checkpoint loaded since the last step, if there is one."""
        positions = (self._positions.get(each) or self._position_of(each) for each in self.new)
        return max((each for each in positions if each is not None), default=None)

    def take_loaded_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Removes thinwire's part of an optimizer's checkpoint, but remembers its data position."""
        self._positions[optimizer] = self._position_of(optimizer)
        return LOADED_STATES.pop(optimizer, {})

    def _position_of(self, optimizer: Optimizer) -> SavedPosition | None:
        if not self.steps_of(optimizer):
            return None
        return SavedPosition(*LOADED_STATES.get(optimizer, {}).get(IN_DATA, ()))

    def number_of(self, optimizer: Optimizer) -> int:
        """Returns an optimizer's number in the script. A resumed script may skip earlier ones."""
        saved = LOADED_STATES[optimizer].get(OPTIMIZER, 0) if optimizer in LOADED_STATES else None
        used = self.numbers
        if not used:
            return int(of_first_rank(partial(self._first_number, optimizer, saved), *own_ranks()))
        return max(used) + 1 if saved is None or saved in used else saved

    def _first_number(self, optimizer: Optimizer, saved: int | None) -> int:
        """Returns the number of this process's first optimizer. Its checkpoint names `saved`."""
        channel = launcher_channel()
        if saved == 0 or (saved is None and channel is None):
            return 0
        drive = training_driver().drive
        starts = drive(read_starts())
        if saved is not None:
            seed = command_options()["join"]["seed"]
            is_of_run = saved in starts or LOADED_STATES[optimizer].get(RUN) == name_of_run(seed)
            phase = drive(read_newest_phase(saved, len(params_of(optimizer))))
            # If the checkpoint is from another run, the optimizer is the first of this run.
            return saved if is_of_run or phase.trained else 0
        if not starts:
            return 0
        assert channel is not None
        is_alone = not any(peer.state == "training" for peer in channel.view().peers.values())
        is_back = is_alone and drive(read_recipe(max(starts), self.data.machine)) is not None
        return number_among(starts, OptimizerStart.of(optimizer, {}), is_back)

    def arrive(
        self,
        optimizer: Optimizer,
        number: int,
        models: Sequence[nn.Module],
        is_synchronous: bool = False,
    ) -> bool:
        """Brings an optimizer into the run, and returns whether it begins with other machines.

        Args:
            optimizer: the optimizer, which is about to take its first step.
            number: the optimizer's number, from `number_of`.
            models: the modules that the optimizer trains.
            is_synchronous: whether the optimizer is going to take synchronous steps.

        Raises:
            ConfigError: the run trains something else; or the optimizer has loaded a checkpoint of
                another run.
        """
        data = self.data
        read_files()  # Ends the record of files, on every rank.
        data.training_begins()
        if number not in self._origins and (not self.numbers or self.steps_of(optimizer)):
            check = partial(self._check_origin, optimizer, number, is_synchronous)
            self._origins[number] = of_first_rank(check, *own_ranks())
        if not (data.division.splits_steps or data.is_elastic) or self.reporter is None:
            return True
        find = partial(self._find_first_members, optimizer, number, models, is_synchronous)
        members = of_first_rank(find, *own_ranks())
        self.note_start(optimizer, number, earlier_steps={})
        if members and data.is_elastic and not self.follower.rounds:
            active_machines = members[: data.step_sampler.cut.capacity or None]
            data.step_sampler.start_with(active_machines, data.machines)
        return bool(members)

    def note_start(self, optimizer: Optimizer, number: int, earlier_steps: Steps) -> None:
        """Stores how an optimizer begins, for a script that resumes without the earlier ones."""
        channel = launcher_channel()
        if channel is None or own_ranks()[0] or self.steps_of(optimizer):
            return
        if self.data.division.splits_steps and (channel.view().is_connected or not self.numbers):
            start = OptimizerStart.of(optimizer, earlier_steps)
            training_driver().drive(unless_stopped(store_start(number, start)))

    def origin_of(self, number: int) -> str:
        """Returns the name of the run for the checkpoints of the optimizer with this number."""
        return self._origins.get(number) or name_of_run(command_options()["join"]["seed"])

    def _check_origin(self, optimizer: Optimizer, number: int, is_synchronous: bool) -> str:
        """Checks a checkpoint against the run; returns the run's origin, or "" if offline."""
        channel = launcher_channel()
        if self.numbers and channel is not None and not channel.view().is_connected:
            return ""
        loaded = LOADED_STATES.get(optimizer, {})
        has_steps = optimizer in WAS_LOADED and self.steps_of(optimizer) > 0
        # Only with synchronous steps would a checkpoint without an origin replace the run's model.
        is_plain = is_synchronous and has_steps and not loaded.get(RUN)
        in_rounds = partial(_name_in_rounds, number, len(params_of(optimizer)))
        seed = command_options()["join"]["seed"]
        check = OriginCheck(self.data.machine, number, seed, channel, in_rounds)
        origin = Origin(str(loaded.get(RUN) or ""), is_plain)
        # A machine without a checkpoint stores an origin only for its first optimizer.
        return training_driver().drive(check.admit(origin, may_wait=not self.numbers))

    def _find_first_members(
        self, optimizer: Optimizer, number: int, models: Sequence[nn.Module], is_synchronous: bool
    ) -> list[int]:
        """Announces an optimizer to the run, and returns the machines with which it begins.

        Only a machine's first rank calls it. It may wait for machines that are still starting. The
        result includes this machine, or is empty if the optimizer begins alone, without rounds.

        Raises:
            ConfigError: the run trains something else.
        """
        data = self.data
        channel = launcher_channel()
        assert channel is not None
        assert self.reporter is not None
        if self.numbers and not channel.view().is_connected:
            return []
        steps = self.steps_of(optimizer)
        folder = Phase(number, training=own_training().number).folder
        arrival = make_arrival(optimizer, number)
        drive = training_driver().drive
        if data.is_elastic:
            drive(arrival.await_first_machine())
        assert self.training_check is not None
        self.training_check.check(optimizer, number, steps, models)
        self.reporter.begins(number, steps, is_first=True)
        self.reporter.tracker.trains(folder, is_alone=False)
        nbytes = sum(p.nbytes for p in training_in(optimizer))
        # With synchronous steps, machines that train alone give their state on request.
        awaits_models = not is_synchronous
        members = drive(
            arrival.first_members(
                steps, nbytes, data.division.plans[-1].active_machines, awaits_models
            )
        )
        return members or ([data.machine] if self.follower.rounds else [])

    # Optimizers without rounds.

    def defer(
        self, optimizer: Optimizer, number: int, trained: list[int], was_cut_off: bool = False
    ) -> None:
        """Lets an optimizer train alone until it needs rounds."""
        data = self.data
        channel = launcher_channel()
        assert channel is not None
        if not self.follower.rounds:
            data.step_sampler.start_with([data.machine], data.machines)
        start = self.start_counting(optimizer, number, trained)
        plain = PlainSteps(optimizer, start, channel, was_cut_off)
        self.begin_without_rounds(optimizer, plain, is_alone=True)
        self.follower.defer(optimizer, plain)

    def start_counting(self, optimizer: Optimizer, number: int, trained: list[int]) -> CountStart:
        """Takes over what an optimizer has loaded. `trained` indexes the tensors that it trains."""
        steps = self.steps_of(optimizer)
        origin = self.take_loaded_state(optimizer).get(RUN) or self.origin_of(number)
        phase = Phase(number, 0, steps, self.data.machine, trained, own_training().number)
        return CountStart(phase, origin, self.data, self.follower, self)

    def begin_without_rounds(
        self, optimizer: Optimizer, counter: CountedSteps, is_alone: bool
    ) -> None:
        """Tells the launcher that an optimizer begins to train."""
        assert self.reporter is not None
        phase = counter.phase
        is_first = own_ranks()[0] == 0
        if is_first:
            self.training_begins(phase.step)
        self.numbers.append(phase.optimizer)
        self.reporter.begins(phase.optimizer, phase.step, is_first)
        self.reporter.tracker.trains(phase.folder, is_alone)
        self.follower.saves.follow_equal_weights(params_of(optimizer), lambda: counter.steps)

    def stepped_without_rounds(self, counter: CountedSteps, was_fast_forwarded: bool) -> None:
        """Reports a step of an optimizer that is deferred, or takes synchronous steps."""
        activity = self.data.activity
        number = counter.phase.optimizer
        self.stepped()
        activity.on_step(number, counter.steps)
        if (reporter := self.reporter) is not None:
            reporter.is_behind(counter.steps_behind, trains=not was_fast_forwarded)
            reporter.stepped(
                number, counter.steps, activity.fit.last_step if activity.fit else 0, 1.0
            )
            if was_fast_forwarded or reporter.catch_up.first_step:
                reporter.follow_catch_up(was_fast_forwarded, counter.is_behind)

    def ended_without_rounds(self, counter: CountedSteps) -> None:
        """Reports the end of such an optimizer's training."""
        assert self.reporter is not None
        self.reporter.tracker.has_trained(counter.phase.folder)
        self.optimizer_ended()

    # Trainings.

    def training_begins(self, script_steps: int) -> None:
        """Tells the launcher of the first optimizer that trains; only the first rank calls it."""
        if self._has_begun:
            return
        self._has_begun = True
        if self.data.machines > 1:
            self.follower.saves.compare_on(MachineBoard(own_identity(), launcher_channel()))
            if started_machines() is None:  # With --hosts, only the listener can upload.
                UPLOAD_VETOES.append(self._skips_upload)
        if (channel := launcher_channel()) is not None:
            begin_training(channel, own_training(), script_steps)
            report_inputs(channel, has_resumed=script_steps > 0)
            self.follower.saves.report_to(channel)

    def _skips_upload(self) -> bool:
        """Returns whether this machine has joined late, and another machine uploads instead."""
        if self.reporter is None or not self.follower.saves.joined_at:
            return False
        active_machines: Container[int] = self.data.division.plans[-1].active_machines
        if self.reporter.tracker.status.behind:  # The plan may not be the run's yet.
            active_machines = range(self.data.machines)
        # A trainer uploads in a thread, so the board needs a driver of its own.
        board = MachineBoard(own_identity(), launcher_channel())
        if machines := board.better_uploaders(active_machines):
            LOG.info(LATE_UPLOAD, machines[0])
        return bool(machines)

    def optimizer_ended(self) -> None:
        """Resets the state of the current training, unless another optimizer still trains."""
        if self.follower.rounds or self.follower.plain:
            return
        # A trainer's fit has ended.
        self._step_of_trainer = 0
        self.data.roles.forget_declared()
        self.data.splitter.training_begins()
        self.data.activity.on_evaluation_begin(ends_visibly=False)
        if self.reporter is not None:
            self.reporter.training_ends()


def make_arrival(optimizer: Optimizer, number: int) -> Arrival:
    """Returns the `Arrival` through which the optimizer with this number joins the run."""
    channel = launcher_channel()
    assert channel is not None
    folder = Phase(number, training=own_training().number).folder
    is_stored = partial(has_rounds, number, len(params_of(optimizer)))
    return Arrival(own_identity(), channel, folder, is_stored)


def _name_in_rounds(number: int, param_count: int) -> str | None:
    """Returns the origin in the settings of an optimizer's rounds; None if it has had none."""
    drive = training_driver().drive
    if not drive(has_rounds(number, param_count)):
        return None
    phase = drive(read_newest_phase(number, param_count))._replace(training=own_training().number)
    driver = open_driver(phase.folder)
    run = driver.drive(find_run(str(driver.store)))
    return None if run is None else str(run.get("origin", ""))


def param_indices(subset: list[Tensor], params: list[Tensor]) -> list[int]:
    """Returns the indices in `params` of the tensors in `subset`."""
    subset_ids = set(map(id, subset))
    return [index for index, p in enumerate(params) if id(p) in subset_ids]
