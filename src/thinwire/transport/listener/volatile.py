"""The objects that a listener keeps in its memory: those in `steps`, `notes` and `step-probes`.

They say who takes synchronous steps with whom, which no later start of the run needs to know.
A probe of the link takes the same way as these, and so needs no room on the disk.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from thinwire.base.units import format_size
from thinwire.errors import ConfigError

MAX_BYTES = 1 << 30
"""The most that a listener holds."""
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
    return is_volatile(name) and name.split("/")[-3:-1] == ["steps", "present"]


class VolatileObjects:
    """Objects by name, for any threads."""

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        """Makes an object; returns False if there is one of that name.

        Raises:
            ConfigError: there is no room for it.
        """
        with self._lock:
            room = MAX_BYTES - sum(map(len, self._objects.values()))
        held = []
        for piece in pieces:
            room -= len(piece)
            if room < 0:
                raise ConfigError(
                    f"{name} does not fit into the {format_size(MAX_BYTES)} that a listener "
                    "keeps in its memory: start the listener again"
                )
            held.append(piece)
        data = b"".join(held)
        with self._lock:
            is_new = name not in self._objects
            self._objects.setdefault(name, data)
        return is_new

    @contextmanager
    def reading(self, name: str) -> Iterator[tuple[Callable[[int, int], memoryview], int]]:
        """Gives a function that returns a range of an object, and its size."""
        data = self._objects.get(name)
        if data is None:
            raise FileNotFoundError(name)
        yield lambda low, high: memoryview(data)[low:high], len(data)

    def under(self, folder: str) -> list[str]:
        """Returns the whole names of all objects below a folder, whose name ends in a slash."""
        with self._lock:
            return [name for name in self._objects if name.startswith(folder)]

    def names(self, folder: str) -> list[str]:
        """Returns the names directly in a folder."""
        start = f"{folder.rstrip('/')}/"
        return sorted({name[len(start) :].partition("/")[0] for name in self.under(start)})

    def has(self, name: str) -> bool:
        """Returns whether there is such an object."""
        return name in self._objects

    def remove(self, name: str) -> list[str]:
        """Removes an object, or a folder with all that is in it; returns all that is gone."""
        names = self.under(name) if name.endswith("/") else []
        with self._lock:
            for each in (*names, name):
                self._objects.pop(each, None)
        return [*names, *{f"{each.rpartition('/')[0]}/" for each in names} - {name}, name]
