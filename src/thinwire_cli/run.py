"""`thinwire run`: starts a command, in which scripts for DDP train with rounds."""

from __future__ import annotations

import ast
import inspect
import json
import os
import signal
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from thinwire.base.command import VARIABLE
from thinwire.base.text import brief
from thinwire.ddp import prefix
from thinwire.errors import ConfigError

PAPERS = "qsparse_local_sgd"
"""The preset of a command that names none, but gives one of its arguments, such as a density."""
SETTINGS = (
    "late",
    "fragments",
    "outer_on",
    "residual",
    "buffers",
    "clear_residual_at_drop",
    "seed",
)
"""The arguments of `LocalSGD` that `--set` takes, beside the preset's own."""
PARSING = {"allow_interspersed_args": False}
"""Everything after the command's name belongs to the command."""


def run(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND", help="What you run for DDP, with its arguments."),
    ],
    preset: Annotated[
        str | None,
        typer.Option(help='The method, with its own H. By default isoloco with H="auto".'),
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
            help="Another argument of the preset, such as density=0.02, or one of "
            f"{', '.join(SETTINGS)}. May be repeated.",
        ),
    ] = None,
    ranks_per_worker: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="How many ranks are one worker, with DDP among them. By default those of a "
            "machine; on a single machine 1.",
        ),
    ] = None,
    key: Annotated[
        Path | None,
        typer.Option(help="A file from `thinwire key`, with which the rounds are encrypted."),
    ] = None,
) -> None:
    """Run a script that was written for DDP, with compressed rounds.

    Put it before the command on each machine, as in
    thinwire run torchrun --nnodes 2 ... train.py

    DDP wrappers in the command's processes train with rounds, and the
    trainers of Hugging Face and Lightning get their plug-in. Exit code,
    signals and output are the command's own.
    """
    given = dict(map(_named_value, values or ())) | ({} if H is None else {"H": _steps(H)})
    settings = {name: given.pop(name) for name in SETTINGS if name in given}
    settings |= {} if ranks_per_worker is None else {"ranks_per_worker": ranks_per_worker}
    preset = preset or (PAPERS if given.keys() - {"H"} else None)
    file = None if key is None else str(key.resolve())
    chosen = {"preset": preset, "arguments": given, "settings": settings, "key": file}
    # The check imports torch, which takes seconds.
    if preset or values or key or isinstance(given.get("H"), tuple):
        _check(chosen)
    _start(command, chosen)


def _steps(text: str) -> Any:
    """Returns the value of `--H`.

    Example:
        >>> _steps("16"), _steps("auto"), _steps("((0, 8, 0, 0), (3, 8, 8, 1))")[1]
        (16, 'auto', (3, 8, 8, 1))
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


def _check(chosen: dict[str, Any]) -> None:
    """Raises a ConfigError now for what each rank would refuse once the script has loaded."""
    from thinwire.base.encryption import read_key_file
    from thinwire.ddp.options import check_options
    from thinwire.presets import PRESETS

    preset = chosen["preset"] or "isoloco"
    if preset not in PRESETS:
        raise ConfigError(f"--preset {brief(preset)}: choose from {', '.join(PRESETS)}")
    takes = inspect.signature(PRESETS[preset]).parameters
    if unknown := sorted(chosen["arguments"].keys() - takes.keys()):
        raise ConfigError(
            f"the preset {preset} has no argument {brief(unknown[0])}; --set takes "
            f"{', '.join(dict.fromkeys((*takes, *SETTINGS)))}"
        )
    check_options(prefix.options(chosen))
    if chosen["key"]:
        read_key_file(chosen["key"])


def _start(command: list[str], chosen: dict[str, Any]) -> NoReturn:
    """Replaces this process by the command."""
    startup, options = Path(prefix.__file__).with_name("startup"), json.dumps(chosen)
    # Some launchers pass on PYTHONPATH alone, so it carries the options, too; see sitecustomize.py.
    own = str(startup), str(startup / options.encode().hex())
    path = os.pathsep.join(filter(None, [*own, os.environ.get("PYTHONPATH")]))
    # Python ignores these, and the command would inherit that.
    for name in ("SIGPIPE", "SIGXFSZ"):
        if hasattr(signal, name):
            signal.signal(getattr(signal, name), signal.SIG_DFL)
    environment = {**os.environ, VARIABLE: options, "PYTHONPATH": path}
    try:
        os.execvpe(command[0], command, environment)
    except OSError as error:
        hint = f"; write `python {command[0]}`" if command[0].endswith(".py") else ""
        raise ConfigError(f"cannot run {brief(command[0])}: {error.strerror}{hint}") from None
