"""`PortStore`: a listener's folder, as a store on another machine.

The *listener* is the machine that serves a run's folder. It reports each change in the folders that
a client *follows*. While it does not answer, another machine's port, a *deputy*, may stand in.
"""

from __future__ import annotations

import json
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence

from thinwire.base.encryption import START, SharedKey
from thinwire.base.forks import check_not_forked
from thinwire.base.store import Store
from thinwire.base.system import REAL
from thinwire.base.traffic import Traffic
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address, Deputy, checked_name
from thinwire.transport.listener.connection import Connection
from thinwire.transport.listener.lanes import LANES
from thinwire.transport.listener.messages import PIECE, Follow, Kind, Muted

LANES_MIN_RTT, LANES_MIN_BYTES = 0.01, PIECE
"""A client opens several TCP connections (lanes) if the round-trip time exceeds `LANES_MIN_RTT`
seconds, and an object is larger than `LANES_MIN_BYTES` bytes."""
CLOSE_TIMEOUT = 2.0
LANES_MIN_BANDWIDTH = 1 << 17
"""A bandwidth in bytes per second. Below it, lanes would drop each other's packets, and stall."""


class PortStore(Store):
    """A `Store` that accesses a listener's folder. It is used inside an `EncryptedStore`.

    It connects on its first call, and again after a failure. While the listener is unreachable,
    calls raise a ConnectionError and may be repeated. In followed folders, `names` and `get` cost
    no round trip, but lag behind by the link's latency.

    Args:
        address: the listener's address.
        key: the listener's shared key.
        follow: the changes and objects that the listener should push without being asked.
        traffic: counts the messages.
        is_own: whether the listener runs on this machine; neither side then counts the messages.
        deputy: returns the port to use instead of the listener's, if any. It may change any time.
    """

    restarts = True

    def __init__(
        self,
        address: Address,
        key: SharedKey,
        follow: Follow | None = None,
        traffic: Traffic | None = None,
        is_own: bool = False,
        deputy: Callable[[], Deputy | None] | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._is_own = is_own
        self._deputy = deputy or (lambda: None)
        self._created_at = REAL.monotonic()
        self._address, self._key, self._follow = address, key, follow or Follow()
        self.changes: threading.Event = threading.Event()
        self._connection: Connection | None = None
        self._closer: weakref.finalize[..., PortStore] | None = None
        self._lock = threading.Lock()
        self._lanes = 1
        self._is_narrow = False  # Whether the last large write was below `LANES_MIN_BANDWIDTH`.
        self._is_closed = False
        self._connections = 0
        # For each name, the first bytes of the attempts to create it that got no answer.
        self._unanswered: dict[str, set[bytes]] = {}

    def __str__(self) -> str:
        address, is_own = self._serving_address(self._deputy())
        if is_own:  # A machine's own script connects to a loopback address.
            return f"this machine's own folder {address.folder}".rstrip("/ ")
        return str(address)

    def create(self, name: str, data: bytes) -> bool:
        connection = self._connected()
        needs_lanes = (
            connection.trip > LANES_MIN_RTT and len(data) > LANES_MIN_BYTES and not self._is_narrow
        )
        if needs_lanes and self._lanes == 1:
            self._lanes = LANES
            connection.close()
            connection = self._connected()
        start_time = REAL.monotonic()
        try:
            created, stored_prefix = connection.ask(Kind.CREATE, self._full_name(name), data)
        except OSError:
            # Each attempt is encrypted anew, so it begins with random bytes that identify it.
            self._unanswered.setdefault(name, set()).add(data[:START])
            raise
        finally:
            if len(data) >= LANES_MIN_BYTES // 4:  # A smaller object shows only the latency.
                self._is_narrow = len(data) < LANES_MIN_BANDWIDTH * (REAL.monotonic() - start_time)
        # If the name exists, the answer has the object's first bytes. It may be an earlier attempt.
        return stored_prefix in self._unanswered.pop(name, ()) or created

    def get(self, name: str) -> bytes | None:
        if self._follows(name):
            found, data = self._connected().followed_object(self._full_name(name))
        else:
            found, data = self._connected().ask(Kind.GET, self._full_name(name))
        return data if found else None

    def names(self, folder: str) -> list[str]:
        if self._follows(folder):
            return self._connected().followed_names(self._full_name(folder))
        return list(json.loads(self._connected().ask(Kind.NAMES, self._full_name(folder))[1]))

    def names_at_hand(self, folder: str) -> list[str] | None:
        connection = self._connection
        if connection is None or not (self._follows(folder) and connection.is_open()):
            return None
        check_not_forked()
        return connection.followed_names(self._full_name(folder))

    def mute(self, folder: str, stems: Sequence[str]) -> None:
        if self._connection is not None:
            self._connection.mute(
                Muted(self._full_name(folder), tuple(stems)) if stems else Muted()
            )

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._connected().ask(Kind.REMOVE, self._full_name(name))

    def probe(self, name: str) -> bool:
        return True  # A folder never creates an object twice.

    def explain(self, error: BaseException) -> str:
        return str(error) if isinstance(error, OSError) else super().explain(error)

    def connections(self) -> int:
        return self._connections

    def seconds_unheard(self) -> float:
        connection = self._connection
        return connection.seconds_unheard() if connection else REAL.monotonic() - self._created_at

    def free_bytes(self) -> int | None:
        is_known, number = self._connected().ask(Kind.FREE_BYTES, self._address.folder)
        return int(number) if is_known else None

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            self._connection.close()
            self._connection.receiver.join(CLOSE_TIMEOUT)

    def _full_name(self, name: str) -> str:
        return checked_name(self._address.folder + name)

    def _follows(self, name: str) -> bool:
        return name.partition("/")[0] in self._follow.names

    def _serving_address(self, deputy: Deputy | None) -> tuple[Address, bool]:
        """Returns the address that serves the folder, and whether it is on this machine."""
        if deputy is None:
            return self._address, self._is_own
        return Address.of(f"{deputy.target}/{self._address.folder}"), deputy.is_own

    def _connected(self) -> Connection:
        """Returns the open connection, or else connects to the port that now serves the run.

        Raises:
            ConfigError: this store is closed, or its first connection is rejected, for example
                because of a wrong key.
            ConnectionError: the port is unreachable, or it rejects a later connection.
        """
        check_not_forked()
        if self._is_closed:
            raise ConfigError(f"the connection to {self} was closed")
        with self._lock:
            if self._connection is not None and self._connection.is_open():
                return self._connection
            if self._is_narrow:
                self._lanes = 1
            # The session must not refer to this store, whose finalizer closes it.
            current_deputy = self._deputy
            deputy = current_deputy()
            address, is_own = self._serving_address(deputy)
            try:
                self._connection = Connection(
                    address,
                    self._key,
                    self._follow,
                    self.changes,
                    self._lanes,
                    None if is_own else self._traffic,
                    has_moved=lambda: current_deputy() != deputy,
                    is_deputy=bool(deputy),
                )
            except ConfigError as error:
                if self._connection is None:
                    raise
                # A listener that returns with the wrong key must not end the other machines.
                raise ConnectionError(str(error)) from None
            self._connections += 1
            if self._closer is not None:
                self._closer.detach()
            self._closer = weakref.finalize(self, self._connection.close)
            # A program's last round may run while it exits.
            self._closer.atexit = False
            return self._connection
