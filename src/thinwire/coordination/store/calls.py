"""The requests that a bucket's coroutines yield: one store call at a time, which a driver makes.

So a simulation that interrupts them at any yield runs the code of a real worker.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, TypeVar

from thinwire.base.host import Bytes
from thinwire.errors import TransportError

R = TypeVar("R")
MIN_POLL = 0.02
MAX_POLL = 5.0
"""The range of seconds between two polls of a worker that waits."""
VISIBILITY_TIMEOUT = 10.0
"""Seconds after which an object that should be there counts as missing."""
REMINDER_INTERVAL = 60.0
"""Seconds between two warnings of one wait."""


class Stopped(TransportError):
    """Is raised in a coroutine, in place of an answer, once its machine was told to stop."""


class Offline(Stopped):
    """The same, for a machine that trains on without its store."""


@dataclass(frozen=True)
class Create:
    """Asks for an object to be made; the answer is whether there was none of that name."""

    name: str
    data: bytes | tuple[Bytes, ...]
    """The object, or its pieces in order."""
    waits_for_room: bool = True
    """Whether a full disk is retried like an outage; otherwise the answer is False."""


@dataclass(frozen=True)
class Get:
    """Asks for objects; the answer is a list with None for each that is not there."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Names:
    """Asks for the names of what is in a folder."""

    folder: str


@dataclass(frozen=True)
class Remove:
    """Asks for objects to be removed, as `Store.remove` does; the answer is whether they were."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Probe:
    """Asks whether the store refuses to create an object twice; it is tried with this name."""

    name: str


@dataclass(frozen=True)
class Bind:
    """Asks that encrypted objects are valid in this run alone; see `Store.bind`."""

    run: str
    but: tuple[str, ...]


@dataclass(frozen=True)
class FreeBytes:
    """Asks for the room on the store's disk; the answer is None if that is not known."""


@dataclass(frozen=True)
class Pause:
    """Asks to sleep for `seconds`; the answer is the current time, in seconds."""

    seconds: float


StoreOp = Create | Get | Names | Remove | Probe | Bind | FreeBytes | Pause
StoreCoroutine = Generator[StoreOp, Any, R]


def unless_stopped(coroutine: StoreCoroutine[R]) -> StoreCoroutine[R | None]:
    """Returns the result of a coroutine; None if the machine stops before it has one."""
    try:
        return (yield from coroutine)
    except Stopped:
        return None


def now() -> StoreCoroutine[float]:
    """Returns the driver's monotonic clock, in seconds."""
    seconds: float = yield Pause(0)
    return seconds


def get(name: str) -> StoreCoroutine[bytes | None]:
    """Returns one object, or None if it is not there."""
    data: bytes | None = (yield Get((name,)))[0]
    return data


def replace_object(name: str, data: bytes) -> StoreCoroutine[None]:
    """Stores an object that only this machine writes, in place of any earlier one."""
    # Between the two calls a reader finds nothing, so a text that is there already must stay.
    if not (yield Create(name, data)) and (yield from get(name)) != data:
        yield Remove((name,))
        yield Create(name, data)
