"""Shares the one port of `thinwire run` between its store and the training processes' connections.

Two training processes (*callers*) reach each other by opening a `Stream` to the port, and sending
the same name. The *switchboard* pairs their connections. If one caller runs on the port's machine,
it receives the other caller's socket, so that its gradients pass through no other process.
Otherwise, and on systems other than Linux, the switchboard relays the pair's bytes unchanged. A
connection that does not begin like a `Stream` is forwarded to the store's gRPC server.

    caller         "own NAME" if it runs on the port's machine; else "far NAME"
    switchboard    "" if the other caller's bytes follow on this connection; else the name of a
                   local socket, over which the other caller's socket will be passed
    caller         after such a name: "yes" if it has connected to the local socket; else ""

A caller that says "whence" instead is told the host from which its connection has arrived.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from thinwire.base.encryption import SharedKey
from thinwire.base.platforms import linux
from thinwire.base.traffic import Traffic
from thinwire.transport.listener.stream import HANDSHAKE_TIMEOUT, MAGIC, Stream, shut_down

PURPOSE = "switchboard"
PAIRING_TIMEOUT = 30.0
RELAYED_BYTES = 1 << 17
_WHENCE = "whence"


@dataclass
class _Caller:
    """One side of a pair; `is_served` is set once its socket may be closed."""

    stream: Stream
    is_own: bool
    is_served: threading.Event = field(default_factory=threading.Event)


class Switchboard:
    """Serves the connections of an `Acceptor`.

    Args:
        key: the run's shared key.
        connect_store: returns a new connection to the gRPC server.
        traffic: counts the bytes that are relayed between other machines.
    """

    def __init__(
        self, key: SharedKey, connect_store: Callable[[], socket.socket], traffic: Traffic
    ) -> None:
        self._key = key
        self._connect_store = connect_store
        self._traffic = traffic
        self._waiting: dict[str, _Caller] = {}
        self._is_closed = False
        self._lock = threading.Lock()

    def serve(self, accepted: socket.socket) -> None:
        """Serves a connection until it ends, or until it is handed over to another process."""
        if accepted.recv(1, socket.MSG_PEEK) != MAGIC[:1]:
            with self._connect_store() as store:
                _relay(accepted, store, None)
            return
        stream = Stream(accepted, self._key, PURPOSE, is_first=False)
        side, _, name = stream.hear().partition(" ")
        if side == _WHENCE:
            stream.say(accepted.getpeername()[0].removeprefix("::ffff:"))
            return
        caller = _Caller(stream, side == "own")
        with self._lock:
            if self._is_closed:
                return
            partner = self._waiting.pop(name, None)
            if partner is None:
                self._waiting[name] = caller
        # Each caller has its own thread. The first one waits, and the second serves the pair.
        if partner is None:
            self._wait(name, caller)
            return
        try:
            self._join(*sorted((partner, caller), key=lambda c: c.is_own))
        finally:
            partner.is_served.set()

    def close(self) -> None:
        """Disconnects the callers that are still waiting for the other side of their pair."""
        with self._lock:
            self._is_closed = True
            for caller in self._waiting.values():
                caller.is_served.set()

    def _wait(self, name: str, caller: _Caller) -> None:
        """Keeps a caller's socket open until its pair is served, or no partner has come in time."""
        caller.is_served.wait(PAIRING_TIMEOUT)
        with self._lock:
            if self._waiting.get(name) is caller:
                del self._waiting[name]
                return
        caller.is_served.wait()

    def _join(self, remote: _Caller, local: _Caller) -> None:
        """Connects a pair of callers. If one of them runs on this machine, it is `local`."""
        remote.stream.say("")
        if not (local.is_own and linux.IS_PRESENT):
            local.stream.say("")
        elif self._hand_over(remote.stream.socket, local.stream):
            return
        _relay(remote.stream.socket, local.stream.socket, None if local.is_own else self._traffic)

    def _hand_over(self, connected: socket.socket, recipient: Stream) -> bool:
        """Passes a socket to a process on this machine; returns False if that cannot take it."""
        name = f"thinwire-{self._key.random(16).hex()}"
        with linux.listen_locally(name) as server:
            server.settimeout(HANDSHAKE_TIMEOUT)
            recipient.say(name)
            if not recipient.hear():
                return False
            with server.accept()[0] as local:
                linux.send_socket(local, connected)
        return True


def host_as_seen(connected: socket.socket, key: SharedKey) -> str:
    """Returns this machine's address as a port sees it, which differs from its own behind NAT."""
    stream = Stream(connected, key, PURPOSE, is_first=True)
    stream.say(_WHENCE)
    return stream.hear()


def call(connected: socket.socket, key: SharedKey, name: str, is_own: bool) -> Stream:
    """Asks a switchboard for the other caller with this name, and returns without waiting for it.

    Args:
        connected: a socket that is connected to the switchboard's port.
        key: the run's shared key.
        name: the name that both callers of the pair give.
        is_own: whether the switchboard runs on this machine.
    """
    stream = Stream(connected, key, PURPOSE, is_first=True)
    stream.say(f"{'own' if is_own else 'far'} {name}")
    return stream


def await_other_caller(stream: Stream, is_own: bool) -> socket.socket:
    """Completes a `call`, and returns a socket to the other caller: the stream's, or a new one."""
    connected = stream.socket
    local_name = stream.hear()
    if not (local_name and is_own):
        return connected
    try:
        local = linux.connect_locally(local_name)
    except OSError:  # The command may run in a container.
        stream.say("")
        return connected
    with local:
        local.settimeout(HANDSHAKE_TIMEOUT)
        stream.say("yes")
        return linux.receive_socket(local)


def _relay(first: socket.socket, second: socket.socket, traffic: Traffic | None) -> None:
    """Copies bytes in both directions, until either connection ends."""
    first.settimeout(None)
    second.settimeout(None)
    reverse_thread = threading.Thread(
        None, _copy, "thinwire-relay", (second, first, traffic), daemon=True
    )
    reverse_thread.start()
    _copy(first, second, traffic)
    reverse_thread.join()


def _copy(source: socket.socket, target: socket.socket, traffic: Traffic | None) -> None:
    buffer = memoryview(bytearray(RELAYED_BYTES))
    with suppress(OSError):
        while count := source.recv_into(buffer):
            if traffic is not None:
                traffic.add(received=count)
                traffic.send(count)
            target.sendall(buffer[:count])
    shut_down(source)
    shut_down(target)
