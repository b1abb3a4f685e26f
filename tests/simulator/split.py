"""The split steps of a simulated script, with the part of `SplitSteps` that shares need."""

from __future__ import annotations

import math
from dataclasses import replace

from thinwire.base.schedules import H_at
from thinwire.bucket.driver import Driver
from thinwire.bucket.metadata import RoundMetadata
from thinwire.runtime.runner import RoundRunner
from thinwire.script.joined.data.activity import Activity
from thinwire.script.joined.data.shards import StepRatioPlan
from thinwire.script.joined.environment import MachineId
from thinwire.script.joined.protocol import JoinProtocol
from thinwire.script.joined.speeds.first import store_plans
from thinwire.script.joined.speeds.ratio import Workload
from thinwire.script.joined.split.balancer import Balancer
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.splitter import Slot, StepSplitter


class SplitWindows:
    """Deals windows of `items` micro-batches by the product's own splitter and balancer.

    Attributes:
        taken: the micro-batches of each step in which this machine has had a share.
        plans: the run's, as far as it knows them.
    """

    def __init__(self, identity: MachineId, items: int, driver: Driver) -> None:
        self._machine = identity.machine
        self._cut = Cut("window", items)
        equal = (1,) * identity.machines

        def store(plans):
            return driver.drive(store_plans(plans, Workload(equal)))

        self.taken: dict[int, list[int]] = {}
        self.plans = store([StepRatioPlan(equal, shares=equal)])
        self._balancer = Balancer(store)
        self._splitter = StepSplitter(self._machine, len(equal), self.plans, Activity(None))
        self._splitter.training_begins()
        self._weight = 0
        self._plan = 0
        self._fraction = 1.0

    def fraction_of(self, step: int) -> float:
        """Deals a step, and returns the fraction of it that this machine computes."""
        select, self._plan = self._splitter.deal(self._cut, Slot(0, step))
        own = select(self._cut.items)
        if self.plans[self._plan].shares[self._machine]:
            self.taken[step] = own
        self._weight += len(own)
        self._fraction = len(own) / self._cut.items
        return self._fraction

    def follow(self, protocol: JoinProtocol, runner: RoundRunner) -> None:
        """Lets these rounds change the shares."""

        def review(metadata) -> None:
            H = H_at(runner.worker.settings.H, runner.worker.round - 1)
            plans = self._balancer.after_round(metadata, self.plans, self._cut, H)
            protocol.state.plans = list(plans)

        def apply(_) -> None:
            self.plans += protocol.state.plans[len(self.plans) :]
            protocol.stragglers = {m for m, own in enumerate(self.plans[-1].shares) if not own}

        protocol.on_metadata.append(review)
        runner.on_applied.append(apply)

    def filled(self, metadata: RoundMetadata, seconds: float, late: int) -> RoundMetadata:
        """Returns a round's metadata, given the last step's time and the round's overlap."""
        newest = len(self.plans) - 1
        weight, self._weight = self._weight, 0
        return replace(
            metadata,
            samples=weight,
            plan=newest,
            split=[seconds, self._fraction] if self._plan == newest else [],
            strain=[*self._balancer.verdict.streak],
            unread=2 * [0, metadata.step + math.ceil(1.5 * late)],
        )
