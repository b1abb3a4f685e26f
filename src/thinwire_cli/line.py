"""The lines between machines: whether they reach each other, both ways, and how fast they are.

Plain sockets, no torch: they answer within seconds, and say why a connection fails. Each machine
listens at the address that Gloo would use there, on a port that the system chooses, as Gloo does.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import statistics
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from thinwire.base.link import PACKET, SEGMENT
from thinwire.errors import ConfigError
from thinwire.version import __version__

AllGather = Callable[[str, Any], list[Any]]
"""`gather(name, own)` returns the values that all machines give under that name, in their order."""
CONNECT = 5.0
"""Seconds for a connection between two machines."""
SILENT = 30.0
"""Seconds without a byte after which a test connection is given up."""
TRIPS = 15
"""Round trips of one byte; their median is shown."""
SECONDS = 1.0
"""For which each direction is measured, and `TRIPS_MORE` round trips more: TCP starts slowly."""
TRIPS_MORE = 10
MOST_BYTES = 64_000_000
"""That cross the line in one direction."""
PIECE = 1 << 18
MOST_MEASURED = 8
"""Lines whose speed is measured, one after the other; all connections are tried in any case."""
SIOCGIFADDR = 0x8915
"""The ioctl of Linux that asks for the IPv4 address of an interface."""


@dataclass(frozen=True)
class Machine:
    """One machine, as it introduces itself to the others.

    Args:
        name: its host name.
        address: where it listens.
        interface: the one with that address; None where the system does not say.
        gloo: the address that Gloo takes there when nothing names an interface.
        port: where it answers these tests.
        key: what a caller must send first.
        thinwire: its version.
        files: a digest of thinwire's source files.
        problem: why the others cannot reach it, where it knows that itself.
    """

    name: str
    address: str
    interface: str | None
    gloo: str
    port: int
    key: str
    thinwire: str
    files: str
    problem: str | None


def examined_lines(gather: AllGather, number: int, first: str) -> dict[str, Any]:
    """Returns how machines reach each other; all must call it, and all get the same answer.

    Args:
        gather: exchanges small values between the machines.
        number: of this machine, from 0.
        first: the address or name of machine 0.

    Returns:
        "ok"; "machines"; "problem", a sentence or None; "lines" from machine 0 to each other, with
        "round_trip_ms" and the bits per second "to" and "from" it, headers included.
    """
    theirs = gather("address", address_towards(first) if number else None)
    # A name such as --master-addr boxa often means 127.0.1.1 on that machine itself.
    towards = first if number else theirs[1]
    address, problem = own_address(towards)
    with Listener(address) as listener:
        own = Machine(
            socket.gethostname(), address, interface_of(address), default_address(),
            listener.port, listener.key, __version__, digest_of_files(), problem,
        )  # fmt: skip
        machines = [Machine(**each) for each in gather("machine", asdict(own))]
        found: dict[str, Any] = {"ok": False, "machines": [], "lines": []}
        found["machines"] = [
            {"name": m.name, "address": m.address, "interface": m.interface, "gloo": m.gloo}
            for m in machines
        ]
        found["problem"] = next((m.problem for m in machines if m.problem), None)
        if found["problem"] is None:
            failures = gather(
                "reached", [None if m == own else failure_to_reach(m) for m in machines]
            )
            found["problem"] = unreached(machines, failures) or other_version(machines)
        if found["problem"] is None:
            found["lines"] = _measured(gather, number, machines)
            found["ok"] = True
        gather("done", None)  # Until then others may still call this machine.
    return found


def _measured(gather: AllGather, number: int, machines: Sequence[Machine]) -> list[dict[str, Any]]:
    """Returns each line's speed, one direction after the other, so that none disturbs another."""
    lines = []
    for other in range(1, min(len(machines), 1 + MOST_MEASURED)):
        both = []
        for here, there in ((0, other), (other, 0)):
            own = measured(machines[there]) if number == here else None
            both.append(gather(f"measured {here} {there}", own)[here])
        (trip, incoming), (_, outgoing) = both
        lines.append({"machine": other, "round_trip_ms": trip, "to": outgoing, "from": incoming})
    return lines


