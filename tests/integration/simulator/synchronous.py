"""A simulated script with synchronous steps: the product's protocol, as `Stepper` calls it."""

from __future__ import annotations

import json
from collections import Counter, deque
from functools import partial
from typing import NamedTuple
from zlib import crc32

import torch

from tests.integration.simulator.data import BATCH, SplitData
from tests.integration.simulator.script import GRADIENTS, LEARNING_RATE, PARAMETERS, Script
from thinwire.algorithm.step_report import StepReport
from thinwire.algorithm.waits import Wait
from thinwire.coordination.membership.arrival import Arrival
from thinwire.coordination.membership.rendezvous import SpeedInfo, exchange_shapes
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.step_sampler import MAX_READ_AHEAD
from thinwire.coordination.state.phases import has_rounds
from thinwire.coordination.store.driver import Driver, followed_steps
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.group.notes import Notes
from thinwire.sync.manager import Manager, is_wanted
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.membership.meeting import OFFERS, WANTS, Want, can_answer
from thinwire.sync.membership.member import Setup
from thinwire.sync.membership.review import Measurements
from thinwire.sync.reducer.checksums import are_finite
from thinwire.sync.reducer.frames import (
    GradientInfo,
    HarmReading,
    ReplicaCheck,
    Report,
    StepFrame,
    StepHeader,
    StepSample,
)
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.state.drift import make_drift_check
from thinwire.sync.state.repair import Occasion

BUCKETS = 2
"""In every other step, the second is sent ahead."""
HARM = 0.1
"""The share of the loss that a width costs if the job does not tolerate it."""


class Waited(NamedTuple):
    """A call of the manager that has taken long, by its name and its virtual times."""

    call: str
    began: float
    ended: float


class Taken(NamedTuple):
    """A trained step: its time, its `last_exchange`, and whether the launcher has ended the
    script during it."""

    time: float
    exchange: tuple[str, int, int] | None
    was_ended: bool


