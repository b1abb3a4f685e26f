"""Keeps on this machine's disk which numbers it has had in runs that number their machines."""

from __future__ import annotations

import os
import socket
import zlib
from contextlib import suppress
from pathlib import Path

from thinwire_cli.join.host import Claim


def _folder(seed: int) -> Path:
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # One computer may run several machines, each with its own checkpoints.
    directory = zlib.crc32(os.getcwdb())
    return Path(cache, "thinwire", "machines", f"{seed:08x}-{directory:08x}")


def read_claims(seed: int) -> list[Claim]:
    """Returns the claims that launchers in this directory have had in a run."""
    claims = []
    for file in sorted(_folder(seed).glob("*")):
        with suppress(OSError, ValueError):
            start, host = file.read_text().split(" ", 1)
            claims.append(Claim(int(file.name), int(start), host == socket.gethostname()))
    return claims


def write_claim(seed: int, claim: Claim) -> None:
    """Remembers a claim. If that fails, the machine only gets another number next time."""
    with suppress(OSError):
        _folder(seed).mkdir(parents=True, exist_ok=True)
        (_folder(seed) / str(claim.machine)).write_text(f"{claim.start} {socket.gethostname()}")
