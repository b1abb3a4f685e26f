"""The protocol of `tw.Bucket`, whose workers learn about each other only through the store."""

from __future__ import annotations

from thinwire.algorithm.exchange import Auto
from thinwire.base.arguments import in_range, whole
from thinwire.base.backoff import doubling
from thinwire.base.log import LOG
from thinwire.coordination.store.calls import (
    MIN_POLL,
    VISIBILITY_TIMEOUT,
    Names,
    Pause,
    StoreCoroutine,
    now,
)
from thinwire.coordination.store.layout import numbers
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.store_rounds.checkpoints import clean_up
from thinwire.local_steps.store_rounds.manifests import (
    TURN_DELAY,
    Decision,
    Manifests,
    WorkerConfig,
)
from thinwire.local_steps.store_rounds.membership import Incarnation
from thinwire.local_steps.store_rounds.opening import bucket_format, run_or_nothing
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT, StoreRounds
from thinwire.local_steps.worker.worker import Worker


class BucketProtocol(StoreRounds):
    """The protocol for one worker of a `Bucket`; a subclass executes the store calls in `drive`.

    Args:
        rank: this worker's unique index, from 0 to N - 1. It must stay the same after a restart.
        N: the maximum number of workers in the run.
        wait: seconds after which a round continues without workers that have posted nothing; None
            always waits for all N.
        every: the number of rounds between model checkpoints.
        patience: seconds to wait for a run that has disappeared from the store.
        place: the store's name in logs and errors.
    """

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
        super().__init__(WorkerConfig(place, rank, N, wait, patience, every))
        self.wait = wait
        self.every = every

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        place = self._config.place
        if isinstance(worker.settings.exchange, Auto) and self.rank == 0:
            LOG.info("the exchange is Gather: in a bucket each worker reads the updates of all")
        found = yield from run_or_nothing(place)
        opened = yield from self._open(self._proposal(found, bucket_format(worker)), found)
        token = self.system.random_bytes(4).hex()
        incarnation = Incarnation(self.rank, place, opened.settings, token)
        self._set_up(worker, opened.settings, incarnation)
        self._manifests = Manifests(self._config, incarnation, self._checkpoints, self._site)
        yield from self._load_newest_checkpoint(worker, opened.is_created)
        yield from self._replay_and_claim()
        yield from self._arrive(worker, opened.is_created, opened.has_other_weights)

    def _load_newest_checkpoint(self, worker: Worker, is_created: bool) -> StoreCoroutine[None]:
        """Loads the newest checkpoint. If the run has none yet, stores the first one."""
        config = self._config
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        while (checkpoint := (yield from self._checkpoints.newest(after=-1))) is None:
            waited = (yield from now()) - began
            damaged = sorted(self._checkpoints.damaged)
            has_begun = bool(damaged or (yield Names("lists")))
            if waited > (VISIBILITY_TIMEOUT if has_begun else config.timeout):
                names = ", ".join(f"state/{number}" for number in damaged)
                fault = f"{names} is damaged" if names else "state/ is empty"
                raise ConfigError(
                    f"{config.place}: {fault}, so the run's model cannot be read. Start this "
                    "worker again when one that still runs has stored a state. If none runs, put a "
                    "state back, or start a new run in another folder"
                )
            is_own_turn = is_created or waited > TURN_DELAY * (1 + self.rank)
            may_store = is_own_turn and config.may_decide and not has_begun
            if may_store and (yield from self._checkpoints.store(worker)):
                return
            yield Pause(next(pauses))
        yield from self._load(checkpoint)

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        worker = round.worker
        number = worker.round
        before = self._manifests.last
        yield from self._begin_round(round)
        counts = False
        while not counts:
            has_lost_objects = yield from self._incarnation.check(self._config.timeout)
            yield from self._replay_missed(round, has_lost_objects)
            if has_lost_objects:
                yield from self._store_if_expired(worker)
            counts = yield from self._take_part(round, has_missed=worker.round > number)
        self._warn_if_alone(worker.round - 1, excused=set())
        yield from self._end_round(round, number, before)

    def _store_if_expired(self, worker: Worker) -> StoreCoroutine[None]:
        """Stores a checkpoint if the store has let all of them expire."""
        if not numbers((yield Names("state"))):
            yield from self._checkpoints.store(worker)

    def _maintain_store(
        self, worker: Worker, decision: Decision, has_posted: bool
    ) -> StoreCoroutine[None]:
        assert decision.manifest is not None
        if not has_posted or self.rank != decision.manifest.ranks[0]:
            return
        if worker.round % self.every:
            yield from self._checkpoints.store_buffers(worker)
        elif (yield from self._checkpoints.store(worker)):
            yield from clean_up()
