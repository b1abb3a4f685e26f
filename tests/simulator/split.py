"""The split steps of a simulated trainer, and a ledger of the samples in its model."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

from thinwire.base.schedules import H_at
from thinwire.bucket.layout import fingerprint
from thinwire.bucket.metadata import RoundMetadata
from thinwire.runtime.runner import RoundRunner
from thinwire.script.joined.data.activity import Activity
from thinwire.script.joined.environment import MachineId
from thinwire.script.joined.protocol import JoinProtocol
from thinwire.script.joined.split.balancer import judged, next_plans
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.plans import SharePlan
from thinwire.script.joined.split.shares import Verdict
from thinwire.script.joined.split.splitter import Part, Slot, StepSplitter

Samples = Counter[tuple[int, int]]
"""How often each micro-batch of each step has been trained on."""


class SplitWindows:
    """Deals windows of `items` micro-batches by the product's own splitter and balancer.

    Attributes:
        plans: all that it has followed.
        in_model: the samples in its global model.
        unsent: those in its round under way, or in its residual.
    """

    def __init__(self, identity: MachineId, items: int, loaded: Samples) -> None:
        self.cut = Cut("window", items)
        self.in_model = Counter(loaded)
        self.unsent: Samples = Counter()
        self.splitter = StepSplitter(identity.machine, 2, Activity(None))
        members = [identity.machine] if identity.is_elastic else range(identity.machines)
        self.plans = [SharePlan.equal(members, identity.machines)]
        self.splitter.follow(self.plans)
        self._local: Samples = Counter()
        self._dealt: Samples = Counter()
        self._verdict = Verdict()
        self._base = 0

    def deal(self, step: int) -> float:
        """Returns the fraction of a step that this machine computes."""
        select, plan = self.splitter.deal(self.cut, Slot(0, step))
        self._dealt = Counter((step, item) for item in select(self.cut.items))
        self.splitter.record(Part(len(self._dealt) / self.cut.items, plan=plan))
        return self.splitter.parts[-1].fraction

    def train(self, has_rounds: bool) -> None:
        """Notes that the samples which were dealt last move the weights."""
        (self._local if has_rounds else self.in_model).update(self._dealt)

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

    def follow(self, protocol: JoinProtocol, runner: RoundRunner) -> None:
        """Lets these rounds change the shares."""
        site = protocol._site
        apply_alone, drop_residual = site.apply_alone, site.drop_residual

        def H() -> int:
            return H_at(runner.worker.settings.H, runner.worker.round)

        def review(metadata) -> None:
            self._verdict = judged(metadata, protocol.state.shares[-1], self.cut, H())

        def applies_alone(statistics) -> None:
            apply_alone(statistics)
            self.in_model.update(self.unsent)
            self.unsent.clear()

        def drops_residual() -> None:
            drop_residual()
            self.unsent.clear()

        site.apply_alone, site.drop_residual = applies_alone, drops_residual
        protocol.on_metadata.append(review)
        protocol.plan_shares = lambda each: next_plans(each, protocol.state.shares, self.cut, H())

    def take_shares(self, protocol: JoinProtocol, runner: RoundRunner) -> None:
        self.splitter.follow(protocol.state.shares)
        newest = protocol.state.shares[-1]
        runner.pacer.follow_ratio((1,) * len(newest.shares), newest.shares, protocol.rank)
        if protocol.state.base != self._base and not newest.shares[protocol.rank]:
            self._local.clear()
        self._base = protocol.state.base
        if newest != self.plans[-1]:
            self.plans.append(newest)

    def filled(self, metadata: RoundMetadata, seconds: float, late: int) -> RoundMetadata:
        """Returns a round's metadata, given the last step's time and the round's overlap."""
        newest = self.splitter.plans[-1]
        part = self.splitter.parts[-1]
        fraction, plan = part.fraction, part.plan
        local, self._local = self._local, Counter()
        self.unsent.update(local)
        return replace(
            metadata,
            samples=max(1, len(local)),
            idle=not local,
            plan=newest.number,
            split=[seconds, fraction, seconds / fraction, 1] if plan == newest else [],
            strain=[*self._verdict.streak],
            unread=2 * [0, metadata.step + math.ceil(1.5 * late)],
        )
