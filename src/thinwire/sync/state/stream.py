"""Sends a state from the leader to newcomers, each over a connection of its own.

    leader      STATE 0: the state's size in bytes    STATE 1, 2, ...: its bytes    STATE n: empty
    newcomer    STATE k, as a receipt for each of them

The bytes are one record of a spool; see spool.py. The leader reads them from its tensors as the
receipts arrive, so its state must not change until `send_state` has returned.

A *state* is the weights and the optimizer state. A *want* is a newcomer's request to be admitted,
whose name both sides know. The coroutines yield `Pause` to their driver, which answers with the
time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from threading import Event
from typing import Any, NamedTuple

from thinwire.base.host import Bytes
from thinwire.base.wait_log import WaitLog
from thinwire.coordination.store.calls import Pause, StoreCoroutine, now
from thinwire.sync.state.spool import Spool, record_of
from thinwire.sync.state.states import Progress, bytes_in
from thinwire.transport.peers.messages import Call, Connection, Kind, Message, Network, Tag

MESSAGE_BYTES = 1 << 21
"""A message is sent once it has this many bytes."""
WINDOW = 8
"""The number of messages that may await their receipt. That bounds the memory on both sides."""
POLL_SECONDS = 1.0


class Link(NamedTuple):
    """How a machine reaches others.

    Args:
        network: makes the connections.
        wake: an event that ends a `Pause`.
        is_lost: returns whether a machine is dead, given it and its connection.
    """

    network: Network
    wake: Event
    is_lost: Callable[[int, Connection], bool]


class _Stream:
    """One end of a connection. `name` is that of the newcomer's want, which is used only once."""

    def __init__(self, link: Link, name: str, peer: int, is_leader: bool) -> None:
        self.inbox: deque[Message] = deque()
        self.sent = 0
        self._link = link
        self.peer = peer
        call = Call(f"state.{name}", is_leader, self._on_message, link.wake.set)
        self._connection = link.network.connect(call)

    def send(self, data: Bytes = b"") -> None:
        self._connection.send(Message(Tag(Kind.STATE, 0, number=self.sent), 0, data))
        self.sent += 1

    def has_ended(self) -> bool:
        """Returns whether nothing more will arrive. Earlier messages may still be in the inbox."""
        is_alive = self._connection.state in ("connecting", "open")
        return not is_alive or self._link.is_lost(self.peer, self._connection)

    def close(self, flushes: bool = False) -> None:
        self._connection.close(flushes)

    def _on_message(self, message: Message) -> None:
        self.inbox.append(message)
        self._link.wake.set()


class _Upload:
    """The transfer of a state to one newcomer."""

    def __init__(self, stream: _Stream, entries: Mapping[str, Any]) -> None:
        self.stream = stream
        self.confirmed_bytes = 0
        self._messages = _messages_of(entries)
        self._unconfirmed: deque[int] = deque()

    def advance(self) -> bool:
        """Sends what the window allows; returns False once the transfer is complete, or failed."""
        while self.stream.inbox and self._unconfirmed:
            self.stream.inbox.popleft()
            self.confirmed_bytes += self._unconfirmed.popleft()
        while len(self._unconfirmed) < WINDOW and (data := next(self._messages, None)) is not None:
            self.stream.send(data)
            self._unconfirmed.append(len(data))
        return bool(self._unconfirmed) and not self.stream.has_ended()


def _messages_of(entries: Mapping[str, Any]) -> Iterator[Bytes]:
    yield bytes_in(entries).to_bytes(8, "little")
    message = bytearray()
    for data in record_of(entries):
        message += data
        if len(message) >= MESSAGE_BYTES:
            yield memoryview(message)
            message = bytearray()
    if message:
        yield memoryview(message)
    yield b""


def send_state(
    link: Link, newcomers: Mapping[str, int], entries: Mapping[str, Any], progress: Progress
) -> StoreCoroutine[None]:
    """Returns once each newcomer has the entries, or is lost. The keys name their wants."""
    total = bytes_in(entries)
    streams = [_Stream(link, name, machine, is_leader=True) for name, machine in newcomers.items()]
    uploads = [_Upload(stream, entries) for stream in streams]
    waits = WaitLog()
    start_time = yield from now()
    try:
        while uploads := [upload for upload in uploads if upload.advance()]:
            progress(min(upload.confirmed_bytes for upload in uploads), total)
            if not any(upload.stream.inbox for upload in uploads):
                time = yield Pause(POLL_SECONDS)
                silent = [upload.stream.peer for upload in uploads if not upload.confirmed_bytes]
                waits.remind(start_time, time, silent, "to accept the run's state")
    finally:
        for stream in streams:
            stream.close()


def receive_state(
    link: Link, name: str, leader: int, progress: Progress
) -> StoreCoroutine[dict[str, Any] | None]:
    """Returns the entries that answer the want with this name; None if the transfer has failed."""
    stream = _Stream(link, name, leader, is_leader=False)
    total = received = 0
    is_complete = False
    try:
        with closing(Spool()) as spool:
            while not is_complete:
                # Check this before the messages: a connection delivers them all before it ends.
                has_ended = stream.has_ended()
                progress(received, total)
                if stream.inbox:
                    message = stream.inbox.popleft()
                    stream.send()
                    is_complete = not message.data
                    if message.tag.number == 0:
                        total = int.from_bytes(message.data, "little")
                    else:
                        spool.write(message.data)
                        received += len(message.data)
                elif has_ended:
                    return None
                else:
                    yield Pause(POLL_SECONDS)
            return spool.entries()
    finally:
        stream.close(flushes=is_complete)