class SynchronousScript(Script):
    """It is its own `Replica`. With a loader it is a plain loop, and else a trainer that can skip.

    Attributes:
        bits: of each of its exchanges with other machines.
        rehearsed: how many of its steps alone have rehearsed a width.
        notes: how many it has swapped with others.
        repairs: how often it has got the leader's weights.
        last_exchange: the group, index and view of its last step; None if it was alone in that.
        taken: the steps that it has trained, by their number.
        waits: its calls of the manager that have taken over a second.
        steps_behind: how many steps it has trained while a more advanced machine was asking for it.
    """

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.sync: Manager | None = None
        self.taken: dict[int, Taken] = {}
        self.waits: list[Waited] = []
        self.steps_behind = 0
        self.rehearsed = 0
        self._has_just_caught_up = False
        self._samples: deque[StepSample] = deque(maxlen=20)
        self._reading: HarmReading | None = None
        self._computed = 0, 1.0, 0.0, 0.0

    def run(self) -> int:
        scenario = self._scenario
        self.process.sleep(self._machine.hardware.load_seconds)
        self._model = self._build_model()
        self.ready_at = self.process.node.scheduler.now
        shape = MachineShape(1, BATCH, 1)
        self._driver().drive(
            exchange_shapes(self._identity, shape, SpeedInfo(), self._channel, True)
        )
        loaded = self._loaded.samples if self._loaded else Counter()
        self.windows = SplitData(self._identity, scenario, loaded)
        self.can_skip = not scenario.epoch
        self.bits: list[float] = []
        self.notes = 0
        self.repairs = 0
        self._check: ReplicaCheck | None = None
        self.last_exchange: tuple[str, int, int] | None = None
        self._mean: GradientMean | None = None
        self._target = self.position = self.step
        while not self.got_sigterm and self.step < scenario.steps:
            self._take_step()
            self._machine.has_stepped(self)
            if scenario.save_every and self.step % scenario.save_every == 0:
                self._save_checkpoint()
        if self.sync is None:
            return 0
        if self.got_sigterm:
            self._save_checkpoint()
        elif self.position == self.step:
            self.sync.store_trained_model()
        if self.step == scenario.steps:
            self.saved = self._weights()
        self._tracker.has_trained("")
        self._timed(self.sync.close)
        return 0

    def _take_step(self) -> None:
        windows = self.windows
        windows.step_sampler.skims = self._target - self.step > MAX_READ_AHEAD
        self._fraction = windows.assign(self.step)
        self._compute()
        if self.sync is not None and self._scenario.swaps_notes:
            was_in_group = self.sync.group is not None
            self._swap_notes()
            self._is_needed |= was_in_group and self.sync.group is None
        if self.sync is None:
            self._arrive()
        has_gradient = self._meet()
        if self.step >= self._target:
            self._machine.has_lost(range(self.position, self.step))
            if self._has_just_caught_up and self.sync.group is None:
                # The machines for which the loader has already left out samples are gone.
                self._machine.has_lost(range(self.step, self.step + 1))
            self._has_just_caught_up = False
            samples = windows.assigned if has_gradient and not windows.is_idle else Counter()
            self._train(samples)
            self.position = self.step + 1
        self.step += 1
        if self.can_skip:
            self.step = max(self.step, self._target)
        status = self._tracker.status
        status.taken += 1
        status.step = self.step
        status.steps = self._scenario.steps
        self._tracker.trains("", is_alone=self.sync.group is None)

    def _compute(self) -> None:
        """Computes this machine's part, and completes the sample of the previous step."""
        scheduler = self.process.node.scheduler
        began = scheduler.now
        if self.last_exchange is None:
            self._samples.clear()
        else:
            plan, fraction, seconds, ended = self._computed
            sample = StepSample(self.last_exchange[1], plan, seconds, began - ended, fraction)
            self._samples.append(sample)
        self._machine.compute_step(self.process, self._fraction)
        self._computed = self.windows.plan, self._fraction, scheduler.now - began, scheduler.now

    def _swap_notes(self) -> None:
        """Most steps have none. In some, the scripts differ in their notes' count or topic."""
        count = {0: 1, 3: 2, 5: self.rank}.get(self.step % 8, 0)
        all_gather = partial(self._timed, self.sync.all_gather)
        for number in range(count):
            topic = str(self.rank * number)
            if self.sync.is_newcomer:
                return
            rows = self._notes.swap(self.step, topic, [self.step], all_gather)
            assert all(row == [self.step] for row in rows), rows
            self.notes += bool(rows)

    def _arrive(self) -> None:
        identity = self._identity
        arrival = Arrival(identity, self._channel, "", partial(has_rounds, 0, 1))
        store = self._machine.open_store(self.process, followed_steps(identity.machines))
        driver = Driver(store, DEFAULT_STORE_TIMEOUT, self._channel, self.process)
        driver.on_transfer = self._tracker.set_moving
        self._drive = driver.drive
        step_sampler = self.windows.step_sampler
        if identity.is_elastic:
            self._drive(arrival.await_first_machine())
        self._tracker.begins(self.step)
        self._tracker.trains("", is_alone=False)
        nbytes = 4 * self._scenario.parameters
        active_machines = step_sampler.plans[-1].active_machines
        members = self._drive(arrival.first_members(self.step, nbytes, active_machines, False))
        if members and identity.is_elastic:
            active_machines = members[: step_sampler.cut.capacity]
            step_sampler.plans = [
                Plan.equal(step_sampler.cut.unit, active_machines, identity.machines)
            ]
        network = self._machine.open_network(self.process)
        keeps_machines = self._scenario.sync == "gradients"
        kept = self._machine.disk.peer_folders.get(self._seed)
        setup = Setup(
            identity, self._channel, driver, network, self, False, keeps_machines,
            self._scenario.min_bits, kept and Driver(kept, 0.0, None, self.process),
        )  # fmt: skip
        self.sync = Manager(setup, step_sampler.plans)
        self.sync.member.transfers.on_change = self._tracker.set_transfer
        self._notes = Notes(self.rank)
        self._is_needed = True

    def _timed(self, method, *arguments):
        scheduler = self.process.node.scheduler
        began = scheduler.now
        self._tracker.wait_begins()
        try:
            result = method(*arguments)
        finally:
            if scheduler.now - began > 1:
                self.waits.append(Waited(method.__name__, began, scheduler.now))
        self._tracker.wait_ends()
        return result

    def _call(self, method, *arguments):
        result = self._timed(method, *arguments)
        self.windows.step_sampler.follow(self.sync.member.assignment.plans)
        self._is_needed = self.sync.is_needed()
        return result

    def _meet(self) -> bool:
        """Returns False if other weights have replaced those of the step's gradient."""
        has_gradient = True
        while self.step >= self._target:
            is_stopping = self._channel.is_stopping()
            if not self._is_needed and (is_stopping or not is_wanted(self._channel.view())):
                break
            catch_up = self._call(self.sync.meet)
            if catch_up is None:
                break
            self._catch_up(catch_up)
            has_gradient = has_gradient and catch_up.state is None
        return has_gradient

    def _catch_up(self, catch_up: CatchUp) -> None:
        self._target = catch_up.steps[0]
        self._has_just_caught_up = True
        if catch_up.state is not None:
            entries = catch_up.state.entries
            self._model.trained.data.copy_(entries["trained"])
            self.windows.in_model = Counter(self._machine.models[entries["ledger"]])
            self.position = catch_up.state.steps[0]
            self._mean = None
            self._check = None

    def _train(self, samples: Counter) -> None:
        weight = self._model.trained
        gradients = [GRADIENTS[(8 * step + item) % len(GRADIENTS)] for step, item in samples]
        weight.grad = (sum(gradients, 0 * GRADIENTS[0]) / max(1, len(samples))).to(weight.dtype)
        self.last_exchange = None
        hardware = self._machine.hardware
        if hardware.overflows_every and (self.step + 1) % hardware.overflows_every == 0:
            weight.grad[0, 0] = torch.inf
        if self.sync.group is not None:
            self.process.sleep(hardware.host_seconds)
            samples = self._exchange(samples)
        else:
            self._rehearse()
        is_skipped = not are_finite([weight.grad])
        if not is_skipped:
            weight.data.add_(weight.grad, alpha=-LEARNING_RATE * (1 + hardware.rounding))
        self.windows.in_model.update(samples)
        now = self.process.node.scheduler.now
        self.taken[self.step] = Taken(now, self.last_exchange, self.got_sigterm)
        self.steps_behind += self._is_outranked()
        if self.last_exchange is not None:
            rounds_alike = not any(each.rounding for each in self._scenario.machines)
            digest = self.digest() if rounds_alike else crc32(weight.grad.float().numpy())
            self._machine.exchanges[self.last_exchange].add((self.step, digest))
        self._check = None
        if self.sync.group is None:
            self._mean = None
        else:
            self._equalize(is_skipped)

    def _rehearse(self) -> None:
        """Gives a running rehearsal the scenario's harm. The gradient stays as it is."""
        member = self.sync.member
        member.follow_rehearsal()
        if (rehearsal := member.rehearsal) is None:
            return
        mean = GradientMean(self._model.trained.detach().chunk(BUCKETS), least=1)
        rehearsal.guard = rehearsal.guard._replace(layout=mean.layout)
        is_probed = rehearsal.guard.is_probe_due(rehearsal.steps - 1)
        reading = HarmReading(HARM * (rehearsal.bits < self._scenario.tolerated_bits))
        rehearsal.advance(reading if is_probed else None, reachable_bits=0.0)
        self.rehearsed += 1

    def _is_outranked(self) -> bool:
        """Returns whether a machine with a more advanced model waits in this script's store."""
        port = self._machine.port_of(self._channel.deputy())
        peers = self._channel.view().peers
        for name in port.objects.names(WANTS) if port and port.is_open else ():
            want = Want(*json.loads(port.objects.get(f"{WANTS}/{name}")))
            peer = peers.get(want.machine)
            is_there = peer and peer.incarnation == want.incarnation and can_answer(peer)
            is_open = is_there and not peer.is_late and not port.objects.get(f"{OFFERS}/{name}")
            if is_open and want.has_own_model and want.trained > self.position:
                return True
        return False

    def _equalize(self, was_skipped: bool) -> None:
        weight = self._model.trained
        repairs = self.sync.repairs
        left = self._scenario.steps - self.step - 1
        occasion = Occasion(0, is_final=not left)
        if repairs.is_due(occasion):
            for sent in self._call(self.sync.repair, occasion, {"": weight}).values():
                weight.data.copy_(sent)
                self.repairs += 1
        if repairs.step_ends(0) or was_skipped or left == 1:
            self._check = make_drift_check(self.step + 1, 0, [weight], [])

    def _exchange(self, samples: Counter) -> Counter:
        """Gives the weight the mean gradient, and returns the samples in that."""
        sync = self.sync
        if self._mean is None:
            self._mean = GradientMean(self._model.trained.detach().chunk(BUCKETS), least=1)
        exchange = sync.group.view.group, sync.group.index
        parts = self._machine.models
        parts[exchange, self.rank] = samples
        bits = sync.member.bits
        info = GradientInfo(self._mean.layout, len(samples), is_whole=self._fraction == 1)
        for half, grad in zip(
            self._mean.params, self._model.trained.grad.chunk(BUCKETS), strict=True
        ):
            half.grad = grad
        if samples and self.step % 2 and (ahead := sync.group.begin_early(self._mean, bits)):
            # Now and then its gradients change afterwards.
            changes = self._scenario.swaps_notes and (self.step + self.rank) % 5 == 0
            ahead.send_bucket(1, Contribution(len(samples) + changes, info.is_whole))
        own = StepFrame(StepHeader(info, check=self._check, harm=self._reading))
        self._reading = None
        if samples and sync.member.guard.is_probe_due(sync.group.index):
            cost = HARM * (bits < self._scenario.tolerated_bits) / len(sync.group.members)
            self._reading = HarmReading(cost)
        measurements = Measurements(self._report, lambda: self.windows.work)
        exchanged = self._call(sync.all_reduce, self._mean, own, 1.0, measurements)
        if exchanged is None:
            return samples
        frames = exchanged.frames
        self.bits.append(bits)
        self.last_exchange = (*exchange, exchanged.view)
        infos = {machine: frame.header.gradient for machine, frame in frames.items()}
        whole = [parts[exchange, m] for m, info in infos.items() if info.is_whole and info.divisor]
        return whole[0] if whole else sum((parts[exchange, m] for m in frames), Counter())

    def _report(self) -> Report:
        seconds = self._machine.step_seconds
        unread = self.windows.step_sampler.take_unread(late=0, slots_per_step=1)
        whole = seconds / self._fraction
        plan = self.windows.plan
        step = StepReport(plan, seconds, self._fraction, whole, True, unread=unread)
        return Report(step, samples=[*self._samples], is_whole_current=True)

    # The `Replica`.

    @property
    def steps(self) -> dict[int, int]:
        return {0: self.step}

    def digest(self) -> int:
        return crc32(self._model.trained.detach().float().numpy()) | 1

    def mismatch(self, signature, machine) -> str:
        return ""

    def signature(self) -> dict[str, str]:
        return {}

    def entries(self, content: str) -> dict:
        ledger = self.process.random_bytes(8).hex()
        self._machine.models[ledger] = Counter(self.windows.in_model)
        return {"trained": self._model.trained.detach(), "ledger": ledger}

    def costs(self, machines: int) -> StepCosts:
        seconds = self._machine.hardware.step_seconds / machines
        if self.step == 0:
            seconds += self._scenario.warm_up_seconds
        return StepCosts(seconds, Wait(), PARAMETERS, min_bits=0.0)

    def estimates(self) -> TrainingEstimates:
        steps_left = self._scenario.steps - self.step
        return TrainingEstimates(steps_left, can_rehearse=True)

    def is_finite(self) -> bool:
        return are_finite([self._model.trained])
