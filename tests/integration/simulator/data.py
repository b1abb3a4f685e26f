"""The data of a simulated script, assigned by the product's own planner and step sampler.

`SplitData` also keeps a ledger of the samples in the script's model.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import islice

from tests.integration.simulator.scenario import Scenario
from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan, Slot
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.shards import Shard, shards_by_start
from thinwire.coordination.plans.step_sampler import StepSampler, StepWeights
from thinwire.coordination.plans.stored import read_plans, store_plans
from thinwire.coordination.store.layout import fingerprint
from thinwire.local_steps.join_protocol.rounds.planning import Planning
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, UpdateInfo
from thinwire.script.join_mode.data.sampler import ShardingSampler

BATCH = 8
READ_AHEAD = 2
Samples = Counter[tuple[int, int]]
"""How often each item of each step has been trained on."""


class Data:
    """What both kinds of data have.

    Attributes:
        plans: all that it has followed.
    """

    def __init__(self, identity: MachineId, scenario: Scenario, cut: Cut) -> None:
        self.step_sampler = StepSampler(identity.machine)
        self.step_sampler.cut = cut
        members = [identity.machine] if identity.is_elastic else range(identity.machines)
        self.step_sampler.follow([Plan.equal(cut.unit, members, identity.machines)])
        self.plans = list(self.step_sampler.plans)
        H = 0 if scenario.H == "auto" else scenario.H
        size = BATCH * scenario.epoch
        self.work = Workload([BATCH] * identity.machines, size, H, cut, True, identity.is_elastic)
        self.planning: Planning | None = None

    def follow(self, protocol: JoinProtocol, runner: RoundRunner, store: Callable) -> None:
        """Lets these rounds change the plans."""
        self.step_sampler.leader = None
        self.planning = Planning(protocol, runner, self.step_sampler, lambda: self.work, store)

    def round_is_applied(self, protocol: JoinProtocol) -> None:
        self.planning.round_is_applied()
        if self.step_sampler.plans[-1] != self.plans[-1]:
            self.plans.append(self.step_sampler.plans[-1])


class SplitData(Data):
    """The micro-batches of a trainer, or the batches of a loader whose workers read ahead.

    Attributes:
        in_model: the samples in its global model.
        assigned: the samples of its last step.
        unsent: those in its round under way, or in its residual.
    """

    def __init__(self, identity: MachineId, scenario: Scenario, loaded: Samples) -> None:
        cut = Cut("sample" if scenario.epoch else "micro-batch", scenario.window)
        super().__init__(identity, scenario, cut)
        self.in_model = Counter(loaded)
        self.unsent: Samples = Counter()
        self._epoch = scenario.epoch
        self._read_ahead = READ_AHEAD if scenario.epoch else 0
        self._loaded: dict[int, tuple[list[int], Plan]] = {}
        self._local: Samples = Counter()
        self.assigned: Samples = Counter()
        self._plan: Plan | None = None
        self._base = 0

    def assign(self, step: int) -> float:
        """Returns the fraction of a step that this machine computes."""
        cut = self.step_sampler.cut
        for later in range(step, step + self._read_ahead + 1):
            if later not in self._loaded:
                slot = (
                    Slot(*divmod(later, self._epoch), self._epoch)
                    if self._epoch
                    else Slot(0, later)
                )
                select, plan = self.step_sampler.assign(cut, slot, cut.unit == "micro-batch")
                self._loaded[later] = select(cut.items), plan
        items, self._plan = self._loaded.pop(step)
        self.assigned = Counter((step, item) for item in items)
        return len(items) / cut.items

    def forget_read_ahead(self) -> None:
        self._loaded.clear()

    @property
    def plan(self) -> int:
        """The number of the plan that has assigned last."""
        return self.step_sampler.valid_plan(self._plan).number

    @property
    def is_idle(self) -> bool:
        return self.step_sampler.is_idle(self._plan)

    def train(self, has_rounds: bool) -> None:
        """Notes that the samples which were assigned last move the weights."""
        (self._local if has_rounds else self.in_model).update(self.assigned)

    def watch(self, protocol: JoinProtocol, models: dict) -> None:
        """Follows the global model, given the samples after each manifest of each run."""
        follow, open_run = protocol._follow, protocol._open

        def follows(manifest) -> None:
            follow(manifest)
            if manifest is not None:
                self.in_model = Counter(models[protocol.fingerprint, manifest.digest])

        def opens(own, found):
            models[fingerprint(own), None] = Counter(self.in_model)
            return open_run(own, found)

        protocol._follow, protocol._open = follows, opens

    def follow(self, protocol: JoinProtocol, runner: RoundRunner, store: Callable) -> None:
        super().follow(protocol, runner, store)
        site = protocol._site
        apply_alone, drop_residual = site.apply_alone, site.drop_residual

        def applies_alone(statistics) -> None:
            apply_alone(statistics)
            self.in_model.update(self.unsent)
            self.unsent.clear()

        def drops_residual() -> None:
            drop_residual()
            self.unsent.clear()

        site.apply_alone, site.drop_residual = applies_alone, drops_residual
        self._base = protocol.state.base

    def round_is_applied(self, protocol: JoinProtocol) -> None:
        super().round_is_applied(protocol)
        if protocol.state.base != self._base:
            self._local.clear()
        self._base = protocol.state.base

    def filled(self, metadata: RoundMetadata, seconds: float) -> RoundMetadata:
        """Returns a round's metadata, given the last step's time."""
        fraction = len(self.assigned) / self.step_sampler.cut.items
        local, self._local = self._local, Counter()
        self.unsent.update(local)
        number = self.plan
        unread = self.planning.unread_slot(1)
        return metadata._replace(
            update=UpdateInfo(max(1, len(local)), is_idle=not local),
            report=StepReport(number, seconds, fraction, seconds / fraction, True, unread=unread),
        )


class ShardedData(Data):
    """A loader's epochs, of which each machine takes its shard in whole steps.

    Attributes:
        position: the epoch, and how many batches the script has had of it.
        seen: the epoch and the number of each batch that it has had, without padding.
    """

    def __init__(self, identity: MachineId, scenario: Scenario, position: tuple[int, int]) -> None:
        super().__init__(identity, scenario, Cut("batch"))
        self.position = position
        self.seen: list[tuple[int, int]] = []
        self._machine = identity.machine
        self._length = scenario.epoch
        self._epochs = scenario.epochs
        self._shard = Shard(identity.machine, tuple(self.work.samples))
        self._sampler: ShardingSampler | None = None
        self._at = (position[0], 0)
        self._weights = StepWeights(self.step_sampler.plans[0].steps, identity.machine)

    def start(self, drive: Callable) -> None:
        """Reads the run's plans, and skips the batches that a checkpoint has had."""
        drive(store_plans(self.step_sampler.plans))
        self.step_sampler.follow(drive(read_plans(self.work)) or self.step_sampler.plans)
        epoch, fetched = self.position
        self.position = (epoch, 0)
        for _ in range(fetched):
            self.fetch()
        self.seen.clear()

    def _shard_at(self, epoch: int, index: int) -> Shard:
        shards = shards_by_start(self._shard, tuple(self.step_sampler.plans), epoch)
        return [shard for start, shard in shards.items() if start <= index][-1]

    def fetch(self) -> bool:
        """Takes the next batch; returns False after the last epoch."""
        while (epoch := self.position[0]) < self._epochs:
            if self._sampler is None:
                source = iter(range(self._length))
                self._sampler = ShardingSampler(
                    lambda n, source=source: list(islice(source, n)),
                    partial(self._shard_at, epoch), drop_last=False, expected=True,
                )  # fmt: skip
                self._sampler.confirm()
            if next(self._sampler, None) is not None:
                self._sampler.delivers_next()
                self.position = (epoch, self.position[1] + 1)
                if (number := self._sampler.last_arrived.number) >= 0:
                    self.seen.append((epoch, number))
                    self._at = (epoch, number)
                return True
            self._sampler = None
            self.position = (epoch + 1, 0)
        return False

    def step_weight(self, runner: RoundRunner) -> int:
        """Returns how many steps of the fastest machine the last batch counts for."""
        steps = self.step_sampler.plan_at(*self._at).steps
        if steps != self._weights.steps:
            self._weights = StepWeights(steps, self._machine)
        runner.pacer.follow_ratio(steps, self.work.samples, self._machine)
        return self._weights.next()

    @property
    def is_slower(self) -> bool:
        return self._weights.steps[self._machine] < max(self._weights.steps)

    def filled(self, metadata: RoundMetadata, seconds: float, ahead: float) -> RoundMetadata:
        """Returns a round's metadata, given the run's steps until its result is there."""
        unread = ()
        if self._sampler is not None and not self.work.H:
            steps = self._weights.steps
            read = self._sampler.batches_read + ahead * sum(steps) / max(steps)
            epochs, read = divmod(read, self._length)
            unread = (self.position[0] + int(epochs), math.ceil(read))
        lead = 2 * max(self._weights.steps) if self.is_slower else 0
        return metadata._replace(
            script=metadata.script._replace(lead=lead),
            report=StepReport(self.step_sampler.plan_at(*self._at).number, seconds, unread=unread),
        )
