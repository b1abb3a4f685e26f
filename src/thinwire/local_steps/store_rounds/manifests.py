"""Decides rounds: a round's manifest lists the included updates, and is created only once.

The first worker in rank order writes the manifest once the updates of all expected workers have
arrived. If it does not, others do, and after `wait` seconds they use the updates that have arrived.
The store rejects a second manifest. So all workers apply the same updates, without a vote.

A worker that was too late for a round posts at once in the next one, whose other workers have only
begun their local steps. So it waits for as long as those steps take, and then `wait` seconds more.
All workers then begin the following round together, and no clocks are compared.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from thinwire.algorithm.serialization.frame import BUFFER_PART, Address, Kind, unseal
from thinwire.base.backoff import doubling
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import (
    MAX_POLL,
    MIN_POLL,
    REMINDER_INTERVAL,
    VISIBILITY_TIMEOUT,
    Create,
    Names,
    Pause,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.layout import (
    DEFAULT_WAIT,
    RoundManifest,
    frame_checksum,
    frame_name,
    numbers,
)
from thinwire.errors import ConfigError, FrameError, TransportError
from thinwire.local_steps.store_rounds.checkpoints import StoredCheckpoint
from thinwire.local_steps.store_rounds.membership import (
    Incarnation,
    RoundMembership,
    read_membership,
)
from thinwire.local_steps.store_rounds.metadata import frames_in, read_metadata
from thinwire.local_steps.store_rounds.site import WholeWorker
from thinwire.local_steps.worker.worker import Worker

TURN_DELAY = 5.0
"""Seconds after which the next worker in rank order takes over a task from the one before it."""
POLL_FRACTION = 0.15
"""A waiting worker pauses between polls for this fraction of the time waited so far."""
Frames = dict[int, bytes]
"""The objects that workers have posted in a round, by rank."""


class ModelLost(ConfigError):
    """Neither the store nor a running worker has the run's newest model."""


@dataclass(frozen=True)
class WorkerConfig:
    """A worker's arguments, and the properties that it has discovered about its store.

    Args:
        place: the store's name, for error messages.
        rank: this worker's rank.
        N: the maximum number of workers in the run.
        wait: seconds after which a round continues without silent workers; None for never.
        timeout: seconds to wait for a run that has disappeared, or for rank 0.
        checkpoint_interval: the number of rounds between model checkpoints.
        exclusive: whether the store refuses to create an object twice. If not, rank 0 alone writes
            manifests.
        run: the run's fingerprint.
        noun: the log's word for a worker, such as "rank" or "machine".
    """

    place: str
    rank: int
    N: int
    wait: float | None
    timeout: float
    checkpoint_interval: int
    exclusive: bool = True
    run: int = 0
    noun: str = "rank"

    @property
    def may_decide(self) -> bool:
        """Whether this worker may write manifests."""
        return self.exclusive or self.rank == 0


@dataclass(frozen=True, eq=False)
class Decision:
    """A round that is over: its manifest and frames or, if these are lost, a later checkpoint."""

    manifest: RoundManifest | None
    frames: Frames
    checkpoint: StoredCheckpoint | None = None


