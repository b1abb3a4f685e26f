"""Normalizes a folder or URL that a user gives, and displays it without secrets."""

from __future__ import annotations

import os
import re
from pathlib import Path

from thinwire.errors import ConfigError

HIDDEN = "***"
_CACHES = re.compile(r"^((simplecache|filecache|blockcache|cached)::)+")
_LOST_SLASH = re.compile(r"((?:\w+::)*[a-zA-Z][\w+]+):[/\\](?![/\\])(.*)", re.DOTALL)
_PASSWORD = re.compile(r"://?[^:/]*:(.+)@")
_QUERY = re.compile(r"\?(\w+=.*)")


def locate(where: str | Path) -> Path | str:
    """Returns an absolute path or a URL, which stays valid whatever the program does later.

    A cache in front of a URL is left out, since it would hide what other machines write.

    Raises:
        ConfigError: the name holds a variable that is not set, or a URL was joined to a folder.

    Example:
        >>> locate(Path("s3://bucket/run")), locate("simplecache::s3://bucket/run/")
        ('s3://bucket/run', 's3://bucket/run')
    """
    text = _CACHES.sub("", str(where))
    if "://" not in text and (lost := _LOST_SLASH.fullmatch(text)):
        # `Path` has collapsed the two slashes into one.
        root = "/" if lost[1] in ("file", "local") else ""
        text = f"{lost[1]}://{root}{lost[2].replace(os.sep, '/')}"
    if "://" in text and not text.startswith(("file://", "local://")):
        return text if text.endswith("://") else text.rstrip("/")
    text = text.removeprefix("file://").removeprefix("local://")
    text = os.path.expanduser(os.path.expandvars(text) if text.startswith("$") else text)
    if text.startswith("$"):
        raise ConfigError(f"{text}: this variable is not set; set it, or give the folder itself")
    path = Path(text).absolute()
    if protocols := [part[:-1] for part in path.parts if re.fullmatch(r"\w\w+:", part)]:
        from fsspec import available_protocols

        if protocols[0] in available_protocols():
            raise ConfigError(
                f"{shown(path)} is a URL that was joined to a folder; give the URL as a string, "
                f"which begins with {protocols[0]}://"
            )
    return path


def shown(where: str | Path) -> str:
    """Returns a folder or URL for a log or an error: without its password and its query.

    Example:
        >>> shown("sftp://me:p@ss@files/run"), shown("az://runs/a?sig=c2ln")
        ('sftp://me:***@files/run', 'az://runs/a?***')
    """
    text = str(where)
    for pattern in (_PASSWORD, _QUERY) if ":/" in text else ():
        if found := pattern.search(text):
            text = text[: found.start(1)] + HIDDEN + text[found.end(1) :]
    return text


def secrets_in(url: str) -> list[str]:
    """Returns the secrets that `shown` hides, in every form that a client's error may quote."""
    whole = [found[1] for pattern in (_PASSWORD, _QUERY) if (found := pattern.search(url))]
    # A client that misreads a password with a slash quotes a piece of it.
    pieces = [piece for text in whole for piece in re.split("[/@?#&]", text) if len(piece) > 2]
    plain = [re.sub("%([0-9a-fA-F]{2})", lambda code: chr(int(code[1], 16)), s) for s in whole]
    return [*whole, *plain, *pieces]
