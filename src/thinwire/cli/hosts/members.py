"""Makes the hosts of `thinwire run --hosts` the other machines of this listener's run.

This machine is machine 0, and each host has the number of its place in `--hosts`.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from thinwire.base.command import StartedMachines
from thinwire.base.log import show_log
from thinwire.base.store import open_store
from thinwire.cli.hosts.group import Hosts
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.hosts.workspace import Workspace
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.host import Command
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.registry import Registry
from thinwire.cli.join.serving import check_free
from thinwire.coordination.machine.channel import Status
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.coordination.plans.shape import SHAPES
from thinwire.errors import ConfigError

CHECK_INTERVAL = 2.0
"""Seconds between two checks for hosts that have ended before their first step."""


class HostMembers:
    """The `OtherMachines` of a listener with `--hosts`; see cli/join/host.py.

    Args:
        hosts: the hosts, which have their files.
        folder: the listener's folder, which has its key.
        options: the options of `thinwire run` on the hosts.
    """

    def __init__(self, hosts: Hosts, folder: Path, options: Sequence[str]) -> None:
        self._hosts = hosts
        self._folder = folder
        self._options = options
        self._names = [socket.gethostname(), *(remote.name.login for remote in hosts.remotes)]
        self._earlier_heartbeats: Mapping[int, Heartbeat] = {}
        self.interrupt = hosts.interrupt
        self.end = hosts.end
        os.environ.update(StartedMachines(self._names, 0, time.time()).variables())

    @contextmanager
    def beside(self, command: Command) -> Iterator[None]:
        if not self._hosts.runs:
            self._start()
        has_ended = threading.Event()
        failures: list[str] = []

        def watch() -> None:
            # One interval later, a script that fails everywhere has shown its own traceback here.
            while not (failures or has_ended.wait(CHECK_INTERVAL)):
                if self._why_futile(command) and not has_ended.wait(CHECK_INTERVAL):
                    failures.extend(filter(None, [self._why_futile(command)]))
            if failures:
                command.signal(signal.SIGTERM)

        watcher = threading.Thread(target=watch, name="thinwire-hosts", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            has_ended.set()
        watcher.join()
        if failures:
            raise ConfigError(failures[0])

    def _start(self) -> None:
        self._earlier_heartbeats = self._polled_registry().heartbeats()
        self._hosts.start(self._start_message, reconnects="--restart" in self._options)

    def _polled_registry(self) -> Registry:
        registry = Registry(open_store(self._folder, key=self._folder / KEY_FILE))
        registry.seed = registry.stored_seed() or 0
        registry.poll()
        return registry

    def _why_futile(self, command: Command) -> str:
        """Returns why this machine would train alone, or wait forever; "" if it would not."""
        hosts = self._hosts
        codes = hosts.wait(0)
        if hosts.is_stopping or all(code is None for code in codes):
            return ""
        registry = self._polled_registry()
        heartbeats = registry.heartbeats()
        status = command.channel.status() or Status()
        # Before the first step of a new run, each script stores its shape and awaits the others.
        awaits_shapes = 0 < len(registry.store.names(SHAPES)) < len(self._names)
        is_waiting = (awaits_shapes or status.first_step >= 0) and not status.taken
        without_steps = []
        for machine, (remote, code) in enumerate(zip(hosts.remotes, codes, strict=True), 1):
            earlier = self._earlier_heartbeats.get(machine, Heartbeat())
            last = heartbeats.get(machine, earlier)
            has_arrived = last.start > earlier.start
            if code and is_waiting and not has_arrived:
                return f"the run cannot begin without {remote.name.login}, which has not reached it"
            has_stepped = has_arrived and (last.since_step >= 0 or last.reached > earlier.reached)
            # A command that does not train ends with 0 everywhere.
            if code is not None and (code or is_waiting) and not has_stepped:
                without_steps.append(remote)
        if len(without_steps) < len(hosts.remotes):
            return ""
        first = without_steps[0]
        cause = first.first_error.removeprefix("thinwire: ") if codes[0] else "its script has ended"
        text = f"no host has reached its first step, so the run stops. {first.name.login}: {cause}"
        return hosts.workspace.with_advice(text)

    def _start_message(self, index: int) -> Start:
        invitation = invitation_in(self._folder)
        # A machine prefers the addresses that come first.
        alternatives = (*invitation.alternatives, self._hosts.tunnels[index])
        variables = StartedMachines(self._names, own=1 + index).variables()
        variables[VARIABLE] = replace(invitation, alternatives=alternatives).text
        workspace = self._hosts.workspace
        arguments = ["run", *self._options, "--", *workspace.command]
        return Start(arguments, workspace.environment.adding(variables))


@contextmanager
def prepared_hosts(
    options: HostOptions, command: Sequence[str], join_options: JoinOptions, shared: Sequence[str]
) -> Iterator[HostMembers]:
    """Yields hosts that have their files, and are ready to join this machine's run.

    Args:
        options: the options for the hosts.
        command: the training command.
        join_options: this machine's options.
        shared: the user's options that all machines need.

    Raises:
        ConfigError: a host cannot run the command, or another command uses the hosts or the port.
    """
    show_log()
    assert join_options.listen is not None
    workspace = Workspace(command, options.included, options.variables)
    with Hosts(options.names, workspace, join_options.listen) as hosts:
        check_free(join_options.listen)
        hosts.prepare()
        flags = ["--restart"] if join_options.restarts else []
        if not join_options.peer_port:
            flags.append("--no-peer-port")
        yield HostMembers(hosts, Path(join_options.where), [*shared, *flags])
