"""Round metadata: what a machine of `thinwire run --join` sends beside its update.

It is the last frame in the update's object, so the checksums of a round manifest cover it. Workers
of `tw.Bucket` send none. `script/joined/protocol.py` writes it, and acts on it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, fields

from thinwire.errors import FrameError
from thinwire.exchange.beside import largest_of
from thinwire.wire.frame import WATCH_PART, Address, Kind, part_of, seal, unseal
from thinwire.wire.statistics import split_statistics

IN_BLOCK = 1
"""A script is inside a `join()` block."""
BLOCK_ENDED = 2
"""A script is at the end of such a block, where it waits for the other machines."""


@dataclass(frozen=True)
class RoundMetadata:
    """What one machine says in a round.

    Args:
        samples: how many are behind its update; 0 if it cannot tell.
        step: how many steps its script has taken.
        rates: the script's learning rate for each group of parameters.
        seconds: what a local step takes.
        times: the `Times` of its pacer.
        sparsity: in round 0, the `Stage.sparsity` of its update.
        block: `IN_BLOCK`, `BLOCK_ENDED`, or 0.
        data: its `DataPosition`, if a loader is sharded.
        trained: the samples that such loaders have given it since its last round.
        sketch: without such a loader, bits that are equal for equal samples, behind a first 1.
        hashes: a number that depends on PYTHONHASHSEED.
        incarnation: names this start of the machine, as its heartbeat does.
        stop: whether `thinwire stop` was called, which makes this round the last.
        plan: the number of the newest plan of steps that it knows; see `script/joined/speeds`.
        slower: if it takes fewer steps than others, by how much `step` may be ahead of theirs.
        last: the step at which its trainer ends, if other machines are slower.
        strain: the evidence that another plan would be faster.
        unread: the epoch and the position from which another plan could hold; empty if it cannot.
        epoch: numbers that are equal on machines whose epochs end together; empty if unknown.
        saved: the position of the last epoch's end after which its script has read its model.
        probe: a `Probe` of its dataset, in the first round after that has begun to train.
        digests: those of its first training batches that no earlier round has carried.
        split: its `StepTime`, if its command has `--batch split`.
        speed: its `--speed`, if steps are split.
        idle: whether it has had no share in these steps, so that its update has no weight.
        dropped: the step of a model that it has trained alone, and has just given up.
        widths: the `Part.width` of its latest batches in this round, unless all are equal.
        asks_for_shards: whether its split steps save no time, so that all should vote on a restart.
    """

    samples: int = 0
    step: int = 0
    rates: list[float | None] = field(default_factory=list)
    seconds: float = 0.0
    times: list[int] = field(default_factory=list)
    sparsity: int = 0
    block: int = 0
    data: list[int] = field(default_factory=list)
    trained: int = 0
    sketch: int = 0
    hashes: int = 0
    incarnation: int = field(default=0, metadata={"key": "life"})
    stop: bool = False
    plan: int = 0
    slower: int = 0
    last: int = 0
    strain: list[int] = field(default_factory=list)
    unread: list[int] = field(default_factory=list)
    epoch: list[int] = field(default_factory=list)
    saved: int = 0
    probe: list[list[float] | None] = field(default_factory=list)
    digests: list[int] = field(default_factory=list)
    split: list[float] = field(default_factory=list)
    speed: float = 0.0
    idle: bool = False
    dropped: int = 0
    widths: list[int] = field(default_factory=list)
    asks_for_shards: bool = False

    def seal(self, run: int, round: int, rank: int) -> bytes:
        """Returns its frame."""
        stored = {key: getattr(self, name) for key, name in _FIELD_OF_KEY.items()}
        text = json.dumps({k: value for k, value in stored.items() if value}, separators=(",", ":"))
        return seal(Kind.HELLO, Address(run, round, rank, WATCH_PART), text.encode())


_FIELD_OF_KEY = {each.metadata.get("key", each.name): each.name for each in fields(RoundMetadata)}


def frames_in(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Returns the update, the statistics and the metadata in a worker's object; b"" for none."""
    update, rest = split_statistics(data)
    if part_of(rest) == WATCH_PART:
        return update, b"", rest
    statistics, metadata = split_statistics(rest)
    return update, statistics, metadata


def read_metadata(frame: bytes, run: int, round: int, rank: int) -> RoundMetadata:
    """Returns the metadata in a frame.

    Raises:
        FrameError: it is damaged.
    """
    _, body = unseal(frame, Address(run, round, rank, WATCH_PART), Kind.HELLO)
    try:
        # Other releases send keys that this one does not need.
        stored = json.loads(bytes(body)).items()
        return RoundMetadata(**{_FIELD_OF_KEY[k]: v for k, v in stored if k in _FIELD_OF_KEY})
    except (ValueError, TypeError, AttributeError) as error:
        raise FrameError(f"the metadata of machine {rank}, round {round}: {error}") from None


def metadata_in(objects: Mapping[int, bytes], run: int, round: int) -> dict[int, RoundMetadata]:
    """Returns the metadata in a round's objects, in rank order."""
    frames = {rank: frames_in(objects[rank])[2] for rank in sorted(objects)}
    return {rank: read_metadata(frame, run, round, rank) for rank, frame in frames.items() if frame}


def largest_times(metadata: Mapping[int, RoundMetadata], own: list[int]) -> list[int]:
    """Returns the largest of each number in the machines' `times`; `own` if none has any.

    A round may hold the update of an incarnation with an earlier release, whose numbers differ.
    """
    notes = [each.times for each in metadata.values() if len(each.times) == len(own)]
    return largest_of(notes or [own])


def weights_of(metadata: Mapping[int, RoundMetadata]) -> tuple[float, ...]:
    """Returns a factor for each update, by its samples; none if these are equal or not known.

    Example:
        >>> weights_of({0: RoundMetadata(samples=8), 1: RoundMetadata(samples=24)})
        (0.5, 1.5)
    """
    samples = [0 if each.idle else each.samples for each in metadata.values()]
    if len(set(samples)) < 2 or any(each.samples < 1 for each in metadata.values()):
        return ()
    return tuple(n * len(samples) / sum(samples) for n in samples)
