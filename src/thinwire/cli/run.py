"""`thinwire run`: starts a command, whose script then trains with other machines.

In *join mode*, each machine runs its own command under a launcher; see cli/join/. In *DDP mode*,
the command already spans the machines, and replaces this process. In both modes, thinwire and its
options reach the script through environment variables.
"""

from __future__ import annotations

import ast
import json
import os
import re
import signal
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from thinwire.base.command import SETTINGS, VARIABLE
from thinwire.base.encryption import read_key_file
from thinwire.base.files import check_writable, to_text
from thinwire.base.platforms import native, signals_named
from thinwire.base.text import brief
from thinwire.base.units import format_rate, rate_or_volume
from thinwire.base.warning import WarningName, with_name
from thinwire.cli.environment import variables_for
from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.invitation import Invitation, take_from_environment
from thinwire.cli.invite import key_of_listener
from thinwire.cli.join.child import cannot_run
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

if TYPE_CHECKING:
    from thinwire.cli.join.host import OtherMachines
    from thinwire.cli.join.options import JoinOptions

PARSING = {"allow_interspersed_args": False}
"""Everything after the command's name belongs to the command."""
USUAL_PORT = "7077"
"""The listener's port with `--hosts`, unless `--listen` names another."""
MIN_BANDWIDTH = 1e5
"""The lowest value of `--max-bandwidth`, in bits per second."""
INSIDE = "Put `thinwire run` inside it, right before torchrun or python"
LAUNCHERS = {
    **dict.fromkeys(("ssh", "pdsh", "sudo", "docker", "podman", "kubectl", "sky", "qsub"), INSIDE),
    **dict.fromkeys(("mpirun", "mpiexec"), f"{INSIDE}, or give Open MPI -x PYTHONPATH"),
    **dict.fromkeys(
        ("ray", "torchx", "modal"),
        "Use `from thinwire import DistributedDataParallel` in the script",
    ),
}
"""Commands whose ranks may not inherit the environment, each with a suggested workaround."""

# The panels of `--help`. The options that most runs need have no panel, and come first.
TRAINING = "Sharing the work (join mode)"
MACHINE = "This machine (join mode)"
NETWORK = "Network"
METHOD = "Local steps and advanced settings"


