"""Sends and receives the updates of a machine's rounds, and times those transfers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from threading import Event

from thinwire.base.system import System
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import (
    StoreCoroutine,
)
from thinwire.local_steps.join_protocol.rounds.mesh import UpdateMesh
from thinwire.local_steps.store_rounds.large import Progress, create_update, get_updates


class UpdateTransfers:
    """Sends and receives updates, and shows the progress on a meter.

    Attributes:
        is_held: whether the current round has waited to spare another machine's link.
    """

    def __init__(self, meter: TransferMeter, mesh: UpdateMesh, system: System) -> None:
        self._mesh = mesh
        self._meter = meter
        self._system = system
        self.round_begins()

    def round_begins(self) -> None:
        """Resets the transfer times."""
        self.is_held = False
        self._sending = 0.0
        self._receiving = 0.0

    def send(self, name: str, frame: bytes, link_is_free: Event) -> StoreCoroutine[bool]:
        """Stores an update ahead of any upload; returns False if that name already exists."""
        link_is_free.clear()
        start_time = self._system.monotonic()
        try:
            yield from self._mesh.send(name, frame)
            return (yield from create_update(name, frame, partial(self._meter.update, "send")))
        finally:
            self._sending += self._system.monotonic() - start_time
            link_is_free.set()
            self._meter.end()

    def receive(self, names: Sequence[str]) -> StoreCoroutine[list[bytes | None]]:
        """Returns the named objects of a round, with None for each missing object."""
        current = self._meter.current
        if current is not None and current.catches_up:
            return (yield from get_updates(names))
        start_time = self._system.monotonic()
        try:
            objects = yield from self._get(names, partial(self._meter.update, "receive"))
        finally:
            self._meter.end()
        if any(objects):
            self._receiving += self._system.monotonic() - start_time
        return objects

    def _get(self, names: Sequence[str], progress: Progress) -> StoreCoroutine[list[bytes | None]]:
        found: dict[str, bytes | None] = {}

        def read(wanted: Sequence[str]) -> StoreCoroutine[None]:
            if wanted:
                found.update(zip(wanted, (yield from get_updates(wanted, progress)), strict=True))

        yield from read([name for name in names if not self._mesh.carries(name)])
        found |= yield from self._mesh.receive([name for name in names if name not in found])
        yield from read([name for name in names if name not in found])
        return [found[name] for name in names]

    def seconds(self, is_direct: bool) -> float:
        """Returns for how long the last round has needed the link, without waits for machines."""
        if is_direct:
            # The two updates cross at once, unless one machine comes later than the other.
            return max(self._sending, self._receiving)
        return self._sending + self._receiving
