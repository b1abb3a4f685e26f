"""Running statistics, such as BatchNorm's, stored as a second frame in an update's object.

This way they cost no additional request to the store. The checksums in the round manifest also
cover them, so all workers average the same statistics. A worker whose statistics have not changed
appends nothing to its object.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor

from thinwire.algorithm.exchange.partial_gather import ALL_OTHERS
from thinwire.algorithm.serialization.statistics import Layers, seal_layers, unseal_layers
from thinwire.base.warning import log_warning
from thinwire.errors import FrameError
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.store_rounds.metadata import frames_in
from thinwire.local_steps.worker.statistics import statistics_in
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks.base import CommStep, Recv, Send


class PostedStatistics:
    """Appends one worker's statistics to its updates and checkpoints, and reads those of others.

    Args:
        worker: the worker that joins the run.
        rank: its rank in the run.
        run: the run's fingerprint.
    """

    def __init__(self, worker: Worker, rank: int, run: int) -> None:
        self._statistics = statistics_in(worker.shared)
        self._rank = rank
        self._run = run
        self._changed_layers: Layers = {}
        self._received: dict[int, bytes] = {}
        self._warned = False

    def begin(self, round: Round) -> None:
        """Selects the layers to upload in a round, before any missed rounds are applied."""
        if self._statistics is None:
            self._changed_layers = {}
        else:
            self._changed_layers = self._statistics.changed(round.shared)

    def behind_update(self, worker: Worker) -> bytes:
        """Returns the frame to append to this worker's update, or b""; counts its bytes as sent."""
        if self._statistics is None or not self._changed_layers:
            return b""
        sizes = self._statistics.sizes
        frame = seal_layers(self._changed_layers, sizes, self._run, worker.round, self._rank)
        worker.stats.asked(CommStep((Send(ALL_OTHERS, frame, len(frame)),)), self._rank)
        return frame

    def updates_in(self, objects: Mapping[int, bytes], worker: Worker) -> dict[int, bytes]:
        """Returns the updates in a round's objects, by rank.

        The statistics that follow the updates are counted as received, and kept for `with_mean`.
        """
        frames = {rank: frames_in(objects[rank])[:2] for rank in sorted(objects)}
        self._received = {rank: appended for rank, (_, appended) in frames.items() if appended}
        recvs = tuple(Recv(rank, len(frame)) for rank, frame in self._received.items())
        worker.stats.answered(CommStep(recvs=recvs), [*self._received.values()], self._rank)
        return {rank: update for rank, (update, _) in frames.items()}

    def with_mean(self, pending: PendingRound, round: int) -> PendingRound:
        """Returns a round's result with the mean of the statistics that `updates_in` has kept."""
        if self._statistics is None:
            return pending
        layers = [self._decode(frame, round, rank) for rank, frame in self._received.items()]
        return replace(pending, shared=self._statistics.mean_of(layers))

    def of_own_round(self) -> Tensor | None:
        """Returns the statistics after a round without other workers; None if there are none."""
        if self._statistics is None:
            return None
        return self._statistics.mean_of([self._changed_layers])

    def behind_state(self, round: int) -> bytes:
        """Returns the frame to append to the checkpoint before `round`; b"" without statistics."""
        if self._statistics is None:
            return b""
        return seal_layers(self._statistics.known, self._statistics.sizes, self._run, round, 0)

    def of_state(self, frame: bytes, round: int) -> Tensor | None:
        """Returns the statistics in a checkpoint's appended frame; None if this model has none."""
        if self._statistics is None:
            return None
        return self._statistics.with_layers(self._decode(frame, round, 0))

    def _decode(self, frame: bytes, round: int, rank: int) -> Layers:
        """Returns the layers in an intact frame.

        If they do not match this model's layers, it returns none, and warns the first time.
        """
        assert self._statistics is not None
        try:
            return unseal_layers(frame, self._statistics.sizes, self._run, round, rank)
        except FrameError as error:
            if not self._warned:
                self._warned = True
                log_warning(
                    "own-buffers",
                    "%s. They are not used: build the same model on all workers",
                    error,
                )
            return {}
