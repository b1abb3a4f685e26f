"""A hub's state (model, workers and replayable messages), and its snapshot format."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

import torch
from isal.isal_zlib import crc32, crc32_combine
from torch import Tensor

from thinwire.algorithm.exchange.consensus import mismatch, without_memory
from thinwire.algorithm.exchange.hub import Exact, Hub, Stream, largest
from thinwire.algorithm.outer import OuterState
from thinwire.base import host
from thinwire.base.upgrades import upgrade_hub_head
from thinwire.errors import ConfigError
from thinwire.hub.journal import Joined, Left, Record
from thinwire.hub.protocol import RejectCode, Rejected
from thinwire.hub.statistics import HubStatistics

BUCKETS = 24
"""Staleness is counted in buckets 0, 1, 2-3, 4-7, ...: bucket b > 0 begins at 2**(b - 1)."""


@dataclass
class Member:
    """The hub's record of one worker, which may or may not be live.

    Args:
        number: the worker's rank in frames, starting at 1.
        weight: the worker's weight, if the hub counts by weight.
        sequence: the number of answered updates, which is the next update's sequence number.
        applied: the number of those updates that were applied.
        stamp: the number of updates in the model that the worker last received.
        check: the CRC-32 of the last update, by which the hub recognizes a resent update.
        taken: whether the last update was applied.
        live: whether the worker has joined, and has neither left nor timed out.
        norm: the norm of the last update, if the hub has a bound.
        rate: the number of updates per second, if the hub has a bound.
    """

    number: int
    weight: float = 1.0
    sequence: int = 0
    applied: int = 0
    stamp: int = 0
    check: int = 0
    taken: bool = True
    live: bool = True
    norm: float = 0.0
    rate: float = 0.0


@dataclass(frozen=True)
class Stretch:
    """The ring's entries from one version to the last.

    Args:
        entries: the entries, in order.
        size: the total size of the entries in bytes.
        check: the CRC-32 of the concatenated entries.
    """

    entries: list[bytes]
    size: int
    check: int


class Ring:
    """A size-limited buffer of recent entries, each leading from one model version to the next.

    Args:
        bound: the maximum total size of the entries in bytes.
        last: the version after the last entry.
    """

    def __init__(self, bound: int, last: int = 0) -> None:
        self.bound, self.last = bound, last
        self.entries: deque[tuple[int, bytes]] = deque()
        # Before each entry, and after the last: the bytes pushed so far, and their CRC-32.
        self._marks = deque([(0, 0)])

    @property
    def first(self) -> int:
        """The oldest version from which an entry starts."""
        return self.last - len(self.entries)

    @property
    def size(self) -> int:
        """The total size of the entries in bytes."""
        return self._marks[-1][0] - self._marks[0][0]

    def push(self, stamp: int, start: bytes, rest: tuple[bytes, int] = (b"", 0)) -> None:
        """Adds the entry that leads from `last` to `last + 1`; drops the oldest above the bound.

        Args:
            stamp: the number of updates in the model to which the entry leads.
            start: the entry's first bytes.
            rest: the entry's remaining bytes, and their precomputed CRC-32.
        """
        more, check = rest
        size, before = self._marks[-1]
        both = crc32_combine(crc32(start, before), check, len(more))
        self._marks.append((size + len(start) + len(more), both))
        self.entries.append((stamp, start + more))
        self.last += 1
        while self.size > self.bound:
            self.entries.popleft()
            self._marks.popleft()

    def bytes_since(self, version: int) -> int | None:
        """Returns the size of the entries since `version`, or None if one of them is gone."""
        if not self.first <= version <= self.last:
            return None
        return self._marks[-1][0] - self._marks[version - self.last - 1][0]

    def since(self, version: int, most: int) -> Stretch | None:
        """Returns the entries since `version`; None if one is gone, or they exceed `most` bytes."""
        size = self.bytes_since(version)
        if size is None or size > most:
            return None
        entries = [self.entries[at][1] for at in range(version - self.last, 0)]
        first, both = self._marks[version - self.last - 1][1], self._marks[-1][1]
        # `both` is `first`, shifted, XOR the CRC of these entries; XOR with it again removes it.
        return Stretch(entries, size, crc32_combine(first, both, size))

    def stamp(self, version: int) -> int | None:
        """Returns the stamp of the entry that led to `version`, or None if it was dropped."""
        at = version - self.first - 1
        return self.entries[at][0] if 0 <= at < len(self.entries) else None


@dataclass
class HubState:
    """The durable state of a hub, which `Core` changes in place.

    Args:
        anchor: (d,) float32: the model at `version`, as workers receive it.
        residual: (d,) float32: with `Stream`, the unsent changes; the model is anchor + residual.
        touched: (d,) int64: with `Exact`, the version at which each element last changed.
        outer: the outer step's state.
        ring: the recent entries that lead from one version to the next.
        version: the version of `anchor`.
        applied: the number of applied updates.
        unsent: the number of updates applied since the stream's last frame.
        refused: the number of updates refused as too stale.
        staleness: the total staleness of all updates.
        members: the workers by name. Workers that have left are ordered by when they left.
        histogram: the number of updates per staleness bucket; see `BUCKETS`.
        rounds: the run's round count. A worker's update ends the round after the last one it saw.
        reached: the value of `rounds` that each member last received, by member number.
        statistics: the running statistics of the model, such as those of BatchNorm layers.
    """

    anchor: Tensor
    residual: Tensor | None
    touched: Tensor | None
    outer: OuterState
    ring: Ring
    version: int = 0
    applied: int = 0
    unsent: int = 0
    refused: int = 0
    staleness: int = 0
    members: dict[str, Member] = field(default_factory=dict)
    histogram: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    rounds: int = 0
    reached: dict[int, int] = field(default_factory=dict)
    statistics: HubStatistics = field(default_factory=HubStatistics)

    def count_round(self, member: Member) -> None:
        """Counts the round of a member's update, unless another member has ended it already."""
        self.rounds = max(self.rounds, self.reached.get(member.number, 0) + 1)
        self.reached[member.number] = self.rounds

    @property
    def model(self) -> Tensor:
        """(d,) float32, the hub's own model."""
        return self.anchor if self.residual is None else self.anchor + self.residual

    @property
    def stamp(self) -> int:
        """The number of updates in the model that workers receive now."""
        return self.applied if self.residual is None else self.applied - self.unsent

    def stamp_of(self, member: Member, base: int) -> int:
        """Returns how many updates are in the model of version `base`, as that worker holds it."""
        if self.residual is None:
            return base  # Each update leads to a version.
        if base == self.version:
            return self.stamp
        stamp = self.ring.stamp(base)
        return min(self.applied, member.stamp if stamp is None else stamp)


