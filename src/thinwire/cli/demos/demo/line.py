"""A slow line between two programs on this machine. It needs no root rights."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Lock, Thread

from thinwire.base.link import Link

PIECE = 1 << 17
"""The most bytes that arrive at once."""


class SlowLine:
    """A port on loopback that passes its connections on to another, as late as a link would.

    Args:
        port: the other one.
        link: its rate, which all connections share, and its delay each way.

    Attributes:
        port: its own.
        carried: the bytes so far, towards the other port and from it.
    """

    def __init__(self, port: int, link: Link) -> None:
        self._target, self._link = ("127.0.0.1", port), link
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        self.carried, self._busy_until, self._lock = [0, 0], [0.0, 0.0], Lock()
        self._sockets = [self._server]
        _start(self._accept)

    def close(self) -> None:
        """Closes its port and all connections."""
        for each in self._sockets:
            _end(each, socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(near := self._server.accept()[0])
                try:
                    self._sockets.append(far := socket.create_connection(self._target))
                except OSError:
                    near.close()  # The other program does not listen yet.
                    continue
                for way, (source, to) in enumerate(((near, far), (far, near))):
                    to.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    on_way: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                    _start(self._read, source, way, on_way)
                    _start(_deliver, on_way, to)

    def _read(
        self, source: socket.socket, way: int, on_way: SimpleQueue[tuple[float, bytes]]
    ) -> None:
        with suppress(OSError):
            while data := source.recv(PIECE):
                with self._lock:
                    begins = max(time.monotonic(), self._busy_until[way])
                    self._busy_until[way] = sent = begins + self._link.seconds(len(data))
                    self.carried[way] += len(data)
                on_way.put((sent + self._link.latency, data))
        on_way.put((0.0, b""))


def _deliver(on_way: SimpleQueue[tuple[float, bytes]], to: socket.socket) -> None:
    with suppress(OSError):
        while (piece := on_way.get())[1]:
            time.sleep(max(0.0, piece[0] - time.monotonic()))
            to.sendall(piece[1])
    _end(to, socket.SHUT_WR)


def _end(connection: socket.socket, how: int) -> None:
    with suppress(OSError):
        connection.shutdown(how)


def _start(work: Callable[..., None], *given: object) -> None:
    Thread(target=work, args=given, daemon=True).start()
