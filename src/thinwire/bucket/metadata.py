"""What machines tell each other beside their updates, in a run of `thinwire run --join`.

A note is the last frame in an update's object, so a list's checksums cover it. From the notes, the
writer of the list draws what all must agree on, and puts that into the list: the schedule of
H="auto", and which script is furthest. A machine that returns reads both there.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from thinwire.base.log import LOG
from thinwire.base.schedules import Stages
from thinwire.base.warning import log_warning
from thinwire.bucket.layout import RoundManifest
from thinwire.errors import FrameError
from thinwire.wire.frame import WATCH_PART, Address, Kind, part_of, seal, unseal
from thinwire.wire.statistics import split_statistics

IN_BLOCK, BLOCK_ENDED = 1, 2
"""A script is inside a `join()` block; or at its end, where it waits for the other machines."""


@dataclass(frozen=True)
class RoundMetadata:
    """What one machine says in a round.

    Args:
        samples: how many are behind its update; 0 if it cannot tell.
        step: how many steps its script has taken.
        rates: the script's learning rate for each group of parameters.
        seconds: what a local step takes.
        times: the `Times` of its pacer.
        wish: the H, lateness and hurry that its pacer has chosen, if these are new.
        block: `IN_BLOCK`, `BLOCK_ENDED`, or 0.
        data: its `DataPosition`, if a loader is divided.
        trained: the samples that such loaders have given it since its last note.
        sketch: without such a loader, bits that are equal for equal samples, behind a first 1.
        hashes: a number that depends on PYTHONHASHSEED.
        life: names this start of the machine, as its record does.
        stop: whether `thinwire stop` was called, which makes this round the last.
        plan: the number of the newest plan of steps that it knows; see `script/joined/speeds`.
        slower: if it takes fewer steps than others, by how much `step` may be ahead of theirs.
        last: the step at which its trainer ends, if other machines are slower.
        strain: the evidence that another plan would be faster.
        unread: the epoch and the place from which another plan could hold; none if it cannot.
    """

    samples: int = 0
    step: int = 0
    rates: list[float | None] = field(default_factory=list)
    seconds: float = 0.0
    times: list[int] = field(default_factory=list)
    wish: list[int] = field(default_factory=list)
    block: int = 0
    data: list[int] = field(default_factory=list)
    trained: int = 0
    sketch: int = 0
    hashes: int = 0
    life: int = 0
    stop: bool = False
    plan: int = 0
    slower: int = 0
    last: int = 0
    strain: list[int] = field(default_factory=list)
    unread: list[int] = field(default_factory=list)

    def seal(self, run: int, round: int, rank: int) -> bytes:
        """Returns its frame."""
        text = json.dumps({n: v for n, v in asdict(self).items() if v}, separators=(",", ":"))
        return seal(Kind.HELLO, Address(run, round, rank, WATCH_PART), text.encode())


class MostAdvanced(NamedTuple):
    """The machine whose script is furthest, with that script's step and learning rates."""

    rank: int
    step: int
    rates: list[float | None]


class RunEnded(Exception):
    """The furthest script has finished, and only machines that are behind it are left."""


