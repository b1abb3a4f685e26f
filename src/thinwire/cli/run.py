"""`thinwire run`: starts a command, whose script then trains with other machines.

This file declares the options, and chooses one of the modes in cli/modes/. In every mode, thinwire
and its options reach the script through environment variables.
"""

from __future__ import annotations

import os
import re
import shutil
from itertools import takewhile
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from thinwire.base.command import SETTINGS
from thinwire.base.text import brief
from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.invitation import take_from_environment
from thinwire.cli.modes.checks import check_settings
from thinwire.cli.modes.ddp import run_in_ddp_mode
from thinwire.cli.modes.request import RunRequest
from thinwire.cli.script_options import ScriptOptions
from thinwire.errors import ConfigError

PARSING = {"allow_interspersed_args": False}
"""Everything after the command's name belongs to the command."""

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
            "With --batch keep, they shard the data of a script whose steps cannot be split.",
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
    continues: Annotated[
        bool,
        typer.Option(
            "--continue",
            help="Go on from the state that the stopped run has stored. Your script then passes "
            "through the earlier steps without training. By default it starts as it would on one "
            "machine: from its own checkpoint, or from the beginning.",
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
            "steps (local steps), which give a different model. The default is gradients, but "
            "updates for Slurm, numbered machines, a folder or a bucket.",
            rich_help_panel=TRAINING,
        ),
    ] = None,
    batch: Annotated[
        str | None,
        typer.Option(
            metavar="split|keep",
            help="split divides each batch in the loader, so the script sees only a part. keep "
            "shards the data, and is the default for numbered machines. Otherwise, only the "
            "model's calls are divided.",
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
    script = ScriptOptions.parse(
        preset=preset,
        H=H,
        values=values or (),
        ranks_per_worker=ranks_per_worker,
        key=key,
        log=log,
        max_bandwidth=max_bandwidth,
    )
    for name, value in (("--machines", machines), ("--machine", machine), ("--key", key)):
        if hosts is not None and value is not None:
            raise ConfigError(f"--hosts counts and invites its machines itself; leave out {name}")
    _check_place_of_hosts(command, hosts)
    request = RunRequest(
        command=command,
        script=script,
        hosts=HostOptions.parse(hosts, send, env),
        listen=listen,
        join=join,
        machines=machines,
        fresh=fresh,
        continues=continues,
        sync=sync,
        batch=batch,
        own_data=own_data,
        restart=restart,
        machine=machine,
        speed=speed,
        key=key,
        min_bits=min_bits,
        peer_port=peer_port,
        no_peer_port=no_peer_port,
        H=H,
        values=values or (),
    )
    if dry_run:
        _list_workspace(request)
    _dispatch(request)


def _check_place_of_hosts(command: list[str], hosts: str | None) -> None:
    """Raises a ConfigError if a host has become the command's program."""
    words = [*takewhile(lambda word: not shutil.which(word), command)]
    are_hosts = all(re.fullmatch(r"\w[\w@.:~/,-]*", w) and not os.path.exists(w) for w in words)
    if hosts is not None and 0 < len(words) < len(command) and are_hosts:
        names = ",".join(word.strip(",") for word in (hosts, *words))
        raise ConfigError(
            f"{brief(words[0])} is no program here. If it is a host, separate the hosts with "
            f"commas only, as in --hosts {names}"
        )


def _dispatch(request: RunRequest) -> NoReturn:
    """Runs the command in the mode that it needs."""
    # Every subcommand loads this file, so a launcher's code is imported only when it is needed.
    if request.hosts.names:
        from thinwire.cli.modes.job import requested_job, run_as_job

        if (kind := requested_job(request)) is not None:
            run_as_job(request, kind)
    invitation = take_from_environment()
    if invitation is not None or request.selects_join_mode:
        from thinwire.cli.modes.join import run_in_join_mode

        run_in_join_mode(request, invitation)
    run_in_ddp_mode(request)


def _list_workspace(request: RunRequest) -> NoReturn:
    """Prints what the hosts would get, and exits without contacting them."""
    from thinwire.cli.hosts.workspace import Workspace
    from thinwire.cli.job.outputs import earlier_outputs
    from thinwire.cli.modes.job import requested_job

    hosts = request.hosts
    if not hosts.names:
        raise ConfigError("--dry-run lists what the machines of --hosts would get; add that option")
    if request.script.preset:
        check_settings(request.script)
    included = [*hosts.included, *(earlier_outputs() if requested_job(request) else ())]
    typer.echo("\n".join(Workspace(request.command, included, hosts.variables).lines()))
    raise typer.Exit