class CheckpointSource(Protocol):
    """Where a worker finds a later model, if it cannot apply a round."""

    damaged: set[int]

    def newest(self, after: int) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns an intact model checkpoint that is later than a round, or None."""


class RoundPolicy(Protocol):
    """The hooks through which a protocol customizes how a round is decided."""

    waits_for_transfers: bool
    """Whether the timeout of a round restarts after each transfer."""

    def get_updates(self, names: Sequence[str]) -> StoreCoroutine[list[bytes | None]]:
        """Reads the named objects of a round; None for each one that is missing."""

    def before_replay(self, round: int) -> StoreCoroutine[Frames | StoredCheckpoint]:
        """Returns the locally available frames of a missed round, or a cheaper checkpoint."""

    def attend(self, round: int, silent: Sequence[int], waited: float) -> StoreCoroutine[bool]:
        """Runs periodic work during a wait; returns whether a silent worker is transferring."""

    def holds_back(self) -> bool:
        """Returns whether a round that is complete must still wait."""

    def expected(self, ranks: set[int], members: RoundMembership, waited: float) -> set[int]:
        """Returns the ranks to wait for, given the known ranks and the seconds waited."""

    def check_round_is_needed(self, round: int, frames: Frames, members: RoundMembership) -> None:
        """Raises an error if a round with just these frames must not take place."""

    def compatible(self, round: int, frames: Frames) -> Frames:
        """Returns the frames that can be included in one round together; at least one."""

    def completed(self, manifest: RoundManifest, round: int, frames: Frames) -> RoundManifest:
        """Returns a new manifest, extended by any other fields that workers must agree on."""


class _Timers:
    """The deadlines during one wait for a round, in seconds from the start of the wait.

    Args:
        wait: seconds after which the round continues without silent workers; None for never.
        extra: additional seconds before `wait` begins to count.

    Attributes:
        deadline: the time at which the round continues without silent workers.
        reminder: the time at which the log next lists the workers that are being waited for.
    """

    def __init__(self, wait: float | None, extra: float) -> None:
        self._wait = wait
        self.deadline = 0.0
        self.reminder = 0.0
        self._next_listing = 0.0
        self._complete_since: float | None = None
        self.restart(extra)

    def restart(self, time: float) -> None:
        """Restarts the timeout at `time`, unless it would end later anyway."""
        self.deadline = max(self.deadline, math.inf if self._wait is None else time + self._wait)
        self.reminder = max(self.reminder, time + (self._wait or DEFAULT_WAIT) / 2)

    def listing_is_due(self, time: float) -> bool:
        """Returns whether to list the round's folder, which costs as much as a dozen reads."""
        if time < self._next_listing:
            return False
        self._next_listing = time + min(15.0, max(0.25, time))
        return True

    def complete_for(self, time: float, is_complete: bool) -> float:
        """Returns for how long all expected updates have been there; below 0 if they are not."""
        if not is_complete:
            self._complete_since = None
            return -1.0
        if self._complete_since is None:
            self._complete_since = time
        return time - self._complete_since

    def pause(self, time: float) -> float:
        """Returns the seconds until the next poll."""
        longest = min(MAX_POLL, (self._wait or DEFAULT_WAIT) / 4)
        return max(MIN_POLL, min(longest, POLL_FRACTION * time))


