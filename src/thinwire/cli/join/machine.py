"""Connects the launcher to this machine: its store, its port, and its command's environment.

A caller gets a `RunAccess` from `open_run`, makes a `RealHost`, and passes both to `run_machine`.
`RealHost` and `_RealCommand` implement the protocols of host.py, which documents their methods.
A *deputy* is a machine that serves the run's store, on its *peer port*, while the listener does
not answer; see failover.py.
"""

from __future__ import annotations

import json
import os
import socket
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from thinwire.base.command import started_machines
from thinwire.base.encryption import read_key_file
from thinwire.base.log import LOG, show_log
from thinwire.base.platforms import native
from thinwire.base.store import Store
from thinwire.base.system import REAL
from thinwire.base.traffic import Traffic
from thinwire.cli.addresses import WILDCARD_HOSTS, local_address, why_nobody_comes, why_unreachable
from thinwire.cli.deputies import known_deputies
from thinwire.cli.environment import variables_for
from thinwire.cli.invite import show_invitation
from thinwire.cli.join import registry as timing
from thinwire.cli.join import slurm
from thinwire.cli.join.changes import changed_input, record_inputs
from thinwire.cli.join.child import Child, has_exited
from thinwire.cli.join.claims import read_claims, write_claim
from thinwire.cli.join.command import (
    checksum,
    checksum_of_experiment,
    digest,
    read_error,
    redact_secrets,
    training_has_failed,
)
from thinwire.cli.join.experiment import NewExperiment, StartOver
from thinwire.cli.join.failover import Failover, Service
from thinwire.cli.join.fast_forward import back_up_files, clean_up_files
from thinwire.cli.join.host import Admission, Claim, Command, OtherMachines, RunProgress
from thinwire.cli.join.launcher import MAX_FUTILE_STARTS, Launcher
from thinwire.cli.join.options import JoinOptions, registry_for
from thinwire.cli.join.peer_port import RealPeerPort
from thinwire.cli.join.serving import Server
from thinwire.cli.join.shutdown import SAVE_TIMEOUT
from thinwire.cli.join.stored_run import check_stored_run, start_over_if_due
from thinwire.cli.old_runs import OLD, cannot_move, set_aside, shortest
from thinwire.cli.reach import find_listener
from thinwire.cli.script_options import ScriptOptions
from thinwire.cli.shells import for_any_machine, quoted
from thinwire.coordination.machine import trial
from thinwire.coordination.machine.channel import FolderChannel
from thinwire.transport.listener import open_place
from thinwire.transport.listener.address import Address

ALONE_TIMEOUT = 120.0
"""Seconds after which a listener that no machine has reached logs a hint about firewalls."""


class RunAccess(NamedTuple):
    """How this machine reaches its run.

    Args:
        options: the join options. If they name a listener, they have its best address.
        key: the run's key file.
        traffic: counts and limits the bytes on this machine's link.
        store: the run's store.
        peer_port: the port of a machine that joins a listener.
        failover: chooses the port that serves the run, for a machine that joins a listener.
    """

    options: JoinOptions
    key: Path | None
    traffic: Traffic
    store: Store
    peer_port: RealPeerPort | None = None
    failover: Failover | None = None


def open_run(
    options: JoinOptions,
    key: Path | None,
    alternatives: Sequence[Address] = (),
    max_bandwidth: float | None = None,
) -> RunAccess:
    """Opens the run's store. A machine that joins a listener first waits for an answer.

    Args:
        options: the join options, which specify the run and this machine's number.
        key: the run's key file.
        alternatives: other addresses of the listener that this machine joins.
        max_bandwidth: the user's limit for this machine's link, in bits per second.
    """
    show_log()
    traffic = Traffic(max_bandwidth)
    if not options.is_client:
        return RunAccess(options, key, traffic, _open_folder_or_bucket(options, key, traffic))
    assert key is not None
    listeners, deputy = _find_run(options, alternatives, key)
    options = replace(options, where=str(listeners[0]))
    port = RealPeerPort(listeners, key, options.peer_port, traffic)
    failover = Failover(listeners[0].target, port, REAL, deputy)
    store = open_place(options.where, key=key, traffic=traffic, deputy=failover.deputy)
    return RunAccess(options, key, traffic, store, port, failover)


def _open_folder_or_bucket(options: JoinOptions, key: Path | None, traffic: Traffic) -> Store:
    # A listener reads the store from its own disk, which is not network traffic.
    return open_place(options.where, key=key, traffic=None if options.listen else traffic)


