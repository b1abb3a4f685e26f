"""Running statistics in a bucket, such as BatchNorm's: a second frame in an update's object.

So they cost no further call to the store, and a list's checksums cover them: all workers take the
mean of the same ones. A worker whose statistics have not changed adds nothing to its object.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor

from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import frames_in
from thinwire.errors import FrameError
from thinwire.exchange.partial_gather import ALL_OTHERS
from thinwire.replica.statistics import statistics_in
from thinwire.replica.worker import Worker
from thinwire.runtime.round import PendingRound, Round
from thinwire.transport.base import CommStep, Recv, Send
from thinwire.wire.statistics import Layers, seal_layers, unseal_layers


class PostedStatistics:
    """Writes one worker's statistics behind its updates and states, and reads those of others.

    Args:
        worker: joins the run.
        rank: the worker's.
        run: the run's fingerprint.
    """

    def __init__(self, worker: Worker, rank: int, run: int) -> None:
        self._own, self._rank, self._run = statistics_in(worker.shared), rank, run
        self._layers: Layers = {}
        self._came: dict[int, bytes] = {}
        self._warned = False

    def begin(self, round: Round) -> None:
        """Chooses what to post for a round, before the rounds that it has missed are applied."""
        self._layers = {} if self._own is None else self._own.changed(round.shared)

    def behind_update(self, worker: Worker) -> bytes:
        """Counts and returns the frame behind this worker's update; no bytes if it has none."""
        if self._own is None or not self._layers:
            return b""
        frame = seal_layers(self._layers, self._own.sizes, self._run, worker.round, self._rank)
        worker.stats.asked(CommStep((Send(ALL_OTHERS, frame, len(frame)),)), self._rank)
        return frame

    def updates_in(self, objects: Mapping[int, bytes], worker: Worker) -> dict[int, bytes]:
        """Returns the updates in a round's objects; counts and keeps the statistics behind them."""
        parts = {rank: frames_in(objects[rank])[:2] for rank in sorted(objects)}
        self._came = {rank: behind for rank, (_, behind) in parts.items() if behind}
        recvs = tuple(Recv(rank, len(frame)) for rank, frame in self._came.items())
        worker.stats.answered(CommStep(recvs=recvs), [*self._came.values()], self._rank)
        return {rank: update for rank, (update, _) in parts.items()}

    def with_mean(self, tried: PendingRound, round: int) -> PendingRound:
        """Returns a round's result with the mean of the statistics that `updates_in` has kept."""
        if self._own is None:
            return tried
        each = [self._read(frame, round, rank) for rank, frame in self._came.items()]
        return replace(tried, shared=self._own.mean_of(each))

    def behind_state(self, round: int) -> bytes:
        """Returns the frame behind the state before that round; no bytes without statistics."""
        own = self._own
        return b"" if own is None else seal_layers(own.known, own.sizes, self._run, round, 0)

    def of_state(self, frame: bytes, round: int) -> Tensor | None:
        """Returns the values in the frame behind a state; None if this model has no statistics."""
        return None if self._own is None else self._own.with_layers(self._read(frame, round, 0))

    def _read(self, frame: bytes, round: int, rank: int) -> Layers:
        """Returns the layers in a whole frame; none, with one warning, if this model has others."""
        assert self._own is not None
        try:
            return unseal_layers(frame, self._own.sizes, self._run, round, rank)
        except FrameError as error:
            if not self._warned:
                self._warned = True
                log_warning(
                    "own-buffers",
                    "%s. They are not used: build the same model on all workers",
                    error,
                )
            return {}
