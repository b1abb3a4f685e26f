"""The objects of a run in a store: their names, and the contents of the small ones.

    run.json              the run's settings, and a random name
    tried/2               worker 2 has tested whether the store supports conditional writes
    lives/2/3.9f1c04aa    the third incarnation of worker 2, and the name of its process
    rounds/123/2          the update of worker 2 in round 123, followed by its running statistics
    rounds/123/2.first    a checksum of that update, if it is the worker's first
    rounds/124/2.1.left   worker 2 has left; a later marker, 2.2.here, says that it is back
    lists/123             the manifest: which updates count; created once, never changed or removed
    state/120             a model checkpoint: the parameters before round 120, then the statistics
    pieces/120.5e0c1d2f/  the pieces of that checkpoint, if it is large; see large.py
    settings/120          a copy of run.json, for stores that let old objects expire
    rest/123              the buffers of one worker before round 123
    frozen/tensors        frozen parameters and large buffers, as they were at the start
    ends/130.0/           workers that have called finish() with loaded weights; see ending.py

A *round* is one exchange of the workers' updates, and a *frame* is a compressed update with its
header. An *incarnation* is one start of a worker.

The format of a new run depends on the features that it needs:

- Format 11 is used under `thinwire run --join`. Each update's object ends with round metadata
  (metadata.py). `machines/` holds each machine's heartbeat, its ranks and batches, and the plans
  for the ratio of the machines' steps. Checkpoints and frozen tensors are stored in chunks
  (chunks.py), and a run need not have any: `wants/` holds the requests for them, and `start` the
  running statistics of round 0. `replaced/` names the frozen tensors with which machines have
  started in place of the run's. A large update has pieces, such as `rounds/123/2.5e0c1d2f-0`.
  `links/` holds the machines' probes of their links, the stages of the first rounds, and empty
  markers by which machines connect to each other, which no later start needs.
  If steps are split, each machine's shape says how it splits them, and `run.json` has the first
  step and the first shares. Each manifest has the latest plans, and the planner's state.
  A run with synchronous steps has only `machines/` of these folders, and keeps its weights and its
  optimizer state in `states/`; see sync/state/states.py. `notes/` holds a few numbers from
  the latest steps, which no later start reads; see sync/group/stored_notes.py.
- Format 5 is used if the run's first worker has several ranks. From this format on, an update may
  consist of one part for each rank, and large objects may be stored in pieces.
- Any other run uses format 3 if its model has running statistics, such as BatchNorm's, and
  otherwise format 2, in which each object holds one frame.

Workers also add statistics, and updates in parts, to a run of an earlier format.

`rest/` and `frozen/tensors` are tensor files (base/tensor_file.py); releases before format 10 wrote
archives of `torch.save` there, in runs of any format.

Earlier releases wrote other formats in join mode. The manifests of format 10 lack the planner's
state, and have plans only if steps are split; today's machines add both. Format 9 has no
fingerprints of frozen tensors. Format 8 has no `links/`, and no stage limits the
density; today's machines add both to such a run. Format 7 always has `state/0`, and stores models
and updates whole; today's machines add chunks to such a run. Format 6 has an older heartbeat in
place of `machines/records`, and no plans. In format 5 the round metadata does not describe the
data, and `machines/` does not describe batches. Format 4 is format 5 without pieces.

Runs of format 1 have no `settings`, `frozen` or `ends`. Their incarnations have no name, their
`left` markers have no number, and their manifests have only `ranks`, `left` and `anchor`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from isal.isal_zlib import crc32

from thinwire.algorithm.serialization.frame import HEADER
from thinwire.errors import ConfigError

# Format numbers, named after the feature that sets each apart. "Notes" here are round metadata.
FORMAT = 11
WITH_CHUNKS = 8
WITH_PARTS = 5
WITH_NOTES = 4
WITHOUT_NOTES = 3
WITHOUT_STATISTICS = 2
DEFAULT_WAIT = 60.0
"""Seconds after which a round continues without workers that are silent."""
SETTINGS = "run.json"
FROZEN = "frozen/tensors"
FOLDERS = ("lives", "rounds", "lists", "state", "settings", "rest", "frozen", "ends", "pieces")
"""If any of these folders exists, the location is already in use."""
UNBOUND = (SETTINGS, "settings/")
"""The objects that are read before the run's name is known, and so cannot be bound to it."""
OF_A_ROUND = re.compile(r"\d+(\.first|\.weights|\.[0-9a-f]+-\d+|(\.\d+)?\.(left|here))?|list")
"""Matches the names that workers write in a folder of `rounds` or `ends`."""
_MARKER_NAME = re.compile(r"(\d+)(?:\.(\d+))?\.(left|here)")
_INCARNATION_NAME = re.compile(r"(\d+)(?:\.([0-9a-f]+))?")


