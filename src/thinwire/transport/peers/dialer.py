"""Sets up a stream between two training processes.

The *listener* is the machine that serves the run, and a *peer port* is any other machine's port.
On each port, a *switchboard* pairs the two connections that give the same name.

Both processes connect to the listener's port, which always works. If neither runs on the listener's
machine, they exchange the addresses of their machines' peer ports over that relayed connection, and
try to connect directly in both directions. A direct connection replaces the relayed one once it has
carried a large record each way, since a switch may pass a handshake and drop full-sized packets.

The processes take turns as the caller, and negotiate each turn over the relayed connection:

    caller    "yes" if it has reached the other machine's peer port; else "", and the turn ends
    callee    "yes" if it fetches that call from its port; else "", and the turn ends
    both      test the direct connection, and say "yes" if it has worked; else ""
"""

from __future__ import annotations

import http.client
import math
import socket
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies

from thinwire.base.encryption import SharedKey
from thinwire.base.system import REAL
from thinwire.errors import ConfigError
from thinwire.transport.listener import switchboard
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.stream import HANDSHAKE_TIMEOUT, Stream, connect_to, prepare
from thinwire.transport.peers.messages import Call

DIRECT_TIMEOUT = 3.0
RETRY_AFTER = 3600.0
"""`DIRECT_TIMEOUT` is the timeout of a direct connection attempt. An address that has never
answered is tried again after `RETRY_AFTER`. Both are in seconds."""
TEST_TIMEOUT = 5.0
"""The seconds for which the test of a direct connection waits for its next bytes."""
TEST_BYTES = 12_000
"""The size of a test record. It fills a jumbo frame, and fits into any socket's send buffer."""
MAX_SILENCES = 2
"""Traffic to a machine is relayed once this many direct connections to it have gone silent within
`RETRY_AFTER`."""
_LISTENER = "listener"
_YES = "yes"

RegisterSocket = Callable[[socket.socket], socket.socket]
"""Registers a socket to be closed with the connection, and returns the socket."""


class Ports(NamedTuple):
    """The ports through which a training process connects.

    Args:
        listener: the address of the port that currently serves the run.
        is_listener: whether that port is on this machine.
        own: the HOST:PORT at which this process reaches its machine's peer port; "" without one.
        announced: the HOST:PORT at which other machines reach that peer port; "" if they may not.
    """

    listener: Address
    is_listener: bool = False
    own: str = ""
    announced: str = ""


class Dialed(NamedTuple):
    """A stream to another member; see `Connection` for the flags.

    `on_silence` must be called if the stream ends because nothing arrives on it.
    """

    stream: Stream
    is_relayed: bool = False
    leads_to_listener: bool = False
    on_silence: Callable[[], None] = lambda: None


