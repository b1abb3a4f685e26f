"""The messages between members, and the network interface, which the simulator also implements.

A *member* is a machine of a group that trains together. In an *exchange*, the members combine their
gradients or updates. A *view* is the list of members from some exchange on, and its *token* is a
checksum of it. A *shard* is the part of a gradient bucket that one member, its owner, sums.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Literal, NamedTuple, Protocol

from thinwire.base.host import Bytes


class Kind(IntEnum):
    """The kind of content in a message."""

    PING = 0
    ROUTES = 1
    """The members to which the sender has no direct connection."""
    SHARD = 2
    """The sender's gradient for one shard of a gradient bucket."""
    SUM = 3
    """The sum of all gradients of the shard that the sender owns; without owners, its own."""
    FRAME = 4
    """Everything besides gradients that a member sends in an exchange."""
    NOTE = 5
    """A few numbers that the members tell each other during a step."""
    WEIGHTS = 6
    LEAVING = 7
    RELEASE = 8
    """The answer to LEAVING: the sender needs nothing more."""
    UPDATE = 9
    """The sender's update in a round of local steps."""
    FLUSH = 10
    FLUSHED = 11
    """The answer to FLUSH, which arrives after everything that was sent before it."""
    STATE = 12
    """A part of the leader's state for a newcomer, or the receipt for one."""


class Tag(NamedTuple):
    """Identifies a message in the same way on all members.

    Args:
        kind: a `Kind`.
        exchange: the index of the exchange that the message belongs to, or precedes.
        view: the token of the view in which the message is valid; 0 if it is valid in any view.
        key, number: values that distinguish messages of the same kind.
    """

    kind: int
    exchange: int
    view: int = 0
    key: int = 0
    number: int = 0


class Message(NamedTuple):
    """A message from one member to another.

    Args:
        tag: the message's identifier.
        author: the machine that created the message; after a fault, another machine may forward it.
        data: the payload.
        due: the time at which the message would have arrived over a link of unlimited bandwidth,
            by the receiver's clock.
        arrived: the time at which the message actually arrived.
    """

    tag: Tag
    author: int
    data: Bytes = b""
    due: float = 0.0
    arrived: float = 0.0


ConnectionState = Literal["connecting", "open", "broken", "failed"]
"""The state of a connection: "broken" if it was open before it ended, "failed" if it never was."""


class Call(NamedTuple):
    """A request for a connection. The other member makes a request with the same name.

    Args:
        name: the connection's name, which is used only once.
        is_first: True on exactly one side.
        on_message: called with each received message, from any thread.
        on_change: called when the connection's state changes, from any thread.
    """

    name: str
    is_first: bool
    on_message: Callable[[Message], None]
    on_change: Callable[[], None]


class Connection(Protocol):
    """Delivers messages in order. After losing a message, it delivers no further messages.

    Attributes:
        state: the connection's current state.
        is_relayed: whether the traffic crosses the link of a third machine, the listener.
        leads_to_listener: whether the other member runs on the listener's machine.
        trip: the round-trip time, in seconds.
        heard_at: when bytes have last arrived, or else when the connection was requested.
    """

    state: ConnectionState
    is_relayed: bool
    leads_to_listener: bool
    trip: float
    heard_at: float

    def send(self, message: Message) -> None:
        """Queues a message; any thread may call this."""

    def close(self, flushes: bool = False) -> None:
        """Closes the connection at once, or with `flushes` after sending the queued messages.

        The queued messages are sent in the background.
        """


class Network(Protocol):
    """Connects one training process to others."""

    def connect(self, call: Call) -> Connection:
        """Starts connecting, and returns the connection without waiting for it to open."""

    def close(self) -> None:
        """Closes all of the network's connections and ports, and ends its threads."""