def _find_run(
    options: JoinOptions, alternatives: Sequence[Address], key: Path
) -> tuple[list[Address], str]:
    """Returns the listener's addresses, the best first, and the deputy that answers for it, or "".

    Raises:
        ConfigError: neither the listener nor a deputy answers in time.
    """
    listeners = [Address.of(options.where), *alternatives]
    timeout = timing.CONNECT_TIMEOUT * (MAX_FUTILE_STARTS if options.restarts else 1)
    deputies = known_deputies(read_key_file(key), listeners[0])
    reachable = find_listener(listeners, key, timeout, deputies)
    service = None
    with suppress(OSError), closing(open_place(str(reachable), key=key)) as store:
        service = Service.read(store)
    if service is None and reachable in listeners:
        return list(dict.fromkeys([reachable, *listeners])), ""
    if service is not None and reachable in listeners:  # The user has named a deputy's own address.
        listeners = [Address.of(f"{service.listener}/{reachable.folder}")]
    elif service is not None:  # The deputy has found out which of the addresses works.
        listeners.sort(key=lambda address: address.target != service.listener)
    return listeners, reachable.target


def run_machine(access: RunAccess, host: RealHost) -> int:
    """Runs the command as one machine of a run, and returns the exit code from `Launcher.run`."""
    options = access.options
    if options.is_client:
        registry = registry_for(options, access.store)
        return Launcher(options, registry, host, access.failover).run(None)
    moved_seed = None
    while True:  # Each `NewExperiment` moves the stored run aside, and launches again.
        try:
            return _launch(access, host)
        except NewExperiment as old_run:
            if old_run.seed == moved_seed:  # The last attempt has not moved this run.
                reason = f"the name {Path(options.where).name}{OLD}{old_run.seed:08x} is taken"
                raise cannot_move(options.where, reason) from None
            moved_seed = old_run.seed
            _begin_experiment(Path(options.where), old_run, access.key, options.is_sidecar)
        store = _open_folder_or_bucket(options, access.key, access.traffic)
        access = access._replace(options=replace(options, is_fresh=False), store=store)


def _launch(access: RunAccess, host: RealHost) -> int:
    """Runs the launcher of a listener, with its port open, or of a run in a folder or a bucket."""
    options, key = access.options, access.key
    registry = registry_for(options, access.store)
    launcher = Launcher(options, registry, host)
    if options.listen is None:
        if options.may_replace_run:
            check_stored_run(options, registry, host)
        return launcher.run(None)
    assert key is not None
    server = Server(
        Path(options.where), options.listen, key.resolve(), options.machine, access.traffic
    )
    with closing(server):
        try:
            # This rejects a wrong key before the port opens.
            check_stored_run(options, registry, host)
        except NewExperiment:
            # This ends a process that an earlier launcher has left to serve the port, and fails if
            # another listener has the folder.
            server.open()
            raise
        port = server.keeper() if host.others is None else None
        server.open()
        start_over_if_due(options, registry, host)
        code = launcher.run(port)
        if host.others is not None:
            host.others.end(has_finished=code == 0)
        return code


def _begin_experiment(
    folder: Path, old_run: NewExperiment, key: Path | None, is_sidecar: bool
) -> None:
    """Moves the old run's folder aside, unless another machine has done so, and logs that."""
    old_folder = set_aside(folder, old_run.seed, key)
    if is_sidecar and old_folder is not None:
        LOG.info("starting a new run. The earlier run is kept in %s", old_folder)
        return
    if old_folder is None:
        LOG.info("%s, so the command joins a new experiment", old_run.reason)
        return
    options = f"--continue --join {quoted(shortest(old_folder))}"
    if not isinstance(old_run, StartOver):
        LOG.info(
            "%s, so a new experiment starts. The old run is kept in %s: to return to it, give the "
            "earlier command with %s", old_run.reason, old_folder, options,
        )  # fmt: skip
    elif old_run.step is None:
        LOG.info("%s. The earlier run is kept in %s", old_run.reason, old_folder)
    else:
        LOG.info(
            "%s. The stopped run has stored step %s: to go on from there instead, add %s",
            old_run.reason, f"{old_run.step:,}", options,
        )  # fmt: skip


