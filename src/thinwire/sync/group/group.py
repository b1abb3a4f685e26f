"""Runs one member's gradient exchanges with its group, and handles members that fail.

An *exchange* is one all-reduce. A *view* lists the group's members from some exchange on, and its
*token* is a checksum that identifies it. A *frame* is the metadata that a member sends beside its
gradient, and a *note* is a small message between two exchanges. The *listener* is the machine that
serves the run's store. A `StoreCoroutine` yields requests to that store, or a `Pause`, and its
caller's `Driver` carries them out.

While nothing fails, a member only sends messages and waits for messages, in `_wait`. It *votes* in
the store to give up its view when a connection has ended, when the heartbeats show a member as
gone, or when another has voted. All members then agree on a new view (see view.py), and continue in
it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from thinwire.base.host import Bytes
from thinwire.base.wait_log import WaitLog
from thinwire.coordination.store.calls import Pause, StoreCoroutine, now
from thinwire.coordination.store.driver import Driver
from thinwire.sync.costs.routes import Routes, best_routes
from thinwire.sync.group.mailbox import Mailbox, MailOfAttempt
from thinwire.sync.group.quorum import (
    MAX_POLL,
    RECONNECT_SECONDS,
    VOTE_TIMEOUT,
    Quorum,
    mark_as_left,
)
from thinwire.sync.group.view import Members, View, Vote
from thinwire.sync.reducer.frames import Frames, Mismatch, StepFrame
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.reduction import Contribution, Reduction, Roles
from thinwire.transport.peers.messages import Connection, Kind, Message, Network, Tag

POLL_INTERVAL = 0.1
"""The seconds between two polls of the listener and the heartbeats, while messages keep coming."""
DEVICE_POLL = 1e-4
"""The seconds between two polls of a GPU. A blocking wait would leave arriving shards unsummed."""
QUIET_SECONDS = 8.0
"""A connection without any traffic for this long is given up if there is a second sign of a fault:
its member's heartbeats are overdue, or the listener through which it was made has been replaced."""
MAX_FAILED_CONNECTS = 5
"""A member counts as unreachable once connections to it have failed in this many views in a row."""


class Exchanged(NamedTuple):
    """A completed exchange: all frames, the token of its view, and the messages received."""

    frames: Frames
    view: int
    received: Sequence[Message]


