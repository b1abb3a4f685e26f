"""One machine's launcher: admits it to the run, starts its command, and restarts it if needed.

A *start* is one execution of the command; see start.py. A run is identified by its random *seed*.
A changed command may begin a *new experiment*: `NewExperiment` then tells the caller, machine.py,
to move the stored run aside and to create a new `Launcher`.
"""

from __future__ import annotations

from contextlib import suppress

from thinwire.base.command import started_machines
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.failover import Failover
from thinwire.cli.join.host import Claim, Host
from thinwire.cli.join.numbering import take_number
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.port_keeper import PortKeeper
from thinwire.cli.join.registry import Registry, Unreachable
from thinwire.cli.join.resize import settle_size
from thinwire.cli.join.start import Start, StartResult
from thinwire.cli.signals import Interrupted
from thinwire.errors import ConfigError
from thinwire.version import RELEASE

MAX_FUTILE_STARTS = 5
"""With `--restart`, the launcher gives up after this many failures in a row without progress."""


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
        self._options = options
        self._registry = registry
        self._host = host
        self._failover = failover
        self._machine = options.machine  # Each admission may assign another number.
        self._futile_starts = 0
        self._hang_kills = 0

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
        result = None
        try:
            result = self._start_until_done()
        except ConfigError:
            if port is not None:
                port.serve_after_command(has_failed=True, stopped_by=0)
            raise
        finally:
            if self._failover is not None:
                with suppress(Interrupted):
                    self._failover.close(has_ended=result is not None and result.code == 0)
        if port is not None:
            port.serve_after_command(result.code != 0, result.stopped_by)
        return result.code

    def _start_until_done(self) -> StartResult:
        """Starts the command as often as needed, and returns the result of its last start."""
        while True:
            try:
                result = self._start()
            except Unreachable as error:
                if not self._restarts_after(str(error)):
                    raise
                continue
            if result.has_progressed:
                self._futile_starts = 0
            if result.has_hung:
                self._hang_kills += 1
            if result.must_repeat:
                continue
            if result.code == 0 or result.stopped_by:
                return result
            if not self._restarts_after(f"the command has ended with code {result.code}"):
                return result

    def _start(self) -> StartResult:
        """Admits this machine to the run, and starts the command once."""
        seed = self._open_run()
        self._check_same_release()
        self._check_same_route()
        claim = self._admit(seed)
        start = Start(self._options, self._registry, self._host, self._failover, claim)
        return start.run(is_retry=self._futile_starts > 0, hang_kills=self._hang_kills)

    def _restarts_after(self, failure: str) -> bool:
        """Returns whether to restart the command, and if so, first sleeps with a backoff.

        The pause doubles with each failure in a row.
        """
        if not self._options.restarts:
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
        self._registry.system.sleep(pause)
        return True

    # Admission.

    def _open_run(self) -> int:
        """Finds or creates the run, reads its heartbeats, and returns its seed."""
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
        return seed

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

    def _admit(self, seed: int) -> Claim:
        """Claims this machine's number for one more start."""
        options = self._options
        if options.numbering == "user" or options.listen is not None:
            return Claim(self._machine, self._registry.admit(self._machine))
        if (started := started_machines()) is not None:  # The list of --hosts gives the numbers.
            self._machine = started.own
            return Claim(self._machine, self._registry.admit(self._machine))
        first = 1 if options.by_port else 0  # A listener is machine 0.
        claim = take_number(self._registry, self._host.claims(seed), first=first)
        self._host.remember(seed, claim)
        self._machine = claim.machine
        return claim
