"""Tracks a run's membership: which process holds a rank, who has left, and whom to wait for."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from thinwire.base.backoff import doubling
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import (
    MAX_POLL,
    MIN_POLL,
    REMINDER_INTERVAL,
    Create,
    Names,
    Pause,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.layout import (
    RoundManifest,
    fingerprint,
    incarnations_in,
    markers_in,
    numbers,
)
from thinwire.errors import ConfigError, TransportError
from thinwire.local_steps.store_rounds.opening import Run, find_run, write_settings


class StoreLost(Exception):
    """The store has lost the run for good, as when a new listener has replaced the old one."""


class Incarnation:
    """This process's claim to a rank of a run. If two processes claim a rank, the later one wins.

    Args:
        rank: the worker's rank.
        place: the store's name, for error messages.
        run: the run that the worker has joined.
        token: a random string that distinguishes two processes that start at the same time.
    """

    def __init__(self, rank: int, place: str, run: Run, token: str) -> None:
        self._rank = rank
        self._place = place
        self.run = run
        self._folder = f"lives/{rank}"
        self._token = token
        self._number = 0

    @property
    def _own(self) -> tuple[int, str]:
        return self._number, self._token

    def restores_lost_store(self) -> bool:
        """Returns whether the worker stores the run again if it is gone.

        By default it waits for the run to return, since a mount may only have dropped.
        """
        return False

    def begin(self) -> StoreCoroutine[None]:
        """Claims the rank."""
        earlier = incarnations_in((yield Names(self._folder)))
        self._number = 1 + max((number for number, _ in earlier), default=0)
        yield self._claim()

    def _claim(self) -> Create:
        return Create(f"{self._folder}/{self._number}.{self._token}", b"started")

    def is_over(self) -> StoreCoroutine[bool]:
        """Returns whether a later process has this rank, or the run is gone."""
        claims = incarnations_in((yield Names(self._folder)))
        if self._own in claims:
            return claims[-1] > self._own
        run = yield from find_run(self._place)
        return run is None or fingerprint(run) != fingerprint(self.run)

    def check(self, timeout: float) -> StoreCoroutine[bool]:
        """Waits until the store holds this run; returns whether it has lost objects meanwhile.

        Raises:
            ConfigError: a later process has this rank, or the place now holds another run.
            TransportError: the run has been gone for `timeout` seconds.
            StoreLost: the worker `restores_lost_store`, and must now do so.
        """
        began = yield from now()
        warned_at: float | None = None
        pauses = doubling(MIN_POLL, MAX_POLL)
        while not (yield from self._has_claim()):
            run = yield from find_run(self._place)
            if run is not None and fingerprint(run) != fingerprint(self.run):
                raise ConfigError(
                    f"{self._place} now holds another run than the one that this worker has "
                    "joined. Start the worker again to join it, and give each run its own folder"
                )
            if self.restores_lost_store():
                raise StoreLost
            if run is not None or (yield from self._has_manifests()):
                yield from self.put_back()  # Old objects have expired.
                return True
            time = yield Pause(next(pauses))
            if time - began > timeout:
                raise TransportError(
                    f"the run in {self._place} has been gone for {time - began:.0f} s. Mount or "
                    "restore it, and start this worker again"
                )
            if warned_at is None or time - warned_at > REMINDER_INTERVAL:
                warned_at = time
                log_warning(
                    "unreachable",
                    "rank %d: the run in %s is gone, as when a mount drops; waiting for it for up "
                    "to %g s", self._rank, self._place, timeout,
                )  # fmt: skip
        return warned_at is not None

    def check_amid_wait(self) -> StoreCoroutine[None]:
        """Like `check`, but only for a worker that has joined, and would restore a lost store."""
        if self.restores_lost_store() and self._number:
            yield from self.check(0.0)

    def put_back(self) -> StoreCoroutine[None]:
        """Stores the run's settings and this claim again."""
        yield write_settings(self.run)
        yield self._claim()

    def _has_manifests(self) -> StoreCoroutine[bool]:
        """Returns whether the store still has a round manifest of this run."""
        rounds = numbers((yield Names("lists")))
        if not rounds:
            return False
        text = yield from get(f"lists/{rounds[-1]}")
        return RoundManifest.read(text, fingerprint(self.run), rounds[-1], self._place) is not None

    def _has_claim(self) -> StoreCoroutine[bool]:
        """Returns whether the store has this claim; raises a ConfigError if it has a later one."""
        claims = incarnations_in((yield Names(self._folder)))
        if claims and claims[-1] > self._own:
            raise ConfigError(
                f"another process was started as rank {self._rank} of the run in {self._place}, so "
                "this one ends. Give each worker a rank of its own, and each optimizer a folder"
            )
        return self._own in claims


@dataclass(frozen=True)
class RoundMembership:
    """The membership of one round, derived from the object names in its folder.

    Args:
        posted: the ranks that have written an update.
        arrived: the ranks that have joined in this round.
        left: the ranks that have left, in this round or before.
        marks: the sequence number of each rank's last "here" or "left" marker.
    """

    posted: set[int]
    arrived: set[int]
    left: set[int]
    marks: dict[int, int]

    @staticmethod
    def of(names: list[str], last: RoundManifest | None) -> RoundMembership:
        """Builds the membership from the names in the round's folder and the previous manifest."""
        marks = markers_in(names)
        posted = set(numbers(names))
        arrived = {rank for rank, (_, has_left) in marks.items() if not has_left}
        left_before = last.left if last else []
        left = {*marks, *left_before} - arrived - posted
        return RoundMembership(
            posted, arrived, left, {rank: number for rank, (number, _) in marks.items()}
        )

    def mark(self, round: int, rank: int, word: Literal["here", "left"]) -> Create:
        """Returns the call that marks a rank as arrived or left, superseding its earlier marks."""
        return Create(f"rounds/{round}/{rank}.{self.marks.get(rank, 0) + 1}.{word}", word.encode())


Expected = Callable[[set[int], RoundMembership, float], set[int]]
"""A function from the known ranks, membership and seconds waited to the ranks to wait for."""


def read_membership(round: int, last: RoundManifest | None) -> StoreCoroutine[RoundMembership]:
    """Returns the membership of the round that follows this manifest."""
    return RoundMembership.of((yield Names(f"rounds/{round}")), last)


def arrive(rank: int, round: int, last: RoundManifest | None) -> StoreCoroutine[bool]:
    """Tells the others to wait for a worker in the open round; returns whether all had left.

    If all had left, the run resumes, and all of them are expected again.
    """
    members = yield from read_membership(round, last)
    all_had_left = False
    if last is not None:
        all_had_left = members.left >= {*last.ranks, *members.arrived, *members.posted}
    if round or members.marks:
        returning = {rank, *members.left} if all_had_left else {rank}
        for each in sorted(returning):
            yield members.mark(round, each, "here")
    return all_had_left
