"""What one machine knows of its place in a run. The candidate and the leader share it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, NamedTuple

from thinwire.algorithm.waits import Wait
from thinwire.base.warning import warn_once
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.plans.plan import FEWER, Plan
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.store.calls import StoreCoroutine, now
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError, FrameError
from thinwire.sync.costs.choice import Choice, StepCosts
from thinwire.sync.costs.link import LinkTimer
from thinwire.sync.group.group import StepGroup
from thinwire.sync.group.quorum import Dropped, Quorum
from thinwire.sync.group.view import View
from thinwire.sync.membership.meeting import Bid, Bidder, Standing, declare_local
from thinwire.sync.state.replica import Replica
from thinwire.sync.state.writer import StateWriter
from thinwire.transport.peers.messages import Network


@dataclass(frozen=True)
class Setup:
    """All that a machine's synchronous steps are given.

    Args:
        identity: this machine's.
        channel: to its launcher, which reads the others' heartbeats.
        driver: has the listener's folder, and follows steps/ in it.
        network: connects it to the others.
        replica: its training.
        local_steps: whether the run may turn to those: "forbidden" by the user, or "impossible"
            for this caller.
        keeps_machines: whether the user's `--sync` forbids dropping machines that slow the run.
        min_bits: the fewest bits per gradient element that the user allows; 0 for the default.
    """

    identity: MachineId
    channel: Channel
    driver: Driver
    network: Network
    replica: Replica
    local_steps: Literal["allowed", "forbidden", "impossible"] = "allowed"
    keeps_machines: bool = False
    min_bits: float = 0.0


class Fallback(NamedTuple):
    """The decision that the run takes local steps."""

    why: str


class Member:
    """One machine, given the plans that it has followed so far.

    Attributes:
        group: None while it is alone.
        assignment: who takes what.
        choice: of the bits; None before its first group.
        costs: of a step, as of the last exchange.
        fallback: once it is set, it stays.
        expected: the machines for which it waits before its next step.
        can_share: False if only one machine can take the script's steps.
        has_met: whether it has been in a group, or has given its state to another machine.
        has_trained, has_resumed: whether it has taken a step, and has loaded a stored state.
    """

    def __init__(self, setup: Setup, plans: Sequence[Plan]) -> None:
        identity = setup.identity
        system = setup.driver.system
        self.setup = setup
        self.machine = identity.machine
        self.group: StepGroup | None = None
        self.assignment = Assignment.of(plans)
        self.choice: Choice | None = None
        self.costs = StepCosts(0.0, Wait(), 1)
        self.fallback: Fallback | None = None
        self.expected = set(plans[-1].takers) - {identity.machine}
        self.can_share = True
        self.has_met = False
        self.has_trained = False
        self.has_resumed = False

        self.bidder = Bidder(identity, setup.channel)
        self.quorum = Quorum(identity, setup.channel)
        self.link = LinkTimer(identity.listens, system.random_bytes, setup.driver.store.connections)
        self.transfers = TransferMeter(f"machine {identity.machine}", system)
        self.writer = StateWriter(setup.replica, self.transfers, system.random_bytes)

    @property
    def leads(self) -> bool:
        """Whether it is alone, or its group's leader."""
        return self.group is None or self.group.leader == self.machine

    @property
    def machines(self) -> int:
        """How many train together."""
        return len(self.group.members) if self.group else 1

    def read_bids(self) -> StoreCoroutine[dict[int, Bid]]:
        """Returns the bids of the machines with which it can take synchronous steps.

        Raises:
            ConfigError: it is new, and could train with the others only by local steps.
        """
        bids = yield from self.bidder.read()
        for machine in (yield from self.bidder.of_other_releases(bids)):
            why = f"machine {machine} has another release of thinwire than machine {self.machine}"
            del bids[machine]
            if self.setup.local_steps == "allowed":
                yield from declare_local(why)
            elif self.has_trained:
                warn_once("refused", f"training continues without a machine, since {why}")
            else:
                raise ConfigError(f"{why}, so their steps cannot be synchronous. Upgrade all")
        return bids

    def bid(self, standing: Standing) -> StoreCoroutine[None]:
        """Tells the others what it is doing, and how far it is."""
        yield from self.bidder.post(standing, self.setup.replica.position)

    def enter(self, view: View) -> StoreCoroutine[StepGroup]:
        """Becomes a member of a group."""
        setup = self.setup
        yield from self.quorum.show_presence()
        self.group = group = StepGroup(self.machine, view, self.quorum, setup.network, setup.driver)
        self.has_met = True
        self.writer.group_begins((yield from now()))
        return group

    def drop_group(self) -> None:
        """Is alone from now on, without a word to the others."""
        if self.group is not None:
            self.group.mailbox.close(flushes=False)
        self.group = None

    def leave_group(self) -> StoreCoroutine[None]:
        """Is alone from now on, and lets the others continue at once."""
        group = self.group
        self.group = None
        if group is not None:
            with suppress(Dropped, FrameError):
                yield from group.leave()

    def fall_back(self, why: str) -> None:
        """Turns to local steps, if there is a reason; the first one stays."""
        if not why or self.fallback is not None:
            return
        self.fallback = Fallback(why)
        *earlier, plan = self.assignment.plans
        if plan.how == FEWER:
            # Machines that were dropped for synchronous steps come to the rounds as newcomers.
            self.assignment = self.assignment._replace(plans=(*earlier, plan.open_to_dropped()))

    @property
    def shares_steps(self) -> bool:
        """Whether its plan leaves samples of synchronous steps to other machines."""
        return self.fallback is None and self.assignment.newest.takers != [self.machine]

    def take_whole_steps(self) -> None:
        """Gives this machine all samples from now on, unless the run takes local steps."""
        if self.shares_steps:
            self.assignment = Assignment.of([self.assignment.newest.only_for(self.machine)])
