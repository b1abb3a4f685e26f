"""What the calls of a `Run` do once there is a listener."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.algorithm.step_report import StepReport
from thinwire.base.device_number import quotient, scale_of
from thinwire.base.log import LOG
from thinwire.base.system import POLL_INTERVAL, REAL
from thinwire.base.traffic import Traffic
from thinwire.coordination.machine.channel import FIRST_STEP, RUNNING, UNDECIDED
from thinwire.coordination.machine.polled import PolledChannel
from thinwire.coordination.membership.arrival import Arrival
from thinwire.coordination.membership.rendezvous import SpeedInfo, exchange_shapes
from thinwire.coordination.plans.deal import Cut
from thinwire.coordination.plans.dealer import Dealer
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.timer import MIN_STEPS, StepTimer, TimedStep
from thinwire.coordination.state.phases import has_rounds
from thinwire.coordination.store.calls import unless_stopped
from thinwire.coordination.store.driver import Driver, followed_steps
from thinwire.errors import ConfigError
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.sync.common.batches import checksum_of_data
from thinwire.sync.common.memory import compile_kernels
from thinwire.sync.common.options import MachineOptions
from thinwire.sync.connect.progress import Progress
from thinwire.sync.connect.replica import LoopReplica
from thinwire.sync.connect.rng import RngState, own_rng, rng_state, set_rng_state
from thinwire.sync.manager import Manager
from thinwire.sync.membership.member import Setup
from thinwire.sync.reducer.frames import (
    GradientInfo,
    ReplicaCheck,
    StepFrame,
    StepHeader,
    mean_of_losses,
)
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.reducer.skips import SkipWatch
from thinwire.sync.reducer.statistics import read_statistics, write_statistics
from thinwire.sync.shared_map import OtherTask, Task, own_items, swap_results
from thinwire.sync.state.drift import check_of
from thinwire.sync.state.repair import Occasion
from thinwire.transport.listener import open_place


@dataclass
class Share:
    """What this machine computes of a step.

    Args:
        items: the micro-batches or samples of the whole step.
        own: the indices of its own.
        adds_up: whether the gradients of the items are summed; else they are averaged.
        counts: False if it only repeats an item, since a loop cannot step on nothing.
    """

    items: int
    own: list[int]
    adds_up: bool
    counts: bool = True

    @property
    def fraction(self) -> float:
        return len(self.own) / self.items


class Session:
    """One machine's place in a run.

    Args:
        options: its launcher's.
        replica: its training.
        machines: for which its first step waits.
        check_launcher: raises an error if that has ended.

    Attributes:
        manager: the core.
        progress: reports the steps.
        is_skipped: whether some gradient of the step under way is not finite.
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
        traffic = Traffic(options.max_bandwidth)
        follow = followed_steps(identity.machines)
        store = open_place(
            str(options.listener), None, options.key, follow, traffic, identity.listens
        )
        self._driver = Driver(store, DEFAULT_STORE_TIMEOUT, self._channel)
        network = options.network(traffic)
        self._plan = Plan.equal("micro-batch", [identity.machine], identity.machines)
        setup = Setup(identity, self._channel, self._driver, network, replica, "impossible")
        self.manager = Manager(setup, [self._plan])
        parameters = sum(p.numel() for p in self._objects.trained())
        self.progress = Progress(self._channel, traffic, options.log, parameters)
        self._tracker = self.progress.tracker
        self._driver.on_transfer = self._tracker.set_moving
        self.manager.member.transfers.on_change = self._tracker.set_transfer
        self._dealer = Dealer(identity.machine)
        self._timer = StepTimer(self._objects.device, replica.times.add)
        self._skips = SkipWatch(identity.machine)
        self._check = ReplicaCheck()
        self._fraction = 1.0
        self._shares_buffers = options.settings.get("buffers") != "local"
        self._own_seeds = 0
        self._last_mean = 0
        self._rng_of_step: RngState = {}

    @property
    def is_stopping(self) -> bool:
        """Whether this machine was told to stop."""
        return self._channel.is_stopping()

    # Between two steps.

    def meet(self) -> Mapping[str, Any] | None:
        """Finds the machines of the next step; returns a state that must be loaded first."""
        self._check_launcher()
        if self._tracker.status.first_step < 0:
            self._arrive()
        catch_up = None
        if self.manager.group is None:
            self._replica.drop_means()
        if self.manager.is_needed():
            with self._waiting():
                catch_up = self.manager.meet()
        if why := self.manager.why_local:
            raise ConfigError(
                f"connect() takes only synchronous steps, but {why}. Name another folder for a "
                "new run, and run the same program on all machines"
            )
        if catch_up is None or catch_up.state is None:
            return None
        self._check = ReplicaCheck()
        return catch_up.state.entries

    def step_begins(self) -> None:
        """Runs before the loop's body."""
        if self.manager.group is None:
            self.manager.member.take_whole_steps()
        self._plan = self.manager.member.assignment.newest
        self.is_skipped = False
        self._rng_of_step = rng_state(self._objects.device)
        self._timer.step_begins()

    def step_ends(self, left: int | None) -> None:
        """Runs after it, given the steps that the loop has left."""
        replica = self._replica
        self._timer.step_ends(TimedStep(self._fraction, self._plan.number))
        self._dealer.follow(self.manager.member.assignment.plans)
        self._check = ReplicaCheck()
        if self.manager.group is not None:
            self._repair(Occasion(0))
            if self.manager.repairs.step_ends(0) or self.is_skipped or left == 1:
                self._take_check()
        share = self._plan.fractions[self._machine]
        self._tracker.status.exchange = self.manager.exchange_status()
        self.progress.step_ends(replica.position, left, share, self.manager.group is None)

    def loop_ends(self, is_last: bool) -> None:
        """Gives all machines the same weights, if they round differently."""
        self._repair(Occasion(0, "end", is_final=is_last))

    def store_interrupted(self, repeats_step: bool) -> None:
        """Lets a listener continue here when its cell runs again, and not from an older state."""
        if self._options.identity.listens and self._tracker.status.taken:
            if repeats_step:
                set_rng_state(self._rng_of_step, self._objects.device)
            self._driver.drive(unless_stopped(self.manager.member.writer.store("state", True)))

    def close(self, is_complete: bool) -> None:
        """Leaves the run. After an error it waits for nobody."""
        try:
            if is_complete and self._tracker.status.taken and not self.is_stopping:
                self.manager.store_trained_model(always=True)
        except BaseException:
            is_complete = False
            raise
        finally:
            self._driver.is_offline = not is_complete
            with closing(self._channel), closing(self._driver):
                self.manager.close()
                self.progress.close(self._replica.position)
            self._replica.drop_means()

    def _arrive(self) -> None:
        channel = self._channel
        steps = self._replica.position
        trained = self._objects.trained()
        compile_kernels(trained, self._options.settings.get("outer_on"))
        # A launcher takes a store without any shape for one that has lost the run.
        alone = replace(self._options.identity, is_elastic=True)
        shapes = exchange_shapes(alone, MachineShape(1, 0, 1), SpeedInfo(), channel, logs=False)
        self._driver.drive(unless_stopped(shapes))
        channel.mark(f"trains.{os.getpid()}")
        channel.mark(FIRST_STEP, str(steps))
        if self._lacks_machines():
            LOG.info("waiting for %d machines", self._machines)
        while (channel.has(UNDECIDED) or self._lacks_machines()) and not self.is_stopping:
            self._check_launcher()
            REAL.sleep(POLL_INTERVAL)
        running = [m for m, peer in channel.view().peers.items() if peer.state in RUNNING]
        arrival = Arrival(self._options.identity, channel, "", partial(has_rounds, 0, len(trained)))
        self._driver.drive(unless_stopped(arrival.await_first_machine()))
        channel.start()
        self._tracker.begins(steps)
        self._tracker.trains("", is_alone=False)
        first = arrival.first_members(steps, sum(p.nbytes for p in trained), awaits_models=False)
        expected = running if self._machines > 1 else self._driver.drive(unless_stopped(first))
        self.manager.member.expected = {*(expected or ())} - {self._machine}

    def _lacks_machines(self) -> bool:
        running = [peer for peer in self._channel.view().peers.values() if peer.state in RUNNING]
        return 1 + len(running) < self._machines and not any(peer.trains for peer in running)

    def _take_check(self) -> None:
        objects = self._objects
        step = self._replica.position
        averaged = set(map(id, objects.statistics()))
        buffers = [b for b in self._buffers() if b.dim() and id(b) not in averaged]
        # A newcomer has only the means that it has used.
        sizes = self._replica.means[self._last_mean].codec.sizes
        self._check = check_of(step, 0, objects.trained(), buffers, sizes)

    def _buffers(self) -> list[Tensor]:
        return self._objects.buffers() if self._shares_buffers else []

    def _repair(self, occasion: Occasion) -> None:
        if not self.manager.repairs.is_due(occasion):
            return
        own = self._objects.weights() | {f"b{n}": each for n, each in enumerate(self._buffers())}
        with self._waiting():
            received = self.manager.repair(occasion, own)
        for name in own.keys() & received.keys():
            if own[name].shape == received[name].shape:
                own[name].data.copy_(received[name])

    # In a step.

    def own_rng(self) -> AbstractContextManager[None]:
        """Returns the context in which this machine computes a share."""
        if self.manager.group is None:
            return nullcontext()
        self._own_seeds += 1
        return own_rng(self._objects.device, self._machine, self._replica.position, self._own_seeds)

    def deal(self, cut: Cut, data: Any) -> Share:
        """Returns this machine's share of a step's data."""
        if cut.unit != self._dealer.cut.unit or cut.items > self._dealer.cut.items:
            self._dealer.cut = cut  # An epoch's last batch may be short.
        if self._check.step:
            self._check = self._check._replace(data=checksum_of_data(data))
        shares = self._plan.shares
        own = cut.taken(shares, self._machine, self._replica.position, cut.items)
        share = Share(cut.items, own, cut.unit == "micro-batch", shares[self._machine] > 0)
        self._replica.placement.part_ends(1.0 if share.adds_up else share.fraction)
        return share

    def last_pass_begins(self, share: Share) -> None:
        """Lets the next backward pass send its buckets."""
        if share.counts and self.manager.group is not None and len(self._replica.means) == 1:
            (mean,) = self._replica.means.values()
            scale = scale_of(self._objects.scaler, self._objects.device)
            factor = quotient(1 if share.adds_up else len(share.own), scale)
            self.manager.backward_begins(mean, Contribution(factor, share.fraction == 1))

    def left_over(self, share: Share) -> list[int] | None:
        """Returns its part of the micro-batches that nobody has computed; None if all are done."""
        if not share.counts or self._plan.takers == [self._machine]:
            return None
        own = json.dumps([share.items, share.own]).encode()
        period = 2 * self._replica.position + 1
        with self._waiting():
            notes = {self._machine: own, **self.manager.all_gather(own, self._plan.takers, period)}
        missing = set(range(share.items))
        for machine, note in notes.items():
            items, done = json.loads(bytes(note))
            if items != share.items:
                raise ConfigError(
                    f"run.split() has got {share.items} micro-batches here, and {items} on machine "
                    f"{machine}. Give it those of the whole step on every machine"
                )
            missing -= set(done)
        if not missing:
            return None
        return sorted(missing)[sorted(notes).index(self._machine) :: len(notes)]

    def all_reduce(
        self,
        number: int,
        params: list[Tensor],
        share: Share,
        weight: float | None,
        metrics: dict[str, float],
    ) -> dict[str, float]:
        """Gives some tensors the whole step's gradient, and returns its metrics; see `Run`."""
        manager = self.manager
        self._fraction = share.fraction
        # A sum over a fraction of the items, divided by that fraction, estimates the whole sum.
        is_sum = share.adds_up and weight is None
        to_whole = 1 / share.fraction if is_sum else 1.0
        if weight is None:
            weight = share.fraction if is_sum else len(share.own)
        metrics = {name: to_whole * value for name, value in metrics.items()}
        exchanged = None
        bits = manager.bits
        statistics = self._objects.statistics()
        if manager.group is not None:
            scale = self._objects.loss_scale()
            info = GradientInfo(
                divisor=weight if share.counts else 0.0,
                is_whole=share.fraction == 1,
                losses=[(crc32(name.encode()), value) for name, value in metrics.items()],
                is_scaled=scale > 1,
                position=f"step {self._replica.at.index} of loop {self._replica.at.loop}",
            )
            frame = StepFrame(
                StepHeader(info, self._report(), self._check), read_statistics(statistics)
            )
            self._check = ReplicaCheck()
            self._last_mean = number
            mean = self._replica.mean_of(number, params)
            work = Workload([1] * len(self._plan.shares), cut=self._dealer.cut, is_elastic=True)
            with self._waiting():
                exchanged = manager.all_reduce(mean, frame, scale, work, is_sum)
        if exchanged is None:
            for p in params if to_whole != 1 else ():
                if p.grad is not None:
                    p.grad.mul_(to_whole)
            return metrics
        frames = exchanged.frames
        if self._shares_buffers:
            write_statistics(statistics, frames)
        infos = {machine: each.header.gradient for machine, each in frames.items()}
        self.is_skipped |= self._skips.is_skipped(infos, self._replica.position + 1)
        if self._skips.why_leave:
            raise ConfigError(self._skips.why_leave)
        self.progress.exchange_ends(frames, bits, manager.member.costs, self.is_skipped)
        means = mean_of_losses(frames)
        return {name: means.get(crc32(name.encode()), own) for name, own in metrics.items()}

    def map(self, name: str, items: int, compute: Callable[[int], Any]) -> list[Any]:
        """Returns the results for all indices; it computes those that no other machine sends."""
        own = own_items(self.manager, items)
        with self.own_rng():
            self._timer.mark_exchange()  # An evaluation is no part of a step's time.
            results = {index: compute(index) for index in own}
            self._timer.mark_exchange()
            try:
                with self._waiting():
                    period = 2 * self._replica.position
                    results |= swap_results(self.manager, Task(name, items), results, period)
            except OtherTask as other:
                raise ConfigError(
                    f"run.map() has got {name} and {items} items here, but {other.task.name} and "
                    f"{other.task.items} on machine {other.machine}. Make the same calls on all "
                    "machines"
                ) from None
            return [results[n] if n in results else compute(n) for n in range(items)]

    def _report(self) -> StepReport:
        times = self._replica.times
        report = StepReport(
            plan=times.steps[-1].plan if times.steps else self._plan.number,
            speed=self._options.speed,
            unread=(0, self._replica.position + 1),
        )
        if len(times.steps) < MIN_STEPS:
            return report
        seconds, fraction = times.quick()
        return report._replace(seconds=seconds, fraction=fraction, whole=seconds / fraction)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self._timer.mark_exchange()
        self._tracker.wait_begins()
        try:
            yield
        finally:
            self._tracker.wait_ends()
            self._timer.mark_exchange()
