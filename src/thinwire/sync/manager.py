"""Runs one machine's synchronous steps.

`Stepper` and the simulator take each step like this:

    catch_up = manager.meet()                  if `is_needed`; a newcomer gets a state to load
    manager.backward_begins(mean, ...)         optional: buckets leave during the backward pass
    manager.backward_ends()
    frames = manager.all_reduce(mean, ...)     in a group: the gradients become the mean
    optimizer.step()
    manager.repair(occasion, weights)          if `repairs` says that a repair is due

`meet` is the rendezvous before a step, in which machines form a group and admit newcomers. A
*frame* is the metadata that a member sends beside its gradient. A *review* is an exchange in which
the members share their timings, and choose the next bit width and shares. A *repair* copies the
leader's weights to members that have drifted. The *listener* is the machine that serves the store.
The *leader* is the member that admits newcomers, and a *share* is a machine's part of a batch.

No fault of another machine or of the listener raises an error here. This machine then continues
with the members that are left, or alone, and meets the others again before a later step. If the
listener is lost, the launcher directs the store and the connections to another machine's port; see
cli/join/failover.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing

from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import (
    RUNNING,
    SYNCHRONOUS,
    ClusterView,
    ExchangeStatus,
)
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.store.calls import Offline, Stopped, StoreCoroutine, unless_stopped
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError, FrameError, ThinwireError
from thinwire.sync.costs.estimates import gradients_on_link
from thinwire.sync.costs.routes import Routes
from thinwire.sync.gradients.layout import fewest_bits
from thinwire.sync.group.group import Exchanged, StepGroup
from thinwire.sync.group.quorum import Dropped
from thinwire.sync.membership.candidate import Candidate, CatchUp, Freshness
from thinwire.sync.membership.decisions import ExchangeDecisions
from thinwire.sync.membership.leader import Leader
from thinwire.sync.membership.member import Member, Setup
from thinwire.sync.membership.review import Measurements, Reviewer
from thinwire.sync.reducer.frames import Mismatch, Orders, Report, StepFrame
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.overlap import BackwardOverlap
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.reducer.summing_thread import SummingThread
from thinwire.sync.state.repair import Occasion, Repairs, Weights

OFFLINE_AFTER = 120.0
"""Seconds without the listener or a deputy after which a machine continues alone.

