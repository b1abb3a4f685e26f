"""`thinwire run`: starts a command, whose script then trains with other machines."""

from __future__ import annotations

import ast
import json
import os
import re
import signal
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from thinwire.base.command import SETTINGS, VARIABLE
from thinwire.base.encryption import read_key_file
from thinwire.base.files import check_writable, encoding_of
from thinwire.base.text import brief
from thinwire.base.units import format_rate, rate_or_volume
from thinwire.base.warning import WarningName, with_name
from thinwire.errors import ConfigError
from thinwire.platforms import native, signals_named
from thinwire.port.address import Address
from thinwire.script import prefix
from thinwire_cli.invitation import take_from_environment
from thinwire_cli.invite import key_of_listener
from thinwire_cli.join.child import cannot_run

PARSING = {"allow_interspersed_args": False}
"""Everything after the command's name belongs to the command."""
MIN_BANDWIDTH = 1e5
INSIDE = "Put `thinwire run` inside it, right before torchrun or python"
LAUNCHERS = {
    **dict.fromkeys(("ssh", "pdsh", "sudo", "docker", "podman", "kubectl", "sky", "qsub"), INSIDE),
    **dict.fromkeys(("mpirun", "mpiexec"), f"{INSIDE}, or give Open MPI -x PYTHONPATH"),
    **dict.fromkeys(
        ("ray", "torchx", "modal"),
        "Use `from thinwire import DistributedDataParallel` in the script",
    ),
}
"""Commands whose ranks may not inherit the environment, each with the way out."""


