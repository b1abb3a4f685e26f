"""Which machine of a run this is."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

KEEPS_SCRIPT_RNG = 1 << 31
"""This bit of a run's seed says that the run keeps the script's own random numbers. Runs of earlier
releases lack it, and resume in their own order. Only the seed outlives the loss of a store."""


@dataclass(frozen=True)
class MachineId:
    """Which machine of a run this is.

    Args:
        machine: its number.
        machines: how many the run has; if it is elastic, how many it can have.
        incarnation: the number by which its launcher names this start.
        listens: whether it is the listener.
        is_elastic: whether the run numbers its machines itself, as they come.
        awaits_all: whether a new run waits for all its machines, however long that takes.
    """

    machine: int
    machines: int
    incarnation: int = 0
    listens: bool = False
    is_elastic: bool = False
    awaits_all: bool = False

    @staticmethod
    def of(options: Mapping[str, Any]) -> MachineId:
        """Reads the options that a launcher gives its command."""
        return MachineId(
            options["machine"],
            options["machines"],
            options.get("life", 0),
            options.get("listens", False),
            options.get("elastic", False),
            options.get("awaits_all", False),
        )
