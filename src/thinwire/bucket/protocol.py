"""The protocol of `tw.Bucket`: workers know of each other only what the store shows."""

from __future__ import annotations

from thinwire.base.arguments import in_range, whole
from thinwire.base.log import LOG
from thinwire.bucket.calls import StoreCoroutine
from thinwire.bucket.manifests import WorkerConfig
from thinwire.bucket.membership import Incarnation
from thinwire.bucket.opening import bucket_format, run_or_nothing
from thinwire.bucket.rounds import DEFAULT_STORE_TIMEOUT, StoreRounds
from thinwire.exchange import Auto
from thinwire.replica.worker import Worker
from thinwire.runtime.round import Round


class BucketProtocol(StoreRounds):
    """One worker of a bucket; a subclass makes the store calls, in `drive`.

    Args:
        rank: this worker, from 0 to N - 1; its own, and the same when it returns.
        N: the most workers that the run can have.
        wait: seconds after which a round continues without workers that have posted nothing; None
            always waits for all N.
        every: rounds from one model checkpoint to the next.
        patience: seconds for which a run that is gone is waited for.
        place: the store, as logs and errors name it.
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
        yield from self._enter(worker, opened, incarnation, self._delay_in_rank_order())
        yield from self._arrive(worker, opened.is_created, opened.has_other_weights)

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
