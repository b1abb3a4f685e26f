"""Keeps a run with synchronous steps going while its listener does not answer.

The listener is the machine that normally serves the run's store. Each other machine's launcher has
a *peer port*, which can serve it instead. The machine whose port does so is the *deputy*.
No machine is elected. Each launcher applies these rules by itself:

1. It uses the listener whenever that answers, so the first machine can return.
2. Otherwise it uses the deputy with the lowest machine number that it reaches.
3. If it reaches none, it becomes a deputy itself, and restores the run in its own store.
4. A deputy gives way to a deputy with a lower number. If no machine has joined it, it also gives
   way to one with a higher number, which evidently cannot reach it.

Changing the store loses no step, since gradients do not pass through it. The members of a group
write their objects again; see sync/group/view.py. Machines that end up with different stores train
separately, and the most advanced model wins when they reconnect; see sync/membership/meeting.py.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple

from thinwire.base.log import LOG
from thinwire.base.store import Store
from thinwire.base.system import System
from thinwire.base.wait_log import WaitLog
from thinwire.base.warning import log_warning, warn_once
from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import ENDED
from thinwire.cli.join.host import OpenPort, PeerPort
from thinwire.cli.join.port_keeper import DRAIN_SECONDS
from thinwire.cli.join.registry import HEARTBEATS, RUN, Registry
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import HOST_AND_PORT, Deputy

DEPUTY = "machines/deputy"
"""The object in a peer port's store that exists while the port serves the run; a `Service`."""
SUSPECT_AFTER = 3.0
"""Seconds without any message from the run's store after which the other ports are tried."""
ANSWER_TIMEOUT = 5.0
"""Further seconds after which a port that neither answers nor refuses counts as lost."""
HEAD_START = 2.0
"""Seconds for which a machine lets a running machine with a lower number become the deputy."""
GIVE_WAY_AFTER = 4.0
"""Seconds after which a deputy that nobody has joined joins a deputy with a higher number."""
SEARCH_INTERVAL = 0.25
PROBE_INTERVAL = 1.0
"""Seconds between two probes: `SEARCH_INTERVAL` while no store answers, else `PROBE_INTERVAL`."""
LISTENER = -1
"""The machine number that stands for the listener's port, so that it is preferred to all others."""
_Answer = Literal["pending", "serves", "declines", "failed"]


class Service(NamedTuple):
    """The run that a deputy serves, and the HOST:PORT at which its machine reaches the listener."""

    seed: int
    listener: str

    @staticmethod
    def read(store: Store) -> Service | None:
        """Returns the service of a port's store; None for a listener, or an idle peer port."""
        data = store.get(DEPUTY)
        with suppress(ValueError, TypeError):
            return Service(*json.loads(data or b""))
        return None


class _Probe:
    """Polls one port from a thread, until `close`, to learn whether it serves the run.

    Attributes:
        answer: the result of the last call; "declines" if the port does not serve the run.
        since: the time at which `answer` last changed.
    """

    def __init__(
        self, store: Store, ask: Callable[[Store], bool], interval: Callable[[], float],
        system: System,
    ) -> None:  # fmt: skip
        self.answer: _Answer = "pending"
        self.since = self._answered_at = system.monotonic()
        self._store = store
        self._ask = ask
        self._interval = interval
        self._system = system
        self._is_closed = threading.Event()
        system.start_thread(self._run, "thinwire-probe")

    @property
    def is_down(self) -> bool:
        """Whether the port has refused the last call, or has not answered for long."""
        is_silent = self._system.monotonic() - self._answered_at > ANSWER_TIMEOUT
        return self.answer == "failed" or is_silent

    @property
    def is_serving(self) -> bool:
        """Whether the port has recently said that it serves the run."""
        return self.answer == "serves" and not self.is_down

    def close(self) -> None:
        self._is_closed.set()

    def _run(self) -> None:
        while not self._is_closed.is_set():
            try:
                answer: _Answer = "serves" if self._ask(self._store) else "declines"
                self._answered_at = self._system.monotonic()
            except (OSError, ConfigError):  # The latter means that another run has the port.
                answer = "failed"
            if answer != self.answer:
                self.answer = answer
                self.since = self._system.monotonic()
            self._system.wait(self._is_closed, self._interval())
        self._store.close()


