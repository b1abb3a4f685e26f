"""A machine without a group keeps training if it has the best bid, or else asks to be admitted.

A *bid* says how advanced a machine's model is, a *want* is a request to be admitted, and an *offer*
is the leader's answer; see meeting.py. All are objects in the run's store: the coroutines yield
requests such as `Create`, and get the answers. A *state* is the weights and the optimizer state.

A machine that gets no share of the batch *stands by*, for any reason through `Candidate.stand_by`.
It must keep bidding meanwhile, so it waits in `find_group`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from thinwire.base.log import LOG
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.ending import refuse_after_end
from thinwire.coordination.membership.standby import Standby
from thinwire.coordination.plans.slowdown import seconds_to_retry
from thinwire.coordination.store.calls import Create, Names, Pause, Remove, StoreCoroutine, now
from thinwire.coordination.store.layout import SETTINGS
from thinwire.errors import ConfigError
from thinwire.sync.group.quorum import MAX_POLL, mark_as_left
from thinwire.sync.group.view import View
from thinwire.sync.harm.guard import Guard
from thinwire.sync.membership.lineage import Lineage
from thinwire.sync.membership.meeting import (
    HAS_ROUNDS,
    OFFERS,
    STREAMED,
    WANTS,
    WITHDRAWN,
    Bid,
    Offer,
    Standing,
    Want,
    can_answer,
    log_discarded,
    read_offer,
    read_why_local,
)
from thinwire.sync.membership.member import Member
from thinwire.sync.state.states import Steps, TrainingState, read_newest_state, read_state
from thinwire.sync.state.stream import receive_state

BID_TIMEOUT = 60.0
FIRST_BID_TIMEOUT = 600.0
"""The seconds to wait for a running machine's bid: after the first step, and before it."""
CANNOT_SPLIT = "the script's steps cannot be split"
MAX_STALLS = 2
"""The user is warned once a script has not gained on the run at this many offers in a row."""
STAYS_BEHIND = (
    "this machine is %d steps behind, and its script runs through them no faster than the run "
    "takes new ones, so it has not joined. To add it, stop the run and start both machines again"
)


class CatchUp(NamedTuple):
    """The steps to skip and the state to load before a machine continues to train.

    Args:
        steps: the step counts up to which the script must run without training.
        state: the state to load; None if the machine keeps its own state.
    """

    steps: Steps
    state: TrainingState | None


class Freshness(Enum):
    """How a machine's weights compare with the run's."""

    UNKNOWN = auto()
    """The machine has just started."""
    CURRENT = auto()
    OUTDATED = auto()
    """Another machine's weights are better, regardless of the step counts."""
    RECEIVED = auto()
    """The machine has been given a state, and its script is catching up to that state's step."""


@dataclass
class Gap:
    """How far a newcomer's script is behind the run.

    Args:
        steps: the number of missing steps at the last offer.
        stalls: the number of offers in a row at which that number had not shrunk.
    """

    steps: int = 0
    stalls: int = 0


