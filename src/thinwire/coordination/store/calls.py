"""The requests that a protocol's coroutines yield. A driver executes each as one store call.

A simulation can thus interrupt a coroutine at any yield, and still runs the code of a real worker.
The answer is the value of the yield, as in `names = yield Names("rounds")`; see driver.py.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

from thinwire.base.host import Bytes
from thinwire.errors import TransportError

MIN_POLL = 0.02
MAX_POLL = 5.0
"""The range of seconds between two polls of a worker that waits."""
VISIBILITY_TIMEOUT = 10.0
"""Seconds after which an object that should be there counts as missing."""
REMINDER_INTERVAL = 60.0
"""The seconds between two warnings about the same wait."""


class Stopped(TransportError):
    """Raised in a coroutine, in place of an answer, once its machine has been told to stop."""


class Offline(Stopped):
    """Raised like `Stopped`, when the machine continues training without its store."""


@dataclass(frozen=True)
class Create:
    """Requests that an object be created; the answer is False if that name already exists."""

    name: str
    data: bytes | tuple[Bytes, ...]
    """The object, or its pieces in order."""
    waits_for_room: bool = True
    """Whether a full disk is retried like an outage; otherwise the answer is False."""


@dataclass(frozen=True)
class Get:
    """Requests objects by name; the answer is a list, with None for each missing object."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Names:
    """Requests the names of the entries in a folder."""

    folder: str


@dataclass(frozen=True)
class Remove:
    """Requests the removal of objects, as in `Store.remove`; the answer is whether it succeeded."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Probe:
    """Requests a test of whether the store refuses to create an object twice, using `name`."""

    name: str


@dataclass(frozen=True)
class Bind:
    """Requests that encrypted objects be valid only in this run; see `Store.bind`."""

    run: str
    but: tuple[str, ...]


@dataclass(frozen=True)
class FreeBytes:
    """Requests the free space on the store's disk, in bytes; the answer is None if unknown."""


@dataclass(frozen=True)
class Pause:
    """Requests a sleep of `seconds`; the answer is the current time, in seconds."""

    seconds: float


StoreOp = Create | Get | Names | Remove | Probe | Bind | FreeBytes | Pause
type StoreCoroutine[R] = Generator[StoreOp, Any, R]


def unless_stopped[R](coroutine: StoreCoroutine[R]) -> StoreCoroutine[R | None]:
    """Returns the result of a coroutine; None if the machine stops before the coroutine ends."""
    try:
        return (yield from coroutine)
    except Stopped:
        return None


def now() -> StoreCoroutine[float]:
    """Returns the driver's monotonic clock, in seconds."""
    seconds: float = yield Pause(0)
    return seconds


def next_poll(waited: float, longest: float = MAX_POLL) -> Pause:
    """Returns the pause after so many seconds of a wait, which lengthens it by about a tenth.

    Example:
        >>> [next_poll(waited, longest=1.0).seconds for waited in (0, 2, 60)]
        [0.02, 0.22, 1.0]
    """
    return Pause(min(longest, MIN_POLL + waited / 10))


def get(name: str) -> StoreCoroutine[bytes | None]:
    """Returns one object, or None if it is not there."""
    data: bytes | None = (yield Get((name,)))[0]
    return data


def replace_object(name: str, data: bytes) -> StoreCoroutine[None]:
    """Stores an object that only this machine writes, in place of any earlier one."""
    # A reader finds nothing between `Remove` and `Create`, so an identical object is left alone.
    if not (yield Create(name, data)) and (yield from get(name)) != data:
        yield Remove((name,))
        yield Create(name, data)
