"""Rounds over a store of objects: each worker posts its update, and a list says which ones count.

Start with `rounds`. layout.py names the objects, and lists.py decides a round. Of a worker with
several ranks, only the first runs these coroutines; site.py has the others do their part.

A worker that is not on a list keeps its whole update in its residual, applies the round, and posts
at once in the next one. If it first took local steps again, a slow worker would be late for ever.
A worker that is new, or was away, reads the newest state, and applies the lists since.

An update counts once. If a worker dies after it has posted, and starts again, it finds its frame
and leaves it there. No other worker has its residual: that is lost with the process, unless a
snapshot holds it.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from statistics import median_low
from typing import Any, TypeVar, cast

from thinwire.algorithm.ledger import Entry
from thinwire.algorithm.one_round import RoundState
from thinwire.base.arguments import in_range, whole
from thinwire.base.backoff import doubling
from thinwire.base.log import for_own_code
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    MAX_POLL,
    MIN_POLL,
    VISIBILITY_TIMEOUT,
    Create,
    Get,
    Names,
    Pause,
    Probe,
    Stopped,
    StoreCoroutine,
    get,
    unless_stopped,
)
from thinwire.bucket.checkpoints import Checkpoints, StoredCheckpoint, clean_up
from thinwire.bucket.ending import Ending
from thinwire.bucket.layout import RoundManifest, fingerprint, frame_name, numbers
from thinwire.bucket.manifests import DEFAULT_WAIT, TURN_DELAY, Decided, Manifests, Terms
from thinwire.bucket.membership import (
    Incarnation,
    RoundMembership,
    StoreLost,
    arrive,
    read_membership,
    reads_parts,
)
from thinwire.bucket.metadata import (
    Notes,
    RoundMetadata,
    RunEnded,
    frames_in,
    has_ended,
    metadata_in,
    name_changes,
    weights_of,
)
from thinwire.bucket.opening import (
    Run,
    await_run,
    compare,
    proposal,
    run_or_nothing,
    write_settings,
)
from thinwire.bucket.site import WholeWorker
from thinwire.bucket.statistics import PostedStatistics
from thinwire.errors import ConfigError, DivergedError, TransportError
from thinwire.exchange import Auto, Feedback, Gather
from thinwire.exchange.beside import largest_of
from thinwire.exchange.partial_gather import ALL_OTHERS, over_a_bucket
from thinwire.replica.connect import SiteGroup, find_site
from thinwire.replica.membership import Membership
from thinwire.replica.parameters import Given, check_finite
from thinwire.replica.settings import Settings
from thinwire.replica.worker import Worker
from thinwire.runtime.catch_up import resumed
from thinwire.runtime.consistency import compare_copies
from thinwire.runtime.group import GROUP, Group, Share, warn_of_twins
from thinwire.runtime.round import PendingRound, Round
from thinwire.transport import Alone, CommCoroutine
from thinwire.transport.base import CommStep, Recv, Send

LOG = logging.getLogger("thinwire")
R = TypeVar("R")
DEFAULT_STORE_TIMEOUT = 3600.0
"""Seconds for which a store that is away is waited for."""


class ListedRounds(Group):
    """One worker's part in rounds over a store; a subclass makes the calls, in `drive`.

    Args:
        rank: this worker, from 0 to N - 1; its own, and the same when it returns.
        N: the most workers that the run can have.
        wait: seconds after which a round goes on without workers that have posted nothing; None
            always waits for all N.
        every: rounds from one state to the next.
        patience: seconds for which a run that is gone is waited for.
        place: the store, as logs and errors name it.

    Attributes:
        word: what the log calls a worker.
        notes: set for the machines of `thinwire run --join`.
        founder: the machine with whose model their run begins.
        refills: returns whether this worker stores the run again if the store has lost it.
    """

    word, founder = "rank", 0
    refills: Callable[[], bool] = staticmethod(bool)
    notes: Notes | None = None

    def __init__(
        self,
        rank: int,
        N: int,
        wait: float | None,
        every: int,
        patience: float = DEFAULT_STORE_TIMEOUT,
        place: str = "the bucket",
    ) -> None:
        whole(self, "N", N, 1, 65535)
        whole(self, "rank", rank, 0, N - 1)
        whole(self, "every", every, 1, 1 << 20)
        in_range(self, "patience", patience, 0.1, 1e9)
        if wait is not None:
            in_range(self, "wait", wait, 0.1, 1e6)
        self.rank, self.N, self.wait, self.every = rank, N, wait, every
        self.name = f"{self.word} {rank}"
        self._terms = Terms(place, rank, N, wait, patience, every, word=self.word)
        self._site: WholeWorker
        self._life: Incarnation
        self._states: Checkpoints
        self._statistics: PostedStatistics
        self._lists: Manifests
        self._ending: Ending
        self._steps_began, self._alone = 0.0, 0
        self._first: int | None = None
        self._steps_took: deque[float] = deque(maxlen=3)

    @abstractmethod
    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        """Carries out the requests of one of this worker's coroutines, and returns its result."""

    @property
    def fingerprint(self) -> int:
        """The number that the frames of this run carry; 0 before the worker has joined."""
        return self._terms.run

    def expected(self, ranks: set[int], roll: RoundMembership, waited: float) -> set[int]:
        """Returns whom a round waits for; see `presence.Expected`."""
        return ranks

    def finished(self) -> set[int]:
        """Returns the workers that are known to have ended their training."""
        return self._lists.left

    def excused(self) -> set[int]:
        """Returns the workers whose absence the log has explained already."""
        return set()

    def sits_out(self) -> bool:
        """Returns whether this worker only follows the rounds of the others, until they end."""
        return False

    # What `LocalSGD` asks for.

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        members = Membership(Alone(), size=self.N, fixed=False, catches_up=True)
        # A site's ranks wait while the first one does, however short their own group's timeout is.
        longest = self._terms.patience + (self.wait or 0.0) + DEFAULT_STORE_TIMEOUT
        with members.keeping_problem():
            find_site(members, given, site, hard=longest)
        return members

    def check(self, worker: Worker) -> None:
        check(worker)

    def divides_evening(self, worker: Worker) -> bool:
        return True

    def share(self) -> Share | None:
        return Share(self.name, self.rank, self.N) if self.N > 1 else None

    def waited_for(self, worker: Worker) -> str:
        longest = self._lists.awaited.most_common(1)
        self._lists.awaited.clear()
        return f"{self.word} {longest[0][0]}" if longest else self._terms.place

    def join(self, worker: Worker) -> None:
        """Adds this worker to the run; it then holds the run's newest model."""
        self._site = WholeWorker(worker, self.N)
        self._lead(lambda: self.joining(worker))
        self.round_is_over(worker)

    def run(self, round: Round) -> CommCoroutine[None]:
        yield from compare_copies(round.worker, round.copies(), self.notes is not None)
        # The store carries the frames, so the worker's own transport carries nothing.
        self._lead(lambda: self.rounds(round), round)

    def round_is_over(self, worker: Worker) -> None:
        """Gives the worker the schedule that the run has chosen."""
        stages, chosen = worker.settings.auto_stages, self.notes and self.notes.news.get("stages")
        if stages and chosen:
            worker.follow(stages.then(chosen))

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Takes the exact mean with the workers that end after the same round in the same way."""
        site = self._site
        if written := any(worker.run_coroutine(site.collect(written))):
            if self.N > 1:
                worker.run_coroutine(site.together(partial(check_finite, worker.named)))
                self._lead(lambda: unless_stopped(self._end_with_loaded()))
            site.whole.broadcast_model()
        elif self.N > 1:
            self._lead(lambda: unless_stopped(self._ending.without_loaded(worker.round)))
        return super().keep_written(worker, written)

    def _end_with_loaded(self) -> StoreCoroutine[None]:
        return self._ending.with_loaded(self._site.whole, self._lists.last, self.N, self.expected)

    def leave(self, worker: Worker) -> None:
        """Tells the others not to wait for this worker any more."""
        # Without its other ranks, which may have ended.
        if worker.site.rank == 0:
            self.drive(unless_stopped(self.leaving(worker)))

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the run's state, with the saved residual if nothing of it was sent since."""
        sent = self._lead(lambda: self._has_sent(worker, state.round, saved[GROUP]))
        return resumed(worker, state, sent, self.name)

    def _lead(self, coroutine: Callable[[], StoreCoroutine[R]], round: Round | None = None) -> R:
        """Runs a coroutine on the first rank; all ranks get its result, and what it has found."""

        def act() -> list[Any]:
            result = self.drive(coroutine())
            return [
                result,
                self.fingerprint,
                self.notes and self.notes.news,
                round and round.disturbed,
            ]

        result, run, news, disturbed = self._site.lead(act, round)
        self._terms = replace(self._terms, run=run)
        if self.notes is not None:
            self.notes.news = news
        if round is not None and disturbed:
            round.mark_disturbed()
        return cast(R, result)

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds a worker to the run: it then holds the run's newest model.

        Raises:
            ConfigError: the place holds something else than a run with this worker's settings, or
                the run's model cannot be read.
        """
        if isinstance(worker.settings.exchange, Auto) and self.rank == 0 and self.notes is None:
            LOG.info("the exchange is Gather: in a bucket each worker reads the updates of all")
        run = yield from run_or_nothing(self._terms.place)
        if run is None and (turn := self._head_start()):
            run = yield from await_run(self._terms.place, turn)
        hello = self._site.whole.start(None if run is None else run["settings"])
        own = proposal(worker, hello, self.N, self.notes is not None)
        if self.notes is not None:
            own["origin"] = own["name"] if self.notes.origin is None else self.notes.origin
        run = yield from self._open(own, run)
        terms, created = self._terms, run["name"] == own["name"]
        self._statistics = PostedStatistics(worker, self.rank, terms.run)
        self._life = Incarnation(self.rank, terms.place, run, self.refills)
        self._states = Checkpoints(self._site.whole, run, self._statistics)
        self._lists = Manifests(terms, self._life, self._states, self._site)
        wait = self.wait or DEFAULT_WAIT
        self._ending = Ending(self.rank, terms.run, wait, terms.patience, terms.closes)
        yield from self._take((yield from self._first_state(worker, created)))
        if (yield from self._catch_up(self._site.begin_empty_round(), careful=True)):
            self._site.end_empty_round()
        # Only now: a process that cannot join must not end the one that has this rank.
        yield from self._life.begin()
        if self.notes is not None:
            self.notes.news["other start"] = own["start"] != run["start"]
            self.notes.news["origin"] = run.get("origin", "")
            roll = yield from read_membership(worker.round, self._lists.last)
            self._lists.left = roll.left
            if has_ended({self.rank: self.notes.own}, self._lists.last, roll.left):
                self.notes.news["ended"] = True
                return
        rested = yield from arrive(self.rank, worker.round, self._lists.last)
        self._lists.lag, self._steps_began = max(VISIBILITY_TIMEOUT, wait), (yield Pause(0))
        if created:
            for_own_code("%s creates a new run in %s, at round 0", self.name, terms.place)
            return
        # A script that resumes has loaded other weights, and must not be advised to start anew.
        other = own["start"] != run["start"] and not (self.notes and self.notes.own.step > 1)
        if not (worker.round or (rested and other)):
            for_own_code("%s joins the run in %s at round 0", self.name, terms.place)
            return
        log_warning(
            "old-run",
            "%s %s the run in %s at round %d%s", self.name,
            "continues" if worker.round else "joins", terms.place, worker.round,
            ". That run began with other weights, and its model replaces this program's; for a "
            "new run, give another folder" * (other and worker.round > 0),
            mild=not (rested and other),
        )  # fmt: skip

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a worker's round, and all that it has missed, until its update counts.

        Raises:
            NonFiniteError: this worker's update holds a NaN or an infinity. Nothing was sent, and
                the others go on without it.
            ConfigError: another process trains under this rank, or an object is missing for good.
            DivergedError: this worker's model differs from that of the others.
            TransportError: the run has been gone for `patience` seconds.
        """
        worker, began, self._site.round = round.worker, round.worker.round, round
        self._steps_took.append((yield Pause(0)) - self._steps_began)
        self._first, counted = self.first_checksum(round) if self.N > 1 else None, False
        self._statistics.begin(round)
        before = self._lists.last
        while not counted:
            try:
                if self.sits_out():
                    yield from self._follow_to_end(round)
                lost = yield from self._check_store(worker)
                if missed := (yield from self._catch_up(round, careful=lost)):
                    log_warning(
                        "missed-round",
                        "%s: %d round%s ran without this worker; its update counts in the "
                        "next one", self.name, missed, "s" * (missed > 1),
                    )  # fmt: skip
                if lost and not (self.refills() or numbers((yield Names("state")))):
                    yield from self._states.store(worker)
                if self.notes is not None and self.notes.news.get("ended"):
                    raise RunEnded
                counted = yield from self._run(round, None, late=worker.round > began)
            except StoreLost:
                round.mark_disturbed()
            except (RunEnded, Stopped) as why:
                if isinstance(why, RunEnded) and self.notes is not None:
                    self.notes.news = {**self.notes.news, "ended": True}
                round.mark_disturbed()
                self._site.give_up_round()
                return
        last = self._lists.last
        if before and last and (last.ranks != before.ranks or worker.round > began + 1):
            round.mark_disturbed()
        self._note_company(worker.round - 1)
        self._steps_began = yield Pause(0)

    def _follow_to_end(self, round: Round) -> StoreCoroutine[None]:
        """Applies the rounds of the others; raises `RunEnded` once the furthest has finished."""
        worker, pauses = round.worker, doubling(MIN_POLL, MAX_POLL)
        while self.sits_out():
            yield from self._check_store(worker)
            yield from self._catch_up(round, careful=True)
            roll = yield from read_membership(worker.round, self._lists.last)
            if has_ended({}, self._lists.last, roll.left):
                raise RunEnded
            yield Pause(next(pauses))

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        """Tells the others not to wait for this worker any more."""
        # Its other ranks may have ended, so only a worker without any can store its model now.
        if self.refills() and worker.site.size == 1:
            with suppress(ConfigError, StoreLost):
                yield from self._check_store(worker)
        if (yield from self._life.is_over()):
            return
        yield from self._states.store_buffers(worker, leaves=True)
        roll = yield from read_membership(worker.round, None)
        yield roll.mark(worker.round, self.rank, "left")
        if self.N > 1:
            yield from self._ending.without_loaded(worker.round)

    def _check_store(self, worker: Worker) -> StoreCoroutine[bool]:
        """Returns once the store holds this run, with whether it has lost objects meanwhile."""
        try:
            return (yield from self._life.check(self._terms.patience))
        except StoreLost:
            yield from self._refill(worker)
            return True

    def _refill(self, worker: Worker) -> StoreCoroutine[None]:
        """Stores the run as this worker knows it.

        Several workers may do so, each at its own round. Those that are behind then find a later
        state, as after any lost list. If they have got past this worker's round already, with
        other updates, their model holds.
        """
        log_warning(
            "unreachable",
            "%s: %s has lost the run, so this machine stores it again, as of round %d",
            self.name, self._terms.place, worker.round,
        )  # fmt: skip
        yield from self._life.put_back()
        # Else a machine that comes later would train on from a finished model.
        for rank in sorted(self.finished() - {self.rank}):
            yield RoundMembership.of([], None).mark(worker.round, rank, "left")
        if (last := self._lists.last) is not None:
            yield Create(f"lists/{worker.round - 1}", last.to_bytes())
            stored = yield from self._lists.read(worker.round - 1)
            if stored is not None and stored.digest != last.digest:
                if self._site.round is not None:
                    yield from self._take((yield from self._first_state(worker, created=False)))
                return
        yield from self._states.store_once(worker)

    # The start of a run.

    def _head_start(self) -> float:
        """Returns the seconds for which a machine leaves it to others to begin the run.

        Machines join after a forward pass, so their statistics differ even if their weights do not.
        The run begins with those of the founder, whichever machine is the quickest.
        """
        follows = self.notes is not None and self.rank != self.founder
        return (self.wait or DEFAULT_WAIT) + TURN_DELAY * self.rank if follows else 0.0

    def _open(self, own: Run, run: Run | None) -> StoreCoroutine[Run]:
        """Returns the run that was found in the store, after creating it if there was none."""
        place, patience = self._terms.place, self._terms.patience
        if run is not None:
            compare(run, own, place)
        exclusive = (yield Probe(f"tried/{self.rank}")) and (run or {}).get("exclusive", True)
        if not exclusive and self.N > 1:
            log_warning(
                "other-writer",
                "rank %d: the store lets two workers create the same object, so rank 0 alone ends "
                "rounds, and the others wait while it is away", self.rank,
            )  # fmt: skip
        if run is not None or exclusive or self.rank == 0:
            # An object of that name stays; one that has expired is put back.
            yield write_settings(run or {**own, "exclusive": exclusive})
        if (run := run or (yield from await_run(place, patience))) is None:
            raise TransportError(
                f"no run has appeared in {place} for {patience:g} s. On this store rank 0 creates "
                "it: start rank 0 with the same URL, and then this worker again"
            )
        compare(run, own, place)
        exclusive = exclusive and run.get("exclusive", True)
        self._terms = replace(self._terms, exclusive=exclusive, run=fingerprint(run))
        return run

    def _first_state(
        self, worker: Worker, created: bool
    ) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the newest state; None if this worker has stored its own as the first one."""
        terms, began, pauses = self._terms, (yield Pause(0)), doubling(MIN_POLL, 1.0)
        while (stored := (yield from self._states.newest(after=-1))) is None:
            waited, damaged = (yield Pause(0)) - began, sorted(self._states.damaged)
            begun = bool(damaged or (yield Names("lists")))
            if waited > (VISIBILITY_TIMEOUT if begun else terms.patience):
                names = ", ".join(f"state/{n}" for n in damaged)
                raise ConfigError(
                    f"{terms.place}: {f'{names} is damaged' if names else 'state/ is empty'}, so "
                    "the run's model cannot be read. Start this worker again when one that still "
                    "runs has stored a state. If none runs, put a state back, or start a new run "
                    "in another folder"
                )
            turn = self._head_start() or TURN_DELAY * (1 + self.rank)
            may = not begun and terms.closes and (created or waited > turn)
            if may and (yield from self._states.store(worker)):
                return None
            yield Pause(next(pauses))
        return stored

    def _take(self, stored: StoredCheckpoint | None) -> StoreCoroutine[None]:
        """Gives the worker a stored state; the local steps of its round go into the residual."""
        if stored is None:
            return
        self._site.take(stored.round, stored.state.history, stored.state)
        self._lists.last = None  # The machine may be stopped before it has read the right one.
        self._follow((yield from self._lists.read(stored.round - 1)) if stored.round else None)

    def _follow(self, listed: RoundManifest | None) -> None:
        """Takes a list as the last one, with what it has decided for the rounds to come."""
        self._lists.last = listed
        if listed is not None and self.notes is not None:
            self.notes.news = {**self.notes.news, "front": listed.front, "stages": listed.stages}
            self._site.follow(listed.stages)

    # Rounds.

    def _catch_up(self, round: Round, careful: bool) -> StoreCoroutine[int]:
        """Applies all rounds that were decided without this worker, and returns their number."""
        worker, began = round.worker, round.worker.round
        while (past := (yield from self._lists.past(worker, careful))) is not None:
            careful = True
            if past.later is None:
                yield from self._run(round, past)
            else:
                yield from self._take(past.later)
        return worker.round - began

    def _run(self, run: Round, decided: Decided | None, late: bool = False) -> StoreCoroutine[bool]:
        """Runs one round of the worker, and returns whether its update counts.

        Args:
            run: the worker's round; its local steps go into the residual, or are posted.
            decided: its list and frames, if it is over; None if the worker takes part.
            late: whether the worker has missed the round before.
        """
        began, worker = (yield Pause(0)), run.worker
        update = self._site.encode(self.rank, self.fingerprint, posts=decided is None)
        own, posted, counted = b"", False, False
        if decided is None:
            worker.stats.asked(CommStep((Send(ALL_OTHERS, update, len(update)),)), self.rank)
            own = b"".join((update, self._statistics.behind_update(worker), self._note(run)))
            posted = yield from self._post(worker.round, own)
            have, took = {self.rank: own} if posted else {}, median_low(self._steps_took)
            extra = self._others_need(worker, took) if late else 0.0
            decided = yield from self._lists.decide(worker, have, took, extra, self.expected)
        listed, frames = decided.listed, decided.frames
        if decided.later is None:
            self._compare(worker.round, listed)
        else:
            # Only a later state helps. The worker's update leaves its residual if it is in this
            # round, or may be: an update counts once at most.
            is_in = posted if listed is None else listed.holds(self.rank, own)
            frames = {self.rank: own} if is_in else {}
        if frames:
            updates, notes = self._read_updates(frames, worker), self._read_notes(frames, worker)
            # After a restart the listed frame may be one that this worker sent before it.
            counted = bool(update) and updates.get(self.rank) == update
            confirm = partial(self._confirmed, worker.round, notes if counted else None)
            self._site.apply(updates, counted, weights_of(notes), confirm)
        if decided.later is None and listed is not None:
            assert run.report is not None
            took = (yield Pause(0)) - began
            run.set_report(replace(run.report, took=took, waited=took))
            yield from self._applied(worker, listed, notes, posted=bool(own))
            if posted and not counted and worker.site.size > 1:
                yield from self._check_releases(listed)
        yield from self._take(decided.later)
        return counted

    def _confirmed(
        self, round: int, notes: dict[int, RoundMetadata] | None, tried: PendingRound
    ) -> PendingRound:
        """Returns what a round commits; `notes` is None if this worker's update does not count."""
        if notes is None:
            tried = replace(tried, entry=tried.entry and unsent(tried.entry))
        elif notes and tried.noted:
            tried = replace(tried, noted=largest_of([note.times for note in notes.values()]))
        return self._statistics.with_mean(tried, round)

    def _check_releases(self, listed: RoundManifest) -> StoreCoroutine[None]:
        """Raises a ConfigError if the workers on a list can never count this worker's update."""
        for rank in listed.ranks:
            if (yield from reads_parts(rank)):
                return
        raise ConfigError(
            f"{self.word}s {listed.ranks} of the run in {self._terms.place} have an earlier "
            f"release of thinwire, which cannot read the updates of {self.name}, since it has "
            "several ranks. Install this release there, and start all again"
        )

    def _note(self, run: Round) -> bytes:
        """Counts and returns the note behind this worker's update; no bytes if it has none."""
        if self.notes is None:
            return b""
        note = replace(self.notes.own, times=run.note or [])
        frame = note.seal(self.fingerprint, run.worker.round, self.rank)
        run.worker.stats.asked(CommStep((Send(ALL_OTHERS, frame, len(frame)),)), self.rank)
        return frame

    def _read_notes(self, objects: dict[int, bytes], worker: Worker) -> dict[int, RoundMetadata]:
        """Counts and returns the notes in a round's objects."""
        if self.notes is None:
            return {}
        frames = {rank: frames_in(data)[2] for rank, data in objects.items()}
        recvs = tuple(Recv(rank, len(frame)) for rank, frame in frames.items())
        worker.stats.answered(CommStep(recvs=recvs), [*frames.values()], self.rank)
        return metadata_in(objects, self.fingerprint, worker.round)

    def _read_updates(self, objects: dict[int, bytes], worker: Worker) -> dict[int, bytes]:
        """Counts and returns the updates in a round's objects."""
        updates = self._statistics.updates_in(objects, worker)
        recvs = tuple(Recv(rank, len(frame)) for rank, frame in updates.items())
        worker.stats.answered(CommStep(recvs=recvs), [*updates.values()], self.rank)
        return updates

    def _post(self, round: int, frame: bytes) -> StoreCoroutine[bool]:
        """Posts this worker's frame; returns False if one is there already."""
        if self._first is not None:
            yield Create(f"{frame_name(round, self.rank)}.first", str(self._first).encode())
        return (yield from self._lists.post(round, frame))

    def _others_need(self, worker: Worker, own: float) -> float:
        """Returns the seconds of the others' local steps, if this worker's own take `own`."""
        last, timed = self._lists.last, worker.settings.timed
        seconds = max(own, last.took if last else 0.0)
        return seconds if timed is None else min(seconds, timed.seconds)

    def _compare(self, round: int, listed: RoundManifest | None) -> None:
        if listed and listed.anchor is not None and listed.anchor != self._site.whole.digest():
            raise DivergedError([self.rank], "the anchor", round)

    def _applied(
        self, worker: Worker, listed: RoundManifest, notes: dict[int, RoundMetadata], posted: bool
    ) -> StoreCoroutine[None]:
        """Does what follows a round; the first worker on its list keeps the store in order."""
        if posted and self.notes is not None:
            self.notes.compare(notes, listed.left)
            steps = [note.step for note in notes.values()]
            self.notes.news["apart"] = steps != steps[:1] * self.N
            name_changes(self._lists.last, listed, self.rank, worker.round - 1, self.excused())
        self._follow(listed)
        self.note_workers(worker, len(listed.ranks))
        if posted and self._first is not None:
            names = tuple(f"{frame_name(worker.round - 1, rank)}.first" for rank in listed.ranks)
            self._first, sums = None, zip(listed.ranks, (yield Get(names)), strict=True)
            warn_of_twins({rank: checksum for rank, checksum in sums if checksum})
        if not posted or self.rank != listed.ranks[0]:
            return
        if worker.round % self.every:
            yield from self._states.store_buffers(worker)
        elif (yield from self._states.store(worker)):
            yield from clean_up()

    def _note_company(self, round: int) -> None:
        """Warns after 1, 10, 100, ... rounds in a row without any of the expected workers."""
        last = self._lists.last
        away = sorted(set(range(self.N)) - {self.rank, *last.left} - self.excused()) if last else []
        self._alone = self._alone + 1 if away and last and last.ranks == [self.rank] else 0
        named = self.notes is not None and self._alone == 1 and round > 0  # By `name_changes`.
        if str(self._alone).rstrip("0") == "1" and not named:
            log_warning(
                "too-few-workers",
                "%s, round %d: this worker has trained alone for %d round%s; %ss %s have "
                "written nothing to %s in time. Check that they run, and were given the same place",
                self.name, round, self._alone, "s" * (self._alone > 1), self.word, away[:16],
                self._terms.place,
            )  # fmt: skip

    # Snapshots.

    def save(self) -> dict[str, Any]:
        """Returns this worker's place in the run, as plain data."""
        return {"rank": self.rank, "run": self.fingerprint}

    def _has_sent(self, worker: Worker, since: int, saved: dict[str, Any]) -> StoreCoroutine[bool]:
        """Returns whether an update of this worker counts, or may, from the round of a snapshot on.

        Raises:
            ConfigError: the snapshot is of another run.
        """
        if saved != self.save():
            raise ConfigError(
                f"the snapshot is of worker {saved.get('rank')} of run {saved.get('run')}, but "
                f"this is worker {self.rank} of run {self.fingerprint}: give the snapshot's rank "
                "and bucket, or start without it from its model (thinwire export)"
            )
        sent = (yield from get(frame_name(worker.round, self.rank))) is not None
        for round in range(since, worker.round):
            listed = None if sent else (yield from self._lists.read(round))
            sent = listed is None or self.rank in listed.ranks
        return sent


