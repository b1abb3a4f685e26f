"""Parses the options of join mode, and rejects incompatible combinations.

In join mode, each machine runs its own `thinwire run`. cli/modes/join.py calls
`parse_join_options`, fills in the remaining fields of `JoinOptions`, and then calls `check`.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

from thinwire.base.location import shown
from thinwire.base.platforms import native
from thinwire.base.store import Store
from thinwire.base.system import REAL, System
from thinwire.base.text import brief
from thinwire.cli.addresses import WILDCARD_HOSTS, parse_port
from thinwire.cli.join import slurm
from thinwire.cli.join.host import Admission
from thinwire.cli.join.registry import DataOptions, Numbering, Registry
from thinwire.cli.place import may_be_host, place_of
from thinwire.cli.script_options import ScriptOptions
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import SCHEME, Address

WIDTHS = (16, 8, 4, 3, 2, 1, 0.5, 0.25)
"""The values of `--min-bits`. Importing them from sync/gradients would import torch."""
MAX_ELASTIC_MACHINES = 16
"""The maximum number of machines at a time in a run without `--machine` or `--machines`."""
_NUM_MACHINES_OPTION = re.compile(
    r"(?:\b(?:accelerate|trl)\b.* (?=--num.machines)|\b(?:deepspeed|fabric)\b.* (?=--num.nodes)"
    r"| (?=--nnodes))(\S+?[= ](?:\d+:)?(\d{1,9}))"
)
"""Matches a launcher's option for the number of machines; captures the option and the number."""


@dataclass(frozen=True)
class JoinOptions:
    """The options with which this machine takes part in a run.

    Args:
        where: the absolute path of the run's folder, or its URL.
        listen: the address at which this machine serves that folder, if it is the listener.
        machine: this machine's number.
        machines: the number of machines in the run.
        own_data: whether each machine has its own data.
        may_be_host: whether the user gave `where` as a bare name, which may be a host name.
        speed: this machine's steps per second, in any unit that all machines share; None if the
            user did not set it.
        restarts: whether the launcher restarts a command that fails or hangs.
        batch: "split" if the machines divide each step, or "keep" if they shard the data.
        accepts_parts: whether the user has asked for the split in the loader.
        sync: "gradients" or "updates" if the user has chosen what machines exchange.
        min_bits: the fewest bits per gradient element that the user allows; None if not given.
        numbering: "user" if `--machine` or Slurm numbers the machines. Otherwise the run does so:
            "fixed" with `--machines`, and "elastic" if machines may come and go.
        peer_port: whether this machine may open a port for other machines, or the address that
            the user has chosen for it. The host 0.0.0.0 means the one that the listener sees.
        is_sidecar: whether the launcher was started by a program that calls `thinwire.connect`.
        is_fresh: whether a new run must begin, whatever the folder holds.
        continues: whether the user has asked to go on from the run's stored state.
        has_hosts: whether this listener starts and stops all other machines itself.
    """

    where: str
    listen: Address | None
    machine: int
    machines: int
    own_data: bool
    may_be_host: bool = False
    speed: float | None = None
    restarts: bool = False
    batch: str = "keep"
    numbering: Numbering = "user"
    sync: str | None = None
    min_bits: float | None = None
    peer_port: bool | Address = True
    is_sidecar: bool = False
    is_fresh: bool = False
    continues: bool = False
    has_hosts: bool = False
    accepts_parts: bool = False

    @property
    def is_elastic(self) -> bool:
        """Whether machines may come and go, up to `machines`."""
        return self.numbering == "elastic"

    def as_admitted(self, admission: Admission) -> JoinOptions:
        """Returns a copy of these options with the values that the run assigned on admission."""
        options = replace(self, machine=admission.machine)
        if admission.numbering != "fixed":
            return options
        batch, own_data = admission.data
        return replace(
            options, machines=admission.machines, numbering="fixed", batch=batch, own_data=own_data
        )

    @property
    def by_port(self) -> bool:
        """Whether this machine's command reaches the run through a listener."""
        return self.listen is not None or self.is_client

    @property
    def is_client(self) -> bool:
        """Whether this machine joins a listener on another machine."""
        return self.where.startswith(SCHEME)

    @property
    def is_bucket(self) -> bool:
        """Whether the run is kept in an object store, rather than in a folder or by a listener."""
        return "://" in self.where and not self.is_client

    @property
    def may_replace_run(self) -> bool:
        """Whether a changed command on this machine may begin a new experiment."""
        return self.numbering != "user" and not self.is_client

    @property
    def is_desk(self) -> bool:
        """Whether the user starts the run here, and so expects its results here."""
        return self.listen is not None and self.numbering != "user" and not self.is_sidecar

    @property
    def starts_over(self) -> bool:
        """Whether this listener's script starts as on one machine, unless it takes local steps."""
        return self.is_desk and not (self.continues or self.restarts)

    @property
    def creates(self) -> bool | None:
        """Whether this machine creates the run if there is none; None if any machine may."""
        if self.by_port or self.may_be_host:
            return self.listen is not None
        return None


