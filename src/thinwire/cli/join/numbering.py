"""Assigns a machine its number, unless the user has set it.

Each start creates the object `machines/starts/NUMBER/START`, which only one launcher can do. A
machine saves NUMBER and START on its disk, and later claims the next start of that number. So if a
disk is cloned, only one of the copies gets the number.
"""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import ENDED
from thinwire.cli.join.host import Claim
from thinwire.cli.join.registry import STARTS, Registry
from thinwire.errors import ConfigError


def take_number(registry: Registry, remembered: Sequence[Claim], first: int) -> Claim:
    """Claims a machine number that no running machine has, and returns the claim.

    It tries a number that this machine had before, then one that was never used, and then the
    number of the machine that left longest ago.

    Args:
        registry: a registry that has already polled the run.
        remembered: the claims on this machine's disk.
        first: the lowest number to assign; 1 if a listener is machine 0.

    Raises:
        ConfigError: the run is full.
    """
    for claim in sorted(remembered, key=lambda c: not c.is_of_host):  # This host's come first.
        machine = claim.machine
        seen = registry.seen.get(machine)
        has_ended = seen is not None and seen.heartbeat.state in ENDED
        # If this disk is a clone, the original machine may still be running with its link down.
        is_own = claim.is_of_host or has_ended
        if not (is_own and first <= machine < registry.N):
            continue
        is_latest = registry.last_start(machine) <= claim.start
        is_free = is_latest and not registry.alive([machine], timing.TAKEOVER_TIMEOUT)
        if is_free and registry.claim(machine, claim.start + 1):
            return Claim(machine, claim.start + 1)
    numbers = range(first, registry.N)
    used_numbers = registry.call(lambda: registry.store.names(STARTS))
    for machine in numbers:
        is_new = str(machine) not in used_numbers and machine not in registry.seen
        if is_new and registry.claim(machine, 1):
            return Claim(machine, 1)
    # Over weeks, more machines may come and go than there are numbers.
    starts = {machine: registry.last_start(machine) for machine in numbers}
    alive = registry.alive(numbers, timing.TAKEOVER_TIMEOUT, every=True)
    departed = {m: seen for m, seen in registry.seen.items() if m in numbers and m not in alive}
    for machine in sorted(departed, key=lambda machine: departed[machine].heartbeat.time):
        start = starts[machine]
        # A later start without a heartbeat means that a launcher is just taking this number.
        if departed[machine].version.start == start and registry.claim(machine, start + 1):
            return Claim(machine, start + 1)
    raise ConfigError(
        f"the run in {registry.store} is full: it has {registry.N} machines. Stop one of them; a "
        "larger run needs --machines N on its first machine"
    )