class Failover:
    """Chooses the port that serves the run for one machine that is not the listener.

    The launcher calls `start` before each start of its command, and `close` at its own end. In
    between, the supervisor calls `update`. A background thread makes the decisions, and the store's
    client follows them by calling `deputy`. The machine is in one of these states:

        at the listener   `_deputy` is None
        at a deputy       `_deputy` is another machine's port
        deputy            `_deputy.is_own`: this machine serves the run
        searching         `_lost_at` is set: the port of one of the first two states is given up

    Args:
        listener: the listener's HOST:PORT.
        port: this machine's peer port, which also opens clients of other ports.
        system: provides the clock and the threads.
        deputy: the HOST:PORT of the deputy through which this machine starts, if any.

    Attributes:
        addresses: the addresses of this machine's peer port.
    """

    def __init__(self, listener: str, port: PeerPort, system: System, deputy: str = "") -> None:
        self.addresses = OpenPort()
        self._listener = listener
        self._port = port
        self._system = system
        self._deputy = Deputy(deputy) if deputy else None
        self._registry: Registry | None = None
        self._machine = 0
        self._may_serve = False
        self._probes: dict[str, _Probe] = {}
        self._moved_at = system.monotonic()
        self._lost_at: float | None = None  # When the current port was found lost, if it is.
        self._is_closed = threading.Event()

    def deputy(self) -> Deputy | None:
        """Returns the port that serves the run instead of the listener's, if any."""
        return self._deputy

    @property
    def is_deputy(self) -> bool:
        """Whether this machine is a deputy."""
        return self._deputy is not None and self._deputy.is_own

    def start(self, registry: Registry, machine: int) -> None:
        """Begins to watch the run that has admitted this machine, once for each of its starts."""
        is_first = self._registry is None
        self._registry = registry
        self._machine = machine
        self._port.assign(registry.seed, machine)
        self._port.remember(self._known_deputies())
        if is_first:
            self._system.start_thread(self._run, "thinwire-failover")

    def update(self, may_serve: bool, may_open: bool) -> None:
        """Records what the script allows, and opens the peer port once the run has three machines.

        Args:
            may_serve: whether the script takes synchronous steps. Other scripts depend on the
                contents of the listener's store, so their machines never become deputies.
            may_open: whether the script allows a port for other machines.
        """
        self._may_serve = may_serve
        if self.is_deputy:
            self.addresses = self._port.announce(is_needed=False)
        else:
            is_needed = len({*self._run_registry.seen, self._machine}) > 2
            self.addresses = self._port.announce(is_needed) if may_open else self._port.withdraw()

    def close(self, has_ended: bool) -> None:
        """Closes the peer port.

        Args:
            has_ended: whether the run has finished, or was stopped on request. A deputy then first
                waits for the other machines. Otherwise they find another deputy.
        """
        # A run that ends at the listener has stored its latest state there.
        keeps_states = self.is_deputy or not has_ended
        try:
            if has_ended and self.is_deputy:
                self._serve_others()
        finally:
            self._is_closed.set()
            if has_ended:
                self._port.remember([])
            self._port.close(keeps_states)

    @property
    def _run_registry(self) -> Registry:
        assert self._registry is not None
        return self._registry

    def _serve_others(self) -> None:
        registry = self._run_registry
        wait_log = WaitLog()
        start_time = self._system.monotonic()
        with suppress(OSError, ConfigError):
            while self.is_deputy and (clients := self._clients()):
                wait_log.remind(start_time, self._system.monotonic(), clients, "to end")
                self._system.sleep(timing.HEARTBEAT_INTERVAL / 10)
                registry.poll()
        self._system.sleep(DRAIN_SECONDS)

    def _clients(self) -> list[int]:
        """Returns the other machines that are running, and send their heartbeats to this store."""
        registry = self._run_registry
        return [
            machine
            for machine, seen in list(registry.seen.items())
            if machine != self._machine
            and not (seen.heartbeat.state in ENDED or seen.heartbeat.is_stalled)
            and not registry.is_late(machine)
        ]

    # The background thread.

    def _run(self) -> None:
        while not self._system.wait(self._is_closed, self._interval()):
            self._decide(self._system.monotonic())
        self._probe({})

    def _interval(self) -> float:
        """Returns the pause between probes. It is short after a move, and during an outage."""
        is_settled = self._system.monotonic() - self._moved_at > ANSWER_TIMEOUT + GIVE_WAY_AFTER
        is_answering = self._run_registry.store.seconds_unheard() < SUSPECT_AFTER - PROBE_INTERVAL
        is_found = self._lost_at is None and (is_answering or not self._may_serve)
        return PROBE_INTERVAL if is_found and is_settled else SEARCH_INTERVAL

    def _decide(self, now: float) -> None:
        """Applies the module's four rules: keeps the current port, moves to another, or serves."""
        registry = self._run_registry
        is_suspect = registry.store.seconds_unheard() > SUSPECT_AFTER or registry.has_other_run
        if self._deputy is None and not is_suspect:  # Rule 1: the listener answers.
            self._probe({})
            self._lost_at = None
            return
        machines = self._machines_by_port()
        if (target := self._search_ports(machines, is_suspect, now)) is not None:
            machine = machines[target]
            self._move_to(None if machine == LISTENER else Deputy(target), machine)
        elif self._lost_at is not None and self._may_serve:  # Rule 3: no port serves the run.
            lower_ports = [t for t, m in machines.items() if LISTENER < m < self._machine]
            are_all_down = all(t in self._probes and self._probes[t].is_down for t in lower_ports)
            if are_all_down or now - self._lost_at > HEAD_START:
                self._serve()

    def _search_ports(self, machines: dict[str, int], is_suspect: bool, now: float) -> str | None:
        """Probes the ports, and updates `_lost_at`. Returns the port to move to, if any."""
        current = self._listener if self._deputy is None else self._deputy.target
        current_machine = self._machine
        if not self.is_deputy:  # A deputy that no heartbeat names is added, as the last choice.
            current_machine = machines.setdefault(current, timing.MAX_MACHINES)
        is_alone = self.is_deputy and not self._has_been_joined()
        is_searching = is_alone or is_suspect or self._lost_at is not None
        # While the current port works, only it and the ports that are preferred to it are probed.
        self._probe({t: m for t, m in machines.items() if is_searching or m <= current_machine})
        serving = sorted((machines[t], t) for t, probe in self._probes.items() if probe.is_serving)

        is_lost = not self.is_deputy and self._must_give_up(self._probes[current])
        if not is_lost:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now
        for machine, target in serving:  # Rules 1, 2 and 4.
            has_waited = now - max(self._moved_at, self._probes[target].since) > GIVE_WAY_AFTER
            if machine < current_machine or is_lost or (is_alone and has_waited):
                return target
        return None

    def _must_give_up(self, probe: _Probe) -> bool:
        """Returns whether the port that has served the run so far must be given up."""
        if probe.answer == "declines":
            return True
        # On a congested link, a new call may take long while the launcher's session still works.
        timeout = SUSPECT_AFTER + (0.0 if probe.answer == "failed" else ANSWER_TIMEOUT)
        return probe.is_down and self._run_registry.store.seconds_unheard() > timeout

    def _machines_by_port(self) -> dict[str, int]:
        """Returns the machine number of each port of another machine that could serve the run."""
        # In descending order, so that the lowest number wins if two machines name the same port.
        machines = {
            seen.heartbeat.peer_port: machine
            for machine, seen in sorted(self._run_registry.seen.items(), key=lambda item: -item[0])
            if HOST_AND_PORT.fullmatch(seen.heartbeat.peer_port) and machine != self._machine
        }
        return machines | {self._listener: LISTENER}

    def _has_been_joined(self) -> bool:
        """Returns whether another machine currently sends its heartbeats to this deputy."""
        registry = self._run_registry
        peers = [machine for machine in list(registry.seen) if machine != self._machine]
        return any(registry.is_heard_here(machine) for machine in peers)

    def _probe(self, machines: dict[str, int]) -> None:
        """Starts and stops probes, so that exactly these ports are probed."""
        for target in self._probes.keys() - machines.keys():
            self._probes.pop(target).close()
        for target, machine in machines.items():
            if target not in self._probes:
                ask = partial(self._serves_run, machine == LISTENER)
                store = self._port.connect(target)
                self._probes[target] = _Probe(store, ask, self._interval, self._system)

    def _serves_run(self, is_listener: bool, store: Store) -> bool:
        registry = self._run_registry
        if is_listener:
            return registry.could_continue_in(store)
        service = Service.read(store)
        return service is not None and service.seed == registry.seed

    def _serve(self) -> None:
        """Makes this machine the deputy. The supervisor then restores the run in its store."""
        registry = self._run_registry
        try:
            self.addresses = self._port.open()
            store = self._port.store()
            # If this machine was a deputy before, its store may hold heartbeats or a stop request.
            store.remove([DEPUTY, *(f"{HEARTBEATS}/{name}" for name in store.names(HEARTBEATS))])
            registry.copy_heartbeats(store, without=self._machine)
            store.create(DEPUTY, json.dumps(Service(registry.seed, self._listener)).encode())
        except (OSError, ConfigError) as error:
            self._lost_at = None
            warn_once("cannot-write", f"this machine cannot stand in for the listener: {error}")
            return
        self._move_to(Deputy(self.addresses.own, is_own=True), self._machine)

    def _move_to(self, deputy: Deputy | None, machine: int) -> None:
        """Switches this machine to another port's store, and logs the switch. A deputy resigns.

        Args:
            deputy: the port that serves the run from now on; None for the listener.
            machine: the number of that port's machine, for the log.
        """
        lost_machines = self._lost_machines()
        if self.is_deputy:
            with suppress(OSError):
                self._port.store().remove([DEPUTY, RUN])
        self._run_registry.store_moves(lost_machines)
        self._deputy = deputy
        self._moved_at = self._system.monotonic()
        self._lost_at = None
        self._port.remember(self._known_deputies())
        if deputy is None:
            LOG.info("the listener at %s answers again, and serves the run", self._listener)
            return
        deputy_name = "this machine" if deputy.is_own else f"machine {machine}"
        log_warning(
            "unreachable", "the listener at %s does not answer, so %s serves the run until it is "
            "back", self._listener, deputy_name,
        )  # fmt: skip

    def _lost_machines(self) -> list[int]:
        """Returns the machines that have the current port, if that port no longer answers."""
        deputy = self._deputy
        if self._lost_at is None or (deputy and not self._probes[deputy.target].is_down):
            return []
        return [
            machine
            for machine, seen in list(self._run_registry.seen.items())
            if (seen.heartbeat.peer_port == deputy.target if deputy else seen.heartbeat.listens)
        ]

    def _known_deputies(self) -> list[str]:
        """Returns the current deputy and the ports that could replace it; [] without a deputy."""
        if self._deputy is None:
            return []
        machines = self._machines_by_port()
        fallbacks = machines.keys() - {self._listener, self._deputy.target}
        return [self._deputy.target, *sorted(fallbacks, key=machines.__getitem__)]
