"""One machine's launcher: admits it to the run, runs its command, and chooses the exit code.

A *start* is one execution of the command. During it, a `Supervisor` thread publishes the machine's
status as *heartbeats* in the run's store. A run is identified by its random *seed*. A changed
command may begin a *new experiment*: `NewExperiment` then tells the caller, machine.py, to move
the stored run aside and to create a new `Launcher`.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from thinwire.base.command import started_machines
from thinwire.base.log import LOG
from thinwire.base.platforms import STOP_SIGNALS
from thinwire.base.text import one_line
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.changes import lacks_checkpoint
from thinwire.cli.join.experiment import (
    COMMAND_HAS_CHANGED,
    FOLLOWS,
    REPLACES,
    ExperimentChoice,
    NewExperiment,
    await_new_run,
    is_deciding,
    recent_heartbeats,
    remaining_trainers,
)
from thinwire.cli.join.failover import Failover
from thinwire.cli.join.heartbeat import BY_REQUEST, MAX_REASON, RECENT, Heartbeat
from thinwire.cli.join.host import Admission, Command, Host
from thinwire.cli.join.numbering import take_number
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.port_keeper import PortKeeper
from thinwire.cli.join.registry import (
    HEARTBEATS,
    SILENCE_TIMEOUT,
    OtherSize,
    Registry,
    Unreachable,
    Version,
)
from thinwire.cli.join.resize import settle_size
from thinwire.cli.join.shutdown import Shutdown
from thinwire.cli.join.supervisor import Intervals, Supervisor
from thinwire.cli.old_runs import cannot_move
from thinwire.cli.signals import Interrupted
from thinwire.coordination.machine.channel import NEW_EXPERIMENT, State, Status
from thinwire.errors import ConfigError
from thinwire.version import RELEASE

TIMEOUT_AFTER_SIGNAL = 1.0
"""Seconds for which a machine that was told to stop tries to send its last heartbeat."""
MAX_FUTILE_STARTS = 5
"""With `--restart`, the launcher gives up after this many failures in a row without progress."""
PROGRESS_SECONDS = 600.0
"""A start has made progress if it has reached a new step, or has trained for this many seconds."""
CANNOT_RENAME = "a bucket cannot rename it"


class Outcome(NamedTuple):
    """How one start of the command ended: the final state and reason, and the exit code."""

    state: State
    reason: str
    code: int


class Launcher:
    """Runs the command as one machine of a run.

    Args:
        options: the join options, which specify the run and this machine's number.
        registry: provides the run's store and the clock.
        host: the host that starts the command.
        failover: chooses the port that serves the run, if this machine joins a listener.
    """

    def __init__(
        self, options: JoinOptions, registry: Registry, host: Host, failover: Failover | None = None
    ) -> None:
        self._failover = failover
        self._options = options
        self._machine = options.machine
        self._registry = registry
        self._system = registry.system
        self._host = host
        self._stopped_by = 0
        self._futile_starts = 0
        self._hang_kills = 0

    def check_stored_run(self) -> None:
        """Rejects or replaces a stored run that this command cannot continue from any checkpoint.

        A listener calls this before it opens its port, so that no machine joins such a run.

        Raises:
            NewExperiment: the run must be moved aside.
            ConfigError: the run has a different key or size, or cannot be moved.
        """
        options = self._options
        registry = self._registry
        if options.is_fresh and (old_run := self._stored_run()).seed:
            self._replace_if_unused(old_run, "--fresh is given")
            raise ConfigError(
                f"--fresh: other machines still train the run in {old_run.store}. End them first, "
                "with `thinwire stop`"
            )
        try:
            decides = options.listen is not None or options.machine == 0
            settle_size(registry, decides, is_stopped=options.has_hosts)
        except OtherSize:
            # A run that cannot be resized is replaced if it is of another kind, or has finished.
            old_run = self._stored_run()
            is_other_kind = (old_run.numbering, old_run.data) != (registry.numbering, registry.data)
            if self._own_heartbeats(old_run) and (
                is_other_kind or old_run.call(old_run.finisher) is not None
            ):
                self._replace_if_unused(old_run)
            raise
        old_run = self._stored_run()
        has_finished = bool(old_run.seed) and old_run.call(old_run.finisher) is not None
        for machine, last in self._own_heartbeats(old_run).items():
            # A change is usually judged at the script's first step, but some are due now. A sidecar
            # (the launcher of `thinwire.connect`) cannot restart its command later, and a rerun
            # notebook cell should retrain.
            is_due = options.is_sidecar or (has_finished and last.state == "finished")
            if options.has_hosts and not is_due:  # This saves all hosts a second start.
                is_due = lacks_checkpoint(old_run.call(partial(old_run.stored_inputs, machine)))
            if is_due and (change := self._change(old_run, machine, last)):
                self._replace_if_unused(old_run, change)
        if options.is_sidecar and has_finished:
            self._replace_if_unused(old_run)

    def _stored_run(self) -> Registry:
        """Returns a polled registry of the stored run, of any size; its seed is 0 without a run."""
        old = Registry(self._registry.store, None, self._system)
        old.seed = old.find() or 0
        old.call(old.poll)
        return old

    def _own_heartbeats(self, run: Registry) -> dict[int, Heartbeat]:
        """Returns this machine's last heartbeats in `run`; none if it may not replace that run."""
        if run.numbering == "user" or not self._options.may_replace_run:
            return {}
        machines = [self._machine]
        if self._options.listen is None:
            machines = [claim.machine for claim in self._host.claims(run.seed)]
        return {machine: run.seen[machine].heartbeat for machine in machines if machine in run.seen}

    def _change(self, run: Registry, machine: int, last: Heartbeat) -> str:
        """Describes what has changed since this machine last trained in a run; "" if nothing."""
        host = self._host
        if not last.command:  # This machine has never trained in the run.
            return ""
        if last.command not in (host.command_checksum(run.seed), host.earlier_checksum(run.seed)):
            return COMMAND_HAS_CHANGED
        if self._options.is_client:
            return ""
        record = run.call(partial(run.stored_inputs, machine))
        if last.state != "finished":
            return host.changed_input(record, "unfinished")
        return host.changed_input(record, "finished job" if self._options.restarts else "finished")

    def _replace_if_unused(self, run: Registry, reason: str = COMMAND_HAS_CHANGED) -> None:
        """Raises `NewExperiment`, unless other machines are still training in `run`."""
        if remaining_trainers(run):
            return
        if self._options.is_bucket:
            raise cannot_move(str(run.store), CANNOT_RENAME)
        raise NewExperiment(run.seed, reason)

    def run(self, port: PortKeeper | None) -> int:
        """Runs the command, and returns an exit code that is suitable for a restart loop.

        The code is 0 if the run is done or was stopped on request, and never 0 after a signal.

        Args:
            port: the keeper of this machine's port; None unless this machine is the listener.

        Raises:
            ConfigError: this machine cannot take part. The other machines are not affected.
            NewExperiment: the run must be moved aside.
        """
        if port is not None and self._registry.wait_for_restore(self._machine):
            log_warning(
                "old-run",
                "another machine is still training an earlier run, and has restored it to this "
                "folder. This machine continues that run. For a new run, stop all machines first",
            )
        code = None
        try:
            code = self._start_until_done()
        except ConfigError:
            if port is not None:
                port.serve_after_command(has_failed=True, stopped_by=0)
            raise
        finally:
            if self._failover is not None:
                with suppress(Interrupted):
                    self._failover.close(has_ended=code == 0)
        if port is not None:
            port.serve_after_command(code != 0, self._stopped_by)
        return code

    def _start_until_done(self) -> int:
        while True:
            try:
                code = self._start()
            except Unreachable as error:
                if not self._restarts_after(str(error)):
                    raise
                continue
            if code is None:
                continue
            if not code or not self._restarts_after(f"the command has ended with code {code}"):
                return code

    def _restarts_after(self, failure: str) -> bool:
        """Returns whether to restart the command, and if so, first sleeps with a backoff.

        The pause doubles with each failure in a row.
        """
        if self._stopped_by or not self._options.restarts:
            return False
        self._futile_starts += 1
        if self._futile_starts >= MAX_FUTILE_STARTS:
            log_warning(
                "stopped",
                "%s. After %d failures in a row without progress, this machine gives up. "
                "Fix the error, and run the same command again", failure, self._futile_starts,
            )  # fmt: skip
            return False
        pause = timing.HEARTBEAT_INTERVAL * 2 ** (self._futile_starts - 1)
        log_warning("machine-away", "%s. This machine starts again in %g s", failure, pause)
        self._system.sleep(pause)
        return True

    # Admission.

    def _start(self) -> int | None:
        """Starts the command once, unless the run has finished or was stopped.

        Returns:
            The exit code; None if the command must start again, in another run or under another
            number.
        """
        registry = self._registry
        settle_size(registry, decides=self._machine == 0 and not self._options.by_port)
        if self._options.may_be_host and registry.find() is None:
            log_warning(
                "unreachable",
                "waiting for machine 0 to make the folder %s. If you mean a listener, give its "
                "port, too: --join HOST:PORT", registry.store,
            )  # fmt: skip
        seed = registry.open(self._machine, self._options.creates)
        registry.call(registry.poll)
        self._check_same_release()
        self._check_same_route()
        start = self._admit(seed)
        finisher = registry.call(registry.finisher)
        seen = registry.seen.get(self._machine)
        last = Heartbeat() if seen is None else seen.heartbeat
        checksum = self._host.command_checksum(seed)
        change = self._change(registry, self._machine, last)
        has_changed = bool(change)
        may_replace = has_changed and self._options.may_replace_run

        # `finisher` is a machine that has finished the run, if any. A changed command on a machine
        # that missed that end still starts: it may just be resuming, which its script will show.
        if finisher is not None and (last.state == "finished" or not may_replace):
            if not may_replace and self._awaits_new_run(has_changed and last.state == "finished"):
                return None
            text = f"the run in {registry.store} has ended; `thinwire export` writes its model"
            if finisher in registry.seen and registry.seen[finisher].heartbeat.alone:
                text = (
                    f"the run in {registry.store} has ended, and machine {finisher} has its model"
                )
            if has_changed and last.state == "finished":
                raise ConfigError(f"{change}, but {text}. {registry.new_run}")
            log_warning("old-run", "%s. %s", text, registry.new_run)
            if last.state != "finished" and registry.seen:
                self._send_only_heartbeat(
                    last, start, "finished", f"machine {finisher} has finished the run"
                )
            return 0
        if registry.stop and not self._continues_stopped_run(last):
            log_warning(
                "stopped", "`thinwire stop` has stopped this run. Run this again to continue it"
            )
            self._send_only_heartbeat(last, start, "stopped", BY_REQUEST)
            return 0

        if self._failover is not None:
            self._failover.start(registry, self._machine)
        admission = Admission(
            seed=seed,
            incarnation=1 + self._system.random_bits(30),  # It identifies this start; 0 means none.
            has_changed=has_changed,
            machine=self._machine,
            machines=registry.N,
            numbering=registry.numbering,
            data=registry.data,
        )
        started = started_machines()
        first_heartbeat = Heartbeat(
            # The failures of an earlier command with --hosts were shown in its own terminal.
            error=last.error if started is None or self._futile_starts else "",
            # This machine has had no share of the steps since its last start ended.
            shares=[*last.shares, [last.step_of_run, 0.0]][-RECENT:] if last.share else last.shares,
            run=seed,
            start=start,
            incarnation=admission.incarnation,
            by_port=self._options.by_port,
            listens=self._options.listen is not None,
            command=last.command,
            may_replace=may_replace,
            reached=last.reached,
            restarts=self._options.restarts,
            release=RELEASE,
            name="" if started is None else started.names[started.own],
        )
        with self._host.new_command() as command:
            kills = self._hang_kills if self._options.restarts else None
            choice = ExperimentChoice(registry, self._machine, command, has_changed, may_replace)
            supervisor = Supervisor(
                registry, self._machine, first_heartbeat, command, checksum, self._intervals(),
                kills, choice, self._failover,
            )  # fmt: skip
            start_time = self._system.monotonic()
            code = self._supervise(supervisor, command, admission, choice, change)
            status = command.channel.status() or Status()
        has_trained = status.rounds > 0 or (status.share > 0 and status.taken > 0)
        has_lasted = has_trained and self._system.monotonic() - start_time > PROGRESS_SECONDS
        # A script that fails at the same step twice will keep failing, however long it runs first.
        if supervisor.reached > last.reached or (has_lasted and status.step != last.step):
            self._futile_starts = 0
        return code

    def _awaits_new_run(self, has_changed: bool) -> bool:
        """Waits if another machine may replace the finished run, and returns whether it did."""
        registry = self._registry

        def is_expected() -> bool:
            peers = recent_heartbeats(registry, self._machine).values()
            return has_changed or any(
                is_deciding(peer) or peer.reason == REPLACES for peer in peers
            )

        if registry.numbering == "user" or not is_expected():
            return False
        LOG.info(
            "the run in %s has ended; waiting up to %g s for the first machine to begin a new "
            "experiment", registry.store, timing.CONNECT_TIMEOUT,
        )  # fmt: skip
        return await_new_run(registry, is_expected)

    def _admit(self, seed: int) -> int:
        """Claims this machine's number, and returns how many times that number has been started."""
        options = self._options
        if options.numbering == "user" or options.listen is not None:
            return self._registry.admit(self._machine)
        if (started := started_machines()) is not None:  # The list of --hosts gives the numbers.
            self._machine = started.own
            return self._registry.admit(self._machine)
        first = 1 if options.by_port else 0  # A listener is machine 0.
        claim = take_number(self._registry, self._host.claims(seed), first=first)
        self._host.remember(seed, claim)
        self._machine = claim.machine
        return claim.start

    def _intervals(self) -> Intervals:
        status_interval = self._host.status_interval
        if self._options.is_bucket:  # Each request costs money.
            return Intervals(status_interval, timing.HEARTBEAT_INTERVAL, timing.IDLE_INTERVAL)
        return Intervals(status_interval, timing.HEARTBEAT_INTERVAL / 5, idle=0.0)

    def _send_only_heartbeat(self, last: Heartbeat, start: int, state: State, reason: str) -> None:
        """Sends the only heartbeat of a start that does not run the command."""
        registry = self._registry
        heartbeat = replace(
            last,
            state=state,
            reason=reason,
            run=registry.seed,
            start=start,
            holds=[],
            time=self._system.time(),
        )
        version = Version(start, beat=0, changes=0)
        registry.call(
            lambda: registry.write(HEARTBEATS, self._machine, version, heartbeat.to_bytes())
        )

    def _check_same_release(self) -> None:
        """Raises a ConfigError if a machine that is running has another release of thinwire."""
        registry = self._registry
        mismatched = [m for m, seen in registry.seen.items() if seen.heartbeat.release != RELEASE]
        for machine in registry.alive(mismatched, timing.TAKEOVER_TIMEOUT, every=True):
            # The machine may have started again meanwhile, after an upgrade.
            if registry.seen[machine].heartbeat.release != RELEASE:
                raise ConfigError(
                    f"machine {machine} has another release of thinwire than this machine, "
                    f"which has {RELEASE}: install the same release on all machines"
                )

    def _check_same_route(self) -> None:
        """Raises a ConfigError if only some of the machines reach the folder through a listener."""
        registry = self._registry
        by_port = self._options.by_port
        mismatched = [m for m, seen in registry.seen.items() if seen.heartbeat.by_port != by_port]
        if registry.alive(mismatched, timing.TAKEOVER_TIMEOUT):
            # A listener does not notify its clients of direct writes to its folder.
            raise ConfigError(
                f"the other machines use {registry.store} {'without' if by_port else 'through'} "
                "a listener: pass the same --join on all machines"
            )

    def _continues_stopped_run(self, last: Heartbeat) -> bool:
        """Returns whether this start continues a stopped run.

        A start by the user continues the run, but a start by a restart loop does not.
        """
        registry = self._registry
        is_newcomer = (
            registry.is_elastic
            and not last.start
            and not registry.alive(registry.seen, timing.TAKEOVER_TIMEOUT)
        )
        # After BY_REQUEST the last start has exited with 0, so no loop would have run it again.
        if last.reason == BY_REQUEST or is_newcomer or not registry.seen:
            registry.call(registry.continue_run)
        # The user may be restarting all machines right now.
        deadline = self._system.monotonic() + timing.TAKEOVER_TIMEOUT
        while registry.stop and self._system.monotonic() < deadline:
            self._system.sleep(timing.HEARTBEAT_INTERVAL / 4)
            registry.call(registry.poll)
        return not registry.stop

    # The command.

    def _supervise(
        self,
        supervisor: Supervisor,
        command: Command,
        admission: Admission,
        choice: ExperimentChoice,
        change: str,
    ) -> int | None:
        """Runs the command once, and records how it has ended in the machine's heartbeat.

        `change` says what has changed since the machine last trained.

        Returns:
            The exit code; None if the command must start again, as when its run is replaced.
        """
        supervisor.start()
        try:
            code = command.run(admission)
        except Interrupted as stop:
            name = signal.Signals(stop.code - 128).name
            supervisor.end("stopped", f"by {name}", TIMEOUT_AFTER_SIGNAL)
            raise
        except ConfigError:
            reason = "its command cannot be started"
            if command.channel.is_stopping():
                reason = "the machines of --hosts cannot train"
            supervisor.end("failed", reason, timing.TAKEOVER_TIMEOUT)
            raise
        self._stopped_by = command.stopped_by
        if supervisor.restart_reason and not self._stopped_by:
            log_warning("old-run", "%s", supervisor.restart_reason)
            supervisor.end("stopped", "", 0.0)
            return None
        if choice.decision in ("replace", "follow") and not self._stopped_by:
            change = command.channel.text_of(NEW_EXPERIMENT) or change
            self._leave_old_run(supervisor, choice.decision == "replace", change)
            return None
        state, reason, code = command_outcome(command, code, supervisor.shutdown)
        if supervisor.hung_for and state == "failed":
            self._hang_kills += 1
            reason = f"it has hung for {format_seconds(round(supervisor.hung_for))}, and was killed"
        if self._stopped_by:
            timeout = TIMEOUT_AFTER_SIGNAL
        elif state == "finished" and not (command.channel.status() or Status()).alone:
            timeout = SILENCE_TIMEOUT  # A listener that replaces a lost one must learn of the end.
        else:
            timeout = timing.TAKEOVER_TIMEOUT
        if not supervisor.end(state, reason, timeout):
            store = self._registry.store
            log_warning(
                "unreachable", "this machine has %s, but could not record that in %s", state, store
            )
        if not self._options.is_client and (record := command.inputs()):
            with suppress(Exception):  # An unreachable store was reported above.
                self._registry.store_inputs(self._machine, record)
        if state == "stopped":
            LOG.info("this machine was stopped %s. The same command continues the run", reason)
        return code

    def _leave_old_run(self, supervisor: Supervisor, replaces: bool, change: str) -> None:
        """Leaves the run after `ExperimentChoice` killed the command; returns when it may rerun."""
        registry = self._registry
        if replaces and self._options.is_bucket:
            supervisor.end(
                "failed", "its command defines a new experiment", timing.TAKEOVER_TIMEOUT
            )
            raise cannot_move(str(registry.store), CANNOT_RENAME)
        supervisor.end("stopped", REPLACES if replaces else FOLLOWS, timing.TAKEOVER_TIMEOUT)
        if replaces:
            self._replace_if_unused(registry, change)
            return
        LOG.info("another machine is starting a new experiment; the command restarts to join it")
        await_new_run(
            registry,
            lambda: any(seen.heartbeat.reason == REPLACES for seen in registry.seen.values()),
        )


def command_outcome(command: Command, code: int, shutdown: Shutdown) -> Outcome:
    """Returns the outcome of a command that has exited with this code."""
    channel = command.channel
    if shutdown.reason not in ("", BY_REQUEST):  # It was ended because the run is done.
        return Outcome("finished", shutdown.reason, 0)
    if channel.is_stopping() or (channel.was_signalled() and code == 0):
        reason = shutdown.stop_reason()
        if reason == BY_REQUEST:
            return Outcome("stopped", reason, 0)
        return Outcome("stopped", reason, code or 128 + (command.stopped_by or signal.SIGTERM))
    if -code in STOP_SIGNALS:
        return Outcome("stopped", f"by {signal.Signals(-code).name}", code)
    # `python train.py | tee log` exits with 0 even if the script has failed.
    if code == 0 and not command.training_has_failed():
        return Outcome("finished", "", 0)
    code = code or 1
    cause = f"exit code {code}"
    with suppress(ValueError):
        cause = f"killed by {signal.Signals(-code).name}"
    if error := command.error():
        cause = f"{one_line(error, MAX_REASON - 40)} ({cause})"  # Leave room for the cause.
    return Outcome("failed", cause, code)
