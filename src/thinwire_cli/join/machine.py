"""One machine's part in a run: checks the place, listens if asked to, and runs the command."""

from __future__ import annotations

import os
import secrets
import shlex
import signal
import socket
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from thinwire.base.log import LOG, show_log
from thinwire.base.text import one_line
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.port import open_place
from thinwire.port.address import SCHEME, Address
from thinwire.script.joined.channel import RUNNING, Channel, State
from thinwire_cli.join import registry as names
from thinwire_cli.join import slurm
from thinwire_cli.join.command import (
    checksum,
    digest,
    error_in,
    training_has_failed,
    without_secrets,
)
from thinwire_cli.join.heartbeat import BY_REQUEST, TEXT, Heartbeat
from thinwire_cli.join.keeper import STOPS
from thinwire_cli.join.options import ANY_HOST, Joining
from thinwire_cli.join.registry import HEARTBEATS, NEW_RUN, Registry
from thinwire_cli.join.serving import LAST_RECORDS, TOGETHER, Server
from thinwire_cli.join.supervisor import SILENCE_TIMEOUT, Supervisor
from thinwire_cli.signals import Interrupted

AFTER_A_SIGNAL = 1.0
"""Seconds for which a machine that was told to stop tries to leave its last record."""
Variables = Callable[[dict[str, Any]], dict[str, str]]


def run_machine(
    joining: Joining, command: list[str], key: Path | None, shared: list[str], variables: Variables
) -> int:
    """Runs the command as one machine of a run, and returns the exit code for a loop around it.

    That is 0 if the run is done or was stopped on request, and never 0 after a signal.

    Args:
        joining: the run, and this machine's number.
        command: as it works on this machine alone.
        key: the run's key file.
        shared: the typed options that the other machines need, too.
        variables: returns the environment variables that carry the option "join" to the command.

    Raises:
        ConfigError: this machine cannot take part; the others notice nothing.
    """
    show_log()
    store, listen = open_place(joining.where, key=key), joining.listen
    registry, machine = Registry(store, joining.machines), joining.machine
    with ExitStack() as serving:
        server = None
        if listen is not None:
            assert key is not None
            registry.find()  # A wrong key or size is refused before the port opens.
            server = Server(Path(joining.where), listen, key.resolve(), machine)
            server.open()
            serving.callback(server.close)
            if registry.ask_callers(machine):
                log_warning(
                    "old-run",
                    "another machine still trains a run, and has stored it in this empty folder. "
                    "This machine continues that run. For a new run, stop all machines first",
                )
        start = _Start(joining, registry, command, variables)
        try:
            while (code := start.run(lambda: _greet(joining, registry, shared))) is None:
                log_warning(
                    "old-run",
                    "another machine has brought the run that it trains, so the command starts "
                    "again and continues that run. For a new run, stop all machines first",
                )
        except ConfigError:
            if server is not None:
                _serve_on(server, failed=True, stopped_by=0)
            raise
        if server is not None:
            _serve_on(server, code != 0, start.stopped_by)
    return code


