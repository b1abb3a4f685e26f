"""`thinwire invite`, and the key and addresses that make up a listener's invitation."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.encryption import SECRET, make_key_file, read_key_file, replace_key_file
from thinwire.base.files import NoLocks, lock, make_folder, open_lock_of_machine, write_durably
from thinwire.base.log import LOG
from thinwire.base.store import open_store
from thinwire.cli.addresses import addresses_of
from thinwire.cli.invitation import VARIABLE, Invitation
from thinwire.cli.listener_key import (
    ADDRESS_FILE,
    remember,
    replace_remembered,
    secret_of_directory,
)
from thinwire.cli.old_runs import OLD, set_aside, shortest
from thinwire.cli.place import run_folder_here
from thinwire.cli.shells import command_line, for_any_machine, quoted
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address


def invite(
    folder: Annotated[
        Path | None,
        typer.Argument(help="The listener's folder. The default is ./thinwire-run-PORT."),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Put this address in the invitation, for a port that is remapped or tunneled.",
        ),
    ] = None,
    new_key: Annotated[
        bool,
        typer.Option(
            "--new-key",
            help="Create a new key, so that earlier invitations cannot join later runs. Stop the "
            "listener first. Its run is moved aside, and keeps the old key.",
        ),
    ] = False,
) -> None:
    """Print the invitation with which other machines join this machine's run.

    On another machine, use it in a POSIX shell, in PowerShell or in cmd:

      THINWIRE_JOIN=INVITATION thinwire run python train.py
      $env:THINWIRE_JOIN='INVITATION'; thinwire run python train.py
      set "THINWIRE_JOIN=INVITATION" && thinwire run python train.py

    Keep the invitation secret: anyone who has it can read and change the model.
    It stays valid for later runs in this directory, until you pass --new-key.
    """
    folder = folder or run_folder_here()
    public_address = None if address is None else Address.of(address)
    if new_key:
        _renew_key(folder)
    invitation = invitation_in(folder)
    typer.echo(
        invitation.text
        if public_address is None
        else Invitation(public_address, invitation.secret).text
    )


def invitation_in(folder: Path) -> Invitation:
    """Returns the invitation in a listener's folder; raises a ConfigError if there is none."""
    try:
        lines = (folder / ADDRESS_FILE).read_text(errors="replace").strip().split("\n")
    except OSError as error:
        raise ConfigError(
            f"{folder} has no invitation ({error.strerror}). `thinwire run --listen PORT` makes "
            "one, unless it is given --key"
        ) from None
    first, *alternatives = map(Address.of, lines)
    return Invitation(first, read_key_file(folder / KEY_FILE).secret, tuple(alternatives))


def key_of_listener(folder: Path, listen: Address, invitation: Invitation | None) -> Path:
    """Returns the key file in a listener's folder, and creates the file if the run is new.

    A listener that replaces a lost listener receives the old `invitation`, and adopts its
    key. Any other listener reuses the key of earlier listeners in the working directory.
    """
    file = folder / KEY_FILE
    try:
        if not file.exists():
            if invitation is None and (folder / "machines").exists():
                raise ConfigError(
                    f"the run in {folder} has no key file: pass the --key that it was started "
                    "with. For a new run, name another folder with --join"
                )
            if not folder.exists():
                make_folder(folder)
                (folder / ".gitignore").write_text("*\n")  # The folder may be in a Git repository.
            secret = secret_of_directory() if invitation is None else invitation.secret
            make_key_file(file, lambda _: secret)
        remember(read_key_file(file).secret)
        targets = "".join(f"{address.target}\n" for address in addresses_of(listen))
        write_durably(folder / ADDRESS_FILE, targets.encode())
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be written: {error.strerror}. Name another folder with --join"
        ) from None
    return file


def _renew_key(folder: Path) -> None:
    """Gives a listener's folder a new key, and moves aside the run that uses the old key."""
    from thinwire.cli.join.registry import Registry

    old_secret = invitation_in(folder).secret
    new_secret = os.urandom(SECRET)
    try:
        if _is_served(folder):
            raise ConfigError(f"a listener serves {folder}: stop it before you make a new key")
        seed = Registry(open_store(folder, key=folder / KEY_FILE)).find(0)
        if seed is not None:
            old_folder = set_aside(folder, seed)
            if old_folder is None:
                raise ConfigError(f"{folder}{OLD}{seed:08x} exists: rename it, and try again")
            print(
                f"thinwire: the run is encrypted with the old key, and is kept in {old_folder}: "
                f"to return to it, give the listener --join {quoted(shortest(old_folder))}",
                file=sys.stderr,
            )
        replace_remembered(old_secret, new_secret)
        replace_key_file(folder / KEY_FILE, new_secret)
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be written: {error.strerror}") from None


def _is_served(folder: Path) -> bool:
    """Returns whether a listener holds the lock of a folder; see `transport/listener/`."""
    with suppress(NoLocks), (folder / ".lock").open("a") as file:
        return not lock(file.fileno())
    with open(open_lock_of_machine(folder)) as file:
        return not lock(file.fileno())


def show_invitation(folder: Path, options: list[str]) -> None:
    """Tells the user how to add machines. The secret goes only to a terminal, never to the log."""
    invitation = invitation_in(folder)
    prefix = ["thinwire", "run", *options]
    targets = " or ".join(address.target for address in invitation.addresses)
    text = f"to add a machine that reaches {targets}, put this before its command"
    if sys.stderr.isatty():
        LOG.info("%s, and keep it secret:", text)
        print(for_any_machine(prefix, {VARIABLE: invitation.text}), file=sys.stderr, flush=True)
    else:
        command = command_line(["thinwire", "invite", shortest(folder)])
        lines = for_any_machine(prefix, {VARIABLE: "..."})
        LOG.info("%s, with the invitation that `%s` prints here:\n%s", text, command, lines)
