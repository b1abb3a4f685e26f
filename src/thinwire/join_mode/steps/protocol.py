"""One machine's part in synchronous steps.

When a step's gradient is complete, it calls `meet`, and then `exchange` if it is in a group.

    alone --- a machine with a worse bid asks ------> leads a group <---+
      |                                                                 | the leader has left
      +------ a better bid: it asks, and gets a state ---> is a member --+
      ^                                                        |
      +-- it was dropped, or all others are gone, or the listener has lost its memory

A machine that is alone takes the plain script's steps. One that is too slow for a share stands by,
with its state, until the others are gone or have finished.

The class touches no clock, socket or file, so tests/simulator runs it unchanged.
"""

from __future__ import annotations

import json
import math
import re
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median_low
from typing import Any, Literal, NamedTuple, Protocol

from thinwire.algorithm.routes import MeasuredLink, Route
from thinwire.algorithm.waits import Wait
from thinwire.base.log import LOG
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
from thinwire.bucket.link_probe import probe_link
from thinwire.bucket.manifests import DEFAULT_WAIT
from thinwire.errors import FrameError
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
from thinwire.join_mode.steps.ahead import AheadTimes, BucketsAhead
from thinwire.join_mode.steps.choice import (
    LOCAL,
    SAFE_BITS,
    Choice,
    HiddenTransfer,
    StepCosts,
    best_bits,
    sizes_of_probe,
    why_local,
)
from thinwire.join_mode.steps.frames import LinkReport, Orders, StepFrame, StepHeader, read_frame
from thinwire.join_mode.steps.group import MAX_POLL, Dropped, StepGroup, remove_folder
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
    read_offer,
    read_wants,
    read_why_local,
)
from thinwire.join_mode.steps.notes import Notes
from thinwire.join_mode.steps.states import (
    Steps,
    TrainingState,
    read_newest_state,
    read_state,
    store_state,
)
from thinwire.replica.fingerprints import may_be_same

PROBE_ERROR = 2.0
"""A link may be so many times as fast as its probe."""
ASK_TIMEOUT = 30.0
"""Seconds for which the machine with the best bid waits for another one to ask."""
MIN_GAP = 4
MAX_GAP_SECONDS = 10.0
"""A group waits for a script that must run through so many steps, or steps of so many seconds."""
CHECK_INTERVAL = 64
"""Exchanges from one comparison of checksums to the next."""
STORE_INTERVAL = 120.0
STORE_SHARE = 0.02
"""A group stores its state after so many seconds, but for no more than this share of its time."""
MAX_REPAIRS = 8
"""If weights have differed so often, the run takes local steps."""
SMALL_GRADIENT = 1 << 16
"""Entries."""
KEPT_TIMES = 5
MIN_TIMED_BYTES = 1 << 16
"""The time of a smaller body shows how busy the hosts are, and not the link's rate."""
_GROUP_NAME = re.compile("[0-9a-f]{8}")
WRITES_BUFFERS = "the model's forward pass writes buffers that depend on its samples"
HAS_ROUNDS = "the run has taken local steps before"


Content = Literal["weights", "state", "export"]
"""What is stored: the trained weights and the buffers; also the optimizers' state; or also the
frozen weights."""


