"""Finds out, before ranks connect, whether they were given different meshes.

Ranks that wait in different groups would wait for each other for ever, and none of them could tell
why. So each rank writes into the shared store the ranks with which it runs its rounds, and the
ranks with which it holds a replica. Ranks of sites read the other ranks' entries. The first that
finds two conflicting entries records the problem for all.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from thinwire.errors import ConfigError
from thinwire.transport.ranks.board import Board

LOG = logging.getLogger("thinwire")
PATIENCE = 10.0
"""Seconds to wait for the other ranks' entries; a rank that comes later finds a problem itself."""
SOON = 1.0
"""Replaces `PATIENCE` for ranks that hold a replica alone, where the mesh is rarely wrong."""

_MADE: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""How many times this process has written its entry, by default process group."""


@dataclass(frozen=True)
class Place:
    """A rank's place in the mesh: the global ranks with which it communicates.

    Args:
        across: the ranks with which it runs its rounds.
        within: the ranks with which it holds a replica.
    """

    across: tuple[int, ...]
    within: tuple[int, ...]


def nothing_wrong() -> None:
    """Does nothing; used where ranks cannot have been given different meshes."""


def check_places(store: Any, across: Sequence[int], within: Sequence[int]) -> Callable[[], None]:
    """Writes down this rank's place in the mesh, and raises an error if others' places do not fit.

    Args:
        store: the store of the default process group.
        across: the ranks with which this rank runs its rounds.
        within: the ranks with which it holds a replica; itself alone if it holds a whole one.

    Returns:
        A function that raises the same error as soon as any other rank has found it.

    Raises:
        ConfigError: the ranks were given different meshes.
    """
    world = dist.group.WORLD
    number = _MADE[world] = _MADE.get(world, 0) + 1
    # Workers that torchrun has restarted may find the store that they used before.
    life = f"{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}.{dist.get_world_size()}"
    places_of = f"thinwire/places/{life}/{number}"
    problem, board = f"{places_of}/problem", Board(store, places_of)

    def look() -> None:
        if store.check([problem]):
            raise ConfigError(store.get(problem).decode())

    def read(ranks: list[int], patience: float) -> dict[int, Place]:
        """Reads from the store which ranks each of these communicates with; {} after a timeout."""

        def found(entries: dict[str, Any]) -> dict[int, Place] | None:
            if "problem" in entries:
                look()
            if not all(str(rank) in entries for rank in ranks):
                return None
            return {rank: Place(*map(tuple, entries[str(rank)])) for rank in ranks}

        places = board.until(found, patience)
        if places is None:
            LOG.debug("of ranks %s one has not written its place yet", ranks)
        return places or {}

    board.post(str(dist.get_rank()), [list(across), list(within)])
    places = read(list(across), SOON if len(within) == 1 else PATIENCE)
    while len(within) > 1 and places:
        # Add the ranks with which these ones communicate, until there is no new one.
        named = {rank for place in places.values() for rank in (*place.across, *place.within)}
        if not (new := sorted(named - places.keys())):
            break
        more = read(new, PATIENCE)
        places = places | more if more else {}
    if (found := misplaced(places)) is not None:
        # If several ranks find a problem, all raise the one that the first has written.
        first = store.compare_set(problem, "", found).decode()
        board.post("problem", True)
        # An answer shows that the store has the entry, even if this process ends now.
        board.read()
        raise ConfigError(first)
    return look


def misplaced(places: dict[int, Place]) -> str | None:
    """Returns a message that says which two ranks' places conflict, and how; None if none do.

    Args:
        places: each rank's place.

    Example:
        >>> fine = {0: Place((0, 2), (0, 1)), 1: Place((1, 3), (0, 1))}
        >>> misplaced(fine | {2: Place((0, 2), (2, 3)), 3: Place((1, 3), (2, 3))})
        >>> misplaced(fine | {2: Place((0, 2), (2, 3)), 3: Place((1, 3), (3,))})[:66]
        'ranks 1 and 3 were given different meshes: rank 1 runs its rounds '
        >>> misplaced({0: Place((0, 1), (0,)), 1: Place((0, 1, 2), (1,))})
    """
    for rank, place in sorted(places.items()):
        for other in sorted({*place.across, *place.within} & places.keys()):
            theirs = places[other]
            alone = 1 in (len(place.within), len(theirs.within))
            if alone and place.across != theirs.across:
                continue  # Ranks may make different numbers of LocalSGDs: these are two of them.
            fits = place.across == theirs.across and len(place.within) == len(theirs.within)
            if (other in place.across and not fits) or (
                other in place.within and place.within != theirs.within
            ):
                both = "; ".join(
                    f"rank {r} runs its rounds with ranks {list(p.across)} and holds a replica "
                    f"together with ranks {list(p.within)}"
                    for r, p in ((rank, place), (other, theirs))
                )
                return (
                    f"ranks {rank} and {other} were given different meshes: {both}. Make one "
                    "mesh on all ranks, and give group= and site= the same dimensions of it"
                )
    return None