class _Start:
    """Starts the command once, unless the run needs no more of it.

    Attributes:
        stopped_by: the signal to stop that this process has got; else 0.
    """

    def __init__(
        self, joining: Joining, registry: Registry, command: list[str], variables: Variables
    ) -> None:
        self._joining, self._roster, self._command = joining, registry, command
        self._variables, self.stopped_by = variables, 0

    def run(self, greet: Callable[[], None]) -> int | None:
        """Returns the exit code; None if the command must start again, in another run."""
        joining, registry, machine = self._joining, self._roster, self._joining.machine
        if joining.may_be_host and registry.find() is None:
            log_warning(
                "unreachable",
                "waiting for machine 0 to make the folder %s. If you mean a listener, give its "
                "port, too: --join HOST:PORT", registry.store,
            )  # fmt: skip
        seed = registry.open(machine, joining.creates)
        registry.call(registry.look)
        self._check_way()
        number, done = registry.admit(machine), registry.call(registry.finisher)
        last = registry.seen[machine].record if machine in registry.seen else Heartbeat()
        command = checksum(self._command, seed)
        has_changed = last.command not in (0, command)
        record = Heartbeat(
            error=last.error, run=seed, start=number, life=1 + secrets.randbits(30),
            by_port=joining.by_port, command=last.command, reached=last.reached,
        )  # fmt: skip
        if done is not None:
            text = f"the run in {registry.store} has ended; `thinwire export` writes its model"
            if has_changed and last.state == "finished":
                raise ConfigError(f"{text}. {NEW_RUN}")
            log_warning("old-run", "%s. %s", text, NEW_RUN)
            if last.state != "finished" and registry.seen:
                why = f"machine {done} has finished the run"
                self._leave(replace(last, **self._own(record), state="finished", reason=why))
            return 0
        if registry.stop and not self._continues(last):
            log_warning(
                "stopped", "`thinwire stop` has stopped this run. Run this again to continue it"
            )
            self._leave(replace(last, **self._own(record), state="stopped", reason=BY_REQUEST))
            return 0
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            launcher = Channel(Path(folder))
            # Each look at an object store costs money.
            is_far = "://" in joining.where and not joining.where.startswith(SCHEME)
            supervisor = Supervisor(
                registry, machine, record, launcher, names.HEARTBEAT_INTERVAL / (1 if is_far else 5)
            )
            supervisor.command = command
            given = {"seed": seed, "life": record.life, "launcher": folder, "changed": has_changed}
            return self._watched(supervisor, launcher, self._environment(given), greet)

    @staticmethod
    def _own(record: Heartbeat) -> dict[str, Any]:
        return {"run": record.run, "start": record.start, "holds": [], "time": time.time()}

    def _leave(self, record: Heartbeat) -> None:
        registry, version = self._roster, (record.start, 0, 0)
        registry.call(
            lambda: registry.write(HEARTBEATS, self._joining.machine, version, record.to_bytes())
        )

    def _check_way(self) -> None:
        """Raises a ConfigError if others use the folder without its listener, or the reverse."""
        registry, by_port = self._roster, self._joining.by_port
        others = [m for m, seen in registry.seen.items() if seen.record.by_port != by_port]
        if registry.alive(others, names.TAKEOVER_TIMEOUT):
            # A listener does not tell its clients what others write into its folder.
            raise ConfigError(
                f"the other machines use {registry.store} {'without' if by_port else 'through'} "
                "a listener: give this one the same --join as theirs"
            )

    def _continues(self, last: Heartbeat) -> bool:
        """Returns whether this start continues a stopped run; else a loop has brought it back."""
        registry = self._roster
        if last.reason == BY_REQUEST or not registry.seen:
            registry.call(registry.continue_run)
        # The user may be starting all machines again just now.
        end = time.monotonic() + names.TAKEOVER_TIMEOUT
        while registry.stop and time.monotonic() < end:
            time.sleep(names.HEARTBEAT_INTERVAL / 4)
            registry.call(registry.look)
        return not registry.stop

    def _environment(self, given: dict[str, Any]) -> dict[str, str]:
        joining, where = self._joining, self._joining.where
        if (listen := joining.listen) is not None:
            where = str(replace(listen, host=ANY_HOST.get(listen.host, listen.host)))
        # srun needs its job's variables, and sets those of its tasks itself.
        is_srun = Path(self._command[0]).name == "srun"
        environment = dict(os.environ) if is_srun else slurm.alone(os.environ)
        machine, N = joining.machine, joining.machines
        own = {"where": where, "machine": machine, "machines": N, "own_data": joining.own_data}
        own |= {"speed": joining.speed, "command": digest(self._command, machine).hex()[:16]}
        environment |= self._variables(own | given)
        environment |= {"THINWIRE_MACHINE": str(machine), "THINWIRE_MACHINES": str(N)}
        # Else each machine would order a set of strings, such as its classes, in its own way.
        environment.setdefault("PYTHONHASHSEED", str(given["seed"]))
        return environment

    def _watched(
        self,
        supervisor: Supervisor,
        launcher: Channel,
        environment: dict[str, str],
        greet: Callable[[], None],
    ) -> int | None:
        supervisor.start()
        try:
            greet()
            code = supervisor.child.run(self._command, environment)
        except Interrupted as stop:
            name = signal.Signals(stop.code - 128).name
            supervisor.end("stopped", f"by {name}", AFTER_A_SIGNAL)
            raise
        except ConfigError:
            supervisor.end("failed", "its command cannot be started", names.TAKEOVER_TIMEOUT)
            raise
        self.stopped_by = supervisor.child.stopped_by
        if supervisor.is_outdated and not self.stopped_by:
            supervisor.end("stopped", "", 0.0)
            return None
        state, reason, code = self._verdict(supervisor, launcher, code)
        # A listener that replaces a lost one must learn that the run is done.
        patience = SILENCE_TIMEOUT if state == "finished" else names.TAKEOVER_TIMEOUT
        if not supervisor.end(state, reason, AFTER_A_SIGNAL if self.stopped_by else patience):
            log_warning(
                "unreachable",
                "this machine has %s, but could not tell %s",
                state,
                self._roster.store,
            )
        if state == "stopped":
            LOG.info("this machine was stopped %s. The same command continues the run", reason)
        return code

    def _verdict(
        self, supervisor: Supervisor, launcher: Channel, code: int
    ) -> tuple[State, str, int]:
        """Returns the machine's last state, its reason, and the exit code."""
        stops = [signal.Signals[name] for name in STOPS]
        if supervisor.ended_for not in ("", BY_REQUEST):
            return "finished", supervisor.ended_for, 0
        if launcher.is_stopping() or (launcher.was_signalled() and code == 0):
            if (reason := supervisor.why_it_stops()) == BY_REQUEST:
                return "stopped", reason, 0
            return "stopped", reason, code or 128 + (supervisor.child.stopped_by or signal.SIGTERM)
        if -code in stops:
            return "stopped", f"by {signal.Signals(-code).name}", code
        # `python train.py | tee log` exits with 0 whatever has become of the script.
        if code == 0 and not training_has_failed(launcher.folder):
            return "finished", "", 0
        code = code or 1
        how = f"exit code {code}"
        with suppress(ValueError):
            how = f"killed by {signal.Signals(-code).name}"
        if error := without_secrets(error_in(launcher.folder), self._command, os.environ):
            how = f"{one_line(error, TEXT - 40)} ({how})"
        return "failed", how, code