class StepGroup:
    """One machine's side of a group. Any coroutine may raise `Dropped`, if a new view omits it.

    In each step, `Manager` may call `begin_early`, and then calls `exchange`. All other methods
    run between two exchanges, except `expel`, which follows a failed one.

    Args:
        machine: this machine's number.
        view: this machine's first view of the group.
        quorum: agrees on later views with the other members.
        network: connects this machine to the other members.
        driver: provides the clock and the listener's store.

    Attributes:
        view: the current view.
        members: the view's members that no exchange has dismissed, in order.
        newcomers: the members that have not completed an exchange yet.
        routes: the members that can sum the gradient's shards; None until the members have
            compared their connections.
        owners: the members that have summed shards in the latest exchange.
        notes: the number of notes that this machine has exchanged since the last exchange.
        mailbox: holds the connections and the received messages.
        outage_seconds: how long a member's return with a new state would pause the group. An
            outage is waited out for as long, so a wrong guess at most doubles its cost.
    """

    def __init__(
        self, machine: int, view: View, quorum: Quorum, network: Network, driver: Driver
    ) -> None:
        assert driver.store.changes is not None
        self._machine = machine
        self._quorum = quorum
        self._system = driver.system
        self._wake = driver.store.changes  # A message then also wakes a paused driver.
        self._failed_connects = 0
        self._waits = WaitLog()
        self._exchange_start_time: float | None = None
        self._listener = quorum.listener()
        self._old_listener_connections: list[Connection] = []
        self._early_reduction: Reduction | None = None
        self.routes: Routes | None = None
        self.owners: Sequence[int] = ()
        self.notes = 0
        self.outage_seconds = 0.0
        self._next_note = Tag(Kind.NOTE, view.exchange)
        self.mailbox = Mailbox(machine, network, view.exchange, self._wake)
        self._adopt(view)

    @property
    def index(self) -> int:
        """The index of this member's next exchange."""
        return self.mailbox.exchange

    @property
    def leader(self) -> int:
        """The member that admits newcomers, and stores the state."""
        return min(self.members, key=lambda machine: (machine in self.newcomers, machine))

    # An exchange.

    def begin_early(self, mean: GradientMean, bits: float) -> Reduction | None:
        """Returns the next exchange's reduction for a backward pass, at most once per exchange."""
        if self._early_reduction is not None or self.routes is None or len(self.members) < 2:
            return None
        self._early_reduction = self._new_reduction(mean, bits)
        return self._early_reduction

    def exchange(
        self,
        mean: GradientMean,
        bits: float,
        frame: Callable[[], StepFrame],
        contribution: Contribution,
    ) -> StoreCoroutine[Exchanged | None]:
        """Replaces the gradients by their mean; returns None if no other member is left.

        `frame` is called for each attempt, since other members may need another frame.

        Raises:
            FrameError: a member has other tensors, or cannot be reached.
        """
        self._exchange_start_time = self._system.monotonic()
        while len(self.members) > 1:
            if self.routes is None:
                yield from self._compare_routes()
                continue
            reduction = self._early_reduction
            self._early_reduction = None
            if reduction is None or reduction.mean.layout != mean.layout:
                reduction = self._new_reduction(mean, bits)
            reduction.mean = mean
            token = self.view.token
            if frames := (yield from self._attempt(reduction, frame(), contribution)):
                self.notes = 0
                self.newcomers -= frames.keys()
                return Exchanged(frames, token, self.mailbox.exchange_ends(token))
        return None

    def dismiss(self, machines: Collection[int]) -> None:
        """Removes members that the whole group has decided to drop in the last exchange."""
        for machine in {*machines} & {*self.members}:
            self.members.remove(machine)
            self.mailbox.dismiss(machine)
            self._forget_routes()

    def _new_reduction(self, mean: GradientMean, bits: float) -> Reduction:
        assert self.routes is not None
        roles = Roles(self._machine, tuple(self.members), self.routes.owners)
        mail = MailOfAttempt(self.mailbox, self.index, self.view.token)
        reduction = Reduction(mean, bits, roles, mail, lambda: self._system.sleep(DEVICE_POLL))
        self.owners = reduction.owners
        return reduction

    def _attempt(
        self, reduction: Reduction, frame: StepFrame, contribution: Contribution
    ) -> StoreCoroutine[Frames | None]:
        """Runs a reduction, and returns its frames; None if it must be repeated in a new view.

        If the new view begins after this exchange, some member has already applied the mean. The
        same reduction then continues, with the messages that such a member, the *donor*, forwards.
        """
        coroutine = reduction.run(frame, contribution)
        index = self.index
        frames: Frames | None = None

        def awaited() -> set[int]:
            nonlocal frames
            try:
                missing = next(coroutine)
            except StopIteration as stop:
                frames = stop.value
                return set()
            return {self.view.donor} if self.view.exchange > index else missing

        while not (yield from self._wait(awaited)) and self.view.exchange > index:
            pass
        return frames

    def _compare_routes(self) -> StoreCoroutine[None]:
        """Sets `routes` from all members' relayed connections, unless the view changes first."""
        connections = self.mailbox.connections
        tag = Tag(Kind.ROUTES, self.index, self.view.token)
        if not (yield from self._wait(self._unconnected)):
            return
        relayed = [machine for machine, connection in connections.items() if connection.is_relayed]
        self.mailbox.send(tag, json.dumps(relayed).encode(), self.members)
        if (yield from self._wait(lambda: {*self.members} - self.mailbox.received(tag).keys())):
            relays_by_member = self.mailbox.received(tag)
            pairs = [
                (a, b)
                for a in self.members
                for b in json.loads(bytes(relays_by_member[a]))
                if a < b
            ]
            self.routes = best_routes(self.members, pairs)

    def _unconnected(self) -> set[int]:
        return {
            m for m, connection in self.mailbox.connections.items() if connection.state != "open"
        }

    def _forget_routes(self) -> None:
        self.routes = None if len(self.members) > 2 else Routes()  # A pair needs no shard owners.

    # Between two exchanges.

    def post_note(self, data: Bytes, period: int) -> Tag:
        """Sends a note, and returns its tag."""
        # Numbers start again at 0 after an exchange, and when `period` has grown.
        tag = max(self._next_note, Tag(Kind.NOTE, self.index, key=period))
        self._next_note = tag._replace(number=tag.number + 1)
        self.notes += 1
        self.mailbox.announce(tag, data)
        return tag

    def collect_note(
        self, tag: Tag, data: Bytes, authors: Collection[int], timeout: float = math.inf
    ) -> StoreCoroutine[dict[int, Bytes]]:
        """Returns the latest note's data, together with the equally numbered notes of `authors`."""
        if tag.exchange != self.index or tag._replace(number=tag.number + 1) != self._next_note:
            return {}
        notes = yield from self.collect(tag, authors, timeout)
        # Free the previous note: an evaluation has many large ones, and a member that has sent
        # this note needs no earlier one.
        self.mailbox.forget(tag._replace(number=tag.number - 1))
        return {self._machine: data, **notes}

    def collect(
        self,
        tag: Tag,
        authors: Collection[int],
        timeout: float = math.inf,
        is_in_transit: bool = False,
    ) -> StoreCoroutine[Mapping[int, Bytes]]:
        """Returns the `authors`' messages with a tag, except from members that moved on or left.

        Scripts that make different calls therefore cannot wait for each other forever.

        Args:
            tag: identifies the messages.
            authors: the members that send them.
            timeout: the maximum seconds to wait.
            is_in_transit: whether the authors are known to have sent the messages. Those are then
                awaited even if their authors have finished training.
        """
        deadline = (yield from now()) + timeout
        self._exchange_start_time = None

        def awaited() -> set[int]:
            if self._system.monotonic() >= deadline:
                return set()
            missing = {*authors}.intersection(self.members) - self._members_past_note()
            return missing - self.mailbox.received(tag).keys()

        while not (yield from self._wait(awaited, is_in_transit)):
            pass
        return {m: data for m, data in self.mailbox.received(tag).items() if m in authors}

    def await_gradient(self, machine: int, timeout: float) -> StoreCoroutine[None]:
        """Waits until a member has completed its gradient for the next exchange."""
        yield from self.collect(Tag(Kind.FRAME, self.index, self.view.token), [machine], timeout)

    def _members_past_note(self) -> set[int]:
        """Returns the members that are leaving, or have sent a message that follows this note."""
        later_tags = (
            *(tag for tag in self.mailbox.tags(Kind.NOTE) if tag >= self._next_note),
            Tag(Kind.ROUTES, self.index, self.view.token),
            Tag(Kind.FRAME, self.index, self.view.token),
        )
        return {*self.mailbox.leaving}.union(*map(self.mailbox.received, later_tags))

    # Views.

    def admit(self, newcomers: Members) -> StoreCoroutine[None]:
        """Adds machines from the next exchange on. Only the leader calls this."""
        yield from self._change_view(0.0, newcomers)

    def expel(self, machines: Collection[int]) -> StoreCoroutine[None]:
        """Continues in a view without these members."""
        self.dismiss(machines)
        yield from self._change_view(0.0)

    def leave(self) -> StoreCoroutine[None]:
        """Leaves the group, and returns once no other member can need this member's messages."""
        mailbox = self.mailbox
        mailbox.announce(Tag(Kind.LEAVING, self.index), mailbox.farewell)
        start_time = yield from now()
        try:
            while True:
                released = mailbox.received(Tag(Kind.RELEASE, self.index))
                awaited = {*self.members} - {self._machine, *released, *mailbox.leaving}
                time = yield from now()
                waited = time - start_time
                if waited > RECONNECT_SECONDS:
                    awaited &= self._connected()
                awaited |= mailbox.still_reading()
                awaited -= self._quorum.gone(self.view, awaited, waited)
                if not awaited:
                    break
                # Vote only for a member that is stuck in the last exchange, and may need a donor.
                if (yield from self._quorum.must_vote(self.view, self.index - 1, ())):
                    yield from self._change_view(waited)
                else:
                    self._waits.remind(
                        start_time, time, awaited, "to complete the last shared step"
                    )
                    yield Pause(MAX_POLL)
            yield from mark_as_left(self.view, self._machine)
        finally:
            mailbox.close(flushes=True)

    def _wait(
        self, awaited: Callable[[], set[int]], is_in_transit: bool = False
    ) -> StoreCoroutine[bool]:
        """Waits until `awaited` returns no member; returns False if the view has changed first."""
        mailbox = self.mailbox
        start_time = polled_at = self._system.monotonic()
        while True:
            # Check this before the messages, since a connection delivers them all before it ends.
            lost = mailbox.lost()
            if not (missing := awaited()):
                return True
            time = self._system.monotonic()
            if missing & lost:
                break
            if time - polled_at < POLL_INTERVAL:
                self._system.wait(self._wake, POLL_INTERVAL)
                self._wake.clear()
                continue
            polled_at = time
            self._close_dead_connections()
            # Beyond `VOTE_TIMEOUT`, a member that has finished training would count as gone.
            waited = min(time - start_time, VOTE_TIMEOUT) if is_in_transit else time - start_time
            if self._quorum.gone(self.view, missing, waited):
                break
            if (yield from self._quorum.must_vote(self.view, self.index, missing)):
                break
            # An exchange has several waits, which are one long pause to the user.
            pause_start_time = self._exchange_start_time or start_time
            self._waits.remind(pause_start_time, time, missing, "to send this step's messages")
            yield Pause(MAX_POLL)
        yield from self._change_view(time - start_time)
        return False

    def _close_dead_connections(self) -> None:
        """Ends the connections to machines that were switched off, which send no reset."""
        connections = self.mailbox.connections
        if (listener := self._quorum.listener()) != self._listener:
            self._listener = listener
            self._old_listener_connections = list(connections.values())
        late = self._quorum.late()
        time = self._system.monotonic()
        patience = max(QUIET_SECONDS, self.outage_seconds)
        for machine, connection in connections.items():
            is_suspect = machine in late or connection in self._old_listener_connections
            if is_suspect and time - connection.heard_at > patience:
                connection.close()

    def _connected(self) -> set[int]:
        self._close_dead_connections()
        return set(filter(self.mailbox.is_connected, self.mailbox.connections))

    def _change_view(self, waited: float, admitted: Members = ()) -> StoreCoroutine[None]:
        """Votes, and adopts the agreed view. `waited` seconds count toward the timeouts."""
        mailbox = self.mailbox
        if not admitted and all(mailbox.leaving.get(m) == self.index for m in mailbox.connections):
            # Nobody is left to agree with, and the listener may have left, too.
            self.dismiss(list(mailbox.connections))
            if self.view.exchange <= self.index:
                return
        # A connection that has "failed" was never open, unlike a "broken" one.
        failed = {
            m for m, connection in mailbox.connections.items() if connection.state == "failed"
        }
        connected = sorted(self._connected())
        vote = Vote(self.index, self.members, connected, sorted(self.newcomers), admitted)
        self._adopt((yield from self._quorum.agree(self.view, vote, self._connected, waited)))
        failed &= {*self.members}
        self._failed_connects = self._failed_connects + 1 if failed else 0
        if self._failed_connects >= MAX_FAILED_CONNECTS:
            raise Mismatch(
                f"machine {min(failed)} cannot be reached through the listener's port, perhaps "
                "because a proxy passes only gRPC. Forward the TCP port, or take local steps with "
                "--sync updates",
                failed,
            )

    def _adopt(self, view: View) -> None:
        self.view = view
        self.members = sorted(machine for machine, _ in view.members)
        self.newcomers = {*view.newcomers}
        self._early_reduction = None
        self._forget_routes()
        self.mailbox.connect(view)
        if view.donor == self._machine:
            self.mailbox.forward_last_exchange(view.behind)
