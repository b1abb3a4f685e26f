"""Round metadata: the data that a machine of `thinwire run --join` sends along with its update.

It is the last frame in the update's object, so the checksums of a round manifest cover it. Workers
of `tw.Bucket` send none. `local_steps/join_protocol/rounds/protocol.py` writes it, and acts on it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, cast

from thinwire.algorithm.exchange.beside import elementwise_max
from thinwire.algorithm.serialization.frame import WATCH_PART, Address, Kind, part_of, seal, unseal
from thinwire.algorithm.serialization.statistics import split_statistics
from thinwire.algorithm.step_report import StepReport
from thinwire.errors import FrameError

IN_BLOCK = 1
"""Indicates that a script is inside a `join()` block."""
BLOCK_ENDED = 2
"""Indicates that a script is at the end of a `join()` block, waiting for the other machines."""


class Sender(NamedTuple):
    """The machine that has posted an update.

    Args:
        incarnation: identifies this start of the machine, as in its heartbeat.
        stop: whether `thinwire stop` was called, which makes this round the last.
        dropped: the step count of a model that the machine trained alone, and has just discarded.
        may_drop: whether the machine's release and options let a slow run drop machines.
    """

    incarnation: int = 0
    stop: bool = False
    dropped: int = 0
    may_drop: bool = False


class UpdateInfo(NamedTuple):
    """The weight, timings and sparsity of an update.

    Args:
        weight: the number of samples or tokens in the update; 0 if its machine cannot tell.
        is_idle: whether the machine had no share in these steps, so that the update has no weight.
        times: the `Times` of the machine's pacer.
        sparsity: in round 0, the update's `Stage.sparsity`.
    """

    weight: int = 0
    is_idle: bool = False
    times: Sequence[int] = ()
    sparsity: int = 0


class ScriptProgress(NamedTuple):
    """The progress of a machine's training script.

    Args:
        step: the number of steps that the script has taken.
        rates: the learning rate of each param group.
        lead: if the machine takes fewer steps than others, how far `step` may be ahead of theirs.
        last_step: the step at which the script's trainer ends, if other machines are slower.
        block: `IN_BLOCK`, `BLOCK_ENDED`, or 0.
        epoch: numbers that are equal on machines whose epochs end together; empty if unknown.
        saved: the position of the last epoch end after which the script has read its model.
    """

    step: int = 0
    rates: Sequence[float | None] = ()
    lead: int = 0
    last_step: int = 0
    block: int = 0
    epoch: Sequence[int] = ()
    saved: int = 0


class DataEvidence(NamedTuple):
    """Summaries of a machine's training data, which the other machines compare with their own.

    Args:
        position: the machine's `DataPosition`, if a loader is sharded.
        trained: the number of samples that sharded loaders have yielded since the last round.
        sketch: without a sharded loader, bits that are equal for equal samples, after a leading 1.
        hashes: a number that depends on PYTHONHASHSEED.
        probe: a `Probe` of the dataset, in the first round after training on it has begun.
        digests: the digests of the first training batches that no earlier round has carried.
    """

    position: Sequence[int] = ()
    trained: int = 0
    sketch: int = 0
    hashes: int = 0
    probe: Sequence[list[float] | None] = ()
    digests: Sequence[int] = ()


class RoundMetadata(NamedTuple):
    """The metadata that one machine sends in a round. It is stored as one flat JSON object."""

    sender: Sender = Sender()
    update: UpdateInfo = UpdateInfo()
    script: ScriptProgress = ScriptProgress()
    data: DataEvidence = DataEvidence()
    report: StepReport = StepReport()

    def seal(self, run: int, round: int, rank: int) -> bytes:
        """Returns the metadata encoded as a frame."""
        stored = {
            _STORED_KEYS.get(name, name): value
            for part, usual in zip(self, RoundMetadata(), strict=True)
            for name, value in cast(Any, part)._asdict().items()
            if value not in (getattr(usual, name), [])
        }
        text = json.dumps(stored, separators=(",", ":"))
        return seal(Kind.HELLO, Address(run, round, rank, WATCH_PART), text.encode())

    def as_idle(self) -> RoundMetadata:
        """Returns a copy marked as idle, for an update whose samples are already in the model."""
        return self._replace(
            update=self.update._replace(is_idle=True), data=self.data._replace(trained=0)
        )


_STORED_KEYS = {
    "incarnation": "life",
    "weight": "samples",
    "is_idle": "idle",
    "lead": "slower",
    "last_step": "last",
    "position": "data",
    "is_measured": "measured",
    "unread": "from",
}
"""The keys of the fields that are not stored under their names."""


def _part_of(stored: Mapping[str, Any], default: Any) -> Any:
    keys = {name: _STORED_KEYS.get(name, name) for name in default._fields}
    return default._replace(**{name: stored[key] for name, key in keys.items() if key in stored})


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
        FrameError: the frame is damaged.
    """
    _, body = unseal(frame, Address(run, round, rank, WATCH_PART), Kind.HELLO)
    try:
        # Rounds that an earlier release has stored have keys that this one does not need.
        stored = dict(json.loads(bytes(body)).items())
        return RoundMetadata(*(_part_of(stored, default) for default in RoundMetadata()))
    except (ValueError, TypeError, AttributeError) as error:
        raise FrameError(f"the metadata of machine {rank}, round {round}: {error}") from None


def metadata_in(objects: Mapping[int, bytes], run: int, round: int) -> dict[int, RoundMetadata]:
    """Returns the metadata in a round's objects, in rank order."""
    frames = {rank: frames_in(objects[rank])[2] for rank in sorted(objects)}
    return {rank: read_metadata(frame, run, round, rank) for rank, frame in frames.items() if frame}


def largest_times(metadata: Mapping[int, RoundMetadata], own: list[int]) -> list[int]:
    """Returns the elementwise maximum of the machines' `times`; `own` if none has any.

    A round may hold the update of an incarnation with an earlier release, whose numbers differ.
    """
    notes = [
        [*each.update.times] for each in metadata.values() if len(each.update.times) == len(own)
    ]
    return elementwise_max(notes or [own])


def weights_of(metadata: Mapping[int, RoundMetadata]) -> tuple[float, ...]:
    """Returns each update's weight by its samples; empty if these are equal or not known.

    Example:
        >>> weights_of({m: RoundMetadata(update=UpdateInfo(n)) for m, n in enumerate((8, 24))})
        (0.5, 1.5)
    """
    updates = [each.update for each in metadata.values()]
    samples = [0 if each.is_idle else each.weight for each in updates]
    if len(set(samples)) < 2 or any(each.weight < 1 for each in updates):
        return ()
    return tuple(n * len(samples) / sum(samples) for n in samples)
