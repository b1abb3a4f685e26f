"""The launcher's thread, which sends this machine's heartbeats and reads the other machines'.

A *heartbeat* is a machine's status in the run's store. Through the *channel*, a shared folder, the
thread reads the script's `Status`, and passes it a `ClusterView` of the other machines. A *deputy*
is a machine that serves the store while the listener does not answer; see failover.py.
In a `Status`, `taken` counts the steps of the script's process, and `first_step` is -1 until the
script begins. `holds` lists the models that it has for rounds, and `trains` its split optimizers.
"""

from __future__ import annotations

import math
import threading
from dataclasses import replace
from typing import NamedTuple

from thinwire.base.files import is_full
from thinwire.base.system import Thread
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning, warn_once
from thinwire.cli.join import registry as timing
from thinwire.cli.join.experiment import ExperimentChoice
from thinwire.cli.join.failover import Failover
from thinwire.cli.join.hangs import HangWatch
from thinwire.cli.join.heartbeat import ENDED, Heartbeat
from thinwire.cli.join.host import Command
from thinwire.cli.join.meter import Meter, event_between
from thinwire.cli.join.peer_log import PeerLog
from thinwire.cli.join.registry import SILENCE_TIMEOUT, WANTED, Registry
from thinwire.cli.join.sender import HeartbeatSender
from thinwire.cli.join.shutdown import Shutdown
from thinwire.coordination.machine.channel import (
    NO_PEER_PORT,
    SYNCHRONOUS,
    ClusterView,
    Peer,
    State,
    Status,
    parse_transfer,
)
from thinwire.errors import ConfigError

DISK_IS_FULL = (
    "the disk of %s is full, so the run cannot store its state, and machines cannot join. Free "
    "some room there"
)
READ_ALL_INTERVAL = 20.0
"""Seconds after which all heartbeats are read again, for their steps and losses."""
IDLE_REFRESH = 120.0
"""Seconds between two full reads, and between two history writes, while requests are minimized."""
STEADY_BEATS = 3
"""After this many heartbeats in one state, the status is read only twice per heartbeat."""
UNREADABLE_RUN = -1
"""Stands for the seed of a stored run that has another size or key."""


class Intervals(NamedTuple):
    """Seconds between two reads of the script's status, and between two polls of the store.

    While the script takes no steps, polls and heartbeats are at least `idle` seconds apart.
    """

    status: float
    store: float
    idle: float


