"""Waits for what another thread or process does."""

from __future__ import annotations

import time
from collections.abc import Callable

# Below a hub's default timeout of 60 s, so no test passes because the hub has dropped a worker.
PATIENCE = 20.0


def until(holds: Callable[[], object], seconds: float = PATIENCE) -> None:
    """Returns when `holds()` is true, and fails the test if it is not after so many seconds."""
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, f"still not true after {seconds:g} s"
        time.sleep(0.01)