class RealHost:
    """The `Host` for this process.

    Args:
        access: how this machine reaches its run.
        words: the training command, as it would run on this machine alone.
        script: the options that the command's processes receive beside those of join mode.
        shared: the user's options that the other machines need, too.
        others: the machines that this listener starts itself, if any.
    """

    status_interval = 0.1

    def __init__(
        self,
        access: RunAccess,
        words: list[str],
        script: ScriptOptions,
        shared: Sequence[str] = (),
        others: OtherMachines | None = None,
    ) -> None:
        self.words = words
        self.traffic = access.traffic
        self.others = others
        self._options = access.options
        self._place = str(access.store)
        self._peer_port = access.peer_port
        self._script = script
        self._shared = shared

    def command_checksum(self, seed: int) -> int:
        options = self._options
        if options.numbering == "user":
            return checksum(self.words, seed)
        pairs = zip(self._shared[::2], self._shared[1::2], strict=True)  # Each option has a value.
        # Changing --key or --min-bits does not begin a new experiment.
        method = [f"{name} {value}" for name, value in pairs if name not in ("--key", "--min-bits")]
        data = f"{options.numbering} {options.machines} {options.batch} {options.own_data}"
        return checksum_of_experiment(self.words, [*method, data], seed)

    def earlier_checksum(self, seed: int) -> int:
        return checksum(self.words, seed)

    def changed_input(self, record: bytes, progress: RunProgress) -> str:
        return changed_input(record, progress)

    def claims(self, seed: int) -> list[Claim]:
        return read_claims(seed)

    def remember(self, seed: int, claim: Claim) -> None:
        write_claim(seed, claim)

    @contextmanager
    def new_command(self) -> Iterator[Command]:
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            yield _RealCommand(self, FolderChannel(Path(folder)))

    def join_record(self, admission: Admission, folder: Path) -> dict[str, Any]:
        """Returns the command's option "join", given the folder of its channel."""
        options = self._options.as_admitted(admission)
        where = options.where if options.listen is None else str(local_address(options.listen))
        port = self._peer_port
        return {
            "where": where,
            "machine": options.machine,
            "machines": options.machines,
            "own_data": options.own_data,
            "batch": options.batch,
            "accepts_parts": options.accepts_parts,
            "elastic": options.is_elastic,
            "awaits_all": options.numbering == "fixed",
            "has_hosts": options.has_hosts,
            "listens": options.listen is not None,
            "follows": options.is_client
            and options.numbering != "user"
            and not admission.has_trained,
            "sync": options.sync,
            "min_bits": options.min_bits,
            "speed": options.speed,
            "disk": options.where if port is None else str(port.folder),
            "has_kept_states": port is not None and port.has_states(),
            "command": digest(self.words, options.machine).hex()[:16],
            "seed": admission.seed,
            "life": admission.incarnation,
            "launcher": str(folder),
            "changed": admission.has_changed and options.numbering == "user",
        }

    def environment(self, admission: Admission, folder: Path) -> dict[str, str]:
        """Returns the command's environment, given the folder of its channel."""
        options = self._options.as_admitted(admission)
        # srun needs the job's variables, and sets the variables of its tasks itself.
        is_srun = Path(self.words[0]).name == "srun"
        environment = (
            dict(os.environ) if is_srun else slurm.single_node_environment(os.environ, self.words)
        )
        join = self.join_record(admission, folder)
        environment |= variables_for(self._script.to_dict() | {"join": join})
        environment["THINWIRE_MACHINE"] = str(options.machine)
        if not options.is_elastic:
            environment["THINWIRE_MACHINES"] = str(options.machines)
        for name, value in native.COMMAND_VARIABLES.items():
            environment.setdefault(name, value)
        # Otherwise each machine would order a set of strings, such as class names, differently.
        environment.setdefault("PYTHONHASHSEED", str(admission.seed))
        # Otherwise torchrun kills its ranks 30 s after a signal, while they save a checkpoint.
        environment.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", f"{SAVE_TIMEOUT:.0f}")
        group = f"thinwire-{admission.seed:08x}"
        environment.setdefault("WANDB_RUN_GROUP", group)
        tags = {"thinwire.run": group, "thinwire.machine": str(options.machine)}
        environment.setdefault("MLFLOW_RUN_CONTEXT", json.dumps(tags))
        return environment

    def may_fast_forward(self, admission: Admission) -> bool:
        """Returns whether the script may begin behind the run, with files that the user needs."""
        started = started_machines()
        if admission.has_local_steps or (started is not None and started.own):
            return False
        return self._options.is_client or (self._options.by_port and admission.has_trained)

    def greet(self, admission: Admission) -> None:
        """Logs this machine's number and, on a listener, how other machines can join."""
        options = self._options.as_admitted(admission)
        machine = options.machine
        total = "" if options.is_elastic else f" of {options.machines}"
        if self.others is not None or trial.VARIABLE in os.environ:  # Nobody else is to join.
            return
        LOG.info("this is machine %d%s, and the run is kept in %s", machine, total, self._place)
        if options.listen is not None and options.machines > 1:
            self._invite(options, options.listen)
            if hint := why_unreachable(options.listen):
                LOG.info("%s", hint)

    def stop_arrives(self) -> None:
        """Runs in the handler of a stop signal, while the command runs."""
        if self.others is not None:
            self.others.interrupt()

    def mention_firewall(self, channel: FolderChannel) -> None:
        """Logs why a listener may still be alone, if no other machine has ever reached it."""
        options = self._options
        if options.listen is None or options.machines == 1 or channel.view().peers:
            return
        if hint := why_nobody_comes(options.listen):
            LOG.info("%s", hint)

    def _invite(self, options: JoinOptions, listen: Address) -> None:
        """Shows the user the `thinwire run` command with which another machine joins.

        If the user has given `--key`, the other machines need a copy of that key file. Otherwise
        they use the run's invitation.
        """
        is_numbered = options.numbering == "user"
        next_machine = 1 if options.machine == 0 else 0
        words = ["--machine", f"{next_machine}/{options.machines}"] if is_numbered else []
        if options.own_data and is_numbered:
            words.append("--own-data")
        if "--key" not in self._shared:
            show_invitation(Path(options.where), [*words, *self._shared])
            return
        is_any_host = listen.host in WILDCARD_HOSTS
        host = socket.gethostname() if is_any_host else listen.host
        words = ["--join", f"{host}:{listen.port}", *words]
        to_change = []
        if options.machines > 2 and is_numbered:
            to_change.append("its own number")
        if is_any_host:
            to_change.append("an address of this machine")
        LOG.info(
            "copy the key file to %s other machine, and put this before its command%s:\n%s",
            "each" if options.machines > 2 else "the",
            f", with {' and '.join(to_change)}" if to_change else "",
            for_any_machine(["thinwire", "run", *words, *self._shared]),
        )  # fmt: skip


