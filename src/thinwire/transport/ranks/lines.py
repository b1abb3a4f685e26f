"""Keeps this process's connections to other machines alive, and tells when a link is dead.

A firewall forgets a connection that is idle while local steps run, and then drops its packets.
Neither Gloo, NCCL nor torch's store sends keepalives, and none exposes its sockets. So a thread
finds the sockets among the open files, and turns TCP's keepalive on.

The other machine's kernel answers these probes however slow or stuck its rank is. If nothing
answers, the link or the machine is dead. The thread never uses the store, which may be behind that
link. It ends no wait, since the link may return.

This needs Linux; on other systems no connection is found.
"""

from __future__ import annotations

import ipaddress
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from weakref import WeakSet

from thinwire.base.platforms import linux, native
from thinwire.base.warning import log_warning
from thinwire.errors import ALL, RoundTimeout, TransportError

TICK = 2.0
"""Seconds between two checks of the connections."""
IDLE, BETWEEN_PROBES, PROBES = 10, 15, 127
"""Seconds before the first probe, and between unanswered ones; and how many are sent. The kernel
allows no more, and then gives up after 32 minutes: later than torch's default timeout."""
NEVER_IDLE = 7200
"""The system's default idle seconds before a probe; the socket's owner chose any shorter time."""
DEAD = 45.0
"""Seconds without an answer after which a warning is logged; three probes are lost by then."""
RESENT = 3
"""The number of retransmissions in a row from which a packet counts as stuck, not just late."""
ESTABLISHED = 1
_TCP_INFO = struct.Struct("=BxB49xII88xI")
"""The needed fields of `struct tcp_info`: state, retransmits, last_data_recv, last_ack_recv and
min_rtt."""


@dataclass(frozen=True)
class Connection:
    """A TCP connection to another machine, as the kernel sees it.

    Args:
        local: this end's address.
        remote: the other end's address.
        trip: the connection's shortest round trip, in seconds.
        silent: seconds since anything arrived over the connection.
        resent: how often in a row its oldest packet was retransmitted.
    """

    local: str
    remote: str
    trip: float = 0.0
    silent: float = 0.0
    resent: int = 0


@dataclass(frozen=True)
class Fault:
    """A fault of the link to a machine.

    Args:
        seconds: the time since anything arrived.
        partial: whether the machine still answers on other connections.
    """

    seconds: float
    partial: bool = False

    def described(self, machine: str) -> str:
        """Returns a message that describes this fault of the link to `machine`, with advice."""
        if self.partial:
            return (
                f"a connection to {machine} has carried nothing for {self.seconds:.0f} s, although "
                "that machine answers on others. A tunnel with a wrong MTU drops large packets in "
                "this way, and so does a firewall that has forgotten the connection: run "
                "`thinwire doctor` on both machines"
            )
        return (
            f"nothing has come from {machine} for {self.seconds:.0f} s, not even an answer of its "
            "kernel: the link or the machine is down, or its address has changed. Check the "
            "network, the tunnel and that machine"
        )


def fault_of(connections: Sequence[Connection], answering: float) -> Fault | None:
    """Returns the fault of the link that these connections use, or None if it is healthy.

    Args:
        connections: connections that all lead to one machine.
        answering: seconds since that machine was last found silent.

    Example:
        >>> idle, stuck = Connection("a", "b", silent=8), Connection("a", "b", silent=50, resent=7)
        >>> fault_of([idle], 600), fault_of([stuck], 600)
        (None, Fault(seconds=50, partial=False))
        >>> fault_of([replace(idle, silent=1), stuck], 600)
        Fault(seconds=50, partial=True)
    """
    silent = min(each.silent for each in connections)
    stuck = max((each.silent for each in connections if each.resent >= RESENT), default=0.0)
    # Idle connections are silent between two probes, and one of these may get lost.
    if silent > IDLE + BETWEEN_PROBES + TICK or (stuck and silent >= min(stuck, IDLE + TICK)):
        return Fault(silent)
    # After an outage TCP waits up to two minutes before it tries a busy connection again.
    return Fault(stuck, partial=True) if IDLE + TICK < stuck < answering else None


@dataclass(frozen=True, eq=False)
class Peers:
    """The other machines of a group; their dead links are logged for as long as this object exists.

    Args:
        rank: this process's rank.
        addresses: for each rank on another machine, that machine's addresses; under `ALL`
            the addresses of machines whose ranks are not known.
    """

    rank: int
    addresses: Mapping[int, Collection[str]]


