"""`Listener`: serves a folder on a port, to clients that have the key.

An `Acceptor` takes each TCP connection, and the `Switchboard` forwards those for the store to a
private gRPC server. There, one or more calls (*lanes*) form a client's *session*, whose requests
`ServedFolder` answers.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import grpc

from thinwire.base.encryption import SharedKey
from thinwire.base.files import NoLocks, lock, open_lock_of_machine
from thinwire.base.forks import check_not_forked, left_to_parent
from thinwire.base.platforms import linux, native
from thinwire.base.store import FolderStore
from thinwire.base.traffic import Traffic
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.listener.acceptor import Acceptor, accept_at
from thinwire.transport.listener.access import FINGERPRINT, HELLO, PROOF, REPLY, TICKET, Gate
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.lanes import Turns, in_turn
from thinwire.transport.listener.messages import (
    ENVELOPE,
    METHOD,
    OPTIONS,
    SERVICE,
    Message,
    Outbox,
    counted,
    decrypted,
    encrypted,
)
from thinwire.transport.listener.served import ServedFolder
from thinwire.transport.listener.stream import prepare
from thinwire.transport.listener.switchboard import Switchboard

CONNECTIONS = 512
"""The maximum number of simultaneous connections."""
LANES_TIMEOUT = 60.0
"""The seconds in which all lanes of a session must connect."""
SERVING = (
    ("grpc.max_allowed_incoming_connections", CONNECTIONS),
    ("grpc.max_concurrent_streams", 2),
    # A connection without a session is closed, so that it does not count against the limit.
    ("grpc.server_handshake_timeout_ms", 20_000),
    ("grpc.max_connection_idle_ms", 20_000),
    # These detect a client that is gone without notice.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 120_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),
    # Two listeners never share a port.
    ("grpc.so_reuseport", 0),
)


class Listener:
    """Serves a folder from threads of this process, until `close`.

    Args:
        folder: the folder that holds the objects; it is created if it is missing.
        address: the address to listen on; port 0 picks a free port.
        key: the shared key that clients must have.
        traffic: counts the bytes that the listener exchanges with other machines.

    Attributes:
        port: the port on which the listener accepts connections.

    Raises:
        ConfigError: the port or the folder cannot be used, or another listener is using it.
    """

    def __init__(
        self, folder: Path, address: Address, key: SharedKey, traffic: Traffic | None = None
    ) -> None:
        check_not_forked()
        self._traffic = traffic or Traffic()
        store = FolderStore(folder)
        self._key, self._gate, self._folder = key, Gate(key), ServedFolder(store)
        self._sessions: WeakValueDictionary[bytes, _Session] = WeakValueDictionary()
        self._lock = threading.Lock()
        methods = {METHOD: grpc.stream_stream_rpc_method_handler(self._call)}
        with ExitStack() as resources:
            _lock_folder(store, resources)
            server = grpc.server(
                resources.enter_context(ThreadPoolExecutor(CONNECTIONS, "thinwire-listener")),
                [grpc.method_handlers_generic_handler(SERVICE, methods)],
                options=(*OPTIONS, *SERVING),
                maximum_concurrent_rpcs=CONNECTIONS,
            )
            connect_store = _bind_privately(left_to_parent(server))
            server.start()
            resources.callback(lambda: server.stop(None).wait())
            native.allow_open_files(4 * CONNECTIONS)  # A session has three sockets here.
            self._switchboard = Switchboard(key, connect_store, self._traffic)
            self._acceptors: list[Acceptor] = []
            resources.callback(self._close_acceptors)
            self.port = self.add_address(address)
            resources.callback(self._switchboard.close)
            self._resources = resources.pop_all()

    @property
    def hosts(self) -> list[str]:
        """The IP addresses on which the listener accepts connections."""
        return [host for acceptor in self._acceptors for host in acceptor.hosts]

    def add_address(self, address: Address) -> int:
        """Accepts connections at a further address, and returns its port.

        Raises:
            ConfigError: the address cannot be used.
        """
        acceptor = accept_at(address, self._switchboard.serve, CONNECTIONS)
        self._acceptors.append(acceptor)
        return acceptor.port

    def close(self) -> None:
        """Ends all sessions, and releases the ports and the folder."""
        self._resources.close()

    def _close_acceptors(self) -> None:
        for acceptor in self._acceptors:
            acceptor.close()

    def _call(self, received: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Handles one gRPC call: the first half of a login, or its second, which becomes a lane."""
        headers = dict(context.invocation_metadata())
        try:
            if HELLO in headers:
                ticket, reply = self._gate.answer(headers[HELLO])
                context.set_trailing_metadata(
                    ((TICKET, ticket), (REPLY, reply), (FINGERPRINT, self._key.fingerprint))
                )
                return _refuse(context, "the login needs a proof")
            lane = self._gate.admit(headers.get(TICKET, b""), headers.get(PROOF, b""))
        except ConnectionError as error:
            return _refuse(context, str(error))
        traffic = Traffic() if lane.is_own else self._traffic  # Local clients are not counted.
        session_key = SharedKey(lane.secret, "the session's key")
        with self._lock:
            session = self._sessions.setdefault(
                lane.secret, _Session(self._folder, session_key, lane.lanes, traffic)
            )
        return session.enter(lane.number, received, context)


