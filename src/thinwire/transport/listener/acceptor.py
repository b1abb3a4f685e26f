"""A listening TCP port that serves each connection in its own thread."""

from __future__ import annotations

import selectors
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from thinwire.base.network import is_own
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.stream import HANDSHAKE_TIMEOUT, prepare, shut_down

RETRY_INTERVAL = 0.05


class Acceptor:
    """Accepts connections until `close`.

    Args:
        host: a name or an address of this machine. "0.0.0.0" means all addresses, including IPv6.
        port: the port to listen on; 0 picks a free port.
        serve: called with each socket, which is closed when the call returns or raises an OSError.
        limit: the maximum number of open connections; further connections are closed immediately.

    Attributes:
        hosts, port: the IP addresses and the port on which the acceptor listens.

    Raises:
        OSError: listening on this host and port has failed.
    """

    def __init__(
        self, host: str, port: int, serve: Callable[[socket.socket], None], limit: int
    ) -> None:
        self._serve = serve
        self._limit = limit
        self._served: dict[socket.socket, threading.Thread] = {}
        self._is_closed = threading.Event()
        self._listening = _listen(host.strip("[]"), port)
        self.hosts = [str(sock.getsockname()[0]) for sock in self._listening]
        self.port: int = self._listening[0].getsockname()[1]
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._accept, name="thinwire-port", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Frees the port, and ends the connections that are still being served."""
        self._is_closed.set()
        shut_down(self._wake_writer)
        self._thread.join()
        served = dict(self._served)
        for sock in (*self._listening, self._wake_writer, self._wake_reader):
            shut_down(sock)
            sock.close()
        for sock in served:
            shut_down(sock)
        for thread in served.values():
            thread.join(HANDSHAKE_TIMEOUT)

    def _accept(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            for sock in self._listening:
                sock.setblocking(False)
                selector.register(sock, selectors.EVENT_READ, sock)
            while not self._is_closed.is_set():
                for ready in (key.data for key, _ in selector.select() if key.data):
                    try:
                        self._start(ready.accept()[0])
                    except (OSError, RuntimeError):  # Out of file descriptors or threads.
                        self._is_closed.wait(RETRY_INTERVAL)

    def _start(self, accepted: socket.socket) -> None:
        if len(self._served) >= self._limit:
            accepted.close()
            return
        thread = threading.Thread(None, self._run, "thinwire-port", (accepted,), daemon=True)
        self._served[accepted] = thread
        try:
            thread.start()
        except RuntimeError:
            del self._served[accepted]
            accepted.close()
            raise

    def _run(self, accepted: socket.socket) -> None:
        with accepted, suppress(OSError):
            try:
                prepare(accepted, HANDSHAKE_TIMEOUT)
                self._serve(accepted)
            finally:
                del self._served[accepted]


def accept_at(address: Address, serve: Callable[[socket.socket], None], limit: int) -> Acceptor:
    """Returns an `Acceptor` at an address that the user has chosen, or raises a ConfigError."""
    try:
        return Acceptor(address.host, address.port, serve, limit)
    except (OSError, UnicodeError) as error:
        reason = str(getattr(error, "strerror", error)).partition(" (")[0]
        raise ConfigError(
            f"cannot listen on {address.target}: {reason}. Give a free port, and an address of "
            "this machine or 0.0.0.0"
        ) from None


def _listen(host: str, port: int) -> list[socket.socket]:
    """Returns a listening socket for each address of `host` that belongs to this machine."""
    if host in ("0.0.0.0", "::") and socket.has_dualstack_ipv6():
        return [socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)]
    address_infos = socket.getaddrinfo(
        "0.0.0.0" if host == "::" else host, port, type=socket.SOCK_STREAM
    )
    families = {str(address[0]): family for family, *_, address in address_infos}
    listening = []
    with ExitStack() as stack:
        for address in list(filter(is_own, families)) or families:
            server = socket.create_server((address, port), family=families[address])
            listening.append(stack.enter_context(server))
            port = server.getsockname()[1]
        stack.pop_all()
    return listening
