"""How a round is decided: a worker posts its frame, waits for the list or makes it, and reads it.

The first worker in rank order makes the list when the frames of all expected workers are there. If
it does not, others do, and after `wait` seconds with those that are there. The store refuses a
second list. So all workers take the same frames, and there is nothing to agree on.

A worker that was too late for a round posts at once in the next one, whose other workers have only
begun their local steps. So it waits for as long as those take, and then `wait` seconds more. All
begin the round after it together: they find a common beat, and no clocks are compared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from thinwire.base.backoff import doubling
from thinwire.base.schedules import H_at, Stages
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    MAX_POLL,
    MIN_POLL,
    REMINDER_INTERVAL,
    VISIBILITY_TIMEOUT,
    Create,
    Get,
    Names,
    Pause,
    StoreCoroutine,
    get,
)
from thinwire.bucket.checkpoints import Checkpoints, StoredCheckpoint
from thinwire.bucket.layout import RoundManifest, frame_name, frame_sum, numbers
from thinwire.bucket.membership import Expected, Incarnation, RoundMembership, read_membership
from thinwire.bucket.metadata import (
    RunEnded,
    concluded,
    frames_in,
    has_ended,
    metadata_in,
    read_metadata,
)
from thinwire.bucket.site import WholeWorker
from thinwire.errors import ConfigError, FrameError, TransportError
from thinwire.replica.worker import Worker
from thinwire.wire.frame import BUFFER_PART, Address, Kind, unseal

TURN_DELAY = 5.0
"""Seconds after which the next worker in order makes a list that the one before it has not made."""
DEFAULT_WAIT = 60.0
"""Seconds after which a round goes on without workers that are silent."""
PART = 0.15
"""A worker that waits pauses for this part of the time waited so far."""
Frames = dict[int, bytes]


@dataclass(frozen=True)
class Terms:
    """What a worker was given, and has found out about its store.

    Args:
        place: the store, for errors.
        rank: this worker.
        N: the most workers of the run.
        wait: seconds after which a round goes on without silent workers; None for never.
        patience: seconds for which a run that is gone, or rank 0, is waited for.
        every: rounds from one state to the next.
        exclusive: whether the store refuses to create an object twice. If not, rank 0 alone makes
            lists.
        run: the run's fingerprint.
        word: what the log calls a worker.
    """

    place: str
    rank: int
    N: int
    wait: float | None
    patience: float
    every: int
    exclusive: bool = True
    run: int = 0
    word: str = "rank"

    @property
    def closes(self) -> bool:
        """Whether this worker may make lists."""
        return self.exclusive or self.rank == 0


@dataclass(frozen=True, eq=False)
class Decided:
    """A round that is over: its list and frames or, if these cannot be read, a later state."""

    listed: RoundManifest | None
    frames: Frames
    later: StoredCheckpoint | None = None


class Manifests:
    """One worker's part in deciding rounds.

    Attributes:
        last: the list of the last round that the worker has applied, if it is known.
        left: the ranks that had left at its last look at a round.
        lag: seconds for which it waits for an object that should be there.
        awaited: for each rank, the milliseconds for which it has waited for that one.
    """

    def __init__(
        self, terms: Terms, life: Incarnation, states: Checkpoints, site: WholeWorker
    ) -> None:
        self._terms, self._life, self._states, self._site = terms, life, states, site
        self.last: RoundManifest | None = None
        self.left: set[int] = set()
        self.lag = VISIBILITY_TIMEOUT
        self.awaited: Counter[int] = Counter()
        self._warned: set[tuple[int, int]] = set()

    def read(self, round: int) -> StoreCoroutine[RoundManifest | None]:
        """Returns the list of a round; None if there is none, or it is damaged."""
        return self._parsed((yield from get(f"lists/{round}")), round)

    def _parsed(self, text: bytes | None, round: int) -> RoundManifest | None:
        return RoundManifest.read(text, self._terms.run, round, self._terms.place)

    def past(self, worker: Worker, careful: bool) -> StoreCoroutine[Decided | None]:
        """Returns the worker's round if it is over, and None if it is open.

        Args:
            worker: may be behind.
            careful: whether to consider that the round's list may have been lost.
        """
        text = yield from get(f"lists/{worker.round}")
        if text is None and not (careful and (yield from _has_gone_on(worker.round))):
            return None
        return (yield from self._collect(worker, self._parsed(text, worker.round), {}))

    def post(self, round: int, frame: bytes) -> StoreCoroutine[bool]:
        """Posts this worker's frame; returns False if there is one, as of a former life."""
        return bool((yield Create(frame_name(round, self._terms.rank), frame)))

    def decide(
        self, worker: Worker, have: Frames, took: float, extra: float, expected: Expected
    ) -> StoreCoroutine[Decided]:
        """Waits for the list of the worker's round, or makes it.

        Args:
            worker: has posted.
            have: its own frame, if the store has taken it.
            took: seconds that its local steps take.
            extra: seconds that it waits for the others beyond `wait`.
            expected: leaves out workers that are known not to come.

        Raises:
            TransportError: only rank 0 may make the list, and has not for `patience` seconds.
            Ended: the run of machines has finished without this one.
            Emptied: the store has lost the run, and this worker's frame.
        """
        terms, round, began = self._terms, worker.round, (yield Pause(0))
        known = yield from self._known(round)
        limit = float("inf") if terms.wait is None else terms.wait + extra
        longest = min(MAX_POLL, (terms.wait or DEFAULT_WAIT) / 4)
        roll, look, complete = RoundMembership.of([], self.last), 0.0, None
        remind = extra + (terms.wait or DEFAULT_WAIT) / 2
        while True:
            waited = (yield Pause(0)) - began
            yield from self._life.check_if_refills()
            if waited >= look:
                # To list a folder costs as much as a dozen reads.
                roll, look = (yield from read_membership(round, self.last)), _next_look(waited)
                self.left = roll.left
            coming = expected((known | roll.here) - roll.left, roll, waited)
            silent = sorted({*coming, terms.rank} - have.keys())
            wanted = sorted({*silent, *roll.posted} - have.keys())
            text, *got = yield Get((f"lists/{round}", *(frame_name(round, r) for r in wanted)))
            have |= self._whole(round, dict(zip(wanted, got, strict=True)))
            if text is not None:
                return (yield from self._collect(worker, self._parsed(text, round), have))
            silent = [rank for rank in silent if rank not in have and rank not in roll.posted]
            complete = None if silent else waited if complete is None else complete
            before = {rank for rank in have if rank < terms.rank}
            turn = TURN_DELAY * len(before & expected(before, roll, waited))
            due = waited >= limit or (complete is not None and waited - complete >= turn)
            if due and roll.left and (notes := metadata_in(have, terms.run, round)):
                H = H_at(self._site.H, round)
                if has_ended(notes, self.last, roll.left, H):
                    raise RunEnded
            closes = due and terms.closes and bool(have)
            if closes or waited >= remind:
                yield from self._life.check(terms.patience)
                if (yield from _has_gone_on(round)):
                    return (yield from self._collect(worker, None, have))
            if closes:
                roll = yield from read_membership(round, self.last)
                # With wait=None a worker that has just returned is waited for, too.
                returned = roll.here & expected(roll.here, roll, waited)
                if waited >= limit or not returned - roll.posted - have.keys():
                    return (yield from self._close(worker, have, roll, took))
            if due and not have and waited >= self.lag:
                raise ConfigError(
                    f"{terms.place}: {frame_name(round, terms.rank)} is damaged, and no other "
                    "worker ends the round. Remove that object, and start this worker again"
                )
            if waited >= remind:
                remind = waited + REMINDER_INTERVAL
                self._remind(round, silent, waited - limit)
            now = yield Pause(max(MIN_POLL, min(longest, PART * waited)))
            self.awaited.update(dict.fromkeys(silent, int(1e3 * (now - began - waited))))

    def _known(self, round: int) -> StoreCoroutine[set[int]]:
        """Returns the ranks that a round waits for: those on the last list, or too late for it."""
        terms = self._terms
        if terms.wait is None or self.last is None or len(self.last.ranks) == terms.N:
            return set(range(terms.N))
        return {*self.last.ranks, *numbers((yield Names(f"rounds/{round - 1}")))}

    def _remind(self, round: int, silent: list[int], overdue: float) -> None:
        terms = self._terms
        if terms.closes or terms.wait is None or overdue < 0:
            if silent:
                word = terms.word
                log_warning(
                    "waiting",
                    "%s %d, round %d: waits for %ss %s",
                    word,
                    terms.rank,
                    round,
                    word,
                    silent,
                )
            return
        why = f"{terms.place} has no conditional writes, so rank 0 alone ends rounds"
        if overdue > terms.patience:
            raise TransportError(
                f"round {round} has waited for rank 0 for over {terms.patience:g} s: {why}. Start "
                "rank 0, and then this worker again"
            )
        log_warning("waiting", "rank %d, round %d: waits for rank 0: %s", terms.rank, round, why)

    def _close(
        self, worker: Worker, have: Frames, roll: RoundMembership, took: float
    ) -> StoreCoroutine[Decided]:
        """Makes the list, with all frames that are there now; another worker may be first."""
        round, compare = worker.round, worker.settings.watch.compare
        if new := sorted(roll.posted - have.keys()):
            got = yield Get(tuple(frame_name(round, rank) for rank in new))
            have |= self._whole(round, dict(zip(new, got, strict=True)))
        ranks = sorted(have)
        listed = RoundManifest(
            ranks, sorted(roll.left - have.keys()), [frame_sum(have[rank]) for rank in ranks],
            [self._terms.run, round], self.last.digest if self.last else None, float(f"{took:.3g}"),
        )  # fmt: skip
        notes = metadata_in(have, self._terms.run, round)
        H = self._site.H
        listed = concluded(listed, notes, self.last, H if isinstance(H, Stages) else None)
        if compare and round % compare == 0:
            listed = replace(listed, anchor=self._site.whole.digest())
        if (yield Create(f"lists/{round}", listed.to_bytes())):
            return Decided(listed, have)
        return (yield from self._collect(worker, None, have))

    def _collect(
        self, worker: Worker, listed: RoundManifest | None, have: Frames
    ) -> StoreCoroutine[Decided]:
        """Reads a round that is over.

        Raises:
            ConfigError: one of its objects stays missing or damaged, and there is no later state.
        """
        terms, round, began = self._terms, worker.round, (yield Pause(0))
        pauses, warned = doubling(MIN_POLL, min(MAX_POLL, self.lag / 10)), False
        while True:
            yield from self._life.check_if_refills()
            listed = listed or (yield from self.read(round))
            if listed is None:
                fault = f"lists/{round} is missing or damaged"
            elif not listed.follows(self.last):
                fault = f"lists/{round - 1} was written twice, as by two processes of rank 0"
            else:
                have = {rank: frame for rank, frame in have.items() if listed.holds(rank, frame)}
                if missing := [rank for rank in listed.ranks if rank not in have]:
                    got = yield Get(tuple(frame_name(round, rank) for rank in missing))
                    have |= self._whole(round, dict(zip(missing, got, strict=True)), listed.holds)
                if not (names := [frame_name(round, r) for r in missing if r not in have]):
                    return Decided(listed, have)
                fault = f"{', '.join(names)} is missing, damaged or was replaced"
            if (later := (yield from self._states.newest(after=round))) is not None:
                return Decided(listed, have, later)
            waited = (yield Pause(next(pauses))) - began
            if waited > self.lag:
                damaged = "".join(
                    f", state/{n} is damaged" for n in self._states.damaged if n > round
                )
                raise ConfigError(
                    f"{terms.place}: {fault}{damaged}, so this worker cannot apply round {round}. "
                    f"Workers that still run store a state every {terms.every} rounds: start this "
                    "one again after the next. If none runs, `thinwire export` writes the newest "
                    "model that can be read; start a new run from it"
                )
            if waited > self.lag / 4 and not warned:
                warned = True
                log_warning(
                    "waiting", "rank %d: %s; waiting for up to %g s", terms.rank, fault, self.lag
                )

    def _whole(
        self,
        round: int,
        frames: dict[int, bytes | None],
        counts: Callable[[int, bytes], bool] = lambda rank, frame: True,
    ) -> Frames:
        """Returns those frames that are there, whole, and count, by rank."""
        whole = {}
        for rank, frame in frames.items():
            if frame is None:
                continue
            try:
                update, statistics, note = frames_in(frame)
                unseal(update, Address(self._terms.run, round, rank), Kind.UPDATE, Kind.PARTS)
                if statistics:
                    at = Address(self._terms.run, round, rank, BUFFER_PART)
                    unseal(statistics, at, Kind.VECTOR)
                if note:
                    read_metadata(note, self._terms.run, round, rank)
            except FrameError as error:
                if (round, rank) not in self._warned:
                    log_warning(
                        "damaged-file",
                        "%s is treated as missing: %s",
                        frame_name(round, rank),
                        error,
                    )
                self._warned.add((round, rank))
                continue
            if counts(rank, frame):
                whole[rank] = frame
        return whole


def _next_look(waited: float) -> float:
    return waited + min(15.0, max(0.25, waited))


def _has_gone_on(round: int) -> StoreCoroutine[bool]:
    """Returns whether some worker has done this round, whatever has become of its list."""
    for folder in ("rounds", "rest"):
        if any(number > round for number in numbers((yield Names(folder)))):
            return True
    return False
