"""A bucket worker with all its ranks: they hold one replica, and only the first uses the store.

    each rank compresses its shard --> the first rank: one frame of all shards --> the store
    each rank applies its shard    <-- of each accepted update, the parts that it needs <--'

The anchor and the residual thus stay on the ranks' GPUs, and only compressed frames pass through
host memory. Workers with different numbers of ranks can train together, because a frame says which
elements its parts cover.

The first rank calls the methods of `WholeWorker` from inside `lead`. Each method makes the other
ranks call it too, so the protocol need not know whether there are other ranks. whole_model.py does
the same for operations that need the full model, such as saving a model checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from thinwire.algorithm.exchange import Gather, RoundContext
from thinwire.algorithm.exchange.partial_gather import GatherListed, over_a_bucket
from thinwire.algorithm.serialization.frame import HEADER, Address
from thinwire.algorithm.serialization.parts import UpdateParts
from thinwire.algorithm.stats import RoundReport
from thinwire.base.host import Bytes
from thinwire.base.schedules import HSchedule
from thinwire.local_steps.runtime.catch_up import ReceivedState, apply_own_update, catch_up
from thinwire.local_steps.runtime.handshake import join_site
from thinwire.local_steps.runtime.round import PendingRound, Round
from thinwire.local_steps.store_rounds.orders import RemoteCalls
from thinwire.local_steps.store_rounds.whole_model import WholeModel
from thinwire.local_steps.worker.membership import RankInGroup
from thinwire.local_steps.worker.site import all_in_site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send, at_site, sendrecv

BeforeCommit = Callable[[PendingRound], PendingRound]
"""A hook that amends a round's result before it is committed."""


