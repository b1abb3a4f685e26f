"""Who takes part in a run: which process has a rank, who has left, and who is waited for."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

from thinwire.base.backoff import doubling
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    MAX_POLL,
    MIN_POLL,
    REMINDER_INTERVAL,
    Create,
    Names,
    Pause,
    StoreCoroutine,
    get,
)
from thinwire.bucket.layout import RoundManifest, fingerprint, incarnations_in, marks_in, numbers
from thinwire.bucket.opening import Run, find_run, write_settings
from thinwire.errors import ConfigError, TransportError

STARTED = b"started; reads updates in parts"
"""What the object of a life holds. Releases that cannot read such updates write "started"."""


class StoreLost(Exception):
    """The store has lost the run for good, as when a new listener has replaced the old one."""


class Incarnation:
    """This process's claim to a rank of a run. Of two processes with one rank the later one has it.

    Args:
        rank: the worker's.
        place: the store, for errors.
        run: the run that the worker has joined.
        refills: returns whether the worker stores the run again if it is gone. Else it waits, since
            a mount may only have dropped.
    """

    def __init__(self, rank: int, place: str, run: Run, refills: Callable[[], bool]) -> None:
        self._refills = refills
        self._folder, self._rank, self._place, self._run = f"lives/{rank}", rank, place, run
        self._own = (0, os.urandom(4).hex())

    def begin(self) -> StoreCoroutine[None]:
        """Takes the rank."""
        lives = incarnations_in((yield Names(self._folder)))
        self._own = (1 + max((number for number, _ in lives), default=0), self._own[1])
        yield self._claim()

    def _claim(self) -> Create:
        return Create("{}/{}.{}".format(self._folder, *self._own), STARTED)

    def is_over(self) -> StoreCoroutine[bool]:
        """Returns whether a later process has this rank, or the run is gone."""
        lives = incarnations_in((yield Names(self._folder)))
        if self._own in lives:
            return lives[-1] > self._own
        run = yield from find_run(self._place)
        return run is None or fingerprint(run) != fingerprint(self._run)

    def check(self, patience: float) -> StoreCoroutine[bool]:
        """Returns once the store holds this run, with whether it has lost objects meanwhile.

        Raises:
            ConfigError: a later process has this rank, or the place now holds another run.
            TransportError: the run has been gone for `patience` seconds.
            Emptied: the worker `refills`, and must now do so.
        """
        began, warned, pauses = (yield Pause(0)), None, doubling(MIN_POLL, MAX_POLL)
        while self._own not in self._not_replaced((yield Names(self._folder))):
            run = yield from find_run(self._place)
            if run is not None and fingerprint(run) != fingerprint(self._run):
                raise ConfigError(
                    f"{self._place} now holds another run than the one that this worker has "
                    "joined. Start the worker again to join it, and give each run its own folder"
                )
            if self._refills():
                raise StoreLost
            if run is not None or (yield from self._has_lists()):
                yield from self.put_back()  # Old objects have expired.
                return True
            now = yield Pause(next(pauses))
            if now - began > patience:
                raise TransportError(
                    f"the run in {self._place} has been gone for {now - began:.0f} s. Mount or "
                    "restore it, and start this worker again"
                )
            if warned is None or now - warned > REMINDER_INTERVAL:
                warned = now
                log_warning(
                    "unreachable",
                    "rank %d: the run in %s is gone, as when a mount drops; waiting for it for up "
                    "to %g s", self._rank, self._place, patience,
                )  # fmt: skip
        return warned is not None

    def check_if_refills(self) -> StoreCoroutine[None]:
        """Like `check`, but only for a worker that has joined, and would store the run again."""
        if self._refills() and self._own[0]:
            yield from self.check(0.0)

    def put_back(self) -> StoreCoroutine[None]:
        """Stores the run's settings and this claim again."""
        yield write_settings(self._run)
        yield self._claim()

    def _has_lists(self) -> StoreCoroutine[bool]:
        """Returns whether the store still has a list of this run."""
        for round in numbers((yield Names("lists")))[-1:]:
            text = yield from get(f"lists/{round}")
            return RoundManifest.read(text, fingerprint(self._run), round, self._place) is not None
        return False

    def _not_replaced(self, names: list[str]) -> list[tuple[int, str]]:
        lives = incarnations_in(names)
        if lives and lives[-1] > self._own:
            raise ConfigError(
                f"another process was started as rank {self._rank} of the run in {self._place}, so "
                "this one ends. Give each worker a rank of its own, and each optimizer a folder"
            )
        return lives


def reads_parts(rank: int) -> StoreCoroutine[bool]:
    """Returns False if the newest process with this rank cannot read an update in parts."""
    for number, name in incarnations_in((yield Names(f"lives/{rank}")))[-1:]:
        return (yield from get(f"lives/{rank}/{number}.{name}".rstrip("."))) != b"started"
    return True


@dataclass(frozen=True)
class RoundMembership:
    """What the names in a round's folder say.

    Args:
        posted: the ranks that have written a frame.
        here: those that have joined in this round.
        left: those that have left, in this round or before.
        marks: the number of each rank's last mark.
    """

    posted: set[int]
    here: set[int]
    left: set[int]
    marks: dict[int, int]

    @staticmethod
    def of(names: list[str], last: RoundManifest | None) -> RoundMembership:
        """Returns the roll of a round, from the names in its folder and the list before it."""
        marks, posted = marks_in(names), set(numbers(names))
        here = {rank for rank, (_, left) in marks.items() if not left}
        left = {*marks, *(last.left if last else ())} - here - posted
        return RoundMembership(
            posted, here, left, {rank: number for rank, (number, _) in marks.items()}
        )

    def mark(self, round: int, rank: int, word: str) -> Create:
        """Returns the call that marks a rank as "here" or "left", in place of its earlier marks."""
        return Create(f"rounds/{round}/{rank}.{self.marks.get(rank, 0) + 1}.{word}", word.encode())


Expected = Callable[[set[int], RoundMembership, float], set[int]]
"""Returns whom to wait for, given the ranks that have taken part, a roll, and the time waited."""


def read_membership(round: int, last: RoundManifest | None) -> StoreCoroutine[RoundMembership]:
    """Returns the roll of a round that follows this list."""
    return RoundMembership.of((yield Names(f"rounds/{round}")), last)


def arrive(rank: int, round: int, last: RoundManifest | None) -> StoreCoroutine[bool]:
    """Tells the others to wait for a worker in the open round; returns whether all had left.

    If all had left, the run begins again, and their goodbyes count no more.
    """
    roll = yield from read_membership(round, last)
    rested = last is not None and roll.left >= {*last.ranks, *roll.here, *roll.posted}
    if round or roll.marks:
        for each in sorted({rank, *(roll.left if rested else ())}):
            yield roll.mark(round, each, "here")
    return rested
