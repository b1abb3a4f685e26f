"""Reads the place of a run, for all commands: a folder, a URL, or a listener's HOST:PORT."""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.location import locate, shown
from thinwire.base.text import brief
from thinwire.errors import ConfigError
from thinwire.port.address import HOST_AND_PORT, SCHEME, Address

Place = Annotated[
    str,
    typer.Argument(
        metavar="PLACE",
        help="What the machines give to --join: a folder, a URL, or a listener's HOST:PORT.",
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
        ConfigError: it looks like an address, but is none.

    Example:
        >>> place_of("10.0.0.1:7077"), place_of("s3://team/run/")
        ('thinwire://10.0.0.1:7077', 's3://team/run')
    """
    first = re.split(r"[/\\]", text)[0]
    if not text:
        raise ConfigError("the place is empty: give a folder, a URL, or a listener's HOST:PORT")
    if os.path.isdir(text) or re.fullmatch("[a-zA-Z]:", first):
        return str(locate(text))
    if HOST_AND_PORT.fullmatch(first) or text.startswith(SCHEME):
        return str(Address.of(text))
    place = locate(text)
    if isinstance(place, str) and not _OTHER_SCHEME.fullmatch(place):
        return place
    is_host = _HOST.fullmatch(first) or text == socket.gethostname()
    if isinstance(place, str) or (is_host and not os.path.exists(first)):
        hidden = re.sub(r"(?<=:)[^/]+(?=@)", "***", shown(text))
        raise ConfigError(
            f"{brief(hidden)} is no address: write HOST:PORT, without a user's name or a scheme, "
            "and with an IPv6 address in brackets. If you mean a folder, put ./ before it"
        )
    return str(place)


def may_be_host(text: str) -> bool:
    """Returns whether a place that was read as a folder could be a host without its port."""
    return bool(re.fullmatch(r"\w[\w.-]*", text)) and not os.path.exists(text)
