"""Finds the run that a bucket holds, or creates one if the bucket is empty."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from thinwire.algorithm.exchange.consensus import Info, difference, sender_version
from thinwire.base.backoff import doubling
from thinwire.base.log import for_own_code
from thinwire.base.store import EncryptedStore, Store
from thinwire.coordination.store.calls import (
    MIN_POLL,
    VISIBILITY_TIMEOUT,
    Bind,
    Create,
    Names,
    Pause,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.layout import (
    FOLDERS,
    FORMAT,
    SETTINGS,
    UNBOUND,
    WITH_NOTES,
    WITH_PARTS,
    WITHOUT_NOTES,
    WITHOUT_STATISTICS,
    fingerprint,
    numbers,
)
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.parameters import unwrapped
from thinwire.local_steps.worker.statistics import statistics_in
from thinwire.local_steps.worker.worker import Worker

Run = dict[str, Any]
"""A run's settings, as stored in `run.json`."""
MARK = f", bucket {WITHOUT_STATISTICS}"
"""The suffix of the version in `run.json`, in all formats after the first."""


def find_run(place: str) -> StoreCoroutine[Run | None]:
    """Returns the run in a store, or None if there is none; its objects can be read from then on.

    Raises:
        ConfigError: the run's settings cannot be read.
    """
    text = yield from get(SETTINGS)
    run = _parsed(text)
    copies = [] if run else numbers((yield Names("settings")))
    for number in reversed(copies):
        copy = yield from get(f"settings/{number}")
        run = _parsed(copy)
        if run:
            break
        text = text or copy
    if run is None and text is not None:
        raise ConfigError(
            f"{place}: {SETTINGS} cannot be read. If the run is encrypted, give its key file "
            "(key=, or --key). Else it is damaged or not written by thinwire: give another folder"
        )
    if run is not None and run.get("format", 1) > FORMAT:
        raise ConfigError(
            f"{place} was written by thinwire {sender_version(run)}; install that one"
        )
    if run is not None and "format" in run:
        yield Bind(run["name"], UNBOUND)
    return run


def _parsed(text: bytes | None) -> Run | None:
    try:
        run: Run = json.loads(text or b"")
        fingerprint(run)
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
    return run


def run_or_nothing(place: str) -> StoreCoroutine[Run | None]:
    """Returns the run in a store, or None if a new one may be created there.

    Raises:
        ConfigError: there are objects without a run, which a new run would mix up or remove.
    """
    if (run := (yield from find_run(place))) is not None:
        return run
    taken = sorted(set(FOLDERS) & set((yield Names(""))))
    if not taken:
        return None
    # Another worker may be creating the run just now.
    run = yield from await_run(place, VISIBILITY_TIMEOUT / 2)
    if run is None:
        raise ConfigError(
            f"{place} holds {'/, '.join(taken)}/ but no {SETTINGS}. If these are of a run, put "
            f"its {SETTINGS} back; for a new run, give a folder of its own"
        )
    return run


def bucket_format(worker: Worker) -> Run:
    """Returns the keys that name the format of a new run of `tw.Bucket`."""
    if worker.site.size > 1:
        return {"format": WITH_PARTS, "notes": False}
    return {"format": WITHOUT_NOTES if statistics_in(worker.shared) else WITHOUT_STATISTICS}


def join_format() -> Run:
    """Returns the format keys of a new run in join mode, whose updates carry round metadata."""
    return {"format": FORMAT, "notes": True}


def proposal(own: Info, N: int, format: Run, name: str) -> Run:
    """Returns the settings of the run that a worker would create.

    Args:
        own: the worker's handshake.
        N: the maximum number of workers in the run.
        format: the format keys; see `bucket_format`.
        name: a random name that distinguishes the run from all others.

    Raises:
        ConfigError: the worker's settings are invalid.
    """
    if "problem" in own:
        raise ConfigError(own["problem"])
    own = {
        **own,
        "thinwire": own["thinwire"] + MARK,
        **format,
        "settings": {**own["settings"], "N": N},
        # Frozen tensors with their checksums: nobody sends them, so they must be equal.
        "tensors": [*own["tensors"], *own.get("still", [])],
        "name": name,
    }
    own.pop("still", None)
    # Workers with buffers="local" may take part: they send no statistics, and read none.
    own.pop("statistics", None)
    return dict(json.loads(json.dumps(own)))


def write_settings(run: Run, name: str = SETTINGS) -> Create:
    """Returns the call that stores a run's settings, unless they already exist."""
    return Create(name, json.dumps(run).encode())


def compare(run: Run, own: Run, place: str) -> None:
    """Raises a ConfigError that names both sides if a worker's settings are not the run's."""
    if _is_of_join_mode(run) != _is_of_join_mode(own):
        raise ConfigError(
            f"{place}: machines of `thinwire run --join` and workers with group=tw.Bucket(...) "
            "cannot share a run. Give another folder"
        )
    # One machine may wrap its model in DDP, and another not.
    theirs, ours = (
        {**r, "thinwire": r["thinwire"].removesuffix(MARK), "tensors": unwrapped(r["tensors"])}
        for r in (run, own)
    )
    if theirs["thinwire"] == ours["thinwire"]:
        # A stored run continues under any release that has the same frames.
        theirs["release"] = ours.get("release")
    if _is_of_join_mode(run):  # join_protocol/model/frozen.py compares the frozen tensors.
        for side in (theirs, ours):
            side["tensors"] = [t for t in side["tensors"] if t[3] != "frozen"]
    if (found := difference(theirs, ours, 1)) is not None:
        found = found.removeprefix("rank 1 differs from rank 0 ")
        raise ConfigError(
            f"this worker differs from the run in {place} {found}. For a run with other settings, "
            "give another folder"
        )


class FrozenTensor(NamedTuple):
    """A frozen parameter as a run's settings describe it; `checksum` is its CRC-32."""

    shape: str
    dtype: str
    checksum: int


def frozen_in(run: Run) -> dict[str, FrozenTensor]:
    """Returns the run's frozen tensors by name without wrappers, in `Worker.frozen` order."""
    frozen = (t for t in unwrapped(run["tensors"]) if t[3] == "frozen")
    return {t[0]: FrozenTensor(t[1], t[2], int(t[4], 16)) for t in frozen}


def _is_of_join_mode(run: Run) -> bool:
    return bool(run.get("notes", run.get("format") == WITH_NOTES))


def await_run(place: str, timeout: float) -> StoreCoroutine[Run | None]:
    """Returns the run that some worker creates; None if there is none after `timeout` seconds."""
    began = yield from now()
    pauses = doubling(MIN_POLL, 1.0)
    while (run := (yield from find_run(place))) is None:
        if (yield Pause(next(pauses))) - began > timeout:
            break
    return run


def log_encryption(store: Store) -> None:
    """Logs that a store is encrypted, and which metadata stays visible; silent for other stores."""
    if isinstance(store, EncryptedStore):
        for_own_code(
            "%s: all objects are encrypted and authenticated (%s, fingerprint %s). Not "
            "private: their names, sizes and times",
            store, store.key.name, store.key.fingerprint,
        )  # fmt: skip
