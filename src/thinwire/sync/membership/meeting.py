"""The rendezvous (or *meeting*) in which machines find each other for synchronous steps.

A *bid* says how advanced a machine's model is. A *want* is a request to be admitted to a group, and
an *offer* is the answer. An *incarnation* is one start of a machine. The coroutines yield requests
such as `Create` to the store that one machine, the *listener*, serves. It holds these objects:

    steps/bids/2.81723.1.120    the `Bid` of machine 2; it holds only `PROTOCOL`
    steps/wants/2.5e0c1d2f      a `Want`: machine 2 waits to be admitted
    steps/offers/2.5e0c1d2f     the leader's `Offer` in answer, unless the machine has withdrawn
    steps/local                 why the run takes local steps

The machine with the best bid keeps training, and all others ask it for its state. The store creates
an answer only once, so a machine is admitted once at most, and never after it has withdrawn.

A group's bid is the best, whatever its step count. If a more advanced machine asks, the group
dissolves, and its members bid as single machines. Of two groups, the one with the higher machine
numbers dissolves first. So the most advanced model wins, and does not change during a comparison.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, NamedTuple

from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import RUNNING, Channel, Peer
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import Create, Names, Remove, StoreCoroutine, get
from thinwire.sync.state.states import Steps, steps_in

BIDS = "steps/bids"
WANTS = "steps/wants"
OFFERS = "steps/offers"
LOCAL_STEPS = "steps/local"
HAS_ROUNDS = "the run has taken local steps before"
PROTOCOL = b"18"
"""The content of a bid. Raise it when members of two releases would not understand each other."""
WITHDRAWN = b"withdrawn"
STREAMED = "streamed"
"""Stands for the path of a state that the leader sends over a connection; see state/stream.py."""
_BID_NAME = re.compile(r"(\d{1,5})\.(\d{1,12})\.([0-2])\.(\d{1,18})")


class Standing(IntEnum):
    """A machine's status: idle, training alone, or in a group. A higher value is a better bid."""

    STANDS_BY = 0
    ALONE = 1
    IN_GROUP = 2


class Bid(NamedTuple):
    """A machine's claim to have the run's state.

    Args:
        machine, incarnation: identify the bidder.
        standing: see `Standing`.
        position: the number of steps in the machine's state when it made the bid.
    """

    machine: int
    incarnation: int
    standing: int
    position: int

    @property
    def name(self) -> str:
        """The name of the bid's object in the store."""
        return f"{BIDS}/{self.machine}.{self.incarnation}.{self.standing:d}.{self.position}"

    @property
    def strength(self) -> tuple[int, int, int]:
        """The key by which bids are compared. The largest key wins."""
        return self.standing, self.position, -self.machine


def can_answer(peer: Peer) -> bool:
    """Returns whether another machine's script is running, and has not stalled."""
    return peer.state in RUNNING and not peer.is_stalled


class Bidder:
    """Maintains one machine's bid in the store. `local_bid` is None while the store lacks it."""

    def __init__(self, identity: MachineId, channel: Channel) -> None:
        self.local_bid: Bid | None = None
        self._identity = identity
        self._channel = channel
        self._protocols: dict[tuple[int, int], bytes] = {}  # By machine and incarnation.

    def read(self) -> StoreCoroutine[dict[int, Bid]]:
        """Returns the best bid of each other machine that can answer."""
        matches = map(_BID_NAME.fullmatch, (yield Names(BIDS)))
        bids = [Bid(*map(int, match.groups())) for match in matches if match]
        if self.local_bid not in bids:
            self.local_bid = None
        # An outage may have kept this machine from removing an earlier bid.
        machine = self._identity.machine
        if stale := [bid.name for bid in bids if bid.machine == machine and bid != self.local_bid]:
            yield Remove(tuple(stale))
        peers = self._channel.view().peers
        running = {m: peer.incarnation for m, peer in peers.items() if can_answer(peer)}
        valid = (bid for bid in bids if running.get(bid.machine) == bid.incarnation)
        # A machine has two bids while it replaces one. The stronger comes last, and so is kept.
        return {bid.machine: bid for bid in sorted(valid, key=lambda bid: bid.strength)}

    def incompatible_machines(self, bids: Mapping[int, Bid]) -> StoreCoroutine[list[int]]:
        """Returns the machines whose synchronous steps have another protocol."""
        for bid in bids.values():
            key = bid.machine, bid.incarnation
            if key not in self._protocols and (data := (yield from get(bid.name))) is not None:
                self._protocols[key] = data
        return [
            m
            for m, bid in bids.items()
            if self._protocols.get((bid.machine, bid.incarnation), PROTOCOL) != PROTOCOL
        ]

    def post(self, standing: Standing, position: int) -> StoreCoroutine[None]:
        """Replaces this machine's bid."""
        old_bid = self.local_bid
        bid = Bid(self._identity.machine, self._identity.incarnation, standing, position)
        if bid != old_bid:
            yield Create(bid.name, PROTOCOL)
            self.local_bid = bid
            if old_bid is not None:
                yield Remove((old_bid.name,))

    def is_in_store(self) -> StoreCoroutine[bool]:
        """Returns whether the store still has this machine's bid, and forgets the bid otherwise."""
        bid = self.local_bid
        if bid is not None and bid.name.rpartition("/")[2] not in (yield Names(BIDS)):
            self.local_bid = None
        return self.local_bid is not None

    def is_outbid(self, bids: Mapping[int, Bid]) -> bool:
        """Returns whether any of the given bids is better than this machine's bid."""
        local_bid = self.local_bid
        return local_bid is not None and any(
            bid.strength > local_bid.strength for bid in bids.values()
        )

    def withdraw(self) -> StoreCoroutine[None]:
        """Removes this machine's bid."""
        if self.local_bid is not None and self._channel.view().is_connected:
            yield Remove((self.local_bid.name,))
        self.local_bid = None


