"""Decides for how long a listener's port stays open after its own command has ended.

The launcher serves while its command runs, and after a normal end. If the command fails or is
preempted, the launcher must exit, so that a loop can restart it. Nor does it wait for machines that
have fallen silent, or have stood by with no share of the samples. A *successor*, a background
process that serving.py starts, then serves the port.

The successor also stays for a while to tell absent machines that the run has ended, if something is
known to start them again, so that their restart loops end, too. It exits when a new launcher wants
the port.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Container
from contextlib import suppress

from thinwire.base.log import LOG
from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import BY_REQUEST, Heartbeat
from thinwire.cli.join.host import Port
from thinwire.cli.join.registry import SILENCE_TIMEOUT, Registry
from thinwire.cli.signals import Interrupted
from thinwire.coordination.machine.channel import RUNNING, State

LINGER_TIMEOUT = 600.0
"""Seconds for which a successor waits for absent machines of a run that has ended."""
DRAIN_SECONDS = 0.8
"""Seconds for which a port stays open before closing, so that the last heartbeats can be read."""
QUIET_WAIT = 3.0
"""Seconds within which the machines of a run usually end. Only a longer wait is logged."""


class PortKeeper:
    """Finds out which machines need a port, and waits for them.

    The launcher calls `serve_after_command`, and its successor calls `serve_as_successor`.

    Args:
        port: the listener's open port.
        registry: a registry that reads the listener's folder directly.
        machine: the listener's machine number.
    """

    def __init__(self, port: Port, registry: Registry, machine: int) -> None:
        self._port = port
        self._registry = registry
        self._system = registry.system
        self._machine = machine

    def serve_after_command(self, has_failed: bool, stopped_by: int) -> None:
        """Serves the port until the launcher may exit. `stopped_by` is its stop signal, or 0."""
        with suppress(Interrupted, OSError):
            self._find_run()
            had_clients = bool(self._running_machines())
            if had_clients and not (has_failed or stopped_by):
                # A machine that has stood by may need long to reach its end, and one that misses
                # its heartbeats is probably dead. A successor serves both.
                idle = {m for m, hb in self._peer_heartbeats().items() if hb.share == 0}

                def awaited() -> list[int]:
                    silent_for = self._registry.silent_for
                    busy = (m for m in self._running_machines() if m not in idle)
                    return [m for m in busy if silent_for(m) <= timing.TAKEOVER_TIMEOUT]

                self._serve_while(self._running_machines, QUIET_WAIT)
                if remaining := awaited():
                    LOG.info(
                        "the command has ended, and the port stays open for machines %s. Ctrl-C "
                        "closes it", remaining,
                    )  # fmt: skip
                self._serve_while(awaited)
            if waiting := self._machines_needing_successor(has_failed, stopped_by):
                self._port.hand_over(waiting)
            elif had_clients or self._registry.stop:
                # Give `thinwire stop` time to read the final heartbeats.
                self._system.sleep(DRAIN_SECONDS)

    def _machines_needing_successor(self, has_failed: bool, stopped_by: int) -> list[int]:
        """Returns the machines for which a successor must keep the port; [] if it may close."""
        if stopped_by:
            # Ctrl-C must leave no process behind. A preempted machine serves for as long as it can.
            return self._running_machines(RUNNING) if stopped_by == signal.SIGTERM else []
        return (
            self._running_machines()
            or self._uninformed_machines()
            or (self._unstarted_machines() if has_failed else [])
        )

    def serve_as_successor(self) -> None:
        """Serves the port until no machine needs it any more, or a new launcher wants it."""
        self._find_run()
        start_time = self._system.monotonic()
        deadline = start_time + LINGER_TIMEOUT

        def is_needed() -> bool:
            nonlocal deadline
            if not self._port.successor_may_serve():  # A new launcher wants the port.
                return False
            is_early = self._system.monotonic() - start_time < SILENCE_TIMEOUT
            if self._running_machines() or (is_early and self._unstarted_machines()):
                deadline = self._system.monotonic() + LINGER_TIMEOUT
                return True
            return self._system.monotonic() < deadline and bool(self._uninformed_machines())

        self._serve_while(is_needed)
        self._serve_while(self._port.successor_may_serve, DRAIN_SECONDS)

    def _find_run(self) -> None:
        """Reads the seed of the run in the folder. The methods below refer to that run."""
        self._registry.seed = self._registry.stored_seed() or 0

    def _peer_heartbeats(self) -> dict[int, Heartbeat]:
        self._registry.poll()
        heartbeats = self._registry.heartbeats()
        heartbeats.pop(self._machine, None)
        return heartbeats

    def _running_machines(self, states: Container[State] = (*RUNNING, "stopping")) -> list[int]:
        """Returns the other machines that need the port now."""
        running = {m: hb for m, hb in self._peer_heartbeats().items() if hb.state in states}
        if any(hb.is_hung or hb.is_stalled for hb in running.values()) and self._has_ended():
            # A hung script may never end, and a run that is over has no use for it.
            return [m for m, hb in running.items() if not (hb.is_hung or hb.is_stalled)]
        return list(running)

    def _has_ended(self) -> bool:
        return self._registry.stop or self._registry.finisher() is not None

    def _unstarted_machines(self) -> list[int]:
        """Returns the other machines without a heartbeat, which may be connecting right now."""
        if self._registry.is_elastic:
            return []
        return sorted({*range(self._registry.N)} - self._peer_heartbeats().keys() - {self._machine})

    def _uninformed_machines(self) -> list[int]:
        """Returns the other machines that do not know yet that the run has ended."""
        heartbeats = self._peer_heartbeats()
        if not self._has_ended():
            return []
        # Machines with fixed numbers are the jobs of a scheduler, which starts them again.
        is_elastic = self._registry.is_elastic
        return [
            m for m, hb in heartbeats.items() if _may_return(hb) and (hb.restarts or not is_elastic)
        ]

    def _serve_while(self, is_needed: Callable[[], object], timeout: float = math.inf) -> None:
        """Waits until `is_needed()` is false, the folder is gone, or the timeout expires."""
        deadline = self._system.monotonic() + timeout
        with suppress(OSError):
            while self._port.has_folder() and self._system.monotonic() < deadline and is_needed():
                self._system.sleep(timing.HEARTBEAT_INTERVAL / 10)


def _may_return(last: Heartbeat) -> bool:
    """Returns whether a restart loop may start the machine with this last heartbeat again."""
    # A machine that failed before its first step, for example when refused, would only fail again.
    was_refused = last.state == "failed" and not last.reached
    return not (was_refused or last.state == "finished" or last.reason == BY_REQUEST)