def registry_for(options: JoinOptions, store: Store, system: System = REAL) -> Registry:
    """Returns a `Registry` that expects the run that these options describe."""
    data = DataOptions()
    if options.numbering == "fixed":
        data = DataOptions(options.batch, options.own_data)
    return Registry(store, options.machines, system, options.numbering, data)


def parse_join_options(
    join: str | None,
    listen: str | None,
    machine: str | None,
    own_data: bool,
    command: list[str],
    has_key: bool = False,
    has_invitation: bool = False,
    machines: int | None = None,
) -> JoinOptions:
    """Parses the command-line options of join mode; raises a ConfigError if they are invalid.

    If the run numbers its machines, the result has the number 0 until `JoinOptions.as_admitted`.
    """
    if join == "" or (join is None and listen is None):
        raise ConfigError(
            "join mode needs the run's location: give --join FOLDER|URL|HOST:PORT, or --listen PORT"
        )
    if join is not None and join.startswith("memory://"):
        raise ConfigError(f"--join {brief(join)} exists in one process only; give a folder")
    if machine is None and Path(command[0]).name == "srun":
        raise ConfigError(f"each machine needs its own `thinwire run`: {slurm.SRUN_HINT}")
    if machines is not None:
        if machine is not None:
            raise ConfigError(
                f"--machine {brief(machine)} already includes the number of machines; leave out "
                "either --machine or --machines"
            )
        if not 0 < machines < 1 << 16:
            raise ConfigError(f"--machines {machines}: give the number of machines, such as 2")
        options = _locate(join, listen, 0, machines, own_data)
        return replace(options, batch="keep" if own_data else "split", numbering="fixed")
    numbers = _slurm_numbers(listen, has_key, has_invitation) if machine is None else machine
    if numbers is None:
        options = _locate(join, listen, 0, MAX_ELASTIC_MACHINES, own_data)
        return replace(options, batch="split", numbering="elastic")
    number, N = _parse_machine(numbers)
    options = _locate(join, listen, number, N, own_data)
    if options.listen is None:
        # With a key, this may be a listener's host name without its port. That does not apply to
        # machine 0, which would be the listener itself.
        return replace(options, may_be_host=has_key and number > 0 and may_be_host(str(join)))
    if machine is not None or number == 0:
        return options
    # Slurm gives all machines the same command, so the first one listens and the others join it.
    if options.listen.host in WILDCARD_HOSTS:
        raise ConfigError(f"--listen {listen}: under Slurm, give the name of the job's first node")
    return replace(options, where=str(options.listen), listen=None)


