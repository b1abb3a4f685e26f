"""The resources that the join protocol is given: its store, disk, launcher and network."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from thinwire.algorithm.routes import RouteKind
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.membership import Incarnation
from thinwire.local_steps.store_rounds.opening import Run
from thinwire.transport.peers.messages import Network


@dataclass(frozen=True)
class Environment:
    """The protocol's access to everything outside its process.

    Args:
        driver: makes the calls to the run's store.
        connect: returns a separate driver for uploads, which does not retry.
        channel: the channel to the launcher; None if the launcher runs on another host.
        open_cache: returns the disk cache, given the run's fingerprint and the model's bytes.
        find_next_phase: returns the phase after this one, if a machine has announced it.
        route_kind: the kind of the run's store.
        network: connects this machine to the other machines, if the store is a listener.
    """

    driver: Driver
    connect: Callable[[], Driver]
    channel: Channel | None = None
    open_cache: Callable[[int, int], DiskCache | None] = lambda run, model_bytes: None
    find_next_phase: Callable[[], Phase | None] = lambda: None
    route_kind: RouteKind = "folder"
    network: Network | None = None


class MachineIncarnation(Incarnation):
    """One start of a machine, which can tell whether the store has lost the run permanently."""

    def __init__(
        self, rank: int, run: Run, token: str, driver: Driver, channel: Channel | None
    ) -> None:
        super().__init__(rank, str(driver.store), run, token)
        self._is_port = driver.store.restarts
        self._channel = channel

    def restores_lost_store(self) -> bool:
        """Returns True for a listener, and for a folder that the launcher has found emptied."""
        return self._is_port or (self._channel is not None and self._channel.view().store_was_lost)
