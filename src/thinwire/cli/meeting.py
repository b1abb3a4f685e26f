"""The rendezvous of `thinwire doctor`, which works without torchrun.

In a *meeting*, every machine connects to one TCP port of machine 0. The machines then all-gather
small JSON values over these connections, one line per message.
"""

from __future__ import annotations

import contextlib
import json
import socket
import time
from typing import Any

from thinwire.base.network import address_towards, family_of, is_loopback, is_own, resolved
from thinwire.cli.interfaces import interface_of
from thinwire.cli.output import echo
from thinwire.cli.probes import CONNECT, reason
from thinwire.errors import ConfigError, TransportError
from thinwire.version import __version__

PATIENCE = 300.0
"""Seconds to wait for the doctor on other machines; the user may have to walk to another room."""
HINT = 30.0
"""Seconds after which machine 0 prints troubleshooting hints; it cannot see failed attempts."""
MAX_LINE_LENGTH = 1 << 20
"""The maximum length of a received line."""
TESTING = 90.0
"""Seconds to wait for another machine to finish a test. The tests have shorter timeouts."""
DEAD_LINK_SECONDS = 25
"""Seconds without even a TCP acknowledgement after which a connection counts as dead."""
SEGMENT = 256
"""The TCP segment size in bytes. It is small, since the link may drop full-sized packets."""
HELLO = "thinwire doctor 2"
"""A connection's first message. The number is the version of the doctor's protocol."""


