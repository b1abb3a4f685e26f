"""Tries what a run needs of a store: permissions, conditional writes and speed."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

from thinwire.base.store import Store

RACERS, READS = 8, 5
SMALL, LARGE = 1 << 18, 1 << 24
"""Bytes of the first and of the largest object by which the rate is measured."""


def examine(store: Store, now: Callable[[], float]) -> dict[str, Any]:
    """Returns what a store allows and how fast it is; it removes what it has written.

    Args:
        store: where a run is to be; one that is there notices nothing.
        now: returns seconds.

    Returns:
        "write", "read", "list" and "delete": "ok", the error, or None if it could not be tried;
        "conditional"; "latency_ms"; "write_rate" and "read_rate" in bytes a second; "left", the
        folder that could not be removed; and "ok", whether a run can train there.
    """
    folder, written = f"doctor-{os.urandom(4).hex()}", ["probe"]
    names = ("write", "read", "list", "delete", "conditional", "latency_ms")
    found: dict[str, Any] = dict.fromkeys((*names, "write_rate", "read_rate", "left"))

    def tried(what: str, call: Callable[[], object], fault: str = "") -> bool:
        try:
            found[what] = "ok" if call() or not fault else fault
        except Exception as error:
            found[what] = store.explain(error)
        return bool(found[what] == "ok")

    def seconds(call: Callable[..., object], *given: Any) -> float:
        began = now()
        call(*given)
        return max(now() - began, 1e-9)

    def race() -> None:
        written.append("race")
        with ThreadPoolExecutor(RACERS) as threads:
            won = sum(threads.map(lambda _: store.create(f"{folder}/race", b"1"), range(RACERS)))
        found["conditional"] = store.exclusive and won == 1

    def measure() -> None:
        reads = [seconds(store.get, f"{folder}/probe") for _ in range(READS)]
        found["latency_ms"], size, up = 1000 * median(reads), SMALL, 0.0
        while size <= LARGE and up < 1.0:
            written.append(str(size))
            up = seconds(store.create, f"{folder}/{size}", os.urandom(size))
            down = seconds(store.get, f"{folder}/{size}")
            found["write_rate"], found["read_rate"], size = size / up, size / down, 4 * size

    def remove() -> bool:
        store.remove([*(f"{folder}/{name}" for name in written), f"{folder}/"])
        return found["read"] != "ok" or store.get(f"{folder}/probe") is None

    if tried("write", lambda: store.probe(f"{folder}/probe")):
        tried("write", race)
        if tried("read", lambda: store.get(f"{folder}/probe"), "a new object is not found"):
            tried("write", measure)
        tried("list", lambda: "probe" in store.names(folder), "a new object is not listed")
        if not tried("delete", remove, "a removed object is still there"):
            found["left"] = folder
    else:
        tried("list", lambda: store.names(""))
    return {**found, "ok": all(found[what] == "ok" for what in ("write", "read", "list"))}