A deputy is a machine that serves the store while the listener does not answer.
"""
MEETING_INTERVAL = 0.5
"""The seconds between two checks for newcomers and requests, if steps are shorter than that."""


class Manager:
    """Manages the group and the gradient exchanges for all optimizers of one training process.

    Args:
        setup: the machine's identity, connections, training state and options.
        plans: the work plans that the machine has followed so far.

    Attributes:
        member: the machine's group and the shares.
        reviewer: chooses the width, the shares and the machines.
        repairs: decides when the members' weights are compared and repaired.
    """

    def __init__(self, setup: Setup, plans: Sequence[Plan]) -> None:
        self.member = Member(setup, plans)
        self.repairs = Repairs(self.member.machine, self.member.transfers)
        self._setup = setup
        self._candidate = Candidate(self.member)
        self._leader = Leader(self.member)
        self.reviewer = Reviewer(self.member)
        self._decisions = ExchangeDecisions(
            self.member, self._candidate, self.reviewer, self.repairs
        )
        self._overlap = BackwardOverlap()
        self._summing = SummingThread(self._overlap.reduction_lock)
        self._clock = setup.driver.system.monotonic
        self._orders: Orders | None = None  # The leader's decisions, until a frame carries them.
        self._view_at_meeting: ClusterView | None = None
        self._exchanged_at = -math.inf
        self._is_meeting_due = True
        self._is_offline = False
        self._logged_routes = Routes()
        # Of several optimizers, the one with the largest gradient decides how few bits are useful.
        self._largest_entries = 0
        self._reachable_bits = 0.0
        setup.driver.mark_joined(OFFLINE_AFTER)
        setup.driver.logs_slow_calls = True

    @property
    def group(self) -> StepGroup | None:
        """This machine's group, or None while the machine trains alone."""
        return self.member.group

    @property
    def is_newcomer(self) -> bool:
        """Whether this machine has been admitted, but has not completed its first exchange."""
        return self.group is not None and self.member.machine in self.group.newcomers

    @property
    def stands_by(self) -> bool:
        """Whether this machine has been turned away, and waits while others train."""
        return bool(self._candidate.standby.trainers)

    def exchange_status(self) -> Sequence[float]:
        """Returns the value for `Status.exchange`, which is empty without a group or routes."""
        group = self.group
        if group is None or group.routes is None:
            return ()
        return ExchangeStatus(
            bits=self.member.bits,
            owners=len(group.owners),
            is_owner=int(self.member.machine in group.owners),
            relayed=sum(connection.is_relayed for connection in group.mailbox.connections.values()),
            gradients_on_link=round(group.routes.load, 2),
            overlap=round(self.member.costs.overlap.share, 2),
        )

    def is_needed(self) -> bool:
        """Returns whether `meet` has anything to do."""
        member = self.member
        if member.expected or self._candidate.freshness is not Freshness.CURRENT:
            return True
        if member.group is not None:
            return self._is_meeting_due or member.machine in member.group.newcomers
        if member.shares_steps:  # This machine has lost its group, and must take all samples.
            return True
        channel = self._setup.channel
        return is_wanted(channel.view()) and not channel.is_stopping()

    def meet(self) -> CatchUp | None:
        """Finds this machine's group for the current step, and admits newcomers to the group.

        Raises:
            ConfigError: this machine is new, and the run cannot admit it.
        """
        member = self.member
        if self._has_only_standby():
            return None
        # One step must not wait for the same outage twice.
        is_offline = self._is_offline and not self._setup.channel.view().is_connected
        catch_up = None if is_offline else self._run(self._meet())
        self._is_offline = False
        if not member.has_trained:
            self._setup.channel.mark(SYNCHRONOUS)  # This machine now has a model to train.
        if catch_up is None:
            member.has_trained = True
        member.expected = set()
        if self.group is None and catch_up is None:
            member.take_whole_steps()
            member.steps_alone_from(self._setup.replica.position)
        return catch_up

    def all_gather(
        self,
        data: Bytes,
        authors: Collection[int] | None = None,
        period: int = 0,
        timeout: float = math.inf,
    ) -> Mapping[int, Bytes]:
        """Returns the data of this member, and of all `authors` that make the same call.

        Calls are matched by their order since the last exchange, or since `period` has last grown.
        """
        return self.begin_all_gather(data, authors, period, timeout)()

    def begin_all_gather(
        self,
        data: Bytes,
        authors: Collection[int] | None = None,
        period: int = 0,
        timeout: float = math.inf,
    ) -> Callable[[], Mapping[int, Bytes]]:
        """Sends the data of an `all_gather`, and returns a function that waits for its result.

        That result is empty if an exchange or another such call has come between.
        """
        group = self.group
        if group is None:
            return dict
        if authors is None:
            authors = {*group.members} - group.newcomers
        self._summing.end()  # Only one thread at a time may use the mailbox.
        tag = group.post_note(data, period)

        def collect() -> Mapping[int, Bytes]:
            notes = group.collect_note(tag, data, authors, timeout)
            return (self._run(notes) if self.group is group else None) or {}

        return collect

    def backward_begins(self, mean: GradientMean, contribution: Contribution) -> None:
        """Lets a backward pass that should complete a step's gradient send its buckets early."""
        group = self.member.group
        if group is None or self.is_newcomer or len(mean.buckets) < 2 or not contribution.factor:
            return
        if (reduction := group.begin_early(mean, self.member.bits)) is None:
            return
        self._overlap.pass_begins(reduction, contribution)
        if reduction.owners and mean.has_cpu_params:
            group.mailbox.on_shard = self._summing.wake
            self._summing.begin(reduction)

    def backward_ends(self) -> None:
        """Sends buckets while the GPU finishes the backward pass. Call it before any GPU sync."""
        self._summing.end()
        self._overlap.drain_device()

    def all_reduce(
        self,
        mean: GradientMean,
        frame: StepFrame,
        loss_scale: float,
        measurements: Measurements,
        is_sum: bool = False,
    ) -> Exchanged | None:
        """Replaces the gradients by the mean over all members, or by NaN after an overflow.

        Args:
            mean: holds the parameters whose gradients are reduced.
            frame: this machine's frame, which includes the divisor of its loss.
            loss_scale: the factor by which the gradients are scaled. The mean is scaled by it, too.
            measurements: provides this machine's measurements if the exchange is a review.
            is_sum: whether the gradients have not been divided by the divisor.

        Returns:
            The completed exchange, or None if all other members are gone. In that case the
            gradients are unchanged.

        Raises:
            ConfigError: this machine keeps needing a new state.
        """
        self._overlap.pass_ends()
        info = frame.header.gradient
        # The members add up undivided gradients. A divisor of 0 means that this one has no share.
        factor = 1.0 if is_sum and info.divisor else info.divisor
        contribution = Contribution(factor / loss_scale, info.is_whole, loss_scale)
        exchanged = self._run(self._exchange(mean, frame, contribution, measurements))
        if exchanged is None:
            self.member.take_whole_steps()
            return None
        frames = exchanged.frames
        if not self._decisions.is_routine(frames):
            self._run(self._decisions.exchange_ends(exchanged, measurements))
        return exchanged

    def request_review(self) -> None:
        """Makes the members exchange their measurements soon, for example before the last step."""
        self.reviewer.request()

    def await_turn(self) -> bool:
        """Waits for another machine on this computer, if they take turns in the next step.

        Returns:
            Whether this machine is the only one on the computer that computes in that step.
        """
        solo = self.reviewer.solo_step
        if solo is None:
            return False
        self.reviewer.solo_step = None
        if self.group is None:
            return False
        if solo.after is not None:
            self._run(self.group.await_gradient(solo.after, solo.timeout))
        return solo.is_exclusive

    def repair(self, occasion: Occasion, weights: Weights) -> Weights:
        """Returns the leader's tensors if they should replace `weights`; see state/repair.py."""
        if self.group is None or self.is_newcomer:
            return {}
        per_byte = self.member.costs.link.per_byte
        return self._run(self.repairs.repair(self.group, occasion, weights, per_byte)) or {}

    def store_trained_model(self, always: bool = False) -> None:
        """Stores the weights after training, for machines that are behind and for an export."""
        member = self.member
        view = self._setup.channel.view()
        if member.leads and view.is_connected and (always or member.has_met or is_wanted(view)):
            self._setup.driver.drive(unless_stopped(member.writer.store("weights", is_last=True)))

    @property
    def keeps_newest_model(self) -> bool:
        """Whether the run's newest model may be lost unless this machine stores it.

        That holds for a leader. The listener stores it as a member, too, since it has the folder.
        """
        member = self.member
        has_model = member.has_trained or member.has_resumed
        is_current = self._candidate.freshness is Freshness.CURRENT and has_model
        has_duty = member.leads or self._setup.identity.listens
        return is_current and has_duty and not self.is_newcomer

    def store_on_disk(self, open_disk: Callable[[], Driver]) -> None:
        """Stores the state on this machine's own disk. A signal handler may call this."""
        try:
            with closing(open_disk()) as driver:
                driver.drive(self.member.writer.store("state", is_last=True))
        except (OSError, ThinwireError) as error:
            log_warning("cannot-write", "the latest steps could not be stored: %s", error)

    def close(self) -> None:
        """Leaves the run, and ends all connections to other members."""
        drive = self._setup.driver.drive
        self._summing.close()
        self._overlap.close()
        try:
            drive(unless_stopped(self.member.leave_group()))
            drive(unless_stopped(self.member.bidder.withdraw()))
        finally:
            self._setup.network.close()

    def _has_only_standby(self) -> bool:
        """Returns whether this machine trains alone, and has just seen all others stand by."""
        member = self.member
        if member.group is not None or not self._leader.standing_by:
            return False
        if member.expected or member.shares_steps:
            return False
        view = self._setup.channel.view()
        if self._candidate.freshness is not Freshness.CURRENT or view != self._view_at_meeting:
            return False
        running = {machine for machine, peer in view.peers.items() if peer.state in RUNNING}
        is_recent = self._clock() - self.member.met_at < MEETING_INTERVAL
        return is_recent and running <= self._leader.standing_by

    def _meet(self) -> StoreCoroutine[CatchUp | None]:
        """Runs the rendezvous of `meet`: finds a group if needed, and does the leader's work.

        The leader's orders are sent with the next exchange. A machine without a group follows its
        own orders at once.

        Returns:
            The state or the steps that this machine must catch up on; None if there are none.
        """
        member = self.member
        member.met_at = self._clock()
        self._view_at_meeting = self._setup.channel.view()
        if member.group is not None:
            yield from member.show_membership(member.group)
        while True:
            # A machine that is outbid, or dropped while it leads, comes back here.
            if member.group is None and (catch_up := (yield from self._candidate.find_group())):
                return catch_up
            if not member.leads or self.is_newcomer:
                return None
            try:
                orders = yield from self._leader.lead(not self._candidate.is_refused)
            except Dropped:
                member.drop_group()
                continue
            if orders is None:
                continue
            if member.group is None:
                self._decisions.follow(orders)
            elif any(orders):
                self._orders = orders
            return None

    def _exchange(
        self,
        mean: GradientMean,
        frame: StepFrame,
        contribution: Contribution,
        measurements: Measurements,
    ) -> StoreCoroutine[Exchanged | None]:
        """Runs one gradient exchange with the group; returns None if this machine is alone."""
        member = self.member
        group = member.group
        if group is None:
            return None
        orders = self._orders
        self._orders = None
        is_newcomer = member.machine in group.newcomers
        if orders is not None or is_newcomer:
            header = frame.header._replace(orders=orders, is_newcomer=is_newcomer)
            frame = StepFrame(header, frame.statistics)

        def frame_of_attempt() -> StepFrame:
            nonlocal frame
            if frame.header.report is None and self.reviewer.is_due(group):
                report = self._complete_report(measurements.report(), group, mean, frame)
                frame = StepFrame(frame.header._replace(report=report), frame.statistics)
            return frame

        bits = member.bits
        while True:
            try:
                exchanged = yield from group.exchange(mean, bits, frame_of_attempt, contribution)
                break
            except Mismatch as error:
                # The members that agree with the leader continue.
                if group.leader in error.machines:
                    raise
                log_warning("refused", "training continues without a machine, since %s", error)
                yield from group.expel(error.machines)
        if exchanged is None:
            member.drop_group()
            self._decisions.follow(orders)
            return None
        self._note_end_of_exchange()
        if exchanged.frames.reports or self.reviewer.is_near(group):
            connections = group.mailbox.connections
            member.link.exchange_ends(exchanged.received, connections, sum(mean.entries), bits)
            self._log_routes(group)
            # Each change of the members leads to a review, so no branch is missed here.
            branch = f"{group.view.group}.{exchanged.view}.{len(exchanged.frames)}"
            member.lineage.follow(branch, self._setup.replica.position)
        return exchanged

    def _note_end_of_exchange(self) -> None:
        time = self._clock()
        self.reviewer.exchange_ends(time)
        # Decide on the next meeting now, so that all ranks learn of it with the exchange's result.
        next_step_at = time + (time - self._exchanged_at)
        self._is_meeting_due = next_step_at >= self.member.met_at + MEETING_INTERVAL
        self._exchanged_at = time

    def _complete_report(
        self, report: Report, group: StepGroup, mean: GradientMean, frame: StepFrame
    ) -> Report:
        """Completes the training loop's report with the fields that only the manager knows."""
        replica = self._setup.replica
        estimates = replica.estimates()
        exchanges = estimates.exchanges
        costs = replica.costs(2)
        link = self.member.link.report(group.mailbox.connections, exchanges + group.notes)
        if sum(mean.entries) > self._largest_entries:
            self._largest_entries = sum(mean.entries)
            self._reachable_bits = fewest_bits(mean.shapes)
        link = link._replace(
            round_seconds=costs.round,
            entries=costs.entries,
            exchanges=exchanges,
            asked_bits=self._setup.min_bits,
            reachable_bits=self._reachable_bits,
            factoring_seconds=costs.factoring,
        )
        return report._replace(
            link=link,
            samples=self.reviewer.unjudged_samples(report),
            has_share=frame.header.gradient.divisor > 0,
            keeps_machines=self._setup.keeps_machines,
            is_listener=self._setup.identity.listens,
            is_last_step=estimates.steps_left is not None and estimates.steps_left <= 1,
            why_alone=self.member.why_alone,
            steps_left=estimates.expected_steps(replica.position),
            can_rehearse=estimates.can_rehearse,
        )

    def _log_routes(self, group: StepGroup) -> None:
        routes = group.routes
        machines = len(group.members)
        if (
            routes is None
            or routes.load <= gradients_on_link(machines)
            or routes == self._logged_routes
        ):
            return
        self._logged_routes = routes
        log_warning(
            "unreachable",
            "the machines cannot all connect to each other, so machines %s sum the gradients. The "
            "busiest link carries %.1f gradients per step, instead of %.1f. To avoid that, allow "
            "TCP between the machines",
            routes.owners, routes.load, gradients_on_link(machines), mild=True,
        )  # fmt: skip

    def _run[R](self, coroutine: StoreCoroutine[R]) -> R | None:
        """Runs a coroutine, and returns its result; None if this machine has lost its group.

        The driver carries out the store requests that the coroutine yields.
        """
        member = self.member
        drive = self._setup.driver.drive
        self._summing.end()  # Only one thread at a time may use the mailbox.
        try:
            return drive(coroutine)
        except Dropped:
            log_warning(
                "machine-away",
                "this machine lost the other machines during a step, and rejoins them before the "
                "next step",
            )
        except FrameError as error:
            raise ConfigError(f"this machine cannot take synchronous steps: {error}") from None
        except Stopped as error:
            self._lose_listener(error)
        except KeyboardInterrupt:
            member.drop_group()  # A caller that goes on must not repeat half an exchange.
            raise
        finally:
            member.transfers.end()
        self._overlap.pass_ends()
        self._orders = None
        member.drop_group()
        return None

    def _lose_listener(self, error: Stopped) -> None:
        self.member.bidder.local_bid = None
        self._candidate.listener_is_lost()
        if isinstance(error, Offline):
            self._is_offline = True
            log_warning(
                "unreachable",
                "%s, so this machine continues alone, and finishes the training if necessary",
                error,
            )  # fmt: skip


def is_wanted(view: ClusterView) -> bool:
    """Returns whether anybody may want the state of a machine that trains alone."""
    has_partners = any(peer.state in RUNNING and peer.trains for peer in view.peers.values())
    return view.is_connected and (has_partners or view.stop or view.wants_model)
