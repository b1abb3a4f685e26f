"""A member's connections to the others, and the messages of its latest two exchanges.

An *exchange* is one all-reduce, and a *view* lists the members from some exchange on; see view.py.
The previous exchange's messages are kept so that they can be forwarded to a member that has missed
them. A member that leaves announces it, and waits until each other member has sent it a *release*,
which says that none of its messages is still needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from threading import Event
from typing import NamedTuple

from thinwire.base.host import Bytes
from thinwire.sync.group.view import View
from thinwire.transport.peers.messages import Call, Connection, Kind, Message, Network, Tag

_ALIVE = ("connecting", "open")
_FORWARDED = (Kind.FRAME, Kind.SUM)
"""A member that has failed to complete an exchange can do so from these messages."""


class Mailbox:
    """Holds a member's connections and messages. Only one thread at a time may call it.

    Args:
        machine: this machine's number.
        network: makes the connections.
        exchange: the index of this machine's first exchange.
        wake: an event that is set at each message, and when a connection changes its state.

    Attributes:
        exchange: the index of the next exchange.
        connections: the connections to the other members, by machine.
        leaving: for each member that has announced to leave, the first exchange that it misses.
        farewell: the data that this member sends when it announces to leave.
        farewells: that data from the other members, by machine, if it was not empty.
        on_shard: called in a connection's thread whenever a SHARD has arrived.
    """

    def __init__(self, machine: int, network: Network, exchange: int, wake: Event) -> None:
        self.exchange = exchange
        self.connections: dict[int, Connection] = {}
        self.leaving: dict[int, int] = {}
        self.farewell = b""
        self.farewells: dict[int, bytes] = {}
        self.on_shard: Callable[[], None] = lambda: None
        self._machine = machine
        self._network = network
        self._wake = wake
        self._sending_order: list[int] = []
        # The connections' threads fill `_inbox`. Readers move its messages to `_messages`.
        self._inbox: deque[Message] = deque()
        self._messages: dict[Tag, dict[int, Bytes]] = {}
        self._timed_messages: list[Message] = []  # Their arrival times measure the link.
        self._dismissed: dict[int, Connection] = {}
        # The messages announced since the last exchange, which are resent on each new connection.
        self._announced: list[Message] = []

    def connect(self, view: View) -> None:
        """Opens the connections that a view needs, and closes those that it does not keep."""
        self._dismissed = {}
        kept_machines = {m for pair in view.connected if self._machine in pair for m in pair}
        for machine in self.connections.keys() - kept_machines:
            self.connections.pop(machine).close()
            self.leaving.pop(machine, None)
        for machine, _ in view.members:
            if machine == self._machine or machine in self.connections:
                continue
            first, second = sorted((machine, self._machine))
            call = Call(
                name=f"{view.group}.{view.name}.{first}.{second}",
                is_first=first == self._machine,
                on_message=self._on_message,
                on_change=self._wake.set,
            )
            connection = self.connections[machine] = self._network.connect(call)
            for message in self._announced:
                connection.send(message)
        # Each member starts with its right neighbour, so that not all send to the same one first.
        self._sending_order = sorted(self.connections, key=lambda m: (m < self._machine, m))
        self._release_leaving()

    def is_connected(self, machine: int) -> bool:
        """Returns False once the connection to a member has ended."""
        connection = self.connections.get(machine)
        return connection is not None and connection.state in _ALIVE

    def lost(self) -> set[int]:
        """Returns the members that will send nothing more for the next exchange."""
        lost = {m for m, connection in self.connections.items() if connection.state not in _ALIVE}
        if self.leaving:
            lost |= {m for m, exchange in list(self.leaving.items()) if exchange <= self.exchange}
        return lost

    def send(self, tag: Tag, data: Bytes, recipients: Collection[int]) -> None:
        """Sends a message to `recipients`, which may include this member."""
        message = Message(tag, self._machine, data)
        if self._machine in recipients:
            self._messages.setdefault(tag, {})[self._machine] = data
        for machine in self._sending_order:
            if machine in recipients and machine in self.connections:
                self.connections[machine].send(message)

    def announce(self, tag: Tag, data: Bytes) -> None:
        """Sends a message to all members, including any that connect before the next exchange."""
        self._announced.append(Message(tag, self._machine, data))
        self.send(tag, data, [self._machine, *self.connections])

    def received(self, tag: Tag) -> Mapping[int, Bytes]:
        """Returns the messages with a tag, by author."""
        if self._inbox:
            self._drain_inbox()
        return self._messages.get(tag, {})

    def forget(self, tag: Tag) -> None:
        """Frees the messages with a tag."""
        self._messages.pop(tag, None)
        self._announced = [message for message in self._announced if message.tag != tag]

    def tags(self, kind: Kind) -> list[Tag]:
        """Returns the tags of all held messages of one kind."""
        self._drain_inbox()
        return [tag for tag in self._messages if tag.kind == kind]

    def _drain_inbox(self) -> None:
        while self._inbox:
            message = self._inbox.popleft()
            if message.tag.exchange >= self.exchange:
                self._messages.setdefault(message.tag, {})[message.author] = message.data
                if message.tag.kind in (Kind.SHARD, Kind.SUM, Kind.FRAME):
                    self._timed_messages.append(message)

    def forward_last_exchange(self, recipients: Collection[int]) -> None:
        """Forwards the messages that `recipients` need to complete the last exchange."""
        last_messages = {
            tag: messages
            for tag, messages in self._messages.items()
            if tag.exchange < self.exchange
        }
        for machine in recipients:
            for tag, by_author in last_messages.items():
                for author in sorted(by_author.keys() - {machine}):
                    self.connections[machine].send(Message(tag, author, by_author[author]))

    def exchange_ends(self, view: int) -> list[Message]:
        """Ends an exchange, frees all but its frames and sums, and returns the received messages.

        `view` is the token of the view in which the exchange was completed.
        """
        ended_exchange = self.exchange
        self.exchange += 1
        self._messages = {
            tag: messages
            for tag, messages in self._messages.items()
            if tag.exchange > ended_exchange
            or ((tag.exchange, tag.view) == (ended_exchange, view) and tag.kind in _FORWARDED)
        }
        if len(self.connections) == 1:
            # The only other member never needs its own messages back.
            (other,) = self.connections
            for tag, messages in self._messages.items():
                if tag.exchange == ended_exchange:
                    self._messages[tag] = {m: data for m, data in messages.items() if m != other}
        received = [
            m
            for m in self._timed_messages
            if (m.tag.exchange, m.tag.view) == (ended_exchange, view)
        ]
        self._timed_messages = [
            message for message in self._timed_messages if message.tag.exchange > ended_exchange
        ]
        self._announced = []
        if self.leaving:
            self._release_leaving()
        return received

    def dismiss(self, machine: int) -> None:
        """Forgets a leaving member, which closes the connection once it has read all messages."""
        if (connection := self.connections.pop(machine, None)) is not None:
            connection.send(Message(Tag(Kind.RELEASE, self.exchange), self._machine))
            self._dismissed[machine] = connection
        self.leaving.pop(machine, None)

    def still_reading(self) -> set[int]:
        """Returns the members dismissed from this view that may still be reading messages."""
        return {
            machine for machine, connection in self._dismissed.items() if connection.state == "open"
        }

    def close(self, flushes: bool) -> None:
        """Ends all connections."""
        for connection in self.connections.values():
            connection.close(flushes)

    def _on_message(self, message: Message) -> None:
        """Queues a message, and releases a member that announces to leave.

        This runs in the connection's thread, so a leaving member need not wait for this script.
        """
        self._inbox.append(message)
        if message.tag.kind == Kind.SHARD:
            self.on_shard()
        if message.tag.kind == Kind.LEAVING and message.author in self.connections:
            if message.data:
                self.farewells[message.author] = bytes(message.data)
            self.leaving[message.author] = message.tag.exchange
            self._release_leaving()
        self._wake.set()

    def _release_leaving(self) -> None:
        for machine, exchange in list(self.leaving.items()):
            connection = self.connections.get(machine)
            if connection is not None and exchange <= self.exchange:
                connection.send(Message(Tag(Kind.RELEASE, exchange), self._machine))


class MailOfAttempt(NamedTuple):
    """The `Mail` of one exchange in one view, which `view` identifies by its token."""

    mailbox: Mailbox
    exchange: int
    view: int

    def send(
        self, kind: Kind, key: int, number: int, data: Bytes, recipients: Collection[int]
    ) -> None:
        self.mailbox.send(Tag(kind, self.exchange, self.view, key, number), data, recipients)

    def received(self, kind: Kind, key: int, number: int) -> Mapping[int, Bytes]:
        return self.mailbox.received(Tag(kind, self.exchange, self.view, key, number))
