"""One start of a machine's command, from the machine's admission to its final heartbeat.

A *start* is one execution of the command. During it, a `Supervisor` thread publishes the machine's
status as *heartbeats* in the run's store. launcher.py makes a new `Start` for each restart.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from thinwire.base.command import started_machines
from thinwire.base.log import LOG
from thinwire.base.platforms import STOP_SIGNALS
from thinwire.base.text import one_line
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.experiment import (
    REASON_TO_FOLLOW,
    REASON_TO_REPLACE,
    ExperimentChoice,
    await_new_run,
    is_deciding,
    recent_heartbeats,
)
from thinwire.cli.join.failover import Failover
from thinwire.cli.join.heartbeat import BY_REQUEST, MAX_REASON, RECENT, Heartbeat
from thinwire.cli.join.host import Admission, Claim, Command, Host
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.registry import HEARTBEATS, SILENCE_TIMEOUT, Registry, Version
from thinwire.cli.join.shutdown import Shutdown
from thinwire.cli.join.stored_run import CANNOT_RENAME, describe_change, raise_if_unused
from thinwire.cli.join.supervisor import Intervals, Supervisor
from thinwire.cli.old_runs import cannot_move
from thinwire.cli.signals import Interrupted
from thinwire.coordination.machine.channel import NEW_EXPERIMENT, State, Status
from thinwire.errors import ConfigError
from thinwire.version import RELEASE

TIMEOUT_AFTER_SIGNAL = 1.0
"""Seconds for which a machine that was told to stop tries to send its last heartbeat."""
PROGRESS_SECONDS = 600.0
"""A start has made progress if it has reached a new step, or has trained for this many seconds."""
DESK_LACKS_STEPS = "this machine's script has not reached its end"
STARTS_OVER = (
    "Unless another machine still trains, the same command starts your script again, as on one "
    "machine"
)


class Outcome(NamedTuple):
    """How one start of the command ended: the final state and reason, and the exit code."""

    state: State
    reason: str
    code: int


class StartResult(NamedTuple):
    """What the launcher needs to know about a start that has ended.

    Args:
        code: the exit code, unless the start must be repeated.
        must_repeat: whether the command must start again, in another run or under another number.
        stopped_by: the stop signal that the launcher received while the command ran, or 0.
        has_hung: whether the command has failed because it was killed for hanging.
        has_progressed: whether the command has made progress; see `PROGRESS_SECONDS`.
    """

    code: int = 0
    must_repeat: bool = False
    stopped_by: int = 0
    has_hung: bool = False
    has_progressed: bool = False


class Start:
    """One start of the command. Its constructor reads how the machine's previous start has ended.

    Args:
        options: the join options.
        registry: the registry that has admitted this machine.
        host: the host that starts the command.
        failover: chooses the port that serves the run, if this machine joins a listener.
        claim: this machine's number, and how many times that number has been started.
    """

    def __init__(
        self,
        options: JoinOptions,
        registry: Registry,
        host: Host,
        failover: Failover | None,
        claim: Claim,
    ) -> None:
        self._options = options
        self._registry = registry
        self._host = host
        self._failover = failover
        self._machine = claim.machine
        self._count = claim.start
        self._finisher = registry.call(registry.finisher)  # A machine that has finished the run.
        seen = registry.seen.get(claim.machine)
        self._last = Heartbeat() if seen is None else seen.heartbeat
        self._checksum = host.command_checksum(registry.seed)
        self._change = describe_change(options, registry, host, claim.machine, self._last)

    @property
    def _may_replace(self) -> bool:
        """Whether the command has changed, and this machine may move the run aside."""
        return bool(self._change) and self._options.may_replace_run

    def run(self, is_retry: bool, hang_kills: int) -> StartResult:
        """Runs the command, unless the run has finished or was stopped.

        Args:
            is_retry: whether this start follows a failure under the same launcher.
            hang_kills: how many times this launcher has killed the command for hanging.

        Raises:
            ConfigError: this machine cannot take part.
            NewExperiment: the run must be moved aside.
        """
        # A changed command on a machine that has missed the run's end still starts. It may just be
        # resuming, which its script will show.
        may_resume = self._may_replace and self._last.state != "finished"
        if self._finisher is not None and not may_resume:
            return self._skip_finished_run(self._finisher)
        if self._registry.stop and not self._continues_stopped_run():
            log_warning(
                "stopped", "`thinwire stop` has stopped this run. Run this again to continue it"
            )
            self._send_only_heartbeat("stopped", BY_REQUEST)
            return StartResult(code=0)
        return self._run_command(is_retry, hang_kills)

    # A run that has finished, or was stopped.

    def _skip_finished_run(self, finisher: int) -> StartResult:
        """Tells the user that the run has ended, unless another machine replaces it meanwhile."""
        registry = self._registry
        has_finished = self._last.state == "finished"
        needs_new_run = has_finished and bool(self._change)
        if not self._may_replace and self._awaits_new_run(needs_new_run):
            return StartResult(must_repeat=True)
        text = f"the run in {registry.store} has ended; `thinwire export` writes its model"
        if finisher in registry.seen and registry.seen[finisher].heartbeat.alone:
            text = f"the run in {registry.store} has ended, and machine {finisher} has its model"
        if needs_new_run:
            raise ConfigError(f"{self._change}, but {text}. {registry.new_run}")
        # A reason names the other machine that has finished the run in this one's place.
        if self._options.is_desk and (self._last.reason or not has_finished):
            raise ConfigError(f"{DESK_LACKS_STEPS}, but {text}. {registry.new_run}")
        log_warning("old-run", "%s. %s", text, registry.new_run)
        if not has_finished and registry.seen:
            self._send_only_heartbeat("finished", f"machine {finisher} has finished the run")
        return StartResult(code=0)

    def _awaits_new_run(self, needs_new_run: bool) -> bool:
        """Waits if another machine may replace the finished run, and returns whether it did."""
        registry = self._registry

        def is_expected() -> bool:
            peers = recent_heartbeats(registry, self._machine).values()
            return needs_new_run or any(
                is_deciding(peer) or peer.reason == REASON_TO_REPLACE for peer in peers
            )

        if registry.numbering == "user" or not is_expected():
            return False
        LOG.info(
            "the run in %s has ended; waiting up to %g s for the first machine to begin a new "
            "experiment", registry.store, timing.CONNECT_TIMEOUT,
        )  # fmt: skip
        return await_new_run(registry, is_expected)

    def _continues_stopped_run(self) -> bool:
        """Returns whether this start continues a stopped run.

        A start by the user continues the run, but a start by a restart loop does not.
        """
        registry = self._registry
        system = registry.system
        is_newcomer = (
            registry.is_elastic
            and not self._last.start
            and not registry.alive(registry.seen, timing.TAKEOVER_TIMEOUT)
        )
        # After BY_REQUEST the last start has exited with 0, so no loop would have run it again.
        if self._last.reason == BY_REQUEST or is_newcomer or not registry.seen:
            registry.call(registry.continue_run)
        # The user may be restarting all machines right now.
        deadline = system.monotonic() + timing.TAKEOVER_TIMEOUT
        while registry.stop and system.monotonic() < deadline:
            system.sleep(timing.HEARTBEAT_INTERVAL / 4)
            registry.call(registry.poll)
        return not registry.stop

    def _send_only_heartbeat(self, state: State, reason: str) -> None:
        """Sends the only heartbeat of a start that does not run the command."""
        registry = self._registry
        heartbeat = replace(
            self._last,
            state=state,
            reason=reason,
            run=registry.seed,
            start=self._count,
            holds=[],
            time=registry.system.time(),
        )
        version = Version(self._count, beat=0, changes=0)
        registry.call(
            lambda: registry.write(HEARTBEATS, self._machine, version, heartbeat.to_bytes())
        )

    # The command.

    def _run_command(self, is_retry: bool, hang_kills: int) -> StartResult:
        registry = self._registry
        if self._failover is not None:
            self._failover.start(registry, self._machine)
        admission = self._new_admission()
        heartbeat = self._first_heartbeat(admission, is_retry)
        kills = hang_kills if self._options.restarts else None
        with self._host.new_command() as command:
            choice = ExperimentChoice(
                registry, self._machine, command, admission.has_changed, self._may_replace
            )
            supervisor = Supervisor(
                registry, self._machine, heartbeat, command, self._checksum, self._intervals(),
                kills, choice, self._failover,
            )  # fmt: skip
            start_time = registry.system.monotonic()
            result = self._supervise(supervisor, command, admission, choice)
            status = command.channel.status() or Status()
        has_progressed = self._has_progressed(supervisor.reached, status, start_time)
        return result._replace(has_progressed=has_progressed)

    def _new_admission(self) -> Admission:
        registry = self._registry
        return Admission(
            seed=registry.seed,
            incarnation=1 + registry.system.random_bits(30),  # 0 means that there is no start.
            has_changed=bool(self._change),
            has_trained=bool(self._last.command),
            has_local_steps=self._last.has_rounds or registry.data.batch != "split",
            machine=self._machine,
            machines=registry.N,
            numbering=registry.numbering,
            data=registry.data,
        )

    def _first_heartbeat(self, admission: Admission, is_retry: bool) -> Heartbeat:
        last = self._last
        started = started_machines()
        return Heartbeat(
            # The failures of an earlier command with --hosts were shown in its own terminal.
            error=last.error if started is None or is_retry else "",
            # This machine has had no share of the steps since its last start ended.
            shares=[*last.shares, [last.step_of_run, 0.0]][-RECENT:] if last.share else last.shares,
            run=admission.seed,
            start=self._count,
            incarnation=admission.incarnation,
            by_port=self._options.by_port,
            listens=self._options.listen is not None,
            command=last.command,
            may_replace=self._may_replace,
            reached=last.reached,
            restarts=self._options.restarts,
            release=RELEASE,
            name="" if started is None else started.names[started.own],
        )

    def _intervals(self) -> Intervals:
        status_interval = self._host.status_interval
        if self._options.is_bucket:  # Each request costs money.
            return Intervals(status_interval, timing.HEARTBEAT_INTERVAL, timing.IDLE_INTERVAL)
        return Intervals(status_interval, timing.HEARTBEAT_INTERVAL / 5, idle=0.0)

    def _supervise(
        self,
        supervisor: Supervisor,
        command: Command,
        admission: Admission,
        choice: ExperimentChoice,
    ) -> StartResult:
        """Runs the command between the supervisor's first heartbeat and its final one."""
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
        stopped_by = command.stopped_by
        if supervisor.restart_reason and not stopped_by:
            log_warning("old-run", "%s", supervisor.restart_reason)
            supervisor.end("stopped", "", 0.0)
            return StartResult(must_repeat=True)
        if choice.decision in ("replace", "follow") and not stopped_by:
            change = command.channel.text_of(NEW_EXPERIMENT) or self._change
            self._leave_old_run(supervisor, choice.decision == "replace", change)
            return StartResult(must_repeat=True)
        return self._record_end(supervisor, command, code, stopped_by)

    def _leave_old_run(self, supervisor: Supervisor, replaces: bool, change: str) -> None:
        """Leaves the run after `ExperimentChoice` killed the command; returns when it may rerun."""
        registry = self._registry
        if replaces and self._options.is_bucket:
            supervisor.end(
                "failed", "its command defines a new experiment", timing.TAKEOVER_TIMEOUT
            )
            raise cannot_move(str(registry.store), CANNOT_RENAME)
        supervisor.end(
            "stopped", REASON_TO_REPLACE if replaces else REASON_TO_FOLLOW, timing.TAKEOVER_TIMEOUT
        )
        if replaces:
            raise_if_unused(self._options, registry, change)
            return
        LOG.info("another machine is starting a new experiment; the command restarts to join it")
        await_new_run(
            registry,
            lambda: any(
                seen.heartbeat.reason == REASON_TO_REPLACE for seen in registry.seen.values()
            ),
        )

    def _record_end(
        self, supervisor: Supervisor, command: Command, code: int, stopped_by: int
    ) -> StartResult:
        """Stores how the command has ended, and the inputs with which it has trained."""
        state, reason, code = command_outcome(command, code, supervisor.shutdown)
        has_hung = bool(supervisor.hung_for) and state == "failed"
        if has_hung:
            reason = f"it has hung for {format_seconds(round(supervisor.hung_for))}, and was killed"
        if stopped_by:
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
            LOG.info("this machine was stopped %s. %s", reason, self._advice_after_stop())
        if last_line := command.last_line:
            LOG.info("%s", last_line)
        if state == "finished" and reason and self._options.is_desk:
            raise ConfigError(
                f"{DESK_LACKS_STEPS}, but {reason}. `thinwire export` writes its model"
            )
        return StartResult(code, stopped_by=stopped_by, has_hung=has_hung)

    def _advice_after_stop(self) -> str:
        """Returns a sentence on the effect of running the same command again."""
        options = self._options
        if options.is_client:
            return "The same command brings it back"
        # Only a listener starts over, and it has the store on its own disk.
        if not options.starts_over or self._registry.always_continues():
            return "The same command continues the run"
        if (step := self._registry.step_of_state()) is None:
            return STARTS_OVER
        return f"{STARTS_OVER}. With --continue, it goes on from step {step:,}"

    def _has_progressed(self, reached: int, status: Status, start_time: float) -> bool:
        """Returns whether the command has made progress, given the machine's highest step."""
        now = self._registry.system.monotonic()
        has_trained = status.rounds > 0 or (status.share > 0 and status.taken > 0)
        has_lasted = has_trained and now - start_time > PROGRESS_SECONDS
        # A script that fails at the same step twice will keep failing, however long it runs first.
        return reached > self._last.reached or (has_lasted and status.step != self._last.step)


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
