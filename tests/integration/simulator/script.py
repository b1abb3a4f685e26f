"""The training script of a simulated machine, with the part of `StateInStore` that rounds need."""

from __future__ import annotations

import signal
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Literal

import torch
from torch import nn

import thinwire as tw
from tests.integration.simulator.data import BATCH, Samples, ShardedData, SplitData
from tests.integration.simulator.network import Link
from tests.integration.simulator.scheduler import Process
from thinwire.algorithm.step_report import StepReport
from thinwire.base.schedules import H_at
from thinwire.cli.join.host import Admission
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.arrival import Arrival
from thinwire.coordination.membership.peers import must_join
from thinwire.coordination.membership.rendezvous import SpeedInfo, exchange_shapes
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import MAX_SLOWDOWN, Workload
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.coordination.plans.stored import store_plans
from thinwire.coordination.state.phases import Phase, has_rounds
from thinwire.coordination.store.calls import Offline, unless_stopped
from thinwire.coordination.store.driver import Driver, followed
from thinwire.local_steps.join_protocol.rounds.environment import Environment
from thinwire.local_steps.join_protocol.rounds.planning import Planning
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.join_protocol.rounds.status import RoundStatusTracker
from thinwire.local_steps.join_protocol.state.run_state import goes_further
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, ScriptProgress, UpdateInfo
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT

if TYPE_CHECKING:
    from tests.integration.simulator.machine import Machine

