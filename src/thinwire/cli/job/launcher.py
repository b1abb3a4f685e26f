"""Starts a job on this machine and on its hosts, and ends or restarts it if a machine fails.

A process group cannot replace a rank. So all machines start together, and end together.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from thinwire.base.command import JobKind, StartedMachines
from thinwire.base.encryption import SECRET
from thinwire.base.log import LOG, show_log
from thinwire.base.network import family_of
from thinwire.base.warning import log_warning
from thinwire.cli.hosts.group import RECONNECT_INTERVAL, Hosts
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.remote import REFUSAL, SSH_FAILED
from thinwire.cli.hosts.ssh import HOST_RANKS, HostOptions
from thinwire.cli.hosts.workspace import Workspace
from thinwire.cli.invitation import VARIABLE, Invitation
from thinwire.cli.job.connections import Network, examine
from thinwire.cli.job.outputs import earlier_outputs, new_job_file
from thinwire.cli.job.ranks import Node, new_child, run_ranks
from thinwire.cli.job.record import ROUNDS_LOG, JobRecord
from thinwire.cli.job.script import RankCommand, rank_command
from thinwire.cli.join.child import Child
from thinwire.cli.join.launcher import MAX_FUTILE_STARTS
from thinwire.cli.join.start import PROGRESS_SECONDS
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

POLL_INTERVAL = 0.2
BLAME_TIMEOUT = 3.0
"""Seconds that a failure may take to show on another machine, whose ranks then fail, too."""
KILL_TIMEOUT = 30.0
"""Seconds that this machine's ranks have to end after a host has failed."""
NOT_ENCRYPTED = (
    "the DDP hook sends its gradients through torch's process group, which is not encrypted. Use a "
    "network that you trust, or a tunnel such as WireGuard"
)


class Job(NamedTuple):
    """A job as the user has asked for it.

    Args:
        kind: what exchanges its updates.
        command: the user's command.
        hosts: the options for the hosts.
        listen: the address of torch's rendezvous; port 0 picks a free one.
        options: the options of `thinwire run` for the ranks.
        restarts: whether the job starts again after a failure.
    """

    kind: JobKind
    command: Sequence[str]
    hosts: HostOptions
    listen: Address
    options: Mapping[str, Any]
    restarts: bool


class _Ending(NamedTuple):
    """How one start of a job has ended.

    Args:
        code: the exit code of this machine's ranks; negative for a signal.
        host_failure: the failure of a host that has ended them; otherwise "".
        is_stopped: whether the user has stopped the job.
    """

    code: int
    host_failure: str = ""
    is_stopped: bool = False


def run_job(job: Job) -> int:
    """Runs a job to its end, and returns the exit code.

    Raises:
        ConfigError: the job cannot start, or a host has failed.
    """
    show_log()
    command = rank_command(job.command)
    if job.kind == "hook":
        log_warning("security", NOT_ENCRYPTED)
    futile_starts = 0
    while True:
        start_time = time.monotonic()
        included = [*job.hosts.included, *earlier_outputs()]
        workspace = Workspace(command.words, included, job.hosts.variables)
        ending = _start(job, command, workspace, awaits_hosts=futile_starts > 0)
        if ending.is_stopped or not (ending.code or ending.host_failure):
            return ending.code
        has_lasted = time.monotonic() - start_time > PROGRESS_SECONDS
        futile_starts = 1 if has_lasted else futile_starts + 1
        if not job.restarts or futile_starts >= MAX_FUTILE_STARTS:
            if ending.host_failure:
                raise ConfigError(ending.host_failure)
            return ending.code
        failure = ending.host_failure or f"the command has ended with code {ending.code}"
        log_warning("machine-away", "%s. The job starts again", failure.rstrip("."))


def _start(job: Job, command: RankCommand, workspace: Workspace, awaits_hosts: bool) -> _Ending:
    """Runs the job once. With `awaits_hosts`, it waits for hosts that cannot be reached yet."""
    names = [socket.gethostname(), *(name.login for name in job.hosts.names)]
    with Hosts(job.hosts.names, workspace) as hosts:
        if awaits_hosts:
            _await_hosts(hosts)
        hosts.prepare()
        network = examine(hosts.remotes, names, job.listen)
        ranks = command.ranks or _ranks_per_machine(network, names)
        invitation = Invitation(_rendezvous(network.address, job.listen.port), os.urandom(SECRET))

        record = _new_record(job, names)

        def node(number: int) -> Node:
            options = {n: value for n, value in job.options.items() if n != "log" or not number}
            if not number:
                options["job_log"] = record.log
            has_gpus = all(network.gpus)
            return Node(number, len(names), ranks, network.interfaces[number], has_gpus, options)

        def start_message(index: int) -> Start:
            variables = StartedMachines(names, 1 + index, job=job.kind).variables()
            variables[VARIABLE] = invitation.text
            arguments = [HOST_RANKS, json.dumps(node(1 + index)), "--", *workspace.command]
            return Start(arguments, workspace.environment.adding(variables))

        LOG.info("starting %d ranks on %s", ranks * len(names), ", ".join(names))
        os.environ.update(StartedMachines(names, 0, time.time(), job.kind).variables())
        hosts.start(start_message)
        with new_child(on_stop=hosts.interrupt) as child:
            watch = _HostWatch(hosts, child)
            code = run_ranks(child, node(0), invitation, command.words)
            failure = watch.end(has_failed=code != 0)
        hosts.end(has_finished=not (code or failure))
        if child.stopped_by:
            record._replace(outcome="stopped").write()
            return _Ending(-child.stopped_by, is_stopped=True)
        if not (code or failure):
            failure = _failure_of_host(hosts)
        record._replace(outcome="failed" if code or failure else "finished").write()
        return _Ending(code, failure)