def _slurm_numbers(listen: str | None, has_key: bool, has_invitation: bool) -> str | None:
    """Returns the value for `--machine` that a Slurm job gives; None if none applies."""
    # A job's nodes cannot know an invitation in advance, so a run that uses invitations ignores
    # Slurm's numbering.
    if has_invitation:
        return None
    if listen is None or has_key:
        return slurm.slurm_machine(os.environ)
    if slurm.has_nodes(os.environ):
        raise ConfigError(
            "in a multi-node Slurm job, a listener needs --key FILE; `thinwire key` creates one"
        )
    return None


def _locate(
    join: str | None, listen: str | None, number: int, N: int, own_data: bool
) -> JoinOptions:
    """Returns the options of machine `number` of N, given `--join` and `--listen`."""
    if listen is None:
        return JoinOptions(place_of(str(join)), None, number, N, own_data)
    address = parse_port(listen)
    where = place_of(join or f"thinwire-run-{address.port}")
    if address.folder or "://" in where:
        raise ConfigError(
            f"--listen {brief(listen)} cannot serve the run in {shown(where)}: give --listen "
            "HOST:PORT, and add --join only to name a folder on this machine"
        )
    return JoinOptions(where, address, number, N, own_data)


def parse_peer_port(value: bool | int | str, name: str, options: JoinOptions) -> bool | Address:
    """Returns `JoinOptions.peer_port`; errors refer to the option as `name`."""
    if isinstance(value, bool):
        return value
    text = str(value)
    try:
        address = parse_port(text)
    except ConfigError:
        raise ConfigError(
            f"{name} {brief(text)}: give a PORT from 1 to 65535, or the HOST:PORT at which other "
            "machines reach it"
        ) from None
    if not options.is_client:
        raise ConfigError(
            f"{name} {text} is for a machine that joins a listener; leave it out. Other machines "
            "call the listener at its own port"
        )
    return address


def _parse_machine(machine: str) -> tuple[int, int]:
    """Returns this machine's number and the number of machines, from a value such as "0/2"."""
    match = re.fullmatch(r"(\d{1,5})/(\d{1,5})", machine)
    if match is None or not int(match[1]) < int(match[2]) < 1 << 16:
        raise ConfigError(
            f"--machine {brief(machine)}: give this machine's "
            "number, counted from 0, and the number of machines, as in --machine 0/2"
        )
    return int(match[1]), int(match[2])


def check(
    join_options: JoinOptions,
    command: list[str],
    script: ScriptOptions,
    has_invitation: bool = False,
) -> None:
    """Raises a ConfigError if the command or another option is incompatible with join mode."""
    if Path(command[0]).stem == "torchrun" or "torch.distributed.run" in command[:3]:
        native.require_posix("torchrun in join mode", "run one process, as in `python train.py`")
    if join_options.is_client and not (script.key or has_invitation):
        raise ConfigError(
            "joining a listener needs --key FILE, or the invitation in THINWIRE_JOIN, which "
            "`thinwire invite` prints on the listener's machine"
        )
    _check_run_options(join_options)
    _check_sync(join_options, script)
    _check_speed(join_options.speed, script)
    _check_ddp_settings(script)
    _check_single_machine(command)


def _check_run_options(join_options: JoinOptions) -> None:
    """Raises a ConfigError if an option of the whole run does not suit this machine."""
    if join_options.is_elastic and (join_options.own_data or join_options.batch == "keep"):
        option = "--own-data" if join_options.own_data else "--batch keep"
        if join_options.is_client:
            raise ConfigError(
                f"{option} is set on the listener: leave it out here, and add --machines 2 "
                f"{option} to the listener's command"
            )
        raise ConfigError(
            f"{option} needs the number of machines: pass it with --machines 2 on the first "
            "machine, and the others adopt it. Or number each machine, as in --machine 0/2"
        )
    if join_options.is_fresh and join_options.continues:
        raise ConfigError("--fresh contradicts --continue; give only one of them")
    if join_options.is_client and (join_options.is_fresh or join_options.continues):
        option = "--fresh" if join_options.is_fresh else "--continue"
        raise ConfigError(f"{option} is for the machine with --listen; leave it out here")
    if join_options.is_fresh and not join_options.listen:
        raise ConfigError("--fresh needs --listen. Without it, name a new place with --join")
    if join_options.batch not in ("split", "keep"):
        raise ConfigError(
            f"--batch {brief(join_options.batch)}: give --batch split, or --batch keep"
        )
    if join_options.batch == "split" and join_options.own_data:
        raise ConfigError(
            "--batch split needs the same data on all machines, so it does not go with --own-data; "
            "leave out one of them"
        )


