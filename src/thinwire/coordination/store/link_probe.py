"""Measures a machine's link to a store, by objects of growing size that it removes again."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from thinwire.algorithm.routes import MeasuredLink
from thinwire.algorithm.waits import PROBE_SECONDS, Timing, probe_is_done, probed_per_byte
from thinwire.coordination.store.calls import Create, Remove, StoreCoroutine, get, now

PINGS = 3
ATTEMPTS = 2


def probe_link(
    prefix: str,
    sizes: Sequence[int],
    noise: Callable[[int], bytes],
    connections: Callable[[], int],
    seconds: float = PROBE_SECONDS,
) -> StoreCoroutine[MeasuredLink]:
    """Returns the round trip, and the speed in each direction.

    Args:
        prefix: for the names of its objects; no other process may have it.
        sizes: of the objects, ascending; at least two. On a slow link it leaves out the last ones.
        noise: returns so many random bytes, which no tunnel can compress.
        connections: returns how often the store has connected.
        seconds: it ends after a transfer that has taken so much longer than the one before it.
    """
    trips = []
    for _ in range(PINGS):
        began = yield from now()
        yield from get(prefix)
        trips.append((yield from now()) - began)
    trip = min(trips)
    up: list[Timing] = []
    down: list[Timing] = []
    names: list[str] = []
    for size in sizes:
        for attempt in range(ATTEMPTS):
            names.append(f"{prefix}.{size}.{attempt}")
            data = noise(size)
            connected = connections()
            began = yield from now()
            yield Create(names[-1], data)
            written = yield from now()
            # A port opens more connections for its first large object, which takes many trips.
            if connections() == connected:
                break
        yield from get(names[-1])
        up.append(Timing(size, written - began))
        down.append(Timing(size, (yield from now()) - written))
        if probe_is_done(up, trip, seconds) or probe_is_done(down, trip, seconds):
            break
    yield Remove(tuple(names))
    return MeasuredLink(trip, probed_per_byte(up), probed_per_byte(down))