def _new_record(job: Job, names: list[str]) -> JobRecord:
    """Records that a job starts."""
    preset = job.options.get("preset")
    method = "the DDP hook" if job.kind == "hook" else "local steps"
    log = job.options.get("log") or str(ROUNDS_LOG.absolute())
    record = JobRecord(f"the preset {preset}" if preset else method, names, log)
    ROUNDS_LOG.unlink(missing_ok=True)
    record.write()
    return record


class _HostWatch:
    """Ends this machine's ranks once a host has failed, since they could wait for it forever.

    It also keeps the job's file current; see outputs.py.
    """

    def __init__(self, hosts: Hosts, child: Child) -> None:
        self._job_file = new_job_file()
        self._hosts = hosts
        self._child = child
        self._failure = ""
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="thinwire-hosts", daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        while not self._failure:
            if self._has_ended.wait(POLL_INTERVAL) or self._hosts.is_stopping:
                return
            self._renew_job_file()
            self._failure = _failure_of_host(self._hosts)
        # The other hosts' errors only follow from this one.
        self._hosts.interrupt()
        self._child.signal(signal.SIGTERM)
        if not self._has_ended.wait(KILL_TIMEOUT):
            self._child.kill()

    def _renew_job_file(self) -> None:
        with suppress(OSError):
            self._job_file.touch()

    def end(self, has_failed: bool) -> str:
        """Returns the failure of the host that has ended the job; "" if no host has."""
        self._has_ended.set()
        self._thread.join()
        self._renew_job_file()
        if self._failure or not has_failed or self._hosts.is_stopping:
            return self._failure
        # This machine's ranks may notice that a host is gone before `ssh` does.
        for remote in self._hosts.remotes:
            remote.is_quiet = True
        self._hosts.wait(BLAME_TIMEOUT)
        return _failure_of_host(self._hosts, only_deaths=True)


def _failure_of_host(hosts: Hosts, only_deaths: bool = False) -> str:
    """Describes a host that was refused, has died or, unless `only_deaths`, has failed."""
    for remote in hosts.remotes:
        # A rank prints its refusal as an exception, behind its number and the exception's name.
        _, refusal, reason = remote.first_error.partition(REFUSAL)
        if refusal:
            return f"{remote.name.login}: {refusal}{reason}"
    ended = [(r, code) for r, code in zip(hosts.remotes, hosts.wait(0), strict=True) if code]
    for remote, code in ended:
        if code == SSH_FAILED:
            return f"the connection to {remote.name.login} is lost, which ends the job"
        if code in (128 + signal.SIGTERM, 128 + 9):  # 9 is SIGKILL.
            return f"the ranks on {remote.name.login} were killed, which ends the job"
    for remote, code in [] if only_deaths else ended:
        cause = remote.first_error or f"exit code {code}"
        text = f"the job has failed on {remote.name.login}: {cause}"
        return hosts.workspace.with_advice(text) if "Error" in cause else text
    return ""


def _await_hosts(hosts: Hosts) -> None:
    for remote in hosts.remotes:
        while not remote.connect_again():
            time.sleep(RECONNECT_INTERVAL)


def _ranks_per_machine(network: Network, names: Sequence[str]) -> int:
    """Returns one rank for each GPU of the machine that has the fewest; 1 if none has any."""
    fewest = min(network.gpus)
    name = names[network.gpus.index(fewest)]
    if max(network.gpus) and not fewest:
        raise ConfigError(
            f"torch finds no GPU on {name}, but does on other machines. Install torch for CUDA "
            "there, or leave that machine out"
        )
    if fewest < max(network.gpus):
        LOG.info("each machine uses %d of its GPUs, as many as %s has", fewest, name)
    return max(1, fewest)


def _rendezvous(host: str, port: int) -> Address:
    """Returns the address of torch's rendezvous, after making sure that its port is free."""
    try:
        with socket.create_server((host, port), family=family_of(host)) as server:
            return Address(f"[{host}]" if ":" in host else host, server.getsockname()[1])
    except OSError as error:
        raise ConfigError(f"--listen: port {port} is not free ({error.strerror})") from None
