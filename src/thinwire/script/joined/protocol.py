"""The protocol of `thinwire run --join` and `--listen`: one machine's part in a run.

Read `joining`, `rounds` and `leave`. They are built from the steps in bucket/rounds.py, and add:

- round metadata beside each update, from which all machines derive the same `RunState`;
- the heartbeats that the launcher has read, which tell whom a round need not wait for;
- the choice of the machine whose model seeds a new run;
- getting the model by the cheapest way, and giving it to others (model/);
- the choice of the stages of H="auto", by a probe of the links and the times of rounds;
- waits that no timeout ends while bytes are moving;
- storing the run again if a new listener has replaced the one that had it;
- the end of a run whose machines have taken different numbers of steps.

The class touches no clock, socket or file. It is given an `Environment` with the store, the
clock, the disk and the launcher. So tests/simulator runs it unchanged, in virtual time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from thinwire.algorithm.waits import Wait, probe_sizes
from thinwire.base.backoff import doubling
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at, Stages, sparsity_at
from thinwire.base.warning import log_warning
from thinwire.bucket.cache import DiskCache
from thinwire.bucket.calls import (
    MAX_POLL,
    MIN_POLL,
    Create,
    Names,
    Pause,
    Stopped,
    StoreCoroutine,
    get,
    now,
    unless_stopped,
)
from thinwire.bucket.checkpoints import StoredCheckpoint
from thinwire.bucket.chunks import long_vectors
from thinwire.bucket.large import create_update, get_updates
from thinwire.bucket.layout import SETTINGS, WITH_CHUNKS, RoundManifest, numbers
from thinwire.bucket.manifests import (
    DEFAULT_WAIT,
    TURN_DELAY,
    Decision,
    Frames,
    Manifests,
    WorkerConfig,
)
from thinwire.bucket.membership import Incarnation, RoundMembership, StoreLost, read_membership
from thinwire.bucket.metadata import RoundMetadata, largest_times, metadata_in
from thinwire.bucket.opening import (
    Run,
    await_run,
    join_format,
    log_encryption,
    run_or_nothing,
    write_settings,
)
from thinwire.bucket.rounds import OpenedRun, StoreRounds
from thinwire.errors import ConfigError
from thinwire.replica.worker import Worker
from thinwire.replica.writes import Change
from thinwire.runtime.pacer import Pacer, Times, route_of
from thinwire.runtime.round import Round
from thinwire.script.joined.channel import HALTED, RUNNING, Channel
from thinwire.script.joined.environment import Environment, MachineId, MachineIncarnation
from thinwire.script.joined.links import agree_on_stages, measure_links
from thinwire.script.joined.model.download import Downloader, Others
from thinwire.script.joined.model.frozen import FINGERPRINTS, frozen_fingerprints, frozen_to_replace
from thinwire.script.joined.model.provider import CHECKPOINT_INTERVAL, ModelProvider
from thinwire.script.joined.model.requests import Request, withdraw
from thinwire.script.joined.model.room import Room
from thinwire.script.joined.model.upload import Uploader
from thinwire.script.joined.peers import (
    Peers,
    PeerTracker,
    catching_up,
    excused,
    holding,
    longest_scripts,
    turn_to_store,
)
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.run_state import (
    STAGES_IN_MANIFEST,
    Metadata,
    RunEnded,
    RunState,
    first_open_round,
    has_ended,
    merged_stages,
    most_advanced_of,
    repeats_own_end,
    with_first_sparsity,
    with_most_advanced,
)
from thinwire.script.joined.seeding import choose_seed_machine, remove_remains, wait_for_lost_run
from thinwire.script.joined.transfers import TransferMeter
from thinwire.script.joined.waits import TransferWaits

R = TypeVar("R")
PAUSE_TIMEOUT = 10.0
"""Seconds for which a round waits for a machine that takes no steps, as in an evaluation."""
REQUEST_INTERVAL = 30.0
"""Seconds between two looks for requests, while no heartbeat shows a machine that catches up."""
STORE_TURN = 20.0
"""Seconds for which a machine leaves a request to each one whose turn comes before its own."""
START = "start"
"""Holds the running statistics with which the run began."""


class JoinProtocol(StoreRounds):
    """One machine's part in the run of one optimizer.

    Args:
        identity: this machine's.
        phase: each optimizer of the script, and each of its phases, has a run of its own.
        environment: the store, the disk and the launcher of that run.

    Attributes:
        state: what this machine knows of the run.
        metadata: what it says in its next round; its script's side sets this.
        origin: that of the checkpoint which its script has loaded; see `opening.compare`. It is ""
            if the checkpoint names none, and None without a checkpoint.
        left_out: the machines that take no part, by speeds that the user has set.
        stragglers: those that are too slow to be waited for; their updates count when they come.
        driver: makes its calls to the store.
        transfers, uploads: follow the transfers for which its rounds wait, and the others.
        on_metadata: functions that get the metadata of each round in which it takes part.
        on_round_end: functions that are called when a round has ended, in the round's thread.
    """

    auto_by_default = True
    can_cap_link = True
    is_of_script = True
    waits_for_transfers = True

    def __init__(self, identity: MachineId, phase: Phase, environment: Environment) -> None:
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
        self.state = RunState()
        self.metadata = RoundMetadata()
        self.origin: str | None = None
        self.left_out: set[int] = set()
        self.stragglers: set[int] = set()
        self.on_metadata: list[Callable[[Metadata], None]] = []
        self.on_round_end: list[Callable[[], object]] = []
        self._identity = identity
        self._environment = environment
        self._channel = environment.channel
        self._tracker = PeerTracker(self.rank, self.N)
        self._seed_machine = phase.seed_machine
        self._last_steps: dict[int, int] = {}
        self._round_has_waited = 0.0
        self._was_last_round = False
        self._room = Room()
        self._waits = TransferWaits(self.name, self.system)
        self._is_held = False
        self._others = _others_in(self._channel, phase.folder, self.N)
        # These exist once the machine has joined.
        self._proposed: Run
        self._model_bytes: int
        self._disk: DiskCache | None
        self._downloader: Downloader
        self._provider: ModelProvider
        self._pacer: Pacer
        # The seconds for which the present round has sent and received updates.
        self._sending = 0.0
        self._receiving = 0.0
        # Of the present catching up.
        self._has_chosen_way = False
        self._backlog = 0
        self._at_hand: Frames = {}
        # When it last looked for requests, and when it first saw each.
        self._looked_at = -math.inf
        self._requests_seen: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"JoinProtocol({self._config.place!r}, machine={self.rank}, machines={self.N})"

    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        return self.driver.drive(coroutine)

    @property
    def _peers(self) -> Peers:
        return _peers_in(self._channel)

    # The start.

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        if self._channel is not None:
            yield from wait_for_lost_run(self._channel, self.rank, self.phase)
            step = self.metadata.step - 1
            self._seed_machine = yield from choose_seed_machine(
                self._channel, self.rank, self.phase, step
            )
        if self.rank == 0:
            log_encryption(self.driver.store)
        opened = yield from self._open_run()
        yield from self._measure_links(worker)
        token = self.system.random_bytes(4).hex()
        claim = MachineIncarnation(self.rank, opened.settings, token, self.driver, self._channel)
        has_other_frozen = yield from self._get_model(worker, opened, claim)
        # If a new listener has got the claim, no later check would find the rest missing.
        if self.driver.outages and SETTINGS not in (yield Names("")):
            yield from self._restore_store(worker)
        yield from self._provide_model(worker, opened.is_created)
        self.state.began_with_other_weights = opened.has_other_weights or has_other_frozen
        self.state.origin = opened.settings.get("origin", "")

        members = yield from read_membership(worker.round, self._manifests.last)
        self._manifests.left = members.left
        self.state.has_ended = self._comes_after_end(members)
        if not self.state.has_ended:
            # A script that resumes has loaded other weights, and must not be advised to start anew.
            resumes = self.metadata.step > 1
            yield from self._arrive(
                worker, opened.is_created, opened.has_other_weights and not resumes
            )
        self.driver.has_joined = True
        self._look_for_next_phase()

    def _comes_after_end(self, members: RoundMembership) -> bool:
        """Returns whether the model is final for the script that has just joined."""
        # Machines that all start again may mean to train for longer.
        is_saved = any(peer.state == "finished" for peer in self._peers.values())
        last = self._manifests.last
        if is_saved and repeats_own_end(self.rank, self.metadata.step, last, members.left):
            return True
        return self._has_ended({self.rank: self.metadata}, members)

    def _open_run(self) -> StoreCoroutine[OpenedRun]:
        """Finds the run in the store, or creates it."""
        place = self._config.place
        is_lost = self.driver.store.restarts and not holding(self._peers, self.phase.folder)
        if is_lost and self.rank == self._seed_machine:
            yield from remove_remains(place)
        found = yield from run_or_nothing(place)
        if found is None and self.rank != self._seed_machine:
            found = yield from await_run(place, self._seed_timeout())
        own = self._proposal(found, join_format())
        if found is not None:
            # The launcher has checked the number of machines, which may change after a stop.
            own["settings"]["N"] = found["settings"].get("N")
        own[FINGERPRINTS] = frozen_fingerprints(self._site.worker)
        self._proposed = own
        own["origin"] = own["name"] if self.origin is None else self.origin
        return (yield from self._open(own, found))

    def _seed_timeout(self) -> float:
        """Returns the seconds for which this machine leaves it to another to seed the run.

        Machines join after a forward pass, so their statistics differ even if their weights do not.
        The run begins with those of the seed machine, whichever machine is the quickest.
        """
        return DEFAULT_WAIT + TURN_DELAY * self.rank

    def _measure_links(self, worker: Worker) -> StoreCoroutine[None]:
        """Probes the links of a new run before any model is on them, or reads the run's probes."""
        sizes = probe_sizes(worker.whole_spans.d)
        if self.N > 1 and sizes and worker.settings.auto_stages:
            route = route_of(worker, self.route_kind)
            is_running = partial(_is_running, self._channel)
            probes = measure_links(self._identity, route, sizes, self.driver, is_running)
            self.state.probed = yield from probes

    def _get_model(
        self, worker: Worker, opened: OpenedRun, claim: Incarnation
    ) -> StoreCoroutine[bool]:
        """Gives the worker the run's newest model; returns whether it had other frozen tensors."""
        whole = self._site.whole
        like = whole.like_state()
        self._model_bytes = sum(v.nbytes for v in long_vectors(like.anchor, like.outer).values())
        self._disk = self._environment.open_cache(self.fingerprint, self._model_bytes)
        self._downloader = Downloader(
            self._config, whole, self._disk, self._others, self.transfers, self._model_bytes,
            self.system,
        )  # fmt: skip
        yield from withdraw(self.rank)
        resumes = self.origin is not None or self.metadata.step > 1
        other_frozen = yield from frozen_to_replace(
            worker, self._config, self._proposed, opened.settings, resumes
        )
        if other_frozen:
            yield from self._downloader.read_frozen(other_frozen)
        self._set_up(worker, opened.settings, claim)
        self._downloader.checkpoints = self._checkpoints
        self._manifests = Manifests(self._config, claim, self._downloader, self._site)
        self._provider = self._new_provider()
        # In earlier formats any machine may have stored the first model.
        has_first = not opened.has_other_weights and opened.settings["format"] >= WITH_CHUNKS
        if has_first:
            yield from self._share_first_statistics(worker, opened.is_created)
        checkpoint = yield from self._downloader.cheapest(0 if has_first else None)
        if checkpoint is not None:
            yield from self._load(checkpoint)
        del checkpoint  # It is as large as the model.
        self._has_chosen_way = True
        yield from self._replay_and_claim()
        return bool(other_frozen)

    def _share_first_statistics(self, worker: Worker, is_created: bool) -> StoreCoroutine[None]:
        """Gives a machine with the run's first weights its first running statistics, too."""
        own = self._statistics.behind_state(0)
        # A store that was lost has neither these nor the first round.
        if not own or numbers((yield Names("rounds")))[:1] not in ([], [0]):
            return
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        while (frame := (yield from get(START))) is None:
            if is_created or (yield Pause(next(pauses))) - began > self._seed_timeout():
                yield Create(START, own)
        self._site.whole.write_statistics(self._statistics.of_state(frame, 0))

    def _new_provider(self) -> ModelProvider:
        peers = partial(_peers_in, self._channel)
        is_running = partial(_is_running, self._channel)
        uploader = Uploader(
            self.fingerprint, self._environment.connect, self.uploads, self.system, is_running,
            may_clean_up=lambda: not catching_up(peers()),
        )  # fmt: skip
        return ModelProvider(
            self._config, self._checkpoints, uploader, self._disk, self._model_bytes,
            self._identity.listens, self.system,
        )  # fmt: skip

    def _provide_model(self, worker: Worker, is_created: bool) -> StoreCoroutine[None]:
        """Begins to store the model that the machine has just got, where that is due."""
        last = self._manifests.last
        # A listener stores it for nothing, so the creator leaves that to one that runs.
        has_listener = any(p.listens and p.state in RUNNING for p in self._peers.values())
        copy = None
        if self._identity.listens or (is_created and not has_listener):
            copy = yield from self._provider.store_if_missing(worker, last)
        self._provider.start_cache(worker, last, copy)

    # Rounds.

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        if self._channel is not None and self._channel.has(HALTED):
            self._site.give_up_round()
        else:
            stop = self._channel is not None and self._channel.view().stop
            incarnation = self._identity.incarnation
            self.metadata = replace(self.metadata, incarnation=incarnation, stop=stop)
            outages = self.driver.outages
            yield from self._run_until_counted(round)
            if self.driver.outages > outages:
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
        self._is_held = False
        self._sending = self._receiving = 0.0
        counts = False
        while not counts:
            try:
                yield from self._follow_while_left_out(round)
                has_lost_objects = yield from self._check_store(worker)
                # A round that may count its update is no missed one, or that would count twice.
                if self._posted_in != worker.round:
                    replay = self._catch_up if self.rank in self.stragglers else self._replay_missed
                    yield from replay(round, has_lost_objects)
                if has_lost_objects and not self._incarnation.restores_lost_store():
                    yield from self._provider.store_if_missing(worker, self._manifests.last)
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
            finally:
                self.transfers.end()
        if self._is_held:
            round.mark_disturbed()  # Its time says nothing of the link.
        round.set_transferred(self._transferred())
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
        sparsity = 0 if round.worker.round else sparsity_at(self._site.H, 0)
        metadata = replace(self.metadata, times=round.note or [], sparsity=sparsity)
        return metadata.seal(self.fingerprint, round.worker.round, self.rank)

    # Transfers.

    def _create_update(self, name: str, frame: bytes) -> StoreCoroutine[bool]:
        link_is_free = self._provider.uploader.link_is_free
        link_is_free.clear()
        began = self.system.monotonic()
        try:
            return (yield from create_update(name, frame, partial(self.transfers.update, "send")))
        finally:
            self._sending += self.system.monotonic() - began
            link_is_free.set()
            self.transfers.end()

    def get_updates(self, names: Sequence[str]) -> StoreCoroutine[list[bytes | None]]:
        current = self.transfers.current
        if current is not None and current.catches_up:
            return (yield from get_updates(names))
        began = self.system.monotonic()
        try:
            objects = yield from get_updates(names, partial(self.transfers.update, "receive"))
        finally:
            self.transfers.end()
        if any(objects):
            self._receiving += self.system.monotonic() - began
        return objects

    def _transferred(self) -> float:
        """Returns for how long the last round has needed the link, without waits for machines."""
        if self.route_kind == "listener" and self.N == 2:
            # The two updates cross at once, unless one machine comes later than the other.
            return max(self._sending, self._receiving)
        return self._sending + self._receiving

    def _catch_up(self, round: Round, may_be_lost: bool) -> StoreCoroutine[int]:
        try:
            return (yield from super()._catch_up(round, may_be_lost))
        finally:
            self._has_chosen_way = False
            self._backlog = 0
            self.transfers.end()

    def before_replay(self, round: int) -> StoreCoroutine[Frames | StoredCheckpoint]:
        """Chooses the cheapest way at the first missed round; then shows the progress."""
        if self._backlog <= 0:
            self._backlog = yield from self._downloader.backlog(round)
        if not self._has_chosen_way and self._backlog > self._model_bytes:
            self._has_chosen_way = True
            checkpoint = yield from self._downloader.cheapest(round)
            if checkpoint is not None:
                self._backlog = 0
                return checkpoint
        self._downloader.advance("rounds", 0, self._backlog)
        self._at_hand = {} if self._disk is None else self._disk.frames(round)
        return dict(self._at_hand)

    def _maintain_store(
        self, worker: Worker, decision: Decision, has_posted: bool
    ) -> StoreCoroutine[None]:
        manifest = decision.manifest
        assert manifest is not None
        nbytes = sum(map(len, decision.frames.values()))
        at_hand, self._at_hand = self._at_hand, {}
        new = {m: frame for m, frame in decision.frames.items() if at_hand.get(m) is not frame}
        self._provider.cache_round(worker, manifest, new, nbytes)
        if not has_posted:
            self._backlog -= nbytes
            self._downloader.advance("rounds", nbytes, max(0, self._backlog))
            return
        self._room.round_adds(nbytes)
        if self.rank == manifest.ranks[0]:
            yield from self._checkpoints.store_buffers(worker)
        if self._stores(manifest) and not catching_up(self._peers):
            yield from self._provider.store_if_due(worker, manifest)
        yield from self._serve_requests(worker)

    def _stores(self, manifest: RoundManifest | None) -> bool:
        """Returns whether this machine stores the model after a round, if that is due."""
        ranks = manifest.ranks if manifest else [self.rank]
        listeners = [m for m, peer in self._peers.items() if peer.listens and m in ranks]
        return self._identity.listens or (not listeners and self.rank == ranks[0])

    def _serve_requests(self, worker: Worker) -> StoreCoroutine[None]:
        """Lets the provider serve the machines that ask for the model."""
        time = yield from now()
        is_likely = self._channel is None or catching_up(self._peers)
        if time - self._looked_at < (1.0 if is_likely else REQUEST_INTERVAL):
            return
        self._looked_at = time

        def may_begin(request: Request) -> bool:
            peers = self._peers
            waited = time - self._requests_seen.setdefault(request.name, time)
            turn = turn_to_store(peers, self.phase.folder, self.rank, self._identity.listens)
            is_running = _is_running(self._channel, request.machine)
            is_served = any(peer.uploads and peer.state in RUNNING for peer in peers.values())
            if is_served:
                self._requests_seen[request.name] = time
            return is_running and not is_served and waited >= STORE_TURN * turn

        yield from self._provider.serve(worker, self._manifests.last, may_begin)

    def attend(self, round: int, silent: Sequence[int], waited: float) -> StoreCoroutine[bool]:
        """Serves requests, and finds out whether the bytes of a silent machine are moving."""
        yield from self._serve_requests(self._site.worker)
        self._round_has_waited = waited
        peers = self._peers
        busy = self._waits.busy(peers, silent, self._provider.uploader.is_busy)
        if busy:
            self._downloader.keep_ranks_waiting()
            self._waits.log(round, "waits for", busy[0], peers[busy[0]], waited)
        return bool(busy)

    def holds_back(self) -> bool:
        """Leaves room on the link of a machine that catches up."""
        peers = self._peers
        machine = self._room.waits_for(peers, self.system.monotonic())
        if machine is not None:
            self._is_held = True
            self._downloader.keep_ranks_waiting()
            round = self._site.worker.round
            verb = "leaves room on the link of"
            self._waits.log(round, verb, machine, peers[machine], self._round_has_waited)
        return machine is not None

    def is_transferring(self, rank: int) -> bool:
        return rank in self._peers and self._peers[rank].is_transferring

    # The decision of a round.

    def expected(self, ranks: set[int], members: RoundMembership, waited: float) -> set[int]:
        """Leaves out the machines whose heartbeats say that they will not come."""
        too_slow = self.left_out | self.stragglers
        if self._channel is None:
            return ranks - too_slow
        self._round_has_waited = waited
        # Machines that evaluate at the same step need not take equally long for it.
        is_long = waited > max(PAUSE_TIMEOUT, max(self._step_times, default=0.0) / 4)
        return self._tracker.expected(self._peers, ranks, members, is_long) - too_slow

    def _allowance(self, round: Round) -> float:
        # Beside overlapped rounds a machine falls behind until the others must wait for it. And one
        # that is a tenth slower keeps its share of the steps.
        steps = self._pacer.late_at(round.worker.round) + round.local_steps / 4
        return steps * self._pacer.step_seconds * self._pacer.speed

    def check_round_is_needed(self, round: int, frames: Frames, members: RoundMembership) -> None:
        """Raises `RunEnded` if the round would only change a model that is final."""
        metadata = metadata_in(frames, self.fingerprint, round) if members.left else {}
        H = H_at(self._site.H, round)
        if metadata and self._has_ended(metadata, members, H):
            raise RunEnded

    def _has_ended(self, metadata: Metadata, members: RoundMembership, H: int = 1) -> bool:
        """Returns whether the model is final for the scripts with this metadata."""
        last = self._manifests.last
        if has_ended(metadata, last, members.left, H):
            return True
        # Of several machines at the last step, a manifest names one, which may have failed since.
        advanced = most_advanced_of(last)
        if last is None or advanced is None or self._last_steps.get(self.rank, 0) >= advanced.step:
            return False
        finished = members.left & {*last.ranks} & longest_scripts(self._peers)
        return bool(finished) and all(each.step <= advanced.step for each in metadata.values())

    def completed(self, manifest: RoundManifest, round: int, frames: Frames) -> RoundManifest:
        """Adds the bytes so far, the most advanced machine, and the schedule of H="auto"."""
        last = self._manifests.last
        before = (last.total or 0) if last else 0
        manifest = replace(manifest, total=before + sum(map(len, frames.values())))
        metadata = metadata_in(frames, self.fingerprint, round)
        if not metadata:
            return manifest
        manifest = with_most_advanced(manifest, metadata, last)
        H = self._site.H
        if not isinstance(H, Stages):
            return manifest
        if H.auto:
            H = self._next_stages(H, round, metadata)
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
        # A machine may have posted one before the run was stopped, and continued with fewer.
        frames = {rank: frame for rank, frame in frames.items() if rank < self.N} or frames
        metadata = metadata_in(frames, self.fingerprint, round) if round == 0 else {}
        if not metadata:
            return frames
        sparsity = metadata[min(metadata)].sparsity
        return {rank: frames[rank] for rank, each in metadata.items() if each.sparsity == sparsity}

    def _next_stages(self, stages: Stages, round: int, metadata: Metadata) -> Stages:
        """Returns the schedule for the manifest of a round."""
        if round == 0:
            stages = with_first_sparsity(stages, metadata[min(metadata)].sparsity)
        first = first_open_round(stages, round)
        noted = largest_times(metadata, list(Times()))
        proposed = self._pacer.proposal(noted, stages, round, first)
        stage = self._room.proposal(stages.chosen[-1], proposed)
        return stages if stage is None else stages.then([stage._replace(first=first)])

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
        epochs = [each.epoch for each in (self.metadata, *metadata.values())]
        state.shares_epochs = all(epoch and epoch == epochs[0] for epoch in epochs)
        self._was_last_round = any(each.stop for each in metadata.values())
        self._tracker.take(metadata)
        for call in self.on_metadata:
            call(metadata)
        self._log_changes(round, manifest)

    def _follow(self, manifest: RoundManifest | None) -> None:
        super()._follow(manifest)
        if manifest is not None:
            self.state.most_advanced = most_advanced_of(manifest)
            self._follow_stages(manifest.stages)

    def _follow_stages(self, later: list[list[int]] | None) -> None:
        self.state.stages = merged_stages(self.state.stages, later)
        self._site.follow(self.state.stages)

    def _read_earlier_stages(self) -> StoreCoroutine[None]:
        """Completes the schedule after a checkpoint, by which a worker counts the run's steps."""
        stages = self._manifests.last.stages if self._manifests.last else None
        while stages and (first := stages[0][0]):
            manifest = yield from self._manifests.read(first - 1)
            if manifest is None or not manifest.stages or manifest.stages[0][0] >= first:
                break
            stages = merged_stages(manifest.stages, stages)
        self._follow_stages(stages)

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
            self.state.next_phase = self._environment.find_next_phase()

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
        return excused(self._peers, is_early) | self.left_out | self.stragglers

    def _log_changes(self, round: int, manifest: RoundManifest) -> None:
        """Logs which other machines have come into a round, or have dropped out unexplained."""
        last = self._manifests.last
        # Before a stop the run may have had more machines.
        before = {machine for machine in (last or manifest).ranks if machine < self.N}
        explained = {*manifest.ranks, *manifest.left, *self._excused(), self.rank}
        for machine in sorted(before - explained):
            log_warning(
                "machine-away",
                "round %d: machine %d has sent nothing in time, and the others train on. If it has "
                "stopped, the same command brings it back", round, machine,
            )  # fmt: skip
        for machine in sorted({*manifest.ranks} - before - {self.rank} - self.stragglers):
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
        last = self._manifests.last
        nobody = RoundMembership.of([], None)
        # These come before the settings: a machine that finds those must see how far the run is.
        if last is not None:
            yield Create(f"lists/{worker.round - 1}", last.to_bytes())
            yield nobody.mark(worker.round, self.rank, "here")
        # Else a machine that comes later would train on from a finished model.
        finished = {machine for machine, peer in self._peers.items() if peer.state == "finished"}
        for machine in sorted((finished | self._manifests.left) - {self.rank}):
            yield nobody.mark(worker.round, machine, "left")
        if last is None and (statistics := self._statistics.behind_state(0)):
            yield Create(START, statistics)
        yield from self._incarnation.put_back()
        stored = None if last is None else (yield from self._manifests.read(worker.round - 1))
        if last is not None and stored is not None and stored.digest != last.digest:
            if self._site.round is not None:
                checkpoint = yield from self._downloader.cheapest(None)
                assert checkpoint is not None
                yield from self._load(checkpoint)
            return
        # Of the machines at one round, the first one stores the model.
        copy = None
        if (yield write_settings(self._incarnation.run, f"settings/{worker.round}")):
            copy = yield from self._provider.store_again(worker, last)
        # The manifests that lead on from the cached model are lost.
        self._provider.renew_cache(worker, last, copy)

    def _load(self, checkpoint: StoredCheckpoint) -> StoreCoroutine[None]:
        yield from super()._load(checkpoint)
        yield from self._read_earlier_stages()
        self._provider.start_cache(self._site.worker, self._manifests.last, None)

    # The end.

    def leave(self, worker: Worker) -> None:
        """Tells the others that this script has finished, unless a signal has ended it."""
        was_signalled = self._channel is not None and self._channel.was_signalled()
        # A script that leaves because its store has failed would wait for it once more.
        if not (was_signalled or self.driver.failed):
            super().leave(worker)
        self.stop_threads()

    def release(self) -> None:
        self.stop_threads()
        super().release()

    def stop_threads(self) -> None:
        """Gives up what runs in the background."""
        if hasattr(self, "_provider"):
            self._provider.stop()

    def leaving(self, worker: Worker) -> StoreCoroutine[None]:
        # Its other ranks may have ended, so only a machine without any can store its model now.
        if self._incarnation.restores_lost_store() and worker.site.size == 1:
            with suppress(ConfigError, StoreLost):
                yield from self._check_store(worker)
        yield from super().leaving(worker)
        last = self._manifests.last
        yield from self._provider.finish(worker, last, self._stores(last))

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Lets a write travel with the next update; refuses other tensors than before."""
        if change.names != worker.spans.names:
            raise ConfigError(
                f"{self.name}, round {worker.round}: {change.described(worker.spans.names)}, which "
                "machines cannot follow with this optimizer. Make a new one at that point"
            )


def _peers_in(channel: Channel | None) -> Peers:
    return {} if channel is None else channel.view().peers


def _is_running(channel: Channel | None, machine: int) -> bool:
    """Returns True unless a heartbeat shows that a machine has ended."""
    peers = _peers_in(channel)
    return machine not in peers or peers[machine].state in RUNNING


def _others_in(channel: Channel | None, folder: str, machines: int) -> Others:
    """Returns what a download needs to know of the other machines."""
    if channel is None:  # Without heartbeats, any of them may have the model.
        return Others(have_model=lambda: machines > 1, may_get_model=lambda: False, is_guess=True)
    return Others(
        have_model=lambda: bool(holding(channel.view().peers, folder)),
        may_get_model=lambda: any(p.state in RUNNING for p in channel.view().peers.values()),
    )
