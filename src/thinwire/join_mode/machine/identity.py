"""Which machine of a run this is."""

from __future__ import annotations

from dataclasses import dataclass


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
