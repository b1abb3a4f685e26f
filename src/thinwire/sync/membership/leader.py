"""The leader of a group, or a machine alone: admits newcomers, and stores the state.

A *bid* says how advanced a machine's model is, a *want* is a request to be admitted, and an *offer*
is the answer; see meeting.py. A machine that *stands by* is idle, and asks again later. A
newcomer's *gap* is the number of steps by which its script is behind the run. A *state* is the
weights and the optimizer state.

`Manager.meet` calls `lead` between two steps. Its coroutines yield store requests such as `Names`,
and get the answers. A reason (`why_...`) is a text for the user, and is empty if it does not apply.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

from thinwire.algorithm.routes import MeasuredLink
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import HALTED
from thinwire.coordination.plans.slowdown import RETRY_SHARE
from thinwire.coordination.store.calls import Names, Pause, Remove, StoreCoroutine, now
from thinwire.sync.costs import admission
from thinwire.sync.costs.choice import Machines
from thinwire.sync.costs.estimates import StepCosts, expected_wait
from thinwire.sync.gradients.widths import width_of_step
from thinwire.sync.group.group import StepGroup
from thinwire.sync.group.quorum import MAX_POLL, mark_as_left, read_presences
from thinwire.sync.group.view import View
from thinwire.sync.membership.lineage import Lineage
from thinwire.sync.membership.meeting import (
    STREAMED,
    Bid,
    Offer,
    Standing,
    Want,
    log_discarded,
    post_offer,
    read_wants,
)
from thinwire.sync.membership.member import Member
from thinwire.sync.reducer.frames import Orders
from thinwire.sync.state.stream import send_state
from thinwire.sync.state.writer import StoredState

ASK_TIMEOUT = 30.0
"""The seconds for which the machine with the best bid waits for another machine to ask."""
MIN_GAP = 4
MAX_GAP_SECONDS = 10.0
"""A group waits for a script that is at most this many steps, or seconds of steps, behind."""
MAX_UNTIMED_STEP = 10.0
"""The most seconds of a step that count for a first width. A warm-up makes any width seem cheap."""
OTHER_CALLER = (
    "only one of the two programs calls thinwire.connect. Run the same program on all machines"
)
_GROUP_NAME = re.compile("[0-9a-f]{8}")
Wants = dict[str, Want]
"""Wants, keyed by the name of their object in the store."""


class Leader:
    """Answers other machines' requests to be admitted, and stores the run's state.

    Attributes:
        standing_by: the machines that were standing by when the bids were last read.
    """

    def __init__(self, member: Member) -> None:
        self.standing_by: set[int] = set()
        self._member = member
        self._setup = member.setup
        self._channel = member.setup.channel
        self._replica = member.setup.replica
        # The bids of machines whose wants are no longer waited for.
        self._ignored_bids: set[Bid] = set()
        self._has_served_export = False
        # The steps by which each newcomer was behind when it last asked.
        self._gaps: dict[int, int] = {}
        # The step at which each incarnation of a machine was last admitted.
        self._admitted_at: dict[tuple[int, int], int] = {}
        self._logged_standby: set[int] = set()

    def lead(self, admits: bool) -> StoreCoroutine[Orders | None]:
        """Returns the leader's orders for this step; None if another machine has a better bid."""
        member = self._member
        view = self._channel.view()
        wants = (yield from self._await_wants()) if admits else {}
        if wants is None:
            return None
        if wants and not member.why_alone:
            yield from self._refuse_mismatches(wants)
        dissolves = admits and (yield from self._must_dissolve(wants))
        if wants and not dissolves:
            yield from self._answer(wants)
        wants_export = view.wants_model and not self._has_served_export
        self._has_served_export = view.wants_model
        stop = view.stop and not self._channel.has(HALTED)
        is_store_due = member.group is not None and (yield from now()) > member.writer.due_at
        if wants_export or stop or is_store_due:
            yield from member.writer.store("export" if wants_export else "state", is_last=stop)
        return Orders(stop, dissolves)

    def _await_wants(self) -> StoreCoroutine[Wants | None]:
        """Returns the wants to answer once all expected ones have arrived; None if outbid."""
        member = self._member
        start_time = yield from now()
        while True:
            bids = yield from member.read_bids()
            self.standing_by = {m for m, bid in bids.items() if bid.standing == Standing.STANDS_BY}
            wants = yield from read_wants(bids)
            awaited = member.expected & bids.keys()
            if member.group is None:
                if member.bidder.is_outbid(bids):
                    return None
                # Two machines that train alone must not keep overtaking each other.
                solo_bids = (bid for bid in bids.values() if bid.standing == Standing.ALONE)
                awaited |= {bid.machine for bid in solo_bids if bid not in self._ignored_bids}
            awaited -= {want.machine for want in wants.values()}
            if not awaited or member.why_alone:
                break
            time = yield Pause(MAX_POLL)
            member.log_wait(time, awaited, "to ask for this machine's state")
            if time - start_time > ASK_TIMEOUT:
                self._ignored_bids = set(bids.values())
                break
        position = sum(self._replica.steps.values())
        members = member.group.members if member.group else []
        # A script cannot go back, so one that is ahead waits until the group has come to its step.
        return {
            name: want
            for name, want in wants.items()
            if (want.position <= position or self._outranks_group(want))
            and want.machine not in members
        }

    def _outranks_group(self, want: Want) -> bool:
        is_ahead = want.has_own_model and want.trained > self._replica.position
        return is_ahead and self._member.group is not None

    def _must_dissolve(self, wants: Wants) -> StoreCoroutine[bool]:
        """Returns whether the group must dissolve for a more advanced machine or a rival group."""
        group = self._member.group
        if group is None:
            return False
        for want in filter(self._outranks_group, wants.values()):
            LOG.info(
                "machine %d is at step %d, and machines %s are at step %d, so they ask for its "
                "state", want.machine, want.trained, group.members, self._replica.position,
            )  # fmt: skip
            return True
        # Of two groups, the one that has the lowest machine number stays.
        other_views: defaultdict[int, set[int]] = defaultdict(set)
        for presence in (yield from read_presences()):
            if presence.machine not in group.members and presence.token != group.view.token:
                other_views[presence.token].add(presence.machine)
        for machines in other_views.values():
            if min(machines) > min(group.members):
                continue
            bids = yield from self._member.read_bids()
            rivals = [m for m in machines if m in bids and bids[m].standing == Standing.IN_GROUP]
            # A single machine may just not have noticed yet that this group has dropped it.
            if len(rivals) > 1 and min(rivals) < min(group.members):
                LOG.info("merging with machines %s, which have trained separately", sorted(rivals))
                return True
        return False

    def _refuse_mismatches(self, wants: Wants) -> StoreCoroutine[None]:
        """Refuses and removes the wants of machines that cannot take this machine's state."""
        for name, want in list(wants.items()):
            if want.has_own_loop != self._setup.has_own_loop:
                yield from self._refuse(name, wants.pop(name), OTHER_CALLER)
            elif mismatch := self._replica.mismatch(want.signature, want.machine):
                yield from self._refuse(name, wants.pop(name), mismatch)

    def _answer(self, wants: Wants) -> StoreCoroutine[None]:
        """Admits each machine, or tells it to stand by."""
        if why_alone := self._member.why_alone:
            for name, want in wants.items():
                yield from self._turn_away(name, want, Offer({}, why_alone=why_alone))
            return
        for name, want in list(wants.items()):
            if (offer := self._offer_to_stand_by(want)) is not None:
                yield from self._turn_away(name, wants.pop(name), offer)
        if wants:
            yield from self._admit(wants)

    def _offer_to_stand_by(self, want: Want) -> Offer | None:
        """Returns the answer to a machine that would not speed the run up now; None if it may."""
        member = self._member
        if self._setup.keeps_machines or want.has_state or want.is_listener:
            return None
        newcomer = self._newcomer(want)
        costs = newcomer.costs
        waits = costs.waits(member.guard.floor, member.prospects())
        can_rehearse = member.group is None and self._replica.estimates().can_rehearse
        choice = admission.choose_for(newcomer, waits, can_rehearse)
        if choice.machines is Machines.ALL:
            return None
        offer = Offer({}, why_later=admission.why_later(newcomer, choice))
        seconds = newcomer.seconds_without
        if choice.machines is Machines.ALL_AFTER_REHEARSAL:
            offer = offer._replace(
                seconds_to_wait=member.rehearse(choice.bits).steps_left * seconds
            )
            seconds = min(seconds, costs.seconds(choice.bits))
        if want.machine not in self._logged_standby:
            self._logged_standby.add(want.machine)
            log_warning(
                "slow-machine", "machine %d stands by, and is tried again later, since %s",
                want.machine, offer.why_later,
            )  # fmt: skip
        if (
            costs.seconds(choice.bits) >= seconds
        ):  # Otherwise only the model's transfer is too slow.
            member.suggest_local_steps(costs, seconds)
        return offer

    def _newcomer(self, want: Want) -> admission.Newcomer:
        member = self._member
        costs = self._costs_with([want])
        position = self._replica.position
        steps = self._replica.estimates().expected_steps(position)
        admitted_at = self._admitted_at.get((want.machine, want.incarnation))
        absence = (position - want.trained) * costs.step
        has_dropped_out = admitted_at is not None and not want.was_too_slow
        # A machine that has dropped out is expected to stay as long again, until a try is cheap.
        if has_dropped_out and costs.state_seconds > RETRY_SHARE * absence:
            steps = min(steps, max(1, want.trained - (admitted_at or 0)))
        # The present members would divide the newcomer's work.
        seconds_without = costs.step * (member.machines + 1) / member.machines
        return admission.Newcomer(
            costs, seconds_without, steps, member.has_trained, want.was_too_slow
        )

    def _costs_with(self, wants: Sequence[Want]) -> StepCosts:
        """Estimates the costs of a step with these machines added, on the slowest of all links."""
        machines = len(wants) + self._member.machines
        links = [MeasuredLink(*want.link) for want in wants] + [self._member.link.probed]
        slowest = MeasuredLink(*map(max, zip(*links, strict=True)))
        costs = self._replica.costs(machines)
        asked_bits = [self._setup.min_bits, *(want.min_bits for want in wants)]
        min_bits = max(*asked_bits, self._member.costs.min_bits)
        link = expected_wait(slowest, machines)
        return costs._replace(link=link, min_bits=min_bits, is_asked=any(asked_bits))

    def _refuse(self, name: str, want: Want, reason: str) -> StoreCoroutine[None]:
        log_warning(
            "refused", "training continues without machine %d, since %s", want.machine, reason
        )
        yield from self._turn_away(name, want, Offer({}, why_refused=reason))

    def _turn_away(self, name: str, want: Want, offer: Offer) -> StoreCoroutine[None]:
        bids = yield from self._member.read_bids()
        # The machine's bid may outlast the next step, which must not wait for another want.
        self._ignored_bids = {
            bid for m, bid in bids.items() if m == want.machine or bid in self._ignored_bids
        }
        yield from post_offer(name, offer._replace(leader=self._member.machine))

    def _admit(self, wants: Mapping[str, Want]) -> StoreCoroutine[None]:
        """Answers the machines that want to join, and adds those to the group that are due.

        A machine whose state differs from the leader's gets the leader's state as a stream. If
        its last stream has failed, it is offered a stored state instead.
        """
        member = self._member
        replica = self._replica
        costs = self._costs_with([*wants.values()])
        position = sum(replica.steps.values())
        admitted = {name: want for name, want in wants.items() if self._pauses_for(want, costs)}
        self._gaps |= {want.machine: position - want.position for want in wants.values()}
        # Machines that start together have equal states, and need no transfer.
        digest = replica.digest() if member.group is None else None
        up_to_date = {
            n for n, w in admitted.items() if (w.position, w.digest) == (position, digest)
        }
        # These have a state already, and need a new one only when they are admitted.
        catching_up = {n for n, w in wants.items() if w.has_state and n not in admitted}
        outdated = wants.keys() - up_to_date - catching_up
        streamed = {name for name in outdated if not wants[name].needs_stored_state}
        entries = member.writer.entries_to_stream() if streamed else None
        streamed = set() if entries is None else streamed
        stored_state = StoredState()
        if outdated - streamed:
            stored_state = yield from member.writer.store("state")
        if stored_state.why_not:
            for name in sorted(wants.keys() - up_to_date - streamed):
                yield from self._refuse(name, wants[name], stored_state.why_not)
            wants = {name: wants[name] for name in sorted(up_to_date | streamed)}
            admitted = {name: want for name, want in admitted.items() if name in wants}
        member.has_met = True
        if member.group is None and member.bidder.is_outbid((yield from member.read_bids())):
            return  # Another machine has founded a group meanwhile, or has a better model.
        paths = {name: STREAMED if name in streamed else stored_state.path for name in outdated}
        offer = Offer(replica.steps, "", *member.assignment.to_json(), member.machine)
        offer = offer._replace(lineage=member.lineage.branches)
        # A machine that is far behind gets an offer without a view. It catches up, and asks again.
        for name in sorted(wants.keys() - admitted.keys()):
            if not (yield from self._offer(name, wants[name], offer, paths.get(name, ""))):
                streamed.discard(name)
        if admitted:
            group = member.group or (yield from self._found_group(costs))
            yield from group.admit(sorted({(w.machine, w.incarnation) for w in admitted.values()}))
            offer = offer._replace(view=group.view, bits=member.bits, guard=member.guard)
            for name, want in admitted.items():
                self._admitted_at[want.machine, want.incarnation] = replica.position
                if not (yield from self._offer(name, want, offer, paths.get(name, ""))):
                    streamed.discard(name)
                    yield from mark_as_left(group.view, want.machine)
        if entries is not None:
            newcomers = {name: wants[name].machine for name in sorted(streamed)}
            progress = partial(member.transfers.update, "stream")
            yield from send_state(member.stream_link, newcomers, entries, progress)
            member.transfers.end()

    def _offer(self, name: str, want: Want, offer: Offer, state: str) -> StoreCoroutine[bool]:
        """Answers a want, with a state's path if it needs one; False if it has been withdrawn."""
        if not state:
            return (yield from post_offer(name, offer))
        position = self._replica.position
        steps = Lineage(want.lineage).steps_missing_in(self._member.lineage, want.trained, position)
        if not (yield from post_offer(name, offer._replace(state=state, discarded=steps))):
            return False
        log_discarded(want.machine, steps, self._member.machine, position)
        return True

    def _pauses_for(self, want: Want, costs: StepCosts) -> bool:
        """Returns whether the run pauses while a newcomer's script catches up to the run's step."""
        steps = self._replica.steps
        gap = sum(steps.values()) - want.position
        if want.can_skip or gap <= max(MIN_GAP, MAX_GAP_SECONDS / max(costs.step, 1e-3)):
            return True
        previous_gap = self._gaps.get(want.machine, math.inf)
        return want.has_state and admission.needs_a_pause(gap, previous_gap, len(steps))

    def _found_group(self, costs: StepCosts) -> StoreCoroutine[StepGroup]:
        """Creates a group of only this machine, and removes old groups if none is in use."""
        member = self._member
        if not (yield from read_presences()):
            old_groups = sorted(filter(_GROUP_NAME.fullmatch, (yield Names("steps"))))
            yield Remove(tuple(f"steps/{name}/" for name in old_groups))
        costs = costs._replace(step=min(costs.step, MAX_UNTIMED_STEP))
        member.bits = width_of_step(costs.best_bits(member.guard.floor), self._replica.position)
        member.guard = member.guard.restarted(0)
        name = self._setup.driver.system.random_bytes(4).hex()
        view = View(name, 1, [[member.machine, self._setup.identity.incarnation]])
        group = yield from member.enter(view)
        yield from member.bid(Standing.IN_GROUP)
        return group
