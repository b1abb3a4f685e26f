"""Rounds over a store of objects: each worker posts its update, and a list says which ones count.

    run.json              the run's settings, and a random name
    tried/2               worker 2 has tried whether the store creates objects once only
    lives/2/3             worker 2 was started for the third time
    rounds/123/2          the frame of worker 2 in round 123
    rounds/124/2.left     worker 2 has left
    lists/123             which frames of that round count; created once, never changed or removed
    state/120             the parameters before round 120
    rest/120              buffers and frozen tensors of the worker that stored them

Start with `rounds`. A worker posts its frame and waits for the list. The first worker of the last
list makes the new one when the frames of all on the last list are there; if it does not, others do,
and after `wait` seconds with those that are there. The store refuses a second list. So all workers
take the same frames, in rank order, and there is nothing to agree on.

A worker that is not on a list keeps its whole update in its residual, applies the round, and posts
at once in the next one. If it first took local steps again, a slow worker would be late for ever.
A worker that is new, or was away, reads the newest state, and applies the lists since.

An update counts once. If a worker dies after it has posted, and starts again, it finds its frame
and leaves it there. No other worker has its residual: that is lost with the process, unless a
snapshot holds it.

These are coroutines that ask for one call to the store at a time. So a simulation that breaks them
at each of their yields runs this code.
"""

from __future__ import annotations

import json
import logging
import os
from abc import abstractmethod
from collections.abc import Generator, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar, cast

from isal.isal_zlib import crc32
from torch import nn

from thinwire.algorithm.ledger import Entry
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.stats import RoundReport
from thinwire.base.arguments import in_range, whole
from thinwire.base.host import Bytes
from thinwire.bucket.reader import LEFT, SETTINGS, fingerprint, numbers, rest_of
from thinwire.errors import ConfigError, DivergedError, FrameError
from thinwire.exchange import Auto, Exchange, Feedback, Gather
from thinwire.exchange.consensus import difference, digest
from thinwire.exchange.partial_gather import ListedGather, over_a_bucket
from thinwire.replica.connect import SiteGroup, find_site
from thinwire.replica.membership import Membership, Place
from thinwire.replica.parameters import Given
from thinwire.replica.settings import Settings
from thinwire.replica.worker import Worker
from thinwire.runtime.catch_up import StateTransfer, catch_up, resumed, with_local_steps
from thinwire.runtime.group import GROUP, Group, Share, warn_of_twins
from thinwire.runtime.handshake import handshake, join_site
from thinwire.runtime.round import PendingRound, Round
from thinwire.transport import Alone, CommCoroutine
from thinwire.transport.base import CommStep
from thinwire.wire.frame import HEADER, Address, Kind, unseal

LOG = logging.getLogger("thinwire")
R = TypeVar("R")
GRACE = 5.0
"""Seconds after which the next worker in order makes a list that the one before it has not made."""
USUAL_WAIT = 60.0
"""Seconds after which a round goes on without workers that are silent."""
SHORTEST, LONGEST, PART = 0.02, 5.0, 0.15
"""A worker that waits pauses for this part of the time waited so far, within these seconds."""
KEPT = 2
"""States that are kept, with the frames since the older one."""


@dataclass(frozen=True)
class Create:
    """Asks for an object to be made; the answer is whether there was none of that name."""

    name: str
    data: bytes


@dataclass(frozen=True)
class Get:
    """Asks for objects; the answer is a list with None for each that is not there."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Names:
    """Asks for the names of what is in a folder."""

    folder: str


@dataclass(frozen=True)
class Remove:
    """Asks for objects and folders to be removed."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Pause:
    """Asks to wait so many seconds; the answer is the time now, in seconds."""

    seconds: float


StoreOp = Create | Get | Names | Remove | Pause
StoreCoroutine = Generator[StoreOp, Any, R]


