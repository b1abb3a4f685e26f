"""The objects of a run in a store: their names, and what the small ones hold.

    run.json              the run's settings, and a random name
    tried/2               worker 2 has tried whether the store creates objects once only
    lives/2/3.9f1c04aa    worker 2 was started for the third time, by the process of that name
    rounds/123/2          the frame of worker 2 in round 123, then that of its statistics
    rounds/123/2.first    a checksum of its update, if this is its first one
    rounds/124/2.1.left   worker 2 has left; a later mark, 2.2.here, says that it is expected again
    lists/123             which frames of that round count; created once, never changed or removed
    state/120             the parameters before round 120, then the statistics
    pieces/120.5e0c1d2f/  that state, if it is large; see large.py
    settings/120          a copy of run.json, for stores that let old objects expire
    rest/123              the buffers of one worker before round 123
    frozen/tensors        frozen parameters and large buffers, as they were at the start
    ends/130.0/           workers that have called finish() with loaded weights; see ending.py

A run begins in format 7 under `thinwire run --join`. Its objects end with a note (notes.py), and
`machines/` has each machine's record, its ranks and batches, and the plans of their steps. Format 6
has heartbeats in place of records, and no plans. In format 5 notes say nothing of the data, and
`machines/` nothing of batches; format 4 is that without pieces.
A run whose first worker has several ranks begins in format 5. From that format on, updates may be
in parts, one of each rank, and large objects in pieces.
Any other run begins in format 3 if its model has running statistics, such as BatchNorm's, and else
in format 2, whose objects hold one frame each. Workers also add statistics, and updates in parts,
to a run of an earlier format.

Runs of format 1 have no `settings`, `frozen` or `ends`, lives without a name, goodbyes without a
number, and lists with `ranks`, `left` and `anchor` alone.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from isal.isal_zlib import crc32

from thinwire.errors import ConfigError
from thinwire.wire.frame import HEADER

FORMAT = 7
WITH_PARTS = 5
WITH_NOTES = 4
WITHOUT_NOTES = 3
WITHOUT_STATISTICS = 2
SETTINGS = "run.json"
FROZEN = "frozen/tensors"
FOLDERS = ("lives", "rounds", "lists", "state", "settings", "rest", "frozen", "ends", "pieces")
"""The folders that show that a place is taken."""
UNBOUND = (SETTINGS, "settings/")
"""The objects that are read before the run's name is known."""
OF_A_ROUND = re.compile(r"\d+(\.first|\.weights|(\.\d+)?\.(left|here))?|list")
"""The names that workers write in a folder of `rounds` or `ends`."""
_MARK = re.compile(r"(\d+)(?:\.(\d+))?\.(left|here)")
_LIFE = re.compile(r"(\d+)(?:\.([0-9a-f]+))?")


def numbers(names: Iterable[str]) -> list[int]:
    """Returns the names that are numbers, ascending.

    Example:
        >>> numbers(["40", "run.json", "120", "9"])
        [9, 40, 120]
    """
    return sorted(int(name) for name in names if name.isdecimal())


def incarnations_in(names: Iterable[str]) -> list[tuple[int, str]]:
    """Returns number and name of each life in a folder of `lives`, the newest last."""
    return sorted((int(m[1]), m[2] or "") for name in names if (m := _LIFE.fullmatch(name)))


def marks_in(names: Iterable[str]) -> dict[int, tuple[int, bool]]:
    """Returns for each rank the number of its last mark in a round, and whether it has left.

    Example:
        >>> marks_in(["0", "1.left", "2.2.here", "2.1.left"])
        {1: (0, True), 2: (2, False)}
    """
    found = (m for name in names if (m := _MARK.fullmatch(name)))
    ordered = sorted((int(m[1]), int(m[2] or 0), m[3] == "left") for m in found)
    return {rank: (number, left) for rank, number, left in ordered}


def frame_name(round: int, rank: int) -> str:
    """Returns the name of a worker's frame in a round."""
    return f"rounds/{round}/{rank}"


def frame_sum(frame: bytes) -> int:
    """Returns the checksum by which a list names a frame."""
    return crc32(memoryview(frame)[HEADER:])


def fingerprint(settings: Mapping[str, Any]) -> int:
    """Returns the number that the frames of a run carry.

    Raises:
        KeyError, TypeError, AttributeError: these are no settings of a run.
    """
    return crc32(settings["name"].encode()) & 0x7FFFFFFF


@dataclass(frozen=True)
class RoundManifest:
    """Says which updates count in a round.

    Args:
        ranks: whose frames count, ascending.
        left: the ranks that have left the run.
        sums: the checksum of each frame, since some stores let a second frame replace it.
        of: the run's fingerprint and the round.
        after: the `digest` of the list before, if the writer knew it.
        took: seconds that the writer's local steps take from one round to the next.
        anchor: a digest of the model before the round, where `Watch` compares replicas.
        front: the furthest script, if the run has notes; see `Front`.
        stages: the schedule that H="auto" has chosen so far.
    """

    ranks: list[int]
    left: list[int] = field(default_factory=list)
    sums: list[int] | None = None
    of: list[int] | None = None
    after: int | None = None
    took: float = 0.0
    anchor: str | None = None
    front: list[Any] | None = None
    stages: list[list[int]] | None = None

    @staticmethod
    def read(text: bytes | None, run: int, round: int, place: str) -> RoundManifest | None:
        """Returns the list in an object; None if there is none, or it is damaged.

        Raises:
            ConfigError: it belongs to another run or round.
        """
        try:
            listed = RoundManifest(**json.loads(text or b""))
        except (ValueError, TypeError):
            return None
        if listed.of not in (None, [run, round]):
            raise ConfigError(
                f"{place}: lists/{round} belongs to another run or round. Put back this run's own, "
                "and give each run a folder of its own"
            )
        return listed

    def to_bytes(self) -> bytes:
        """Returns the object that `read` takes."""
        return json.dumps({k: v for k, v in asdict(self).items() if v is not None}).encode()

    @property
    def digest(self) -> int:
        """A checksum of what the round adds to the model."""
        return crc32(json.dumps([self.ranks, self.sums]).encode())

    def follows(self, last: RoundManifest | None) -> bool:
        """Returns whether its writer had applied that list before, as far as is known."""
        return last is None or self.after in (None, last.digest)

    def holds(self, rank: int, frame: bytes | None) -> bool:
        """Returns whether this very frame of that rank counts."""
        if not frame or rank not in self.ranks:
            return False
        return self.sums is None or self.sums[self.ranks.index(rank)] == frame_sum(frame)


def inside_place(where: str, folder: str) -> str:
    """Returns the name of a folder inside a run's folder or URL.

    Example:
        >>> inside_place("s3://team/run?region=eu", "/phase-1")
        's3://team/run/phase-1?region=eu'
    """
    path, mark, query = where.partition("?") if "://" in where else (where, "", "")
    return f"{path}{folder}{mark}{query}"