def _refuse(context: grpc.ServicerContext, reason: str) -> Iterator[bytes]:
    """Ends a call without reading any of its messages."""
    context.set_code(grpc.StatusCode.UNAUTHENTICATED)
    context.set_details(reason)
    return iter(())


class _Session:
    """Serves one client, once all its lanes have connected; `key` holds the login's secret."""

    def __init__(self, folder: ServedFolder, key: SharedKey, lanes: int, traffic: Traffic) -> None:
        self._traffic = traffic
        self._folder, self._key, self._outbox = folder, key, Outbox()
        self._lanes: dict[int, Iterator[bytes]] = {}
        self._lanes_connected = threading.Barrier(lanes, timeout=LANES_TIMEOUT)
        self._turns = Turns(self._answers(), lanes)

    def enter(
        self, lane: int, received: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        """Adds a lane, and yields the messages that the lane carries to the client."""
        self._lanes[lane] = received
        if not context.add_callback(self._close):
            self._close()
        with suppress(threading.BrokenBarrierError):
            self._lanes_connected.wait()
            yield from self._turns.of(lane)

    def _answers(self) -> Iterator[bytes]:
        """Starts serving, and yields the answers. It first runs once all lanes have connected."""
        received = [self._lanes[lane] for lane in sorted(self._lanes)]
        requests = decrypted(in_turn(received), self._key, b"up")
        requests = counted(requests, self._traffic.receive)
        threading.Thread(target=self._serve, args=(requests,), daemon=True).start()
        answers = counted(self._outbox, self._count_and_throttle)
        yield from encrypted(answers, self._key, b"down")

    def _count_and_throttle(self, size: int) -> None:
        self._traffic.add(sent=ENVELOPE)  # `ServedFolder` counts the data.
        self._traffic.up.wait(size)

    def _serve(self, requests: Iterator[Message]) -> None:
        try:
            # The client reports a broken session, and opens another.
            with suppress(grpc.RpcError, EOFError, FrameError):
                self._folder.serve(requests, self._outbox, self._traffic)
        finally:
            self._close()

    def _close(self) -> None:
        self._lanes_connected.abort()
        self._outbox.close()
        self._turns.close()


def _lock_folder(store: FolderStore, resources: ExitStack) -> None:
    """Locks the folder, since the clients of two listeners would not see each other's changes."""
    try:
        store.make()
        resources.callback(
            os.close, handle := os.open(store.path / ".lock", os.O_RDWR | os.O_CREAT, 0o666)
        )
        try:
            has_lock = lock(handle)
        except NoLocks:
            resources.callback(os.close, handle := open_lock_of_machine(store.path))
            has_lock = lock(handle)
    except OSError as error:
        raise ConfigError(
            f"{store} cannot hold a run: {error.strerror}; name another folder"
        ) from None
    if not has_lock:
        raise ConfigError(f"another listener serves {store}: join it, or name another folder")


def _bind_privately(server: grpc.Server) -> Callable[[], socket.socket]:
    """Binds gRPC to an address that no other machine can reach; returns a function to connect."""
    if linux.IS_PRESENT:
        name = f"thinwire-{os.urandom(16).hex()}"
        server.add_insecure_port(f"unix-abstract:{name}")
        return partial(linux.connect_locally, name)
    port = server.add_insecure_port("127.0.0.1:0")

    def connect() -> socket.socket:
        connected = socket.create_connection(("127.0.0.1", port))
        prepare(connected, None)
        return connected

    return connect
