"""Sets up a stream between two training processes.

Both processes connect to the listener's port, which always works. If neither runs on the listener's
machine, they exchange their own addresses over that relayed connection, and try to connect directly
in both directions. The first direct connection replaces the relayed one.
"""

from __future__ import annotations

import http.client
import math
import socket
import threading
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import NamedTuple
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies

from thinwire.base.encryption import SharedKey
from thinwire.base.system import REAL
from thinwire.transport.listener import switchboard
from thinwire.transport.listener.acceptor import Acceptor
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.stream import HANDSHAKE_TIMEOUT, Stream, prepare
from thinwire.transport.peers.messages import Call

DIRECT_TIMEOUT = 3.0
RECALL_AFTER = 3600.0
"""`DIRECT_TIMEOUT` is the timeout of a direct connection attempt. An address that has never
answered is tried again after `RECALL_AFTER`. Both are in seconds."""
MAX_HANDSHAKES = 64
_PURPOSE = "peer"
_LISTENER = "listener"

Hold = Callable[[socket.socket], socket.socket]
"""Registers a socket to be closed with the connection, and returns the socket."""


class Dialed(NamedTuple):
    """A stream to another member; see `Connection` for the other fields."""

    stream: Stream
    is_relayed: bool = False
    leads_to_listener: bool = False


class Dialer:
    """Opens streams from one process to other members. Any thread may use it.

    Args:
        listener: the listener's address.
        key: the run's shared key.
        is_listener: whether the listener runs on this machine.
        may_listen: False if the user has forbidden opening an additional port.
    """

    def __init__(
        self, listener: Address, key: SharedKey, is_listener: bool, may_listen: bool
    ) -> None:
        self._listener = listener
        self._key = key
        self._is_listener = is_listener
        self._may_listen = may_listen
        self._port: Acceptor | None = None
        self._host = ""
        self._expected: dict[str, SimpleQueue[Stream]] = {}
        self._not_before: dict[str, float] = {}
        self._have_answered: set[str] = set()
        self._lock = threading.Lock()

    def dial(self, call: Call, hold: Hold) -> Dialed:
        """Returns a stream to the member that makes the same call; raises an OSError on failure."""
        to_port = hold(self._connect_to_listener())
        prepare(to_port, switchboard.PAIRING_TIMEOUT + HANDSHAKE_TIMEOUT)
        connected = hold(switchboard.call(to_port, self._key, call.name, self._is_listener))
        prepare(connected, HANDSHAKE_TIMEOUT)
        stream = Stream(connected, self._key, call.name, call.is_first)
        accepted = self._expected[call.name] = SimpleQueue()
        try:
            stream.say(self._own_address(call, to_port.getsockname()[0]))
            other = stream.hear()
            if self._is_listener or other == _LISTENER:
                return Dialed(stream, leads_to_listener=other == _LISTENER)
            for is_caller in (call.is_first, not call.is_first):
                direct = None
                if is_caller:
                    direct = self._call_directly(other, call.name, hold)
                    stream.say("yes" if direct else "")
                elif stream.hear():
                    direct = accepted.get(timeout=HANDSHAKE_TIMEOUT)
                    hold(direct.socket)
                if direct is not None:
                    return Dialed(direct)
            return Dialed(stream, is_relayed=True)
        except Empty:
            raise ConnectionError("a direct call has not arrived") from None
        finally:
            with self._lock:
                del self._expected[call.name]
            while not accepted.empty():
                accepted.get().socket.close()

    def close(self) -> None:
        """Closes this machine's port."""
        self._may_listen = False
        if self._port is not None:
            self._port.close()
            self._port = None

    def _connect_to_listener(self) -> socket.socket:
        address = self._listener.host.strip("[]"), self._listener.port
        proxies = getproxies()  # gRPC, which connects to the same port, also uses these proxies.
        proxy = next((proxies[name] for name in ("grpc", "https", "http") if name in proxies), "")
        try:
            return socket.create_connection(address, DIRECT_TIMEOUT if proxy else HANDSHAKE_TIMEOUT)
        except OSError:
            if self._is_listener or not proxy:
                raise
        return _through_proxy(proxy, *address)

    def _own_address(self, call: Call, host: str) -> str:
        """Returns the address at which other members can connect to this process.

        `host` is the local address from which this process reaches the listener.
        """
        if self._is_listener:
            return _LISTENER
        with self._lock, suppress(OSError):
            if self._port is None and self._may_listen and call.may_listen:
                self._port = Acceptor(host, 0, self._answer, MAX_HANDSHAKES)
                self._host = host
        port = self._port
        return "" if port is None else f"{self._host} {port.port}"

    def _call_directly(self, address: str, name: str, hold: Hold) -> Stream | None:
        if not address or REAL.monotonic() < self._not_before.get(address, -math.inf):
            return None
        with suppress(OSError, ValueError, OverflowError):
            host, port = address.split()
            connected = socket.create_connection((host, int(port)), DIRECT_TIMEOUT)
            self._have_answered.add(address)
            prepare(hold(connected), HANDSHAKE_TIMEOUT / 2)
            stream = Stream(connected, self._key, _PURPOSE, is_first=True)
            stream.say(name)
            if stream.hear() == name:
                return stream
        if address not in self._have_answered:
            self._not_before[address] = REAL.monotonic() + RECALL_AFTER
        return None

    def _answer(self, accepted: socket.socket) -> None:
        stream = Stream(accepted, self._key, _PURPOSE, is_first=False)
        name = stream.hear()
        with self._lock:
            if name in self._expected:
                stream.say(name)
                stream.socket = accepted.dup()
                self._expected[name].put(stream)


def _through_proxy(url: str, host: str, port: int) -> socket.socket:
    try:
        proxy = urlsplit(url)
        headers = {}
        if proxy.username:
            login = unquote(f"{proxy.username}:{proxy.password or ''}").encode()
            headers["Proxy-Authorization"] = f"Basic {b64encode(login).decode()}"
        tunnel = http.client.HTTPConnection(proxy.hostname or "", proxy.port, HANDSHAKE_TIMEOUT)
        tunnel.set_tunnel(host, port, headers)
        tunnel.connect()
    except (ValueError, http.client.HTTPException):
        raise ConnectionError("the proxy does not pass the call on") from None
    connected: socket.socket = tunnel.sock
    return connected