class ListedRounds(Group):
    """One worker's part in rounds over a store; a subclass makes the calls, in `drive`.

    Args:
        rank: this worker, from 0 to N - 1; its own, and the same when it returns.
        N: the most workers that the run can have.
        wait: seconds after which a round goes on without workers that have posted nothing; None
            always waits for all N.
        every: rounds from one state to the next.
        exclusive: whether the store refuses to create an object twice. If not, rank 0 alone makes
            lists.
    """

    def __init__(
        self, rank: int, N: int, wait: float | None, every: int, exclusive: bool = True
    ) -> None:
        whole(self, "N", N, 1, 65535)
        whole(self, "rank", rank, 0, N - 1)
        whole(self, "every", every, 1, 1 << 20)
        if wait is not None:
            in_range(self, "wait", wait, 0.1, 1e6)
        self.rank, self.N, self.wait, self.every, self.exclusive = rank, N, wait, every, exclusive
        self.name, self.fingerprint, self._life = f"rank {rank}", 0, 0
        self._listed: tuple[int, ...] = tuple(range(N))
        self._left: tuple[int, ...] = ()
        self._first = False

    @abstractmethod
    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        """Carries out the requests of one of this worker's coroutines, and returns its result."""

    # What `LocalSGD` asks for.

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        members = Membership(Alone(), size=self.N, fixed=False, catches_up=True)
        with members.keeping_problem():
            find_site(members, given, site)
        return members

    def check(self, worker: Worker) -> None:
        check(worker)

    def share(self) -> Share | None:
        return Share(self.name, self.rank, self.N) if self.N > 1 else None

    def join(self, worker: Worker) -> None:
        """Adds this worker to the run; it then holds the run's newest model."""
        self.drive(self.joining(worker))

    def run(self, round: Round) -> CommCoroutine[None]:
        # The store carries the frames, so the worker's own transport carries nothing.
        self.drive(self.rounds(round))
        yield from ()

    def leave(self, worker: Worker) -> None:
        """Tells the others not to wait for this worker any more."""
        self.drive(self.leaving(worker))

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        return self.drive(self.resuming(worker, state, saved[GROUP]))

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds a worker to the run: it then holds the run's newest model."""
        worker.run_coroutine(join_site(worker))
        if isinstance(worker.settings.exchange, Auto) and self.rank == 0:
            LOG.info("the exchange is Gather: in a bucket each worker reads the updates of all")
        yield from self._try_store()
        first = yield from self._agree(worker)
        self._life = yield from self._new_life()
        yield from self._first_state(worker, first)
        yield from self._catch_up(Round.of(worker, worker.round, 0, 0, False), report=False)
        if worker.round and (last := (yield from self._list(worker.round - 1))) is not None:
            self._listed, self._left = tuple(last["ranks"]), tuple(last["left"])

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a worker's round, and all that it has missed, until its update counts.

        Raises:
            NonFiniteError: this worker's update holds a NaN or an infinity. Nothing was sent, and
                the others go on without it.
            ConfigError: another process trains under this rank.
            DivergedError: this worker's model differs from that of the others.
        """
        counted, self._first = False, self.first_checksum(round) is not None
        while not counted:
            yield from self._catch_up(round, report=True)
            counted = yield from self._run(round, None, None)

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        """Tells the others not to wait for this worker any more."""
        yield Create(self._frame(worker.round, self.rank) + LEFT, b"left")

    # The start of a run.

    def _try_store(self) -> StoreCoroutine[None]:
        """Finds out whether the store refuses to create an object twice, as it should."""
        name, twice = f"tried/{self.rank}", False
        if self.exclusive and (yield Create(name, b"1")):
            twice = yield Create(name, b"2")
        if twice:
            self.exclusive = False
            LOG.warning(
                "rank %d: the store lets two workers create the same object, so rank 0 alone ends "
                "rounds, and the others wait while it is away", self.rank,
            )  # fmt: skip

    def _agree(self, worker: Worker) -> StoreCoroutine[bool]:
        """Compares this worker's settings with the run's; returns whether it has started the run.

        Raises:
            ConfigError: they differ.
        """
        own = handshake(worker)
        if "problem" in own:
            raise ConfigError(own["problem"])
        own = {
            **own,
            "settings": {**own["settings"], "N": self.N},
            # Frozen tensors with their checksums: nobody sends them, so they must be equal.
            "tensors": [*own["tensors"], *own.pop("still", [])],
            "name": os.urandom(16).hex(),
        }
        own = json.loads(json.dumps(own))
        first, pause = False, SHORTEST
        while True:
            (text,) = yield Get((SETTINGS,))
            if text is not None:
                break
            if self.exclusive or self.rank == 0:
                first = yield Create(SETTINGS, json.dumps(own).encode())
            yield Pause(pause)
            pause = min(LONGEST, 2 * pause)
        try:
            theirs = json.loads(text)
            self.fingerprint = fingerprint(theirs)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise ConfigError(
                f"{SETTINGS} was not written by thinwire; give a folder of its own for each run"
            ) from None
        if (found := difference(theirs, own, self.rank)) is not None:
            raise ConfigError(
                f"{found.replace('rank 0', 'the run in this bucket')}. For a run with other "
                "settings, give another folder"
            )
        return first

    def _new_life(self) -> StoreCoroutine[int]:
        """Returns how often this worker was started, this time included."""
        lives = yield Names(f"lives/{self.rank}")
        life = 1 + max((int(name) for name in lives if name.isdigit()), default=0)
        while not (yield Create(f"lives/{self.rank}/{life}", b"started")):
            life += 1
        return life

    def _first_state(self, worker: Worker, first: bool) -> StoreCoroutine[None]:
        """Starts from the newest state; the worker that has started the run makes the first one."""
        began, pause = (yield Pause(0)), SHORTEST
        while not (yield from self._take_newest(worker)):
            waited = (yield Pause(0)) - began
            may = self.exclusive or self.rank == 0
            if first or (may and waited > GRACE * (1 + self.rank)):
                yield from self._store_state(worker)
            else:
                yield Pause(pause)
                pause = min(LONGEST, 2 * pause)

    def _take_newest(
        self, worker: Worker, round: Round | None = None, after: int = -1
    ) -> StoreCoroutine[bool]:
        """Takes the newest state later than a round; returns whether there is one.

        Args:
            worker: is behind, or new.
            round: the worker's round, whose local steps go into the residual; None if it has none.
            after: the number of a round.
        """
        for number in numbers((yield Names("state")))[::-1]:
            if number <= after:
                break
            (frame,) = yield Get((f"state/{number}",))
            if frame is None:
                continue
            record = StateTransfer.of(worker, {}).unseal(frame, self.fingerprint, 0)
            held = with_local_steps(worker, round)
            worker.run_coroutine(catch_up(worker, round, record, number, held))
            return True
        return False

    # Rounds.

    def _catch_up(self, round: Round, report: bool) -> StoreCoroutine[None]:
        """Applies all rounds whose lists were made without this worker."""
        worker, missed = round.worker, 0
        while (listed := (yield from self._list(worker.round))) is not None:
            frames = yield from self._frames(worker.round, listed["ranks"], {})
            if frames is None:
                yield from self._take_newest(worker, round, after=worker.round)
                continue
            missed += 1
            yield from self._run(round, listed, frames)
        if missed and report:
            LOG.warning(
                "rank %d: %d round%s went on without this worker; its update counts in the next "
                "one", self.rank, missed, "s" * (missed > 1),
            )  # fmt: skip

    def _run(
        self,
        run: Round,
        listed: dict[str, Any] | None,
        frames: dict[int, bytes] | None,
    ) -> StoreCoroutine[bool]:
        """Runs one round of the worker, and returns whether its update counts.

        Args:
            run: the worker's; its local steps go into the residual, or are posted.
            listed: the round's list; None if there is none yet, and the worker takes part.
            frames: those on the list.
        """
        began, worker = (yield Pause(0)), run.worker
        agreed = cast(Gather, over_a_bucket(worker.settings.exchange))
        exchange = ListedGather(agreed, self.N, posts=listed is None)
        before, round = worker.capture()[0], worker.round

        def confirm(tried: PendingRound) -> CommCoroutine[PendingRound]:
            assert listed is not None
            self._compare(worker, before, listed)
            yield from ()
            if exchange.counted or tried.entry is None:
                return tried
            return replace(tried, entry=unsent(tried.entry))

        place = Place(self.rank, 1, self.fingerprint)
        coroutine = run.attempt(place, exchange=cast(Exchange, exchange), confirm=confirm)
        answer: list[Bytes] | None = None
        own, outdated = b"", False
        try:
            while True:
                ask = coroutine.send(answer)  # type: ignore[arg-type]
                assert isinstance(ask, CommStep)
                if ask.shares or ask.sends:
                    worker.stats.asked(ask, self.rank)
                    if ask.sends:
                        own = yield from self._post(round, bytes(ask.sends[0].frame))
                    answer = []
                    continue
                if listed is None:
                    listed, frames = yield from self._await_list(worker, own)
                if frames is None:
                    # It was away for so long that only the newest state helps. Its own update may
                    # be in this round, though, and then leaves its residual.
                    outdated = True
                    frames = {self.rank: own} if self.rank in listed["ranks"] else {}
                if not frames:
                    return False
                answer = [frames.get(take.source, b"") for take in ask.recvs]
                there = [n for n, frame in enumerate(answer) if frame]
                step = CommStep(recvs=tuple(ask.recvs[n] for n in there))
                worker.stats.answered(step, [answer[n] for n in there], self.rank)
        except StopIteration as stop:
            done: RoundReport = stop.value
        finally:
            coroutine.close()
        assert listed is not None
        self.note_workers(worker, len(listed["ranks"]))
        if self._first and frames is not None:
            # A stochastic quantizer draws by rank, and hides it if two updates are identical.
            warn_of_twins({rank: crc32(frames[rank][HEADER:]) for rank in sorted(frames)})
        if outdated:
            yield from self._take_newest(worker, run, after=round)
            return exchange.counted
        self._listed, self._left = tuple(listed["ranks"]), tuple(listed["left"])
        took = (yield Pause(0)) - began
        run.report = replace(done, took=took, waited=took)
        yield from self._keep_state(worker)
        return exchange.counted

    def _compare(self, worker: Worker, before: RoundState, listed: dict[str, Any]) -> None:
        if "anchor" in listed and listed["anchor"] != digest(before.anchor):
            raise DivergedError([self.rank], "the anchor", before.round)

    def _post(self, round: int, frame: bytes) -> StoreCoroutine[bytes]:
        """Posts this worker's frame, unless there is one of a former life; returns what stands.

        Raises:
            ConfigError: there is one of a later life: another process has this rank.
        """
        if (yield Create(self._frame(round, self.rank), frame)):
            return frame
        (held, newer) = yield Get(
            (self._frame(round, self.rank), f"lives/{self.rank}/{self._life + 1}")
        )
        if newer is not None:
            raise ConfigError(
                f"another process was started as rank {self.rank} of this run, so this one ends. "
                "Give each worker a rank of its own"
            )
        if held != frame:
            LOG.info("rank %d, round %d: its earlier update stands", self.rank, round)
        return held or frame

    def _await_list(
        self, worker: Worker, own: bytes
    ) -> StoreCoroutine[tuple[dict[str, Any], dict[int, bytes] | None]]:
        """Waits for the list of the worker's round, or makes it; returns it with its frames."""
        round, began = worker.round, (yield Pause(0))
        expected = yield from self._expected(round)
        frames = self._whole(round, {self.rank: own})
        gone: set[int] = set()
        complete_since, warned = None, False
        while True:
            now = yield Pause(0)
            silent = [rank for rank in expected if rank not in frames and rank not in gone]
            names = [self._frame(round, rank) for rank in silent]
            left = [name + LEFT for name in names]
            text, *got = yield Get((self._list_name(round), *names, *left))
            if (listed := read_list(text)) is not None:
                return listed, (yield from self._frames(round, listed["ranks"], frames))
            frames |= self._whole(round, dict(zip(silent, got, strict=False)))
            goodbyes = zip(silent, got[len(silent) :], strict=True)
            gone |= {rank for rank, goodbye in goodbyes if goodbye is not None}
            silent = [rank for rank in silent if rank not in frames and rank not in gone]
            waited = now - began
            if not silent:
                complete_since = now if complete_since is None else complete_since
            if frames and self._may_close(waited, now, complete_since, frames):
                # Others may have come back, or be new.
                rest = [rank for rank in range(self.N) if rank not in frames]
                got = yield Get(tuple(self._frame(round, rank) for rank in rest))
                frames |= self._whole(round, dict(zip(rest, got, strict=True)))
                yield Create(self._list_name(round), self._new_list(worker, frames, gone))
                continue
            if silent and not warned and waited > (self.wait or USUAL_WAIT) / 2:
                warned = True
                LOG.warning("rank %d, round %d: waits for ranks %s", self.rank, round, silent)
            yield Pause(min(LONGEST, max(SHORTEST, PART * waited)))

    def _expected(self, round: int) -> StoreCoroutine[tuple[int, ...]]:
        """Returns the ranks that a round waits for: those on the last list, or too late for it."""
        if self.wait is None:
            return tuple(r for r in range(self.N) if r not in self._left or r == self.rank)
        late: Sequence[int] = ()
        if round and len(self._listed) < self.N:
            late = numbers((yield Names(f"rounds/{round - 1}")))
        return tuple(sorted({*self._listed, *late, self.rank}))

    def _may_close(
        self, waited: float, now: float, complete: float | None, frames: dict[int, bytes]
    ) -> bool:
        """Whether this worker makes the list now."""
        if not self.exclusive and self.rank != 0:
            return False
        if complete is not None:
            place = sorted(frames).index(self.rank) if self.rank in frames else len(frames)
            return now - complete >= (GRACE * place if self.exclusive else 0)
        return self.wait is not None and waited >= self.wait

    def _new_list(self, worker: Worker, frames: dict[int, bytes], gone: set[int]) -> bytes:
        left = sorted({*self._left, *gone} - frames.keys())
        listed: dict[str, Any] = {"ranks": sorted(frames), "left": left}
        if worker.settings.watch.compare and worker.round % worker.settings.watch.compare == 0:
            listed["anchor"] = digest(worker.anchor)
        return json.dumps(listed).encode()

    def _whole(self, round: int, frames: dict[int, bytes | None]) -> dict[int, bytes]:
        """Returns those frames that are there and whole, by rank."""
        whole = {}
        for rank, frame in frames.items():
            if frame is None:
                continue
            try:
                unseal(frame, Address(self.fingerprint, round, rank), Kind.UPDATE)
                whole[rank] = frame
            except FrameError as error:
                LOG.warning("rank %d: %s. It counts as not there", self.rank, error)
        return whole

    def _list(self, round: int) -> StoreCoroutine[dict[str, Any] | None]:
        (text,) = yield Get((self._list_name(round),))
        return read_list(text)

    def _frames(
        self, round: int, ranks: list[int], have: dict[int, bytes]
    ) -> StoreCoroutine[dict[int, bytes] | None]:
        """Returns the frames of a list; None if they were removed, since there is a newer state."""
        frames = {rank: frame for rank, frame in have.items() if rank in ranks}
        pause = SHORTEST
        while missing := tuple(rank for rank in ranks if rank not in frames):
            got = yield Get(tuple(self._frame(round, rank) for rank in missing))
            frames |= self._whole(round, dict(zip(missing, got, strict=True)))
            if all(rank in frames for rank in ranks):
                break
            if any(state > round for state in numbers((yield Names("state")))):
                return None
            yield Pause(pause)
            pause = min(LONGEST, 2 * pause)
        return frames

    def _keep_state(self, worker: Worker) -> StoreCoroutine[None]:
        """Stores the model once in `every` rounds, and removes what no worker needs any more."""
        round = worker.round
        if round % self.every or self.rank != self._listed[0]:
            return
        if not (yield from self._store_state(worker)):
            return
        states = numbers((yield Names("state")))
        if len(states) < KEPT:
            return
        oldest = states[-KEPT]
        old = [f"{what}/{r}" for r in states if r < oldest for what in ("state", "rest")]
        old += [f"rounds/{r}" for r in numbers((yield Names("rounds"))) if r < oldest]
        if old:
            yield Remove(tuple(old))

    def _store_state(self, worker: Worker) -> StoreCoroutine[bool]:
        """Stores the model as it is after the last round; returns whether nobody else has."""
        # Stored first, so that there is no state without its rest.
        yield Create(f"rest/{worker.round}", rest_of(module_of(worker), set(worker.spans.names)))
        # Every release reads a history here, though a bucket has its lists for that.
        history = {"round": worker.round, "reigns": [], "stamp": 0}
        state = StateTransfer.of(worker, history).seal(self.fingerprint, 0)
        return bool((yield Create(f"state/{worker.round}", state)))

    def _frame(self, round: int, rank: int) -> str:
        return f"rounds/{round}/{rank}"

    def _list_name(self, round: int) -> str:
        return f"lists/{round}"

    # Snapshots.

    def save(self) -> dict[str, Any]:
        """Returns this worker's place in the run, as plain data."""
        return {"rank": self.rank, "run": self.fingerprint}

    def resuming(
        self, worker: Worker, state: RoundState, saved: dict[str, Any]
    ) -> StoreCoroutine[RoundState]:
        """Returns the run's state, with the saved residual if nothing of it was sent since.

        Raises:
            ConfigError: the snapshot is of another run.
        """
        if saved != self.save():
            raise ConfigError(
                f"the snapshot is of worker {saved.get('rank')} of run {saved.get('run')}, but "
                f"this is worker {self.rank} of run {self.fingerprint}: give the snapshot's rank "
                "and bucket, or start without it from its model (thinwire export)"
            )
        now, _ = worker.capture()
        if "residual" not in state.exchange_state:
            return now
        sent = (yield Get((self._frame(now.round, self.rank),)))[0] is not None
        for round in range(state.round, now.round):
            listed = yield from self._list(round)
            sent = sent or listed is None or self.rank in listed["ranks"]
        return resumed(worker, state, sent, self.name)


