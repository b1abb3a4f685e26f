"""Makes the hosts of `thinwire run --hosts` the other machines of this listener's run."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from thinwire.base.log import LOG, show_log
from thinwire.base.platforms import native
from thinwire.base.store import open_store
from thinwire.cli.hosts.files import LOGS, find_workspace
from thinwire.cli.hosts.group import Hosts
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.remote import RemoteHost
from thinwire.cli.hosts.ssh import HostName
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.registry import Registry
from thinwire.cli.listener_key import KEY_FILE

ARRIVAL_TIMEOUT = 20
"""Seconds within which each host that is still running has sent its first heartbeat."""


class HostMembers:
    """The `OtherMachines` of a listener with `--hosts`; see cli/join/host.py.

    The launcher calls `start` once its port is open, `interrupt` on a stop signal, and `end` last.

    Args:
        hosts: the hosts, which have their files.
        folder: the listener's folder, which has its key.
        options: the options of `thinwire run` on the hosts.
    """

    def __init__(self, hosts: Hosts, folder: Path, options: Sequence[str]) -> None:
        self._hosts = hosts
        self._folder = folder
        self._options = options
        self._has_started = False
        self.interrupt = hosts.interrupt
        self.end = hosts.end

    def start(self) -> None:
        if self._has_started:
            return
        self._has_started = True
        names = ", ".join(remote.name.login for remote in self._hosts.remotes)
        LOG.info("starting the command on %s, whose output goes to %s", names, LOGS)
        self._hosts.start(self._start_message, reconnects="--restart" in self._options)
        for remote, run in zip(self._hosts.remotes, self._hosts.runs, strict=True):
            run.add_done_callback(partial(self._host_ends, remote))

    def _host_ends(self, remote: RemoteHost, run: Future[int]) -> None:
        """Stops this machine if it would wait in vain for a host that has never reached it."""
        if remote.is_quiet or not run.result():  # It was told to stop, or has exited with 0.
            return
        registry = Registry(open_store(self._folder, key=self._folder / KEY_FILE))
        for _ in range(ARRIVAL_TIMEOUT):
            registry.seed = registry.stored_seed() or 0
            registry.poll()
            # All have arrived once the run has a heartbeat of each host, and of this machine.
            if remote.is_quiet or len(registry.heartbeats()) > len(self._hosts.remotes):
                return
            time.sleep(1)
        LOG.error("the run cannot begin without %s, which has never reached it", remote.name.login)
        native.signal_main_thread(signal.SIGINT)

    def _start_message(self, index: int) -> Start:
        invitation = invitation_in(self._folder)
        # A machine prefers the addresses that come first.
        alternatives = (*invitation.alternatives, self._hosts.tunnels[index])
        secret = {VARIABLE: replace(invitation, alternatives=alternatives).text}
        workspace = self._hosts.workspace
        arguments = ["run", *self._options, "--", *workspace.command]
        return Start(arguments, {**workspace.variables, **secret})


@contextmanager
def prepared_hosts(
    names: Sequence[HostName],
    command: Sequence[str],
    included: Sequence[Path],
    join_options: JoinOptions,
    shared: Sequence[str],
) -> Iterator[HostMembers]:
    """Yields hosts that have their files, and are ready to join this machine's run.

    Args:
        names: the entries of `--hosts`.
        command: the training command.
        included: the values of `--send`.
        join_options: this machine's options.
        shared: the user's options that all machines need.

    Raises:
        ConfigError: a host cannot run the command, or another command uses the hosts.
    """
    show_log()
    folder = Path(join_options.where)
    with Hosts(names, find_workspace(command, included), join_options.listen) as hosts:
        hosts.prepare()
        flags = ["--restart"] if join_options.restarts else []
        if not join_options.peer_port:
            flags.append("--no-peer-port")
        yield HostMembers(hosts, folder, [*shared, *flags])