class Candidate:
    """Asks for one machine's admission to a group, and follows the leader's answer.

    Attributes:
        freshness: how this machine's weights compare with the run's.
        standby: whom this machine stands by for.
    """

    def __init__(self, member: Member) -> None:
        self.freshness = Freshness.UNKNOWN
        self.standby = Standby()
        self._gap = Gap()
        # A refused machine with its own model trains alone, and asks again at this time.
        self._alone_until: float | None = None
        self._refusals = 0
        self._member = member
        self._setup = member.setup
        self._channel = member.setup.channel
        self._replica = member.setup.replica
        self._needs_probe = True
        self._has_stream_failed = False
        self._kept_states = member.setup.kept_states

    @property
    def is_refused(self) -> bool:
        """Whether the other machines have refused this one, which keeps training its own model."""
        return self._alone_until is not None

    def find_group(self) -> StoreCoroutine[CatchUp | None]:
        """Returns when this machine has the best bid, or has got an answer to its want.

        `Manager.meet` calls this. Each pass of the loop reads the bids, and then follows an offer,
        posts a want, or pauses. The result is None if the machine continues from its own weights.

        Raises:
            ConfigError: this machine is new, and the run cannot admit it.
        """
        member = self._member
        standby = self.standby
        if catch_up := self._resume_kept_state():
            return catch_up
        yield from member.quorum.withdraw()
        outbid_at = yield from now()
        if self._alone_until is not None and outbid_at < self._alone_until:
            return None
        self._alone_until = None
        is_new = self.freshness is Freshness.UNKNOWN
        want = ""  # The name of this machine's unanswered want.
        has_waited = self.freshness is not Freshness.CURRENT
        while True:
            yield from self._probe()  # Probe before bidding: a bid makes a leader wait for a want.
            yield from self._withdraw_wants(current_want=want)
            bids = yield from member.read_bids(self.freshness is Freshness.CURRENT)
            time = yield from now()
            awaited = self._awaited_bidders(time - outbid_at) - bids.keys()
            standby.end_if_due({*bids, *awaited}, time)
            is_outbid = yield from self._is_outbid(bids)
            outbid_at = time if is_outbid else outbid_at
            if want and (offer := (yield from read_offer(want))) is not None:
                catch_up = yield from self._accept(want, offer)
                if catch_up or self.is_refused:
                    return catch_up
                want = ""
                continue
            if is_new:
                yield from self._refuse_local_steps()
            if not (is_outbid or awaited):
                # Withdraw the want by answering it. That fails if the leader has answered first.
                if not want or (yield Create(f"{OFFERS}/{want}", WITHDRAWN)):
                    break
                continue  # This machine has just been admitted.
            has_waited = True
            if self._channel.view().stop:
                self._channel.halt()
            if is_outbid and member.why_alone and not standby.trainers:
                yield from self.stand_by(bids, CANNOT_SPLIT, math.inf)
            elif is_outbid and not standby.trainers and want not in (yield Names(WANTS)):
                want = yield from self._ask()
            else:
                self._log_wait(time, bids if is_outbid else {}, awaited)
                yield Pause(MAX_POLL)
        if not has_waited:
            return None
        return (yield from self._resume(is_new))

    def _refuse_local_steps(self) -> StoreCoroutine[None]:
        """Raises a ConfigError if the run takes local steps."""
        reason = yield from read_why_local()
        # Only a run with local steps writes `SETTINGS` to the store.
        if reason or SETTINGS in (yield Names("")):
            caller = "connect()" if self._setup.has_own_loop else "this machine"
            raise ConfigError(
                f"{caller} takes only synchronous steps, but {reason or HAS_ROUNDS}. Name another "
                "folder for a new run, and run the same command on all machines"
            )

    def stand_by(
        self,
        trainers: Collection[int],
        reason: str,
        cost: float = 0.0,
        seconds: float | None = None,
    ) -> StoreCoroutine[None]:
        """Makes this machine wait before it asks to be admitted again.

        Args:
            trainers: the machines that train meanwhile. This machine asks sooner if one is gone.
            reason: why this machine stands by, for the log.
            cost: the seconds for which another try delays the trainers.
            seconds: how long to wait; None for a time that grows with each try.
        """
        self.freshness = Freshness.OUTDATED
        self._needs_probe = True
        time = yield from now()
        self.standby.begin(trainers, reason, time, cost)
        if seconds is not None:
            self.standby.end_at(time + seconds)

    def listener_is_lost(self) -> None:
        """Lets this machine continue to train with its current weights."""
        self.standby.machine_trains()
        if self.freshness is not Freshness.RECEIVED:
            self.freshness = Freshness.CURRENT

    def _resume(self, is_new: bool) -> StoreCoroutine[CatchUp | None]:
        """Resumes from the newest stored state, if that is ahead of this machine.

        The awaited machines may have finished, or the run may be starting again.
        """
        progress = partial(self._member.transfers.update, "model")
        state = yield from read_newest_state(self._replica.position, progress, self._replica.steps)
        self.freshness = Freshness.CURRENT
        self.standby.machine_trains()
        if state is None:
            if is_new and not self._replica.position:
                refuse_after_end(self._channel.view().peers)
            return None
        if steps := self._member.steps_alone():
            log_warning(
                "machine-away",
                "the more advanced model is kept: the stored one of step %d. This discards the %d "
                "steps that machine %d has taken alone",
                sum(state.steps.values()), steps, self._member.machine,
            )  # fmt: skip
        return self._continue_from(state)

    def _resume_kept_state(self) -> CatchUp | None:
        """Returns the newest state on this machine's own disk, once, if it is ahead of the script.

        The listener lacks that state, so this machine must load it before it bids.
        """
        driver = self._kept_states
        self._kept_states = None
        if driver is None:
            return None
        progress = partial(self._member.transfers.update, "model")
        replica = self._replica
        with closing(driver):
            state = driver.drive(read_newest_state(replica.position, progress, replica.steps))
        return None if state is None else self._continue_from(state)

    def _continue_from(self, state: TrainingState) -> CatchUp:
        self._member.take_whole_steps()
        self._member.has_resumed = True
        self._member.lineage = Lineage()
        LOG.info("resuming: the run's stored state is at step %d", state.steps[max(state.steps)])
        return CatchUp(state.steps, state)

    @property
    def _has_own_model(self) -> bool:
        if self.freshness is not Freshness.UNKNOWN:
            return self.freshness is Freshness.CURRENT
        follows = self._setup.identity.follows and not self._setup.has_own_loop
        return not (follows and self._replica.position)

    def _is_outbid(self, bids: Mapping[int, Bid]) -> StoreCoroutine[bool]:
        """Posts or renews this machine's bid, and returns whether another one is better."""
        bidder = self._member.bidder
        # A machine that has only received a state must not take over from the sender.
        standing = Standing.ALONE if self._has_own_model else Standing.STANDS_BY
        # A machine that trains alone renews its bid only when the old bid would lose.
        if (
            bidder.local_bid is None
            or bidder.local_bid.standing != standing
            or bidder.is_outbid(bids)
        ):
            yield from self._member.bid(standing)
        return bidder.is_outbid(bids)

    def _awaited_bidders(self, waited: float) -> set[int]:
        """Returns the machines whose bids this machine must see before it may keep training.

        Bids are missing while machines start, and after a store has lost them.
        """
        if waited >= (BID_TIMEOUT if self._replica.position else FIRST_BID_TIMEOUT):
            return set()
        peers = {m: peer for m, peer in self._channel.view().peers.items() if can_answer(peer)}
        awaited = peers.keys() & self._member.expected
        if self.freshness is not Freshness.CURRENT:
            awaited |= {m for m, peer in peers.items() if peer.trains}
        if self.freshness is Freshness.UNKNOWN:
            return awaited  # A listener that returns has only old heartbeats at first.
        return {m for m in awaited if not peers[m].is_late}

    def _log_wait(self, time: float, bids: Mapping[int, Bid], awaited: set[int]) -> None:
        """Logs a long wait for the best of these bids, or else for the `awaited` machines' bids."""
        if not bids:
            self._member.log_wait(time, awaited, "to reach a training step")
            return
        best_bid = max(bids.values(), key=lambda bid: bid.strength)
        purpose = "to need this machine" if self.standby.trainers else "to admit this machine"
        self._member.log_wait(time, [best_bid.machine], purpose)

    def _withdraw_wants(self, current_want: str) -> StoreCoroutine[None]:
        """Withdraws the wants that this machine has left in a store before it lost that store."""
        machine = self._member.machine
        for name in sorted((yield Names(WANTS))):
            if name == current_want or not name.startswith(f"{machine}."):
                continue
            if not (yield Create(f"{OFFERS}/{name}", WITHDRAWN)):
                offer = yield from read_offer(name)
                if offer is not None and offer.view:
                    yield from mark_as_left(View(*offer.view), machine)
            yield Remove((f"{WANTS}/{name}",))

    def _probe(self) -> StoreCoroutine[None]:
        """Times a test transfer to the listener, whose result goes into the next want."""
        if self._needs_probe and not self.standby.trainers:
            self._needs_probe = False
            yield from self._member.link.probe(self._replica.costs(2).entries)

    def _ask(self) -> StoreCoroutine[str]:
        """Posts a want, and returns its name."""
        replica = self._replica
        yield from self._probe()
        want = Want(
            machine=self._member.machine,
            incarnation=self._setup.identity.incarnation,
            position=sum(replica.steps.values()),
            digest=replica.digest(),
            signature=replica.signature(),
            can_skip=replica.can_skip,
            has_state=self.freshness is Freshness.RECEIVED,
            link=self._member.link.probed,
            is_listener=self._setup.identity.listens,
            was_too_slow=self._member.was_too_slow,
            has_own_loop=self._setup.has_own_loop,
            min_bits=self._setup.min_bits,
            trained=replica.position,
            has_own_model=self._has_own_model,
            lineage=self._member.lineage.branches,
            needs_stored_state=self._has_stream_failed,
        )
        name = f"{want.machine}.{self._setup.driver.system.random_bytes(4).hex()}"
        yield Create(f"{WANTS}/{name}", json.dumps(want).encode())
        return name

    def _accept(self, want: str, offer: Offer) -> StoreCoroutine[CatchUp | None]:
        """Follows an offer; returns None if the machine must ask again or cannot read the state."""
        member = self._member
        yield Remove((f"{WANTS}/{want}",))
        yield Remove((f"{OFFERS}/{want}",))
        if offer.why_alone:
            member.stop_splitting(offer.why_alone)
            return None
        if offer.why_refused:
            yield from self._handle_refusal(offer)
            return None
        if reason := offer.why_later or self._why_behind(offer):
            yield from self.stand_by({offer.leader}, reason, seconds=offer.seconds_to_wait)
            return None
        # An offer without a view only lets the script catch up, after which it asks again.
        if offer.view:  # Enter before the download, since the members are already connecting.
            yield from member.enter(View(*offer.view))
        state = None
        if offer.state:
            state = yield from self._download(want, offer)
            if state is None:
                yield from member.leave_group()
                return None
            log_discarded(member.machine, offer.discarded, offer.leader, sum(offer.steps.values()))
        if offer.state or offer.view:
            member.lineage = Lineage(offer.lineage)
        member.assignment = member.assignment.with_stored(offer.plans, offer.planner)
        if offer.view:
            member.bits = offer.bits
            member.guard = Guard(*offer.guard)
            self.standby.machine_trains()
        self.freshness = Freshness.CURRENT if offer.view else Freshness.RECEIVED
        yield from member.bid(Standing.IN_GROUP if offer.view else Standing.STANDS_BY)
        return CatchUp(offer.steps, state)

    def _download(self, want: str, offer: Offer) -> StoreCoroutine[TrainingState | None]:
        """Returns the state of an offer; None if it has not arrived whole."""

        def progress(done: int, total: int) -> None:
            self._member.transfers.update("model", done, total)
            if not done:
                time = self._setup.driver.system.monotonic()
                self._member.log_wait(time, [offer.leader], "to send the run's state")

        if offer.state != STREAMED:
            self._has_stream_failed = False
            return (yield from read_state(offer.state, progress))
        entries = yield from receive_state(self._member.stream_link, want, offer.leader, progress)
        self._has_stream_failed = entries is None
        return None if entries is None else TrainingState(offer.steps, entries)

    def _why_behind(self, offer: Offer) -> str:
        """Returns a reason if a machine that has stood by is still too slow to catch up."""
        steps = sum(offer.steps.values()) - sum(self._replica.steps.values())
        has_stalled = not (offer.view or offer.state) and steps >= self._gap.steps
        self._gap = Gap(steps, self._gap.stalls + 1 if has_stalled else 0)
        if has_stalled and self.standby.tries:
            return f"its script is {steps} steps behind, and does not gain on the run"
        if self._gap.stalls == MAX_STALLS:
            log_warning("slow-machine", STAYS_BEHIND, steps)
        return ""

    def _handle_refusal(self, offer: Offer) -> StoreCoroutine[None]:
        """Handles a refusal by the leader.

        A newcomer raises an error. A machine that has trained keeps its model, which may be better.
        """
        reason = offer.why_refused
        if self._member.has_trained and not self._has_own_model:
            yield from self.stand_by({offer.leader}, reason)
            return
        yield from self._member.bidder.withdraw()
        if not self._member.has_trained:
            raise ConfigError(f"this machine cannot join the run, since {reason}")
        self._refusals += 1
        seconds = seconds_to_retry(self._refusals)
        self._alone_until = (yield from now()) + seconds
        log_warning(
            "refused",
            "this machine trains on alone, and asks to join again in %s. The other machines cannot "
            "admit it, since %s", format_seconds(seconds), reason,
        )  # fmt: skip
