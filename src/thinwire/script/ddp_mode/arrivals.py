"""Names the hosts for which a job waits at its start, since torch's own waits are silent."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch.distributed as dist

from thinwire.base.command import StartedMachines
from thinwire.base.log import LOG, show_log
from thinwire.base.wait_log import BEGIN_WITHOUT

NAME_AFTER = 8.0
"""Seconds after which the machines that have not arrived are named."""


class Arrivals:
    """Records in torch's store which machines have reached a call in which all ranks meet."""

    def __init__(self, machines: StartedMachines) -> None:
        self._machines = machines
        self._store: Any = None
        self._is_first_rank = False
        self._rendezvous = dist.distributed_c10d.rendezvous  # type: ignore[attr-defined]
        dist.distributed_c10d.rendezvous = self._watched_rendezvous  # type: ignore[attr-defined]

    def _watched_rendezvous(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        for store, rank, size in self._rendezvous(*args, **kwargs):
            self._store = store
            self._is_first_rank = rank == 0
            self.arrive("init_process_group")
            yield store, rank, size

    def arrive(self, call: str) -> None:
        """Runs before this rank makes the call with this name."""
        if self._store is None:
            return
        self._store.set(f"thinwire/arrived/{call}/{self._machines.own}", "")
        if self._is_first_rank:
            timer = threading.Timer(NAME_AFTER, self._name_missing, [call])
            timer.daemon = True
            timer.start()

    def _name_missing(self, call: str) -> None:
        with suppress(RuntimeError):  # The job may have ended.
            store = self._store.clone()  # A waiting call holds the lock of its connection.
            numbers = range(len(self._machines.names))
            missing = [n for n in numbers if not store.check([f"thinwire/arrived/{call}/{n}"])]
            if missing:
                show_log()
                LOG.info(
                    "waiting for the script on machines %s to reach %s; see thinwire-logs. %s",
                    missing, call, BEGIN_WITHOUT,
                )  # fmt: skip