def _greet(joining: Joining, registry: Registry, shared: list[str]) -> None:
    machine, N, listen = joining.machine, joining.machines, joining.listen
    LOG.info("this is machine %d of %d, and the run is kept in %s", machine, N, registry.store)
    if listen is not None and N > 1:
        _invite(joining, listen, shared)


def _invite(joining: Joining, listen: Address, shared: list[str]) -> None:
    host = socket.gethostname() if listen.host in ANY_HOST else listen.host
    other = f"{int(joining.machine == 0)}/{joining.machines}"
    own = [
        "--join",
        f"{host}:{listen.port}",
        "--machine",
        other,
        *["--own-data"] * joining.own_data,
    ]
    to_change = ["its own number"] * (joining.machines > 2)
    to_change += ["an address of this machine"] * (listen.host in ANY_HOST)
    LOG.info(
        "copy the key file to %s other machine, and put this before its command%s:\n"
        "  thinwire run %s", "each" if joining.machines > 2 else "the",
        f", with {' and '.join(to_change)}" * bool(to_change), shlex.join([*own, *shared]),
    )  # fmt: skip


def _serve_on(server: Server, failed: bool, stopped_by: int) -> None:
    """Keeps the port open after the command has ended; `stopped_by` is this process's signal."""
    with suppress(Interrupted, OSError):
        server.find_run()
        if (others := server.running()) and not (failed or stopped_by):
            server.serve_while(server.running, TOGETHER)
            if late := server.running():
                LOG.info(
                    "the command has ended, and the port stays open for machines %s. Ctrl-C "
                    "closes it; they then wait until you run this command again", late,
                )  # fmt: skip
            server.serve_while(server.running)
        # After Ctrl-C nothing may stay behind. A machine that is preempted serves while it can.
        waiting = server.running(RUNNING) if stopped_by == signal.SIGTERM else []
        if not stopped_by:
            waiting = server.running() or server.uninformed() or server.unstarted() * failed
        if waiting:
            server.hand_over(waiting)
        elif others or server.is_stopped():
            time.sleep(LAST_RECORDS)