WIDTH = 64
PARAMETERS = WIDTH * WIDTH
LEARNING_RATE = 0.01
GRADIENTS = torch.randn(97, WIDTH, WIDTH, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class ScriptCheckpoint:
    """What a script saves on its machine's disk."""

    step: int
    weights: dict[str, torch.Tensor]
    origin: str
    samples: Samples
    position: tuple[int, int]


@dataclass
class Attempt:
    """One call of `JoinProtocol.rounds`, for the local steps up to `step`.

    Args:
        step: the script's.
        updates: the round and the bytes of each update that it has posted.
        residual: what the worker has done with its update; None if it died before it knew.
    """

    step: int
    updates: list[tuple[int, bytes]] = field(default_factory=list)
    residual: Literal["sent", "kept", "dropped"] | None = None


class Script:
    """One start of a machine's script.

    Attributes:
        first_step, step: its steps at its start, and now.
        attempts: its rounds.
        attempt_of_frame: the attempt that has begun to post each frame.
        ended_at_step: its step when it learned that the run had ended without it; else None.
        ready_at, first_step_at, exited_at: the virtual time of these events; None before.
        link_at_first_step: a copy of its machine's link then.
        saved: the model that it has saved at its end; None before.
    """

    def __init__(
        self, machine: Machine, process: Process, channel: Channel, admission: Admission
    ) -> None:
        self.process = process
        self.got_sigterm = False
        self.has_failed = False
        self.attempts: list[Attempt] = []
        self.attempt_of_frame: dict[bytes, Attempt] = {}
        self.ended_at_step: int | None = None
        self.ready_at: float | None = None
        self.first_step_at: float | None = None
        self.exited_at: float | None = None
        self.link_at_first_step: Link | None = None
        self.saved: dict[str, torch.Tensor] | None = None
        self.optimizer: tw.LocalSGD | None = None
        self.windows: SplitData | None = None
        self.shards: ShardedData | None = None
        self._machine = machine
        self._scenario = scenario = machine.scenario
        self._channel = channel
        self._identity = MachineId(
            admission.machine,
            scenario.numbers,
            admission.incarnation,
            machine.listens,
            scenario.is_elastic,
        )
        self.rank = admission.machine
        self._seed = admission.seed
        self._is_alone = False
        self._was_cut_off = False
        self._tracker = RoundStatusTracker(channel, process)
        self._tracker.reports = True
        self._loaded = machine.disk.checkpoint
        self._origin = self._loaded.origin if self._loaded else f"{admission.seed:08x}"
        self.first_step = self.step = self._loaded.step if self._loaded else 0
        self._step_of_last_round = self.step
        self._has_ended = False
        # No two starts send the same update, so the invariants can tell whose update counts.
        self._first_gradient = 31 * machine.number + 7 * len(machine.scripts)

    def run(self) -> int:
        """Trains, and returns the exit code."""
        hardware = self._machine.hardware
        self.process.sleep(hardware.load_seconds)
        self._model = self._build_model()
        self.ready_at = self.process.node.scheduler.now
        shape = MachineShape(1, BATCH, 1)
        self._driver().drive(
            exchange_shapes(self._identity, shape, SpeedInfo(), self._channel, True)
        )
        if self._scenario.window:
            loaded = self._loaded.samples if self._loaded else Counter()
            self.windows = SplitData(self._identity, self._scenario, loaded)
        elif self._scenario.epoch:
            position = self._loaded.position if self._loaded else (0, 0)
            self.shards = ShardedData(self._identity, self._scenario, position)
            self.shards.start(self._driver().drive)
        has_data = True
        while not self.got_sigterm and (has_data := self._fetch()):
            fraction = self.windows.assign(self.step) if self.windows else 1.0
            self._machine.compute_step(self.process, fraction)
            has_gradient = True
            if self.optimizer is not None and self.protocol.state.is_alone:
                self._continue_alone()
            if self.optimizer is None and self._needs_rounds():
                self._warm_up()
                has_gradient = self._join()
            self._step(has_gradient)
            self._machine.has_stepped(self)
            if self._scenario.save_every and self.step % self._scenario.save_every == 0:
                self._save_checkpoint()
        if not self._tracker.status.taken:
            return 0
        if self.got_sigterm:
            self._save_checkpoint()
        self._end()
        if not has_data or (self.shards is None and self.step == self._scenario.steps):
            self.saved = self._weights()
        return 0

    def _fetch(self) -> bool:
        return self.step < self._scenario.steps if self.shards is None else self.shards.fetch()

    @property
    def data(self) -> SplitData | ShardedData | None:
        return self.windows or self.shards

    def close(self) -> None:
        """Keeps its worker from logging whenever it is freed."""
        if self.optimizer is not None:
            self.optimizer.worker.all_sent()
            self.optimizer.worker.summary.forget_start()

    def handle(self, number: int) -> bool:
        """Returns whether it survives a signal."""
        self.got_sigterm = number == signal.SIGTERM and self._scenario.handles_sigterm
        return self.got_sigterm

    def _build_model(self) -> nn.Module:
        scenario = self._scenario
        dtype = getattr(torch, scenario.dtype)

        def weights(seed: int, rows: int) -> torch.Tensor:
            generator = torch.Generator().manual_seed(seed)
            return torch.randn(rows, WIDTH, generator=generator).to(dtype)

        model = nn.Module()
        seed = 0 if scenario.same_weights else self._machine.number
        model.trained = nn.Parameter(weights(seed, WIDTH))
        if scenario.frozen:
            seed = 99 if scenario.same_frozen else 99 + self._machine.number
            model.frozen = nn.Parameter(weights(seed, scenario.frozen * WIDTH), requires_grad=False)
        if self._loaded is not None:
            model.load_state_dict(self._loaded.weights)
        return model

    def _warm_up(self) -> None:
        """Takes the time of the imports that a first step causes."""
        if seconds := self._machine.hardware.warm_up_seconds:
            self.process.sleep(seconds)

    def _driver(self, follows: bool = False, timeout: float = DEFAULT_STORE_TIMEOUT) -> Driver:
        follow = followed(self._identity.machines) if follows else None
        store = self._machine.open_store(self.process, follow)
        return Driver(store, timeout, self._channel, self.process)

    def _open_cache(self, run: int, model_bytes: int) -> DiskCache | None:
        if self._machine.listens:
            return None
        return DiskCache(self._machine.disk.cache_of(run), run)

    # The rounds, as `LocalStepping` and `StateInStore` run them.

    def _needs_rounds(self) -> bool:
        if self.windows is None:
            return True
        if self._is_alone:
            return must_join(self._channel.view(), "", self._was_cut_off)
        arrival = Arrival(self._identity, self._channel, "", partial(has_rounds, 0, 1))
        drive = self._driver().drive
        if self._identity.is_elastic:
            drive(arrival.await_first_machine())
        self._tracker.begins(self.step)
        self._tracker.trains("", is_alone=False)
        members = drive(arrival.first_members(self.step, 4 * self._scenario.parameters))
        step_sampler = self.windows.step_sampler
        if members and self._identity.is_elastic:
            active_machines = members[: step_sampler.cut.capacity]
            step_sampler.plans = [
                Plan.equal(step_sampler.cut.unit, active_machines, self._identity.machines)
            ]
        self._is_alone = not members
        self._tracker.trains("", self._is_alone)
        return bool(members)

    def _continue_alone(self) -> None:
        """Ends the rounds of a machine that has left the store."""
        self._was_cut_off = self.protocol.state.was_cut_off
        self._end()
        self.close()
        self.optimizer = None
        self._is_alone = True
        self._tracker.trains("", is_alone=True)

    def _join(self) -> bool:
        """Returns False if other weights have replaced those of a split step's gradient."""
        environment = Environment(
            driver=self._driver(follows=True),
            connect=lambda: self._driver(timeout=0.0),
            channel=self._channel,
            open_cache=self._open_cache,
            route_kind="bucket" if self._scenario.listener is None else "listener",
            network=None
            if self._scenario.listener is None
            else self._machine.open_network(self.process),
        )
        protocol = self.protocol = JoinProtocol(self._identity, Phase(), environment, self._plans())
        protocol.skip_first_checksum()
        protocol.may_drop = lambda: self._scenario.may_drop
        protocol.metadata = RoundMetadata(script=ScriptProgress(self.step + 1))
        protocol.origin = self._origin if self._loaded or self._is_alone else None
        if self.windows is not None:
            protocol.state.is_alone = self._is_alone
            self.windows.watch(protocol, self._machine.models)
        self._tracker.status.step = self.step
        self._tracker.joins(protocol, self.step)
        inner = torch.optim.SGD([self._model.trained], lr=LEARNING_RATE)
        settings = tw.isoloco(self._scenario.H)
        try:
            self.optimizer = tw.LocalSGD(self._model, inner, group=protocol, **settings)
        except Offline:
            if not self._is_alone:
                raise
            self._was_cut_off = True
            step_sampler = self.windows.step_sampler
            step_sampler.plans = [step_sampler.plans[-1].only_for(self.rank)]
            self._tracker.trains("", is_alone=True)
            return True
        runner = self.optimizer.runner
        self._origin = protocol.state.origin
        self._position = protocol.position_of(runner, self.step)
        runner.on_begin.append(self._round_begins)
        runner.on_applied.append(lambda _: self._take_run_state())
        self._watch_residual()
        self._watch_posts()
        if self.data is not None:
            self.data.follow(protocol, runner, self._store_plans)
        elif self._scenario.straggler is not None:
            self._plan_for_straggler(protocol)
        self._take_run_state()
        self._tracker.has_joined(protocol, runner)
        state = protocol.state
        if self.windows is None or state.has_kept_model:
            return True
        if not runner.applied:
            self.windows.in_model = Counter(self._machine.models[protocol.fingerprint, None])
        # Machines that begin together have the same first gradients, and so has their mean.
        if not self._is_alone:
            self.windows.forget_read_ahead()
        self.windows.assign(self.step)
        return not (runner.applied or state.began_with_other_weights)

    def _step(self, has_gradient: bool) -> None:
        weight = self.shards.step_weight(self.optimizer.runner) if self.shards else 1
        self.step += weight
        status = self._tracker.status
        status.taken += 1
        status.step = self.step
        status.steps = 0 if self.shards else self._scenario.steps
        status.step_weight = weight
        self._tracker.wait_ends()
        optimizer = self.optimizer
        gradient = GRADIENTS[(self._first_gradient + self.step) % len(GRADIENTS)]
        if optimizer is None:
            self.windows.train(has_rounds=False)
            self._model.trained.data.add_(gradient, alpha=-LEARNING_RATE)
            return
        if self.windows is not None:
            is_repeat = self.protocol.state.repeats_round and not optimizer.runner.on_way
            if has_gradient and not (is_repeat or self.windows.is_idle or self._has_ended):
                self.windows.train(has_rounds=True)
            else:
                gradient = 0 * gradient
        advanced = self.protocol.state.most_advanced
        H = H_at(optimizer.H, optimizer.round)
        is_slower = self.shards is not None and self.shards.is_slower
        if (
            self._has_ended
            and not is_slower
            and goes_further(self.protocol.rank, self.step, advanced, H)
        ):
            # This script trains for longer than the one that has finished.
            self._has_ended = self.protocol.state.has_ended = False
            self.ended_at_step = None
        if not self._has_ended:
            # Not by `optimizer.step()`, whose checks of the script would double a seed's time.
            with optimizer.worker.moving():
                self._model.trained.data.add_(gradient, alpha=-LEARNING_RATE)
            if self.shards is None:
                optimizer.runner.expect_end(self._scenario.steps - self.step + 1)
            optimizer.runner.local_step_done(weight)
            if self._has_ended:
                self._return_to_global_model()
        if self.windows is not None:  # As a trainer does, it skips to the run's step.
            position = self._position.earlier_steps + optimizer.runner.position
            self.step = max(self.step, min(position, self._scenario.steps))

    def _return_to_global_model(self) -> None:
        worker = self.optimizer.worker
        self.optimizer.runner.drop_local_steps()
        with worker.moving():
            worker.write_agreed()

    def _round_begins(self) -> None:
        seconds = self._machine.step_seconds
        metadata = RoundMetadata(
            update=UpdateInfo(BATCH * (self.step - self._step_of_last_round)),
            script=ScriptProgress(self.step, [LEARNING_RATE]),
            report=StepReport(seconds=0.0 if self._scenario.straggler is None else seconds),
        )
        if self.windows is not None:
            metadata = self.windows.filled(metadata, seconds)
        elif self.shards is not None:
            runner = self.optimizer.runner
            H = H_at(self.optimizer.H, runner.begun)
            ahead = H / 4 + 1.5 * runner.pacer.late_at(runner.begun - 1)
            metadata = self.shards.filled(metadata, seconds, ahead)
        self.protocol.metadata = metadata
        self._step_of_last_round = self.step
        self.attempts.append(Attempt(self.step))
        if self._machine.hardware.coding_seconds and not self.protocol.is_alone():
            round = self.optimizer.runner.on_way[-1]
            with round.took.running(), round.coding.running():
                self.process.sleep(self._machine.hardware.coding_seconds)

    def _plans(self) -> list[Plan]:
        if self.data is not None:
            return self.data.step_sampler.plans
        shares = [1] * self._identity.machines
        if self._scenario.straggler is not None:  # As if its share could shrink no further.
            shares = [MAX_SLOWDOWN] * len(shares)
            shares[self._scenario.straggler] = 1
        return [Plan.of_all("batch", shares)]

    def _store_plans(self, plans: list[Plan]) -> None:
        self._driver().drive(unless_stopped(store_plans(plans)))

    def _plan_for_straggler(self, protocol: JoinProtocol) -> None:
        step_sampler = StepSampler(self.rank)
        step_sampler.follow(self._plans())
        work = Workload([BATCH] * self._identity.machines)
        runner = self.optimizer.runner
        planning = Planning(protocol, runner, step_sampler, lambda: work, self._store_plans)
        runner.on_applied.append(lambda _: planning.round_is_applied())

    def _watch_posts(self) -> None:
        post = self.protocol._post

        def posts(round: int, frame: bytes):
            self.attempt_of_frame[bytes(frame)] = self.attempts[-1]
            return post(round, frame)

        self.protocol._post = posts

    def _watch_residual(self) -> None:
        """Notes what each round tells the worker to do with its update."""
        site = self.protocol._site
        apply, give_up_round = site.apply, site.give_up_round

        def applies(updates, counts, *others) -> None:
            apply(updates, counts, *others)
            self.attempts[-1].residual = "sent" if counts else "kept"
            if counts and self.windows is not None:
                self.windows.unsent.clear()

        def gives_up(has_posted: bool = False) -> None:
            give_up_round(has_posted)
            if has_posted and self.windows is not None:
                self.windows.unsent.clear()
            if self.attempts[-1].residual != "sent":
                self.attempts[-1].residual = "dropped" if has_posted else "kept"

        site.apply, site.give_up_round = applies, gives_up

    def _take_run_state(self) -> None:
        state = self.protocol.state
        if state.stages and self.optimizer.worker.settings.auto_stages:
            self.optimizer.runner.pacer.adopt(state.stages)
        if self.windows is not None:
            self._position.correct()
        if self.data is not None:
            self.data.round_is_applied(self.protocol)
        if state.has_ended and not self._has_ended:
            self.ended_at_step = self.step
        self._has_ended = state.has_ended

    def _end(self) -> None:
        optimizer = self.optimizer
        if optimizer is None:
            self._tracker.has_trained("")
            return
        optimizer.runner.finish_begun()
        if not self._has_ended:
            optimizer.runner.finish(written=False)
        if self._has_ended:
            self._return_to_global_model()
        optimizer.leave()
        self._tracker.has_left(self.protocol)

    def _weights(self) -> dict[str, torch.Tensor]:
        return {name: p.detach().clone() for name, p in self._model.named_parameters()}

    def _save_checkpoint(self) -> None:
        weights = self._weights()
        if self.optimizer is not None:
            if self.protocol.lacks_first_model:
                self.optimizer.runner.finish_begun()
                self.protocol.script_saves()
            weights["trained"] = self.optimizer.agreed.view(WIDTH, WIDTH)
        samples = Counter(self.windows.in_model if self.windows else ())
        position = self.shards.position if self.shards else (0, 0)
        checkpoint = ScriptCheckpoint(self.step, weights, self._origin, samples, position)
        self._machine.disk.checkpoint = checkpoint
