"""`thinwire doctor HOST:PORT` measures the speed of this machine's link to a listener."""

from __future__ import annotations

import os
from pathlib import Path

from thinwire.algorithm.waits import MAX_PROBE, PROBE_GROWTH
from thinwire.base.traffic import HEADERS
from thinwire.base.units import format_rate, format_seconds
from thinwire.cli.output import document, echo, write_json
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.link_probe import probe_link
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place

SIZES = tuple(MAX_PROBE // PROBE_GROWTH**n for n in range(5, -1, -1))
"""The sizes of the probe objects in bytes, starting at 16 kB."""
SECONDS = 2.0
"""The probe ends once a transfer takes this many seconds longer than the previous one."""


def examine_listener(place: str, key: Path | None, json: Path | None) -> None:
    """Prints the round-trip time, the speed in each direction, and a `thinwire plan` command.

    Raises:
        ConfigError: the key is missing or wrong, or no listener answers there.
    """
    store = open_place(place, key=key)
    driver = Driver(store, timeout=0.0)
    folder = f"doctor-{os.urandom(4).hex()}"
    try:
        store.names(folder)
    except OSError as error:
        raise ConfigError(
            f"{place} does not answer: {store.explain(error)}. Start `thinwire run --listen` "
            "there first, and check that a firewall lets this machine reach its port"
        ) from None
    link = driver.drive(
        probe_link(f"{folder}/probe", SIZES, os.urandom, driver.store.connections, SECONDS)
    )
    store.remove([f"{folder}/"])
    # Include packet headers, as providers' stated rates and `thinwire plan` do.
    up, down = (8 * (1 + HEADERS) / each if each else None for each in (link.up, link.down))
    if json is not None:
        found = {"where": place, "round_trip_ms": 1e3 * link.trip, "up": up, "down": down}
        write_json(json, document("doctor", None, [{"listener": found}]))
    echo(f"listener: {place}")
    echo(f"round trip: {format_seconds(link.trip)}")
    for name, rate in (("to the listener", up), ("from the listener", down)):
        echo(f"{name}: {format_rate(rate) if rate else 'too fast to measure, over 2 Gbit/s'}")
    slower = min(rate or 2e9 for rate in (up, down))
    echo("for a forecast, give your job's size and step time:")
    echo(
        f"    thinwire plan --join listener --bandwidth {float(f'{slower / 1e6:.3g}'):g}mbit "
        f"--latency {500 * link.trip:.1f}ms --workers 2 --params 1B --step-time 1s"
    )