class Meeting:
    """A context manager that connects machine 0 to each of the other machines.

    Args:
        number: this machine's number; 0 for the machine at `address`.
        size: the total number of machines.
        address: the host name or IP address of machine 0.
        port: the port on which machine 0 listens.

    Raises:
        ConfigError: the address or this machine's number is invalid.
        TransportError: a machine does not connect in time, or machine 0 does not answer.
    """

    def __init__(self, number: int, size: int, address: str, port: int) -> None:
        if not 0 <= number < size:
            other_ranks = "1 on the other" if size == 2 else f"1 to {size - 1} on the others"
            raise ConfigError(
                f"--node-rank {number} is not one of {size} machines; write 0 on the machine at "
                f"{address}, and {other_ranks}"
            )
        self.number, self.size, self.address, self.port = number, size, address, port
        self._connections: dict[int, socket.socket] = {}
        self._files: dict[int, Any] = {}

    def __enter__(self) -> Meeting:
        try:
            self._call() if self.number else self._listen()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for resource in (*self._files.values(), *self._connections.values()):
            with contextlib.suppress(OSError):
                resource.close()

    def gather(self, name: str, value: Any) -> list[Any]:
        """All-gathers one value per machine, in machine order. All must pass the same `name`.

        Raises:
            TransportError: a machine has ended, or is silent.
        """
        if self.number:
            self._write(0, [name, value])
            values = list(self._read(0, name))
            self._connections[0].settimeout(TESTING)
            return values
        values = [value, *(self._read(machine, name) for machine in range(1, self.size))]
        for machine in range(1, self.size):
            self._write(machine, [name, values])
        return values

    def _command(self, number: int | str) -> str:
        nnodes = f" --nnodes {self.size}" if self.size != 2 else ""
        port = f" --master-port {self.port}" if self.port != 29500 else ""
        return f"thinwire doctor{nnodes} --node-rank {number} --master-addr {self.address}{port}"

    def _listen(self) -> None:
        local_ip = address_towards(self.address)
        master_ips = resolved(self.address)
        if not any(map(is_own, master_ips)):
            raise ConfigError(
                f"--node-rank 0 is for the machine at --master-addr, and {self.address} is not an "
                f"address of {socket.gethostname()}, which has {local_ip} "
                f"({interface_of(local_ip)}). If this is the first machine, write --master-addr "
                f"{local_ip} on all; else write --node-rank 1 here"
            )
        # On another machine, a host name may resolve to the other address family.
        is_dual_stack = self.address not in master_ips and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual_stack else family_of(local_ip)
        try:
            server = socket.create_server(
                ("", self.port), family=family, dualstack_ipv6=is_dual_stack
            )
        except OSError as error:
            raise ConfigError(
                f"port {self.port} of {socket.gethostname()} cannot be used: {reason(error)}. End "
                "the program that has it, or write another --master-port on all machines"
            ) from error
        other_machines = "the other machine" if self.size == 2 else "each other machine"
        number = 1 if self.size == 2 else "NUMBER"
        echo(f"Waiting for {other_machines}. Run there: {self._command(number)}", err=True)
        if self.address not in master_ips and is_loopback(local_ip):
            echo(
                f"Here the name {self.address} means {master_ips[0]}, which is loopback. If it "
                "does not resolve there, write an address that `ip address` shows here in its "
                "place.",
                err=True,
            )
        start_time, has_hinted = time.monotonic(), False
        with server:
            _send_small_packets(server)
            server.settimeout(0.5)
            while len(self._connections) < self.size - 1:
                missing = sorted({*range(1, self.size)} - self._connections.keys())
                waited = time.monotonic() - start_time
                if waited > HINT and not has_hinted:
                    has_hinted = True
                    echo(
                        f"Machine {missing[0]} has not connected yet. If the doctor was started "
                        "there, its packets do not arrive: read its last line, and check the "
                        f"address and this machine's firewall. Waiting up to {PATIENCE:.0f} s.",
                        err=True,
                    )
                if waited > PATIENCE:
                    raise TransportError(
                        f"machine {missing[0]} did not connect to {self.address}, port "
                        f"{self.port}, within {PATIENCE:.0f} s. If the doctor runs there, its last "
                        "line says why"
                    )
                with contextlib.suppress(TimeoutError):
                    self._accept(server.accept()[0])

    def _accept(self, connection: socket.socket) -> None:
        """Accepts a machine, and closes any other connection to this port."""
        connection.settimeout(CONNECT)
        file = connection.makefile("rw", encoding="utf-8", newline="\n")
        try:
            hello, number = json.loads(file.readline(MAX_LINE_LENGTH))
            is_valid = hello == HELLO and number in range(1, self.size)
        except (OSError, ValueError, TypeError):
            is_valid = False
        if not is_valid or number in self._connections:
            if is_valid:
                echo(f"two machines were given --node-rank {number}; each needs its own", err=True)
            file.close()
            connection.close()
            return
        connection.settimeout(TESTING)
        _enable_keepalive(connection)
        self._connections[number], self._files[number] = connection, file
        self._write(number, [HELLO, __version__])

    def _call(self) -> None:
        address_towards(self.address)  # Raises if there is no route.
        deadline, has_announced = time.monotonic() + PATIENCE, False
        while True:
            try:
                connection = self._connect()
                break
            except ConnectionRefusedError as error:
                if time.monotonic() > deadline:
                    raise TransportError(
                        f"{self.address} refused all connections to port {self.port} for "
                        f"{PATIENCE:.0f} s: the doctor does not run there, or a firewall rejects "
                        f"them. Run there: {self._command(0)}"
                    ) from error
                if not has_announced:
                    has_announced = True
                    echo(
                        f"{self.address} answers, but nothing listens on its port {self.port} yet. "
                        f"Run there: {self._command(0)}",
                        err=True,
                    )
                time.sleep(0.5)
            except OSError as error:
                local_ip = address_towards(self.address)
                raise TransportError(
                    f"cannot connect to {self.address}, port {self.port}: {reason(error)}. Compare "
                    "the address with what `ip address` shows on the first machine. If it is "
                    f"right, a firewall drops the connection: let that machine accept TCP from "
                    f"{local_ip} (`sudo ufw allow from {local_ip}`)"
                ) from error
        # Machine 0 accepts one connection at a time, and an unrelated one may time out first.
        connection.settimeout(2 * CONNECT)
        self._connections[0] = connection
        self._files[0] = connection.makefile("rw", encoding="utf-8", newline="\n")
        self._write(0, [HELLO, self.number])
        self._read(0, HELLO)
        _enable_keepalive(connection)
        # Machine 0 sends nothing until all machines have connected.
        connection.settimeout(TESTING if self.size == 2 else PATIENCE + TESTING)

    def _connect(self) -> socket.socket:
        """Returns a connection to the first address of machine 0 that accepts one."""
        errors: list[OSError] = []
        for family, kind, _, _, socket_address in socket.getaddrinfo(
            self.address, self.port, type=socket.SOCK_STREAM
        ):
            with contextlib.ExitStack() as cleanup:
                try:
                    connection = cleanup.enter_context(socket.socket(family, kind))
                    _send_small_packets(connection)
                    connection.settimeout(CONNECT)
                    connection.connect(socket_address)
                except OSError as error:
                    errors.append(error)
                    continue
                cleanup.pop_all()
                return connection
        # A refusal shows that the machine is there, and its doctor may yet start.
        raise next((e for e in errors if isinstance(e, ConnectionRefusedError)), errors[0])

    def _write(self, machine: int, message: Any) -> None:
        with contextlib.suppress(OSError):  # The next read detects a lost machine.
            self._files[machine].write(json.dumps(message) + "\n")
            self._files[machine].flush()

    def _read(self, machine: int, name: str) -> Any:
        # Until the handshake succeeds, the peer may be an unrelated program.
        peer = (
            f"the program at {self.address}, port {self.port},"
            if name == HELLO
            else f"machine {machine}"
        )
        try:
            line = self._files[machine].readline(MAX_LINE_LENGTH)
        except OSError as error:
            if name == HELLO:
                raise TransportError(
                    f"{self.address} accepted a connection to port {self.port}, but sent nothing "
                    f"({reason(error)}). If the doctor runs there, the link drops packets with "
                    "data: check firewalls and the tunnel. If not, another program has that port: "
                    "write another --master-port on all machines"
                ) from error
            raise TransportError(
                f"{peer} answered at first, but no longer does ({reason(error)}). Unless its own "
                "last line names another cause, the link has gone down or loses very many "
                "packets: check the cable, wireless network or tunnel, and run the doctor again"
            ) from error
        if not line:
            raise TransportError(f"{peer} has ended; its own last line says why")
        try:
            received_name, value = json.loads(line)
        except (ValueError, TypeError):
            received_name, value = None, None
        if received_name != name:
            raise TransportError(
                f"{peer} is not a `thinwire doctor` of this version; install the same thinwire on "
                "all machines, and end other programs that use this port"
            )
        return value


def _send_small_packets(sock: socket.socket) -> None:
    """Limits the packet size in both directions. Call it before the socket connects."""
    with contextlib.suppress(OSError, AttributeError):  # Not every system allows it.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT)


def _enable_keepalive(connection: socket.socket) -> None:
    """Makes reads fail after `DEAD_LINK_SECONDS` on a dead link, but not if the peer is slow."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "KEEPIDLE": 1,
        "KEEPINTVL": 1,
        "KEEPCNT": DEAD_LINK_SECONDS,
        "USER_TIMEOUT": 1000 * DEAD_LINK_SECONDS,
    }
    for name, value in options.items():
        with contextlib.suppress(OSError, AttributeError):  # Not every system has all of them.
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"), value)
