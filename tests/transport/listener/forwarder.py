"""A forwarder on loopback, like `ssh -L`, which counts bytes and can fail."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress


class Forwarder:
    """Passes connections on to a port.

    Attributes:
        port: its own.
        passed: bytes "up" to the listener, and "down".
        change: for each direction, what becomes of a piece on its way.
    """

    def __init__(self, to: int) -> None:
        self.sockets = [socket.create_server(("127.0.0.1", 0))]
        self.port, self.passed = self.sockets[0].getsockname()[1], {"up": 0, "down": 0}
        self.change: dict[str, Callable[[bytes], bytes]] = {}
        threading.Thread(target=self._accept, args=(to,), daemon=True).start()

    def _accept(self, to: int) -> None:
        with suppress(OSError):
            while True:
                self.sockets.append(near := self.sockets[0].accept()[0])
                self.sockets.append(far := socket.create_connection(("127.0.0.1", to)))
                for way in (("up", near, far), ("down", far, near)):
                    threading.Thread(target=self._pass, args=way, daemon=True).start()

    def _pass(self, way: str, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.passed[way] += len(data)
                target.sendall(self.change.get(way, bytes)(data))
        with suppress(OSError):  # Also after a reset.
            target.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        for each in self.sockets:
            with each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