def run(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND", help="Your command, with its arguments."),
    ],
    preset: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help='The method, with its own H. By default isoloco with H="auto".'
        ),
    ] = None,
    H: Annotated[
        str | None,
        typer.Option(
            "--H",
            metavar="STEPS",
            help="Local steps in a round: a number, auto, or the schedule that a run has logged.",
        ),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="Another argument of the preset, such as density=0.02 or without=lookahead, "
            "or one of "
            f"{', '.join(SETTINGS)}. May be repeated.",
        ),
    ] = None,
    ranks_per_worker: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="RANKS",
            help="How many ranks are one worker, with DDP among them. By default those of a "
            "machine; on a single machine 1.",
        ),
    ] = None,
    key: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="A file from `thinwire key`, with which the rounds are encrypted."
        ),
    ] = None,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A file that gets a line for each synchronous step or round, for `thinwire "
            "report`. The screen then also shows each change of H.",
        ),
    ] = None,
    join: Annotated[
        str | None,
        typer.Option(
            metavar="PLACE",
            help="Join machines that each run their own command. They meet in a folder, at a URL "
            "such as s3://team/run, or at a listener's HOST:PORT, which replaces the address of "
            "an invitation.",
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="PORT",
            help="Let other machines join at this PORT or HOST:PORT, by the invitation that it "
            "prints. The run is kept in the folder thinwire-run-PORT, or in the one that --join "
            "names.",
        ),
    ] = None,
    machine: Annotated[
        str | None,
        typer.Option(
            metavar="I/N",
            help="This is machine I, counted from 0, of a fixed N. By default Slurm's numbers; "
            "without any, up to 16 machines may come and go.",
        ),
    ] = None,
    machines: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="On the first machine: wait until N machines are there, and begin together. A "
            "script whose steps cannot be split needs this, and its data is then sharded.",
        ),
    ] = None,
    sync: Annotated[
        str | None,
        typer.Option(
            metavar="gradients|updates",
            help="With gradients, joined machines exchange those in every step, as under DDP. "
            "With updates, they take local steps, which a slow link needs. "
            "By default the run chooses; --H and --preset mean updates.",
        ),
    ] = None,
    batch: Annotated[
        str | None,
        typer.Option(
            metavar="split|keep",
            help="With split, joined machines take the script's own steps, and divide the samples "
            "of each. With keep, each takes whole batches of its shard of the data. The default "
            "is keep for numbered machines, and else split.",
        ),
    ] = None,
    own_data: Annotated[
        bool,
        typer.Option(
            "--own-data",
            help="Shard no data among joined machines: each reads all that it has, in an order of "
            "its own.",
        ),
    ] = False,
    speed: Annotated[
        float | None,
        typer.Option(
            metavar="NUMBER",
            help="This joined machine's speed, such as 0.25 if its steps take four times as long. "
            "By default it is measured; once one is given, machines without one count as 1.",
        ),
    ] = None,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            help="Start a joined machine's command again if it fails or hangs, until the run is "
            "done. Five failures in a row without progress end it, and so does a signal.",
        ),
    ] = False,
    no_peer_port: Annotated[
        bool,
        typer.Option(
            "--no-peer-port",
            help="Open no port for other joined machines. From three machines on, each otherwise "
            "opens one, so that gradients need not pass through the listener.",
        ),
    ] = False,
    max_bandwidth: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="The most that this machine sends, and the most that it receives, such as 20mbit "
            "or 5GB/h. The run then trains as on a link of that speed.",
        ),
    ] = None,
) -> None:
    """Train an unchanged script on several machines with a slow link between them.

    Join mode (--join, --listen): each machine runs what works on it alone.
    thinwire run --listen 7077 python train.py
    THINWIRE_JOIN=INVITATION thinwire run python train.py

    DDP mode: put it before a command that already runs DDP across machines.
    thinwire run torchrun --nnodes 2 ... train.py

    Both work with the trainers of Hugging Face and Lightning. Exit code,
    signals and output are the command's own. But a joined machine exits with 0
    only if the run is done, or after `thinwire stop`.
    """
    given = _once([*map(_named_value, values or ()), *([] if H is None else [("H", _steps(H))])])
    settings = {name: given.pop(name) for name in SETTINGS if name in given}
    settings |= {} if ranks_per_worker is None else {"ranks_per_worker": ranks_per_worker}
    file = None if key is None else str(key.resolve())
    chosen: dict[str, Any] = {"preset": preset, "arguments": given, "settings": settings}
    chosen["key"] = file
    if log is not None:
        _check_log(log)
        chosen["log"] = str(log.absolute())
    limit = None if max_bandwidth is None else _bandwidth(max_bandwidth)
    if limit is not None:
        chosen["max_bandwidth"] = limit
    invitation = take_from_environment()
    alternatives: tuple[Address, ...] = ()
    if invitation is not None and join is None and listen is None:
        join = invitation.address.target
        alternatives = invitation.alternatives
    joining = None
    if (
        own_data
        or restart
        or no_peer_port
        or (join, listen, machine, machines, speed, batch) != (None,) * 6
    ):
        from thinwire_cli.join.options import check, parse_join_options

        joining = parse_join_options(
            join,
            listen,
            machine,
            own_data,
            command,
            key is not None,
            invitation is not None,
            machines,
        )
        joining = replace(
            joining, speed=speed, restarts=restart, sync=sync, peer_port=not no_peer_port
        )
        if batch is not None:
            joining = replace(joining, batch=batch)
        check(joining, command, chosen | {"key": key or invitation})
    elif sync is not None:
        raise ConfigError(
            "--sync is for join mode, with --listen or --join. In a script for DDP, "
            "thinwire.gradient_hook compresses the gradients of every step"
        )
    else:
        native.require_posix("DDP mode", "use join mode, with --listen PORT or an invitation")
        if file:
            read_key_file(file)
    # The check imports torch, which takes seconds.
    if preset or values or isinstance(given.get("H"), tuple):
        _check(chosen)
    if way_out := _loses_environment(command):
        _warn(
            "plain-ddp",
            f"{Path(command[0]).name} may start ranks without this environment. Those would run "
            f"plain DDP{', unencrypted' * bool(key)}. {way_out}",
        )
    if joining is None:
        _start(command, chosen)
    from thinwire_cli.join.machine import run_machine

    typed = [
        ("--key", key),
        ("--batch", batch if machines is None else None),  # The run tells the others.
        ("--sync", sync),
        ("--preset", preset),
        ("--H", H),
        *(("--set", v) for v in values or ()),
    ]
    shared = [str(word) for option in typed if option[1] is not None for word in option]

    def variables(join: dict[str, Any]) -> dict[str, str]:
        return _variables(chosen | {"join": join})

    with ExitStack() as stack:
        if key is None and joining.listen is not None:
            key = key_of_listener(Path(joining.where), joining.listen, invitation)
        elif key is None and invitation is not None and joining.by_port:
            key = stack.enter_context(invitation.key_file())
        chosen["key"] = key and str(key.resolve())
        code = run_machine(joining, command, key, shared, variables, limit, alternatives)
    native.exit_like(code)


