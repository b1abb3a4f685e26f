"""Handles all hosts of one command together: the machines that `--hosts` starts over SSH."""

from __future__ import annotations

import os
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from thinwire.base.files import lock, open_lock_of_machine
from thinwire.base.log import LOG
from thinwire.base.text import one_line
from thinwire.base.units import format_size
from thinwire.base.wait_log import BEGIN_WITHOUT
from thinwire.cli.addresses import WILDCARD_HOSTS
from thinwire.cli.hosts.files import LOGS, create_logs_folder
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.remote import SSH_FAILED, LoginRefused, RemoteHost
from thinwire.cli.hosts.ssh import HostName
from thinwire.cli.hosts.workspace import Workspace
from thinwire.cli.join.shutdown import SAVE_TIMEOUT
from thinwire.cli.signals import Interrupted
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

TUNNEL_PORTS = range(20_000, 32_000)
"""A tunnel begins at one of these ports of its host, which no system gives to outgoing calls."""
BAR_AFTER = 1.0
"""Seconds after which a transfer gets a progress bar."""
NAME_AFTER = 5.0
"""Seconds after which the hosts that have not answered are named."""
RECONNECT_INTERVAL = 5.0
END_TIMEOUT = 30.0
"""Seconds within which the hosts must end by themselves, once the run has finished."""


