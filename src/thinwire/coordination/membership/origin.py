"""Refuses a machine that has loaded the checkpoint of another run, with any kind of steps.

    machines/origins/0/2    the `Origin` with which machine 2 has begun the script's optimizer 0

A checkpoint records its origin: the seed of the run that trained it from the start. A run that
begins from a checkpoint inherits that origin. The lowest-numbered machine defines the run's origin.

A `StoreCoroutine` yields requests such as `Names` and `Get`, and a driver sends back the answers.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from thinwire.coordination.machine.channel import RUNNING, Channel
from thinwire.coordination.membership.arrival import MIN_WAIT
from thinwire.coordination.membership.rendezvous import START_TIMEOUT
from thinwire.coordination.membership.standby import POLL_INTERVAL
from thinwire.coordination.store.calls import (
    Get,
    Names,
    StoreCoroutine,
    next_poll,
    now,
    replace_object,
)
from thinwire.coordination.store.layout import DEFAULT_WAIT, numbers
from thinwire.errors import ConfigError

ORIGINS = "machines/origins"


class Origin(NamedTuple):
    """Where a machine's model comes from.

    Args:
        name: the origin in the machine's checkpoint; "" without a checkpoint that names a run.
        is_plain: whether the machine has a checkpoint that names no run, such as a checkpoint
            saved without thinwire.
    """

    name: str = ""
    is_plain: bool = False


@dataclass(frozen=True)
class OriginCheck:
    """Checks the origin of one optimizer's checkpoint against the run's origin.

    Args:
        machine: this machine's number.
        optimizer: the optimizer's number within the script.
        seed: the run's seed.
        channel: the channel to the launcher; None if this host has no launcher.
        name_in_rounds: returns the origin in the settings of the run's rounds; None if the run has
            no rounds. Earlier releases stored the origin only there, or "" if it was unknown.
    """

    machine: int
    optimizer: int
    seed: int
    channel: Channel | None
    name_in_rounds: Callable[[], str | None]

    def admit(self, origin: Origin, may_wait: bool = True) -> StoreCoroutine[str]:
        """Checks and stores this machine's origin, and returns the name for its checkpoints.

        Args:
            origin: the origin of this machine's model.
            may_wait: whether to wait, if necessary, for the first machine to store its origin.

        Raises:
            ConfigError: this machine's checkpoint belongs to another run.
        """
        is_foreign = origin.name not in ("", name_of_run(self.seed))
        stored = yield from self._read(awaits_first=may_wait and (is_foreign or origin.is_plain))
        if not stored and (yield Names("states")):
            # The run has a stored state but no origins, so an earlier release has begun it. That
            # release may have left out the name.
            origin = origin._replace(is_plain=True)
        # A machine that has been the run's only machine so far may change the origin.
        is_first = all(machine > self.machine for machine in stored) or {*stored} == {self.machine}
        names = [] if is_first else [other_origin.name for other_origin in stored.values()]
        if (is_first or is_foreign) and (name_in_rounds := self.name_in_rounds()) is not None:
            names.insert(0, name_in_rounds)
        may_match = "" in names or origin.name in names  # "" is an unknown origin.
        is_from_other_run = is_foreign and bool(names) and not may_match
        # A script may save its optimizer in a way that drops the origin, and resume from that. So a
        # plain checkpoint is refused only on a new machine, and if no other machine has one.
        is_new = not is_first and self.machine not in stored
        is_only_plain = origin.is_plain and is_new and not any(o.is_plain for o in stored.values())
        if is_from_other_run or is_only_plain:
            raise ConfigError(
                "this machine has loaded a checkpoint of another run, not of the run that it is "
                "joining. Start it without that checkpoint, or copy the checkpoint to all machines "
                "and start a new run in a new folder"
            )
        name = next(filter(None, [origin.name, *names]), name_of_run(self.seed))
        if (admitted := origin._replace(name=name)) != stored.get(self.machine):
            path = f"{ORIGINS}/{self.optimizer}/{self.machine}"
            yield from replace_object(path, json.dumps(admitted).encode())
        return name

    def _read(self, awaits_first: bool) -> StoreCoroutine[dict[int, Origin]]:
        """Returns the origins that the machines have stored, ordered by machine number."""
        folder = f"{ORIGINS}/{self.optimizer}"
        start_time = yield from now()
        while True:
            machines = numbers((yield Names(folder)))
            waited = (yield from now()) - start_time
            lowest = min([*machines, self.machine])
            if not awaits_first or self.machine in machines or not self._expects(lowest, waited):
                break
            yield next_poll(waited, POLL_INTERVAL)
        objects = yield Get(tuple(f"{folder}/{machine}" for machine in machines))
        stored = {}
        for machine, data in zip(machines, objects, strict=True):
            with suppress(ValueError, TypeError):
                name, is_plain = json.loads(data or b"")
                stored[machine] = Origin(str(name), bool(is_plain))
        return stored

    def _expects(self, below: int, waited: float) -> bool:
        """Returns whether a machine with a number under `below` has yet to store its origin."""
        if self.channel is None:
            return below > 0 and waited < DEFAULT_WAIT
        peers = self.channel.view().peers
        is_coming = any(m < below and peer.state in RUNNING for m, peer in peers.items())
        # A launcher needs a heartbeat to learn of another machine.
        is_unknown = any(m not in peers for m in range(below)) and waited < MIN_WAIT
        return is_unknown or (is_coming and waited < START_TIMEOUT)


def name_of_run(seed: int) -> str:
    """Returns the origin of a run that has begun without any checkpoint."""
    return f"{seed:08x}"