class Dialer:
    """Opens streams from one process to other members. Any thread may use it.

    Args:
        ports: returns the current ports, which change when the listener is lost.
        key: the run's shared key.
    """

    def __init__(self, ports: Callable[[], Ports], key: SharedKey) -> None:
        self._ports = ports
        self._key = key
        # These three are keyed by the address that the other machine has announced.
        self._retry_at: dict[str, float] = {}
        self._answered_addresses: set[str] = set()
        self._silent_at: dict[str, list[float]] = {}

    def dial(self, call: Call, register: RegisterSocket) -> Dialed:
        """Returns a stream to the member that makes the same call; raises an OSError on failure."""
        ports = self._ports()
        port_socket = register(_connect_to_listener(ports))
        prepare(port_socket, switchboard.PAIRING_TIMEOUT + HANDSHAKE_TIMEOUT)
        port_stream = switchboard.call(port_socket, self._key, call.name, ports.is_listener)
        connected = register(switchboard.await_other_caller(port_stream, ports.is_listener))
        prepare(connected, HANDSHAKE_TIMEOUT)
        stream = Stream(connected, self._key, call.name, call.is_first)
        # Each side says where it can be called; "" if nowhere. The listener needs no second path.
        stream.say(_LISTENER if ports.is_listener else ports.announced)
        peer_address = stream.hear()
        if ports.is_listener or peer_address == _LISTENER:
            return Dialed(stream, leads_to_listener=peer_address == _LISTENER)

        direct_call = call._replace(name=f"{call.name}.direct")
        for is_caller in (call.is_first, not call.is_first):
            if is_caller:
                pending = self._call_directly(peer_address, direct_call.name, register)
                stream.say(_YES if pending else "")
                if pending is None or not stream.hear():
                    continue
            else:
                if not stream.hear():
                    continue
                pending = self._fetch_call(ports.own, peer_address, direct_call.name, register)
                stream.say(_YES if pending else "")
                if pending is None:
                    continue
            direct = self._test_direct_call(pending, direct_call, not is_caller, register)
            stream.say(_YES if direct else "")
            if stream.hear() and direct is not None:
                return Dialed(direct, on_silence=partial(self._note_silence, peer_address))
            break  # A call in the other direction would take the same path.
        return Dialed(stream, is_relayed=True)

    def _call_directly(
        self, peer_address: str, name: str, register: RegisterSocket
    ) -> Stream | None:
        """Calls another machine's peer port; returns None if that fails, or is not worth a try."""
        is_early = REAL.monotonic() < self._retry_at.get(peer_address, -math.inf)
        if not peer_address or is_early or self._keeps_going_silent(peer_address):
            return None
        with suppress(OSError, ConfigError, UnicodeError):
            connected = register(connect_to(Address.of(peer_address), DIRECT_TIMEOUT))
            self._answered_addresses.add(peer_address)
            prepare(connected, TEST_TIMEOUT)
            return switchboard.call(connected, self._key, name, is_own=False)
        if peer_address not in self._answered_addresses:
            self._retry_at[peer_address] = REAL.monotonic() + RETRY_AFTER
        return None

    def _fetch_call(
        self, own_address: str, peer_address: str, name: str, register: RegisterSocket
    ) -> Stream | None:
        """Asks this machine's peer port for another machine's call; returns None to decline it."""
        if self._keeps_going_silent(peer_address):
            return None
        with suppress(OSError, ConfigError):
            connected = register(connect_to(Address.of(own_address), DIRECT_TIMEOUT))
            prepare(connected, TEST_TIMEOUT)
            return switchboard.call(connected, self._key, name, is_own=True)
        return None

    def _test_direct_call(
        self, pending: Stream, call: Call, is_own: bool, register: RegisterSocket
    ) -> Stream | None:
        """Completes a direct call; returns None unless the other side's test record arrives."""
        with suppress(OSError):
            connected = register(switchboard.await_other_caller(pending, is_own))
            prepare(connected, TEST_TIMEOUT)
            direct = Stream(connected, self._key, call.name, call.is_first)
            direct.send(bytes(TEST_BYTES))
            direct.receive(memoryview(bytearray(TEST_BYTES)))
            return direct
        return None

    def _note_silence(self, peer_address: str) -> None:
        times = [*self._silent_at.get(peer_address, ()), REAL.monotonic()]
        self._silent_at[peer_address] = times[-MAX_SILENCES:]

    def _keeps_going_silent(self, peer_address: str) -> bool:
        times = self._silent_at.get(peer_address, [])
        return len(times) == MAX_SILENCES and REAL.monotonic() - times[0] < RETRY_AFTER


def _connect_to_listener(ports: Ports) -> socket.socket:
    proxies = getproxies()  # gRPC, which connects to the same port, also uses these proxies.
    proxy = next((proxies[name] for name in ("grpc", "https", "http") if name in proxies), "")
    try:
        return connect_to(ports.listener, DIRECT_TIMEOUT if proxy else HANDSHAKE_TIMEOUT)
    except OSError:
        if ports.is_listener or not proxy:
            raise
    return _through_proxy(proxy, ports.listener.host.strip("[]"), ports.listener.port)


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
        raise ConnectionError("the proxy did not forward the connection") from None
    connected: socket.socket = tunnel.sock
    return connected
