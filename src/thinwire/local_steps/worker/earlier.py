"""The defaults of earlier releases, and how a run that was stored with one of them resumes.

Any other difference between a stored run and the one that resumes it is an error.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from thinwire.algorithm.compress import FOR_HUBS, SPARSE, THINNING, Sign, TopK, TwoLevel
from thinwire.algorithm.exchange import Auto, NoFeedback, Server
from thinwire.algorithm.exchange.auto import UNCOMPRESSED
from thinwire.algorithm.exchange.consensus import Mismatch, mismatch
from thinwire.algorithm.outer import Average, Evened, Isotropic
from thinwire.base.value import Value
from thinwire.local_steps.worker.settings import Settings


class Earlier(NamedTuple):
    """A default that has changed.

    Args:
        setting: the setting's name.
        was: the default in an earlier release.
        now: the current default.
        stays: whether a stored run keeps `was`; else it continues with `now`.
        same_preset: whether one preset had both, so that `--preset` may mean either.
    """

    setting: str
    was: Value
    now: Value
    stays: bool = False
    same_preset: bool = True


_CHUNKS = TopK(density=0.03, scope="chunk")
EARLIER = (
    # A compressor has no state, so any stored state fits the current default.
    Earlier("compressor", TopK(density=0.01) >> Sign(), SPARSE),
    Earlier("compressor", TopK(density=0.01) >> Sign(), FOR_HUBS),
    Earlier("compressor", _CHUNKS >> TwoLevel(), replace(_CHUNKS, thinning=THINNING) >> TwoLevel()),
    # `Server` keeps the same state as `Auto`, and takes the exact mean, too.
    Earlier("exchange", Server(Auto().feedback), Auto()),
    Earlier("exchange", Server(NoFeedback()), Auto(NoFeedback())),
    Earlier("exchange", Server(UNCOMPRESSED.feedback), UNCOMPRESSED),
    # The run's learning rate may have been tuned for its outer step.
    Earlier("outer", Average(), Evened(), stays=True, same_preset=False),
    Earlier("outer", Isotropic(), Evened(), stays=True),
)
EARLIER_H = 8
"""The default H before H="auto". A stored run that keeps its outer step also keeps this H."""


def as_stored(settings: Settings, saved: Mapping[str, Any]) -> Settings:
    """Returns the settings with the earlier defaults that a stored run keeps.

    If there are none, it returns `settings` itself. An option from the command line is left
    unchanged, so that the comparison with the stored run reports both values.

    Args:
        settings: the settings of the run that resumes.
        saved: the JSON of the stored run's settings.
    """
    kept = {
        row.setting: Value.from_json(saved[row.setting])
        for row in EARLIER
        if row.stays
        and isinstance(getattr(settings, row.setting), type(row.now))
        and not getattr(getattr(settings, row.setting), "without", ())
        and _without_names(saved.get(row.setting)) == row.was.to_json()
        and (row.same_preset or not settings.is_typed(row.setting))
    }
    if kept and settings.auto_stages and saved.get("H") == EARLIER_H and not settings.is_typed("H"):
        kept["H"] = EARLIER_H
    return settings.changed("stored run", **kept) if kept else settings


def newer_defaults(own: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings in `own`, as JSON, that replace an earlier default of the saved run."""
    return {name: own[name] for name in own if _replaces(name, saved.get(name), own[name])}


def mismatch_with_saved(mine: dict[str, Any], saved: dict[str, Any]) -> Mismatch | None:
    """Like `mismatch`, but ignores an earlier default that the current default replaces."""
    own, other = mine.get("settings", {}), saved.get("settings", {})
    return mismatch(mine, {**saved, "settings": {**other, **newer_defaults(own, other)}})


def as_hub_stored(own: Any, saved: Any) -> Any:
    """Returns a hub's settings with the earlier default compressors of its stored run.

    A hub keeps its earlier compressors, since its journal and its workers hold their frames.

    Args:
        own: this hub's settings, as plain data.
        saved: the settings in the stored state that the hub has opened.
    """
    if not (isinstance(own, dict) and isinstance(saved, dict)):
        return own
    if _replaces("compressor", saved, own):
        return saved
    return {name: as_hub_stored(value, saved.get(name)) for name, value in own.items()}


def _replaces(setting: str, saved: Any, own: Any) -> bool:
    rows = (row for row in EARLIER if row.setting == setting and not row.stays)
    return any((saved, own) == (row.was.to_json(), row.now.to_json()) for row in rows)


def _without_names(saved: Any) -> Any:
    """Returns the JSON of a setting without the names of embeddings, which `LocalSGD` adds."""
    if not isinstance(saved, dict):
        return saved
    return {name: _without_names(value) for name, value in saved.items() if name != "plain"}
