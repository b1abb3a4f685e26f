"""The barrier at the start of a new run, at which machines learn each other's ranks and batches.

    machines/ranks/2    the `MachineShape` of machine 2
    machines/speeds/2   the `SpeedInfo` of machine 2

Each object is created once, so a machine that returns finds the shapes with which the run began.
A `StoreCoroutine` yields requests such as `Create` and `Get`, and a driver sends back the answers.
"""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from typing import Any, NamedTuple

from thinwire.base.log import LOG
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.peers import just_ended
from thinwire.coordination.membership.start_wait import StartWait
from thinwire.coordination.membership.waits import FIRST_REMINDER
from thinwire.coordination.plans.shape import SHAPES, MachineShape
from thinwire.coordination.store.calls import (
    REMINDER_INTERVAL,
    Create,
    Get,
    StoreCoroutine,
    next_poll,
    now,
)

START_TIMEOUT = 600.0
"""The seconds after which a new run with numbered machines begins without the missing ones."""
_SHAPE = re.compile(rb"[1-9]\d{0,5}( \d{1,9} [1-9]\d{0,5}( [a-z]+(:\d{1,9}){3})?)?")
"""Matches a stored `MachineShape`. Up to format 5, the object holds only the number of ranks."""


class SpeedInfo(NamedTuple):
    """Information about a machine's speed before its first step; 0 means unknown.

    It is stored as a JSON list, so the order of the fields must not change.

    Args:
        user_speed: the value of the machine's `--speed` option.
        step_seconds: the time of one step when the machine last ran this command.
        hardware: a name for the hardware, which is the same for equally fast ranks.
        flops: the floating-point operations per second of one rank.
    """

    user_speed: float = 0.0
    step_seconds: float = 0.0
    hardware: str = ""
    flops: float = 0.0

    @staticmethod
    def read(data: bytes | None) -> SpeedInfo:
        """Parses a stored object; returns the defaults if it is missing or corrupt."""
        with suppress(ValueError, TypeError):
            speed = SpeedInfo(*json.loads(data or b""))
            numbers = (speed.user_speed, speed.step_seconds, speed.flops)
            if all(0 <= number < math.inf for number in numbers):
                return speed
        return SpeedInfo()

    def stored(self, machine: int, folder: str = "speeds") -> Create:
        """Returns the request that writes this information to the store."""
        return Create(f"machines/{folder}/{machine}", json.dumps(self).encode())


def exchange_shapes(
    identity: MachineId, shape: MachineShape, speed: SpeedInfo, channel: Channel | None, logs: bool
) -> StoreCoroutine[list[MachineShape]]:
    """Returns the shape with which each machine began; in a new run, waits for all the shapes.

    Args:
        identity: this machine's identity.
        shape: this machine's shape, which also stands in for machines that do not arrive.
        speed: the information about this machine's speed, which is stored for the other machines.
        channel: the channel to the launcher, which knows which machines have failed.
        logs: whether this process logs what it is waiting for.
    """
    names = tuple(f"{SHAPES}/{machine}" for machine in range(identity.machines))
    text = " ".join(map(str, shape)).strip().encode()

    def store_shape() -> StoreCoroutine[None]:
        if identity.machines > 1:
            yield speed.stored(identity.machine)  # First, so that it is there when the shape is.
        yield Create(names[identity.machine], text)

    yield from store_shape()
    if identity.is_elastic:  # An elastic run waits for no machine, and refuses other shapes.
        return [shape] * identity.machines
    start_time = yield from now()
    waited = 0.0
    next_reminder = FIRST_REMINDER
    start_wait = StartWait(identity.machines, logs)
    while None in (stored := (yield Get(names))):
        missing = [machine for machine, data in enumerate(stored) if data is None]
        if identity.machine in missing:  # A new listener has replaced the one that had the shape.
            yield from store_shape()
        may_come = channel is None or not just_ended(channel.view().peers).issuperset(missing)
        waited = (yield next_poll(waited, longest=1.0)) - start_time
        ready = identity.machines - len(missing)
        # If all hosts have failed, this machine's launcher is about to stop it.
        if identity.awaits_all and (may_come or not identity.skips_failed or ready < 2):
            start_wait.check(waited, ready, missing if identity.skips_failed else ())
        elif waited > START_TIMEOUT or not may_come:
            # Begin without them. Their objects get this machine's values, unless they come first.
            for machine in missing:
                yield speed._replace(user_speed=0.0).stored(machine)
                yield Create(names[machine], text)
        elif waited > next_reminder and logs:
            next_reminder += REMINDER_INTERVAL
            LOG.info(
                "machine %d waits for machines %s to start; in %.0f s it begins without them",
                identity.machine, missing, START_TIMEOUT - waited,
            )  # fmt: skip
    return [_parsed(data) if _SHAPE.fullmatch(data) else shape for data in stored]


def _parsed(data: bytes) -> MachineShape:
    fields: list[Any] = [int(word) if word.isdigit() else word for word in data.decode().split()]
    return MachineShape(*fields)
