"""Rounds in Lightning: `Trainer(strategy=ThinwireStrategy(**preset))`. It needs `lightning`."""

from __future__ import annotations

from typing import Any

from thinwire.trainers import lightning

# As a package, so that `thinwire.lightning.strategy` of earlier releases can be imported.
__path__: list[str] = []


def __getattr__(name: str) -> Any:
    return getattr(lightning, name)