def frames_in(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Returns the update, the statistics and the note in a worker's object; b"" for none."""
    update, rest = split_statistics(data)
    statistics, note = (b"", rest) if part_of(rest) == WATCH_PART else split_statistics(rest)
    return update, statistics, note


def read_metadata(frame: bytes, run: int, round: int, rank: int) -> RoundMetadata:
    """Returns the note in a frame.

    Raises:
        FrameError: it is damaged.
    """
    _, body = unseal(frame, Address(run, round, rank, WATCH_PART), Kind.HELLO)
    try:
        # Notes of other releases have fields that this one does not need.
        held = json.loads(bytes(body)).items()
        return RoundMetadata(
            **{name: value for name, value in held if name in vars(RoundMetadata())}
        )
    except (ValueError, TypeError, AttributeError) as error:
        raise FrameError(f"the note of machine {rank}, round {round}: {error}") from None


def metadata_in(objects: Mapping[int, bytes], run: int, round: int) -> dict[int, RoundMetadata]:
    """Returns the notes in a round's objects, in rank order."""
    frames = {rank: frames_in(objects[rank])[2] for rank in sorted(objects)}
    return {rank: read_metadata(frame, run, round, rank) for rank, frame in frames.items() if frame}


def weights_of(notes: Mapping[int, RoundMetadata]) -> tuple[float, ...]:
    """Returns a factor for each update, by its samples; none if these are equal or not known.

    Example:
        >>> weights_of({0: RoundMetadata(samples=8), 1: RoundMetadata(samples=24)})
        (0.5, 1.5)
    """
    samples = [note.samples for note in notes.values()]
    if len(set(samples)) < 2 or min(samples) < 1:
        return ()
    return tuple(n * len(samples) / sum(samples) for n in samples)


def most_advanced_of(listed: RoundManifest | None) -> MostAdvanced | None:
    """Returns the furthest script that a list knows of."""
    return MostAdvanced(*listed.front) if listed and listed.front else None


def has_ended(
    notes: Mapping[int, RoundMetadata], last: RoundManifest | None, left: Container[int], H: int = 1
) -> bool:
    """Returns whether the furthest script has finished, and none of these goes further.

    It may have taken up to H - 1 steps after its last round. A slower machine ends with it.
    """
    front = most_advanced_of(last)
    if front is None or front.rank not in left or front.rank in notes:
        return False
    return all(note.slower or note.step < front.step + H for note in notes.values())


def concluded(
    listed: RoundManifest,
    notes: Mapping[int, RoundMetadata],
    last: RoundManifest | None,
    stages: Stages | None,
) -> RoundManifest:
    """Returns a new list with what follows from its notes."""
    if not notes or listed.of is None:
        return listed
    fronts = [MostAdvanced(rank, note.step, note.rates) for rank, note in notes.items()]
    # Its script may be in a long last evaluation, so it counts until it speaks again.
    if (before := most_advanced_of(last)) is not None and before.rank not in notes:
        fronts.append(before)
    _, round = listed.of
    furthest = max(
        fronts, key=lambda front: front.step - notes.get(front.rank, RoundMetadata()).slower
    )
    listed = replace(listed, front=[*furthest])
    if stages is None:
        return listed
    if stages.auto and (wish := next((n.wish for n in notes.values() if n.wish), None)):
        # Beside a late round, the steps of the next one have begun.
        stages = stages.then([[round + 1 + bool(stages.at(round).late), *wish]])
    return replace(listed, stages=stages.since(0))


class Notes:
    """One machine's notes, and what it has learned from those of all.

    Args:
        rank: the machine's number.

    Attributes:
        own: what it says in its next round.
        origin: that of the checkpoint which its script has loaded; see `opening.compare`. It is ""
            if the checkpoint names none, and None without a checkpoint.
        news: as plain data, the last list's "front" and "stages", and whether the run has "ended".
            Also whether a machine is behind or away ("apart"), whether this one had an "other
            start" than the run, the run's "origin", and the "next" phase, for which others left.
            "blocks" has the `block` of each other machine that has one, and "finished" the
            rank and the last step of each that has left while this one goes further. "away" has
            the machines that have stopped, and "stopping" says that this one was told to.
            "plans" has the plans of steps once there are several, and "last" the last step.
        on_notes: functions that get the notes of each round in which this machine takes part.
    """

    def __init__(self, rank: int) -> None:
        self._rank, self.own = rank, RoundMetadata()
        self.origin: str | None = None
        self.news: dict[str, Any] = {}
        self.on_notes: list[Callable[[Mapping[int, RoundMetadata]], None]] = []
        self._steps: dict[int, int] = {}

    def compare(self, notes: Mapping[int, RoundMetadata], left: Container[int]) -> None:
        """Takes the notes of a round in which this machine has taken part."""
        self._steps |= {rank: note.step for rank, note in notes.items()}
        gone = [[r, step] for r, step in self._steps.items() if r in left and r not in notes]
        self.news["finished"] = [each for each in gone if each[1] < self.own.step]
        self.news["blocks"] = [n.block for r, n in notes.items() if n.block and r != self._rank]
        for call in self.on_notes:
            call(notes)


def name_changes(
    last: RoundManifest | None, listed: RoundManifest, own: int, round: int, excused: set[int]
) -> None:
    """Logs which other machines have come into a round, or have dropped out without a reason."""
    before = set(last.ranks if last else listed.ranks)
    for rank in sorted(before - {*listed.ranks, *listed.left, *excused, own}):
        log_warning(
            "machine-away",
            "round %d: machine %d has sent nothing in time, and the others train on. If it has "
            "stopped, the same command brings it back", round, rank,
        )  # fmt: skip
    for rank in sorted({*listed.ranks} - before - {own}):
        LOG.info("round %d: machine %d takes part again", round, rank)