def bucket(staleness: int) -> int:
    """Returns the bucket of a staleness.

    Example:
        >>> [bucket(s) for s in (0, 1, 2, 3, 4, 7, 8)]
        [0, 1, 2, 2, 3, 3, 4]
    """
    return min(BUCKETS - 1, staleness.bit_length())


def first_state(exchange: Hub, model: Tensor) -> HubState:
    """Returns the state of a hub that nobody has joined.

    Args:
        exchange: the hub's rules for applying updates and replying.
        model: the initial model, (d,) float32.
    """
    exact, shared = (isinstance(exchange.downlink, kind) for kind in (Exact, Stream))
    return HubState(
        anchor=host.empty(len(model)).copy_(model),
        residual=host.zeros(len(model)) if shared else None,
        touched=host.empty(len(model), torch.int64).zero_() if exact else None,
        outer=exchange.outer.init(model),
        ring=Ring(exchange.downlink.repeats),
    )


# The names in a snapshot, and the fields of `HubState` that they stand for.
VECTORS = {"anchor": "anchor", "owed": "residual", "touched": "touched"}
COUNTS = {
    "version": "version", "applied": "applied", "unsaid": "unsent", "refused": "refused",
    "staleness": "staleness", "histogram": "histogram",
}  # fmt: skip
DTYPES = {"float32": torch.float32, "int64": torch.int64}


def encode(state: HubState, about: dict[str, Any]) -> list[bytes | memoryview]:
    """Serializes the state into snapshot parts, which later state changes do not affect.

    Args:
        state: the hub's state.
        about: the settings, tensors and run, which a restarted hub checks for changes.
    """
    tensors = {key: t for key, name in VECTORS.items() if (t := getattr(state, name)) is not None}
    tensors |= {f"outer/{name}": tensor for name, tensor in state.outer.items()}
    statistics = state.statistics
    tensors |= {f"layer/{number}": values for number, values in statistics.layers.items()}
    layers = {"layout": statistics.layout, "counts": list(statistics.counts.items())}
    head = {
        **({"statistics": layers} if statistics.layout else {}),
        "about": about,
        "tensors": [
            [name, str(t.dtype).removeprefix("torch."), len(t)] for name, t in tensors.items()
        ],
        "counts": {key: getattr(state, name) for key, name in COUNTS.items()},
        "reached": list(state.reached.items()),
        "members": {name: vars(member) for name, member in state.members.items()},
        "ring": {
            "last": state.ring.last,
            "stamps": [stamp for stamp, _ in state.ring.entries],
            "lengths": [len(entry) for _, entry in state.ring.entries],
        },
    }
    text = json.dumps(head).encode()
    # Copy into the last snapshot's memory, since fresh memory takes four times as long to fill.
    copies = [host.bytes_of(host.empty(len(t), t.dtype).copy_(t)) for t in tensors.values()]
    entries = [entry for _, entry in state.ring.entries]
    return [len(text).to_bytes(8, "little"), text, *copies, *entries]


