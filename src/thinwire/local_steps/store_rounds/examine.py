"""Tests a store's permissions, conditional writes and speed, all of which a run needs."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

from thinwire.base.store import Store

CONCURRENT_WRITERS = 8
"""The number of threads that race to create one object, to test conditional writes."""
LATENCY_SAMPLES = 5
MIN_OBJECT_BYTES = 1 << 18
MAX_OBJECT_BYTES = 1 << 24
"""Throughput is measured with objects that grow from the minimum size up to this one."""


def examine(store: Store, now: Callable[[], float]) -> dict[str, Any]:
    """Tests a store's permissions and speed, and removes the test objects afterwards.

    Args:
        store: the store to test. A run that is already there is not affected.
        now: a clock that returns seconds.

    Returns:
        A dict. "write", "read", "list" and "delete" are each "ok", the error, or None if the
        operation could not be tried. "conditional" says whether conditional writes work.
        "latency_ms" is the time of a small read, and "write_rate" and "read_rate" are in bytes per
        second. "left" is the folder that could not be removed, if any. "ok" says whether a run can
        train there.
    """
    folder = f"doctor-{os.urandom(4).hex()}"
    written = ["probe"]
    operations = ("write", "read", "list", "delete")
    results: dict[str, Any] = dict.fromkeys(
        (*operations, "conditional", "latency_ms", "write_rate", "read_rate", "left")
    )

    def check(operation: str, call: Callable[[], object], error_if_false: str = "") -> bool:
        """Records the outcome of `call` under `operation`, and returns whether it succeeded."""
        try:
            if call() or not error_if_false:
                results[operation] = "ok"
            else:
                results[operation] = error_if_false
        except Exception as error:
            results[operation] = store.explain(error)
        return bool(results[operation] == "ok")

    def time_call(call: Callable[..., object], *args: Any) -> float:
        start = now()
        call(*args)
        return max(now() - start, 1e-9)

    def race_writers() -> None:
        written.append("race")
        with ThreadPoolExecutor(CONCURRENT_WRITERS) as threads:
            created = threads.map(
                lambda _: store.create(f"{folder}/race", b"1"), range(CONCURRENT_WRITERS)
            )
            winners = sum(created)
        results["conditional"] = store.exclusive and winners == 1

    def measure_speed() -> None:
        latencies = [time_call(store.get, f"{folder}/probe") for _ in range(LATENCY_SAMPLES)]
        results["latency_ms"] = 1000 * median(latencies)
        size = MIN_OBJECT_BYTES
        write_seconds = 0.0
        # The objects stop growing once a write takes a second, so a slow link is tested quickly.
        while size <= MAX_OBJECT_BYTES and write_seconds < 1.0:
            written.append(str(size))
            write_seconds = time_call(store.create, f"{folder}/{size}", os.urandom(size))
            read_seconds = time_call(store.get, f"{folder}/{size}")
            results["write_rate"] = size / write_seconds
            results["read_rate"] = size / read_seconds
            size *= 4

    def remove_objects() -> bool:
        store.remove([*(f"{folder}/{name}" for name in written), f"{folder}/"])
        # If reading does not work, the removal cannot be verified.
        return results["read"] != "ok" or store.get(f"{folder}/probe") is None

    if check("write", lambda: store.probe(f"{folder}/probe")):
        check("write", race_writers)
        if check("read", lambda: store.get(f"{folder}/probe"), "a new object is not found"):
            check("write", measure_speed)
        check("list", lambda: "probe" in store.names(folder), "a new object is not listed")
        if not check("delete", remove_objects, "a removed object is still there"):
            results["left"] = folder
    else:
        check("list", lambda: store.names(""))
    can_train = all(results[operation] == "ok" for operation in ("write", "read", "list"))
    return {**results, "ok": can_train}