def check(worker: Worker) -> None:
    """Raises a ConfigError unless this worker's rounds can run over a store."""
    settings, exchange = worker.settings, over_a_bucket(worker.settings.exchange)
    if not isinstance(exchange, Gather) or exchange != Gather(exchange.feedback, exchange.bound):
        raise ConfigError(
            f"{exchange!r} does not work over a bucket, where each worker posts one object a round "
            "that all others read; use exchange=Gather()"
        )
    if not isinstance(exchange.feedback, Feedback):
        raise ConfigError(
            f"{exchange!r} over a bucket would lose what a worker learned if it comes too late for "
            "a round; use exchange=Gather(), whose error feedback sends it in the next one"
        )
    why = None
    if worker.site.size > 1:
        why = (
            f"this worker has {worker.site.size} ranks that hold one replica together, and a "
            "bucket takes workers of one rank. Use a process group or a Quorum between such sites"
        )
    elif settings.buffers != "local":
        why = f"buffers={settings.buffers!r}: a bucket shares parameters alone; use buffers='local'"
    elif settings.fragments > 1:
        why = f"fragments={settings.fragments}: a bucket moves the whole model; leave it out"
    elif settings.watch.nonfinite != "raise":
        why = (
            f"nonfinite={settings.watch.nonfinite!r}: over a bucket a worker with a NaN raises the "
            "error, and the others go on without it; use 'raise'"
        )
    if why is not None:
        raise ConfigError(why)


def module_of(worker: Worker) -> nn.Module | None:
    """Returns the model, or None if only its parameters were given."""
    return worker.given if isinstance(worker.given, nn.Module) else None


def unsent(entry: Entry) -> Entry:
    """Returns the ledger's entry of a round in which this worker's update does not count."""
    return replace(entry, applied=entry.applied * 0)


def read_list(text: bytes | None) -> dict[str, Any] | None:
    """Returns which ranks' updates count in a round, or None if there is no list yet."""
    return None if text is None else dict(json.loads(text))