class WholeWorker:
    """Runs a bucket's rounds on all ranks of one worker. All ranks must construct it together.

    If a method's argument has a default, only the first rank passes it.

    Args:
        worker: this rank's worker.
        N: the maximum number of workers in the run.

    Raises:
        ConfigError: the ranks' settings or tensors differ.

    Attributes:
        whole: gathers the worker's full model from the ranks' shards.
        sharding: how the model is sharded across the ranks.
        round: the worker's round that is in progress.
    """

    def __init__(self, worker: Worker, N: int) -> None:
        self._N = N
        self._calls = RemoteCalls(worker)
        self._calls.run(join_site(worker))
        self.whole = WholeModel(self._calls)
        self.sharding = self.whole.sharding
        worker.stats.speaks = worker.site.size > 1 and worker.site.rank == 0
        self.round: Round | None = None
        self._attempt: _Attempt | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        return self._calls.worker

    @property
    def H(self) -> HSchedule:
        """The run's schedule of local steps."""
        settings = self.worker.settings
        auto_stages = settings.auto_stages
        if auto_stages and self._calls.stages:
            return auto_stages.then(self._calls.stages)
        return settings.H

    def follow(self, stages: list[list[int]] | None) -> None:
        """Uses the schedule that the run has chosen for H="auto", if it has chosen one."""
        if stages:
            self._calls.stages = stages

    def lead(self, function: Callable[[], Any], round: Round | None = None) -> Any:
        """Calls `function` on the first rank, and returns its result on all ranks, as JSON.

        Args:
            function: the function to call, which may call the other methods of this class.
            round: this rank's round, if `function` runs one.
        """
        self.round = round
        try:
            return self._calls.run_on_first_rank(function, (self, self.whole))
        finally:
            self._drop_attempt()
            self.round = None

    # The interface that `GatherListed` uses.

    def context(self, ctx: RoundContext) -> RoundContext:
        """Returns the context in which this rank compresses its shard."""
        return replace(ctx, H=self.H, spans=self.sharding.spans(self.worker.site.rank))

    def together[R](self, act: Callable[[], R]) -> CommCoroutine[R]:
        """Calls `act` on each rank; if it fails on one rank, all ranks raise its error."""
        return self.worker.on_each(act)

    def collect(self, own: Any) -> CommCoroutine[list[Any]]:
        """All-gathers one JSON value from each of the worker's ranks."""
        infos = yield from all_in_site({"own": own}, self.worker.site, self.worker.at_site)
        return [info["own"] for info in infos]

    # Joining a run.

    def begin_empty_round(self) -> Round:
        """Returns a round without local steps, in which a new worker replays the run's rounds."""
        with self._calls.on_all_ranks(self.begin_empty_round):
            self.round = Round.of(self.worker, self.worker.round, 0, 0, False)
            return self.round

    def end_empty_round(self) -> None:
        """Sends each rank's elements to the other ranks, after some rounds have been replayed."""
        assert self.round is not None
        with self._calls.on_all_ranks(self.end_empty_round):
            self._calls.run(self.round.broadcast_in_site())

    # Running a round.

    def encode(self, rank: int, run: int, posts: bool, senders: int = 0) -> bytes:
        """Begins an attempt at the round, and returns the worker's compressed update.

        Args:
            rank: the worker's rank in the run.
            run: the run's fingerprint.
            posts: whether the worker uploads an update. If it only replays the round, the result
                is b"".
            senders: one more than the highest rank in the round, if that is known.

        Raises:
            NonFiniteError: the update contains a NaN or an infinity.
        """
        worker = self.worker
        round = self.round
        assert round is not None
        with self._calls.on_all_ranks(
            self.encode, rank=rank, run=run, posts=posts, senders=senders
        ):
            self._N = max(self._N, senders)  # The run may have had more workers in earlier rounds.
            self._drop_attempt()
            gather = over_a_bucket(worker.settings.exchange)
            assert isinstance(gather, Gather)
            attempt = _Attempt(Address(run, worker.round, rank))
            self._attempt = attempt
            exchange = GatherListed(
                gather.feedback, gather.bound, self._N, posts, lambda: attempt.weights, self,
                held=min(self._N, max(2, worker.present)),
            )  # fmt: skip
            member = RankInGroup(rank, 1, run)
            attempt.coroutine = round.attempt(
                member, exchange, self._before_commit, replays=not posts
            )
            self._calls.run(attempt.resume(None))
            if not posts:
                return b""
            return self._calls.run(self._gather_frame(attempt))

    def _gather_frame(self, attempt: _Attempt) -> CommCoroutine[bytes]:
        """Returns one frame with the parts of all ranks on the first rank, and b"" elsewhere."""
        site = self.worker.site
        local_frame = attempt.local_frame
        if site.size == 1:
            return bytes(local_frame)
        lengths = yield from self.collect(len(local_frame))
        if site.rank != 0:
            yield from at_site(sendrecv((Send(0, local_frame, len(local_frame)),)))
            return b""
        recvs = tuple(Recv(rank, length) for rank, length in enumerate(lengths) if rank != 0)
        received = yield from at_site(sendrecv(recvs=recvs))
        frames = [local_frame, *received]
        bodies = {rank: memoryview(frame)[HEADER:] for rank, frame in enumerate(frames)}
        return UpdateParts(self.sharding, bodies).seal(attempt.address)

    def apply(
        self,
        updates: Mapping[int, bytes],
        counts: bool,
        weights: Sequence[float],
        before_commit: BeforeCommit,
    ) -> None:
        """Completes the attempt with the updates in the round manifest, and applies them.

        Args:
            updates: the frames that the manifest names, by the rank of their worker.
            counts: whether this worker's update among them is the one that `encode` returned.
            weights: a factor for each update; empty if all have the same weight.
            before_commit: adds the data that only the first rank has, such as the running
                statistics.

        Raises:
            FrameError: a frame is corrupt.
        """
        attempt = self._attempt
        whole_spans = self.sharding.whole
        assert attempt is not None
        attempt.before_commit = before_commit
        frames = dict(updates)
        if counts:
            # Each rank still has its own part of this worker's update.
            frames.pop(attempt.address.rank, None)
        outgoing = []
        for rank in range(1, self.worker.site.size):
            for sender, frame in frames.items():
                address = replace(attempt.address, rank=sender)
                parts = UpdateParts.read(frame, address, whole_spans)
                needed = parts.needed_by(self.sharding, rank)
                needs_all = len(needed.bodies) == len(parts.bodies)
                outgoing.append((rank, sender, frame if needs_all else needed.seal(address)))
        lengths = [(rank, sender, len(frame)) for rank, sender, frame in outgoing]
        sends = tuple(Send(rank, frame, len(frame)) for rank, _, frame in outgoing)
        self._apply(lengths, counts, weights, frames, sends)

    def _apply(
        self,
        lengths: Sequence[tuple[int, int, int]],
        counts: bool,
        weights: Sequence[float],
        frames: Mapping[int, Bytes] | None = None,
        sends: tuple[Send, ...] = (),
    ) -> None:
        """Scatters the frames from the first rank, and completes the attempt on every rank.

        Each entry of `lengths` describes one frame: the rank that receives it, the worker whose
        update it contains, and its length in bytes.
        """
        attempt = self._attempt
        site = self.worker.site
        assert attempt is not None
        with self._calls.on_all_ranks(self._apply, lengths=lengths, counts=counts, weights=weights):
            recvs = {
                sender: Recv(0, length) for rank, sender, length in lengths if rank == site.rank
            }
            if sends or recvs:
                received = self._calls.run(at_site(sendrecv(sends, tuple(recvs.values()))))
                if not frames:
                    frames = dict(zip(recvs, received, strict=True))
            if frames is None:
                frames = {}
            # An empty frame stands for a worker that is not in the manifest.
            reply = [frames.get(sender, b"") for sender in range(self._N)]
            if counts:
                reply[attempt.address.rank] = attempt.local_frame
            attempt.weights = tuple(weights)
            self.whole.invalidate_digest()
            self._calls.run(attempt.resume(reply))
            self._drop_attempt()

    def _before_commit(self, pending: PendingRound) -> CommCoroutine[PendingRound]:
        """Runs the attempt's hook, and broadcasts the data that it added on the first rank."""
        attempt = self._attempt
        assert attempt is not None
        pending = attempt.before_commit(pending)
        noted, *_ = yield from self.collect(pending.noted)
        shared = pending.shared
        if shared is not None:
            shared = yield from self.whole.broadcast_statistics(shared)
        pending = replace(pending, noted=noted, shared=shared)
        return (yield from self.whole.with_outer_step(pending))

    def _drop_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.coroutine.close()
        self._attempt = None

    def give_up_round(self, has_posted: bool = False) -> None:
        """Aborts the round, and restores the model to its state before the local steps.

        Args:
            has_posted: whether others may still apply the worker's update. The residual is then
                dropped, since a later update would send a part of it a second time.
        """
        worker = self.worker
        round = self.round
        assert round is not None
        with self._calls.on_all_ranks(self.give_up_round, has_posted=has_posted):
            self._drop_attempt()
            if has_posted:
                with worker.lock:
                    worker.state.exchange_state["residual"].zero_()
            round.restore(lambda: worker.state, worker.shared.common)
            self._calls.run(round.broadcast_in_site())
            round.set_report(RoundReport(round.number, 0, 0, 0, 0, False))

    def apply_alone(self, statistics: Tensor | None = None) -> None:
        """Ends the round with this worker's own update, which is neither compressed nor sent."""
        worker = self.worker
        round = self.round
        assert round is not None
        with self._calls.on_all_ranks(self.apply_alone):
            self._drop_attempt()
            self.whole.invalidate_digest()
            report = RoundReport(worker.round, round.local_steps, 0, 0, 0, False)
            own = worker.shared.common if statistics is None else statistics
            shared = self._calls.run(self.whole.broadcast_statistics(own))
            self._calls.run(apply_own_update(worker, round, shared))
            round.set_report(report)

    def renumber(self, round: int) -> None:
        """Sets the worker's round number to `round`, without changing its model."""
        with self._calls.on_all_ranks(self.renumber, round=round), self.worker.lock:
            self.worker.fast_forward(round, {})

    def drop_residual(self) -> None:
        """Zeroes the residual, which discards the worker's unsent updates."""
        with self._calls.on_all_ranks(self.drop_residual), self.worker.lock:
            self.worker.state.exchange_state["residual"].zero_()

    def take(self, number: int, history: Any, state: ReceivedState | None = None) -> None:
        """Loads a model checkpoint; the local steps of a round in progress go into the residual."""
        with self._calls.on_all_ranks(self.take, number=number, history=history):
            self._drop_attempt()
            self.whole.invalidate_digest()
            if self.worker.site.size > 1:
                in_round = self.round is not None
                state = self._calls.run(self.whole.scatter_state(history, state, in_round))
            assert state is not None
            self._calls.run(catch_up(self.worker, self.round, state, number))


class _Attempt:
    """One rank's attempt at a round, which is suspended while the round manifest is awaited.

    Args:
        address: the address of the worker's frame.

    Attributes:
        coroutine: runs the attempt.
        local_frame: this rank's part of the update, as a frame.
        weights: a factor for each update in the manifest; empty if all have the same weight.
        before_commit: a hook that adds this rank's own data to the round's result.
    """

    coroutine: CommCoroutine[RoundReport]

    def __init__(self, address: Address) -> None:
        self.address = address
        self.local_frame: Bytes = b""
        self.weights: Sequence[float] = ()
        self.before_commit: BeforeCommit = lambda pending: pending

    def resume(self, reply: Any) -> CommCoroutine[None]:
        """Runs the attempt until it requests the manifest's frames, or, given these, to its end."""
        while True:
            try:
                request = self.coroutine.send(reply)
            except StopIteration:
                return
            if isinstance(request, CommStep) and request.recvs:
                return
            if isinstance(request, CommStep) and request.sends:
                # The frame is only kept here: the first rank uploads it with those of the others.
                self.local_frame = request.sends[0].frame
                reply = []
            else:
                reply = yield request
