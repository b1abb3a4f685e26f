"""Records on this machine's disk which ports serve a run while its listener does not answer.

A *deputy* is a machine whose port serves the run in place of the listener; see join/failover.py.

    ~/.cache/thinwire/deputies/FINGERPRINT-2.ports    written by the launcher of machine 2

The first line lists the listener's addresses. The second lists the deputy's address, and the ports
that could replace the deputy. With this file, `thinwire status` and a restarted launcher can find
the run from its invitation.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from thinwire.base.encryption import SharedKey
from thinwire.base.files import make_folder, write_durably
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address


def cache_folder() -> Path:
    """Returns thinwire's folder in the user's cache."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "thinwire")


def remember_deputies(
    key: SharedKey, listeners: Sequence[Address], machine: int, deputies: Sequence[str]
) -> None:
    """Saves the HOST:PORT of each deputy that a machine knows; without any, removes its record."""
    file = cache_folder() / "deputies" / f"{key.fingerprint}-{machine}.ports"
    with suppress(OSError):
        if not deputies:
            file.unlink()
            return
        make_folder(file.parent)
        lines = " ".join(listener.target for listener in listeners), " ".join(deputies)
        write_durably(file, "\n".join(lines).encode())


def known_deputies(key: SharedKey, listener: Address) -> list[Address]:
    """Returns the ports that may stand in for a listener, the likeliest first."""
    addresses: list[Address] = []
    for file in sorted((cache_folder() / "deputies").glob(f"{key.fingerprint}-*.ports")):
        with suppress(OSError, ValueError, ConfigError):
            listeners, deputies = file.read_text("utf-8").split("\n")
            if listener.target in listeners.split():
                addresses += [
                    Address.of(f"{target}/{listener.folder}") for target in deputies.split()
                ]
    return list(dict.fromkeys(addresses))