class _RealCommand:
    """The `Command` that runs as a child of this process."""

    def __init__(self, host: RealHost, channel: FolderChannel) -> None:
        self.channel = channel
        self.last_line = ""
        self._host = host
        self._child = Child(channel, host.stop_arrives)
        self._script: psutil.Process | None = None

    @property
    def stopped_by(self) -> int:
        return self._child.stopped_by

    def run(self, admission: Admission) -> int:
        self._host.greet(admission)
        others = self._host.others
        with nullcontext() if others is None else others.beside(self):
            return self._run(admission)

    def _run(self, admission: Admission) -> int:
        environment = self._host.environment(admission, self.channel.folder)
        if self._host.may_fast_forward(admission):
            back_up_files(self.channel, admission.machine, self._host.words)
        traffic = self._host.traffic
        self.channel.publish_traffic(*traffic.on_link())
        traffic.on_count = self.channel.publish_traffic
        reminder = threading.Timer(ALONE_TIMEOUT, self._host.mention_firewall, [self.channel])
        reminder.start()
        code = 1
        try:
            code = self._child.run(self._host.words, environment)
            return code
        finally:
            reminder.cancel()
            self.last_line = clean_up_files(self.channel, has_failed=code != 0)
            traffic.on_count = None

    def signal(self, number: int) -> None:
        self._child.signal(number)

    def kill(self) -> None:
        self._child.kill()

    def training_has_failed(self) -> bool:
        return training_has_failed(self.channel.folder)

    def has_died(self, process: int) -> bool:
        # The first call with an ID only finds the process. Later calls check that same process.
        if self._script is None or self._script.pid != process:
            self._script = None
            with suppress(psutil.Error):
                # In a container that the command has started, the ID means another process.
                if process and psutil.Process() in (script := psutil.Process(process)).parents():
                    self._script = script
            return False
        return has_exited(self._script)

    def inputs(self) -> bytes:
        return record_inputs(self.channel.folder)

    def error(self) -> str:
        return redact_secrets(read_error(self.channel.folder), self._host.words, os.environ)
