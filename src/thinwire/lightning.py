"""Rounds in Lightning: `Trainer(strategy=ThinwireStrategy(**preset))`. It needs `lightning`."""

from __future__ import annotations

from typing import Any

from thinwire.trainers import lightning


def __getattr__(name: str) -> Any:
    if name != "ThinwireStrategy":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return lightning.ThinwireStrategy