def about_of(content: bytes) -> dict[str, Any]:
    """Returns the settings, the tensors and the run of a snapshot."""
    about: dict[str, Any] = _head(content)[0]["about"]
    return about


def decode(content: bytes, memory: int) -> HubState:
    """Restores a hub's state from a snapshot that `encode` wrote.

    Args:
        content: the snapshot's bytes.
        memory: the size limit of the ring in bytes.
    """
    head, at = _head(content)
    head = upgrade_hub_head(head)
    view, tensors = memoryview(content), {}
    for name, dtype, n in head["tensors"]:
        size = n * DTYPES[dtype].itemsize
        tensors[name] = host.empty(n, DTYPES[dtype])
        host.bytes_of(tensors[name])[:] = view[at : at + size]
        at += size
    ring = Ring(memory, head["ring"]["last"] - len(head["ring"]["lengths"]))
    for stamp, length in zip(head["ring"]["stamps"], head["ring"]["lengths"], strict=True):
        ring.push(stamp, bytes(view[at : at + length]))
        at += length
    reached = dict(head["reached"])
    known = head["statistics"]
    counts = dict(known["counts"])
    layers = {number: tensors[f"layer/{number}"] for number in counts}
    return HubState(
        statistics=HubStatistics(known["layout"], layers, counts),
        rounds=max(reached.values(), default=0),
        reached=reached,
        **{name: tensors.get(key) for key, name in VECTORS.items()},  # type: ignore[arg-type]
        outer={k.removeprefix("outer/"): t for k, t in tensors.items() if k.startswith("outer/")},
        ring=ring,
        members={name: Member(**member) for name, member in head["members"].items()},
        **{COUNTS[key]: count for key, count in head["counts"].items()},
    )


def check_same_run(saved: dict[str, Any], own: dict[str, Any], folder: object) -> None:
    """Raises a ConfigError if a saved state belongs to other settings or another model."""
    found = mismatch(without_memory(saved), without_memory(own), strict=True)
    if found is not None:
        _, what, there, here = found
        raise ConfigError(
            f"{folder} holds the state of a run whose {what} is {there}; for this hub it is "
            f"{here}. Give the hub the same settings, or another folder"
        )


def _head(content: bytes) -> tuple[dict[str, Any], int]:
    length = int.from_bytes(content[:8], "little")
    head: dict[str, Any] = json.loads(content[8 : 8 + length])
    return head, 8 + length


HIGHEST = 1e38
"""The largest allowed magnitude of a model's elements; the float32 maximum is 3.4e38."""
_UP = 2.0**-23
"""An upper bound on the relative increase of a float32 sum through rounding."""


class MagnitudeBound:
    """Upper bounds on the magnitudes in a hub's vectors, raised with every addition to them.

    While the bounds are low, no sum of two elements can overflow. The elements themselves are only
    scanned once the bounds are too high, since a scan costs more than a step. The results depend
    only on the elements, so a replay gets the same results.

    Args:
        state: the hub's state.
    """

    def __init__(self, state: HubState) -> None:
        self._state = state
        # Updates change `anchor`. With a stream they change `residual`, and frames change `anchor`.
        self._moved, self._anchor = inf, 0.0 if state.residual is None else inf

    def room(self, n: int) -> float:
        """Returns the total magnitude that n updates may add before the vectors need a scan."""
        return HIGHEST * (1 - n * _UP) - self._anchor - self._moved

    def took(self, size: float) -> None:
        """Raises the bound for an update of magnitude `size` that fit within `room`."""
        self._moved = _raised(self._moved + size)

    def admit_update(self, size: float) -> bool:
        """Whether an update of magnitude `size` is allowed; if so, raises the bound."""
        if not self._anchor + self._moved + size <= HIGHEST:
            self._look()
        return self._counted(self._moved + size)

    def comes_to(self, size: float) -> bool:
        """Whether the updated vector may reach magnitude `size`; if so, sets the bound to it."""
        if not self._anchor + size <= HIGHEST:
            self._look()
        return self._counted(size)

    def admit_frame(self, size: float) -> bool:
        """Whether a stream frame of magnitude `size` is allowed; if so, raises the bounds."""
        # `anchor` and `residual` are seldom largest in the same element, so with a limit of HIGHEST
        # the sum of their bounds would hold back harmless frames.
        if not self._anchor + size <= 2 * HIGHEST:
            self._look()
        if not self._anchor + size <= 2 * HIGHEST:
            return False
        # A compressed frame may contain a larger value than the residual's element.
        self._anchor, self._moved = _raised(self._anchor + size), _raised(self._moved + size)
        return True

    def _counted(self, size: float) -> bool:
        if not self._anchor + size <= HIGHEST:
            return False
        self._moved = _raised(size)
        return True

    def _look(self) -> None:
        s = self._state
        if s.residual is None:
            self._moved = largest(s.anchor)
        else:
            self._moved, self._anchor = largest(s.residual), largest(s.anchor)