class Want(NamedTuple):
    """A machine's request to be admitted, which the leader answers with an `Offer`.

    Args:
        machine, incarnation: identify the machine that asks.
        position: the number of steps that the machine's script has taken.
        digest: a checksum of its weights and its optimizers' state.
        signature: see `Replica`.
        can_skip: whether its script can skip steps; else it must run through them.
        has_state: whether the machine has already been given a state.
        link: a `MeasuredLink` to the listener.
        is_listener: whether the machine is the listener, which is never told to stand by.
        was_too_slow: see `Member`.
        has_own_loop, min_bits: see `Setup`.
        trained: the number of steps that the machine's weights have been trained for.
        has_own_model: whether those weights may replace the group's, if they are more advanced.
        lineage: the branches of those weights' `Lineage`.
        needs_stored_state: whether the last stream of a state to this machine has failed.
    """

    machine: int
    incarnation: int
    position: int
    digest: int
    signature: Mapping[str, str]
    can_skip: bool
    has_state: bool
    link: Sequence[float]
    is_listener: bool = False
    was_too_slow: bool = False
    has_own_loop: bool = False
    min_bits: float = 0.0
    trained: int = 0
    has_own_model: bool = False
    lineage: Sequence[Any] = ()
    needs_stored_state: bool = False


class Offer(NamedTuple):
    """The leader's answer to a `Want`.

    Args:
        steps: the leader's step counts, which the machine's script must catch up with.
        state: the path of the state to load, or `STREAMED`; "" if the machine needs no state.
        plans, planner: the group's `Assignment`.
        leader: the leader's machine number.
        view: the `View` in which the machine takes part; empty if its script is too far behind,
            and must ask again.
        bits, guard: the group's width, and its `Guard`.
        why_refused: the reason why the machine cannot be given the state; otherwise "".
        why_later: the reason why the machine must stand by and ask again; otherwise "".
        lineage: the branches of the state's `Lineage`.
        discarded: the number of the machine's own steps that the state lacks.
        why_alone: the reason why the leader admits no machine any more; otherwise "".
        seconds_to_wait: with `why_later`, when the machine should ask again; None to back off.
    """

    steps: Steps
    state: str = ""
    plans: Sequence[Any] = ()
    planner: Sequence[Any] = ()
    leader: int = 0
    view: Sequence[Any] = ()
    bits: float = 0.0
    guard: Sequence[Any] = ()
    why_refused: str = ""
    why_later: str = ""
    lineage: Sequence[Any] = ()
    discarded: int = 0
    why_alone: str = ""
    seconds_to_wait: float | None = None


def read_wants(bids: Mapping[int, Bid]) -> StoreCoroutine[dict[str, Want]]:
    """Returns the unanswered wants of the machines that have these bids, keyed by name."""
    names = yield Names(WANTS)
    answered = (yield Names(OFFERS)) if names else []
    wants = {}
    for name in sorted({*names} - {*answered}):
        data = yield from get(f"{WANTS}/{name}")
        with suppress(ValueError, TypeError):
            want = Want(*json.loads(data or b""))
            bid = bids.get(want.machine)
            # A group member's want is stale: it was left in a store that had become unreachable.
            if bid and bid.incarnation == want.incarnation and bid.standing != Standing.IN_GROUP:
                wants[name] = want
    return wants


def read_offer(name: str) -> StoreCoroutine[Offer | None]:
    """Returns the answer to a want; None if there is none yet."""
    data = yield from get(f"{OFFERS}/{name}")
    if data is None or data == WITHDRAWN:
        return None
    steps, *rest = json.loads(data)
    return Offer(steps_in(steps), *rest)


def post_offer(name: str, offer: Offer) -> StoreCoroutine[bool]:
    """Answers a want; returns False if its machine has withdrawn it."""
    return bool((yield Create(f"{OFFERS}/{name}", json.dumps(offer).encode())))


def log_discarded(machine: int, steps: int, leader: int, position: int) -> None:
    """Logs that a machine's last `steps` steps are discarded for a leader's model at `position`."""
    if steps:
        log_warning(
            "machine-away",
            "the more advanced model is kept: that of machine %d at step %d. This discards %d %s "
            "that machine %d has taken without it",
            leader, position, steps, "step" if steps == 1 else "steps", machine,
        )  # fmt: skip


def declare_local(reason: str) -> StoreCoroutine[None]:
    """Tells all machines that the run takes local steps."""
    yield Create(LOCAL_STEPS, reason.encode())


def read_why_local() -> StoreCoroutine[str]:
    """Returns why the run takes local steps; "" if it does not."""
    if "local" not in (yield Names("steps")):  # A listing of a followed folder costs no request.
        return ""
    return ((yield from get(LOCAL_STEPS)) or b"").decode(errors="replace")
