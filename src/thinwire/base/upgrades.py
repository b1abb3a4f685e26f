"""Converts data that earlier releases have stored into the shape that this release stores.

A reader calls one `upgrade_...` function on what it has loaded, and then handles only the current
shape. Each function is pure, and keeps the meaning of current data. This module imports nothing
of thinwire, so any layer may use it. It spells out the keys, since stored keys never change.

A field that a release has merely added needs no function: its reader gives it a default.
docs/reference/formats.md lists all formats. These modules read whole old formats:

    base/torch_archive.py                the archives of `torch.save`, in snapshots and stores
    algorithm/serialization/             frames of earlier versions; see its FORMAT.md
    coordination/store/layout.py         describes the formats of a bucket and of a run's store
    coordination/plans/stored.py         the voted plan of a run in format 10
    cli/join/registry.py                 runs up to format 6, which have no heartbeats
    snapshots/content.py, regroup.py     snapshots in formats 1 to 3
    sync/gradients/hook_state.py         the DDP hook's format 1, which it validates as float32

These keep the behavior with which a stored run began, so they need the classes of higher layers:

    local_steps/worker/earlier.py               the earlier defaults of settings
    algorithm/default_method/missing_steps.py   the earlier limit of the outer step size
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def upgrade_sampler_seeds(seeds: int | list[int] | None, rng_count: int) -> list[int] | None:
    """Reads the "seed" in a `StatefulDataLoader`'s state that has one seed for all RNGs.

    Returns one seed for each of `rng_count` RNGs; None if the sampler was not seeded.
    """
    return [seeds] * rng_count if isinstance(seeds, int) else seeds


def upgrade_monitor_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Reads the "monitor" entry of a `LocalSGD.state_dict()` that lacks "always_boosts".

    The releases that wrote such an entry boosted the outer step size in every run. An empty entry
    says nothing about its release, since the monitor may have had no state yet.
    """
    return _with_skew({"always_boosts": bool(state), **state})


def upgrade_monitor_history(history: Mapping[str, Any]) -> dict[str, Any]:
    """Reads the "monitor" entry beside a model in a run's store, if it lacks "always_boosts".

    This release always writes that key, so even an empty entry is of a release that always boosted.
    """
    return _with_skew({"always_boosts": True, **history})


def _with_skew(monitor: dict[str, Any]) -> dict[str, Any]:
    """Reads a "monitor" entry that says that the workers' data differ, but not by how much."""
    return {"skew": "strong", **monitor} if monitor.get("data_differs") else monitor


def upgrade_hub_head(head: Mapping[str, Any]) -> dict[str, Any]:
    """Reads the JSON head of a hub's snapshot that lacks "reached" or "statistics".

    Without "reached", a snapshot counts only each member's own rounds. Format 1 has no running
    statistics, and later formats omit the key if the model has none.
    """
    own_rounds = [(member["number"], member["sequence"]) for member in head["members"].values()]
    return {"reached": own_rounds, "statistics": {"layout": [], "counts": []}, **head}


def upgrade_lightning_states[T](states: list[T], optimizer_count: int) -> list[T]:
    """Reads a rank's file beside a Lightning checkpoint that also has the states of earlier fits.

    Returns the states of the last fit, which come last.
    """
    return states[-optimizer_count:]
