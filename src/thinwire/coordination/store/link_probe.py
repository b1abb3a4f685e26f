"""Measures a machine's link to a store, by transferring temporary objects of growing size.

A `StoreCoroutine` yields requests such as `Create`, and a driver executes them on the store.
"""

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
    """Measures the link's round-trip time, and its speed in each direction.

    Args:
        prefix: the prefix of the probe objects' names; no other process may use it.
        sizes: at least two object sizes, in ascending order. On a slow link the largest sizes are
            skipped.
        noise: returns the given number of random bytes, which no tunnel can compress.
        connections: returns the number of times that the store has connected.
        seconds: the probe ends once a transfer takes this much longer than the previous transfer.
    """
    round_trips = []
    for _ in range(PINGS):
        start_time = yield from now()
        yield from get(prefix)  # No object has this name, so the answer carries no data.
        round_trips.append((yield from now()) - start_time)
    round_trip = min(round_trips)
    up: list[Timing] = []
    down: list[Timing] = []
    names: list[str] = []
    for size in sizes:
        for attempt in range(ATTEMPTS):
            names.append(f"{prefix}.{size}.{attempt}")
            data = noise(size)
            connected = connections()
            start_time = yield from now()
            yield Create(names[-1], data)
            written_at = yield from now()
            # A `PortStore` opens more connections for its first large object, which takes many
            # round trips. Such a timing is repeated.
            if connections() == connected:
                break
        yield from get(names[-1])
        up.append(Timing(size, written_at - start_time))
        down.append(Timing(size, (yield from now()) - written_at))
        if probe_is_done(up, round_trip, seconds) or probe_is_done(down, round_trip, seconds):
            break
    yield Remove(tuple(names))
    return MeasuredLink(round_trip, probed_per_byte(up), probed_per_byte(down))