class Replica(Protocol):
    """What the protocol needs of a script's training."""

    can_skip: bool
    """Whether its script can skip steps."""

    @property
    def steps(self) -> Steps:
        """Those that its script has taken."""

    @property
    def position(self) -> int:
        """The steps that are in its weights."""

    def digest(self) -> int:
        """Returns a checksum of its weights, its optimizers' state, and its codecs' sizes."""

    def has_plain_state(self) -> bool:
        """Returns whether its optimizers' state consists of plain data and raw tensors."""

    def frozen(self) -> Mapping[str, str]:
        """Returns the fingerprints of its frozen tensors."""

    def entries(self, content: Content) -> dict[str, Any]:
        """Returns those of its `TrainingState`."""

    def costs(self, machines: int) -> StepCosts:
        """Returns what a step of so many machines would cost, without a link."""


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
        self._identity = identity
        self._machine = identity.machine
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
        # The leader that has admitted it, until their first exchange.
        self._admitted_by: int | None = None
        self._orders = Orders()
        self._link = MeasuredLink(0.0, 0.0, 0.0)
        self._has_probed = identity.listens
        self._timings: deque[tuple[float, HiddenTransfer]] = deque(maxlen=KEPT_TIMES)
        self._ahead: BucketsAhead | None = None
        self._notes: Notes | None = None
        # An outage that a note has met, and for which the step must not wait a second time.
        self._outage: Stopped | None = None
        self._next_store = math.inf
        self._has_served_export = False
        self._repairs = 0
        driver.offline_after = OFFLINE_AFTER
        driver.has_joined = True

    def is_needed(self, view: ClusterView) -> bool:
        """Returns whether `meet` has anything to do."""
        is_waiting = self._has_state or self._stands_by_for or self._expected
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
        """Finds this machine's group for the step under way, and admits newcomers to it."""
        catch_up: CatchUp | None = None
        self._orders = Orders()
        try:
            catch_up = yield from self._meet()
        except Stopped as error:
            self._lose_listener(error)
        finally:
            self.transfers.end()
        self._is_new = False
        self._expected = set()
        if self.group is None and catch_up is None and not self.why_local:
            self.take_whole_steps()
        return catch_up

    def _meet(self) -> StoreCoroutine[CatchUp | None]:
        outage = self._outage
        self._outage = None
        if outage is not None:
            raise outage
        while True:
            if self.group is None and (catch_up := (yield from self._find_group())):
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
        has_waited = self._is_new or self._has_state or bool(self._stands_by_for)
        while not self.why_local:
            bids = yield from self._read_bids()
            if not self._stands_by_for <= bids.keys():
                self._stands_by_for = set()
            rivals = yield from self._rivals(bids)
            if want and (offer := (yield from read_offer(want))) is not None:
                if catch_up := (yield from self._accept(want, offer)):
                    return catch_up
                want = ""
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
        if state is None:
            if self._is_new and not self._replica.position:
                refuse_after_end(self._channel.view().peers)
            return None
        if not self.why_local:
            self.take_whole_steps()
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
        is_waiting = self._stands_by_for or self._has_state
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
        if self._has_probed:
            return
        self._has_probed = True
        noise = self._driver.system.random_bytes
        sizes = sizes_of_probe(self._replica.costs(2).entries)
        prefix = f"probes/{noise(4).hex()}"
        self._link = yield from probe_link(prefix, sizes, noise, self._driver.store.connections)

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
            link=self._link,
        )
        name = f"{self._machine}.{self._driver.system.random_bytes(4).hex()}"
        yield Create(f"{WANTS}/{name}", json.dumps(want).encode())
        return name

    def _accept(self, want: str, offer: Offer) -> StoreCoroutine[CatchUp | None]:
        """Follows an offer; returns None if its state cannot be read."""
        yield Remove((f"{WANTS}/{want}",))
        yield Remove((f"{OFFERS}/{want}",))
        members = dict(offer.members)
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
            self._has_state = False
            yield from self._post_bid(Standing.IN_GROUP)
        return CatchUp(offer.steps, state)

    # The leader, which a machine that is alone is, too.

    def _lead(self) -> StoreCoroutine[bool]:
        """Returns False if a better bid has come meanwhile."""
        view = self._channel.view()
        why_local = self.why_local or (yield from read_why_local())
        wants = {} if why_local else (yield from self._await_wants())
        if wants is None:
            return False
        if wants:
            yield from self._probe()
        if wants and (why_local := self._why_not_admitted([*wants.values()])):
            yield from declare_local(why_local)
        elif wants:
            yield from self._admit(wants)
        is_asked = view.wants_model and not self._has_served_export
        self._has_served_export = view.wants_model
        stop = view.stop and not self._channel.has(HALTED)
        is_due = self.group is not None and (yield from now()) > self._next_store
        if (is_asked or stop or is_due) and not why_local:
            yield from self.store_state("export" if is_asked else "state")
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
        links = [MeasuredLink(*want.link) for want in wants] + [self._link]
        slowest = MeasuredLink(*map(max, zip(*links, strict=True)))
        per_byte = Route("listener", machines).wait([slowest]).per_byte
        return self._replica.costs(machines)._replace(link=Wait(slowest.trip, per_byte))

    def _why_not_admitted(self, wants: Sequence[Want]) -> str:
        """Returns why the run must take local steps with these machines; "" if it need not."""
        if not self._replica.has_plain_state():
            return "the optimizer's state has classes that only a pickle could send"
        own = self._replica.frozen()
        for want in wants:
            for name in sorted(own.keys() & want.frozen.keys()):
                if not may_be_same(own[name], want.frozen[name]):
                    return f"machine {want.machine} has another frozen tensor {name!r}"
        costs = self._costs_with(wants)
        # Local steps are for good, and a probe is slowed by TCP's start. So in doubt steps decide.
        at_best = costs._replace(link=Wait(costs.link.latency, costs.link.per_byte / PROBE_ERROR))
        return why_local(costs) if best_bits(at_best, self._may_be_local) == LOCAL else ""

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
        state = ""
        if wants.keys() - equal - waiting:
            state = yield from self.store_state()
        self.has_met = True
        answer = Offer(replica.steps, state, *self.assignment.to_json())
        for name in wants.keys() - near.keys():
            offer = answer._replace(state="" if name in waiting else state)
            yield Create(f"{OFFERS}/{name}", json.dumps(offer).encode())
        if not near:
            return
        group = self.group or (yield from self._found_group(costs))
        admitted = [(want.machine, want.incarnation) for want in near.values()]
        members = [*sorted(group.members.items()), *admitted]
        answer = answer._replace(group=group.name, exchange=group.index, members=members)
        for name, want in near.items():
            offer = answer._replace(state="" if name in equal else state, choice=self.choice)
            if not (yield Create(f"{OFFERS}/{name}", json.dumps(offer).encode())):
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
        self.choice = Choice(bits if costs.entries <= SMALL_GRADIENT else min(bits, SAFE_BITS))
        self._next_store = min(self._next_store, (yield from now()) + STORE_INTERVAL)
        yield from self._post_bid(Standing.IN_GROUP)
        return self.group

    def store_state(self, content: Content = "state") -> StoreCoroutine[str]:
        """Stores this machine's state, and returns its name."""
        began = yield from now()
        state = TrainingState(self._replica.steps, self._replica.entries(content))
        token = self._driver.system.random_bytes(4).hex()
        name = yield from store_state(state, token, partial(self.transfers.update, "state"))
        self.transfers.end()
        time = yield from now()
        self._next_store = time + max(STORE_INTERVAL, (time - began) / STORE_SHARE)
        return name

    # An exchange.

    @property
    def is_check_due(self) -> bool:
        """Whether the next frame must have checksums."""
        assert self.group is not None
        # The first few serve a script with several optimizers, and one that differs at once.
        return self.group.index < 4 or self.group.index % CHECK_INTERVAL == 0

    def exchange(
        self, own: StepFrame, body_bytes: int, work: Workload
    ) -> StoreCoroutine[dict[int, StepFrame]]:
        """Returns the frames of all members; only this machine's if it has become alone."""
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
            if body_bytes >= MIN_TIMED_BYTES and not self._identity.listens:
                self._take_times(times, group.link_seconds, body_bytes)
            yield from self._after_exchange(group, frames, work)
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
        per_byte, overlap = median_low(self._timings or [(self._link.up, HiddenTransfer())])
        notes = self._notes.count if self._notes and self._notes.folder == group.folder else 0
        latency = (1 + notes) * self._link.trip
        costs = self._replica.costs(2)
        is_fixed = not self._may_be_local
        return LinkReport(latency, per_byte, costs.round, costs.entries, is_fixed, *overlap)

    def _take_times(self, ahead: AheadTimes, link_seconds: float, body_bytes: int) -> None:
        transfer = ahead.hidden + max(0.0, link_seconds - self._link.trip)
        overlap = HiddenTransfer(ahead.window, ahead.hidden / transfer if transfer else 0.0)
        self._timings.append((transfer / body_bytes, overlap))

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
        reports = {machine: header.report for machine, header in headers.items()}
        self.assignment = replan(self.assignment, reports, work, H=1)
        self.assignment = self.assignment._replace(plans=self.assignment.plans[-KEPT_PLANS:])
        self._choose_bits(headers)
        for header in headers.values():
            self._follow_orders(header.orders)
        plan = self.assignment.newest
        too_slow = {*plan.members} - {*self.assignment.awaited}
        differing = self._compare(headers)
        staying = headers.keys() - too_slow - differing
        if self._machine in too_slow:
            self._stands_by_for = staying
        elif self._machine in staying:
            self._expected = differing
        else:
            self._expected = staying
        if len(staying) < 2 or self._machine not in staying or self.why_local:
            self.group = None
        yield from group.exchange_ends(staying)
        if self.why_local:
            yield from declare_local(self.why_local)
        elif self.group is None:
            standing = Standing.STANDS_BY if self._stands_by_for else Standing.ALONE
            yield from self._post_bid(standing)

    def _choose_bits(self, headers: Mapping[int, StepHeader]) -> None:
        seconds = [each.report.seconds for each in headers.values() if each.gradient.divisor]
        if len(seconds) < 2 or not all(seconds):
            return
        links = [each.link for each in headers.values()]
        link = LinkReport(*map(max, zip(*links, strict=True)))
        slowest = max(links, key=lambda each: each.per_byte)
        wait = Wait(link.latency, link.per_byte)
        overlap = HiddenTransfer(slowest.overlap_seconds, min(1.0, slowest.overlap_share))
        self.costs = StepCosts(max(seconds), wait, link.entries, link.round_seconds, overlap)
        choice = self.choice.after_step(self.costs, may_be_local=not link.is_fixed)
        if choice.bits == LOCAL:
            self.why_local = why_local(self.costs)
            return
        if choice.bits != self.choice.bits:
            self._timings.clear()
        self.choice = choice

    def _follow_orders(self, orders: Orders) -> None:
        self.why_local = self.why_local or orders.why_local
        if orders.stop:
            self._channel.halt()

    def _compare(self, headers: Mapping[int, StepHeader]) -> set[int]:
        """Returns the machines whose weights are not the leader's. They ask for its state."""
        checksums = {machine: header.checksums for machine, header in headers.items()}
        first = checksums[min(checksums)]
        if len({each.buffers for each in checksums.values()}) > 1:
            self.why_local = self.why_local or WRITES_BUFFERS
        differing = {m for m, each in checksums.items() if each.weights != first.weights}
        if not differing or self.why_local:
            return set()
        self._repairs += 1
        if self._repairs >= MAX_REPAIRS:
            # Their arithmetic differs, or the script writes weights by its own samples.
            self.why_local = "the machines' weights keep drifting apart"
            return set()
        LOG.info(
            "the weights of machines %s differ from those of machine %d, and are replaced",
            sorted(differing), min(checksums),
        )  # fmt: skip
        return differing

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
        if isinstance(error, Offline):
            log_warning(
                "unreachable",
                "%s, so this machine continues alone, and finishes the training if need be", error,
            )  # fmt: skip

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
            yield from self.store_state("weights")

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


def _better_than(own: Bid, bids: Mapping[int, Bid]) -> list[Bid]:
    return [bid for bid in bids.values() if bid.strength > own.strength]
