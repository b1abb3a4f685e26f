"""`thinwire invite`, and the files by which a listener's invitation survives its restarts.

Their names begin with a dot, so the listener does not serve them.
"""

from __future__ import annotations

import os
import shlex
import socket
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.encryption import make_key_file, read_key_file
from thinwire.base.log import LOG
from thinwire.base.network import address_towards, interfaces, is_loopback
from thinwire.errors import ConfigError
from thinwire.port.address import Address
from thinwire_cli.invitation import VARIABLE, Invitation

KEY_FILE = ".key"
ADDRESS_FILE = ".address"
WILDCARD_HOSTS = {"0.0.0.0": "127.0.0.1", "[::]": "localhost"}
"""Maps each wildcard address to a loopback address at which this machine reaches itself."""
ELSEWHERE = "192.0.2.1"
"""An address for documentation, which only serves to look up the default route."""


def invite(
    folder: Annotated[
        Path | None,
        typer.Argument(help="The listener's folder; by default the one thinwire-run-PORT here."),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Where other machines reach the listener, if its port is remapped or tunnelled.",
        ),
    ] = None,
) -> None:
    """Print the invitation of this machine's run, with which others join it.

    THINWIRE_JOIN=INVITATION thinwire run python train.py

    It holds the run's key: whoever has it can read and change the model.
    """
    found = invitation_in(folder or _run_folder_here())
    typer.echo(found.text if address is None else replace(found, address=Address.of(address)).text)


def _run_folder_here() -> Path:
    """Returns the one listener's folder in the working directory; else raises a ConfigError."""
    folders = sorted(path for path in Path().glob("thinwire-run-*") if path.is_dir())
    if len(folders) != 1:
        raise ConfigError(
            f"{len(folders) or 'no'} folders here are named thinwire-run-PORT: give the listener's"
        )
    return folders[0]


def invitation_in(folder: Path) -> Invitation:
    """Returns that of a listener's folder; raises a ConfigError if it has none."""
    try:
        address = Address.of((folder / ADDRESS_FILE).read_text(errors="replace").strip())
    except OSError as error:
        raise ConfigError(
            f"{folder} has no invitation ({error.strerror}). `thinwire run --listen PORT` makes "
            "one, unless it is given --key"
        ) from None
    return Invitation(address, read_key_file(folder / KEY_FILE).secret)


def key_of_listener(folder: Path, listen: Address, given: Invitation | None) -> Path:
    """Returns the key file in a listener's folder, after making it if the run is new.

    A listener that replaces a lost one is `given` that one's invitation, and takes its key.
    """
    file = folder / KEY_FILE
    try:
        if not file.exists():
            if given is None and (folder / "machines").exists():
                raise ConfigError(
                    f"the run in {folder} has no key of its own: give the --key with which it "
                    "began. For a new run, name another folder with --join"
                )
            if not folder.exists():
                folder.mkdir(parents=True)
                (folder / ".gitignore").write_text("*\n")  # It may lie in the user's repository.
            make_key_file(file, os.urandom if given is None else lambda _: given.secret)
        (folder / ADDRESS_FILE).write_text(f"{reachable(listen).target}\n")
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be written: {error.strerror}. Name another folder with --join"
        ) from None
    return file


def reachable(listen: Address) -> Address:
    """Returns the address at which other machines most likely reach a listener."""
    if listen.host not in WILDCARD_HOSTS:
        return listen
    with suppress(ConfigError):
        return replace(listen, host=address_towards(ELSEWHERE))
    own = sorted(
        (a for each in interfaces().values() for a in each if ":" not in a), key=is_loopback
    )
    return replace(listen, host=own[0] if own else socket.gethostname())


def show_invitation(folder: Path, options: list[str]) -> None:
    """Tells the user how others join. Only a terminal gets the secret, and never the logger."""
    invitation = invitation_in(folder)
    prefix = shlex.join(["thinwire", "run", *options])
    text = f"to add a machine that reaches {invitation.address.target}, put this before its command"
    if sys.stderr.isatty():
        LOG.info("%s, and keep it secret:", text)
        print(f"  {VARIABLE}={invitation.text} {prefix}", file=sys.stderr, flush=True)
    else:
        command = shlex.join(
            ["thinwire", "invite", min(os.path.relpath(folder), str(folder), key=len)]
        )
        LOG.info(
            "%s, with the invitation that `%s` prints here:\n  %s=... %s",
            text,
            command,
            VARIABLE,
            prefix,
        )