def run(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND", help="Your training command, with its arguments."),
    ],
    hosts: Annotated[
        str | None,
        typer.Option(
            metavar="HOST,...",
            help="Send the working folder to these machines over SSH, and run the command there, "
            "too. Write USER@HOST:FOLDER to name a login and a Python environment.",
        ),
    ] = None,
    send: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="PATH",
            help="With --hosts, also send this file or folder, which git ignores, lies outside the "
            "project, or holds a secret. This option can be repeated.",
        ),
    ] = None,
    env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="With --hosts, also pass on this environment variable, such as HF_TOKEN. This "
            "option can be repeated.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="With --hosts, only list the files and the variables that would be sent.",
        ),
    ] = False,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="PORT",
            help="Let other machines join at this PORT or HOST:PORT, and print their invitation. "
            "The run is stored in the folder thinwire-run-PORT, or in the one that --join names.",
        ),
    ] = None,
    join: Annotated[
        str | None,
        typer.Option(
            metavar="PLACE",
            help="Meet the other machines in a shared folder, in a bucket such as s3://team/run, "
            "or at a listener's HOST:PORT. This overrides the address in an invitation.",
        ),
    ] = None,
    machines: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Wait for N machines, and start them together. Pass this on the first machine. "
            "It is required if the script's steps cannot be split, and the data is then sharded.",
        ),
    ] = None,
    fresh: Annotated[
        bool,
        typer.Option(
            "--fresh",
            help="Start a new run, even if the command has not changed. Pass this with --listen. "
            "The old run is kept in another folder.",
        ),
    ] = False,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Record each synchronous step or round in this file, for `thinwire report`.",
        ),
    ] = None,
    sync: Annotated[
        str | None,
        typer.Option(
            metavar="gradients|updates",
            help="Exchange gradients in every step (synchronous steps), or updates every few "
            "steps (local steps), which give a different model. The default is gradients.",
            rich_help_panel=TRAINING,
        ),
    ] = None,
    batch: Annotated[
        str | None,
        typer.Option(
            metavar="split|keep",
            help="Split each of the script's steps across the machines, or keep whole batches and "
            "shard the data. The default is keep for numbered machines, and split otherwise. If "
            "given, split also accepts that a loop sees only a part of each batch.",
            rich_help_panel=TRAINING,
        ),
    ] = None,
    own_data: Annotated[
        bool,
        typer.Option(
            "--own-data",
            help="Do not shard the data. Each machine reads all of its own data, in its own order.",
            rich_help_panel=TRAINING,
        ),
    ] = False,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            help="Restart the command if it fails or hangs. Give up after a signal, or after five "
            "failures in a row without progress.",
            rich_help_panel=MACHINE,
        ),
    ] = False,
    machine: Annotated[
        str | None,
        typer.Option(
            metavar="I/N",
            help="Run as machine I of a fixed N, counting from 0. The default comes from Slurm. "
            "Without numbers, up to 16 machines can join and leave.",
            rich_help_panel=MACHINE,
        ),
    ] = None,
    speed: Annotated[
        float | None,
        typer.Option(
            metavar="NUMBER",
            help="Set this machine's relative speed, such as 0.25 if its steps take four times as "
            "long. Machines without a value then count as 1. By default, speeds are measured.",
            rich_help_panel=MACHINE,
        ),
    ] = None,
    key: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Encrypt the traffic with this file from `thinwire key`. An invitation already "
            "contains a key.",
            rich_help_panel=NETWORK,
        ),
    ] = None,
    min_bits: Annotated[
        float | None,
        typer.Option(
            metavar="BITS",
            help="Keep at least this many bits per gradient element: 16, 8, 4, 3, 2, 1, 0.5 or "
            "0.25. By default the run measures how few bits its loss allows.",
            rich_help_panel=METHOD,
        ),
    ] = None,
    max_bandwidth: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="Limit this machine's traffic in each direction, such as to 20mbit or 5GB/h. The "
            "run then trains as it would on a link of that speed.",
            rich_help_panel=NETWORK,
        ),
    ] = None,
    peer_port: Annotated[
        str | None,
        typer.Option(
            metavar="[HOST:]PORT",
            help="Use this port for other machines, so that a container or a router can publish "
            "it. They call it at HOST, or at the address from which this machine reaches the "
            "listener.",
            rich_help_panel=NETWORK,
        ),
    ] = None,
    no_peer_port: Annotated[
        bool,
        typer.Option(
            "--no-peer-port",
            help="Do not open a port for other machines. With three or more machines, each opens "
            "one by default, so that they can bypass the listener, and continue without it.",
            rich_help_panel=NETWORK,
        ),
    ] = False,
    preset: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Take local steps with this method and its own H. The default method is isoloco "
            "with --H auto.",
            rich_help_panel=METHOD,
        ),
    ] = None,
    H: Annotated[
        str | None,
        typer.Option(
            "--H",
            metavar="STEPS",
            help="Take this many local steps in each round. Pass a number, auto, or a schedule "
            "that a run has logged.",
            rich_help_panel=METHOD,
        ),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="Set an argument of the preset, such as density=0.02 or without=lookahead, or "
            f"one of {', '.join(SETTINGS)}. This option can be repeated.",
            rich_help_panel=METHOD,
        ),
    ] = None,
    ranks_per_worker: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="RANKS",
            help="In DDP mode, group this many ranks into one worker, which uses plain DDP "
            "internally. The default is the ranks of one machine, or 1 on a single machine.",
            rich_help_panel=METHOD,
        ),
    ] = None,
) -> None:
    """Train an unchanged script on several machines.

    In join mode, each machine runs the command that works on it alone. One
    terminal starts all machines that you can reach with ssh:

      thinwire run --hosts pc2,me@pc3 python train.py

    Or the first machine prints an invitation, with which others join at any time:

      thinwire run --listen 7077 python train.py
      THINWIRE_JOIN=INVITATION thinwire run python train.py

    In DDP mode, a job that already runs DDP across machines takes local steps:

      thinwire run torchrun --nnodes 2 ... train.py

    With --hosts and one of the papers' methods, thinwire starts that job itself:

      thinwire run --hosts pc2,pc3 --preset qprsgd_ring python train_ddp.py

    The output and the exit code are your command's. In join mode, the exit code
    is 0 only if the run has finished, or after `thinwire stop`.
    """
    preset_arguments = _unique_options(
        [*map(_parse_setting, values or ()), *([] if H is None else [("H", _steps(H))])]
    )
    settings = {name: preset_arguments.pop(name) for name in SETTINGS if name in preset_arguments}
    settings |= {} if ranks_per_worker is None else {"ranks_per_worker": ranks_per_worker}
    options: dict[str, Any] = {
        "preset": preset,
        "arguments": preset_arguments,
        "settings": settings,
        "key": None if key is None else str(key.resolve()),
    }
    if log is not None:
        _check_log(log)
        options["log"] = str(log.absolute())
    if max_bandwidth is not None:
        options["max_bandwidth"] = _parse_bandwidth(max_bandwidth)
    host_options = _parse_hosts(
        hosts, send, env, {"--machines": machines, "--machine": machine, "--key": key}
    )
    if dry_run:
        _list_workspace(host_options, command)
    if host_options.names:
        of_join_mode = {
            "--join": join, "--fresh": fresh, "--sync": sync, "--batch": batch,
            "--own-data": own_data, "--speed": speed, "--min-bits": min_bits,
            "--peer-port": peer_port, "--no-peer-port": no_peer_port,
        }  # fmt: skip
        _run_if_job(command, host_options, listen, options, restart, of_join_mode)
        listen = listen or USUAL_PORT
        machines = 1 + len(host_options.names)
    invitation = take_from_environment()
    alternatives: tuple[Address, ...] = ()
    if invitation is not None and join is None and listen is None:
        join = invitation.address.target
        alternatives = invitation.alternatives
    join_options = None
    if (
        own_data
        or restart
        or fresh
        or no_peer_port
        or (join, listen, machine, machines, speed, batch, peer_port) != (None,) * 7
    ):
        from thinwire.cli.join.options import check, parse_join_options, parse_peer_port

        join_options = parse_join_options(
            join,
            listen,
            machine,
            own_data,
            command,
            key is not None,
            invitation is not None,
            machines,
        )
        join_options = replace(
            join_options,
            speed=speed,
            restarts=restart,
            is_fresh=fresh,
            has_hosts=bool(host_options.names),
            batch=join_options.batch if batch is None else batch,
            accepts_parts=batch == "split",
            sync=sync,
            min_bits=min_bits,
            peer_port=parse_peer_port(
                _peer_port(peer_port, no_peer_port), "--peer-port", join_options
            ),
        )
        check(join_options, command, options | {"key": key or invitation})
    elif sync is not None or min_bits is not None:
        raise ConfigError(
            f"{'--sync' if sync else '--min-bits'} is for join mode, with --listen or --join. In a "
            "script for DDP, thinwire.gradient_hook compresses the gradients of every step"
        )
    else:
        native.require_posix("DDP mode", "use join mode, with --listen PORT or an invitation")
        if options["key"]:
            read_key_file(options["key"])
    # The check imports torch, which takes seconds.
    if preset or values or isinstance(preset_arguments.get("H"), tuple):
        _check_settings(options)
    _warn_of_lost_environment(command, has_key=key is not None)
    if join_options is None:
        _start(command, options)
    user_options = [
        ("--key", key),
        ("--batch", batch if batch == "split" else None),  # The run stores `--batch keep`.
        ("--sync", sync),
        ("--min-bits", None if min_bits is None else f"{min_bits:g}"),
        ("--preset", preset),
        ("--H", H),
        *(("--set", value) for value in values or ()),
    ]
    shared_options = [
        str(word) for option in user_options if option[1] is not None for word in option
    ]
    with ExitStack() as stack:
        others = None
        if host_options.names:
            from thinwire.cli.hosts.members import prepared_hosts

            prepared = prepared_hosts(host_options, command, join_options, shared_options)
            others = stack.enter_context(prepared)
        code = _join(
            join_options, command, options, shared_options, invitation, alternatives, others
        )
    native.exit_like(code)


