"""The peer port of a simulated machine; see thinwire/cli/join/peer_port.py."""

from __future__ import annotations

from tests.integration.simulator.stores import Listener, Objects
from thinwire.base.store import Store
from thinwire.cli.join.host import OpenPort
from thinwire.transport.listener.address import Deputy

LISTENER = "listener:7077"


class PeerPort:
    """Belongs to one launcher, whose process serves it."""

    def __init__(self, cluster, machine, process) -> None:
        self._cluster = cluster
        self._machine = machine
        self._process = process
        self._seed = 0
        self._listener: Listener | None = None
        self._open = OpenPort()

    def assign(self, seed: int, machine: int) -> None:
        if seed != self._seed:
            self._stop_listening()
        self._seed = seed

    def announce(self, is_needed: bool) -> OpenPort:
        if is_needed and not self._open.announced:
            target = self._listen(self._machine.hardware.is_reachable)
            self._open = OpenPort(target, target)
        return self._open

    def withdraw(self) -> OpenPort:
        raise AssertionError("no simulated script forbids the port")

    def open(self) -> OpenPort:
        if self._listener is None:
            self._open = OpenPort(self._listen(is_public=False))
        return self._open

    def store(self) -> Objects:
        folders = self._machine.disk.peer_folders
        if self._seed not in folders:
            folders[self._seed] = self._cluster.new_store()
        return folders[self._seed]

    def connect(self, target: str) -> Store:
        deputy = None if target == LISTENER else Deputy(target)
        return self._machine.open_store(self._process, deputy=lambda: deputy, has_faults=False)

    def remember(self, deputies: list[str]) -> None:
        self._machine.disk.deputies = deputies

    def close(self, keeps_states: bool) -> None:
        self._stop_listening()
        if not keeps_states:
            self._machine.disk.peer_folders.pop(self._seed, None)

    def _listen(self, is_public: bool) -> str:
        self._stop_listening()
        folder = self.store()
        folder.remove([name for name in folder.data if name.startswith("machines/")])
        ports = self._cluster.peer_ports
        target = f"machine-{self._machine.number}:{1 + len(ports)}"
        ports[target] = Listener(folder, self._machine.link, self._process, is_public)
        self._listener = ports[target]
        return target

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._open = OpenPort()
