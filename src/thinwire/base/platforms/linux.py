"""Linux-only queries and calls. On other systems these functions find nothing or do nothing."""

from __future__ import annotations

import ctypes
import os
import platform
import socket
import stat
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

IS_PRESENT = sys.platform == "linux"
_PR_SET_PDEATHSIG = 1
_SO_MEMINFO = 55
_TCP_USER_TIMEOUT = 18
"""A Python that was built with old headers, as some of conda's are, lacks this name."""
_TCP_RTO_MAX_MS = 44
_MAX_RETRANSMISSION_PAUSE_MS = 2000
"""A shorter pause would repeat packets that only wait in a slow link's queue."""


def processor() -> str:
    """Returns the name of this machine's processor."""
    with suppress(OSError), open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return ""


def is_bare_metal() -> bool:
    """Returns whether the CPU flags show that there is no hypervisor; only x86 reports this."""
    with suppress(OSError), open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if line.startswith("flags"):
                return "hypervisor" not in line.split()
    return False


def libraries_that_link_to(symbol: str) -> list[Path]:
    """Returns the loaded libraries that have a symbol, or link to a library that has it."""
    libraries: list[Path] = []
    if sys.platform == "linux":
        lines = Path("/proc/self/maps").read_text(errors="surrogateescape").splitlines()
        for path in {line.split(maxsplit=5)[-1] for line in lines if ".so" in line}:
            with suppress(OSError):
                if hasattr(ctypes.CDLL(path, os.RTLD_NOLOAD), symbol):
                    libraries.append(Path(path))
    return libraries


@cache
def _sbrk() -> Callable[[int], int]:
    return ctypes.CFUNCTYPE(ctypes.c_size_t, ctypes.c_ssize_t)(("sbrk", ctypes.CDLL(None)))


def end_of_heap() -> int:
    """Returns the address at which the main thread's heap ends, without a system call."""
    return _sbrk()(0) if IS_PRESENT else 0


def boot_id() -> str:
    """Returns an identifier that changes each time the machine boots."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    return ""


def network_namespace() -> str:
    """Returns the name of this process's network namespace, or "" if it is unknown."""
    with suppress(OSError):
        return os.readlink("/proc/self/ns/net")
    return ""


def is_wsl() -> bool:
    """Returns whether this Linux runs inside Windows."""
    return IS_PRESENT and "microsoft" in platform.release().lower()


def end_with_parent(number: int) -> None:
    """Asks the kernel to send signal `number` to this process when its parent exits."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)


def drop_from_page_cache(handle: int, start: int, length: int) -> None:
    """Evicts a range of a file from the page cache."""
    if sys.platform == "linux":
        with suppress(OSError):  # A hint, which not every file system takes.
            os.posix_fadvise(handle, start, length, os.POSIX_FADV_DONTNEED)


# Sockets.


def own_sockets() -> list[tuple[int, int]]:
    """Returns the file descriptor and the inode of each socket of this process."""
    found = []
    with suppress(OSError):
        for file in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                if stat.S_ISSOCK((status := os.fstat(file)).st_mode):
                    found.append((file, status.st_ino))
    return found


@contextmanager
def borrowed_socket(file: int) -> Iterator[socket.socket | None]:
    """Yields a descriptor of `own_sockets` as a socket, never closing it; None if not IPv4/IPv6."""
    borrowed = None
    if sys.platform == "linux":
        # With SOCK_NONBLOCK Python leaves its blocking mode alone.
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        asked = socket.socket(socket.AF_INET, kind, 0, file)
        try:
            family = asked.getsockopt(socket.SOL_SOCKET, socket.SO_DOMAIN)
        finally:
            asked.detach()
        if family in (socket.AF_INET, socket.AF_INET6):
            borrowed = socket.socket(family, kind, 0, file)
    try:
        yield borrowed
    finally:
        if borrowed is not None:
            borrowed.detach()


def tcp_info(connection: socket.socket, size: int) -> bytes:
    """Returns up to `size` bytes of a connection's `struct tcp_info`."""
    if sys.platform == "linux":
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)
    return b""


def send_probes(
    over: socket.socket, idle: int, interval: int, count: int, unless_below: int
) -> None:
    """Enables TCP keepalive, unless it is on with an idle time below `unless_below` seconds."""
    if sys.platform == "linux":
        tcp = socket.IPPROTO_TCP
        is_on = over.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        if is_on and over.getsockopt(tcp, socket.TCP_KEEPIDLE) < unless_below:
            return
        over.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        over.setsockopt(tcp, socket.TCP_KEEPINTVL, interval)
        over.setsockopt(tcp, socket.TCP_KEEPCNT, count)
        # Last, since this counts the time that the connection has been idle already.
        over.setsockopt(tcp, socket.TCP_KEEPIDLE, idle)


def dropped_datagrams(receiver: socket.socket) -> int:
    """Returns how many packets have arrived while a socket's buffer was full."""
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            memory = receiver.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 36)
            return int(struct.unpack("9I", memory)[8])
    return 0


def limit_retransmissions(connected: socket.socket, seconds: float) -> None:
    """Makes a TCP connection retransmit every few seconds, and fail after `seconds` of that.

    TCP otherwise doubles its pauses, so an outage would stop the data for up to twice its length.
    """
    if sys.platform == "linux":
        tcp = socket.IPPROTO_TCP
        with suppress(OSError):  # Sandboxes may lack the options, and the second needs Linux 6.15.
            connected.setsockopt(tcp, _TCP_USER_TIMEOUT, int(1e3 * seconds))
            connected.setsockopt(tcp, _TCP_RTO_MAX_MS, _MAX_RETRANSMISSION_PAUSE_MS)


# Sockets in the abstract namespace, which leave no file behind. Elsewhere these raise an OSError.


def listen_locally(name: str) -> socket.socket:
    """Returns a socket that listens under `name` in the abstract namespace."""
    with _local_socket() as local:
        local.bind(f"\0{name}")
        local.listen()
        return local.dup()


def connect_locally(name: str) -> socket.socket:
    """Returns a connection to the socket of this name."""
    with _local_socket() as local:
        local.connect(f"\0{name}")
        return local.dup()


def send_socket(local: socket.socket, sent: socket.socket) -> None:
    """Passes an open socket to the process at the other end of a local connection."""
    if sys.platform == "linux":
        socket.send_fds(local, [b"s"], [sent.fileno()])


def receive_socket(local: socket.socket) -> socket.socket:
    """Receives the socket that the other end of a local connection passed to `send_socket`."""
    if sys.platform == "linux":
        for handle in socket.recv_fds(local, 1, 1)[1]:
            os.set_inheritable(handle, False)
            return socket.socket(fileno=handle)
    raise ConnectionError("no socket has arrived")


def _local_socket() -> socket.socket:
    if sys.platform == "linux":
        return socket.socket(socket.AF_UNIX)
    else:  # noqa: RET505 - mypy must see that each system has one branch
        raise OSError("only Linux has an abstract namespace")