def _join(
    join_options: JoinOptions,
    command: list[str],
    options: dict[str, Any],
    shared_options: list[str],
    invitation: Invitation | None,
    alternatives: tuple[Address, ...],
    others: OtherMachines | None,
) -> int:
    """Runs the command in join mode, and returns the exit code. See `run_machine`."""
    from thinwire.cli.join.machine import run_machine

    def variables(join: dict[str, Any]) -> dict[str, str]:
        return variables_for(options | {"join": join})

    key = Path(options["key"]) if options["key"] else None
    with ExitStack() as stack:
        if key is None and join_options.listen is not None:
            key = key_of_listener(Path(join_options.where), join_options.listen, invitation)
        elif key is None and invitation is not None and join_options.by_port:
            key = stack.enter_context(invitation.key_file())
        options["key"] = key and str(key.resolve())
        limit = options.get("max_bandwidth")
        return run_machine(
            join_options,
            command,
            key,
            shared_options,
            variables,
            limit,
            alternatives,
            others=others,
        )


def _parse_hosts(
    hosts: str | None,
    send: list[Path] | None,
    env: list[str] | None,
    conflicting: dict[str, object],
) -> HostOptions:
    """Parses `--hosts`, with which none of the `conflicting` options may have a value."""
    for name, value in conflicting.items():
        if hosts is not None and value is not None:
            raise ConfigError(f"--hosts counts and invites its machines itself; leave out {name}")
    return HostOptions.parse(hosts, send, env)


