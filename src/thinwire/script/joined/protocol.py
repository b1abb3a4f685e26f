"""The protocol of `thinwire run --join` and `--listen`: one machine's part in a run.

Read `joining`, `rounds` and `leave`. They are built from the steps in bucket/rounds.py, and add:

- round metadata beside each update, from which all machines derive the same `RunState`;
- the heartbeats that the launcher has read, which tell whom a round need not wait for;
- the choice of the machine whose model seeds a new run;
- storing the run again if a new listener has replaced the one that had it;
- the end of a run whose machines have taken different numbers of steps.

The class touches no clock, socket or file. It is given a `Driver`, which has the store and the
clock, and a `Channel` to the launcher. So tests/simulator runs it unchanged, in virtual time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from thinwire.base.backoff import doubling
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at, Stages
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    MAX_POLL,
    MIN_POLL,
    REMINDER_INTERVAL,
    Create,
    Names,
    Pause,
    Stopped,
    StoreCoroutine,
    now,
    unless_stopped,
)
from thinwire.bucket.driver import Driver
from thinwire.bucket.layout import SETTINGS, RoundManifest
from thinwire.bucket.manifests import DEFAULT_WAIT, TURN_DELAY, Frames, WorkerConfig
from thinwire.bucket.membership import Incarnation, RoundMembership, StoreLost, read_membership
from thinwire.bucket.metadata import RoundMetadata, metadata_in
from thinwire.bucket.opening import Run, await_run, join_format, log_encryption, run_or_nothing
from thinwire.bucket.rounds import OpenedRun, StoreRounds
from thinwire.errors import ConfigError
from thinwire.replica.worker import Worker
from thinwire.replica.writes import Change
from thinwire.runtime.round import Round
from thinwire.script.joined.channel import HALTED, Channel
from thinwire.script.joined.peers import Peers, PeerTracker, excused, holding, seed_machine_of
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.run_state import (
    Metadata,
    RunEnded,
    RunState,
    has_ended,
    most_advanced_of,
    with_most_advanced,
    with_stages,
)

R = TypeVar("R")
PAUSE_TIMEOUT = 10.0
"""Seconds for which a round waits for a machine that takes no steps, as in an evaluation."""
CHECKPOINT_INTERVAL = 100
"""Rounds between two model checkpoints: the default's updates then weigh about as much as these."""
FIRST_REMINDER = 5.0
"""Seconds after which the log says what a machine waits for at its start."""


@dataclass(frozen=True)
class MachineId:
    """Which machine of a run this is.

    Args:
        machine: its number.
        machines: how many the run has.
        incarnation: the number by which its launcher names this start.
    """

    machine: int
    machines: int
    incarnation: int = 0


class MachineIncarnation(Incarnation):
    """The claim of a machine, which knows when a store has lost the run for good."""

    def __init__(
        self, rank: int, run: Run, token: str, driver: Driver, channel: Channel | None
    ) -> None:
        super().__init__(rank, str(driver.store), run, token)
        self._is_port = driver.store.restarts
        self._channel = channel

    def restores_lost_store(self) -> bool:
        """Returns True for a listener, and for a folder that the launcher has found emptied."""
        return self._is_port or (self._channel is not None and self._channel.view().store_was_lost)


