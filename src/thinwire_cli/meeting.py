"""Machines meet at one port of the first, without torchrun, and exchange small values there."""

from __future__ import annotations

import contextlib
import json
import socket
import time
from typing import Any

from thinwire.errors import ConfigError, TransportError
from thinwire.version import __version__
from thinwire_cli.line import CONNECT, SILENT, address_towards, interface_of, reason
from thinwire_cli.output import echo

PATIENCE = 300.0
"""Seconds for the others to start theirs: somebody may have to walk to another room."""
LONGEST = 1 << 20
"""Bytes of a line that is read here."""
HELLO = "thinwire doctor"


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
            return list(self._read(0, name))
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
        there = socket.getaddrinfo(self.address, self.port, type=socket.SOCK_STREAM)[0][4][0]
        if own != there and not str(there).startswith("127."):
            raise ConfigError(
                f"--node-rank 0 is for the machine at --master-addr, and {self.address} is not an "
                f"address of {socket.gethostname()}, which has {own} ({interface_of(own)}). If "
                f"this is the first machine, write --master-addr {own} on all; else write "
                "--node-rank 1 here"
            )
        family = socket.AF_INET6 if ":" in own else socket.AF_INET
        try:
            server = socket.create_server(("", self.port), family=family)
        except OSError as error:
            raise ConfigError(
                f"port {self.port} of {socket.gethostname()} cannot be used: {reason(error)}. End "
                "the program that has it, or write another --master-port on all machines"
            ) from error
        others = "the other machine" if self.size == 2 else "each other machine"
        number = 1 if self.size == 2 else "NUMBER"
        echo(f"Waiting for {others}. Run there: {self._command(number)}", err=True)
        until = time.monotonic() + PATIENCE
        with server:
            server.settimeout(0.5)
            while len(self._connections) < self.size - 1:
                if time.monotonic() > until:
                    missing = sorted({*range(1, self.size)} - self._connections.keys())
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
        connection.settimeout(SILENT)
        self._connections[number], self._files[number] = connection, file
        self._write(number, [HELLO, __version__])

    def _call(self) -> None:
        address_towards(self.address)  # Raises if there is no route.
        until, announced = time.monotonic() + PATIENCE, False
        while True:
            try:
                connection = socket.create_connection((self.address, self.port), CONNECT)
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
        connection.settimeout(SILENT)
        self._connections[0] = connection
        self._files[0] = connection.makefile("rw", encoding="utf-8", newline="\n")
        self._write(0, [HELLO, self.number])
        self._read(0, HELLO)

    def _write(self, other: int, message: Any) -> None:
        with contextlib.suppress(OSError):  # Who is gone is found out by the next read.
            self._files[other].write(json.dumps(message) + "\n")
            self._files[other].flush()

    def _read(self, other: int, name: str) -> Any:
        whom = f"machine {other}" if other else f"the program at {self.address}:{self.port}"
        try:
            line = self._files[other].readline(LONGEST)
        except OSError as error:
            raise TransportError(
                f"{whom} does not answer ({reason(error)}). If that is not a `thinwire doctor`, "
                "end it, or write another --master-port on all machines"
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