class Supervisor:
    """Sends heartbeats and monitors the run during one start of the command.

    A `Start` calls `start`, runs the command, and then calls `end`. In between, the thread
    repeats `_measure` and `_exchange`, and may signal or kill the command.

    Args:
        registry: the registry that has admitted this machine.
        machine: this machine's number.
        heartbeat: the first heartbeat to send.
        command: the command, which has not started yet.
        checksum: the command's checksum.
        intervals: how often to read the script's status and to poll the store.
        kills: how many times the command was killed for hanging; None if nothing would restart it,
            in which case a hung command is not killed.
        choice: decides whether the command belongs to this run.
        failover: chooses the port that serves the run; None for a listener, a folder or a bucket.

    Attributes:
        shutdown: ends the command after `thinwire stop`, or when the run is done.
        restart_reason: why the command was killed for an immediate restart; "" if it was not.
        hung_for: the seconds without progress after which the command was killed; 0 if it was not.
    """

    def __init__(
        self,
        registry: Registry,
        machine: int,
        heartbeat: Heartbeat,
        command: Command,
        checksum: int,
        intervals: Intervals,
        kills: int | None,
        choice: ExperimentChoice,
        failover: Failover | None = None,
    ) -> None:
        self.shutdown = Shutdown(registry, command)
        self.restart_reason = ""
        self.hung_for = 0.0
        self._choice = choice
        self._failover = failover
        self._deputy = failover and failover.deputy()
        self._hangs = HangWatch(kills or 0)
        self._ends_hangs = kills is not None
        self._start_time = registry.system.monotonic()
        self._registry = registry
        self._system = registry.system
        self._machine = machine
        self._command = command
        self._channel = command.channel
        self._checksum = checksum
        self._intervals = intervals
        self._peer_log = PeerLog(machine)

        self._sender = HeartbeatSender(registry, machine, heartbeat.start)
        self._heartbeat = heartbeat
        self._status = Status()
        self._meter = Meter()
        self._final_state: tuple[State, str] | None = None
        self._changed_at = self._start_time
        self._polled_at = -math.inf
        self._read_all_at = -math.inf

        self._backup: dict[str, bytes] = {}
        self._store_was_lost = False
        # False after `end`, and after `_restart`, which a reassigned machine number causes.
        # Also False while the store holds another run, until this run is restored.
        self._may_write = True
        self._thread: Thread | None = None
        self._wake = threading.Event()

    def start(self) -> None:
        """Sends the first heartbeat, gives the command its first view, and starts the thread."""
        self._update_failover()
        self._registry.call(self._send_heartbeat)
        self._publish_view()
        self._thread = self._system.start_thread(self._run, "thinwire-heartbeats")

    def end(self, state: State, reason: str, timeout: float) -> bool:
        """Sends the final heartbeat, and returns whether it was stored within the timeout."""
        assert self._thread is not None
        self._final_state = (state, reason)
        self._wake.set()
        self._thread.join(timeout)
        is_sent = not self._thread.is_alive()
        self._may_write = False
        return is_sent

    def _run(self) -> None:
        """Runs the heartbeat thread, until the final heartbeat is stored or may not be written.

        Each iteration reads the script's status. The store is contacted only if a poll is due, or
        if the heartbeat has an urgent change. After a store error, the script is told that it is
        disconnected, and the next poll tries again.
        """
        has_failed = False
        while self._heartbeat.state not in ENDED or (self._may_write and self._has_urgent_change):
            self._system.wait(self._wake, self._sleep_seconds)
            self._wake.clear()
            now = self._system.monotonic()
            self._measure(now)
            self.shutdown.kill_if_overdue(now)
            if self._final_state is None:
                self.shutdown.obey_stop(self._heartbeat, self._status, now)
            # The progress of a transfer can wait for the next poll.
            is_urgent = self._has_urgent_change and not (has_failed or self._heartbeat.transfer)
            interval = (
                self._intervals.idle if self._minimizes_requests(now) else self._intervals.store
            )
            if not is_urgent and now - self._polled_at < interval:
                continue
            try:
                self._exchange(now)
                has_failed = not self._may_write
            except Exception:
                has_failed = True  # The command uses the same store, and reports its failures.
                self._registry.store.renew()
            if has_failed:
                self._publish(self._channel.view()._replace(is_connected=False))

    @property
    def _sleep_seconds(self) -> float:
        """The time until the next status read. It is short while the machine's state changes."""
        beats = (self._system.monotonic() - self._changed_at) / timing.HEARTBEAT_INTERVAL
        if beats <= 1 or self._heartbeat.state != "training":
            return self._intervals.status
        states = (seen.heartbeat.state for seen in self._registry.seen.values())
        is_steady = beats > STEADY_BEATS and "starting" not in states
        return max(self._intervals.status, timing.HEARTBEAT_INTERVAL / (2 if is_steady else 4))

    @property
    def _has_urgent_change(self) -> bool:
        return self._sender.is_urgent(self._heartbeat)

    @property
    def reached(self) -> int:
        """The highest step of all the machine's starts."""
        return self._heartbeat.reached

    def _minimizes_requests(self, now: float) -> bool:
        """Returns whether to minimize requests: they cost money, and no round needs fresh data."""
        status = self._status
        has_no_rounds = (
            not (status.holds or status.waits_since) and now - self._start_time > SILENCE_TIMEOUT
        )
        is_idle = self._heartbeat.idle_at > 0 or has_no_rounds
        return is_idle and self._intervals.idle > 0 and self._final_state is None

    # This machine's heartbeat.

    def _measure(self, now: float) -> None:
        """Updates the next heartbeat without sending it, checks for a hang, and records events."""
        status = self._status = self._channel.status() or self._status
        heartbeat = self._meter.update_heartbeat(self._heartbeat, status, now)
        previous = self._heartbeat
        # A shell or a pipe may outlive the script, whose children then keep its sockets open.
        has_lost_script = self._command.has_died(status.process) and bool(status.trains)
        self._watch_for_hang(status, now)
        state, reason = self._final_state or self._running_state()
        if state in ENDED:
            heartbeat = replace(
                heartbeat, holds=[], idle_at=0, is_transferring=False, transfer=[], upload=[]
            )
        self._heartbeat = replace(
            heartbeat,
            state=state,
            reason=reason,
            error=reason if state == "failed" else heartbeat.error,
            command=self._checksum if status.taken else heartbeat.command,
            is_hung=self._hangs.is_hung and state == "training",
            is_stalled=(self._hangs.is_stalled or has_lost_script) and state not in ENDED,
            may_replace=self._choice.may_replace,
        )
        self._update_failover()
        if previous.urgent != self._heartbeat.urgent:
            self._changed_at = now
        if event := event_between(previous, self._heartbeat):
            self._sender.add_event(heartbeat, event)

    def _update_failover(self) -> None:
        failover = self._failover
        if failover is None:
            return
        may_serve = self._status.taken > 0 and self._channel.has(SYNCHRONOUS)
        failover.update(may_serve, may_open=not self._channel.has(NO_PEER_PORT))
        if failover.addresses.announced != self._heartbeat.peer_port:
            self._heartbeat = replace(self._heartbeat, peer_port=failover.addresses.announced)

    def _watch_for_hang(self, status: Status, now: float) -> None:
        hangs = self._hangs
        was_hung = hangs.is_hung
        peers = (seen.heartbeat for m, seen in self._registry.seen.items() if m != self._machine)
        hangs.look(status, peers, now)
        if hangs.is_hung and not was_hung:
            log_warning(
                "machine-away",
                "this machine's script seems to hang at step %d: it has made no progress for %s. "
                "%s killed and restarted if the hang lasts while other machines keep training",
                status.step, format_seconds(round(hangs.seconds)),
                "It is" if self._ends_hangs else "With --restart, it would be",
            )  # fmt: skip
        if hangs.should_kill and self._ends_hangs and not (self.hung_for or self._final_state):
            self.hung_for = hangs.seconds
            self._command.kill()

    def _running_state(self) -> tuple[State, str]:
        if self._channel.is_stopping():
            return "stopping", self.shutdown.stop_reason()
        return "training" if self._status.first_step >= 0 else "starting", ""

    def _send_heartbeat(self) -> None:
        now = self._system.monotonic()
        interval = IDLE_REFRESH if self._minimizes_requests(now) else 3 * timing.HEARTBEAT_INTERVAL
        self._sender.send(self._heartbeat, now, interval if self._status.taken else None)

    def _send_heartbeat_if_room(self) -> None:
        """Sends a heartbeat. On a full disk, the others' heartbeats must still be read."""
        try:
            self._send_heartbeat()
        except OSError as error:
            if not is_full(error):
                raise
            warn_once("cannot-write", DISK_IS_FULL % self._registry.store)

    # The heartbeats of all machines.

    def _exchange(self, now: float) -> None:
        """Polls the store, sends a heartbeat if one is due, and updates the script's view.

        Now and then it also backs up the objects from which a lost run can be restored. Finally,
        it ends the command if the run is done.
        """
        registry = self._registry
        self._polled_at = now
        is_minimizing = self._minimizes_requests(now)
        reads_all = now - self._read_all_at > (IDLE_REFRESH if is_minimizing else READ_ALL_INTERVAL)
        self._follow_store_move()
        registry.poll(reads_all)
        if registry.has_other_run or not self._sender.is_in_store:
            self._check_run()
        self._check_number()
        if not self._may_write:
            return
        has_change = self._has_urgent_change
        if has_change or self._is_heartbeat_due(now):
            self._send_heartbeat_if_room()
        if self._final_state is not None:
            return
        heartbeats = self._publish_view()
        self._choice.look(self._status, now)
        if self._choice.is_undecided:  # A new experiment may still replace this run.
            return
        self._log_peers(heartbeats, reads_all)
        if (reads_all or has_change) and self._status.first_step >= 0 and not is_minimizing:
            self._back_up()
        if reads_all:
            self._read_all_at = now
        self.shutdown.end_if_done(self._heartbeat, self._status, reads_all, now)

    def _is_heartbeat_due(self, now: float) -> bool:
        # Allow half a poll interval, so that the poll nearest to the due time sends the heartbeat.
        return now - self._sender.sent_at > timing.HEARTBEAT_INTERVAL - self._intervals.store / 2

    def _log_peers(self, heartbeats: dict[int, Heartbeat], reads_all: bool) -> None:
        if not self._channel.is_stopping():  # Otherwise the user is stopping all machines.
            new = {m: hb for m, hb in heartbeats.items() if not self._is_old(m, hb)}
            self._peer_log.log_stops(new)
        if reads_all:
            self._peer_log.log_outliers(heartbeats)

    def _back_up(self) -> None:
        if self._status.taken and self._registry.has_only_run_object():
            self._restore_store()
        self._registry.back_up(self._backup)

    def _is_old(self, machine: int, heartbeat: Heartbeat) -> bool:
        """Returns whether a heartbeat tells of an earlier command."""
        # The machines of --hosts all start anew, however briefly they were away.
        is_past = bool(heartbeat.name) or self._system.time() - heartbeat.time > SILENCE_TIMEOUT
        return is_past and self._registry.seen[machine].first_seen_at is None

    def _follow_store_move(self) -> None:
        """Copies a pending stop request into a store that has just taken over the run."""
        deputy = self._failover and self._failover.deputy()
        if deputy == self._deputy:
            return
        if self._registry.stop:
            self._registry.repeat_stop()
        self._deputy = deputy
        self._sender.forget_sent()

    def _publish(self, view: ClusterView) -> None:
        if (failover := self._failover) is not None:
            deputy = failover.deputy()
            view = view._replace(
                deputy=deputy.target if deputy else "",
                own_port=deputy.target if deputy and deputy.is_own else failover.addresses.own,
                announced_port=failover.addresses.announced,
            )
        self._channel.publish(view)

    def _publish_view(self) -> dict[int, Heartbeat]:
        """Publishes the other machines' status to the command, and returns all heartbeats."""
        registry = self._registry
        heartbeats = registry.heartbeats()
        peers = {m: self._peer(m, hb) for m, hb in heartbeats.items() if m != self._machine}
        is_wanted = WANTED in registry.names
        view = ClusterView(peers, registry.stop, self._store_was_lost, wants_model=is_wanted)
        self._publish(view)
        return heartbeats

    def _peer(self, machine: int, heartbeat: Heartbeat) -> Peer:
        """Returns what the script needs to know about another machine."""
        return Peer(
            state=heartbeat.state,
            incarnation=heartbeat.incarnation,
            is_old=self._is_old(machine, heartbeat),
            first_step=heartbeat.first_step,
            holds=tuple(heartbeat.holds),
            has_rounds=heartbeat.has_rounds,
            idle_at=heartbeat.idle_at,
            steps=heartbeat.steps,
            listens=heartbeat.listens,
            is_transferring=heartbeat.is_transferring,
            transfer=parse_transfer(heartbeat.transfer),
            uploads=bool(heartbeat.upload),
            trains=tuple(heartbeat.trains),
            alone=tuple(heartbeat.alone),
            is_hung=heartbeat.is_hung,
            unpublished_step=heartbeat.unpublished_step,
            is_stalled=heartbeat.is_stalled or heartbeat.is_hung,
            is_late=heartbeat.state not in ENDED and self._registry.is_late(machine),
        )

    # A store that has lost this run, or holds a different run.

    def _check_run(self) -> None:
        """Handles a store that lacks this machine's last heartbeat, or that holds another run.

        If the store holds this run, a missing heartbeat is sent again. Otherwise, a machine that
        has trained tries to restore its run, and a machine that has not trained restarts its
        command to join the stored run.

        Raises:
            ConnectionError: the store holds no run, and this machine has not trained yet.
        """
        registry = self._registry
        has_trained = self._status.taken > 0
        try:
            stored_seed = registry.stored_seed()
        except ConfigError:
            stored_seed = UNREADABLE_RUN
        has_run = stored_seed is not None
        if stored_seed == registry.seed:
            if not (self.restart_reason or self._final_state):
                self._may_write = True  # Another machine may have restored the run in the meantime.
            if not self._sender.is_in_store:
                self._sender.forget_sent()
                # Another machine has restored the run first.
                if has_trained and "run" in registry.store.names("machines"):
                    self._store_was_lost = True
        elif has_trained:
            # A folder without any run may be a mount that has dropped, and will return.
            if has_run or registry.store.restarts:
                self._may_write = self._restore_store() or not has_run
        elif has_run:
            self._restart(
                "another machine has restored the run that it is training, so the command restarts "
                "and continues that run. For a new run, stop all machines first"
            )
        else:
            raise ConnectionError  # The listener has not created a run yet.

    def _check_number(self) -> None:
        """Gives up this machine's number if the run has assigned it to another machine."""
        seen = self._registry.seen.get(self._machine)
        if seen is None or seen.heartbeat.incarnation == self._heartbeat.incarnation:
            return
        # Another start has written under this number. The one with the lower version gives way.
        if self._registry.numbering != "user" and seen.version > self._sender.version:
            self._restart(
                f"another machine also has the number {self._machine}, which was reassigned while "
                "one of the two was away. The command restarts under a new number"
            )

    def _restart(self, reason: str) -> None:
        self.restart_reason = reason
        self._may_write = False
        self._command.kill()

    def _restore_store(self) -> bool:
        """Restores this run in a store that has lost it; the command then stores the model."""
        registry = self._registry
        if not (self._backup and registry.restore(self._backup)):
            return False
        if not self._deputy:  # A deputy's store always begins without the run.
            log_warning(
                "unreachable",
                "%s has lost the run, and this machine has restored it",
                registry.store,
            )
        self._sender.forget_sent()
        self._store_was_lost = True
        return True
