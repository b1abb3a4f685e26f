"""Messages over TCP. Each connection has one thread that sends, and one that receives.

    a message's first record    its tag, author, length and timing | its first bytes
    further records             the rest of its bytes

A *record* is the unit that a `Stream` encrypts.
A message's timing consists of its departure time and the sender's `ClockOffset.least_delay`.
"""

from __future__ import annotations

import socket
import struct
import threading
from contextlib import suppress
from queue import Empty, SimpleQueue

import numpy as np

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.base.traffic import Traffic
from thinwire.transport.listener.stream import MAX_RECORD, OVERHEAD, Stream, shut_down
from thinwire.transport.peers.clocks import ClockOffset
from thinwire.transport.peers.dialer import Dialer
from thinwire.transport.peers.messages import Call, Connection, ConnectionState, Kind, Message, Tag

MAX_MESSAGE = 1 << 34
PING_INTERVAL = 2.0
SILENCE_TIMEOUT = 30.0
"""An idle connection sends a ping after `PING_INTERVAL` seconds. A connection that receives nothing
for `SILENCE_TIMEOUT` seconds counts as broken."""
FIRST_RECORD = 1 << 14
"""The maximum size in bytes of a message's first record, which is the only one that gets copied."""
REUSED_SIZES = range(1 << 17, 1 << 26)
"""The message sizes, in bytes, for which the receive buffer is reused for later messages."""
CLOSE_TIMEOUT = 1.0
_HEAD = struct.Struct("<BQIIIHQdd")
"""The five fields of a `Tag`, the author, the length, the departure time and the least delay."""
_PING = Message(Tag(Kind.PING, 0), 0)


class TcpNetwork:
    """The `Network` of a real process; `traffic` counts its bytes, and limits their rate."""

    def __init__(self, dialer: Dialer, traffic: Traffic) -> None:
        self._dialer = dialer
        self._traffic = traffic
        self._connections: list[TcpConnection] = []

    def connect(self, call: Call) -> Connection:
        connection = TcpConnection(call, self._dialer, self._traffic)
        running = (c for c in self._connections if c.thread.is_alive())
        self._connections = [*running, connection]
        return connection

    def close(self) -> None:
        for flushes in (True, False):  # Let the queued messages leave, then end what remains.
            for connection in self._connections:
                connection.close(flushes)
            deadline = REAL.monotonic() + CLOSE_TIMEOUT
            for connection in self._connections:
                connection.thread.join(max(0.0, deadline - REAL.monotonic()))


