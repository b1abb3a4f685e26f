"""Opens a listener's port: in the launcher, or in its successor, which runs this module.

A *successor* is a background process that keeps the port open after the launcher has exited. It
holds the port while a claim file exists, and a new launcher removes that file. port_keeper.py
decides how long the port stays open.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.base.encryption import read_key_file
from thinwire.base.log import LOG
from thinwire.base.network import is_loopback, is_own
from thinwire.base.platforms import native, signals_named
from thinwire.base.store import open_store
from thinwire.base.system import REAL, Thread
from thinwire.base.traffic import Traffic
from thinwire.base.warning import warn_once
from thinwire.cli.addresses import WILDCARD_HOSTS, local_address
from thinwire.cli.join.port_keeper import PortKeeper
from thinwire.cli.join.registry import Registry
from thinwire.errors import ConfigError
from thinwire.transport.listener import loading_grpc
from thinwire.transport.listener.acceptor import accept_at
from thinwire.transport.listener.address import Address

if TYPE_CHECKING:
    from thinwire.transport.listener.listener import Listener

HANDOVER_TIMEOUT = 10.0
"""Seconds within which a listener must release the port and the folder to the next listener."""
ADDRESS_INTERVAL = 1.0
"""Seconds between two checks that this machine still has the address at which it listens."""


def _claim_file(address: Address) -> Path:
    return Path(tempfile.gettempdir(), f"thinwire-{native.user_number()}-port-{address.port}")


def check_free(address: Address) -> None:
    """Raises a ConfigError if a port cannot be opened, unless a successor would release it."""
    if not _claim_file(address).exists():
        accept_at(address, lambda connection: connection.close(), 1).close()


class Server:
    """The `Port` of a real listener; host.py documents that protocol's methods.

    Args:
        folder: the folder that holds the run.
        address: the address to listen on.
        key: the run's key file.
        machine: the listener's machine number.
        traffic: counts the bytes that the listener exchanges with other machines.
    """

    def __init__(
        self,
        folder: Path,
        address: Address,
        key: Path,
        machine: int,
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic
        self._folder = folder
        self._address = address
        self._key = key
        self._machine = machine
        self._claim = _claim_file(address)
        self._listener: Listener | None = None
        self._follower: Thread | None = None
        self._is_closed = threading.Event()

    def keeper(self) -> PortKeeper:
        """Returns the `PortKeeper` that decides how long this port stays open."""
        return PortKeeper(self, Registry(open_store(self._folder, key=self._key)), self._machine)

    def open(self, is_successor: bool = False) -> None:
        """Opens the port, after waiting for an earlier listener to release it.

        Raises:
            ConfigError: the port or the folder is in use.
        """
        with loading_grpc():
            from thinwire.transport.listener.listener import Listener
        follows_another = is_successor or self._claim.exists()
        key = read_key_file(self._key)
        if is_successor:
            # The launcher waits for this line before it closes the port.
            os.write(sys.stdout.fileno(), b"\n")
            os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        else:
            with suppress(OSError):
                self._claim.unlink()
        deadline = time.monotonic() + (HANDOVER_TIMEOUT if follows_another else 0.0)
        while self._listener is None:
            try:
                self._listener = Listener(self._folder, self._address, key, self._traffic)
            except ConfigError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)
        local = local_address(self._address)
        # This machine's own command connects through `local`, which outlasts a change of address.
        if self._address.host not in (local.host, *WILDCARD_HOSTS):
            try:
                self._listener.add_address(local)
            except ConfigError:
                self.close()
                raise
            self._is_closed.clear()
            self._follower = REAL.start_thread(self._follow_address, "thinwire-address")

    def _follow_address(self) -> None:
        """Listens anew whenever this machine has lost the addresses that its host name had."""
        listener = self._listener
        assert listener is not None
        while not self._is_closed.wait(ADDRESS_INTERVAL):
            if any(is_own(host) and not is_loopback(host) for host in listener.hosts):
                continue
            try:
                listener.add_address(self._address)
                LOG.info("this machine has a new address, and listens at %s", listener.hosts[-1])
            except ConfigError:
                warn_once(
                    "unreachable",
                    f"{self._address.host} no longer leads to this machine, so it trains without "
                    "the others until that address is back. If the address has changed for good, "
                    "start all machines again, and give --listen a host name or a fixed address",
                )

    def close(self) -> None:
        """Closes the port."""
        self._is_closed.set()
        if self._follower is not None:
            self._follower.join()
        self._follower = None
        if self._listener is not None:
            self._listener.close()
        self._listener = None

    def has_folder(self) -> bool:
        return self._folder.is_dir()

    def successor_may_serve(self) -> bool:
        return self._claim.exists()

    def hand_over(self, machines: list[int]) -> None:
        """Creates the claim file, starts a successor, and waits until that is ready to listen."""
        with suppress(OSError):
            os.close(os.open(self._claim, os.O_CREAT | os.O_WRONLY | native.NO_FOLLOW, 0o600))
            arguments = (self._folder, self._address.target, self._key, self._machine)
            # The successor stays in this process group, so it ends with the job.
            words = [sys.executable, "-m", __name__, *map(str, arguments)]
            null = subprocess.DEVNULL
            # A terminal that has run only this command closes when the launcher exits.
            with native.signals_blocked(signals_named("SIGHUP")):
                successor = subprocess.Popen(words, stdin=null, stdout=subprocess.PIPE, stderr=null)
            assert successor.stdout is not None
            with successor.stdout as pipe:
                pipe.readline()
            successor.returncode = 0  # Otherwise Python warns that the process is still running.
            LOG.info(
                "process %d keeps the port open for machines %s. It exits when they have ended, "
                "or when this command is run again", successor.pid, machines,
            )  # fmt: skip

    def succeed(self) -> None:
        """Serves as the successor of a launcher."""
        keeper = self.keeper()
        self.open(is_successor=True)
        try:
            keeper.serve_as_successor()
        finally:
            holds_claim = self._claim.exists()
            self.close()
            if holds_claim:
                self._claim.unlink(missing_ok=True)


def _main(folder: str, address: str, key: str, machine: str) -> None:
    Server(Path(folder), Address.of(address), Path(key), int(machine)).succeed()


if __name__ == "__main__":
    _main(*sys.argv[1:])