def _raised(bound: float) -> float:
    # Each step rounds elements to float32, possibly upwards, and the bound must stay above them.
    return bound * (1 + _UP)


# The workers that a hub knows: which are live, when each last sent something, their numbers.

MOST_MEMBERS = 65535
"""The number of worker IDs that fit in frames and the journal: 16 bits, less 0 for the hub."""


@dataclass
class Members:
    """The workers in a hub's state, and when the hub last received something from each live one.

    The state orders departed members by when they left. When all numbers are taken, a new worker
    gets the number of the member that has been gone the longest, which the hub then forgets.

    Args:
        state: the hub's state, whose members are changed in place.
        timeout: seconds of silence after which a worker is lost.
        most_live: the maximum number of live workers.
    """

    state: HubState
    timeout: float
    most_live: int
    last_seen: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.names = {m.number: name for name, m in self.state.members.items()}
        self._here = {name: m for name, m in self.state.members.items() if m.live}

    @property
    def live(self) -> int:
        """How many workers are live."""
        return len(self._here)

    @property
    def here(self) -> Iterable[str]:
        """The names of the live workers."""
        return self._here

    def join(self, name: str, weight: float, now: float) -> tuple[Member, Record | None]:
        """Marks a worker as live; returns it, and a record for the journal if anything changed.

        Raises:
            Rejected: the hub is full.
        """
        known = self.state.members.get(name)
        if known is not None and known.live and known.weight == weight:
            self.last_seen[name] = now
            return known, None
        if (known is None or not known.live) and self.live >= min(self.most_live, MOST_MEMBERS):
            raise Rejected(
                RejectCode.LIMIT,
                f"the hub is full: {self.live} workers are connected, so worker {name!r} cannot "
                "join",
            )
        number = self._number() if known is None else known.number
        member = self.enter(name, number, weight)
        self.last_seen[name] = now
        return member, Joined(number, weight, name).record()

    def _number(self) -> int:
        """Returns the number of a new worker."""
        if len(self.names) < MOST_MEMBERS:
            return len(self.names) + 1
        return next(m.number for m in self.state.members.values() if not m.live)

    def enter(self, name: str, number: int, weight: float) -> Member:
        """Marks the worker with the given name and number as live, and returns its record.

        Another worker that had this number before is forgotten.
        """
        before = self.names.get(number, name)
        if before != name:
            del self.state.members[before]
            self._here.pop(before, None)
            self.last_seen.pop(before, None)
        member = self.state.members.setdefault(
            name, Member(number, stamp=self.state.stamp, live=False)
        )
        member.live, member.weight = True, weight
        self.state.reached[number] = self.state.rounds
        self.names[number], self._here[name] = name, member
        return member

    def leave(self, name: str) -> Record | None:
        """Marks a worker as gone; returns the record for the journal, None if it was not live."""
        self.last_seen.pop(name, None)
        member = self._here.pop(name, None)
        if member is None:
            return None
        member.live = False
        # Reinsert the member, to keep departed members ordered by when they left.
        self.state.members[name] = self.state.members.pop(name)
        return Left(member.number).record()

    def silent(self, now: float) -> list[str]:
        """Returns the live workers that have been silent for longer than the timeout."""
        # A worker that was live when the hub stopped has one timeout to come back.
        return [
            name for name in self._here if now - self.last_seen.setdefault(name, now) > self.timeout
        ]

    def excuse(self, seconds: float) -> None:
        """Discounts `seconds` from each worker's silence, for time in which the hub did not run."""
        for name in self._here:
            if name in self.last_seen:
                self.last_seen[name] += seconds

    def weight(self) -> float:
        """Returns the sum of the live workers' weights."""
        return sum(m.weight for m in self._here.values())