class JoinProtocol(StoreRounds):
    """One machine's part in the run of one optimizer.

    Args:
        identity: this machine's.
        phase: each optimizer of the script, and each of its phases, has a run of its own.
        driver: makes the calls to that run's store.
        channel: to the launcher; None if that runs on another host.
        find_next_phase: returns the phase after this one, if a machine has announced it.

    Attributes:
        state: what this machine knows of the run.
        metadata: what it says in its next round; its script's side sets this.
        origin: that of the checkpoint which its script has loaded; see `opening.compare`. It is ""
            if the checkpoint names none, and None without a checkpoint.
        left_out: the machines that are too slow to take part.
        on_metadata: functions that get the metadata of each round in which it takes part.
        on_round_end: functions that are called when a round has ended, in the round's thread.
    """

    auto_by_default = True
    is_of_script = True

    def __init__(
        self,
        identity: MachineId,
        phase: Phase,
        driver: Driver,
        channel: Channel | None,
        find_next_phase: Callable[[], Phase | None],
    ) -> None:
        config = WorkerConfig(
            place=str(driver.store),
            rank=identity.machine,
            N=identity.machines,
            wait=DEFAULT_WAIT,
            timeout=driver.timeout,
            checkpoint_interval=CHECKPOINT_INTERVAL,
            noun="machine",
        )
        super().__init__(config)
        self.system = driver.system
        self.phase = phase
        self.state = RunState()
        self.metadata = RoundMetadata()
        self.origin: str | None = None
        self.left_out: set[int] = set()
        self.on_metadata: list[Callable[[Metadata], None]] = []
        self.on_round_end: list[Callable[[], None]] = []
        self._identity = identity
        self._driver = driver
        self._channel = channel
        self._find_next_phase = find_next_phase
        self._tracker = PeerTracker(self.rank, self.N)
        self._seed_machine = phase.seed_machine
        self._last_steps: dict[int, int] = {}
        self._round_has_waited = 0.0
        self._was_last_round = False

    def __repr__(self) -> str:
        return f"JoinProtocol({self._config.place!r}, machine={self.rank}, machines={self.N})"

    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        return self._driver.drive(coroutine)

    @property
    def _peers(self) -> Peers:
        return {} if self._channel is None else self._channel.view().peers

    # The start.

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        if self._channel is not None:
            yield from self._wait_for_model()
            yield from self._choose_seed_machine()
        if self.rank == 0:
            log_encryption(self._driver.store)
        opened = yield from self._open_run()
        token = self.system.random_bytes(4).hex()
        claim = MachineIncarnation(self.rank, opened.settings, token, self._driver, self._channel)
        yield from self._enter(worker, opened, claim, self._checkpoint_delay())
        # If a new listener has got the claim, no later check would find the rest missing.
        if self._driver.outages and SETTINGS not in (yield Names("")):
            yield from self._restore_store(worker)
        self.state.began_with_other_weights = opened.has_other_weights
        self.state.origin = opened.settings.get("origin", "")

        members = yield from read_membership(worker.round, self._manifests.last)
        self._manifests.left = members.left
        self.state.has_ended = has_ended(
            {self.rank: self.metadata}, self._manifests.last, members.left
        )
        if not self.state.has_ended:
            # A script that resumes has loaded other weights, and must not be advised to start anew.
            resumes = self.metadata.step > 1
            yield from self._arrive(
                worker, opened.is_created, opened.has_other_weights and not resumes
            )
        self._driver.has_joined = True
        self._look_for_next_phase()

    def _wait_for_model(self) -> StoreCoroutine[None]:
        """Returns once the store has a model, or no machine has one that the store lacks."""
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        next_reminder = FIRST_REMINDER
        while not (yield Names("state")):
            holders = holding(self._peers, self.phase.folder)
            if not holders:
                return
            if (yield Pause(next(pauses))) - began > next_reminder:
                next_reminder += REMINDER_INTERVAL
                LOG.info(
                    "%s waits for machine %d, which has the run's model, and stores it at its "
                    "next round", self.name, holders[0],
                )  # fmt: skip

    def _choose_seed_machine(self) -> StoreCoroutine[None]:
        """If there is no run yet, finds the machine with whose model it begins."""
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        usual = self._seed_machine
        # Only the first phase begins from what the scripts have loaded.
        own_step = None if self.phase.folder else self.metadata.step - 1
        while SETTINGS not in (yield Names("")):
            must_decide = (yield from now()) - began > DEFAULT_WAIT
            chosen = seed_machine_of(self._peers, self.rank, usual, own_step, must_decide)
            if chosen is not None:
                if chosen == self.rank != usual and own_step:
                    log_warning(
                        "missing-checkpoint",
                        "%s begins a new run from its checkpoint of step %d: machine %d has none",
                        self.name, own_step, usual,
                    )  # fmt: skip
                self._seed_machine = chosen
                return
            yield Pause(next(pauses))

    def _open_run(self) -> StoreCoroutine[OpenedRun]:
        """Finds the run in the store, or creates it."""
        place = self._config.place
        found = yield from run_or_nothing(place)
        if found is None and self.rank != self._seed_machine:
            found = yield from await_run(place, self._seed_timeout())
        own = self._proposal(found, join_format())
        own["origin"] = own["name"] if self.origin is None else self.origin
        return (yield from self._open(own, found))

    def _seed_timeout(self) -> float:
        """Returns the seconds for which this machine leaves it to another to seed the run.

        Machines join after a forward pass, so their statistics differ even if their weights do not.
        The run begins with those of the seed machine, whichever machine is the quickest.
        """
        return DEFAULT_WAIT + TURN_DELAY * self.rank

    def _checkpoint_delay(self) -> float:
        """Returns the seconds after which this machine stores a missing first checkpoint."""
        if self.rank == self._seed_machine:
            return self._delay_in_rank_order()
        return self._seed_timeout()

    # Rounds.

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        if self._channel is not None and self._channel.has(HALTED):
            self._site.give_up_round()
        else:
            stop = self._channel is not None and self._channel.view().stop
            incarnation = self._identity.incarnation
            self.metadata = replace(self.metadata, incarnation=incarnation, stop=stop)
            outages = self._driver.outages
            yield from self._run_until_counted(round)
            if self._driver.outages > outages:
                yield from self._recover_from_outage(round)
            self._look_for_next_phase()
            if self._channel is not None:
                self._read_launcher(self._channel)
        for call in self.on_round_end:
            call()

    def _run_until_counted(self, round: Round) -> StoreCoroutine[None]:
        """Runs rounds until this machine's update counts, the run ends, or the machine stops."""
        worker = round.worker
        number = worker.round
        before = self._manifests.last
        yield from self._begin_round(round)
        counts = False
        while not counts:
            try:
                yield from self._follow_while_left_out(round)
                has_lost_objects = yield from self._check_store(worker)
                # A round that may count its update is no missed one, or that would count twice.
                if self._posted_in != worker.round:
                    yield from self._replay_missed(round, has_lost_objects)
                if has_lost_objects and not self._incarnation.restores_lost_store():
                    yield from self._store_if_expired(worker)
                if self.state.has_ended:
                    raise RunEnded
                counts = yield from self._take_part(round, has_missed=worker.round > number)
            except StoreLost:
                round.mark_disturbed()
            except (RunEnded, Stopped) as reason:
                if isinstance(reason, RunEnded):
                    self.state.has_ended = True
                round.mark_disturbed()
                self._site.give_up_round(has_posted=self._posted_in == worker.round)
                return
        # `_log_changes` names the first round alone, unless it is the first of the run.
        self._warn_if_alone(worker.round - 1, self._excused(), 2 if worker.round > 1 else 1)
        yield from self._end_round(round, number, before)

    def _follow_while_left_out(self, round: Round) -> StoreCoroutine[None]:
        """Only replays the others' rounds while this machine is too slow to take part.

        Raises:
            RunEnded: the most advanced machine has finished.
        """
        worker = round.worker
        pauses = doubling(MIN_POLL, MAX_POLL)
        while self.rank in self.left_out:
            if self._channel is not None and self._channel.view().stop:
                self._channel.halt()
            yield from self._check_store(worker)
            yield from self._catch_up(round, may_be_lost=True)
            members = yield from read_membership(worker.round, self._manifests.last)
            if has_ended({}, self._manifests.last, members.left):
                raise RunEnded
            yield Pause(next(pauses))

    def _metadata_frame(self, round: Round) -> bytes:
        metadata = replace(self.metadata, times=round.note or [])
        return metadata.seal(self.fingerprint, round.worker.round, self.rank)

    # The decision of a round.

    def expected(self, ranks: set[int], members: RoundMembership, waited: float) -> set[int]:
        """Leaves out the machines whose heartbeats say that they will not come."""
        if self._channel is None:
            return ranks - self.left_out
        self._round_has_waited = waited
        # Machines that evaluate at the same step need not take equally long for it.
        is_long = waited > max(PAUSE_TIMEOUT, max(self._step_times, default=0.0) / 4)
        return self._tracker.expected(self._peers, ranks, members, is_long) - self.left_out

    def check_round_is_needed(self, round: int, frames: Frames, members: RoundMembership) -> None:
        """Raises `RunEnded` if the round would only change a model that is final."""
        metadata = metadata_in(frames, self.fingerprint, round) if members.left else {}
        H = H_at(self._site.H, round)
        if metadata and has_ended(metadata, self._manifests.last, members.left, H):
            raise RunEnded

    def completed(self, manifest: RoundManifest, round: int, frames: Frames) -> RoundManifest:
        """Adds the most advanced machine, and the schedule of H="auto"."""
        metadata = metadata_in(frames, self.fingerprint, round)
        if not metadata:
            return manifest
        manifest = with_most_advanced(manifest, metadata, self._manifests.last)
        H = self._site.H
        return with_stages(manifest, round, metadata, H) if isinstance(H, Stages) else manifest

    # What a round changes in the run state.

    def _took_part(self, round: int, manifest: RoundManifest, metadata: Metadata) -> None:
        state = self.state
        self._last_steps |= {machine: each.step for machine, each in metadata.items()}
        state.finished_earlier = {
            machine: step
            for machine, step in self._last_steps.items()
            if machine in manifest.left and machine not in metadata and step < self.metadata.step
        }
        others = (each for machine, each in metadata.items() if machine != self.rank)
        state.join_blocks = [each.block for each in others if each.block]
        steps = {each.step for each in metadata.values()}
        state.steps_differ = len(steps) > 1 or 0 < len(metadata) < self.N
        self._was_last_round = any(each.stop for each in metadata.values())
        self._tracker.take(metadata)
        for call in self.on_metadata:
            call(metadata)
        self._log_changes(round, manifest)

    def _follow(self, manifest: RoundManifest | None) -> None:
        super()._follow(manifest)
        if manifest is not None:
            self.state.most_advanced = most_advanced_of(manifest)
            self.state.stages = manifest.stages
            self._site.follow(manifest.stages)

    def _read_launcher(self, channel: Channel) -> None:
        """Adds what the launcher knows at the end of a round."""
        if self._was_last_round:
            channel.halt()
        last = self._manifests.last
        present = {*last.ranks, *last.left} if last else set(range(self.N))
        self.state.away = self._tracker.away(self._peers, present)
        self.state.is_stopping = channel.is_stopping()

    def _look_for_next_phase(self) -> None:
        """Finds out whether machines that have left have begun the next phase."""
        last = self._manifests.last
        if self.state.has_ended or (last is not None and last.left):
            self.state.next_phase = self._find_next_phase()

    def _export_state(self) -> Any:
        return self.state.to_json()

    def _import_state(self, exported: Any) -> None:
        self.state = RunState.from_json(exported)

    def round_is_over(self, worker: Worker) -> None:
        """Gives the worker the schedule that the run has chosen."""
        stages = worker.settings.auto_stages
        if stages and self.state.stages:
            worker.follow(stages.then(self.state.stages))

    def _excused(self) -> set[int]:
        """Returns the machines whose absence the log has explained already."""
        is_early = self._round_has_waited < DEFAULT_WAIT / 2
        return excused(self._peers, is_early) | self.left_out

    def _log_changes(self, round: int, manifest: RoundManifest) -> None:
        """Logs which other machines have come into a round, or have dropped out unexplained."""
        last = self._manifests.last
        before = set(last.ranks if last else manifest.ranks)
        explained = {*manifest.ranks, *manifest.left, *self._excused(), self.rank}
        for machine in sorted(before - explained):
            log_warning(
                "machine-away",
                "round %d: machine %d has sent nothing in time, and the others train on. If it has "
                "stopped, the same command brings it back", round, machine,
            )  # fmt: skip
        for machine in sorted({*manifest.ranks} - before - {self.rank}):
            LOG.info("round %d: machine %d takes part again", round, machine)

    # A store that has lost the run.

    def _check_store(self, worker: Worker) -> StoreCoroutine[bool]:
        """Returns once the store holds this run, with whether it has lost objects meanwhile."""
        try:
            return (yield from self._incarnation.check(self._config.timeout))
        except StoreLost:
            yield from self._restore_store(worker)
            return True

    def _recover_from_outage(self, round: Round) -> StoreCoroutine[None]:
        """Ends a round during which the store was away."""
        round.mark_disturbed()
        # The last call of the round may have reached a new listener.
        if self._incarnation.restores_lost_store():
            with suppress(StoreLost):
                yield from unless_stopped(self._check_store(round.worker))

    def _restore_store(self, worker: Worker) -> StoreCoroutine[None]:
        """Stores the run as this machine knows it.

        Several machines may do so, each at its own round. Those that are behind then find a later
        checkpoint, as after any lost manifest. If they have got past this machine's round already,
        with other updates, their model holds.
        """
        log_warning(
            "unreachable",
            "%s: %s has lost the run, so this machine stores it again, as of round %d",
            self.name, self._config.place, worker.round,
        )  # fmt: skip
        yield from self._incarnation.put_back()
        # Else a machine that comes later would train on from a finished model.
        finished = {machine for machine, peer in self._peers.items() if peer.state == "finished"}
        for machine in sorted((finished | self._manifests.left) - {self.rank}):
            yield RoundMembership.of([], None).mark(worker.round, machine, "left")
        last = self._manifests.last
        if last is not None:
            yield Create(f"lists/{worker.round - 1}", last.to_bytes())
            stored = yield from self._manifests.read(worker.round - 1)
            if stored is not None and stored.digest != last.digest:
                if self._site.round is not None:
                    yield from self._load_newest_checkpoint(worker, self._checkpoint_delay())
                return
        yield from self._checkpoints.store_once(worker)

    # The end.

    def leave(self, worker: Worker) -> None:
        """Tells the others that this script has finished, unless a signal has ended it."""
        was_signalled = self._channel is not None and self._channel.was_signalled()
        # A script that leaves because its store has failed would wait for it once more.
        if not (was_signalled or self._driver.failed):
            super().leave(worker)

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        # Its other ranks may have ended, so only a machine without any can store its model now.
        if self._incarnation.restores_lost_store() and worker.site.size == 1:
            with suppress(ConfigError, StoreLost):
                yield from self._check_store(worker)
        yield from super().leaving(worker)

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Lets a write travel with the next update; refuses other tensors than before."""
        if change.names != worker.spans.names:
            raise ConfigError(
                f"{self.name}, round {worker.round}: {change.described(worker.spans.names)}, which "
                "machines cannot follow with this optimizer. Make a new one at that point"
            )