class Lines:
    """The links from this process to other machines, which a thread monitors."""

    def __init__(self) -> None:
        self._looks = False
        self._lock = threading.Lock()
        self._peers: WeakSet[Peers] = WeakSet()
        self._kept: dict[int, float] = {}
        self._faults: dict[str, Fault] = {}
        self._down: dict[str, float] = {}
        self._named: dict[str, float] = {}

    def keep_alive(self) -> list[Connection]:
        """Returns the connections to other machines; if there are any, it calls `start`."""
        if connections := self._connections():
            self.start()
        return connections

    def start(self) -> None:
        """Keeps all connections alive from now on, also those that are made later."""
        if not self._looks and linux.IS_PRESENT:
            self._looks = True
            threading.Thread(target=self._watch, name="thinwire-lines", daemon=True).start()

    def watch(self, peers: Peers) -> None:
        """From now on, logs a warning if the link to one of the machines in `peers` is dead."""
        with self._lock:
            self._peers.add(peers)

    @contextmanager
    def starting(self, rank: int) -> Iterator[None]:
        """Names any dead link, in the log and in an error, while a `with` block connects ranks.

        The ranks' machines are not known yet, and the block may be stuck in the store.

        Raises:
            RoundTimeout: the block has failed, and a link is dead.
        """
        peers = Peers(rank, {ALL: {each.remote for each in self.keep_alive()}})
        self.watch(peers)
        try:
            yield
        except (RuntimeError, TransportError) as error:
            if (fault := self.fault(peers)) is None:
                raise
            raise RoundTimeout(getattr(error, "rank", ALL), str(error), fault) from error
        finally:
            with self._lock:
                self._peers.discard(peers)

    def fault(self, peers: Peers, first: int | None = None) -> str | None:
        """Returns a message that describes a fault of a link to `peers`, or None if there is none.

        Args:
            peers: the machines that matter.
            first: the rank whose link is named if several have a fault.
        """
        faults = self._faults
        for rank in sorted(peers.addresses, key=lambda rank: rank != first):
            for address in sorted(faults.keys() & peers.addresses[rank]):
                return faults[address].described(_machine(address, peers))
        return None

    def look(self, connections: Iterable[Connection], now: float) -> None:
        """Finds the faults of these connections' links, and logs long faults and recoveries."""
        by_machine = defaultdict(list)
        for connection in connections:
            by_machine[connection.remote].append(connection)
        faults = {}
        self._down = {address: self._down.get(address, -float("inf")) for address in by_machine}
        for address, own in by_machine.items():
            if (fault := fault_of(own, now - self._down[address])) is not None:
                faults[address] = fault
                if not fault.partial and fault.seconds > IDLE + TICK:
                    self._down[address] = now
        self._faults = faults
        with self._lock:
            groups = list(self._peers)
        dead = {
            address: peers
            for peers in groups
            for addresses in peers.addresses.values()
            for address in faults.keys() & addresses
        }
        for address in self._named.keys() - dead.keys():
            del self._named[address]
            if address in by_machine and groups:
                log_warning("unreachable", "rank %d: %s answers again", groups[0].rank, address)
        for address, peers in dead.items():
            fault = faults[address]
            if fault.seconds >= max(DEAD, 2 * self._named.get(address, 0.0)):
                self._named[address] = fault.seconds
                log_warning(
                    "unreachable",
                    "rank %d: %s. The run continues if the link returns before the timeout",
                    peers.rank, fault.described(_machine(address, peers)),
                )  # fmt: skip

    def _watch(self) -> None:
        while True:
            time.sleep(TICK)
            self.look(self._connections(), time.monotonic())

    def _connections(self) -> list[Connection]:
        """Returns the connections to other machines, and turns keepalive on in new ones."""
        found, kept, now = [], {}, time.monotonic()
        with self._lock:
            for file, inode in linux.own_sockets():
                # Its owner may close it at any time.
                with suppress(OSError):
                    if (connection := _examined(file, inode not in self._kept)) is not None:
                        kept[inode] = self._kept.get(inode, now)
                        # Before the probes began, silence meant nothing.
                        silent = min(connection.silent, now - kept[inode])
                        found.append(replace(connection, silent=silent))
            self._kept = kept
        return found


LINES = Lines()
# A forked child has no thread, and perhaps a lock that nobody releases.
native.after_fork(LINES.__init__)  # type: ignore[misc]


def _machine(address: str, peers: Peers) -> str:
    ranks = [str(rank) for rank, addresses in peers.addresses.items() if address in addresses]
    if ALL in peers.addresses:
        return f"the machine at {address}"
    return f"the machine of rank{'s' * (len(ranks) > 1)} {', '.join(ranks)} ({address})"


def _examined(file: int, is_new: bool) -> Connection | None:
    """Returns a socket's connection if it leads to another machine; keeps a new one alive."""
    with linux.borrowed_socket(file) as borrowed:
        if borrowed is None:
            return None
        info = linux.tcp_info(borrowed, _TCP_INFO.size)
        state, resent, data, ack, trip = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        if state != ESTABLISHED:
            return None
        local, remote = (_plain(end()[0]) for end in (borrowed.getsockname, borrowed.getpeername))
        if remote == local or ipaddress.ip_address(remote).is_loopback:
            return None
        if is_new:
            linux.send_probes(borrowed, IDLE, BETWEEN_PROBES, PROBES, unless_below=NEVER_IDLE)
    # The largest number stands for a trip that was never measured.
    return Connection(local, remote, trip % 0xFFFFFFFF / 1e6, min(data, ack) / 1e3, resent)


def _plain(address: str) -> str:
    """Returns an address without its zone, and an IPv4 address as such on an IPv6 socket, too."""
    return address.partition("%")[0].removeprefix("::ffff:" if "." in address else "")
