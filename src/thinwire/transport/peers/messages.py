"""What members send to each other, and what a network must do. A simulator gives its own."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Literal, NamedTuple, Protocol

from thinwire.base.host import Bytes


class Kind(IntEnum):
    """What a message holds."""

    PING = 0
    ROUTES = 1
    """The members to which its sender has no direct connection."""
    SHARD = 2
    """The sender's gradient of one shard of a bucket."""
    SUM = 3
    """The sum of all gradients of the shard that the sender owns."""
    FRAME = 4
    """All else that a member says in an exchange."""
    NOTE = 5
    WEIGHTS = 6
    LEAVING = 7
    RELEASE = 8
    """The answer to LEAVING: the sender needs nothing more."""
    UPDATE = 9
    """The sender's update in a round of local steps."""
    FLUSH = 10
    FLUSHED = 11
    """The answer to FLUSH, which arrives after all that was sent before it."""


class Tag(NamedTuple):
    """Names a message in the same way on all members.

    Args:
        kind: a `Kind`.
        exchange: the index of the one that it belongs to, or precedes.
        view: the number of the view in which it counts; 0 if it counts in any.
        key, number: tell apart the messages of one kind.
    """

    kind: int
    exchange: int
    view: int = 0
    key: int = 0
    number: int = 0


class Message(NamedTuple):
    """One message.

    Args:
        tag: its name.
        author: the machine that has made it; after a fault, another one may pass it on.
        data: its bytes.
        due: when it would have arrived over a link without a limit, by the receiver's clock.
        arrived: when it has.
    """

    tag: Tag
    author: int
    data: Bytes = b""
    due: float = 0.0
    arrived: float = 0.0


ConnectionState = Literal["connecting", "open", "broken", "failed"]
"""A connection that has failed was never open."""


class Call(NamedTuple):
    """Asks for a connection. The other member asks with the same name.

    Args:
        name: is used once.
        is_first: True on exactly one side.
        may_listen: whether this machine may open a port for it.
        on_message, on_change: are called from any thread: with each message, and at a new state.
    """

    name: str
    is_first: bool
    may_listen: bool
    on_message: Callable[[Message], None]
    on_change: Callable[[], None]


class Connection(Protocol):
    """Carries messages in order. Once it has lost one, it carries no more.

    Attributes:
        state: how far it is.
        is_relayed: whether its bytes cross the link of a third machine, the listener.
        leads_to_listener: whether the other member runs on the listener's machine.
        trip: the seconds of a round trip.
        host_delay: the seconds for which this machine's threads have lately waited to run.
    """

    state: ConnectionState
    is_relayed: bool
    leads_to_listener: bool
    trip: float
    host_delay: float

    def send(self, message: Message) -> None:
        """Queues a message; any thread may call this."""

    def close(self, flushes: bool = False) -> None:
        """Ends it at once, or in the background after the messages that are queued."""


class Network(Protocol):
    """Connects one training process to others."""

    def connect(self, call: Call) -> Connection:
        """Returns at once."""

    def close(self) -> None:
        """Leaves no connection, port or thread behind."""