def _run_if_job(
    command: list[str],
    hosts: HostOptions,
    listen: str | None,
    options: dict[str, Any],
    restarts: bool,
    of_join_mode: Mapping[str, object],
) -> None:
    """Runs a command that needs one process group on all hosts, and exits; returns for others.

    `of_join_mode` has the value of each option that only join mode has.
    """
    from thinwire.cli.job.script import job_kind

    given = [name for name, value in of_join_mode.items() if value]
    preset = options["preset"]
    if (kind := job_kind(command, preset, wants_join_mode=bool(given))) is None:
        return
    from thinwire.cli.job.launcher import Job, run_job

    if preset or options["arguments"] or options["settings"]:
        _check_settings(options)
    if given:
        raise ConfigError(
            f"--preset {preset} runs as one DDP job, which has no {given[0]}; leave it out"
        )
    native.require_posix("DDP mode", "leave out --preset")
    address = Address("0.0.0.0", 0)
    if listen is not None:
        address = Address.of(f"0.0.0.0:{listen}" if listen.isdecimal() else listen)
    native.exit_like(run_job(Job(kind, command, hosts, address, options, restarts)))


def _list_workspace(options: HostOptions, command: list[str]) -> NoReturn:
    """Prints what the hosts would get, and exits without contacting them."""
    from thinwire.cli.hosts.workspace import Workspace

    if not options.names:
        raise ConfigError("--dry-run lists what the machines of --hosts would get; add that option")
    typer.echo("\n".join(Workspace(command, options.included, options.variables).lines()))
    raise typer.Exit


def _peer_port(address: str | None, is_forbidden: bool) -> bool | str:
    """Combines `--peer-port` and `--no-peer-port` into one value."""
    if address is not None and is_forbidden:
        raise ConfigError(
            f"--peer-port {address} contradicts --no-peer-port; give only one of them"
        )
    return not is_forbidden if address is None else address


def _parse_bandwidth(text: str) -> float:
    """Parses `--max-bandwidth` into bits per second."""
    limit = rate_or_volume(text)
    if limit < MIN_BANDWIDTH:
        raise ConfigError(
            f"--max-bandwidth {brief(text)} is {format_rate(limit)}, which leaves no room for more "
            f"than heartbeats; give at least {format_rate(MIN_BANDWIDTH)}"
        )
    return limit


def _warn(name: WarningName, text: str) -> None:
    print(f"thinwire: {with_name(name, text)}", file=sys.stderr, flush=True)


