"""Measures the links of a new run's machines, and agrees on the stages of its first rounds.

    links/2         the `MeasuredLink` of machine 2; empty for a listener
    links/2.differs machine 2 has begun with other weights, and says so before the probes end
    links/stages    the stages of rounds 0 and 1, from the first machine that comes to round 0
    probes/         the objects of a probe, while it runs

Each object is created once. A machine that is missing only makes the estimate less exact.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from thinwire.algorithm.routes import MeasuredLink, Route
from thinwire.algorithm.waits import Wait
from thinwire.base.backoff import doubling
from thinwire.base.schedules import Stages, check_schedule
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import (
    MIN_POLL,
    Create,
    Get,
    Names,
    Pause,
    Stopped,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import DEFAULT_WAIT
from thinwire.coordination.store.link_probe import probe_link
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.rounds.mesh import RELAYED, UpdateMesh

STAGES = "links/stages"
TIMEOUT = 30.0
"""Seconds for which a machine waits for the other machines' link probes."""
MAX_POLL = 0.25
LISTENS = b"[]"


def measure_links(
    identity: MachineId,
    route: Route,
    sizes: Sequence[int],
    driver: Driver,
    mesh: UpdateMesh,
    is_running: Callable[[int], bool],
) -> StoreCoroutine[Wait | None]:
    """Probes this machine's link unless that is known, and waits a while for the other machines.

    Args:
        identity: this machine's identity.
        route: how the run's updates travel.
        sizes: the sizes of the probe's objects, in bytes.
        driver: provides the store and the random bytes.
        mesh: finds out meanwhile which machines reach each other.
        is_running: returns False for a machine that has ended.

    Returns:
        The seconds for which a round will wait; None if no link is known.
    """
    if (yield from get("lists/0")) is not None:
        # The run is under way, and a probe would share the link with its rounds.
        route = yield from _with_relayed(route)
        return _estimate_wait(
            route, (yield Get(tuple(f"links/{m}" for m in range(identity.machines))))
        )
    name = f"links/{identity.machine}"
    deadline = (yield from now()) + TIMEOUT
    stored: dict[int, bytes] = {}

    def await_links(machines: range) -> StoreCoroutine[bool]:
        pauses = doubling(MIN_POLL, MAX_POLL)
        for machine in machines:
            while machine not in stored and is_running(machine):
                data = yield from get(f"links/{machine}")
                if data is not None:
                    stored[machine] = data
                elif (yield from now()) > deadline:
                    break
                else:
                    yield from mesh.connect()
                    yield Pause(next(pauses))
        return (yield from now()) <= deadline

    if identity.listens:
        yield Create(name, LISTENS)
    elif (yield from get(name)) is None:
        # The machines take turns, since they would share the listener's link.
        takes_turns = route.kind == "listener" and route.N > 2
        is_in_time = yield from await_links(range(identity.machine if takes_turns else 0))
        if is_in_time or _estimate_wait(route, stored.values()) is None:
            noise = driver.system.random_bytes
            prefix = f"probes/{noise(4).hex()}"
            link = yield from probe_link(prefix, sizes, noise, driver.store.connections)
            yield from mesh.await_connections()
            yield Create(name, json.dumps(link).encode())
    yield from await_links(range(identity.machines))
    yield from mesh.connect()
    return _estimate_wait((yield from _with_relayed(route)), stored.values())


def _with_relayed(route: Route) -> StoreCoroutine[Route]:
    if route.kind != "listener" or route.N < 3:
        return route
    return route._replace(relayed=min(len((yield Names(RELAYED))), math.comb(route.N - 1, 2)))


def say_weights_differ(machine: int) -> Create:
    """Returns the call that tells a listener to store the model at once."""
    return Create(f"links/{machine}.differs", b"")


def some_weights_differ() -> StoreCoroutine[bool]:
    """Returns whether any machine has stored the marker of `say_weights_differ`."""
    return any(name.endswith(".differs") for name in (yield Names("links")))


def _estimate_wait(route: Route, objects: Iterable[bytes | None]) -> Wait | None:
    """Estimates a round's wait from stored links; None if no object holds a valid link."""
    links = []
    for data in objects:
        with suppress(ValueError, TypeError):
            link = MeasuredLink(*json.loads(data or b""))
            if all(0 <= number < math.inf for number in link):
                links.append(link)
    return route.wait(links) if links else None


def agree_on_stages(proposal: list[list[int]], may_choose: bool) -> StoreCoroutine[list[list[int]]]:
    """Returns the first stages that any machine has stored; `proposal` if they are damaged.

    Args:
        proposal: the stages that this machine would choose.
        may_choose: False to leave the choice to the other machines for a while.
    """
    deadline = (yield from now()) + (0.0 if may_choose else DEFAULT_WAIT)
    pauses = doubling(MIN_POLL, MAX_POLL)
    try:
        # Read first: a listener pushes the stages ahead of the first update, whereas the answer
        # to a write would queue behind that update.
        data = yield from get(STAGES)
        while data is None and (yield from now()) < deadline:
            yield Pause(next(pauses))
            data = yield from get(STAGES)
        if data is None and not (yield Create(STAGES, json.dumps(proposal).encode())):
            data = yield from get(STAGES)
    except Stopped:
        return proposal
    with suppress(ValueError, TypeError, LookupError, ConfigError):
        stages = Stages().then(json.loads(data or b""))
        check_schedule(stages)
        return stages.since(0)
    return proposal