def check(worker: Worker) -> None:
    """Raises a ConfigError unless this worker's rounds can run over a store."""
    settings, exchange = worker.settings, over_a_bucket(worker.settings.exchange)
    gathers = isinstance(exchange, Gather) and exchange == Gather(exchange.feedback, exchange.bound)
    keeps = isinstance(getattr(exchange, "feedback", None), Feedback)
    if settings.is_typed("exchange") and not (gathers and keeps):
        raise ConfigError(
            f"--preset {settings.preset} does not work over a bucket or a port, where a worker "
            "must keep an update that comes too late. Leave it out, or give qsparse_local_sgd"
        )
    if not gathers:
        raise ConfigError(
            f"{exchange!r} does not work over a bucket, where each worker posts one object a round "
            "that all others read; use the default, exchange=Auto(), also in place of a preset's"
        )
    if not keeps:
        raise ConfigError(
            f"{exchange!r} over a bucket would lose what a worker learned if it comes too late for "
            "a round; use exchange=Auto(), whose error feedback sends it in the next one"
        )
    why = None
    if settings.buffers in ("average", "broadcast"):
        why = (
            f"buffers={settings.buffers!r}: of all buffers a bucket shares only running "
            "statistics, such as BatchNorm's; leave it out, or use buffers='local'"
        )
    elif settings.fragments > 1:
        why = f"fragments={settings.fragments}: a bucket moves the whole model; leave it out"
    elif settings.watch.nonfinite != "raise":
        why = (
            f"nonfinite={settings.watch.nonfinite!r}: over a bucket a worker with a NaN raises the "
            "error, and the others continue without it; use 'raise'"
        )
    elif settings.ledger is not None and worker.site.size > 1:
        why = "in a bucket only workers of one rank keep a ledger; leave it out"
    if why is not None:
        raise ConfigError(why)


def unsent(entry: Entry) -> Entry:
    """Returns the ledger's entry of a round in which this worker's update does not count."""
    return replace(entry, applied=entry.applied * 0)
