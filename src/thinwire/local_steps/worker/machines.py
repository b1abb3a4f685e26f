"""Finds out which ranks share a machine, and so one link to the others.

Each rank describes its own machine (`here`). Whoever has the descriptions of all ranks numbers the
machines (`numbered`), so all ranks come to the same answer, whatever each launcher has set.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from thinwire.base.machine_name import machine_name, node_number
from thinwire.transport.ranks.board import Board

KEY = "thinwire/machines"
PATIENCE = 60.0
"""Seconds to wait for the entry of a rank that has connected; it has posted that before."""
LOCAL = (
    ("LOCAL_RANK", "LOCAL_WORLD_SIZE"),
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
)
"""A rank's number on its machine, and how many ranks that has: torchrun, Open MPI, MPICH, MVAPICH.
The number alone does not count: scripts set LOCAL_RANK=0 wherever a rank sees only one GPU."""


def here(environment: Mapping[str, str] | None = None) -> list[str]:
    """Returns a name of this rank's machine, and the rank's number on it or "", as JSON."""
    given = os.environ if environment is None else environment
    local = next((given[rank] for rank, size in LOCAL if given.get(rank) and given.get(size)), "")
    return [machine_name(given), "" if node_number(given) else local]


def numbered(described: Sequence[Sequence[str]]) -> tuple[int, ...]:
    """Returns the number of each rank's machine; they count from 0, in the order of first ranks.

    MPI names no machines. But ranks that have the same number on their machine are on different
    ones, whether the launcher fills one machine after another or takes them in turns.

    Args:
        described: what `here` has returned on each rank.

    Example:
        >>> numbered([["a", ""], ["b", ""], ["a", ""]])
        (0, 1, 0)
        >>> numbered([["a", "0"], ["a", "1"], ["a", "0"], ["a", "1"]])
        (0, 0, 1, 1)
    """
    seen, numbers = Counter[tuple[str, str]](), dict[tuple[str, int], int]()
    found = []
    for name, local in described:
        found.append(numbers.setdefault((name, seen[name, local]), len(numbers)))
        seen[name, local] += bool(local)
    return tuple(found)


def ranks_by_machine(machines: Sequence[int]) -> list[list[int]]:
    """Returns the ranks of each machine.

    Example:
        >>> ranks_by_machine((0, 1, 0))
        [[0, 2], [1]]
    """
    found: dict[int, list[int]] = {}
    for rank, machine in enumerate(machines):
        found.setdefault(machine, []).append(rank)
    return list(found.values())


def post_machine(store: Any, rank: int) -> None:
    """Writes a global rank's machine to torch's store; call it before the ranks connect."""
    Board(store, KEY).post(str(rank), here())


def posted_machines(store: Any, ranks: Sequence[int]) -> tuple[int, ...]:
    """Returns the machines of these global ranks, `numbered`; call it once they have connected.

    Cost: one round trip to the store.
    """

    def found(entries: dict[str, Any]) -> tuple[int, ...] | None:
        described: list[Any] = [entries.get(str(rank)) for rank in ranks]
        return None if None in described else numbered(described)

    # The rank that runs the store may belong to another group, and have ended.
    with suppress(RuntimeError):
        return Board(store, KEY).until(found, PATIENCE) or ()
    return ()
