"""Asks the machines of a run to store its model, for `thinwire export`.

A *round* is the exchange in which the machines combine their updates after some local steps.
A *phase* is a part of a run with its own folder in the store. A new one starts when more tensors
train, or when the script replaces the weights.

cli/export.py first calls `request_own_models`, for machines without rounds. For a run with rounds,
it then calls `request_base` and `request_model` if the store lacks those tensors. All three follow
the machines through their heartbeats, the status that each publishes every two seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from thinwire.base.log import LOG, show_log
from thinwire.base.store import Store
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.registry import HEARTBEATS, STATES, WANTED, Registry
from thinwire.coordination.machine.channel import parse_transfer
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.model import requests
from thinwire.local_steps.store_rounds.reader import STORE_TIMEOUT

LINE_INTERVAL = 30.0
"""Seconds between two log lines that show the upload's progress."""
FIRST_FOLDER = ""
"""The folder of the run's first optimizer, which is the store's top level."""
ANY_ROUND = 0
"""A request names the oldest round whose model it accepts, so this one accepts any model."""


def request_own_models(registry: Registry) -> None:
    """Asks the machines that run no rounds to store their model, and waits for them.

    Such machines train alone, train while the other machines stand by, or take synchronous steps.
    Afterwards, this checks whether the store has the model of the machine with the highest step.

    Raises:
        ConfigError: the machine with the highest step has ended while it was training alone.
    """

    def states() -> set[str]:
        """Returns the names of the complete states in the store.

        A state's index is named STEP.TOKEN, and is written after its tensor files, STEP.TOKEN-N.
        """
        return {n for n in registry.call(lambda: registry.store.names(STATES)) if "-" not in n}

    def lacks_rounds(heartbeat: Heartbeat) -> bool:
        """Returns whether a machine trains a model that no rounds carry to the store."""
        # `trains`, `alone` and `holds` list folders: those of the optimizers that train, of those
        # whose newest model is only on that machine, and of the phases whose rounds it follows.
        # `unpublished_step` is nonzero if it has dropped all others, and has not stored its model.
        has_own_model = bool(heartbeat.alone or heartbeat.unpublished_step)
        return bool(heartbeat.trains) and (has_own_model or not heartbeat.holds)

    initial_states = states()

    def busy() -> bool:
        """Returns whether no new state has been stored, but a machine may still store one."""
        training = _training(registry).values()
        is_stored = bool(states() - initial_states)
        return not is_stored and any(lacks_rounds(hb) or hb.upload for hb in training)

    if any(map(lacks_rounds, _training(registry).values())):
        show_log()
        LOG.info("the run's folder lacks the latest model; requesting it from a machine")
        name = f"{HEARTBEATS}/{WANTED}"  # Each launcher sees this object, and tells its script.
        registry.call(lambda: registry.store.create(name, b""))
        try:
            quiet_polls = 0
            while quiet_polls < 2:  # An upload may show only in the next heartbeat.
                registry.system.sleep(timing.HEARTBEAT_INTERVAL)
                quiet_polls = 0 if busy() else quiet_polls + 1
        finally:
            registry.call(lambda: registry.store.remove([name]))
        if states() - initial_states:
            return
    heartbeats = registry.heartbeats()
    furthest = max(heartbeats, key=lambda machine: heartbeats[machine].step, default=None)
    if furthest is None:
        return
    if heartbeats[furthest].unpublished_step and heartbeats[furthest].state != "training":
        log_warning(
            "missing-checkpoint",
            "machine %d has not stored its model of step %d, so this command writes an earlier one",
            furthest, heartbeats[furthest].unpublished_step,
        )  # fmt: skip
    if FIRST_FOLDER not in heartbeats[furthest].alone:
        return  # That machine has not trained alone.
    stored_step = max((int(name.partition(".")[0]) for name in states()), default=-1)
    # A script may take a few steps between `thinwire stop` and its end, so then any state will do.
    is_stopped_with_state = stored_step >= 0 and registry.stop
    if stored_step < heartbeats[furthest].step and not is_stopped_with_state:
        raise ConfigError(
            f"machine {furthest} has trained alone up to step {heartbeats[furthest].step:,}, so "
            f"{registry.store} lacks its model. Use the model that its script has saved"
        )


def request_model(registry: Registry, store: Store) -> None:
    """Requests the model, and waits until it is in `store` or no machine is training.

    `store` is the store of the run's latest phase.
    """
    _request(registry, store, "model", ANY_ROUND, lambda: bool(store.names("state")))


def request_base(registry: Registry, store: Store) -> None:
    """Like `request_model`, for the frozen tensors. The object frozen/list marks them complete."""
    _request(
        registry,
        store,
        "frozen tensors",
        round=None,
        is_stored=lambda: "list" in store.names("frozen"),
    )


def _request(
    registry: Registry,
    store: Store,
    description: str,
    round: int | None,
    is_stored: Callable[[], bool],
) -> None:
    """Asks for an upload, and waits until it is stored or refused, or no machine is training.

    Args:
        registry: the run's registry, which has the heartbeats.
        store: the store that must receive the upload.
        description: what the log calls the upload.
        round: the oldest round whose model will do; None asks for the frozen tensors instead.
        is_stored: returns whether the upload is complete.
    """
    system = registry.system
    if not _training(registry):
        return
    show_log()
    LOG.info("%s has no %s yet; asking a machine for an upload", store, description)
    driver = Driver(store, STORE_TIMEOUT)  # It runs the store calls that `requests` yields.
    # The machines have the numbers below N, so this command asks under N. It lists no items, since
    # it has no part of the model yet.
    token = system.random_bytes(4).hex()
    name = driver.drive(requests.ask(machine=registry.N, round=round, items=[], token=token))
    next_line = -math.inf
    try:
        while not registry.call(is_stored) and (training := _training(registry)):
            if refusal := driver.drive(requests.read_refusal(name)):
                LOG.info("a machine could not store the %s: %s", description, refusal)
                return
            for machine, heartbeat in training.items():
                if heartbeat.upload and system.monotonic() >= next_line:
                    next_line = system.monotonic() + LINE_INTERVAL
                    LOG.info("machine %d %s", machine, parse_transfer(heartbeat.upload))
            system.sleep(timing.HEARTBEAT_INTERVAL)
    finally:
        driver.drive(requests.withdraw(registry.N))


def _training(registry: Registry) -> dict[int, Heartbeat]:
    """Returns the heartbeats of the machines that are training and have not fallen silent."""
    registry.call(lambda: registry.poll(reads_all=True))
    return {m: hb for m, hb in registry.heartbeats().items() if hb.state == "training"}
