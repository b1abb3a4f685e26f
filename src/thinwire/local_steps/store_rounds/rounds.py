"""The steps of a round over an object store, from which two protocols are built.

`BucketProtocol` (protocol.py) serves `tw.Bucket`, and `JoinProtocol`
(join_protocol/rounds/protocol.py) serves `thinwire run --join`. layout.py names the objects, and
manifests.py decides a round. In a worker with several ranks, only the first rank runs these
coroutines; site.py makes the others do their part.

A worker that a round's manifest leaves out keeps its whole update in its residual, applies the
round, and posts at once in the next one. If it first took local steps again, a slow worker would be
late for ever. A worker that is new, or was away, loads the newest model checkpoint, and replays the
rounds since.

An update is applied at most once. If a worker dies after it has posted, and restarts, it finds its
frame and leaves it there. No other worker has its residual, which is lost with the process unless a
snapshot holds it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import median_low
from typing import Any, NamedTuple, cast

from thinwire.algorithm.exchange import Auto
from thinwire.algorithm.exchange.partial_gather import ALL_OTHERS
from thinwire.algorithm.one_round import RoundState
from thinwire.base.log import for_own_code
from thinwire.base.schedules import sparsity_at
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import (
    VISIBILITY_TIMEOUT,
    Create,
    Get,
    Probe,
    StoreCoroutine,
    get,
    now,
    unless_stopped,
)
from thinwire.coordination.store.layout import DEFAULT_WAIT, RoundManifest, fingerprint, frame_name
from thinwire.errors import ConfigError, DivergedError, TransportError
from thinwire.local_steps.runtime.catch_up import resumed
from thinwire.local_steps.runtime.consistency import compare_copies
from thinwire.local_steps.runtime.group import GROUP, Group, Options, Share, warn_of_twins
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.store_rounds.checkpoints import Checkpoints, StoredCheckpoint
from thinwire.local_steps.store_rounds.ending import FinalAveraging
from thinwire.local_steps.store_rounds.manifests import Decision, Frames, Manifests, WorkerConfig
from thinwire.local_steps.store_rounds.membership import (
    Incarnation,
    RoundMembership,
    arrive,
    read_membership,
)
from thinwire.local_steps.store_rounds.metadata import (
    RoundMetadata,
    frames_in,
    largest_times,
    metadata_in,
    weights_of,
)
from thinwire.local_steps.store_rounds.opening import (
    Run,
    await_run,
    compare,
    proposal,
    write_settings,
)
from thinwire.local_steps.store_rounds.site import WholeWorker
from thinwire.local_steps.store_rounds.statistics import PostedStatistics
from thinwire.local_steps.store_rounds.supported import check_settings
from thinwire.local_steps.worker.connect import SiteGroup, find_site
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.parameters import Given, check_finite
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import Alone, CommCoroutine
from thinwire.transport.ranks.base import CommStep, Recv, Send

DEFAULT_STORE_TIMEOUT = 3600.0
"""The default number of seconds to wait for an unavailable store."""


class OpenedRun(NamedTuple):
    """The result of opening a run in a store.

    Args:
        settings: the content of `run.json`.
        is_created: whether this worker has created the run.
        has_other_weights: whether the run began with other weights than this worker's.
    """

    settings: Run
    is_created: bool
    has_other_weights: bool


class StoreRounds(Group):
    """One worker's side of rounds over a store, with the default hooks of a `RoundPolicy`."""

    is_of_script = False
    """Whether the training script is unaware of its rounds."""

    def __init__(self, config: WorkerConfig) -> None:
        self._config = config
        self.rank = config.rank
        self.N = config.N
        self.name = f"{config.noun} {config.rank}"
        # These exist once the worker has joined.
        self._site: WholeWorker
        self._incarnation: Incarnation
        self._checkpoints: Checkpoints
        self._statistics: PostedStatistics
        self._manifests: Manifests
        self._ending: FinalAveraging
        self._steps_began = 0.0
        self._step_times: deque[float] = deque(maxlen=3)
        self._rounds_alone = 0
        self._first_checksum: int | None = None
        # The round in which the worker has posted the update of its last local steps.
        self._posted_in: int | None = None

    # Methods that each protocol implements.

    @abstractmethod
    def drive[R](self, coroutine: StoreCoroutine[R]) -> R:
        """Executes the store calls of one of this worker's coroutines, and returns its result."""

    @abstractmethod
    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds a worker to the run, and loads the run's newest model into it.

        Raises:
            ConfigError: the store holds something other than a run with this worker's settings, or
                the run's model cannot be read.
        """

    @abstractmethod
    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a worker's round, and any rounds that it has missed, until its update is included.

        Raises:
            NonFiniteError: this worker's update holds a NaN or an infinity. Nothing was sent, and
                the others continue without it.
            ConfigError: another process trains under this rank, or an object is missing for good.
            DivergedError: this worker's model differs from that of the others.
            TransportError: the run has been gone for `timeout` seconds.
        """

    @abstractmethod
    def _maintain_store(
        self, worker: Worker, decision: Decision, has_posted: bool
    ) -> StoreCoroutine[None]:
        """Writes any checkpoint or buffers that are due after the worker has applied a round."""

    # Hooks that a protocol may override.

    waits_for_transfers = False

    def get_updates(self, names: Sequence[str]) -> StoreCoroutine[list[bytes | None]]:
        """Reads the named objects of a round; None for each one that is missing."""
        return list((yield Get(tuple(names))))

    def _create_update(self, name: str, frame: bytes) -> StoreCoroutine[bool]:
        return bool((yield Create(name, frame)))

    def before_replay(self, round: int) -> StoreCoroutine[Frames | StoredCheckpoint]:
        """Returns the locally available frames of a missed round, or a cheaper checkpoint."""
        yield from ()
        return {}

    def attend(self, round: int, silent: Sequence[int], waited: float) -> StoreCoroutine[bool]:
        """Runs periodic work during a wait; returns whether a silent worker is transferring."""
        yield from ()
        return False

    def holds_back(self) -> bool:
        """Returns whether a round that is complete must still wait."""
        return False

    def is_transferring(self, rank: int) -> bool:
        """Returns whether another worker is known to be transferring data."""
        return False

    def expected(self, ranks: set[int], members: RoundMembership, waited: float) -> set[int]:
        """Returns the ranks that a round waits for, given the known ranks and seconds waited."""
        return ranks

    def _allowance(self, round: Round) -> float:
        """Returns the seconds by which a healthy worker may come later to a round than this one."""
        return 0.0

    def check_round_is_needed(self, round: int, frames: Frames, members: RoundMembership) -> None:
        """Raises an error if a round with just these frames must not take place."""

    def compatible(self, round: int, frames: Frames) -> Frames:
        """Returns the frames that can be included in one round together; at least one."""
        return frames

    def completed(self, manifest: RoundManifest, round: int, frames: Frames) -> RoundManifest:
        """Returns a new manifest, extended by any other fields that workers must agree on."""
        return manifest

    def _metadata_frame(self, round: Round) -> bytes:
        """Returns the metadata frame that is posted after this worker's update."""
        return b""

    def _took_part(
        self, round: int, manifest: RoundManifest, metadata: Mapping[int, RoundMetadata]
    ) -> None:
        """A hook that runs after applying a round in which this worker has posted an update."""

    def _workers_after(self, manifest: RoundManifest) -> int:
        """Returns how many workers are expected to train in the next round."""
        return len(manifest.ranks)

    def _follow(self, manifest: RoundManifest | None) -> None:
        """Records a manifest as the most recent one."""
        self._manifests.last = manifest

    def _export_state(self) -> Any:
        """Returns the first rank's protocol state that the worker's other ranks need, as JSON."""
        return None

    def _import_state(self, exported: Any) -> None:
        """Loads the result of `_export_state` on one of the worker's other ranks."""

    # The `Group` interface, which `LocalSGD` calls.

    @property
    def fingerprint(self) -> int:
        """The number that the frames of this run carry; 0 before the worker has joined."""
        return self._config.run

    def settings_for(self, options: Options) -> Settings:
        """Returns the settings; without `exchange=` error feedback is on for every compressor."""
        # The residual keeps an update that comes too late for its round.
        exchange = Auto() if options["exchange"] is None else options["exchange"]
        return Settings.of({**options, "exchange": exchange})

    def connect(self, given: Given, site: SiteGroup, settings: Settings) -> Membership:
        members = Membership(Alone(), size=self.N, fixed=False, catches_up=True)
        # A site's ranks wait while the first one does, however short their own group's timeout is.
        longest = self._config.timeout + (self._config.wait or 0.0) + DEFAULT_STORE_TIMEOUT
        with members.keeping_problem():
            find_site(members, given, site, hard=longest)
        return members

    def check(self, worker: Worker) -> None:
        check_settings(worker)

    def divides_evening(self, worker: Worker) -> bool:
        return True

    def share(self) -> Share | None:
        return Share(self.name, self.rank, self.N) if self.N > 1 else None

    def waited_for(self, worker: Worker) -> str:
        longest = self._manifests.waited_ms.most_common(1)
        self._manifests.waited_ms.clear()
        return f"{self._config.noun} {longest[0][0]}" if longest else self._config.place

    def join(self, worker: Worker) -> None:
        """Adds this worker to the run, and loads the run's newest model into it."""
        self._site = WholeWorker(worker, self.N)
        self._on_first_rank(lambda: self.joining(worker))
        self.round_is_over(worker)

    def run(self, round: Round) -> CommCoroutine[None]:
        yield from compare_copies(round.worker, round.copies(), self.is_of_script)
        # The store carries the frames, so the worker's own transport carries nothing.
        self._on_first_rank(lambda: self.rounds(round), round)

    def keep_written(self, worker: Worker, written: bool) -> bool:
        """Takes the exact mean of the weights that workers have loaded after the same round."""
        site = self._site
        written = any(worker.run_coroutine(site.collect(written)))
        if written:
            if self.N > 1:
                worker.run_coroutine(site.together(partial(check_finite, worker.named)))
                self._on_first_rank(lambda: unless_stopped(self._end_with_loaded()))
            site.whole.broadcast_model()
        elif self.N > 1:
            self._on_first_rank(
                lambda: unless_stopped(self._ending.warn_if_others_loaded(worker.round))
            )
        return super().keep_written(worker, written)

    def _end_with_loaded(self) -> StoreCoroutine[None]:
        last = self._manifests.last
        return self._ending.average_loaded_weights(
            self._site.whole, last, self.N, self.expected, self.is_transferring
        )

    def leave(self, worker: Worker) -> None:
        """Tells the others not to wait for this worker any more."""
        # This does not involve the worker's other ranks, which may have exited.
        if worker.site.rank == 0:
            self.drive(unless_stopped(self.leaving(worker)))

    def save(self) -> dict[str, Any]:
        """Returns this worker's rank and the run's fingerprint, as plain data."""
        return {"rank": self.rank, "run": self.fingerprint}

    def resume(self, worker: Worker, state: RoundState, saved: dict[str, Any]) -> RoundState:
        """Returns the run's state, with the saved residual if nothing of it was sent since."""
        sent = self._on_first_rank(lambda: self._has_sent(worker, state.round, saved[GROUP]))
        return resumed(worker, state, sent, self.name)

    def _on_first_rank[R](
        self, coroutine: Callable[[], StoreCoroutine[R]], round: Round | None = None
    ) -> R:
        """Runs a coroutine on the first rank; all ranks get its result and the protocol state."""

        def act() -> list[Any]:
            result = self.drive(coroutine())
            is_disturbed = round is not None and round.disturbed
            return [result, self.fingerprint, self._export_state(), is_disturbed]

        result, run, exported, is_disturbed = self._site.lead(act, round)
        if self._site.worker.site.rank:
            self._config = replace(self._config, run=run)
            self._import_state(exported)
            if round is not None and is_disturbed:
                round.mark_disturbed()
        return cast(R, result)

    # The start.

    def _proposal(self, found: Run | None, format: Run) -> Run:
        """Returns the settings that this worker would store, with the defaults of a found run."""
        handshake = self._site.whole.start(None if found is None else found["settings"])
        return proposal(handshake, self.N, format, self.system.random_bytes(16).hex())

    def _open(self, own: Run, run: Run | None) -> StoreCoroutine[OpenedRun]:
        """Returns the run that was found in the store, after creating it if there was none."""
        place = self._config.place
        timeout = self._config.timeout
        if run is not None:
            compare(run, own, place)
        exclusive = yield Probe(f"tried/{self.rank}")
        if run is not None:
            exclusive = exclusive and run.get("exclusive", True)
        if not exclusive and self.N > 1:
            log_warning(
                "other-writer",
                "rank %d: the store lets two workers create the same object, so rank 0 alone ends "
                "rounds, and the others wait while it is away", self.rank,
            )  # fmt: skip
        if run is not None or exclusive or self.rank == 0:
            # An existing object of that name is kept; an expired one is restored.
            yield write_settings(run or {**own, "exclusive": exclusive})
        if run is None:
            run = yield from await_run(place, timeout)
        if run is None:
            raise TransportError(
                f"no run has appeared in {place} for {timeout:g} s. On this store rank 0 creates "
                "it: start rank 0 with the same URL, and then this worker again"
            )
        compare(run, own, place)
        exclusive = exclusive and run.get("exclusive", True)
        self._config = replace(self._config, exclusive=exclusive, run=fingerprint(run))
        return OpenedRun(run, run["name"] == own["name"], run["start"] != own["start"])

    def _set_up(self, worker: Worker, run: Run, incarnation: Incarnation) -> None:
        """Creates the helper objects that a worker needs in a run that it has opened."""
        config = self._config
        self._incarnation = incarnation
        self._statistics = PostedStatistics(worker, self.rank, config.run)
        self._checkpoints = Checkpoints(self._site.whole, run, self._statistics)
        wait = config.wait or DEFAULT_WAIT
        self._ending = FinalAveraging(
            self.rank, config.run, wait, config.timeout, config.may_decide
        )

    def _replay_and_claim(self) -> StoreCoroutine[None]:
        """Applies the rounds since the model that a new worker holds, and claims its rank."""
        if (yield from self._catch_up(self._site.begin_empty_round(), may_be_lost=True)):
            self._site.end_empty_round()
        # Claim last: a process that cannot join must not evict the one that has this rank.
        yield from self._incarnation.begin()

    def _load(self, checkpoint: StoredCheckpoint) -> StoreCoroutine[None]:
        """Gives the worker a checkpoint; the local steps of its round go into the residual."""
        self._site.take(checkpoint.round, checkpoint.state.history, checkpoint.state)
        self._manifests.last = None  # The machine may be stopped before it has read the right one.
        if checkpoint.round:
            self._follow((yield from self._manifests.read(checkpoint.round - 1)))

    def _arrive(self, worker: Worker, is_created: bool, replaces: bool) -> StoreCoroutine[None]:
        """Tells the others to wait for this worker from now on, and logs how it has joined.

        Args:
            worker: the worker, which holds the run's newest model.
            is_created: whether the worker has created the run.
            replaces: whether that model has replaced other weights, which may be a surprise.
        """
        place = self._config.place
        all_had_left = yield from arrive(self.rank, worker.round, self._manifests.last)
        wait = self._config.wait or DEFAULT_WAIT
        self._manifests.visibility_timeout = max(VISIBILITY_TIMEOUT, wait)
        self._steps_began = yield from now()
        may_be_old_run = all_had_left and replaces
        if is_created:
            for_own_code("%s creates a new run in %s, at round 0", self.name, place)
        elif not (worker.round or may_be_old_run):
            for_own_code("%s joins the run in %s at round 0", self.name, place)
        else:
            advice = ""
            if replaces and worker.round:
                advice = (
                    ". That run began with other weights, and its model replaces this program's; "
                    "for a new run, give another folder"
                )
            verb = "continues" if worker.round else "joins"
            log_warning(
                "old-run", "%s %s the run in %s at round %d%s",
                self.name, verb, place, worker.round, advice, mild=not may_be_old_run,
            )  # fmt: skip

    # Rounds.

    def _begin_round(self, round: Round) -> StoreCoroutine[None]:
        """Prepares a round that follows the worker's local steps."""
        self._site.round = round
        self._posted_in = None
        self._step_times.append((yield from now()) - self._steps_began)
        self._first_checksum = self.first_checksum(round) if self.N > 1 else None
        self._statistics.begin(round)

    def _end_round(
        self, round: Round, number: int, before: RoundManifest | None
    ) -> StoreCoroutine[None]:
        """Ends a round that the worker began as `number`, when `before` was its last manifest."""
        last = self._manifests.last
        if before and last and (last.ranks != before.ranks or round.worker.round > number + 1):
            round.mark_disturbed()
        self._steps_began = yield from now()

    def _replay_missed(self, round: Round, may_be_lost: bool) -> StoreCoroutine[None]:
        """Like `_catch_up`, with a warning if the worker has missed a round."""
        missed = yield from self._catch_up(round, may_be_lost)
        if missed:
            log_warning(
                "missed-round",
                "%s: %d %s ran without this worker; its update counts in the next one",
                self.name, missed, _rounds(missed),
            )  # fmt: skip

    def _catch_up(self, round: Round, may_be_lost: bool) -> StoreCoroutine[int]:
        """Applies all rounds that were decided without this worker, and returns their number."""
        worker = round.worker
        first = worker.round
        while (
            decision := (yield from self._manifests.if_decided(worker, may_be_lost, self))
        ) is not None:
            may_be_lost = True
            if decision.checkpoint is not None:
                yield from self._load(decision.checkpoint)
                continue
            began = yield from now()
            self._takes_other_density(decision.manifest)
            senders = 1 + max(decision.frames)
            self._site.encode(self.rank, self.fingerprint, posts=False, senders=senders)
            yield from self._apply(round, decision, began, update=b"")
        return worker.round - first

    def _take_part(self, round: Round, has_missed: bool) -> StoreCoroutine[bool]:
        """Posts the worker's update and applies the round; returns whether it was included.

        Args:
            round: the worker's round.
            has_missed: whether the worker has missed the previous round.
        """
        worker = round.worker
        began = yield from now()
        update = self._site.encode(self.rank, self.fingerprint, posts=True)
        self._count_sent(worker, update)
        statistics = self._statistics.behind_update(worker)
        metadata = self._metadata_frame(round)
        self._count_sent(worker, metadata)
        own = b"".join((update, statistics, metadata))
        is_posted = yield from self._post(worker.round, own)
        took = median_low(self._step_times)
        extra = self._step_time_of_others(worker, took) if has_missed else 0.0
        extra += self._allowance(round)
        frames = {self.rank: own} if is_posted else {}
        decision = yield from self._manifests.decide(worker, frames, took, extra, self)
        manifest = decision.manifest
        if decision.checkpoint is None:
            if self._takes_other_density(manifest):
                update = self._site.encode(self.rank, self.fingerprint, posts=False)
            return (yield from self._apply(round, decision, began, update))
        # The round cannot be read. The update leaves the residual if it is in that round, or may
        # be, since an update must be applied at most once.
        may_count = is_posted if manifest is None else manifest.holds(self.rank, own)
        if may_count:
            self._apply_frames(worker, {self.rank: own}, update)
        yield from self._load(decision.checkpoint)
        return bool(may_count)

    def _takes_other_density(self, manifest: RoundManifest | None) -> bool:
        """Adopts a manifest's stages; returns whether they change the current round's density.

        Only round 0 has no earlier manifest that announces its density.
        """
        site = self._site
        before = sparsity_at(site.H, site.worker.round)
        site.follow(manifest.stages if manifest else None)
        return sparsity_at(site.H, site.worker.round) != before

    def _post(self, round: int, frame: bytes) -> StoreCoroutine[bool]:
        """Posts this worker's frame; returns False if an earlier incarnation has posted one."""
        name = frame_name(round, self.rank)
        self._posted_in = round
        if self._first_checksum is not None:
            yield Create(f"{name}.first", str(self._first_checksum).encode())
        return (yield from self._create_update(name, frame))

    def _step_time_of_others(self, worker: Worker, own: float) -> float:
        """Estimates the seconds of the others' local steps, given that this worker's take `own`."""
        last = self._manifests.last
        seconds = max(own, last.took if last else 0.0)
        timed = worker.settings.timed
        return seconds if timed is None else min(seconds, timed.seconds)

    def _apply(
        self, round: Round, decision: Decision, began: float, update: bytes
    ) -> StoreCoroutine[bool]:
        """Applies a decided round, and returns whether it includes this worker's update.

        Args:
            round: the worker's round. Its local steps go into the residual unless included.
            decision: the manifest and all its frames.
            began: the time at which the worker began to encode.
            update: the update that the worker has posted; b"" if it only replays the round.
        """
        worker = round.worker
        number = worker.round
        manifest = decision.manifest
        assert manifest is not None
        if manifest.anchor is not None and manifest.anchor != self._site.whole.digest():
            raise DivergedError([self.rank], "the anchor", number)
        counts, metadata = self._apply_frames(worker, decision.frames, update)
        assert round.report is not None
        took = (yield from now()) - began
        round.set_report(replace(round.report, took=took, waited=took))
        if update:
            self._took_part(number, manifest, metadata)
        self._follow(manifest)
        self.note_workers(worker, self._workers_after(manifest))
        if update:
            yield from self._compare_first_updates(number, manifest)
        yield from self._maintain_store(worker, decision, has_posted=bool(update))
        return counts

    def _apply_frames(
        self, worker: Worker, frames: Frames, update: bytes
    ) -> tuple[bool, dict[int, RoundMetadata]]:
        """Applies a round's frames; returns whether `update` is among them, and their metadata."""
        updates = self._statistics.updates_in(frames, worker)
        self._count_received(worker, updates)
        self._count_received(worker, {rank: frames_in(data)[2] for rank, data in frames.items()})
        metadata = metadata_in(frames, self.fingerprint, worker.round)
        # After a restart the included frame may be one that an earlier incarnation has posted.
        counts = bool(update) and updates.get(self.rank) == update
        confirm = partial(self._confirmed, worker.round, metadata, counts)
        self._site.apply(updates, counts, weights_of(metadata), confirm)
        return counts, metadata

    def _confirmed(
        self, round: int, metadata: Mapping[int, RoundMetadata], counts: bool, tried: PendingRound
    ) -> PendingRound:
        """Returns the result to commit; `counts` is whether it includes this worker's update."""
        if not counts and tried.entry is not None:
            unsent = replace(tried.entry, applied=tried.entry.applied * 0)
            tried = replace(tried, entry=unsent)
        if counts and metadata and tried.noted:
            tried = replace(tried, noted=largest_times(metadata, tried.noted))
        return self._statistics.with_mean(tried, round)

    def _count_sent(self, worker: Worker, frame: bytes) -> None:
        if frame:
            worker.stats.asked(CommStep((Send(ALL_OTHERS, frame, len(frame)),)), self.rank)

    def _count_received(self, worker: Worker, frames: Frames) -> None:
        frames = {rank: frame for rank, frame in frames.items() if frame}
        if frames:
            recvs = tuple(Recv(rank, len(frame)) for rank, frame in frames.items())
            worker.stats.answered(CommStep(recvs=recvs), [*frames.values()], self.rank)

    def _compare_first_updates(self, round: int, manifest: RoundManifest) -> StoreCoroutine[None]:
        """Warns if this worker's first update is identical to another's."""
        if self._first_checksum is None:
            return
        checksums = yield Get(tuple(f"{frame_name(round, r)}.first" for r in manifest.ranks))
        self._first_checksum = None
        by_rank = zip(manifest.ranks, checksums, strict=True)
        warn_of_twins({rank: checksum for rank, checksum in by_rank if checksum})

    def _warn_if_alone(self, round: int, excused: set[int], from_round: int = 1) -> None:
        """Warns after 1, 10, 100, ... rounds in a row without any of the expected workers.

        Args:
            round: the number of the last round.
            excused: the workers whose absence the log has explained already.
            from_round: the minimum number of such rounds that triggers a warning.
        """
        last = self._manifests.last
        away: list[int] = []
        if last is not None and last.ranks == [self.rank]:
            away = sorted(set(range(self.N)) - {self.rank, *last.left} - excused)
        self._rounds_alone = self._rounds_alone + 1 if away else 0
        if self._rounds_alone >= from_round and _is_power_of_ten(self._rounds_alone):
            log_warning(
                "too-few-workers",
                "%s, round %d: this worker has trained alone for %d %s; %ss %s have written "
                "nothing to %s in time. Check that they run, and were given the same place",
                self.name, round, self._rounds_alone, _rounds(self._rounds_alone),
                self._config.noun, away[:16], self._config.place,
            )  # fmt: skip

    # The end.

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        """Tells the others not to wait for this worker any more."""
        if (yield from self._incarnation.is_over()):
            return
        yield from self._checkpoints.store_buffers(worker, leaves=True)
        members = yield from read_membership(worker.round, None)
        yield members.mark(worker.round, self.rank, "left")
        if self.N > 1:
            yield from self._ending.warn_if_others_loaded(worker.round)

    def _has_sent(self, worker: Worker, since: int, saved: dict[str, Any]) -> StoreCoroutine[bool]:
        """Returns whether any round from `since` on includes, or may include, this worker's update.

        Raises:
            ConfigError: the snapshot is of another run.
        """
        if saved != self.save():
            raise ConfigError(
                f"the snapshot is of worker {saved.get('rank')} of run {saved.get('run')}, but "
                f"this is worker {self.rank} of run {self.fingerprint}: give the snapshot's rank "
                "and bucket, or start without it from its model (thinwire export)"
            )
        if (yield from get(frame_name(worker.round, self.rank))) is not None:
            return True
        for round in range(since, worker.round):
            manifest = yield from self._manifests.read(round)
            if manifest is None or self.rank in manifest.ranks:
                return True
        return False


def _rounds(count: int) -> str:
    return "round" if count == 1 else "rounds"


def _is_power_of_ten(number: int) -> bool:
    """Returns whether a number is 1, 10, 100, and so on.

    Example:
        >>> [number for number in range(200) if _is_power_of_ten(number)]
        [1, 10, 100]
    """
    while number >= 10 and number % 10 == 0:
        number //= 10
    return number == 1
