"""Parses a run's *place*, for all commands.

The place is where the run is stored: a folder, an object store's URL, or a listener's HOST:PORT.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.encryption import read_key_file
from thinwire.base.location import locate, shown
from thinwire.base.text import brief
from thinwire.cli.deputies import known_deputies
from thinwire.cli.invitation import (
    VARIABLE,
    Invitation,
    looks_like_invitation,
    take_from_environment,
)
from thinwire.cli.listener_key import ADDRESS_FILE
from thinwire.cli.old_runs import OLD
from thinwire.cli.reach import find_listener
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import HOST_AND_PORT, SCHEME, Address

PlaceOrHere = Annotated[
    str | None,
    typer.Argument(
        metavar="[PLACE]",
        envvar=VARIABLE,
        help="The run's folder, its bucket's URL, or its listener's HOST:PORT. The default is the "
        "invitation in the environment variable, or else ./thinwire-run-PORT.",
    ),
]
Key = Annotated[Path | None, typer.Option(help="The run's key file, if it has one.")]
_HOST = re.compile(
    r"""localhost([\W_].*)?
    | \d{1,3}(\.\d+){2,}(\W.*)?     # IPv4
    | .*[:@].* | \[.*\].*           # a wrong port, a user's name, IPv6
    | ([\w-]+\.){2,}[a-z]{2,}       # a name in a domain
    | [\w-]+\.(com|net|org|io|ai|edu|gov|dev|cloud|local|lan|internal|example)
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_OTHER_SCHEME = re.compile(r"(tcp|grpc|https?)://[^/]*")


def place_of(text: str) -> str:
    """Returns an absolute folder, a URL, or a listener's "thinwire://HOST:PORT".

    Raises:
        ConfigError: the text looks like an address, but is not a valid one.

    Example:
        >>> place_of("10.0.0.1:7077"), place_of("s3://team/run/")
        ('thinwire://10.0.0.1:7077', 's3://team/run')
    """
    first_part = re.split(r"[/\\]", text)[0]
    if not text:
        raise ConfigError("the place is empty: give a folder, a URL, or a listener's HOST:PORT")
    if looks_like_invitation(text):
        raise ConfigError(
            f"other users can read a command's arguments: put the invitation in {VARIABLE}"
        )
    if os.path.isdir(text) or re.fullmatch("[a-zA-Z]:", first_part):
        return str(locate(text))
    if HOST_AND_PORT.fullmatch(first_part) or text.startswith(SCHEME):
        return str(Address.of(text))
    place = locate(text)
    if isinstance(place, str) and not _OTHER_SCHEME.fullmatch(place):
        return place
    is_host = _HOST.fullmatch(first_part) or text == socket.gethostname()
    if isinstance(place, str) or (is_host and not os.path.exists(first_part)):
        redacted = re.sub(r"(?<=:)[^/]+(?=@)", "***", shown(text))
        raise ConfigError(
            f"{brief(redacted)} is not a valid address: write HOST:PORT, without a user's name or "
            "a scheme, and with an IPv6 address in brackets. If you mean a folder, put ./ before it"
        )
    return str(place)


def run_folder_here() -> Path:
    """Returns the only listener folder in the working directory, or raises a ConfigError."""
    candidates = Path().glob("thinwire-run-*")
    folders = sorted(path for path in candidates if path.is_dir() and OLD not in path.name)
    if len(folders) != 1:
        raise ConfigError(
            f"{len(folders) or 'no'} folders here are named thinwire-run-PORT: pass the listener's "
            "folder as an argument"
        )
    return folders[0]


def may_be_host(text: str) -> bool:
    """Returns whether a place that was read as a folder could be a host without its port."""
    return bool(re.fullmatch(r"\w[\w.-]*", text)) and not os.path.exists(text)


@contextmanager
def place_and_key(text: str | None, key: Path | None) -> Iterator[tuple[str, Path | None]]:
    """Yields a run's place and key file, given the user's PLACE and `--key`.

    Missing values come from an invitation, or from the key file in a listener's folder.
    """
    if text == os.environ.get(VARIABLE):
        text = None  # Never parse even a damaged invitation as a place: errors would print it.
    if text is not None and looks_like_invitation(text):
        invitation: Invitation | None = Invitation.read(text)
        text = None
    else:
        is_listener = text is None or place_of(text).startswith(SCHEME)
        invitation = take_from_environment() if is_listener and key is None else None
    if invitation is not None:
        with invitation.key_file() as file:
            addresses = invitation.addresses if text is None else [Address.of(place_of(text))]
            yield _serving_port(addresses, file), file
        return
    if text is None:
        raise ConfigError(f"with --key, give the run's PLACE, and not only {VARIABLE}")
    where = place_of(text)
    folder = Path(f"thinwire-run-{Address.of(where).port}" if where.startswith(SCHEME) else where)
    if key is None and "://" not in where.removeprefix(SCHEME):
        # The folder of a later optimizer or training lies inside the run's.
        files = (directory / KEY_FILE for directory in (folder, *folder.parents[:2]))
        key = next((f for f in files if os.path.isfile(f.with_name(ADDRESS_FILE))), None)
    if key is not None and where.startswith(SCHEME):
        text = _serving_port([Address.of(where)], key)
    yield text, key


def _serving_port(listeners: Sequence[Address], key: Path) -> str:
    """Returns the place of a listener, or of the deputy that a launcher on this machine uses."""
    deputies = known_deputies(read_key_file(key), listeners[0])
    address = listeners[0]
    if deputies or len(listeners) > 1:
        address = find_listener(listeners, key, 0.0, deputies)
    return str(address).removeprefix(SCHEME)
