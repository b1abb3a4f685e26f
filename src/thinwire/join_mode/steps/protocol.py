"""One machine's part in synchronous steps.

When a step's gradient is complete, it calls `meet`, and then `exchange` if it is in a group.

    alone --- a machine with a worse bid asks ------> leads a group <---+
      |                                                                 | the leader has left
      +------ a better bid: it asks, and gets a state ---> is a member --+
      ^                                                        |
      +-- it was dropped, or all others are gone, or the listener has lost its memory

A machine that is alone takes the plain script's steps. One that is too slow for a share stands by,
with its state. It asks again from time to time, and takes over if the others are gone.

The class touches no clock, socket or file, so tests/simulator runs it unchanged.
"""

from __future__ import annotations

import json
import math
import re
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from thinwire.algorithm.routes import MeasuredLink, Route
from thinwire.algorithm.waits import Wait
from thinwire.base.log import LOG
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    Create,
    Names,
    Offline,
    Pause,
    Remove,
    Stopped,
    StoreCoroutine,
    now,
    unless_stopped,
)
from thinwire.bucket.driver import Driver
from thinwire.bucket.layout import SETTINGS
from thinwire.bucket.manifests import DEFAULT_WAIT
from thinwire.errors import ConfigError, FrameError
from thinwire.gradients.codec import BITS
from thinwire.join_mode.machine.channel import HALTED, RUNNING, Channel, ClusterView
from thinwire.join_mode.machine.identity import MachineId
from thinwire.join_mode.machine.transfers import TransferMeter
from thinwire.join_mode.membership.arrival import refuse_after_end
from thinwire.join_mode.membership.members import PAUSE_TIMEOUT
from thinwire.join_mode.membership.rendezvous import START_TIMEOUT
from thinwire.join_mode.membership.waits import OFFLINE_AFTER
from thinwire.join_mode.plans.plan import KEPT_PLANS, Plan
from thinwire.join_mode.plans.planner import Assignment, replan
from thinwire.join_mode.plans.ratio import Workload
from thinwire.join_mode.steps import admission
from thinwire.join_mode.steps.ahead import AheadTimes, BucketsAhead
from thinwire.join_mode.steps.choice import (
    MIN_STEPS,
    SAFE_BITS,
    Choice,
    StepCosts,
    best_bits,
    why_local,
)
from thinwire.join_mode.steps.drift import drift_in
from thinwire.join_mode.steps.frames import LinkReport, Orders, StepFrame, StepHeader, read_frame
from thinwire.join_mode.steps.group import MAX_POLL, Dropped, StepGroup, remove_folder
from thinwire.join_mode.steps.link import LinkTimer
from thinwire.join_mode.steps.meeting import (
    BIDS,
    OFFERS,
    WANTS,
    WITHDRAWN,
    Bid,
    Offer,
    Standing,
    Want,
    best_of_each,
    bids_in,
    declare_local,
    insist,
    post_offer,
    read_offer,
    read_wants,
    read_why_local,
    refusal_of_local,
    why_not_local,
)
from thinwire.join_mode.steps.notes import Notes
from thinwire.join_mode.steps.repair import Occasion, Repairs, Weights
from thinwire.join_mode.steps.replica import Replica
from thinwire.join_mode.steps.states import (
    Steps,
    TrainingState,
    read_newest_state,
    read_state,
)
from thinwire.join_mode.steps.writer import StateWriter, StoredState
from thinwire.replica.fingerprints import may_be_same

ASK_TIMEOUT = 30.0
"""Seconds for which the machine with the best bid waits for another one to ask."""
MIN_GAP = 4
MAX_GAP_SECONDS = 10.0
"""A group waits for a script that must run through so many steps, or steps of so many seconds."""
MAX_BREAKS = 4
BREAK_SECONDS = 3600.0
"""A machine that needs a new state so often in so many seconds leaves the run."""
SMALL_GRADIENT = 1 << 16
"""Entries."""
_GROUP_NAME = re.compile("[0-9a-f]{8}")
WRITES_BUFFERS = "the model's forward pass writes buffers that depend on its samples"
NO_GAIN = (
    "with local steps the run would end no sooner than without this machine. To take them anyway, "
    "start it with --sync updates"
)
HAS_ROUNDS = "the run has taken local steps before"


class CatchUp(NamedTuple):
    """What a machine must do before it trains on.

    Args:
        steps: its script must run through its steps up to these, without training.
        state: that it loads; None if it keeps its own.
    """

    steps: Steps
    state: TrainingState | None