class TcpConnection:
    """A `Connection` over TCP. Its `thread` connects, receives, and outlives the sending thread."""

    def __init__(self, call: Call, dialer: Dialer, traffic: Traffic) -> None:
        self.state: ConnectionState = "connecting"
        self.is_relayed = False
        self.leads_to_listener = False
        self.trip = 0.0
        self.heard_at = REAL.monotonic()
        self._call = call
        self._traffic = traffic
        # Each message with the time at which it was queued. None ends the sending thread.
        self._queue: SimpleQueue[tuple[Message, float] | None] = SimpleQueue()
        self._sockets: list[socket.socket] = []
        self._is_closed = False
        self._first_record = memoryview(bytearray(FIRST_RECORD))
        self._clocks = ClockOffset()
        self.thread = threading.Thread(None, self._run, "thinwire-receive", (dialer,), daemon=True)
        self.thread.start()

    def send(self, message: Message) -> None:
        if not self._is_closed:
            self._queue.put((message, REAL.monotonic()))

    def close(self, flushes: bool = False) -> None:
        self._queue.put(None)
        if not flushes or self.state != "open":
            self._is_closed = True
            if self.state == "connecting":  # Its thread may be blocked in a call to a dead host.
                self.state = "failed"
            for sock in list(self._sockets):
                shut_down(sock)

    def _register_socket(self, connected: socket.socket) -> socket.socket:
        self._sockets.append(connected)
        if self._is_closed:
            raise ConnectionError("the connection was closed")
        return connected

    def _run(self, dialer: Dialer) -> None:
        """Connects, starts the sending thread, and receives messages until the connection ends.

        The final state is "failed" if the connection never opened, and "broken" otherwise. The
        call's `on_change` runs when the connection opens, and when it ends.
        """
        sender = None
        dialed = None
        try:
            dialed = dialer.dial(self._call, self._register_socket)
            stream = dialed.stream
            self.is_relayed = dialed.is_relayed
            self.leads_to_listener = dialed.leads_to_listener
            self.heard_at = REAL.monotonic()
            for unused in {*self._sockets} - {stream.socket}:
                shut_down(unused)
                unused.close()
            stream.socket.settimeout(SILENCE_TIMEOUT)
            sender = REAL.start_thread(lambda: self._send_all(stream), "thinwire-send")
            self.state = "open"
            self._call.on_change()
            while True:
                self._receive(stream)
        except (OSError, MemoryError, struct.error) as error:
            LOG.debug("the connection %s has ended: %s", self._call.name, error)
            if dialed is not None and isinstance(error, TimeoutError):
                dialed.on_silence()
        finally:
            self.state = "failed" if sender is None else "broken"
            self.close()
            self._call.on_change()
            if sender is not None:
                sender.join()
            for sock in self._sockets:
                sock.close()

    def _send_all(self, stream: Stream) -> None:
        """Sends the queued messages until `close`, and pings while there are none.

        A message departs when it is queued, or at `ready_at` if that is later. So the receiver
        counts a wait behind other messages as time on the link, but not this thread's wake-up.
        """
        ready_at = REAL.monotonic()
        with suppress(OSError):
            self._write(stream, _PING, ready_at)
            idle_since = REAL.monotonic()
            while (queued := self._next_message()) is not None:
                message, departed = queued
                if departed >= idle_since and message is not _PING:
                    # Until this thread woke up, the message has waited for the host, not the link.
                    ready_at = REAL.monotonic()
                self._write(stream, message, max(departed, ready_at))
                idle_since = REAL.monotonic()
        # Keep receiving: closing a socket with unread bytes would discard the bytes in flight.
        with suppress(OSError):
            stream.socket.shutdown(socket.SHUT_WR)

    def _next_message(self) -> tuple[Message, float] | None:
        try:
            return self._queue.get(timeout=PING_INTERVAL)
        except Empty:
            return _PING, REAL.monotonic()

    def _write(self, stream: Stream, message: Message, departed: float) -> None:
        data = memoryview(message.data)
        head = _HEAD.pack(
            *message.tag, message.author, len(data), departed, self._clocks.least_delay
        )
        # Under a rate limit connections take turns, so keep records small or one would fall silent.
        size = min(MAX_RECORD, self._traffic.up.bytes_in(PING_INTERVAL / 8))
        first = min(size, FIRST_RECORD) - len(head)
        self._traffic.send(stream.send(head + data[:first]))
        for start in range(first, len(data), size):
            self._traffic.send(stream.send(data[start : start + size]))

    def _receive(self, stream: Stream) -> None:
        record = self._receive_record(stream, self._first_record)
        *tag, author, length, departed, least_delay_there = _HEAD.unpack_from(record)
        self.heard_at = REAL.monotonic()
        self._clocks.message_arrives(self.heard_at, departed, least_delay_there)
        self.trip = self._clocks.trip
        data = self._receive_rest(record[_HEAD.size :], length, stream)
        if tag[0] != Kind.PING:
            due = departed + self._clocks.least_delay  # Its earliest arrival, by the local clock.
            self._call.on_message(Message(Tag(*tag), author, data, due, REAL.monotonic()))

    def _receive_rest(self, first_bytes: memoryview, length: int, stream: Stream) -> Bytes:
        if len(first_bytes) == length:
            return bytes(first_bytes)
        if not len(first_bytes) < length <= MAX_MESSAGE:
            raise ConnectionError(f"a message claims to have {length:,} bytes")
        # The buffer's pages cost nothing until they are written.
        data = (host.large(length) if length in REUSED_SIZES else np.empty(length, np.uint8)).data
        filled = len(first_bytes)
        data[:filled] = first_bytes
        while filled < length:
            filled += len(self._receive_record(stream, data[filled:]))
            self.heard_at = REAL.monotonic()
        return data

    def _receive_record(self, stream: Stream, buffer: memoryview) -> memoryview:
        record = stream.receive(buffer)
        self._traffic.receive(len(record) + OVERHEAD)
        return record
