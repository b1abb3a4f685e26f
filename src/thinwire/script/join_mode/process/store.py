"""Opens the run's store for this process, and the folder of its training.

A command may run several scripts in turn. Each is a *training*, with a separate folder. A *driver*
runs store coroutines (generators that yield requests), and retries their requests. A *phase* begins
whenever an optimizer's rounds restart; see coordination/state/phases.py.
All machines share the *run's store*. The *rank store* is torch's, for the ranks of one machine.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from functools import cache
from itertools import count
from typing import Any

from thinwire.base.command import bandwidth_limit, command_options, key_of_run
from thinwire.base.private_apis.torch import default_store
from thinwire.base.system import REAL
from thinwire.base.traffic import Traffic
from thinwire.coordination.membership.waits import OFFLINE_AFTER
from thinwire.coordination.state.phases import Phase, read_newest_phase, read_phase
from thinwire.coordination.state.trainings import (
    Training,
    checksum_of_arguments,
    find_training,
    last_finished,
)
from thinwire.coordination.store.calls import unless_stopped
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import inside_place
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.transport.listener import open_place
from thinwire.transport.listener.messages import Follow

_CALL_COUNTER = count()


TRAFFIC = Traffic(bandwidth_limit())
"""Counts the bytes that this process has exchanged with the run's store."""


def newest_phase(optimizer: int, param_count: int, rank: int, size: int) -> Phase:
    """Returns the newest phase that fits `param_count` tensors. All ranks must call it together."""
    return Phase(
        *of_first_rank(
            lambda: training_driver().drive(read_newest_phase(optimizer, param_count)), rank, size
        )
    )


def of_first_rank(find: Callable[[], Any], rank: int, size: int) -> Any:
    """Calls `find` on a machine's first rank, and sends the result to all ranks through JSON.

    All ranks must make the same calls in the same order, since a counter names each call's key. The
    other ranks get lists for tuples, and strings for a dict's keys.
    """
    key = f"thinwire/first-rank/{next(_CALL_COUNTER)}"
    if rank:
        # The first rank may wait for another machine for longer than the rank store's timeout.
        start_time = REAL.monotonic()
        while not default_store().check([f"{key}/{rank}"]):
            REAL.sleep(min(0.2, 0.0005 + (REAL.monotonic() - start_time) / 50))
        encoded = default_store().get(f"{key}/{rank}")
        default_store().delete_key(f"{key}/{rank}")  # The rank store outlives a restart.
        return json.loads(encoded)
    result = find()
    for other_rank in range(1, size):
        default_store().set(f"{key}/{other_rank}", json.dumps(result))
    return result


def first_text_of_ranks(text: str, rank: int, size: int) -> str:
    """Returns the first text that is not empty among the ranks, all of which must call it."""
    if size == 1:
        return text
    keys = [f"thinwire/texts/{next(_CALL_COUNTER)}" for _ in range(size)]
    default_store().set(keys[rank], text)

    def take_texts() -> str:
        texts = [default_store().get(key).decode() for key in keys]
        for key in keys:
            default_store().delete_key(key)
        return next(filter(None, texts), "")

    return str(of_first_rank(take_texts, rank, size))


@cache
def own_training() -> Training:
    """Returns which of its command's trainings this process runs."""
    channel = launcher_channel()
    if channel is None:
        return Training()
    machine = command_options()["join"]["machine"]
    finding = find_training(machine, checksum_of_arguments(sys.argv), last_finished(channel))
    return _lasting_driver("").drive(finding)


def open_driver(
    folder: str | None = None, follow: Follow | None = None, timeout: float = DEFAULT_STORE_TIMEOUT
) -> Driver:
    """Returns a new driver for a `Phase.folder`; "" is the run's root, and None this training's."""
    if folder is None:
        folder = Phase(training=own_training().number).folder
    options = command_options()["join"]
    where = inside_place(options["where"], folder)
    is_own = options.get("listens", False)
    channel = launcher_channel()
    deputy = None if channel is None else channel.deputy
    store = open_place(where, None, key_of_run(None), follow, TRAFFIC, is_own, deputy)
    return Driver(store, timeout, channel)


def training_driver() -> Driver:
    """Returns the driver for the small objects in this training's folder."""
    return _lasting_driver(Phase(training=own_training().number).folder)


@cache
def _lasting_driver(folder: str, offline_after: float = math.inf) -> Driver:
    driver = open_driver(folder)
    driver.mark_joined(offline_after)  # The launcher got in, so a refusal means expired keys.
    return driver


def next_phase(phase: Phase) -> Phase | None:
    """Returns the phase after this one, if a machine has announced it."""
    driver = _lasting_driver(Phase(training=own_training().number).folder, OFFLINE_AFTER)
    return driver.drive(unless_stopped(read_phase(phase.optimizer, phase.number + 1)))