def numbers(names: Iterable[str]) -> list[int]:
    """Returns the names that are numbers, in ascending order.

    Example:
        >>> numbers(["40", "run.json", "120", "9"])
        [9, 40, 120]
    """
    return sorted(int(name) for name in names if name.isdecimal())


def incarnations_in(names: Iterable[str]) -> list[tuple[int, str]]:
    """Returns the number and name of each incarnation in a folder of `lives`, the newest last."""
    matches = (found for name in names if (found := _INCARNATION_NAME.fullmatch(name)))
    return sorted((int(match[1]), match[2] or "") for match in matches)


def markers_in(names: Iterable[str]) -> dict[int, tuple[int, bool]]:
    """Returns, for each rank, the number of its last marker in a round and whether it has left.

    Example:
        >>> markers_in(["0", "1.left", "2.2.here", "2.1.left"])
        {1: (0, True), 2: (2, False)}
    """
    matches = (found for name in names if (found := _MARKER_NAME.fullmatch(name)))
    markers = sorted((int(match[1]), int(match[2] or 0), match[3] == "left") for match in matches)
    # They are sorted, so a rank's later marker replaces its earlier ones.
    return {rank: (number, has_left) for rank, number, has_left in markers}


def frame_name(round: int, rank: int) -> str:
    """Returns the name of the object that holds a worker's frame in a round."""
    return f"rounds/{round}/{rank}"


def frame_checksum(frame: bytes) -> int:
    """Returns the checksum by which a round manifest identifies a frame."""
    return crc32(memoryview(frame)[HEADER:])


def fingerprint(settings: Mapping[str, Any]) -> int:
    """Returns the number that identifies a run in each of its frames.

    Raises:
        KeyError, TypeError, AttributeError: `settings` are not the settings of a run.
    """
    return crc32(settings["name"].encode()) & 0x7FFFFFFF


@dataclass(frozen=True)
class RoundManifest:
    """Says which updates count in a round. The names of its fields are the stored JSON keys.

    Args:
        ranks: the workers whose frames count, in ascending order.
        left: the ranks that have left the run.
        sums: the checksum of each frame, since some stores let a second frame replace the first.
        of: the run's fingerprint and the round's number.
        after: the `digest` of the previous manifest, if the writer knew it.
        took: the seconds that the writer's local steps take from one round to the next.
        anchor: a digest of the global model before the round, if `Watch` compares replicas then.
        front: the most advanced machine, if the run has round metadata; see `MostAdvanced`.
        stages: the schedule that H="auto" has chosen so far.
        total: in join mode, the bytes of all updates that have counted so far, with this round's.
        shares: in join mode, the latest `Plan`s.
        base: the first round that can be replayed. In the round before it, one machine's whole
            model replaced the run's model, and no update was posted.
        planner: the rest of the `Assignment` to which those plans belong.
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
    total: int | None = None
    shares: list[Any] | None = None
    base: int | None = None
    planner: list[Any] | None = None

    @staticmethod
    def read(text: bytes | None, run: int, round: int, place: str) -> RoundManifest | None:
        """Parses a manifest from a stored object; returns None if that is missing or corrupt.

        Raises:
            ConfigError: the manifest belongs to another run or round.
        """
        try:
            manifest = RoundManifest(**json.loads(text or b""))
        except (ValueError, TypeError):
            return None
        if manifest.of not in (None, [run, round]):
            raise ConfigError(
                f"{place}: lists/{round} belongs to another run or round. Restore this run's "
                "copy of that object, and use a separate folder for each run"
            )
        return manifest

    def to_bytes(self) -> bytes:
        """Serializes the manifest for `read`."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        return json.dumps(fields).encode()

    @property
    def digest(self) -> int:
        """A checksum of what the round adds to the model."""
        return crc32(json.dumps([self.ranks, self.sums]).encode())

    def follows(self, last: RoundManifest | None) -> bool:
        """Returns whether this manifest's writer had applied `last`; True if that is unknown."""
        return last is None or self.after in (None, last.digest)

    def holds(self, rank: int, frame: bytes | None) -> bool:
        """Returns whether exactly this frame of that rank counts in the round."""
        if not frame or rank not in self.ranks:
            return False
        return self.sums is None or self.sums[self.ranks.index(rank)] == frame_checksum(frame)


def inside_place(where: str, folder: str) -> str:
    """Returns the path or URL of a subfolder of a run's folder or URL.

    Example:
        >>> inside_place("s3://team/run?region=eu", "/phase-1")
        's3://team/run/phase-1?region=eu'
    """
    if "://" not in where:
        return f"{where}{folder}"
    path, separator, query = where.partition("?")
    return f"{path}{folder}{separator}{query}"