def unreached(machines: Sequence[Machine], failures: Sequence[Sequence[str | None]]) -> str | None:
    """Returns which machine cannot reach which, why, and the way out; None where all can.

    Args:
        machines: in their order.
        failures: of each machine, why it could not connect to each other one.
    """
    for a, row in enumerate(failures):
        for b, why in enumerate(row):
            if why is None:
                continue
            here, there = machines[a], machines[b]
            back = failures[b][a] is None
            return (
                f"{here.name} cannot connect to {there.name} at {there.address} ({why})"
                + (f", though {there.name} can connect to {here.name}. " if back else ". ")
                + "Training opens connections both ways, on ports that the system chooses. If "
                f"{there.name} has a firewall, let it accept TCP from {here.address} on all ports "
                f"(`sudo ufw allow from {here.address}`). If a router with NAT is between them, "
                "join them by a tunnel, or train over a hub"
            )
    return None


def other_version(machines: Sequence[Machine]) -> str | None:
    """Returns which two machines have different versions of thinwire, or None."""
    first = machines[0]
    for other in machines[1:]:
        if other.thinwire != first.thinwire:
            return (
                f"{first.name} has thinwire {first.thinwire}, and {other.name} has "
                f"{other.thinwire}: install the same version on both"
            )
        if other.files != first.files:
            return (
                f"{first.name} and {other.name} both have thinwire {first.thinwire}, but their "
                "source files differ: install the same commit on both"
            )
    return None


def digest_of_files() -> str:
    """Returns a digest of thinwire's own source files: commits may share a version's number."""
    root, digest = Path(__file__).parents[1], hashlib.sha256()
    for file in sorted(root.rglob("*.py")):
        digest.update(f"{file.relative_to(root).as_posix()}\n".encode())
        # Git may write other line ends on another system.
        digest.update(file.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:16]


def address_towards(host: str) -> str:
    """Returns this machine's address on the way to a host; sends nothing.

    Raises:
        ConfigError: the name has no address, or there is no way to it.
    """
    try:
        family, _, _, _, there = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
    except OSError as error:
        raise ConfigError(
            f"{socket.gethostname()} cannot resolve the name {host!r}; give --master-addr an "
            "address, as `ip address` shows it on the first machine"
        ) from error
    with socket.socket(family, socket.SOCK_DGRAM) as asked:
        try:
            asked.connect(there)
        except OSError as error:
            raise ConfigError(
                f"{socket.gethostname()} has no route to {host}: {error.strerror}. Look at its "
                "cable, wireless network or VPN, and at the address"
            ) from error
        return str(asked.getsockname()[0])


def own_address(towards: str) -> tuple[str, str | None]:
    """Returns the address at which others reach this machine, and what is wrong with it, or None.

    Args:
        towards: the address of another machine.
    """
    address, wish = address_towards(towards), os.environ.get("GLOO_SOCKET_IFNAME", "")
    if not wish:
        return address, None
    known, name = interfaces(), wish.split(",")[0]
    if not known:
        return address, None  # Not on Linux: the system does not say.
    right = interface_of(address)
    advice = f"; {towards} is reached by {right}: set GLOO_SOCKET_IFNAME={right} there"
    here = f"GLOO_SOCKET_IFNAME={wish} on {socket.gethostname()}"
    if name not in known:
        return address, f"{here} names no interface with an IPv4 address{advice if right else ''}"
    if known[name].startswith("127.") and not address.startswith("127."):
        return address, f"{here} is {known[name]}, which no other machine can reach{advice}"
    return known[name], None


def interfaces() -> dict[str, str]:
    """Returns the IPv4 address of each interface by its name; nothing outside of Linux."""
    if sys.platform != "linux":
        return {}
    import fcntl

    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # It has none.
                request = struct.pack("256s", name.encode()[:15])
                answer = fcntl.ioctl(asked.fileno(), SIOCGIFADDR, request)
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def interface_of(address: str) -> str | None:
    """Returns the name of the interface that has this address, where the system says so."""
    return next((name for name, each in interfaces().items() if each == address), None)