def _bandwidth(text: str) -> float:
    """Returns the bits a second of `--max-bandwidth`."""
    limit = rate_or_volume(text)
    if limit < MIN_BANDWIDTH:
        raise ConfigError(
            f"--max-bandwidth {brief(text)} is {format_rate(limit)}, which leaves no room beside "
            f"the heartbeats; give at least {format_rate(MIN_BANDWIDTH)}"
        )
    return limit


def _warn(name: WarningName, text: str) -> None:
    print(f"thinwire: {with_name(name, text)}", file=sys.stderr, flush=True)


def _once(typed: list[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the values by name; raises a ConfigError if a name has two."""
    given = dict(typed)
    for name, value in typed:
        if value is not given[name] and value != given[name]:
            raise ConfigError(
                f"{brief(name)} is given twice, as {brief(value)} and as {brief(given[name])}: "
                "leave one out"
            )
    return given


def _loses_environment(command: list[str]) -> str | None:
    """Returns the way out if the command's ranks may not inherit the environment; else None."""
    name, words = Path(command[0]).name, " ".join(command[1:])
    if re.search(rf"\b({VARIABLE}|PYTHONPATH)\b(?!=)", words):
        return None  # It passes one of them on.
    if name in ("srun", "sbatch") and re.search(r"--export[= ](?!ALL\b)", words):
        return "Give it --export=ALL"
    return LAUNCHERS.get(name)


def _steps(text: str) -> Any:
    """Returns the value of `--H`.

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
    rows = isinstance(H, tuple) and all(
        isinstance(row, tuple) and all(type(n) is int for n in row) for row in H
    )
    if not (rows or (type(H) is int and H >= 1)):
        raise ConfigError(
            f"--H {brief(text)}: give a whole number of at least 1, auto, or in quotes a schedule "
            "that a run has logged"
        )
    return H


def _named_value(text: str) -> tuple[str, Any]:
    """Returns name and value of a `--set`.

    Example:
        >>> _named_value("density=0.02"), _named_value("outer-on=cpu")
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
        with file.open("r+b") as held:
            head = held.read(4096)
    except OSError as error:
        raise ConfigError(f"--log {brief(str(file))}: {error.strerror}") from None
    if head and not re.match(r'\s*\{.*"event"', head.decode(encoding_of(head), "replace")):
        raise ConfigError(f"--log {file} holds no log, and would be overwritten: name another file")


def _check(chosen: dict[str, Any]) -> None:
    """Raises a ConfigError now for what each rank would refuse once the script has loaded."""
    from thinwire.replica.settings import Settings
    from thinwire.resolve import preset_of, resolve

    Settings.of(options := resolve({}, "wrapper", chosen)).check()
    if (preset := preset_of(chosen)) != chosen["preset"]:
        name = min(chosen["arguments"].keys() - {"H"})
        sparse = ", one bit an entry, no denser first rounds" * ("density" in chosen["arguments"])
        _warn(
            "preset-changed",
            f"--set {name} selects the preset {preset} in place of the default: "
            f"H={options['H']}{sparse}, and no orthogonalization. That can cost loss. If you want "
            f"it, add --preset {preset}",
        )


def _variables(chosen: dict[str, Any]) -> dict[str, str]:
    """Returns the environment variables that bring thinwire and its options into a command."""
    startup, options = Path(prefix.__file__).with_name("startup"), json.dumps(chosen)
    # Some launchers pass on PYTHONPATH alone, so it carries the options, too; see sitecustomize.py.
    own = str(startup), str(startup / options.encode().hex())
    path = os.pathsep.join(filter(None, [*own, os.environ.get("PYTHONPATH")]))
    return {VARIABLE: options, "PYTHONPATH": path}


def _start(command: list[str], chosen: dict[str, Any]) -> NoReturn:
    """Replaces this process by the command."""
    # Python ignores these, and the command would inherit that.
    for number in signals_named("SIGPIPE", "SIGXFSZ"):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, {**os.environ, **_variables(chosen)})
    except OSError as error:
        raise cannot_run(command, error.strerror) from None
