"""The identity of this machine within a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

OWN_LOOP = "machines/own-loop"
"""An empty object in the store of a run whose listener calls `tw.connect`."""
KEEPS_SCRIPT_RNG = 1 << 31
"""This bit of a run's seed says that the run keeps the script's own random numbers. Runs of earlier
releases lack it, and resume in their original order. The flag is part of the seed because only the
seed survives the loss of a store."""


@dataclass(frozen=True)
class MachineId:
    """The identity of this machine within a run.

    Args:
        machine: this machine's number.
        machines: the number of machines in the run; for an elastic run, the maximum number.
        incarnation: a number that identifies this start of the machine; a restart gets another.
        listens: whether this machine is the listener, which serves the run's store to the others.
        is_elastic: whether the run assigns numbers to its machines as they arrive.
        awaits_all: whether a new run fails instead of beginning without some of its machines.
        skips_failed: whether such a run still begins without a machine that has failed.
        follows: whether this machine is new to a run that another one has started. Its script's
            checkpoint then never replaces that machine's, even if it is of a later step.
    """

    machine: int
    machines: int
    incarnation: int = 0
    listens: bool = False
    is_elastic: bool = False
    awaits_all: bool = False
    skips_failed: bool = False
    follows: bool = False

    @property
    def is_numbered(self) -> bool:
        """Whether the user has given each machine its number."""
        return not (self.is_elastic or self.awaits_all)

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
            options.get("has_hosts", False),
            options.get("follows", False),
        )
