"""Saves on disk the machine number that this machine has in each run.

Each record is a *claim*, with which a restarted launcher gets its number back; see numbering.py.
A run is identified by its random `seed`. A claim is a file that is named after the machine number.
Its first line holds `Claim.start`, which counts the starts under that number, and the hostname.
The other lines hold the host's MAC addresses.
"""

from __future__ import annotations

import os
import socket
import zlib
from contextlib import suppress
from pathlib import Path

from thinwire.base.files import make_folder, write_durably
from thinwire.cli.addresses import hardware_addresses
from thinwire.cli.deputies import cache_folder
from thinwire.cli.join.host import Claim


def _folder(seed: int) -> Path:
    # One computer may run several machines, each with its own checkpoints.
    directory = zlib.crc32(os.getcwdb())
    return cache_folder() / "machines" / f"{seed:08x}-{directory:08x}"


def read_claims(seed: int) -> list[Claim]:
    """Returns the claims that launchers in the working directory have made in the run `seed`."""
    claims = []
    for file in sorted(_folder(seed).glob("*")):
        with suppress(OSError, ValueError):
            line, *hardware = file.read_text("utf-8").split("\n")
            start_count, host = line.split(" ", 1)
            claims.append(Claim(int(file.name), int(start_count), _is_this_host(host, hardware)))
    return claims


def _is_this_host(name: str, hardware: list[str]) -> bool:
    """Returns whether this host made a claim. A clone has the same name, but other MACs."""
    # One matching MAC address is enough, since network interfaces come and go.
    has_same_hardware = not hardware or not hardware_addresses().isdisjoint(hardware)
    return name == socket.gethostname() and has_same_hardware


def write_claim(seed: int, claim: Claim) -> None:
    """Saves a claim to disk. If that fails, the machine just gets another number next time."""
    with suppress(OSError):
        make_folder(_folder(seed))
        lines = [f"{claim.start} {socket.gethostname()}", *sorted(hardware_addresses())]
        write_durably(_folder(seed) / str(claim.machine), "\n".join(lines).encode())
