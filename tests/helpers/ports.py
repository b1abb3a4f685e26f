"""A port for a process that listens only seconds after it was started."""

from __future__ import annotations

import contextlib
import random
import socket

# Below the ports that the system hands out, which another process could get in those seconds.
UNASSIGNED = range(15_000, 29_000)


def free_port() -> int:
    """Returns a port of loopback on which nothing listens."""
    for port in random.SystemRandom().sample(UNASSIGNED, 100):
        with socket.socket() as trial, contextlib.suppress(OSError):
            trial.bind(("127.0.0.1", port))
            return port
    raise OSError(f"100 ports of {UNASSIGNED} are all in use")