class Hosts:
    """The hosts of one command. Leaving a `with` block ends all connections.

    Inside the block, call `prepare`, then `start`, and then `wait` or `end`. A *tunnel* is a port
    on a host that `ssh` forwards to this machine, for a host that cannot reach it directly.

    Args:
        names: the entries of `--hosts`.
        workspace: what the hosts need.
        listen: the address to which each host gets a tunnel; None for no tunnels.

    Attributes:
        tunnels: the address on each host at which its tunnel begins.
        runs: the exit code of each host's command, after `start`.
    """

    def __init__(
        self, names: Sequence[HostName], workspace: Workspace, listen: Address | None = None
    ) -> None:
        self.workspace = workspace
        self.tunnels = [Address("127.0.0.1", secrets.choice(TUNNEL_PORTS)) for _ in names]
        self.remotes = [
            RemoteHost(name, workspace, "" if listen is None else _forwarding(tunnel, listen))
            for name, tunnel in zip(names, self.tunnels, strict=True)
        ]
        self._threads = ThreadPoolExecutor(len(names), "thinwire-host")
        self.runs: list[Future[int]] = []
        self._is_stopping = threading.Event()

    def __enter__(self) -> Hosts:
        # A second command would replace the files, and the agents, of the first one's hosts.
        self._lock = open_lock_of_machine(Path(LOGS))
        if not lock(self._lock):
            os.close(self._lock)
            raise ConfigError(
                "another command with --hosts is running in this folder. End it first, with "
                "Ctrl-C or `thinwire stop`"
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping.set()
        for remote in self.remotes:
            remote.is_quiet = True
            remote.disconnect()
        self._threads.shutdown()
        for remote in self.remotes[: len(self.runs)]:
            with suppress(OSError):
                remote.log_file.touch()  # `RemoteHost` reads the time of this end from its log.
        os.close(self._lock)

    @property
    def is_stopping(self) -> bool:
        """Whether the hosts were told to stop, or are expected to end."""
        return self._is_stopping.is_set()

    def prepare(self) -> None:
        """Connects to all hosts, and sends them their files.

        Raises:
            ConfigError: a host cannot run the command. Each other such host has got its own line.
        """
        connections = [self._threads.submit(remote.connect) for remote in self.remotes]
        wait(connections, NAME_AFTER)
        pairs = zip(self.remotes, connections, strict=True)
        if slow := [remote.name.login for remote, connection in pairs if not connection.done()]:
            LOG.info("waiting for %s to answer. %s", ", ".join(slow), BEGIN_WITHOUT)
        errors = []
        for remote, connection in zip(self.remotes, connections, strict=True):
            try:
                self._finish_login(remote, connection)
            except ConfigError as error:
                errors.append(error)
        for other_error in errors[:-1]:
            LOG.error("%s", one_line(other_error))
        if errors:
            raise errors[-1]
        self._send_files()

    def _finish_login(self, remote: RemoteHost, connection: Future[None]) -> None:
        try:
            connection.result()
        except LoginRefused:
            if not sys.stdin.isatty():
                raise
            remote.connect(may_ask=True)  # One at a time, so that the prompts do not mix.

    def _send_files(self) -> None:
        LOG.info("%s", _transfer_in_words(self.remotes, self.workspace))
        sent = Counter[RemoteHost]()

        def count(remote: RemoteHost, size: int) -> None:
            sent[remote] += size

        transfers = [
            self._threads.submit(remote.send_files, partial(count, remote))
            for remote in self.remotes
        ]
        if wait(transfers, BAR_AFTER).not_done:
            _show_progress(self.remotes, sent, transfers)
        for transfer in transfers:
            transfer.result()

    def start(self, make_start: Callable[[int], Start], reconnects: bool = False) -> None:
        """Starts a thinwire command on each host, given its index, and returns at once."""
        create_logs_folder()
        for index, remote in enumerate(self.remotes):
            self.runs.append(self._threads.submit(self._run, remote, make_start(index), reconnects))

    def _run(self, remote: RemoteHost, start: Start, reconnects: bool) -> int:
        """Runs a host's command. With `reconnects`, it reruns one that was cut off or killed."""
        with suppress(FileNotFoundError):  # It may say why the last command has failed.
            remote.log_file.replace(f"{remote.log_file}.previous")
        with remote.log_file.open("wb", buffering=0) as log:
            code = remote.run(start, log)
            # A host that shuts down sends SIGTERM first. Its own launcher restarts other failures.
            while reconnects and code in (SSH_FAILED, 128 + 15, 128 + 9):  # SIGTERM, SIGKILL.
                if self._is_stopping.wait(RECONNECT_INTERVAL):
                    break
                if remote.connect_again() and not self._is_stopping.is_set():
                    remote.show("connected again")
                    code = remote.run(start, log)
        return code

    def interrupt(self) -> None:
        """Interrupts all hosts' commands. A second call kills them."""
        self._is_stopping.set()
        for remote in self.remotes:
            remote.stop()

    def wait(self, timeout: float | None = None) -> list[int | None]:
        """Returns the exit code of each host's command; None if it has not ended in time."""
        wait(self.runs, timeout)
        return [run.result() if run.done() else None for run in self.runs]

    def end(self, has_finished: bool) -> None:
        """Waits until no host runs its command. Unless the run has finished, it interrupts them."""
        was_interrupted = self._is_stopping.is_set()
        self._is_stopping.set()
        with suppress(Interrupted):
            if has_finished:
                self.wait(END_TIMEOUT)
            if not was_interrupted:
                self.interrupt()
            self.wait(SAVE_TIMEOUT)
        if None in self.wait(0):  # A command still runs, so the second interrupt kills it.
            self.interrupt()
            self.wait(RECONNECT_INTERVAL)


def _forwarding(tunnel: Address, listen: Address) -> str:
    """Returns the value for `ssh -R`. A wildcard address is reached through loopback."""
    listener = replace(listen, host=WILDCARD_HOSTS.get(listen.host, listen.host))
    return f"{tunnel.target}:{listener.target}"


def _transfer_in_words(remotes: Sequence[RemoteHost], workspace: Workspace) -> str:
    """Describes the files that any host lacks, and names the secrets that stay behind."""
    paths = {p: r.file_size(name) for r in remotes for name, p in r.lacking_files.items()}
    sizes = Counter[str]()
    for path, size in paths.items():
        top, slash, _ = os.path.relpath(path).removeprefix(f"..{os.sep}").partition(os.sep)
        sizes[top + slash] += size
    logins = ", ".join(remote.name.login for remote in remotes)
    text = f"the files on {logins} are up to date"
    if paths:
        files = f"{len(paths):,} file{'s' if len(paths) > 1 else ''}"
        largest = _first_of([name for name, _ in sizes.most_common()])
        text = f"sending {files} ({format_size(sizes.total())}: {largest}) to {logins}"
    text += f". The hosts' output goes to {LOGS}"
    if withheld := sorted(map(os.path.relpath, workspace.listing.secrets)):
        text += f". These may hold secrets, and need --send: {_first_of(withheld)}"
    return text


def _first_of(names: Sequence[str]) -> str:
    return ", ".join([*map(one_line, names[:3]), *(["..."] if len(names) > 3 else [])])


def _show_progress(
    remotes: Sequence[RemoteHost], sent: Counter[RemoteHost], transfers: Sequence[Future[None]]
) -> None:
    from rich import progress  # Most starts need no bar, and the import is slow.
    from rich.console import Console

    columns = (
        progress.TextColumn("{task.description}"),
        progress.BarColumn(),
        progress.DownloadColumn(),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    with progress.Progress(*columns, console=Console(stderr=True)) as bars:
        tasks = {r: bars.add_task(r.name.login, total=r.wanted_bytes) for r in remotes}
        is_done = False
        while not is_done:
            time.sleep(0.1)
            is_done = all(transfer.done() for transfer in transfers)
            for remote, task in tasks.items():
                bars.update(task, completed=sent[remote])
