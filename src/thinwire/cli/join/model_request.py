"""Asks the machines of a run to store its model, for `thinwire export`."""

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


def request_own_models(registry: Registry) -> None:
    """Asks the machines that run no rounds to store their model, and waits for them.

    Such machines train alone, train while the other machines stand by, or take synchronous steps.

    Raises:
        ConfigError: the machine with the highest step has ended while it was training alone.
    """

    def states() -> set[str]:
        return {n for n in registry.call(lambda: registry.store.names(STATES)) if "-" not in n}

    def lacks_rounds(heartbeat: Heartbeat) -> bool:
        has_own_model = bool(heartbeat.alone or heartbeat.unpublished_step)
        return bool(heartbeat.trains) and (has_own_model or not heartbeat.holds)

    initial_states = states()

    def busy() -> bool:
        training = _training(registry).values()
        is_stored = bool(states() - initial_states)
        return not is_stored and any(lacks_rounds(hb) or hb.upload for hb in training)

    if any(map(lacks_rounds, _training(registry).values())):
        show_log()
        LOG.info("the run's folder lacks the latest model; requesting it from a machine")
        name = f"{HEARTBEATS}/{WANTED}"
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
    if "" not in heartbeats[furthest].alone:
        return
    # A script may take a few steps between `thinwire stop` and its end.
    stored_step = max((int(name.partition(".")[0]) for name in states()), default=-1)
    if stored_step < heartbeats[furthest].step and not (stored_step >= 0 and registry.stop):
        raise ConfigError(
            f"machine {furthest} has trained alone up to step {heartbeats[furthest].step:,}, so "
            f"{registry.store} lacks its model. Use the model that its script has saved"
        )


def request_model(registry: Registry, store: Store) -> None:
    """Requests the model, and waits until it is in `store` or no machine is training.

    `store` is the store of the run's latest phase.
    """
    _request(registry, store, "model", 0, lambda: bool(store.names("state")))


def request_base(registry: Registry, store: Store) -> None:
    """Like `request_model`, for the frozen tensors."""
    _request(registry, store, "frozen tensors", None, lambda: "list" in store.names("frozen"))


def _request(
    registry: Registry,
    store: Store,
    description: str,
    round: int | None,
    is_stored: Callable[[], bool],
) -> None:
    system = registry.system
    if not _training(registry):
        return
    show_log()
    LOG.info("%s has no %s yet; asking a machine for an upload", store, description)
    driver = Driver(store, STORE_TIMEOUT)
    name = driver.drive(requests.ask(registry.N, round, [], system.random_bytes(4).hex()))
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
