"""The protocol of `thinwire run --join` and `--listen`: one machine's part in a run.

Read `joining`, `rounds` and `leave`. They are built from the steps in
local_steps/store_rounds/rounds.py, and add:

- round metadata beside each update, from which all machines derive the same `RunState`;
- the machines that a round waits for, and the end of a run (state/members.py);
- the choice of the machine whose model seeds a new run (opening.py);
- downloading the model with the fewest bytes, and providing it to other machines (model/);
- the stages of H="auto" (stages.py) and the planner's result (planning.py), in each manifest;
- waits that do not time out while bytes are moving (coordination/membership/waits.py);
- storing the run again if a new listener has replaced the one that had it (stored_run.py);
- leaving the store, after which the machine trains alone, and later joins again (contest.py);
- dropping machines while the run is slower than one machine (slowdown.py, dropped.py).

The class touches no clock, socket or file. It is given an `Environment` with the store, the
clock, the disk and the launcher. So tests/integration/simulator runs it unchanged, in virtual time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from thinwire.algorithm.waits import Wait
from thinwire.base.backoff import doubling
from thinwire.base.schedules import H_at, Stages, sparsity_at
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import HALTED, RUNNING
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.membership.arrival import ASSUMED_LINK
from thinwire.coordination.membership.peers import catching_up
from thinwire.coordination.membership.waits import OFFLINE_AFTER, TransferWaits
from thinwire.coordination.plans.plan import FEWER, Plan, stored_plans
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.plans.speed_up import Clock
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.calls import (
    MAX_POLL,
    MIN_POLL,
    Names,
    Offline,
    Pause,
    Stopped,
    StoreCoroutine,
    unless_stopped,
)
from thinwire.coordination.store.layout import DEFAULT_WAIT, SETTINGS, WITH_CHUNKS, RoundManifest
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.model.catch_up_wait import CatchUpWait
from thinwire.local_steps.join_protocol.model.frozen import (
    FINGERPRINTS,
    frozen_fingerprints,
    frozen_to_replace,
)
from thinwire.local_steps.join_protocol.model.provider import CHECKPOINT_INTERVAL
from thinwire.local_steps.join_protocol.model.requests import withdraw
from thinwire.local_steps.join_protocol.model.sync import ModelSync
from thinwire.local_steps.join_protocol.model.upload import STOP_UPLOAD_TIMEOUT
from thinwire.local_steps.join_protocol.rounds.contest import ModelContest
from thinwire.local_steps.join_protocol.rounds.dropped import (
    DroppedMachine,
    LoneTrainer,
    warn_of_unpublished_model,
)
from thinwire.local_steps.join_protocol.rounds.environment import Environment, MachineIncarnation
from thinwire.local_steps.join_protocol.rounds.links import (
    agree_on_stages,
    say_weights_differ,
    some_weights_differ,
)
from thinwire.local_steps.join_protocol.rounds.mesh import UpdateMesh
from thinwire.local_steps.join_protocol.rounds.opening import (
    find_or_seed,
    probe_links,
    seed_timeout,
)
from thinwire.local_steps.join_protocol.rounds.slowdown import SlowRounds
from thinwire.local_steps.join_protocol.rounds.stages import next_stages, read_all_stages
from thinwire.local_steps.join_protocol.rounds.stored_run import StoredRun
from thinwire.local_steps.join_protocol.rounds.updates import UpdateTransfers
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.join_protocol.state.position import RunPosition
from thinwire.local_steps.join_protocol.state.run_state import (
    STAGES_IN_MANIFEST,
    Metadata,
    MostAdvanced,
    RunEnded,
    RunState,
    has_ended,
    merged_stages,
    most_advanced_machine,
    with_most_advanced,
)
from thinwire.local_steps.runtime.pacer import Pacer
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.store_rounds.checkpoints import StoredCheckpoint
from thinwire.local_steps.store_rounds.manifests import (
    Decision,
    Frames,
    Manifests,
    ModelLost,
    WorkerConfig,
)
from thinwire.local_steps.store_rounds.membership import RoundMembership, StoreLost, read_membership
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, Sender, metadata_in
from thinwire.local_steps.store_rounds.opening import (
    Run,
    join_format,
)
from thinwire.local_steps.store_rounds.rounds import OpenedRun, StoreRounds
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import Change

WAIT_WITHOUT_SHARE = 1800.0
"""Seconds for which a machine without a share waits for the machines that are training."""
UNMEASURED_ROUNDS = 3
UNMEASURED_SLOWDOWN = 3
"""The first rounds, before a plan fits the speeds, wait for a machine up to this factor slower."""
REJOINS_LATER = "If it rejoins the run, the more advanced model is kept"
STAYS_ALONE = "To rejoin the run, restart this machine's command once the store is back"


class JoinProtocol(StoreRounds):
    """One machine's part in the run of one optimizer.

    Args:
        identity: this machine's identity.
        phase: each optimizer of the script, and each of its phases, has a run of its own.
        environment: the store, the disk and the launcher of that run.
        plans: the plans that the machine has followed so far.

    Attributes:
        state: this machine's copy of the run state. Before joining, the caller sets `is_alone`.
        metadata: the metadata that this machine sends in its next round; set by the caller.
        origin_of_run: the origin that `OriginCheck.admit` has returned.
        origin: the origin of the checkpoint that the script has loaded; see `OriginCheck`. It is ""
            if the checkpoint names none, and None without a checkpoint.
        membership: tracks the other machines.
        assign: returns the assignment for a round's manifest, given the machines' metadata.
        may_drop: returns whether the caller lets a slow run drop machines.
        slow_rounds: decides when to drop machines.
        expects_further_round: whether the script has shown that a regular round follows the
            current round; set by the caller.
        may_pause: whether the caller can end these rounds during training, and join again later.
        driver: makes the calls to the store.
        transfers, uploads: track the transfers that rounds wait for, and the background uploads.
        on_metadata: functions that get the metadata of each round that this machine takes part in.
        on_round_end: functions that are called when a round has ended, in the round's thread.
    """

    auto_by_default = True
    can_cap_link = True
    is_of_script = True
    waits_for_transfers = True

    def __init__(
        self, identity: MachineId, phase: Phase, environment: Environment, plans: Sequence[Plan]
    ) -> None:
        driver = environment.driver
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
        self.route_kind = environment.route_kind
        self.phase = phase
        self.driver = driver
        self.transfers = TransferMeter(self.name, self.system)
        self.uploads = TransferMeter(self.name, self.system)
        self.state = RunState(Assignment.of(plans))
        self.metadata = RoundMetadata()
        self.origin: str | None = None
        self.origin_of_run = ""
        self.membership = MachineMembership(
            identity, environment.channel, phase.folder, self.state.assignment
        )
        self.assign: Callable[[Metadata], Assignment] = lambda metadata: self.state.assignment
        self.may_drop: Callable[[], bool] = lambda: False
        self.slow_rounds = SlowRounds()
        self.expects_further_round = False
        self.may_pause = True
        self.on_metadata: list[Callable[[Metadata], None]] = []
        self.on_round_end: list[Callable[[], object]] = []
        self._environment = environment
        self._catch_up_wait = CatchUpWait()
        self._round_start = Clock()
        self._outages_before_round = 0
        self._total_with_others: int | None = None
        self._waits = TransferWaits(self.name, self.system)
        self._mesh = UpdateMesh(self.membership, driver, environment.network)
        self._updates = UpdateTransfers(self.transfers, self._mesh, self.system)
        # These exist once the machine has joined.
        self._model: ModelSync
        self._stored: StoredRun
        self._contest: ModelContest
        self._lone_trainer: LoneTrainer
        self._pacer: Pacer

    def __repr__(self) -> str:
        return f"JoinProtocol({self._config.place!r}, machine={self.rank}, machines={self.N})"

    def drive[R](self, coroutine: StoreCoroutine[R]) -> R:
        return self.driver.drive(coroutine)

    # The start.

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        state = self.state
        if state.is_alone:  # This machine can keep training if the store fails again.
            self.driver.offline_after = OFFLINE_AFTER
        proposal, opened = yield from self._open_run()
        state.origin = opened.settings.get("origin", "")
        if opened.has_other_weights:
            yield say_weights_differ(self.rank)
        yield from self._mesh.connect()
        state.probed = yield from probe_links(
            self.membership, worker, self.route_kind, self.driver, self._mesh
        )
        has_other_frozen = yield from self._make_parts(worker, proposal, opened.settings)
        yield from self._get_model(opened)
        was_alone, state.is_alone = state.is_alone, False
        # If a new listener has recorded this incarnation, no later check would notice that it
        # lacks the rest of the run.
        if self.driver.outages and SETTINGS not in (yield Names("")):
            yield from self._check_store(worker, is_lost=True)
        last = self._manifests.last
        has_trained = was_alone or worker.round or self.phase.number or self.origin is not None
        is_initial = not (has_trained or self.metadata.script.step > 1)
        is_initial = is_initial and not (yield from some_weights_differ())
        yield from self._model.provide(worker, last, opened.is_created, is_initial)
        state.began_with_other_weights = opened.has_other_weights or has_other_frozen

        members = yield from read_membership(worker.round, last)
        self._manifests.left = members.left
        state.has_ended = self.membership.comes_after_end(self.metadata, last, members)
        if not state.has_ended:
            # Weights that have been trained must differ, so there is no reason to start anew.
            is_trained = self.metadata.script.step > 1 or state.first_step > 0
            replaces = opened.has_other_weights and not is_trained
            yield from self._arrive(worker, opened.is_created, replaces)
        if self.membership.takes_over:
            state.missed_until = state.step
            state.repeats_round = self.rank in members.posted
            worker.count_workers(len(self.membership.active_machines))
            self.driver.offline_after = OFFLINE_AFTER
        self.driver.has_joined = True
        self._look_for_next_phase()

    def _open_run(self) -> StoreCoroutine[tuple[Run, OpenedRun]]:
        """Returns the run that this machine would create, and the run that the store now has."""
        state = self.state
        step = self.metadata.script.step - 1
        found = yield from find_or_seed(
            self.membership, self.phase, self.driver, step, state.is_alone
        )
        proposal = self._proposal(found, join_format())
        if found is not None:
            # The launcher has checked the number of machines, which may change after a stop.
            proposal["settings"]["N"] = found["settings"].get("N")
        proposal[FINGERPRINTS] = frozen_fingerprints(self._site.worker)
        proposal["origin"] = self.origin or self.origin_of_run or proposal["name"]
        if self.membership.takes_over:
            proposal |= {"step": step, "shares": stored_plans(state.assignment.plans)}
        opened = yield from self._open(proposal, found)
        if self.membership.takes_over:
            state.first_step = opened.settings.get("step", self.phase.step)
            self._take_assignment(state.assignment.with_stored(opened.settings.get("shares"), None))
        return proposal, opened

    def _make_parts(self, worker: Worker, proposal: Run, run: Run) -> StoreCoroutine[bool]:
        """Prepares to take part; returns whether the worker had other frozen tensors."""
        config = self._config
        membership = self.membership
        token = self.system.random_bytes(4).hex()
        claim = MachineIncarnation(self.rank, run, token, self.driver, membership.channel)
        model = ModelSync(
            config,
            self._site.whole,
            self._environment.open_cache,
            self.system,
            membership,
            self.transfers,
        )
        yield from withdraw(self.rank)
        resumes = self.origin is not None or self.metadata.script.step > 1
        other_frozen = yield from frozen_to_replace(worker, config, proposal, run, resumes)
        if other_frozen:
            yield from model.downloader.read_frozen(other_frozen)
        self._set_up(worker, run, claim)
        model.set_up(self._checkpoints, self._environment.connect, self.uploads)
        self._model = model
        self._manifests = Manifests(config, claim, model.downloader, self._site)
        self._stored = StoredRun(
            config, self._site, claim, self._manifests, self._statistics, model, membership,
            self.system,
        )  # fmt: skip
        self._contest = ModelContest(self._stored)
        uploader = model.provider.uploader
        self._lone_trainer = LoneTrainer(membership, self._contest, uploader, self.driver)
        return bool(other_frozen)

    def _get_model(self, opened: OpenedRun, may_defer: bool = True) -> StoreCoroutine[None]:
        """Gives the worker the run's newest model, unless the worker's model has more steps."""
        state = self.state
        step = self.metadata.script.step - 1
        manifest = None
        if self.membership.takes_over and step and not opened.is_created:
            manifest = yield from self._contest.replace_if_ahead(state, step, self.origin)
        # In earlier formats any machine may have stored the first model.
        has_first = not opened.has_other_weights and opened.settings["format"] >= WITH_CHUNKS
        try:
            if manifest is None:
                yield from self._download(has_first, opened.is_created)
                return
        except ModelLost:
            if not self.membership.takes_over:
                raise
            if may_defer and self._contest.has_better_partner(step):
                yield from self._get_model(opened, may_defer=False)
                return
            manifest = yield from self._contest.replace_lost(state, step)
        self._follow(manifest)
        state.has_kept_model = state.step == step
        yield from self._incarnation.begin()

    def _download(self, has_first: bool, is_created: bool) -> StoreCoroutine[None]:
        if has_first:
            yield from self._stored.share_first_statistics(is_created, seed_timeout(self.rank))
        checkpoint = yield from self._model.downloader.cheapest(0 if has_first else None)
        if checkpoint is not None:
            yield from self._load(checkpoint)
        del checkpoint  # It is as large as the model.
        self._model.has_chosen_way = True
        yield from self._replay_and_claim()

    def position_of(self, runner: RoundRunner, script_steps: int) -> RunPosition:
        """Returns the object that aligns a newly joined runner with the run's step count."""
        earlier = self.state.first_step if self.membership.takes_over else self.phase.step
        splits = self.state.assignment.newest.splits_steps
        return RunPosition(lambda: self.state, runner, script_steps, earlier, splits)

    # Rounds.

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        membership = self.membership
        state = self.state
        if membership.channel is not None and membership.channel.has(HALTED):
            self._site.give_up_round()
        else:
            incarnation = membership.identity.incarnation
            may_drop = self._may_drop_machines()
            sender = Sender(incarnation, membership.view.stop, may_drop=may_drop)
            self.metadata = self.metadata._replace(sender=sender)
            yield from self._begin_round(round)
            paused = self._pacer.baseline.paused
            self._round_start = Clock(self.metadata.script.step, self.system.monotonic(), paused)
            self.slow_rounds.check_drop(state.assignment, self._round_start)
            self._lone_trainer.begin_if_due(state, self.slow_rounds.retry_at, may_drop)
            if state.trains_unpublished:
                yield from self._run_for_all(round)
            else:
                yield from self._run_in_store_or_alone(round)
            state.repeats_round = False
            state.was_idle = self.metadata.update.is_idle
            self._look_for_next_phase()
            if membership.was_last_round and self._model.is_postponed:
                yield from self._store_first_model()
            if membership.was_last_round and (state.base or state.first_step):
                self._model.provider.uploader.wait(STOP_UPLOAD_TIMEOUT)
            membership.read_launcher(state, self._manifests.last)
        for call in self.on_round_end:
            call()

    def _run_in_store_or_alone(self, round: Round) -> StoreCoroutine[None]:
        state = self.state
        if not state.is_alone and self._store_is_needless():
            self._leave_store()
        if not state.is_alone:
            yield from self._unless_cut_off(self._run_until_counted(round))
        if state.is_alone:
            self._keep_own_steps(round)

    def _unless_cut_off(self, coroutine: StoreCoroutine[None]) -> StoreCoroutine[None]:
        """Runs a coroutine, and leaves the store if that is gone, or has lost the model."""
        try:
            yield from coroutine
        except (Offline, ModelLost) as error:
            if not self.membership.takes_over:
                raise
            self._leave_store()
            self.state.was_cut_off = True
            reason = "the run has lost its newest model" if isinstance(error, ModelLost) else error
            advice = REJOINS_LATER if self.may_pause else STAYS_ALONE
            log_warning(
                "unreachable",
                "%s, so this machine continues alone, and finishes the training if need be. %s",
                reason, advice,
            )  # fmt: skip

    def is_alone(self) -> bool:
        """Returns whether this machine has left the store, or all other machines stand by."""
        return self.state.is_alone or self.state.trains_unpublished

    def _store_is_needless(self) -> bool:
        """Returns whether the updates of this machine's rounds alone outweigh the model.

        A newcomer would then download the model instead of replaying those rounds.
        """
        last = self._manifests.last
        view = self.membership.view
        if last is None or not (self.may_pause and self.membership.identity.is_elastic):
            return False
        has_others = any(peer.state in RUNNING for peer in view.peers.values())
        if has_others or view.stop or view.wants_model or self._total_with_others is None:
            self._total_with_others = last.total or 0
        return (last.total or 0) - self._total_with_others >= self._model.nbytes

    def _leave_store(self) -> None:
        """Ends this machine's part in the run. The caller then ends its rounds."""
        state = self.state
        self.driver.is_offline = True
        state.is_alone = True
        state.shares_epochs = True
        state.steps_differ = False
        state.join_blocks = []
        self._take_assignment(Assignment.of([state.assignment.newest.only_for(self.rank)]))

    def _keep_own_steps(self, round: Round) -> None:
        """Ends a round without the store: the worker's weights become its global model."""
        round.mark_disturbed()
        self._site.apply_alone(self._statistics.of_own_round())
        self._site.worker.count_workers(1)
        progress = self.metadata.script
        if progress.step >= self.state.step:
            self.state.most_advanced = MostAdvanced(self.rank, progress.step, progress.rates)

    def _run_until_counted(self, round: Round) -> StoreCoroutine[None]:
        """Runs rounds until this machine's update counts, the run ends, or the machine stops."""
        worker = round.worker
        membership = self.membership
        number = worker.round
        before = self._manifests.last
        outages = self._outages_before_round = self.driver.outages
        self._updates.round_begins()
        counts = False
        while not counts:
            try:
                yield from self._follow_while_left_out(round)
                has_lost_objects = yield from self._check_store(worker)
                # Do not replay a round in which this machine has posted: its update could
                # count twice.
                if self._posted_in != worker.round:
                    is_usual = self.rank in membership.not_awaited or self.metadata.update.is_idle
                    replay = self._catch_up if is_usual else self._replay_missed
                    yield from replay(round, has_lost_objects)
                    if membership.is_dropped and (yield from self._stand_by(round)):
                        continue
                if has_lost_objects and not self._incarnation.restores_lost_store():
                    yield from self._model.provider.store_if_missing(worker, self._manifests.last)
                if self.state.has_ended:
                    raise RunEnded
                counts = yield from self._take_part(round, has_missed=worker.round > number)
            except StoreLost:
                round.mark_disturbed()
            except Offline:
                raise
            except (RunEnded, Stopped) as reason:
                if isinstance(reason, RunEnded):
                    self.state.has_ended = True
                self._site.give_up_round(has_posted=self._posted_in == worker.round)
                break
            finally:
                self.transfers.end()
        had_outage = self.driver.outages > outages
        if (
            had_outage
            or self._updates.is_held
            or len(membership.active_machines) == 1
            or not counts
        ):
            round.mark_disturbed()  # The round's duration says nothing about the link.
        if counts:
            is_direct = self.route_kind == "listener" and membership.size == 2
            round.set_transferred(self._updates.seconds(is_direct))
            # The membership logs the first round alone, unless it is the first of the run.
            self._warn_if_alone(
                worker.round - 1, membership.excused_machines(), min(2, worker.round)
            )
            yield from self._end_round(round, number, before)
        # The last call of the round may have reached a new listener.
        if had_outage and self._incarnation.restores_lost_store():
            with suppress(StoreLost):
                yield from unless_stopped(self._check_store(worker))

    def _follow_while_left_out(self, round: Round) -> StoreCoroutine[None]:
        """Only replays the others' rounds while this machine is too slow to take part.

        Raises:
            RunEnded: the most advanced machine has finished.
        """
        worker = round.worker
        pauses = doubling(MIN_POLL, MAX_POLL)
        while self.membership.is_excluded:
            if self.membership.channel is not None and self.membership.channel.view().stop:
                self.membership.channel.halt()
            yield from self._check_store(worker)
            yield from self._catch_up(round, may_be_lost=True)
            members = yield from read_membership(worker.round, self._manifests.last)
            if has_ended({}, self._manifests.last, members.left):
                raise RunEnded
            yield Pause(next(pauses))

    def _metadata_frame(self, round: Round) -> bytes:
        sparsity = 0 if round.worker.round else sparsity_at(self._site.H, 0)
        update = self.metadata.update._replace(times=round.note or [], sparsity=sparsity)
        sender = self.metadata.sender._replace(dropped=self._contest.dropped_step)
        metadata = self.metadata._replace(sender=sender, update=update)
        return metadata.seal(self.fingerprint, round.worker.round, self.rank)

    # A run that is faster with fewer machines.

    def _may_drop_machines(self) -> bool:
        # Only the launcher's heartbeats tell a dropped machine that another one still trains.
        has_heartbeats = self.membership.channel is not None
        # Several ranks can only publish their model together, and may not all reach the end.
        can_publish_later = self._has_one_rank or self.expects_further_round
        return has_heartbeats and can_publish_later and self.may_drop()

    @property
    def _has_one_rank(self) -> bool:
        return self._site.worker.site.size == 1

    def _stand_by(self, round: Round) -> StoreCoroutine[bool]:
        """Waits while this machine is dropped; returns whether the run has had further rounds."""
        channel = self.membership.channel
        if channel is None:
            return False
        round.mark_disturbed()
        machine = DroppedMachine(
            self.state, self.membership.active_machines, channel, self._model.downloader
        )
        last = yield from machine.wait()
        return last is not None and last.of is not None and last.of[1] >= round.worker.round

    def _run_for_all(self, round: Round) -> StoreCoroutine[None]:
        """Ends a round with this machine's own steps, while all other machines stand by."""
        self._keep_own_steps(round)
        for call in self.on_metadata:
            call({self.rank: self.metadata})
        if self._lone_trainer.model_is_due(self.slow_rounds.retry_at, self._may_drop_machines()):
            yield from self._publish()
            if self.membership.view.stop:  # From now on, the launcher may end an idle script.
                self._lone_trainer.await_upload_at_stop()
        self._steps_began = self.system.monotonic()

    @property
    def must_publish_with_all_ranks(self) -> bool:
        """Whether the store lacks this machine's model, which is sharded across several ranks."""
        return self.state.trains_unpublished and not self._has_one_rank

    def publish_with_all_ranks(self) -> None:
        """Publishes a model that the store lacks, which `leave` cannot do for several ranks.

        All ranks must call this, after their last round.
        """
        if self.must_publish_with_all_ranks:
            self._on_first_rank(self._publish)

    def _publish(self) -> StoreCoroutine[None]:
        """Makes this machine's model the run's model, so that the standby machines return."""

        def publishing() -> StoreCoroutine[None]:
            manifest = yield from self._lone_trainer.publish(self.state)
            if manifest is None:
                self._leave_store()  # It joins the run again, and gets the other machine's model.
            else:
                self._follow(manifest)

        with suppress(Stopped):
            yield from self._unless_cut_off(publishing())
            self.state.trains_unpublished = False

    # Transfers.

    def _create_update(self, name: str, frame: bytes) -> StoreCoroutine[bool]:
        return self._updates.send(name, frame, self._model.provider.uploader.link_is_free)

    def get_updates(self, names: Sequence[str]) -> StoreCoroutine[list[bytes | None]]:
        return self._updates.receive(names)

    def _catch_up(self, round: Round, may_be_lost: bool) -> StoreCoroutine[int]:
        try:
            return (yield from super()._catch_up(round, may_be_lost))
        finally:
            self._model.has_caught_up()
            self.transfers.end()

    def before_replay(self, round: int) -> StoreCoroutine[Frames | StoredCheckpoint]:
        return self._model.before_replay(round)

    def _maintain_store(
        self, worker: Worker, decision: Decision, has_posted: bool
    ) -> StoreCoroutine[None]:
        if has_posted:
            self._catch_up_wait.round_adds(sum(map(len, decision.frames.values())))
        return self._model.after_round(worker, decision, has_posted)

    def attend(self, round: int, silent: Sequence[int], waited: float) -> StoreCoroutine[bool]:
        """Serves requests, and finds out whether the bytes of a silent machine are moving."""
        yield from self._model.serve_requests(self._site.worker, self._manifests.last)
        self.membership.waited = waited
        peers = self.membership.peers
        busy = self._waits.busy(peers, silent, self._model.provider.uploader.is_busy)
        if busy:
            self._model.downloader.keep_ranks_waiting()
            self._waits.log(round, "waits for", busy[0], peers[busy[0]], waited)
        return bool(busy)

    def holds_back(self) -> bool:
        """Returns whether the round must wait, to spare the link of a machine that catches up."""
        peers = self.membership.peers
        machine = self._catch_up_wait.waits_for(peers, self.system.monotonic())
        if machine is not None:
            self._updates.is_held = True
            self._model.downloader.keep_ranks_waiting()
            round = self._site.worker.round
            verb = "leaves room on the link of"
            self._waits.log(round, verb, machine, peers[machine], self.membership.waited)
        return machine is not None

    def is_transferring(self, rank: int) -> bool:
        return rank in self.membership.peers and self.membership.peers[rank].is_transferring

    # The decision of a round.

    def expected(self, ranks: set[int], members: RoundMembership, waited: float) -> set[int]:
        return self.membership.expected(ranks, members, waited, max(self._step_times, default=0.0))

    def _allowance(self, round: Round) -> float:
        if self.membership.lacks_share:
            return WAIT_WITHOUT_SHARE
        # With overlapped rounds, a machine falls behind until the others must wait for it. And a
        # machine that is a tenth slower keeps its share of the steps.
        steps = self._pacer.late_at(round.worker.round) + round.local_steps / 4
        if round.worker.round < UNMEASURED_ROUNDS and not self.membership.takes_over:
            # A machine that misses a round before its shard has shrunk stays behind for good.
            steps += (UNMEASURED_SLOWDOWN - 1) * round.local_steps
        return steps * self._pacer.step_seconds * self._pacer.speed

    def check_round_is_needed(self, round: int, frames: Frames, members: RoundMembership) -> None:
        """Raises `RunEnded` if the round would only change a model that is final."""
        metadata = metadata_in(frames, self.fingerprint, round) if members.left else {}
        H = H_at(self._site.H, round)
        if metadata and self.membership.has_ended(metadata, self._manifests.last, members, H):
            raise RunEnded

    def completed(self, manifest: RoundManifest, round: int, frames: Frames) -> RoundManifest:
        """Adds the bytes so far, the most advanced machine, the assignment, and the stages."""
        last = self._manifests.last
        before = (last.total or 0) if last else 0
        manifest = replace(manifest, total=before + sum(map(len, frames.values())))
        manifest = replace(manifest, base=self.state.base or None)
        metadata = metadata_in(frames, self.fingerprint, round)
        if not metadata:
            return manifest
        manifest = with_most_advanced(manifest, metadata, last)
        running = self.membership.still_running(metadata)
        shares, planner = self.assign(running).to_json()
        manifest = replace(manifest, shares=shares, planner=planner)
        H = self._site.H
        if not isinstance(H, Stages):
            return manifest
        if H.auto:
            H = next_stages(H, round, metadata, self._pacer, self._catch_up_wait)
        return replace(manifest, stages=H.since(0)[-STAGES_IN_MANIFEST:])

    # The schedule of H="auto".

    def use_pacer(self, pacer: Pacer) -> None:
        self._pacer = pacer

    def probe(self, worker: Worker, note: list[int]) -> tuple[Wait | None, list[int]]:
        return self.state.probed, note

    def agree_on_stages(self, worker: Worker, own: Stages, may_choose: bool) -> Stages:
        stages = own.then(self._on_first_rank(lambda: agree_on_stages(own.since(0), may_choose)))
        self._site.follow(stages.since(0))
        return stages

    def compatible(self, round: int, frames: Frames) -> Frames:
        """Leaves out updates of another density, as when a store has lost the first stages."""
        # A machine may have posted before the run was stopped and resumed with fewer machines.
        frames = {rank: frame for rank, frame in frames.items() if rank < self.N} or frames
        metadata = metadata_in(frames, self.fingerprint, round) if round == 0 else {}
        if not metadata:
            return frames
        sparsity = metadata[min(metadata)].update.sparsity
        return {
            rank: frames[rank]
            for rank, entry in metadata.items()
            if entry.update.sparsity == sparsity
        }

    # What a round changes in the run state.

    def _apply_frames(
        self, worker: Worker, frames: Frames, update: bytes
    ) -> tuple[bool, dict[int, RoundMetadata]]:
        counts, metadata = super()._apply_frames(worker, frames, update)
        self.membership.see_round(metadata)
        return counts, metadata

    def _took_part(self, round: int, manifest: RoundManifest, metadata: Metadata) -> None:
        self.membership.take_round(self.state, self.metadata, manifest, metadata)
        for call in self.on_metadata:
            call(metadata)
        self._contest.take_round(manifest, metadata)
        had_outage = self.driver.outages > self._outages_before_round
        is_disturbed = had_outage or bool(catching_up(self.membership.peers))
        plan = self.state.assignment.newest
        self.slow_rounds.take_round(plan, metadata, self._round_start, is_disturbed)
        next_plan = self.state.assignment.with_stored(manifest.shares, None).newest
        if next_plan.how == FEWER and next_plan.number > plan.number:
            nbytes = self._model.nbytes
            probed = self.state.probed
            transfer = nbytes / ASSUMED_LINK if probed is None else probed.of(nbytes)
            self.slow_rounds.machines_are_dropped(next_plan, self.system.monotonic(), transfer)
        self.membership.log_changes(round, manifest, self._manifests.last)

    def _workers_after(self, manifest: RoundManifest) -> int:
        return len(self.membership.active_machines or manifest.ranks)

    def _follow(self, manifest: RoundManifest | None) -> None:
        super()._follow(manifest)
        if manifest is not None:
            self.state.most_advanced = most_advanced_machine(manifest)
            self._follow_stages(manifest.stages)
            self.state.base = manifest.base or 0
            # Without a share, this machine has nothing to add to the round's steps.
            if self.rank not in manifest.ranks or self.membership.lacks_share:
                self.state.missed_until = self.state.step
            self._take_assignment(
                self.state.assignment.with_stored(manifest.shares, manifest.planner)
            )

    def _take_assignment(self, assignment: Assignment) -> None:
        if not self.membership.takes_over:
            # A shard depends on all plans of its epoch, and a phase may not know the newest.
            known_plans = self.state.assignment.plans
            if assignment.newest.number < known_plans[-1].number:
                return
            earlier = [plan for plan in known_plans if plan.number < assignment.plans[0].number]
            assignment = assignment._replace(plans=(*earlier, *assignment.plans))
        self.state.assignment = assignment
        self.membership.assignment = assignment

    def _follow_stages(self, later: list[list[int]] | None) -> None:
        self.state.stages = merged_stages(self.state.stages, later)
        self._site.follow(self.state.stages)

    def _look_for_next_phase(self) -> None:
        """Finds out whether machines that have left have begun the next phase."""
        last = self._manifests.last
        some_have_left = self.state.has_ended or (last is not None and last.left)
        if some_have_left and not self.state.is_alone:
            self.state.next_phase = self._environment.find_next_phase()

    def _export_state(self) -> Any:
        return self.state.to_json()

    def _import_state(self, exported: Any) -> None:
        self.state = RunState.from_json(exported)
        self.membership.assignment = self.state.assignment

    def round_is_over(self, worker: Worker) -> None:
        """Gives the worker the schedule that the run has chosen."""
        stages = worker.settings.auto_stages
        if stages and self.state.stages:
            worker.follow(stages.then(self.state.stages))

    @property
    def lacks_first_model(self) -> bool:
        """Whether a script that resumed from a checkpoint would find no model in the store."""
        return hasattr(self, "_model") and self._model.is_postponed

    def script_saves(self) -> None:
        """Stores a model if there is none, since the script may resume with other weights.

        No round may be in progress.
        """
        if self.lacks_first_model and not self.is_alone():
            self.drive(unless_stopped(self._store_first_model()))

    def _store_first_model(self) -> StoreCoroutine[None]:
        yield from self._model.store_postponed(self._site.worker, self._manifests.last)
        self._model.provider.uploader.wait(STOP_UPLOAD_TIMEOUT)

    # A store that has lost the run.

    def _check_store(self, worker: Worker, is_lost: bool = False) -> StoreCoroutine[bool]:
        """Waits until the store holds this run; returns whether the store has lost objects."""
        if not is_lost:
            with suppress(StoreLost):
                return (yield from self._incarnation.check(self._config.timeout))
        if (checkpoint := (yield from self._stored.restore(worker))) is not None:
            yield from self._load(checkpoint)
        return True

    def _load(self, checkpoint: StoredCheckpoint) -> StoreCoroutine[None]:
        state = self.state
        base = state.base
        local_step = state.step if self.driver.has_joined else self.metadata.script.step - 1
        if self.membership.takes_over and (self.driver.has_joined or state.is_alone):
            yield from self._contest.refuse_older_model(base, local_step)
        yield from super()._load(checkpoint)
        if state.base != base and self.driver.has_joined:
            # The replacement model has already trained on the samples of these local steps.
            self._site.drop_residual()
            self.metadata = self.metadata.as_idle()
            if state.most_advanced is not None and not self._contest.dropped_step:
                self._contest.drop_model(state.most_advanced, local_step)
        self._follow_stages((yield from read_all_stages(self._manifests)))
        self._model.provider.start_cache(self._site.worker, self._manifests.last, None)

    # The end.

    def leave(self, worker: Worker) -> None:
        """Tells the others that this script has finished, unless a signal has ended it.

        A machine with one rank publishes a model that the store lacks in either case.
        """
        channel = self.membership.channel
        was_signalled = channel is not None and channel.was_signalled()
        if self.must_publish_with_all_ranks:
            # Write no `left` marker, or the other machines would take the stored model as final.
            if worker.site.rank == 0:
                warn_of_unpublished_model(self.state.step)
        # A script that leaves because its store has failed would wait for it once more.
        elif not (was_signalled or self.driver.failed):
            super().leave(worker)
        elif not self.driver.failed and hasattr(self, "_lone_trainer"):
            if self.state.trains_unpublished:
                self.drive(self._publish())
            self._lone_trainer.await_upload_at_stop()
        self.stop_threads()

    def release(self) -> None:
        self.stop_threads()
        super().release()

    def stop_threads(self) -> None:
        """Stops the peer connections, the uploads and the cache's background writes."""
        self._mesh.close()
        if hasattr(self, "_model"):
            self._model.provider.stop()

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        if self.state.trains_unpublished:
            yield from self._publish()
        self._lone_trainer.await_upload_at_end()
        # Other ranks may have exited, so only a machine with one rank can store its model now.
        if self._incarnation.restores_lost_store() and self._has_one_rank:
            with suppress(ConfigError, StoreLost):
                yield from self._check_store(worker)
        yield from super().leaving(worker)
        last = self._manifests.last
        yield from self._model.finish(worker, last)

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Accepts changed weights, which the next update carries; refuses other tensors."""
        if change.names != worker.spans.names:
            raise ConfigError(
                f"{self.name}, round {worker.round}: {change.described(worker.spans.names)}, which "
                "machines cannot follow with this optimizer. Create a new optimizer at that point"
            )