def _unique_options(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the options as a dict; raises a ConfigError if a name has conflicting values."""
    options = dict(pairs)
    for name, value in pairs:
        if value is not options[name] and value != options[name]:
            raise ConfigError(
                f"{brief(name)} is given twice, as {brief(value)} and as {brief(options[name])}: "
                "leave one out"
            )
    return options


def _warn_of_lost_environment(command: list[str], has_key: bool) -> None:
    if workaround := _environment_workaround(command):
        _warn(
            "plain-ddp",
            f"{Path(command[0]).name} may start ranks without this environment. Such ranks would "
            f"run plain DDP{', unencrypted' * has_key}. {workaround}",
        )


def _environment_workaround(command: list[str]) -> str | None:
    """Returns a workaround if the command's ranks may not inherit the environment; else None."""
    name, words = Path(command[0]).name, " ".join(command[1:])
    if re.search(rf"\b({VARIABLE}|PYTHONPATH)\b(?!=)", words):
        return None  # The command forwards one of these variables.
    if name in ("srun", "sbatch") and re.search(r"--export[= ](?!ALL\b)", words):
        return "Give it --export=ALL"
    return LAUNCHERS.get(name)


def _steps(text: str) -> Any:
    """Parses the value of `--H`.

    Example:
        >>> _steps("16"), _steps("auto"), _steps("((0, 8, 0, 0), (3, 8, 8, 10))")[1]
        (16, 'auto', (3, 8, 8, 10))
    """
    if text == "auto":
        return text
    try:
        H = int(text) if text.isdecimal() else ast.literal_eval(text)
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        H = None
    is_schedule = isinstance(H, tuple) and all(
        isinstance(row, tuple) and all(type(n) is int for n in row) for row in H
    )
    if not (is_schedule or (type(H) is int and H >= 1)):
        raise ConfigError(
            f"--H {brief(text)}: give a whole number of at least 1, auto, or in quotes a schedule "
            "that a run has logged"
        )
    return H


def _parse_setting(text: str) -> tuple[str, Any]:
    """Parses the argument of `--set` into a name and a value.

    Example:
        >>> _parse_setting("density=0.02"), _parse_setting("outer-on=cpu")
        (('density', 0.02), ('outer_on', 'cpu'))
    """
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise ConfigError(f"--set {brief(text)}: write NAME=VALUE, such as --set late=2")
    try:
        return name.replace("-", "_"), json.loads(value)
    except ValueError:
        return name.replace("-", "_"), value


def _check_log(file: Path) -> None:
    """Raises a ConfigError if the log cannot be written, or would replace another kind of file."""
    check_writable(file)
    try:
        if not file.is_file():
            return
        with file.open("r+b") as log_file:
            head = log_file.read(4096)
    except OSError as error:
        raise ConfigError(f"--log {brief(str(file))}: {error.strerror}") from None
    if head and not re.match(r'\s*\{.*"event"', to_text(head, "replace")):
        raise ConfigError(
            f"--log {file} is not a thinwire log, and would be overwritten: name another file"
        )


def _check_settings(options: dict[str, Any]) -> None:
    """Raises a ConfigError early for settings that the ranks would reject after loading."""
    from thinwire.local_steps.resolve import preset_of, resolve
    from thinwire.local_steps.worker.settings import Settings

    Settings.of(resolved := resolve({}, "wrapper", options)).check()
    if (preset := preset_of(options)) != options["preset"]:
        name = min(options["arguments"].keys() - {"H"})
        sparsity_note = ", one bit per element, no sparsity warm-up" * (
            "density" in options["arguments"]
        )
        _warn(
            "preset-changed",
            f"--set {name} selects the preset {preset} in place of the default: "
            f"H={resolved['H']}{sparsity_note}, and no orthogonalization. That can raise the "
            f"loss. If you want it, add --preset {preset}",
        )


def _start(command: list[str], options: dict[str, Any]) -> NoReturn:
    """Replaces this process with the command."""
    # Python ignores these signals, and the command would inherit that.
    for number in signals_named("SIGPIPE", "SIGXFSZ"):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, {**os.environ, **variables_for(options)})
    except OSError as error:
        raise cannot_run(command, error.strerror) from None
