"""Machines meet at one port of the first, without torchrun, and exchange small values there."""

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
"""Seconds for the others to start theirs: somebody may have to walk to another room."""
HINT = 30.0
"""Seconds after which machine 0 says what may keep the others away; it cannot see their tries."""
LONGEST = 1 << 20
"""Bytes of a line that is read here."""
TESTING = 90.0
"""Seconds for another machine to finish a test, each of which has a shorter limit of its own."""
DEAD = 25
"""Seconds after which a line on which not even the other system answers counts as dead."""
SEGMENT = 256
"""Bytes of data in a packet here: the meeting must work on a line that drops full packets."""
HELLO = "thinwire doctor 2"
"""Begins a connection. The number changes with what doctors send each other."""


class Meeting:
    """Connections between the first machine and each other, up while a `with` statement runs.

    Args:
        number: of this machine; 0 is the one at that address.
        size: machines in all.
        address: of machine 0.
        port: where it listens.

    Raises:
        ConfigError: the address or the number cannot be right.
        TransportError: nobody comes, or no machine answers there.
    """

    def __init__(self, number: int, size: int, address: str, port: int) -> None:
        if not 0 <= number < size:
            others = "1 on the other" if size == 2 else f"1 to {size - 1} on the others"
            raise ConfigError(
                f"--node-rank {number} is not one of {size} machines; write 0 on the machine at "
                f"{address}, and {others}"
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
        for each in (*self._files.values(), *self._connections.values()):
            with contextlib.suppress(OSError):
                each.close()

    def gather(self, name: str, own: Any) -> list[Any]:
        """Returns what each machine gives under that name, in their order.

        Raises:
            TransportError: a machine has ended, or is silent.
        """
        if self.number:
            self._write(0, [name, own])
            values = list(self._read(0, name))
            self._connections[0].settimeout(TESTING)
            return values
        values = [own, *(self._read(other, name) for other in range(1, self.size))]
        for other in range(1, self.size):
            self._write(other, [name, values])
        return values

    def _command(self, number: int | str) -> str:
        more = f" --nnodes {self.size}" if self.size != 2 else ""
        port = f" --master-port {self.port}" if self.port != 29500 else ""
        return f"thinwire doctor{more} --node-rank {number} --master-addr {self.address}{port}"

    def _listen(self) -> None:
        own = address_towards(self.address)
        meant = resolved(self.address)
        if not any(map(is_own, meant)):
            raise ConfigError(
                f"--node-rank 0 is for the machine at --master-addr, and {self.address} is not an "
                f"address of {socket.gethostname()}, which has {own} ({interface_of(own)}). If "
                f"this is the first machine, write --master-addr {own} on all; else write "
                "--node-rank 1 here"
            )
        # A name may mean an address of the other family on another machine.
        both = self.address not in meant and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else family_of(own)
        try:
            server = socket.create_server(("", self.port), family=family, dualstack_ipv6=both)
        except OSError as error:
            raise ConfigError(
                f"port {self.port} of {socket.gethostname()} cannot be used: {reason(error)}. End "
                "the program that has it, or write another --master-port on all machines"
            ) from error
        others = "the other machine" if self.size == 2 else "each other machine"
        number = 1 if self.size == 2 else "NUMBER"
        echo(f"Waiting for {others}. Run there: {self._command(number)}", err=True)
        if self.address not in meant and is_loopback(own):
            echo(
                f"Here the name {self.address} means {meant[0]}, which is loopback. If it does not "
                "resolve there, write an address that `ip address` shows here in its place.",
                err=True,
            )
        began, hinted = time.monotonic(), False
        with server:
            _send_small_packets(server)
            server.settimeout(0.5)
            while len(self._connections) < self.size - 1:
                missing = sorted({*range(1, self.size)} - self._connections.keys())
                waited = time.monotonic() - began
                if waited > HINT and not hinted:
                    hinted = True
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
                    self._welcome(server.accept()[0])

    def _welcome(self, connection: socket.socket) -> None:
        """Accepts a machine, and closes any other connection to this port."""
        connection.settimeout(CONNECT)
        file = connection.makefile("rw", encoding="utf-8", newline="\n")
        try:
            hello, number = json.loads(file.readline(LONGEST))
            right = hello == HELLO and number in range(1, self.size)
        except (OSError, ValueError, TypeError):
            right = False
        if not right or number in self._connections:
            if right:
                echo(f"two machines were given --node-rank {number}; each needs its own", err=True)
            file.close()
            connection.close()
            return
        connection.settimeout(TESTING)
        _end_if_dead(connection)
        self._connections[number], self._files[number] = connection, file
        self._write(number, [HELLO, __version__])

    def _call(self) -> None:
        address_towards(self.address)  # Raises if there is no route.
        until, announced = time.monotonic() + PATIENCE, False
        while True:
            try:
                connection = self._connect()
                break
            except ConnectionRefusedError as error:
                if time.monotonic() > until:
                    raise TransportError(
                        f"{self.address} refused all connections to port {self.port} for "
                        f"{PATIENCE:.0f} s: the doctor does not run there, or a firewall rejects "
                        f"them. Run there: {self._command(0)}"
                    ) from error
                if not announced:
                    announced = True
                    echo(
                        f"{self.address} answers, but nothing listens on its port {self.port} yet. "
                        f"Run there: {self._command(0)}",
                        err=True,
                    )
                time.sleep(0.5)
            except OSError as error:
                own = address_towards(self.address)
                raise TransportError(
                    f"cannot connect to {self.address}, port {self.port}: {reason(error)}. Compare "
                    "the address with what `ip address` shows on the first machine. If it is "
                    f"right, a firewall drops the connection: let that machine accept TCP from "
                    f"{own} (`sudo ufw allow from {own}`)"
                ) from error
        # Machine 0 accepts one caller at a time, and may have to give up on a stranger first.
        connection.settimeout(2 * CONNECT)
        self._connections[0] = connection
        self._files[0] = connection.makefile("rw", encoding="utf-8", newline="\n")
        self._write(0, [HELLO, self.number])
        self._read(0, HELLO)
        _end_if_dead(connection)
        # Machine 0 sends nothing until all have come.
        connection.settimeout(TESTING if self.size == 2 else PATIENCE + TESTING)

    def _connect(self) -> socket.socket:
        """Returns a connection to the first address of machine 0 that accepts one."""
        errors: list[OSError] = []
        for family, kind, _, _, there in socket.getaddrinfo(
            self.address, self.port, type=socket.SOCK_STREAM
        ):
            with contextlib.ExitStack() as unless_connected:
                try:
                    connection = unless_connected.enter_context(socket.socket(family, kind))
                    _send_small_packets(connection)
                    connection.settimeout(CONNECT)
                    connection.connect(there)
                except OSError as error:
                    errors.append(error)
                    continue
                unless_connected.pop_all()
                return connection
        # A refusal shows that the machine is there, and its doctor may yet start.
        raise next((e for e in errors if isinstance(e, ConnectionRefusedError)), errors[0])

    def _write(self, other: int, message: Any) -> None:
        with contextlib.suppress(OSError):  # Who is gone is found out by the next read.
            self._files[other].write(json.dumps(message) + "\n")
            self._files[other].flush()

    def _read(self, other: int, name: str) -> Any:
        # Only before its first answer can machine 0 be another program.
        whom = (
            f"the program at {self.address}, port {self.port},"
            if name == HELLO
            else f"machine {other}"
        )
        try:
            line = self._files[other].readline(LONGEST)
        except OSError as error:
            if name == HELLO:
                raise TransportError(
                    f"{self.address} accepted a connection to port {self.port}, but sent nothing "
                    f"({reason(error)}). If the doctor runs there, the link drops packets with "
                    "data: check firewalls and the tunnel. If not, another program has that port: "
                    "write another --master-port on all machines"
                ) from error
            raise TransportError(
                f"{whom} answered at first, but no longer does ({reason(error)}). Unless its own "
                "last line names another cause, the link has gone down or loses very many "
                "packets: check the cable, wireless network or tunnel, and run the doctor again"
            ) from error
        if not line:
            raise TransportError(f"{whom} has ended; its own last line says why")
        try:
            found, value = json.loads(line)
        except (ValueError, TypeError):
            found, value = None, None
        if found != name:
            raise TransportError(
                f"{whom} is not a `thinwire doctor` of this version; install the same thinwire on "
                "all machines, and end other programs that use this port"
            )
        return value


def _send_small_packets(each: socket.socket) -> None:
    """Limits the packets of both directions; it must be called before the connection is made."""
    with contextlib.suppress(OSError, AttributeError):  # Not every system allows it.
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT)


def _end_if_dead(connection: socket.socket) -> None:
    """Makes a wait fail after `DEAD` seconds if the line is dead, though not for a slow machine."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {"KEEPIDLE": 1, "KEEPINTVL": 1, "KEEPCNT": DEAD, "USER_TIMEOUT": 1000 * DEAD}
    for name, value in options.items():
        with contextlib.suppress(OSError, AttributeError):  # Not every system has all of them.
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"), value)
