"""Asks the machines of a run to store its model, for `thinwire export`."""

from __future__ import annotations

import math

from thinwire.base.log import LOG, show_log
from thinwire.base.store import Store
from thinwire.bucket.driver import Driver
from thinwire.bucket.reader import STORE_TIMEOUT
from thinwire.script.joined.channel import transfer_of
from thinwire.script.joined.model import requests
from thinwire_cli.join import registry as timing
from thinwire_cli.join.heartbeat import Heartbeat
from thinwire_cli.join.registry import Registry

LINE_INTERVAL = 30.0
"""Seconds between two lines that show the upload's progress."""


def request_model(registry: Registry, store: Store) -> None:
    """Returns once `store`, that of the run's latest phase, has a model, or no machine trains."""
    system = registry.system
    if not _training(registry):
        return
    show_log()
    LOG.info("%s has no model yet, so this command asks a machine to store it", store)
    driver = Driver(store, STORE_TIMEOUT)
    driver.drive(requests.ask(registry.N, 0, [], system.random_bytes(4).hex()))
    next_line = -math.inf
    try:
        while not registry.call(lambda: store.names("state")) and (training := _training(registry)):
            for machine, heartbeat in training.items():
                if heartbeat.upload and system.monotonic() >= next_line:
                    next_line = system.monotonic() + LINE_INTERVAL
                    LOG.info("machine %d %s", machine, transfer_of(heartbeat.upload))
            system.sleep(timing.HEARTBEAT_INTERVAL)
    finally:
        driver.drive(requests.withdraw(registry.N))


def _training(registry: Registry) -> dict[int, Heartbeat]:
    """Returns the heartbeats of the machines that train, and have not fallen silent."""
    registry.call(lambda: registry.poll(reads_all=True))
    return {m: each for m, each in registry.heartbeats().items() if each.state == "training"}
