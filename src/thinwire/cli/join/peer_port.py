"""The port of a machine that is not the listener.

Other machines call it to connect directly to this machine's script; see transport/peers/dialer.py.
It is a complete listener with a folder in the user's cache, so it can also serve the run; see
failover.py. Like every listener, it admits only callers that have the run's key.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import zlib
from contextlib import suppress
from os import getcwdb
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.base.encryption import make_key_file, read_key_file
from thinwire.base.files import make_folder, write_durably
from thinwire.base.log import LOG
from thinwire.base.network import address_towards, is_own
from thinwire.base.store import Store, open_store
from thinwire.base.traffic import Traffic
from thinwire.base.warning import warn_once
from thinwire.cli.addresses import LOOPBACK
from thinwire.cli.deputies import cache_folder, remember_deputies
from thinwire.cli.join.host import OpenPort
from thinwire.cli.join.registry import STATES
from thinwire.cli.listener_key import ADDRESS_FILE
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.errors import ConfigError
from thinwire.transport.listener import loading_grpc, open_place
from thinwire.transport.listener.address import SCHEME, Address, Deputy
from thinwire.transport.listener.stream import connect_to
from thinwire.transport.listener.switchboard import host_as_seen

if TYPE_CHECKING:
    from thinwire.transport.listener.listener import Listener

ANY_HOST = "0.0.0.0"
ASK_TIMEOUT = 5.0
"""Seconds in which the listener must tell this machine the address that it sees."""


class RealPeerPort:
    """The `PeerPort` of this process; host.py documents its methods. Any thread may use it.

    `assign` comes first. The port listens only on loopback until it is *announced*: opened at an
    address that other machines can call.

    Args:
        listeners: the listener's addresses, starting with the one that this machine uses.
        key: the run's key file.
        choice: True to announce any free port when needed, False for never, or the user's address.
        traffic: counts the bytes that the port exchanges with other machines.
    """

    def __init__(
        self, listeners: list[Address], key: Path, choice: bool | Address, traffic: Traffic
    ) -> None:
        self._listeners = listeners
        self._key_file = key
        self._key = read_key_file(key)
        self._choice = choice
        self._traffic = traffic
        self._machine = 0
        self._folder: Path | None = None
        self._listener: Listener | None = None
        self._addresses = OpenPort()
        # This machine's address when it announced the port; "" if the user has named the host.
        self._host = ""
        self._has_tried_to_announce = False
        self._is_closed = False
        self._lock = threading.RLock()

    def assign(self, seed: int, machine: int) -> None:
        # One computer may run several machines, each in its own directory.
        name = f"{seed:08x}-{zlib.crc32(getcwdb()):08x}-{machine}"
        with self._lock:
            if self._folder is None or self._folder.name != name:
                self._release_folder(keeps_states=True)
                self._has_tried_to_announce = False
                self._machine = machine
                self._folder = cache_folder() / "deputies" / name
            if isinstance(self._choice, Address) and not self._addresses.announced:
                self._listen_publicly()  # A port that the user has chosen must not fail silently.

    def announce(self, is_needed: bool) -> OpenPort:
        with self._lock:
            if is_needed and self._choice is True and not self._has_tried_to_announce:
                self._has_tried_to_announce = True
                try:
                    self._listen_publicly()
                except ConfigError as error:
                    warn_once("unreachable", f"this machine cannot open a peer port: {error}")
            elif self._host and not is_own(self._host):  # As after a new lease from DHCP.
                with suppress(ConfigError):  # The machine has no new address yet.
                    self._listen_publicly()
            return self._addresses

    def withdraw(self) -> OpenPort:
        with self._lock:
            self._choice = False
            if self._addresses.announced:
                self._stop_listening()
            return self._addresses

    def open(self) -> OpenPort:
        with self._lock:
            self._local_listener()
            return self._addresses

    def store(self) -> Store:
        return open_store(self.folder, key=self._key_file)

    def connect(self, target: str) -> Store:
        where = f"{SCHEME}{target}/{self._listeners[0].folder}"
        is_listener = any(target == listener.target for listener in self._listeners)
        deputy = None if is_listener else Deputy(target)
        return open_place(where, key=self._key_file, traffic=self._traffic, deputy=lambda: deputy)

    def remember(self, deputies: list[str]) -> None:
        remember_deputies(self._key, self._listeners, self._machine, deputies)

    @property
    def folder(self) -> Path:
        """The port's folder, in which the script also stores its state at an interrupt."""
        assert self._folder is not None
        return self._folder

    def has_states(self) -> bool:
        """Returns whether the port's folder holds training states."""
        patterns = f"{STATES}/*", f"*/{STATES}/*"  # A command's later trainings have subfolders.
        return any(any(self.folder.glob(pattern)) for pattern in patterns)

    def close(self, keeps_states: bool) -> None:
        with self._lock:
            self._is_closed = True
            self._release_folder(keeps_states)

    def _release_folder(self, keeps_states: bool) -> None:
        self._stop_listening()
        if self._folder is None:
            return
        if not (keeps_states and self.has_states()):
            shutil.rmtree(self._folder, ignore_errors=True)
            return
        # With these two files, `thinwire export` finds the key as in a listener's folder.
        with suppress(OSError, ConfigError):
            write_durably(self._folder / ADDRESS_FILE, f"{self._listeners[0].target}\n".encode())
            make_key_file(self._folder / KEY_FILE, lambda _: self._key.secret)
        LOG.info(
            "this machine has stored states that the listener lacks. They are kept in %s. If the "
            "listener continues the run, the same command starts from them. `thinwire export` "
            "reads that folder", self._folder,
        )  # fmt: skip

    def _listen_publicly(self) -> None:
        """Opens the port to other machines, at this machine's present address."""
        choice = self._choice
        listener = self._local_listener()
        if not isinstance(choice, Address):
            host = self._host_towards_listener()
            free_port = listener.add_address(Address(_bracketed(host), 0))
            announced = f"{_bracketed(host)}:{free_port}"
        else:
            if not self._addresses.announced:
                listener.add_address(Address(ANY_HOST, choice.port))
            # If the user has given only a port, announce the host that the listener sees.
            host = self._host_towards_listener() if choice.host == ANY_HOST else ""
            announced = f"{self._host_as_seen(host) if host else choice.host}:{choice.port}"
        if isinstance(choice, Address) or self._addresses.announced:
            LOG.info("other machines will connect to this machine at %s", announced)
        self._host = host
        self._addresses = self._addresses._replace(announced=announced)

    def _host_towards_listener(self) -> str:
        return address_towards(self._listeners[0].host, self._listeners[0].port)

    def _host_as_seen(self, own_host: str) -> str:
        """Returns the host from which this machine's calls reach the listener, after any NAT."""
        with suppress(OSError), connect_to(self._listeners[0], ASK_TIMEOUT) as connected:
            return _bracketed(host_as_seen(connected, self._key))
        return _bracketed(own_host)

    def _local_listener(self) -> Listener:
        """Opens the port to this machine's own processes: on loopback, which no network changes."""
        with loading_grpc():
            from thinwire.transport.listener.listener import Listener
        if self._is_closed:
            raise ConfigError("the launcher is shutting down")
        if self._listener is None:
            folder = self._writable_folder()
            self._listener = Listener(folder, Address(LOOPBACK, 0), self._key, self._traffic)
            self._addresses = OpenPort(f"{LOOPBACK}:{self._listener.port}")
            # A launcher that was killed as a deputy has left objects that say it serves the run.
            shutil.rmtree(folder / "machines", ignore_errors=True)
        return self._listener

    def _writable_folder(self) -> Path:
        assert self._folder is not None
        try:
            make_folder(self._folder, 0o700)
        except OSError:  # Containers often have no home directory.
            self._folder = Path(tempfile.mkdtemp(prefix="thinwire-"), self._folder.name)
        return self._folder

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._host = ""
        self._addresses = OpenPort()


def _bracketed(host: str) -> str:
    """Returns a host as it is written before a port: an IPv6 address in brackets, without zone."""
    return f"[{host.partition('%')[0]}]" if ":" in host else host