class Manifests:
    """Reads and writes the round manifests for one worker.

    Attributes:
        last: the manifest of the last round that the worker has applied, if it is known.
        left: the ranks that had left when the worker last listed a round's folder.
        visibility_timeout: seconds to wait for an object that should exist.
        waited_ms: the milliseconds that the worker has waited for each rank.
    """

    def __init__(
        self,
        config: WorkerConfig,
        incarnation: Incarnation,
        checkpoints: CheckpointSource,
        site: WholeWorker,
    ) -> None:
        self._config = config
        self._incarnation = incarnation
        self._checkpoints = checkpoints
        self._site = site
        self.last: RoundManifest | None = None
        self.left: set[int] = set()
        self.visibility_timeout = VISIBILITY_TIMEOUT
        self.waited_ms: Counter[int] = Counter()
        self._warned: set[tuple[int, int]] = set()

    def read(self, round: int) -> StoreCoroutine[RoundManifest | None]:
        """Returns the manifest of a round; None if there is none, or it is damaged."""
        return self._parsed((yield from get(f"lists/{round}")), round)

    def _parsed(self, text: bytes | None, round: int) -> RoundManifest | None:
        return RoundManifest.read(text, self._config.run, round, self._config.place)

    def if_decided(
        self, worker: Worker, may_be_lost: bool, policy: RoundPolicy
    ) -> StoreCoroutine[Decision | None]:
        """Returns the decision of the worker's round; None if the round is still open.

        Args:
            worker: the worker, which may be behind.
            may_be_lost: whether to consider that the store has lost the round's manifest.
            policy: the hooks of the worker's protocol.
        """
        text = yield from get(f"lists/{worker.round}")
        if text is None and not (may_be_lost and (yield from _run_is_past(worker.round))):
            return None
        manifest = self._parsed(text, worker.round)
        at_hand = yield from policy.before_replay(worker.round)
        if isinstance(at_hand, StoredCheckpoint):
            return Decision(manifest, {}, at_hand)
        intact = self._intact(worker.round, list(at_hand), list(at_hand.values()))
        return (yield from self._collect(worker, manifest, intact, policy))

    def decide(
        self, worker: Worker, frames: Frames, took: float, extra: float, policy: RoundPolicy
    ) -> StoreCoroutine[Decision]:
        """Waits for the manifest of the worker's round, or writes it; returns the decision.

        Args:
            worker: the worker, which has posted its update.
            frames: the worker's own frame, if the store has accepted it.
            took: the seconds that the worker's local steps take.
            extra: the seconds to wait for the others in addition to `wait`.
            policy: the hooks of the worker's protocol.

        Raises:
            TransportError: only rank 0 may write the manifest, and has not for `timeout` seconds.
            StoreLost: the store has lost the run, and this worker's frame.
        """
        config = self._config
        round = worker.round
        began = yield from now()
        known = yield from self._known_ranks(round)
        timers = _Timers(config.wait, extra)
        members = RoundMembership.of([], self.last)
        while True:
            waited = (yield from now()) - began
            yield from self._incarnation.check_amid_wait()
            if timers.listing_is_due(waited):
                members = yield from read_membership(round, self.last)
                self.left = members.left
            expected = policy.expected((known | members.arrived) - members.left, members, waited)
            expected = expected | {config.rank}
            wanted = sorted((expected | members.posted) - frames.keys())
            names = [f"lists/{round}", *(frame_name(round, rank) for rank in wanted)]
            text, *got = yield from policy.get_updates(names)
            frames |= self._intact(round, wanted, got)
            if text is not None:
                return (yield from self._collect(worker, self._parsed(text, round), frames, policy))

            silent = sorted(expected - frames.keys() - members.posted)
            is_busy = yield from policy.attend(round, silent, waited)
            if is_busy or (any(got) and policy.waits_for_transfers):
                # After a transfer, a worker may still have to take its local steps.
                timers.restart((yield from now()) - began + (took if is_busy else 0.0))
            lower = {rank for rank in frames if rank < config.rank}
            turn = TURN_DELAY * len(lower & policy.expected(lower, members, waited))
            is_overdue = waited >= timers.deadline
            is_due = timers.complete_for(waited, not silent) >= turn or is_overdue
            if is_due:
                policy.check_round_is_needed(round, frames, members)
                is_due = not policy.holds_back()

            decides = is_due and config.may_decide and bool(frames)
            if decides or waited >= timers.reminder:
                yield from self._incarnation.check(config.timeout)
                if (yield from _run_is_past(round)):
                    return (yield from self._collect(worker, None, frames, policy))
            if decides:
                members = yield from read_membership(round, self.last)
                # A heartbeat may have ended the wait before a listing showed who has left.
                policy.check_round_is_needed(round, frames, members)
                # With wait=None a worker that has just returned is waited for, too.
                returned = members.arrived & policy.expected(members.arrived, members, waited)
                if is_overdue or not returned - members.posted - frames.keys():
                    return (yield from self._write(worker, frames, members, took, policy))
            if is_due and not frames and waited >= self.visibility_timeout:
                raise ConfigError(
                    f"{config.place}: {frame_name(round, config.rank)} is damaged, and no other "
                    "worker ends the round. Remove that object, and start this worker again"
                )
            if waited >= timers.reminder:
                timers.reminder = waited + REMINDER_INTERVAL
                self._remind(round, silent, waited - timers.deadline)
            woken = yield Pause(timers.pause(waited))
            self.waited_ms.update(dict.fromkeys(silent, int(1e3 * (woken - began - waited))))

    def _known_ranks(self, round: int) -> StoreCoroutine[set[int]]:
        """Returns the ranks that were in the last round, or too late for it."""
        config = self._config
        if config.wait is None or self.last is None or len(self.last.ranks) == config.N:
            return set(range(config.N))
        return {*self.last.ranks, *numbers((yield Names(f"rounds/{round - 1}")))}

    def _remind(self, round: int, silent: list[int], overdue: float) -> None:
        config = self._config
        if config.may_decide or config.wait is None or overdue < 0:
            if silent:
                log_warning(
                    "waiting", "%s %d, round %d: waits for %ss %s",
                    config.noun, config.rank, round, config.noun, silent,
                )  # fmt: skip
            return
        why = f"{config.place} has no conditional writes, so rank 0 alone ends rounds"
        if overdue > config.timeout:
            raise TransportError(
                f"round {round} has waited for rank 0 for over {config.timeout:g} s: {why}. Start "
                "rank 0, and then this worker again"
            )
        log_warning("waiting", "rank %d, round %d: waits for rank 0: %s", config.rank, round, why)

    def _write(
        self,
        worker: Worker,
        frames: Frames,
        members: RoundMembership,
        took: float,
        policy: RoundPolicy,
    ) -> StoreCoroutine[Decision]:
        """Writes the manifest, with all frames that are there now; another worker may be first."""
        round = worker.round
        if new := sorted(members.posted - frames.keys()):
            got = yield from policy.get_updates([frame_name(round, rank) for rank in new])
            frames |= self._intact(round, new, got)
        frames = policy.compatible(round, frames)
        ranks = sorted(frames)
        manifest = RoundManifest(
            ranks=ranks,
            left=sorted(members.left - frames.keys()),
            sums=[frame_checksum(frames[rank]) for rank in ranks],
            of=[self._config.run, round],
            after=self.last.digest if self.last else None,
            took=float(f"{took:.3g}"),
        )
        manifest = policy.completed(manifest, round, frames)
        compare_interval = worker.settings.watch.compare
        if compare_interval and round % compare_interval == 0:
            manifest = replace(manifest, anchor=self._site.whole.digest())
        if (yield Create(f"lists/{round}", manifest.to_bytes())):
            return Decision(manifest, frames)
        return (yield from self._collect(worker, None, frames, policy))

    def _collect(
        self, worker: Worker, manifest: RoundManifest | None, frames: Frames, policy: RoundPolicy
    ) -> StoreCoroutine[Decision]:
        """Reads the manifest and frames of a finished round.

        Raises:
            ConfigError: an object stays missing or damaged, and there is no later checkpoint.
        """
        config = self._config
        round = worker.round
        timeout = self.visibility_timeout
        waited = 0.0
        pauses = doubling(MIN_POLL, min(MAX_POLL, timeout / 10))
        has_warned = False
        while True:
            yield from self._incarnation.check_amid_wait()
            if manifest is None:
                manifest = yield from self.read(round)
            if manifest is None:
                fault = f"lists/{round} is missing or damaged"
            elif manifest.base == round + 1:
                fault = f"machine {manifest.ranks[0]} has not stored the model that it has brought"
            elif not manifest.follows(self.last):
                fault = f"lists/{round - 1} was written twice, as by two processes of rank 0"
            else:
                frames = {r: frame for r, frame in frames.items() if manifest.holds(r, frame)}
                if missing := [rank for rank in manifest.ranks if rank not in frames]:
                    got = yield from policy.get_updates([frame_name(round, r) for r in missing])
                    frames |= self._intact(round, missing, got, manifest.holds)
                lost = [frame_name(round, rank) for rank in missing if rank not in frames]
                if not lost:
                    return Decision(manifest, frames)
                fault = f"{', '.join(lost)} is missing, damaged or was replaced"
            checkpoint = yield from self._checkpoints.newest(after=round)
            if checkpoint is not None:
                return Decision(manifest, frames, checkpoint)
            # Only pauses count, however long the transfers between them take.
            paused_at = yield from now()
            waited += (yield Pause(next(pauses))) - paused_at
            if waited > timeout:
                later = [number for number in self._checkpoints.damaged if number > round]
                damaged = "".join(f", state/{number} is damaged" for number in later)
                advice = (
                    f"Workers that still run store a state every {config.checkpoint_interval} "
                    "rounds: start this one again after the next"
                )
                if config.noun == "machine":
                    advice = "Start this one again while another machine of the run trains"
                raise ModelLost(
                    f"{config.place}: {fault}{damaged}, so this worker cannot apply round {round}. "
                    f"{advice}. If none runs, `thinwire export` writes the newest model that can "
                    "be read; start a new run from it"
                )
            if waited > timeout / 4 and not has_warned:
                has_warned = True
                log_warning(
                    "waiting", "rank %d: %s; waiting for up to %g s", config.rank, fault, timeout
                )

    def _intact(
        self,
        round: int,
        ranks: Sequence[int],
        objects: Sequence[bytes | None],
        counts: Callable[[int, bytes], bool] = lambda rank, frame: True,
    ) -> Frames:
        """Returns, by rank, the objects that exist, are intact, and are accepted by `counts`."""
        intact = {}
        for rank, data in zip(ranks, objects, strict=True):
            if data is None:
                continue
            try:
                self._verify(data, round, rank)
            except FrameError as error:
                if (round, rank) not in self._warned:
                    name = frame_name(round, rank)
                    log_warning("damaged-file", "%s is treated as missing: %s", name, error)
                self._warned.add((round, rank))
                continue
            if counts(rank, data):
                intact[rank] = data
        return intact

    def _verify(self, data: bytes, round: int, rank: int) -> None:
        """Raises a FrameError unless all frames in a worker's object are intact."""
        run = self._config.run
        update, statistics, metadata = frames_in(data)
        unseal(update, Address(run, round, rank), Kind.UPDATE, Kind.PARTS)
        if statistics:
            unseal(statistics, Address(run, round, rank, BUFFER_PART), Kind.VECTOR)
        if metadata:
            read_metadata(metadata, run, round, rank)


def _run_is_past(round: int) -> StoreCoroutine[bool]:
    """Returns whether some worker has finished this round, even if its manifest is lost."""
    for folder in ("rounds", "rest"):
        if any(number > round for number in numbers((yield Names(folder)))):
            return True
    return False