class SyncProtocol:
    """One machine's synchronous steps, for all optimizers of its script.

    Args:
        identity: this machine's.
        channel: to its launcher.
        driver: has the listener's folder, and follows steps/ in it.
        replica: its training.
        plans: those that it has followed so far.
        may_be_local: False if the user has asked for synchronous steps.

    Attributes:
        group: None while it is alone.
        assignment: who takes what.
        choice: the bits of the group's next step.
        why_local: why it must take local steps from now on; "" if it need not.
        has_met: whether it has ever been in a group, or has given its state to another machine.
        costs: of a step, as of the last exchange.
        transfers: follows the transfers of states.
        repairs: knows when weights are to be compared, and to be repaired.
    """

    def __init__(
        self,
        identity: MachineId,
        channel: Channel,
        driver: Driver,
        replica: Replica,
        plans: Sequence[Plan],
        may_be_local: bool = True,
    ) -> None:
        self.group: StepGroup | None = None
        self.assignment = Assignment.of(plans)
        self.choice = Choice(SAFE_BITS)
        self.why_local = ""
        self.has_met = False
        self.costs = StepCosts(0.0, Wait(), 1)
        self.transfers = TransferMeter(f"machine {identity.machine}", driver.system)
        self.repairs = Repairs(identity.machine, self.transfers)
        self._identity = identity
        self._machine = identity.machine
        self._member = identity.machine, identity.incarnation
        self._channel = channel
        self._driver = driver
        self._replica = replica
        self._may_be_local = may_be_local
        self._bid: Bid | None = None
        self._is_new = True
        self._has_state = False
        # The machines whose wants it waits for, before it trains on.
        self._expected = set(plans[-1].takers) - {identity.machine}
        # The bids that it has waited for in vain.
        self._ignored: set[Bid] = set()
        # While all of these train, it stands by.
        self._stands_by_for: set[int] = set()
        # How often it has stood by or been refused, and when it asks again.
        self._tries = 0
        self._retry_at = -math.inf
        self._slow_probes = 0
        # The steps by which its script was behind at the last offer.
        self._gap = 0
        # Whether another machine's state is better than its own, whatever their steps.
        self._is_outdated = False
        # Whether it has been refused, and trains by itself until it asks again.
        self._is_apart = False
        self._has_trained = False
        self._has_resumed = False
        self._has_chosen = False
        self._broken_at: deque[float] = deque(maxlen=MAX_BREAKS)
        # The leader that has admitted it, until their first exchange.
        self._admitted_by: int | None = None
        self._orders = Orders()
        random_bytes = driver.system.random_bytes
        self._link = LinkTimer(identity.listens, random_bytes, driver.store.connections)
        self._needs_probe = True
        self._writer = StateWriter(replica, self.transfers, random_bytes)
        self._ahead: BucketsAhead | None = None
        self._notes: Notes | None = None
        # An outage that a note has met, and for which the step must not wait a second time.
        self._outage: Stopped | None = None
        self._has_served_export = False
        driver.offline_after = OFFLINE_AFTER
        driver.has_joined = True

    def is_needed(self, view: ClusterView) -> bool:
        """Returns whether `meet` has anything to do."""
        is_waiting = self._has_state or self._is_outdated or self._expected
        if self.group is not None or self._is_new or is_waiting:
            return True
        return is_wanted(view) and not self._channel.is_stopping()

    # Amid a step.

    def swap_notes(self, topic: str, numbers: Sequence[float]) -> StoreCoroutine[list[list[float]]]:
        """Returns the numbers of the members on a topic, with this machine's; see notes.py."""
        group = self.group
        if group is None or self._admitted_by is not None:
            return []
        if self._notes is None or self._notes.folder != group.folder:
            self._notes = Notes(group, self._machine)
        try:
            return (yield from self._notes.swap(topic, numbers, self))
        except Dropped:
            pass  # The exchange finds that, too.
        except Stopped as error:
            self._outage = error
        return []

    def begin_buckets(self) -> BucketsAhead | None:
        """Returns what sends the buckets of the next exchange ahead; once for each exchange."""
        if self.group is None or self._admitted_by is not None or self._own_buckets() is not None:
            return None
        self._ahead = BucketsAhead(self._driver, self.group)
        return self._ahead

    def _own_buckets(self) -> BucketsAhead | None:
        ahead = self._ahead
        return ahead if ahead and self.group and ahead.folder == self.group.folder else None

    # Before an exchange.

    def meet(self) -> StoreCoroutine[CatchUp | None]:
        """Finds this machine's group for the step under way, and admits newcomers to it.

        Raises:
            ConfigError: this machine is new, and the run cannot take it.
        """
        catch_up: CatchUp | None = None
        self._orders = Orders()
        try:
            catch_up = yield from self._meet()
        except Stopped as error:
            self._lose_listener(error)
        finally:
            self.transfers.end()
        self._is_new = False
        self._has_trained |= catch_up is None
        self._expected = set()
        if self.group is None and catch_up is None and not self.why_local:
            self.take_whole_steps()
        return catch_up

    def _meet(self) -> StoreCoroutine[CatchUp | None]:
        outage = self._outage
        self._outage = None
        if outage is not None:
            raise outage
        if self._is_new and not self._may_be_local:
            yield from insist(self._identity)
        if self._is_apart and (yield from now()) >= self._retry_at:
            self._is_apart = False
        while True:
            is_looking = self.group is None and not self._is_apart
            if is_looking and (catch_up := (yield from self._find_group())):
                return catch_up
            leads = self.group is None or self.group.leader == self._machine
            if not leads or self._admitted_by is not None or (yield from self._lead()):
                return None

    def take_whole_steps(self) -> None:
        """Gives this machine all samples from now on."""
        if self.assignment.newest.takers != [self._machine]:
            self.assignment = Assignment.of([self.assignment.newest.only_for(self._machine)])

    def _find_group(self) -> StoreCoroutine[CatchUp | None]:
        """Returns when this machine has the best bid, or has got an answer to its want."""
        began = yield from now()
        want = ""
        has_waited = self._is_new or self._has_state or self._is_outdated
        while not self.why_local:
            yield from self._probe()  # Before its bid, from which on a leader waits for its want.
            bids = yield from self._read_bids()
            if not self._stands_by_for <= bids.keys() or (yield from now()) >= self._retry_at:
                self._stands_by_for = set()
            rivals = yield from self._rivals(bids)
            if want and (offer := (yield from read_offer(want))) is not None:
                if catch_up := (yield from self._accept(want, offer)):
                    return catch_up
                if self._is_apart:
                    return None
                want = ""
                continue
            self.why_local = yield from read_why_local()
            if not self.why_local and (rivals or self._is_new) and SETTINGS in (yield Names("")):
                self.why_local = HAS_ROUNDS
            waited = (yield from now()) - began
            if not (rivals or self._awaits_bids(bids, waited)):
                if not want or (yield Create(f"{OFFERS}/{want}", WITHDRAWN)):
                    break
                continue  # It has just been admitted.
            has_waited = True
            if self._channel.view().stop:
                self._channel.halt()
            if rivals and not self._stands_by_for and want not in (yield Names(WANTS)):
                want = yield from self._ask()
            elif not self.why_local:
                yield Pause(MAX_POLL)
        if not has_waited or (self.why_local and SETTINGS in (yield Names(""))):
            return None
        # The machines that it has waited for may have finished, or the run starts again.
        progress = partial(self.transfers.update, "model")
        state = yield from read_newest_state(self._replica.position, progress)
        self._has_state = False
        self._is_outdated = False
        self._stands_by_for = set()
        if state is None:
            if self._is_new and not self._replica.position:
                refuse_after_end(self._channel.view().peers)
            return None
        if not self.why_local:
            self.take_whole_steps()
        self._has_resumed = True
        LOG.info("the run's stored state is at step %d, and continues", max(state.steps.values()))
        return CatchUp(state.steps, state)

    def _read_bids(self) -> StoreCoroutine[dict[int, Bid]]:
        """Returns those of the others, and makes sure that the listener has this machine's."""
        bids = bids_in((yield Names(BIDS)))
        if self._bid not in bids:
            self._bid = None
        # An outage may have kept it from removing an earlier one.
        if stale := [bid.name for bid in bids if bid.machine == self._machine and bid != self._bid]:
            yield Remove(tuple(stale))
        return best_of_each(bids, self._channel.view().peers)

    def _post_bid(self, standing: Standing) -> StoreCoroutine[Bid]:
        old = self._bid
        bid = Bid(self._machine, self._identity.incarnation, standing, self._replica.position)
        if bid != old:
            yield Create(bid.name, b"")
            self._bid = bid
            if old is not None:
                yield Remove((old.name,))
        return bid

    def _rivals(self, bids: Mapping[int, Bid]) -> StoreCoroutine[list[Bid]]:
        """Returns the bids that are better than this machine's."""
        # One that has only been given a state must not take over from the giver.
        is_waiting = self._is_outdated or self._has_state
        standing = Standing.STANDS_BY if is_waiting else Standing.ALONE
        own = self._bid
        # A machine that trains alone renews its bid only when that would lose.
        if own is None or own.standing != standing or _better_than(own, bids):
            own = yield from self._post_bid(standing)
        return _better_than(own, bids)

    def _awaits_bids(self, bids: Mapping[int, Bid], waited: float) -> bool:
        """Returns whether a machine is yet to say how far it is."""
        peers = self._channel.view().peers
        running = {m for m, peer in peers.items() if peer.state in RUNNING}
        awaited = self._expected & running
        if self._is_new:
            awaited |= {m for m in running if peers[m].trains}
        timeout = DEFAULT_WAIT if self._replica.position else START_TIMEOUT
        return bool(awaited - bids.keys()) and waited < timeout

    def _probe(self) -> StoreCoroutine[None]:
        if self._needs_probe and not self._stands_by_for:
            self._needs_probe = False
            yield from self._link.probe(self._replica.costs(2).entries)

    def _ask(self) -> StoreCoroutine[str]:
        """Posts a want, and returns its name."""
        replica = self._replica
        yield from self._probe()
        want = Want(
            machine=self._machine,
            incarnation=self._identity.incarnation,
            position=sum(replica.steps.values()),
            digest=replica.digest(),
            frozen=replica.frozen(),
            can_skip=replica.can_skip,
            has_state=self._has_state,
            link=self._link.promised,
            first_step=replica.outlook().first_step,
            slow_probes=self._slow_probes,
        )
        name = f"{self._machine}.{self._driver.system.random_bytes(4).hex()}"
        yield Create(f"{WANTS}/{name}", json.dumps(want).encode())
        return name

    def _accept(self, want: str, offer: Offer) -> StoreCoroutine[CatchUp | None]:
        """Follows an offer; returns None if it must ask again, or if its state cannot be read."""
        yield Remove((f"{WANTS}/{want}",))
        yield Remove((f"{OFFERS}/{want}",))
        members = dict(offer.members)
        if offer.why_refused:
            yield from self._be_refused(offer.why_refused, offer.members[0][0])
            return None
        if offer.why_later:
            self._slow_probes += 1
            yield from self._stand_by({offer.members[0][0]})
            self._log_slow_link(self._machine, offer.why_later, self._slow_probes)
            return None
        self._slow_probes = 0
        if self._falls_behind(offer):
            self._has_state = False  # The next try needs a newer one.
            yield from self._stand_by({offer.members[0][0]})
            return None
        group = (
            StepGroup(offer.group, self._machine, members, offer.exchange) if offer.group else None
        )
        state = None
        if offer.state:
            state = yield from read_state(offer.state, partial(self.transfers.update, "model"))
            if state is None:
                if group is not None:
                    yield from group.leave()
                return None
            self._has_state = True
        self.assignment = self.assignment.with_stored(offer.plans, offer.planner)
        if group is None:
            yield from self._post_bid(Standing.STANDS_BY)
        else:
            self.group = group
            self.has_met = True
            self.choice = Choice(*offer.choice)
            self._admitted_by = offer.members[0][0]
            self._has_chosen = True
            self._has_state = False
            self._is_outdated = False
            self._writer.group_begins((yield from now()))
            yield from self._post_bid(Standing.IN_GROUP)
        return CatchUp(offer.steps, state)

    def _falls_behind(self, offer: Offer) -> bool:
        """Returns whether a machine that has stood by is still too slow to catch up."""
        before = self._gap
        self._gap = sum(offer.steps.values()) - sum(self._replica.steps.values())
        return self._tries > 0 and not (offer.group or offer.state) and self._gap >= before

    def _be_refused(self, why: str, leader: int) -> StoreCoroutine[None]:
        """Ends a newcomer. A machine that has trained keeps its model, which may be the better."""
        if self._has_trained and (self._is_outdated or self._has_state):
            log_warning("refused", "this machine stands by, and asks again later, since %s", why)
            yield from self._stand_by({leader})
            return
        yield from self.leave()
        if not self._has_trained:
            raise ConfigError(f"this machine cannot join the run, since {why}")
        self._tries += 1
        seconds = admission.seconds_to_retry(self._tries)
        self._retry_at = (yield from now()) + seconds
        self._is_apart = True
        log_warning(
            "refused",
            "this machine trains on alone, and asks the others again in %s. They cannot take it, "
            "since %s", format_seconds(seconds), why,
        )  # fmt: skip

    def _stand_by(self, others: set[int], cost: float = 0.0) -> StoreCoroutine[None]:
        """Leaves the training to others for a while; a further try costs them so many seconds."""
        self._stands_by_for = others
        self._is_outdated = True
        self._needs_probe = True
        self._tries += 1
        self._retry_at = (yield from now()) + admission.seconds_to_retry(self._tries, cost)

    def _log_slow_link(self, machine: int, why: str, slow_probes: int) -> None:
        if slow_probes in (1, admission.MIN_SLOW_PROBES):  # The others bring no news.
            log_warning(
                "slow-machine",
                "machine %d stands by, and measures its link again later, since %s",
                machine, why, mild=slow_probes == 1,
            )  # fmt: skip

    # The leader, which a machine that is alone is, too.

    def _lead(self) -> StoreCoroutine[bool]:
        """Returns False if a better bid has come meanwhile."""
        view = self._channel.view()
        why_local = self.why_local or (yield from read_why_local())
        wants = {} if why_local or self._is_apart else (yield from self._await_wants())
        if wants is None:
            return False
        if wants:
            why_local = yield from self._answer(wants)
        is_asked = view.wants_model and not self._has_served_export
        self._has_served_export = view.wants_model
        stop = view.stop and not self._channel.has(HALTED)
        is_due = self.group is not None and (yield from now()) > self._writer.due_at
        if (is_asked or stop or is_due) and not why_local:
            yield from self._writer.store("export" if is_asked else "state", is_last=stop)
        self._orders = self._orders._replace(stop=stop, why_local=why_local)
        if self.group is None:
            self._follow_orders(self._orders)
        return True

    def _await_wants(self) -> StoreCoroutine[dict[str, Want] | None]:
        """Returns the wants to answer, once all that will come are there; None if it is outbid."""
        began = yield from now()
        while True:
            bids = yield from self._read_bids()
            wants = yield from read_wants(bids)
            askers = {want.machine for want in wants.values()}
            # Two machines that train alone must not take turns in being ahead.
            awaited = self._expected & bids.keys()
            if self.group is None:
                alone = (bid for bid in bids.values() if bid.standing == Standing.ALONE)
                awaited |= {bid.machine for bid in alone if bid not in self._ignored}
            if self.group is None and self._bid and _better_than(self._bid, bids):
                return None
            if awaited <= askers:
                break
            if (yield Pause(MAX_POLL)) - began > ASK_TIMEOUT:
                self._ignored = set(bids.values())
                break
        position = sum(self._replica.steps.values())
        members = self.group.members if self.group else {}
        # A script cannot go back, so one that is ahead waits until the group has come to its step.
        return {
            name: want
            for name, want in wants.items()
            if want.position <= position and want.machine not in members
        }

    def _costs_with(self, wants: Sequence[Want]) -> StepCosts:
        machines = len(wants) + (len(self.group.members) if self.group else 1)
        links = [MeasuredLink(*want.link) for want in wants] + [self._link.probed]
        slowest = MeasuredLink(*map(max, zip(*links, strict=True)))
        per_byte = Route("listener", machines).wait([slowest]).per_byte
        return self._replica.costs(machines)._replace(link=Wait(slowest.trip, per_byte))

    def _answer(self, wants: dict[str, Want]) -> StoreCoroutine[str]:
        """Returns why the run takes local steps with these machines; else answers each of them."""
        for name, want in list(wants.items()):
            if not (why := self._why_not_synchronous(want)):
                continue
            if not (refusal := (yield from self._why_not_local(why))):
                yield from declare_local(why)
                return why
            yield from self._refuse(name, wants.pop(name), refusal)
        while wants and admission.is_too_slow(costs := self._costs_with([*wants.values()])):
            why = why_local(costs)
            if (yield from self._why_not_local(why)):
                break
            if not (why_later := self._why_later([*wants.values()], costs)):
                yield from declare_local(why)
                return why
            name = max(wants, key=lambda each: self._costs_with([wants[each]]).load)
            want = wants.pop(name)
            yield from self._turn_away(name, want, Offer({}, why_later=why_later))
            self._log_slow_link(want.machine, why_later, want.slow_probes + 1)
        if wants:
            yield from self._admit(wants)
        return ""

    def _why_not_synchronous(self, want: Want) -> str:
        if not self._replica.has_plain_state():
            return "the optimizer's state has classes that only a pickle could send"
        own = self._replica.frozen()
        for name in sorted(own.keys() & want.frozen.keys()):
            if not may_be_same(own[name], want.frozen[name]):
                return f"machine {want.machine} has another frozen tensor {name!r}"
        return ""

    def _why_not_local(self, why: str) -> StoreCoroutine[str]:
        if not self._may_be_local:
            return refusal_of_local(why, self._machine)
        return (yield from why_not_local(why, self._channel.view().peers))

    def _why_later(self, wants: Sequence[Want], costs: StepCosts) -> str:
        """Returns why the run does not turn to local steps for machines on slow links; or ""."""
        if not (self._has_trained or self._has_resumed):
            return ""  # They begin together. Later they would need the model, over that link.
        if any(want.slow_probes + 1 < admission.MIN_SLOW_PROBES for want in wants):
            return why_local(costs)  # It may be a bad moment.
        outlook = self._replica.outlook()
        members = len(self.group.members) if self.group else 1
        without = self.costs if self.group and self.costs.step else self._replica.costs(members)
        added = sum(admission.relative_speed(want.first_step, outlook) for want in wants)
        together = costs._replace(step=without.step * members / (members + added))
        if admission.local_steps_gain(together, without, outlook.steps_left):
            return ""
        return f"{why_local(costs)}, and {NO_GAIN}"

    def _refuse(self, name: str, want: Want, why: str) -> StoreCoroutine[None]:
        log_warning("refused", "training continues without machine %d, since %s", want.machine, why)
        yield from self._turn_away(name, want, Offer({}, why_refused=why))

    def _turn_away(self, name: str, want: Want, offer: Offer) -> StoreCoroutine[None]:
        bids = yield from self._read_bids()
        # Its bid may outlast the next step, which must not wait for a further want.
        self._ignored = {
            bid for m, bid in bids.items() if m == want.machine or bid in self._ignored
        }
        yield from post_offer(name, offer._replace(members=[self._member]))

    def _admit(self, wants: Mapping[str, Want]) -> StoreCoroutine[None]:
        replica = self._replica
        costs = self._costs_with([*wants.values()])
        position = sum(replica.steps.values())
        gap = max(MIN_GAP, MAX_GAP_SECONDS / max(costs.step, 1e-3))
        near = {n: w for n, w in wants.items() if w.can_skip or position - w.position <= gap}
        # Machines that begin together are equal, and need nothing.
        digest = replica.digest() if self.group is None else None
        equal = {n for n, w in near.items() if (w.position, w.digest) == (position, digest)}
        waiting = {n for n, w in wants.items() if w.has_state and n not in near}
        stored = StoredState()
        if wants.keys() - equal - waiting:
            stored = yield from self._writer.store("state")
        if stored.why_not:
            for name in sorted(wants.keys() - equal):
                yield from self._refuse(name, wants[name], stored.why_not)
            wants = near = {name: wants[name] for name in sorted(equal)}
        state = stored.path
        self.has_met = True
        answer = Offer(replica.steps, state, *self.assignment.to_json(), members=[self._member])
        for name in wants.keys() - near.keys():
            offer = answer._replace(state="" if name in waiting else state)
            yield from post_offer(name, offer)
        if not near:
            return
        group = self.group or (yield from self._found_group(costs))
        admitted = [(want.machine, want.incarnation) for want in near.values()]
        members = [*sorted(group.members.items()), *admitted]
        answer = answer._replace(group=group.name, exchange=group.index, members=members)
        for name, want in near.items():
            offer = answer._replace(state="" if name in equal else state, choice=self.choice)
            if not (yield from post_offer(name, offer)):
                # It has withdrawn, and the other newcomers have been told to expect it.
                yield from StepGroup(group.name, want.machine, {}, group.index).leave()
        self._orders = Orders(admitted)

    def _found_group(self, costs: StepCosts) -> StoreCoroutine[StepGroup]:
        for name in sorted(filter(_GROUP_NAME.fullmatch, (yield Names("steps")))):
            yield from remove_folder(f"steps/{name}")  # The last frames of an earlier group.
        name = self._driver.system.random_bytes(4).hex()
        self.group = StepGroup(name, self._machine, {self._machine: self._identity.incarnation}, 0)
        bits = max(best_bits(costs, self._may_be_local), min(BITS))
        # A probe is short, so a large gradient gets more bits only once steps have shown the link.
        if costs.entries > SMALL_GRADIENT:
            bits = min(bits, SAFE_BITS)
        # A machine that comes back finds the bits that steps have chosen.
        self.choice = self.choice.afresh() if self._has_chosen else Choice(bits)
        self._has_chosen = True
        self._writer.group_begins((yield from now()))
        yield from self._post_bid(Standing.IN_GROUP)
        return self.group

    # An exchange.

    def exchange(
        self, own: StepFrame, body_bytes: int, work: Workload
    ) -> StoreCoroutine[dict[int, StepFrame]]:
        """Returns the frames of all members; only this machine's if it has become alone.

        Raises:
            ConfigError: this machine keeps needing a new state.
        """
        group = self.group
        assert group is not None
        link = self._link_report(group)
        own = own._replace(header=own.header._replace(link=link, orders=self._orders))
        frames = {self._machine: own}
        try:
            began = yield from now()
            yield from group.post(own.sealed(group.address(self._machine)))
            ahead = self._own_buckets()
            times = ahead.wait(began, self._link.trip) if ahead else AheadTimes()
            frames = yield from self._collect_frames(group, own, body_bytes)
            yield from self._after_exchange(group, frames, work)
            if own.header.gradient.is_sent:
                yield from self._link.exchange_ends(times, group.link_seconds, body_bytes)
        except Dropped:
            log_warning(
                "machine-away",
                "this machine has lost the others amid a step, and takes it on its own part. It "
                "meets them again before the next one",
            )
            self.group = None
        except FrameError as error:
            yield from unless_stopped(self.refuse_frames(error))
        except Stopped as error:
            self._lose_listener(error)
        self._admitted_by = None
        if self.group is None and len(frames) == 1 and not self.why_local:
            self.take_whole_steps()
        return frames

    def _link_report(self, group: StepGroup) -> LinkReport:
        per_byte, overlap, _ = self._link.quickest
        notes = self._notes.count if self._notes and self._notes.folder == group.folder else 0
        exchanges = self._replica.outlook().exchanges
        latency = (exchanges + notes) * self._link.trip
        costs = self._replica.costs(2)
        is_fixed = not self._may_be_local
        return LinkReport(
            latency, per_byte, costs.round, costs.entries, is_fixed, *overlap, exchanges
        )

    def _collect_frames(
        self, group: StepGroup, own: StepFrame, body_bytes: int
    ) -> StoreCoroutine[dict[int, StepFrame]]:
        def collect(members: Mapping[int, int]) -> StoreCoroutine[dict[int, StepFrame]]:
            frames = {}
            for machine, data in (yield from group.collect(members, self)).items():
                frame = read_frame(data, group.address(machine), own, body_bytes)
                ahead = yield from group.buckets_of(machine, frame.header.gradient.ahead, self)
                if ahead is not None:
                    frames[machine] = frame._replace(ahead=ahead)
            return frames

        leader = group.leader if self._admitted_by is None else self._admitted_by
        frames = {self._machine: own} | (yield from collect(group.members))
        if leader not in frames:
            if self._admitted_by is not None:  # No other member knows of this machine.
                raise Dropped
            return frames
        # The leader's frame names the newcomers, so the members agree on them.
        admitted = frames[leader].header.orders.admitted
        new = {m: each for m, each in admitted if m not in group.members}
        group.members |= new
        return frames | (yield from collect(new))

    def _after_exchange(
        self, group: StepGroup, frames: Mapping[int, StepFrame], work: Workload
    ) -> StoreCoroutine[None]:
        """All members derive the same from the same frames."""
        headers = {machine: frame.header for machine, frame in sorted(frames.items())}
        admitted = {m for header in headers.values() for m, _ in header.orders.admitted}
        too_slow = self._choose_bits(headers)
        reports = {m: header.report for m, header in headers.items() if m not in too_slow}
        self.assignment = replan(self.assignment.forgetting(admitted), reports, work, H=1)
        self.assignment = self.assignment._replace(plans=self.assignment.plans[-KEPT_PLANS:])
        for header in headers.values():
            self._follow_orders(header.orders)
        too_slow |= {*self.assignment.newest.members} - {*self.assignment.awaited}
        broken = self._compare(headers, has_newcomers=bool(admitted))
        staying = headers.keys() - too_slow - broken.keys()
        if self._machine in too_slow:
            yield from self._stand_by(staying, self._cost_of_retry(headers, work))
        elif self._machine in staying:
            self._expected = set(broken)
        else:
            self._expected = staying
            self._is_outdated = True
        if len(staying) < 2 or self._machine not in staying or self.why_local:
            self.group = None
        yield from group.exchange_ends(staying)
        if self.why_local:
            yield from declare_local(self.why_local)
        elif self.group is None:
            standing = Standing.STANDS_BY if self._is_outdated else Standing.ALONE
            yield from self._post_bid(standing)
        if self._machine in broken:
            yield from self._count_break(broken[self._machine])

    def _cost_of_retry(self, headers: Mapping[int, StepHeader], work: Workload) -> float:
        """Returns the seconds for which this machine would hold up the others to be timed again."""
        is_typed = any(header.report.speed for header in headers.values())
        plan = self.assignment.newest
        if self._machine in plan.members and (is_typed or len(plan.takers) == work.cut.capacity):
            return math.inf  # No timing would give it a share.
        own = headers[self._machine]
        transfer = admission.STATE_BYTES * own.link.entries * self._link.probed.down
        return transfer + MIN_STEPS * own.report.seconds

    def _choose_bits(self, headers: Mapping[int, StepHeader]) -> set[int]:
        """Returns the members that must stand by for their slow links."""
        seconds = [each.report.seconds for each in headers.values() if each.gradient.divisor]
        if len(seconds) < 2 or not all(seconds):
            return set()
        costs = self.costs = admission.costs_in(headers)
        exchanges = max(1, *(each.link.exchanges for each in headers.values()))
        elapsed = costs.seconds(self.choice.bits) / exchanges
        self.choice = self.choice.after_step(costs, _may_be_local(headers), elapsed)
        if not self.choice.is_too_slow:
            return set()
        self.choice = self.choice.afresh()
        machine = admission.dispensable_member(headers)
        if machine is None:
            self.why_local = why_local(costs)
            return set()
        self._log_slow_link(
            machine, f"{why_local(costs)}, and {NO_GAIN}", admission.MIN_SLOW_PROBES
        )
        self._link.has_failed_steps |= machine == self._machine
        return {machine}

    def _follow_orders(self, orders: Orders) -> None:
        self.why_local = self.why_local or orders.why_local
        if orders.stop:
            self._channel.halt()

    def _compare(self, headers: Mapping[int, StepHeader], has_newcomers: bool) -> Mapping[int, str]:
        """Returns the members that must ask for a new state, each with the reason."""
        drift = drift_in({machine: header.check for machine, header in headers.items()})
        if drift is not None and self.repairs.writes_buffers(drift) and _may_be_local(headers):
            self.why_local = self.why_local or WRITES_BUFFERS
        self.repairs.exchange_ends(drift, has_newcomers)
        if drift is None or self.why_local:
            return {}
        for machine, why in drift.broken.items():
            log_warning("machines-differ", "machine %d gets a new state, since %s", machine, why)
        return drift.broken

    def _count_break(self, why: str) -> StoreCoroutine[None]:
        times = self._broken_at
        times.append((yield from now()))
        if len(times) == MAX_BREAKS and times[-1] - times[0] < BREAK_SECONDS:
            yield from self.leave()
            raise ConfigError(
                f"this machine leaves the run, since it has needed a new state {MAX_BREAKS} times: "
                f"{why}. Give it the precision of the others, and try it with `thinwire doctor`"
            )

    def refuse_frames(self, error: FrameError) -> StoreCoroutine[None]:
        """Leaves a group whose frames cannot be applied. Local steps compare the machines anew."""
        group = self.group
        self.group = None
        self.why_local = str(error)
        yield from declare_local(self.why_local)
        if group is not None:
            yield from group.leave()
            group.index += 1  # It may have posted in this exchange.
            yield from group.leave()

    def _lose_listener(self, error: Stopped) -> None:
        self.group = None
        self._bid = None
        self._stands_by_for = set()
        self._is_outdated = False
        if isinstance(error, Offline):
            log_warning(
                "unreachable",
                "%s, so this machine continues alone, and finishes the training if need be", error,
            )  # fmt: skip

    # Between two steps.

    def repair(self, occasion: Occasion, weights: Weights) -> StoreCoroutine[Weights]:
        """Returns the leader's tensors, if they are to replace these; see repair.py."""
        group = self.group
        if group is None or self._admitted_by is not None or self._outage is not None:
            return {}
        per_byte = self.costs.link.per_byte
        try:
            return (yield from self.repairs.repair(group, self, occasion, weights, per_byte))
        except Dropped:
            pass  # The next exchange finds that, too.
        except Stopped as error:
            self._outage = error
        return {}

    # What an exchange asks while it waits.

    def is_gone(self, machine: int, incarnation: int, waited: float) -> bool:
        """Returns whether to give up a member whose frame has not come in so many seconds."""
        peer = self._channel.view().peers.get(machine)
        if peer is None or peer.incarnation != incarnation or peer.state == "stopping":
            return waited > PAUSE_TIMEOUT  # A heartbeat lags, and a script may take a last step.
        if peer.state not in RUNNING or peer.is_hung:
            return True
        # Its script may have lost the listener, although its launcher has not.
        return waited > DEFAULT_WAIT and (bool(peer.alone) or not peer.trains)

    def check_listener(self) -> StoreCoroutine[None]:
        """Raises `Dropped` if the listener has lost its memory."""
        if self._bid not in bids_in((yield Names(BIDS))):
            raise Dropped

    # The end.

    def store_trained_model(self) -> StoreCoroutine[None]:
        """Stores the weights after a training: for machines that are behind, and for an export."""
        view = self._channel.view()
        leads = self.group is None or self.group.leader == self._machine
        if leads and view.is_connected and (self.has_met or is_wanted(view)):
            yield from self._writer.store("weights", is_last=True)

    def leave(self) -> StoreCoroutine[None]:
        """Tells the others that this script has ended."""
        group = self.group
        self.group = None
        if group is not None:
            yield from group.leave()
        if self._bid is not None and self._channel.view().is_connected:
            yield Remove((self._bid.name,))
        self._bid = None


def is_wanted(view: ClusterView) -> bool:
    """Returns whether anybody may want the state of a machine that trains alone."""
    has_partners = any(peer.state in RUNNING and peer.trains for peer in view.peers.values())
    return view.is_connected and (has_partners or view.stop or view.wants_model)


def _may_be_local(headers: Mapping[int, StepHeader]) -> bool:
    return not any(header.link.is_fixed for header in headers.values())


def _better_than(own: Bid, bids: Mapping[int, Bid]) -> list[Bid]:
    return [bid for bid in bids.values() if bid.strength > own.strength]