def _check_speed(speed: float | None, script: ScriptOptions) -> None:
    if speed is None:
        return
    if not 1e-6 <= speed <= 1e6:
        raise ConfigError(
            f"--speed {speed:g}: give a number from 1e-6 to 1e6, such as 0.25 for a "
            "machine whose steps take four times as long"
        )
    if script.has_schedule:
        raise ConfigError("--speed does not go with a schedule for --H; give a number, or auto")


def _check_ddp_settings(script: ScriptOptions) -> None:
    """Raises a ConfigError for a setting that only DDP mode has."""
    settings = script.settings
    for option, is_set in (
        ("--ranks-per-worker", "ranks_per_worker" in settings),
        ("--set fragments", settings.get("fragments", 1) != 1),
        ("--set buffers", settings.get("buffers") in ("average", "broadcast")),
    ):
        if is_set:
            raise ConfigError(f"{option} does not go with --join or --listen; leave it out")


def _check_single_machine(command: list[str]) -> None:
    """Raises a ConfigError if the command itself spans several machines."""
    # The arguments after the script's name belong to the script, and may mean anything.
    launcher = " ".join(takewhile(lambda word: not word.endswith(".py"), command))
    match = _NUM_MACHINES_OPTION.search(launcher)
    if match is not None and int(match[2]) > 1:
        raise ConfigError(
            f"{match[1]}: with --join or --listen each machine runs the command that works on it "
            "alone, such as `torchrun --standalone --nproc-per-node 8 train.py`"
        )


def check_min_bits(bits: float) -> None:
    """Raises a ConfigError unless this is a valid value of `--min-bits`."""
    if bits not in WIDTHS:
        raise ConfigError(f"--min-bits {bits:g}: give one of {', '.join(map(str, WIDTHS))}")


def _require_synchronous_steps(join_options: JoinOptions, script: ScriptOptions) -> None:
    asks_for_local_steps = join_options.sync == "updates" or script.preset or script.arguments
    if asks_for_local_steps or join_options.batch == "keep" or not join_options.by_port:
        raise ConfigError(
            "--min-bits is for synchronous steps, but the other options select local steps. Leave "
            "it out, or add --sync gradients to see which option conflicts"
        )


def _check_sync(join_options: JoinOptions, script: ScriptOptions) -> None:
    """Raises a ConfigError if `--sync` or `--min-bits` is invalid or conflicts with an option."""
    if join_options.sync not in (None, "gradients", "updates"):
        raise ConfigError(
            f"--sync {brief(join_options.sync)}: give --sync gradients, or --sync updates"
        )
    if join_options.min_bits is not None:
        check_min_bits(join_options.min_bits)
        _require_synchronous_steps(join_options, script)
    if join_options.sync != "gradients":
        return
    if not join_options.by_port:
        raise ConfigError(
            "--sync gradients needs a listener, since a folder or a bucket is too slow for an "
            "exchange in every step: give --listen PORT on the first machine"
        )
    if script.preset or script.arguments:
        raise ConfigError(
            "--H, --preset and a preset's arguments are for local steps, so they do not go "
            "with --sync gradients; leave out one of them"
        )
    if join_options.batch == "keep":
        raise ConfigError(
            "--sync gradients needs split steps: leave out --batch keep and --own-data"
        )
