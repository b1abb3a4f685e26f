"""One machine's membership state in a run, which `Candidate` and `Leader` share.

A *bid* says how advanced a machine's model is; see meeting.py. A *position* is a number of
optimizer steps. A *presence* shows in the store that a member is connected; see group/view.py. An
*incarnation* is one start of a machine, and a *width* is a number of bits per gradient element. A
`StoreCoroutine` yields requests to the run's store, which `Setup.driver` carries out.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from thinwire.algorithm.waits import Wait
from thinwire.base.log import LOG, detail
from thinwire.base.wait_log import WaitLog
from thinwire.base.warning import log_warning, warn_once
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.store.calls import StoreCoroutine, now
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError, FrameError
from thinwire.sync.costs.estimates import StepCosts, advice_for_local_steps
from thinwire.sync.costs.link import LinkTimer
from thinwire.sync.gradients.widths import SAFE_BITS, format_width
from thinwire.sync.group.group import QUIET_SECONDS, StepGroup
from thinwire.sync.group.quorum import Dropped, Quorum, read_presences
from thinwire.sync.group.view import View
from thinwire.sync.harm.guard import FIRST_PATIENCE, PATIENCE_GROWTH, Guard
from thinwire.sync.harm.rehearsal import Rehearsal
from thinwire.sync.membership.lineage import Lineage
from thinwire.sync.membership.meeting import Bid, Bidder, Standing, can_answer
from thinwire.sync.state.replica import Replica
from thinwire.sync.state.stream import Link
from thinwire.sync.state.writer import StateWriter
from thinwire.transport.peers.messages import Connection, Network


@dataclass(frozen=True)
class Setup:
    """Everything that a machine's synchronous steps depend on.

    Args:
        identity: this machine's number and incarnation.
        channel: the channel to this machine's launcher, which reads the others' heartbeats.
        driver: accesses the listener's store, and follows the folder steps/ in it.
        network: connects this machine to the others.
        replica: the callbacks for this machine's training state.
        has_own_loop: whether the program calls `thinwire.connect`.
        keeps_machines: whether the user's `--sync` forbids dropping machines that slow the run.
        min_bits: the fewest bits per gradient element that the user allows; 0 to measure that.
        kept_states: accesses the states that this machine has stored on its own disk in an earlier
            start, as a deputy or at an interrupt; None if there are none.
    """

    identity: MachineId
    channel: Channel
    driver: Driver
    network: Network
    replica: Replica
    has_own_loop: bool = False
    keeps_machines: bool = False
    min_bits: float = 0.0
    kept_states: Driver | None = None


class Member:
    """One machine's membership state. `plans` are the work plans that it has followed so far.

    Attributes:
        group: the machine's group; None while it trains alone.
        assignment: each machine's share of the work.
        bits: the width of the group's next exchange.
        guard: the evidence about the harm of compression.
        costs: the costs of a step, as of the last review.
        rehearsal: measures a narrower width while the machine trains alone; None if none runs.
        was_too_slow: whether a group has left this machine out for its link's rate.
        expected: the machines to wait for before the next step.
        why_alone: why only one machine may take the script's steps; "" if they can be split.
        has_met: whether the machine has been in a group, or has given its state to another one.
        has_trained: whether the machine has taken a step.
        has_resumed: whether the machine has loaded a stored state.
        lineage: the history of the machine's weights.
        met_at: the time at which the latest meeting began.
    """

    def __init__(self, setup: Setup, plans: Sequence[Plan]) -> None:
        identity = setup.identity
        system = setup.driver.system
        self.setup = setup
        self.machine = identity.machine
        self.group: StepGroup | None = None
        self.assignment = Assignment.of(plans)
        self.bits: float = SAFE_BITS
        self.guard = Guard()
        self.costs = StepCosts(0.0, Wait(), 1, min_bits=0.0)
        self.rehearsal: Rehearsal | None = None
        self.was_too_slow = False
        self.expected = set(plans[-1].active_machines) - {identity.machine}
        self.why_alone = ""
        self.has_met = False
        self.has_trained = False
        self.has_resumed = False
        self.lineage = Lineage()
        self.met_at = -math.inf
        self._wait_log = WaitLog()
        # The position before which this machine expects no narrower width to be allowed.
        self._next_chance_at = 0
        self._has_suggested_local_steps = False
        self._local_branch_name = f"{identity.machine}.{identity.incarnation}"

        self.bidder = Bidder(identity, setup.channel)
        self.quorum = Quorum(identity, setup.channel, self._read_ungrouped)
        self.link = LinkTimer(identity.listens, system.random_bytes, setup.driver.store.connections)
        self.transfers = TransferMeter(f"machine {identity.machine}", system)
        self.writer = StateWriter(setup.replica, self.transfers, system.random_bytes)

    @property
    def leads(self) -> bool:
        """Whether this machine trains alone, or is its group's leader."""
        return self.group is None or self.group.leader == self.machine

    @property
    def machines(self) -> int:
        """The number of machines that train together."""
        return len(self.group.members) if self.group else 1

    def log_wait(self, time: float, machines: Collection[int], purpose: str) -> None:
        """Logs whom a long meeting waits for. It may consist of many short waits."""
        self._wait_log.remind(self.met_at, time, machines, purpose)

    def prospects(self) -> dict[float, int]:
        """Returns `Guard.prospects` for the next steps of this machine, or of its group."""
        if self.setup.replica.estimates().exchanges > 1:
            return {}  # See `Guard.for_other_tensors`.
        if self.group is not None:
            return self.guard.prospects(self.bits, self.group.index)
        if self.rehearsal is not None:
            return {self.rehearsal.goal: max(1, self.rehearsal.steps_left)}
        if self.setup.replica.position < self._next_chance_at:
            return {}
        return self._guard_with_new_chance().prospects(self.guard.floor, 0)

    def give_up_on_bits(self) -> None:
        """Records that fewer bits have not helped. A job may tolerate them much later."""
        self._next_chance_at = PATIENCE_GROWTH * self.setup.replica.position

    def _guard_with_new_chance(self) -> Guard:
        return self.guard.restarted(0)._replace(patience=FIRST_PATIENCE)

    def rehearse(self, goal: float) -> Rehearsal:
        """Returns the running rehearsal, or begins one for a width."""
        if self.rehearsal is None:
            detail("rehearsing compression on this machine, for %g-bit gradients", goal)
            self.rehearsal = Rehearsal(self._guard_with_new_chance(), goal)
        return self.rehearsal

    def follow_rehearsal(self) -> None:
        """Ends a rehearsal once it has its answer, and takes over its evidence."""
        rehearsal = self.rehearsal
        if rehearsal is None or rehearsal.steps_left:
            return
        self.guard = rehearsal.guard
        detail("the rehearsal ends: the job tolerates %s", format_width(self.guard.floor))
        self.rehearsal = None
        if self.guard.floor > rehearsal.goal:
            self.give_up_on_bits()

    def suggest_local_steps(self, costs: StepCosts, seconds: float) -> None:
        """Logs once that local steps would clearly beat steps of so many `seconds`, if so."""
        if self._has_suggested_local_steps or self.setup.has_own_loop or not self.leads:
            return
        if advice := advice_for_local_steps(costs, seconds):
            self._has_suggested_local_steps = True
            LOG.info("%s", advice)

    def advice_for_slow_link(self) -> str:
        """Returns what the user can do if the link slows the steps down."""
        advice = "Try a larger batch or a faster link"
        if self.setup.has_own_loop:
            advice += ", or local steps: a script without connect() and with --sync updates"
        if self.guard.asked_bits or self.guard.floor < 1:
            return advice
        return (
            f"{advice}. The run goes below {format_width(self.guard.floor)} only if that proves "
            "harmless for this job's loss, or with --min-bits"
        )

    def read_bids(self, is_current: bool = True) -> StoreCoroutine[dict[int, Bid]]:
        """Returns the bids of the machines with which this machine can take synchronous steps.

        Args:
            is_current: whether this machine's weights are up to date. It then ignores machines
                that are probably dead, unless their bids are more advanced.

        Raises:
            ConfigError: this machine is new, and another one has a different protocol.
        """
        bids = yield from self.bidder.read()
        for machine in (yield from self.bidder.incompatible_machines(bids)):
            reason = (
                f"machine {machine} has another version of thinwire than machine {self.machine}"
            )
            del bids[machine]
            if not self.has_trained:
                raise ConfigError(f"{reason}. Install the same version on all machines")
            warn_once("refused", f"training continues without a machine, since {reason}")
        if not (is_current and bids):
            return bids
        present = {presence.machine for presence in (yield from read_presences())}
        in_group = {m for m, bid in bids.items() if bid.standing == Standing.IN_GROUP}
        probably_dead = self.quorum.late() | (in_group - present)
        position = self.setup.replica.position
        return {
            m: bid for m, bid in bids.items() if m not in probably_dead or bid.position > position
        }

    def bid(self, standing: Standing) -> StoreCoroutine[None]:
        """Posts a bid that tells the other machines this machine's standing and step count."""
        yield from self.bidder.post(standing, self.setup.replica.position)

    def show_membership(self, group: StepGroup) -> StoreCoroutine[None]:
        """Writes this member's presence and bid again, if the store has lost them."""
        yield from self.quorum.show_presence(group.view)
        if not (yield from self.bidder.is_in_store()):
            yield from self.bid(Standing.IN_GROUP)

    def steps_alone_from(self, position: int) -> None:
        """Records that any steps from this position on are taken by this machine alone."""
        self.lineage.follow(self._local_branch_name, position)

    def steps_alone(self) -> int:
        """Returns the number of steps that this machine has taken since it was last with others."""
        local_branches = (
            branch
            for branch in self.lineage.branches[-1:]
            if branch.name == self._local_branch_name
        )
        return max([0, *(self.setup.replica.position - branch.first for branch in local_branches)])

    def enter(self, view: View) -> StoreCoroutine[StepGroup]:
        """Becomes a member of a group."""
        setup = self.setup
        yield from self.quorum.show_presence(view)
        self.group = group = StepGroup(self.machine, view, self.quorum, setup.network, setup.driver)
        self.has_met = True
        self.rehearsal = None
        self.writer.group_begins((yield from now()))
        return group

    @property
    def stream_link(self) -> Link:
        """The means to send or receive a state."""
        changes = self.setup.driver.store.changes
        assert changes is not None
        return Link(self.setup.network, changes, self._is_lost)

    def _read_ungrouped(self) -> StoreCoroutine[set[int]]:
        bids = yield from self.bidder.read()
        return {machine for machine, bid in bids.items() if bid.standing != Standing.IN_GROUP}

    def _is_lost(self, machine: int, connection: Connection) -> bool:
        peer = self.setup.channel.view().peers.get(machine)
        is_quiet = self.setup.driver.system.monotonic() - connection.heard_at > QUIET_SECONDS
        return peer is not None and (not can_answer(peer) or (peer.is_late and is_quiet))

    def drop_group(self) -> None:
        """Drops out of the group without notifying the other members."""
        if self.group is not None:
            self.group.mailbox.close(flushes=False)
            self.steps_alone_from(self.setup.replica.position)
        self.group = None

    def leave_group(self) -> StoreCoroutine[None]:
        """Leaves the group, and notifies the other members so that they can continue at once."""
        group = self.group
        self.group = None
        if group is not None:
            with suppress(Dropped, FrameError):
                yield from group.leave()

    def stop_splitting(self, reason: str) -> None:
        """Leaves all further steps to one machine, unless `reason` is empty.

        The next review tells the other members. The first reason given is kept.
        """
        if reason and not self.why_alone:
            self.why_alone = reason
            log_warning(
                "whole-steps", "one machine trains, and any other stands by, since %s", reason
            )

    def keep_steps_whole(self, reason: str) -> None:
        """Like `stop_splitting`, for a reason that has been logged already."""
        self.why_alone = self.why_alone or reason

    @property
    def shares_steps(self) -> bool:
        """Whether the current plan assigns samples of synchronous steps to other machines."""
        return self.assignment.newest.active_machines != [self.machine]

    def take_whole_steps(self) -> None:
        """Gives this machine all samples from now on."""
        if self.shares_steps:
            self.assignment = Assignment.of([self.assignment.newest.only_for(self.machine)])