def default_address() -> str:
    """Returns the address that Gloo takes where nothing names an interface.

    It is what the host's name means there, if the machine has that address, and else loopback.
    Debian and Ubuntu write 127.0.1.1 for it into /etc/hosts.
    """
    with contextlib.suppress(OSError):
        for family, kind, _, _, there in socket.getaddrinfo(
            socket.gethostname(), 0, type=socket.SOCK_STREAM
        ):
            with contextlib.suppress(OSError), socket.socket(family, kind) as tried:
                tried.bind(there)
                return str(there[0])
    return "127.0.0.1"


class Listener(threading.Thread):
    """Answers the other machines' tests at an address while a `with` statement runs.

    Args:
        address: of this machine.

    Attributes:
        port: which the system chose.
        key: what a caller must send first, so that no stranger makes it send.
    """

    def __init__(self, address: str) -> None:
        super().__init__(name="thinwire-doctor", daemon=True)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._socket = socket.create_server((address, 0), family=family)
        self._socket.settimeout(0.2)  # Closing it does not wake a thread that accepts.
        self._over = False
        self.port, self.key = self._socket.getsockname()[1], os.urandom(8).hex()

    def __enter__(self) -> Listener:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over = True

    def run(self) -> None:
        """Is the thread's."""
        with self._socket:
            while not self._over:
                with contextlib.suppress(TimeoutError):
                    connection, _ = self._socket.accept()
                    threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        # A caller that has seen enough closes the connection.
        with connection, contextlib.suppress(OSError):
            connection.settimeout(SILENT)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if _exactly(connection, len(self.key)) != self.key.encode():
                return
            for _ in range(TRIPS):
                connection.sendall(_exactly(connection, 1))
            _exactly(connection, 1)
            piece = bytes(PIECE)
            for _ in range(MOST_BYTES // PIECE):
                connection.sendall(piece)


def failure_to_reach(machine: Machine) -> str | None:
    """Returns why this machine cannot connect to another, or None where it can."""
    try:
        with _called(machine) as connection:
            connection.sendall(b"?")
            _exactly(connection, 1)
    except OSError as error:
        return reason(error)
    return None


def reason(error: OSError) -> str:
    """Returns why a connection failed, in a few words."""
    if isinstance(error, TimeoutError):
        return f"no answer within {CONNECT:.0f} s"
    # Python adds the arguments of a call in brackets.
    return (error.strerror or str(error)).partition(" (while")[0].lower()


def measured(machine: Machine) -> tuple[float, float]:
    """Returns the milliseconds of a round trip, and the bits per second that come from a machine.

    No more than `MOST_BYTES` cross the line, and for a few seconds at most. The first half of the
    time is left out: TCP starts slowly, and what lies in buffers comes at once.
    """
    with _called(machine) as connection:
        trips = []
        for _ in range(TRIPS):
            began = time.perf_counter()
            connection.sendall(b"?")
            _exactly(connection, 1)
            trips.append(time.perf_counter() - began)
        trip = statistics.median(trips)
        long, n, marks = SECONDS + TRIPS_MORE * trip, 0, [(time.perf_counter(), 0)]
        connection.sendall(b"!")
        buffer = bytearray(PIECE)
        while got := connection.recv_into(buffer):
            n += got
            marks.append((time.perf_counter(), n))
            if marks[-1][0] - marks[0][0] > long:
                break
    return 1000 * trip, rate_of(marks)


def rate_of(marks: Sequence[tuple[float, int]]) -> float:
    """Returns bits per second on the wire, headers included, in the second half of the time.

    Args:
        marks: seconds, and how many bytes had come by then.

    Example:
        >>> round(rate_of([(0.0, 0), (1.0, 9_000), (2.0, 1_457_000)]))
        12112000
    """
    (began, _), (ended, n) = marks[0], marks[-1]
    at, before = next(mark for mark in marks if mark[0] >= (began + ended) / 2)
    if at == ended:
        at, before = marks[0]
    return 8 * (n - before) * (1 + PACKET / SEGMENT) / max(ended - at, 1e-9)


def _called(machine: Machine) -> socket.socket:
    connection = socket.create_connection((machine.address, machine.port), CONNECT)
    connection.settimeout(SILENT)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(machine.key.encode())
    return connection


def _exactly(connection: socket.socket, n: int) -> bytes:
    got = b""
    while len(got) < n:
        piece = connection.recv(n - len(got))
        if not piece:
            raise ConnectionError("the other machine closed the connection")
        got += piece
    return got
