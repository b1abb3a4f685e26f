"""The objects that a listener keeps in its memory: those in `steps`, `notes` and `step-probes`.

They record which machines take synchronous steps together, which no later start of the run needs.
Link probes are kept in memory in the same way, so they need no disk space.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from thinwire.base.units import format_size
from thinwire.errors import ConfigError

MAX_BYTES = 1 << 30
"""The maximum number of bytes that a listener keeps in memory."""
_VOLATILE = re.compile(r"([^/]+/)?(steps|notes|step-probes)(/.*)?")


def is_volatile(name: str) -> bool:
    """Returns whether an object or a folder lives in memory.

    Example:
        >>> is_volatile("training-1/steps/bids"), is_volatile("states/8.a1")
        (True, False)
    """
    return bool(_VOLATILE.fullmatch(name))


def is_ephemeral(name: str) -> bool:
    """Returns whether an object is removed when the session that has created it ends."""
    # These are the objects directly in steps/present/, which show that a machine is connected.
    return is_volatile(name) and name.split("/")[-3:-1] == ["steps", "present"]


class VolatileObjects:
    """A thread-safe collection of in-memory objects, keyed by name."""

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        """Creates an object from its pieces; returns False if the name already exists.

        Raises:
            ConfigError: the object does not fit within `MAX_BYTES`.
        """
        with self._lock:
            free_bytes = MAX_BYTES - sum(map(len, self._objects.values()))
        received = []
        for piece in pieces:
            free_bytes -= len(piece)
            if free_bytes < 0:
                raise ConfigError(
                    f"{name} does not fit into the {format_size(MAX_BYTES)} that a listener "
                    "keeps in its memory: start the listener again"
                )
            received.append(piece)
        data = b"".join(received)
        with self._lock:
            is_new = name not in self._objects
            self._objects.setdefault(name, data)
        return is_new

    @contextmanager
    def reading(self, name: str) -> Iterator[tuple[Callable[[int, int], memoryview], int]]:
        """Yields a function that reads a byte range of an object, and the object's size."""
        data = self._objects.get(name)
        if data is None:
            raise FileNotFoundError(name)
        yield lambda low, high: memoryview(data)[low:high], len(data)

    def under(self, folder: str) -> list[str]:
        """Returns the full names of all objects below `folder`, which must end in a slash."""
        with self._lock:
            return [name for name in self._objects if name.startswith(folder)]

    def names(self, folder: str) -> list[str]:
        """Returns the names directly in a folder."""
        start = f"{folder.rstrip('/')}/"
        return sorted({name[len(start) :].partition("/")[0] for name in self.under(start)})

    def has(self, name: str) -> bool:
        """Returns whether an object with this name exists."""
        return name in self._objects

    def remove(self, name: str) -> list[str]:
        """Removes an object, or a folder with all its contents; returns the removed names."""
        names = self.under(name) if name.endswith("/") else []
        with self._lock:
            for child in (*names, name):
                self._objects.pop(child, None)
        subfolders = {f"{child.rpartition('/')[0]}/" for child in names} - {name}
        return [*names, *subfolders, name]
