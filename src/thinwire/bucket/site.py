"""A worker of a bucket as a whole: its ranks hold one replica, and the first talks to the store.

    each rank compresses its part --> the first rank: one frame of all parts --> the store
    each rank applies its part    <-- of each listed update, the parts that it needs <--'

So anchor and residual stay on the ranks' cards, and only frames cross the host. Workers with any
numbers of ranks train together: a frame says which entries its parts cover.

The first rank calls the methods of `WholeWorker` from inside `lead`. Each makes the other ranks
call the same method, so the protocol need not know whether there are any. whole_model.py does the
same for what needs the whole model, such as a stored state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from thinwire.algorithm.stats import RoundReport
from thinwire.base.host import Bytes
from thinwire.base.schedules import HSchedule
from thinwire.bucket.orders import Orders
from thinwire.bucket.whole_model import WholeModel
from thinwire.exchange import Gather, RoundContext
from thinwire.exchange.partial_gather import GatherListed, over_a_bucket
from thinwire.replica.membership import RankInGroup
from thinwire.replica.site import all_in_site
from thinwire.replica.worker import Worker
from thinwire.runtime.catch_up import ReceivedState, catch_up
from thinwire.runtime.handshake import join_site
from thinwire.runtime.round import PendingRound, Round
from thinwire.transport.base import CommCoroutine, CommStep, Recv, Send, at_site, sendrecv
from thinwire.wire.frame import HEADER, Address
from thinwire.wire.parts import UpdateParts

R = TypeVar("R")
Confirm = Callable[[PendingRound], PendingRound]


class WholeWorker:
    """Runs a bucket's rounds on all ranks of one worker; they make this object together.

    If a method's argument has a default, only the first rank gives it.

    Args:
        worker: this rank's worker.
        N: the maximum number of workers in the run.

    Raises:
        ConfigError: the ranks' settings or tensors differ.

    Attributes:
        whole: puts the worker's model together from the ranks' parts.
        sharding: how the ranks divide the model.
        round: the worker's round that is running.
    """

    def __init__(self, worker: Worker, N: int) -> None:
        self._N, self._orders = N, Orders(worker)
        self._orders.run(join_site(worker))
        self.whole = WholeModel(self._orders)
        self.sharding = self.whole.sharding
        worker.stats.speaks = worker.site.size > 1 and worker.site.rank == 0
        self.round: Round | None = None
        self._attempt: _Attempt | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        return self._orders.worker

    @property
    def H(self) -> HSchedule:
        """The run's schedule of local steps."""
        settings = self.worker.settings
        auto, stages = settings.auto_stages, self._orders.stages
        return auto.then(stages) if auto and stages else settings.H

    def follow(self, stages: list[list[int]] | None) -> None:
        """Uses the schedule that the run has chosen for H="auto", if it has chosen one."""
        self._orders.stages = stages or self._orders.stages

    def lead(self, act: Callable[[], Any], round: Round | None = None) -> Any:
        """Calls `act` on the first rank, and returns its result, as JSON, on all.

        Args:
            act: may call the other methods.
            round: this rank's round, if `act` runs one.
        """
        self.round = round
        try:
            return self._orders.lead(act, (self, self.whole))
        finally:
            self._drop_attempt()
            self.round = None

    # What `GatherListed` asks for.

    def context(self, ctx: RoundContext) -> RoundContext:
        """Returns the context in which this rank compresses its part."""
        return replace(ctx, H=self.H, spans=self.sharding.spans(self.worker.site.rank))

    def together(self, act: Callable[[], R]) -> CommCoroutine[R]:
        """Calls `act` on each rank; if it fails on one, all raise its error."""
        return self.worker.on_each(act)

    def collect(self, own: Any) -> CommCoroutine[list[Any]]:
        """Returns what each rank has given, as JSON."""
        infos = yield from all_in_site({"own": own}, self.worker.site, self.worker.at_site)
        return [info["own"] for info in infos]

    # The start.

    def begin_empty_round(self) -> Round:
        """Returns a round without local steps, in which a new worker replays the run's rounds."""
        with self._orders.for_all(self.begin_empty_round):
            self.round = Round.of(self.worker, self.worker.round, 0, 0, False)
            return self.round

    def end_empty_round(self) -> None:
        """Gives each rank the others' entries, after that round has replayed some of the run's."""
        assert self.round is not None
        with self._orders.for_all(self.end_empty_round):
            self._orders.run(self.round.broadcast_in_site())

    # A round.

    def encode(self, rank: int, run: int, posts: bool) -> bytes:
        """Begins an attempt at the round; returns the worker's update, or b"" unless it `posts`.

        Raises:
            NonFiniteError: the update holds a NaN or an infinity.
        """
        worker, round = self.worker, self.round
        assert round is not None
        with self._orders.for_all(self.encode, rank=rank, run=run, posts=posts):
            self._drop_attempt()
            agreed = over_a_bucket(worker.settings.exchange)
            assert isinstance(agreed, Gather)
            self._attempt = attempt = _Attempt(Address(run, worker.round, rank))
            exchange = GatherListed(
                agreed.feedback, agreed.bound, self._N, posts, lambda: attempt.weights, self
            )
            place = RankInGroup(rank, 1, run)
            attempt.coroutine = round.attempt(place, exchange, self._confirmed, replays=not posts)
            self._orders.run(attempt.resume(None))
            return self._orders.run(self._whole_frame(attempt)) if posts else b""

    def _whole_frame(self, attempt: _Attempt) -> CommCoroutine[bytes]:
        """Returns on the first rank the frame with the parts of all."""
        site, own = self.worker.site, attempt.sent
        if site.size == 1:
            return bytes(own)
        lengths = yield from self.collect(len(own))
        if site.rank:
            yield from at_site(sendrecv((Send(0, own, len(own)),)))
            return b""
        recvs = tuple(Recv(rank, n) for rank, n in enumerate(lengths) if rank)
        frames = [own, *(yield from at_site(sendrecv(recvs=recvs)))]
        bodies = {rank: memoryview(frame)[HEADER:] for rank, frame in enumerate(frames)}
        return UpdateParts(self.sharding, bodies).seal(attempt.address)

    def apply(
        self, updates: Mapping[int, bytes], counts: bool, weights: Sequence[float], confirm: Confirm
    ) -> None:
        """Ends the attempt with these updates, and applies them.

        Args:
            updates: the listed frames, by rank.
            counts: whether this worker's is the one that `encode` has returned.
            weights: a factor for each, or none.
            confirm: adds what the first rank knows of the round, such as its statistics.

        Raises:
            FrameError: a frame is broken.
        """
        attempt, whole = self._attempt, self.sharding.whole
        assert attempt is not None
        attempt.confirm, at = confirm, attempt.address
        frames = {n: frame for n, frame in updates.items() if not (counts and n == at.rank)}
        handed = []
        for rank in range(1, self.worker.site.size):
            for n, frame in frames.items():
                parts = UpdateParts.read(frame, there := replace(at, rank=n), whole)
                needed = parts.needed_by(self.sharding, rank)
                is_all = len(needed.bodies) == len(parts.bodies)
                handed.append((rank, n, frame if is_all else needed.seal(there)))
        lengths = [(rank, n, len(frame)) for rank, n, frame in handed]
        sends = tuple(Send(rank, frame, len(frame)) for rank, _, frame in handed)
        self._apply(lengths, counts, weights, frames, sends)

    def _apply(
        self,
        lengths: Sequence[tuple[int, int, int]],
        counts: bool,
        weights: Sequence[float],
        frames: Mapping[int, Bytes] | None = None,
        sends: tuple[Send, ...] = (),
    ) -> None:
        attempt, site = self._attempt, self.worker.site
        assert attempt is not None
        with self._orders.for_all(self._apply, lengths=lengths, counts=counts, weights=weights):
            coming = {n: Recv(0, length) for rank, n, length in lengths if rank == site.rank}
            if sends or coming:
                came = self._orders.run(at_site(sendrecv(sends, tuple(coming.values()))))
                frames = frames or dict(zip(coming, came, strict=True))
            answer = [(frames or {}).get(n, b"") for n in range(self._N)]
            if counts:
                answer[attempt.address.rank] = attempt.sent
            attempt.weights = tuple(weights)
            self.whole.forget_digest()
            self._orders.run(attempt.resume(answer))
            self._drop_attempt()

    def _confirmed(self, tried: PendingRound) -> CommCoroutine[PendingRound]:
        attempt = self._attempt
        assert attempt is not None
        tried = attempt.confirm(tried)
        noted, *_ = yield from self.collect(tried.noted)
        if (shared := tried.shared) is not None:
            shared = yield from self.whole.as_on_first(shared)
        tried = replace(tried, noted=noted, shared=shared)
        return (yield from self.whole.with_outer_step(tried))

    def _drop_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.coroutine.close()
        self._attempt = None

    def give_up_round(self) -> None:
        """Ends the round with the model as it was before its local steps."""
        worker, round = self.worker, self.round
        assert round is not None
        with self._orders.for_all(self.give_up_round):
            self._drop_attempt()
            round.restore(lambda: worker.state, worker.shared.common)
            self._orders.run(round.broadcast_in_site())
            round.set_report(RoundReport(round.number, 0, 0, 0, 0, False))

    def take(self, number: int, history: Any, state: ReceivedState | None = None) -> None:
        """Continues from a stored state; the local steps of a round go into the residual."""
        with self._orders.for_all(self.take, number=number, history=history):
            self._drop_attempt()
            self.whole.forget_digest()
            if self.worker.site.size > 1:
                state = self._orders.run(
                    self.whole.scatter_state(history, state, self.round is not None)
                )
            assert state is not None
            self._orders.run(catch_up(self.worker, self.round, state, number))


class _Attempt:
    """One rank's attempt at a round, which pauses while the first rank waits for the list.

    Args:
        address: of the worker's frame.

    Attributes:
        coroutine: the attempt.
        sent: this rank's part of the update, as a frame.
        weights: a factor for each listed update, or none.
        confirm: adds what this rank knows of the round.
    """

    coroutine: CommCoroutine[RoundReport]

    def __init__(self, address: Address) -> None:
        self.address = address
        self.sent: Bytes = b""
        self.weights: Sequence[float] = ()
        self.confirm: Confirm = lambda tried: tried

    def resume(self, answer: Any) -> CommCoroutine[None]:
        """Runs it until it asks for the listed frames; with these as `answer`, to its end."""
        while True:
            try:
                ask = self.coroutine.send(answer)
            except StopIteration:
                return
            if isinstance(ask, CommStep) and ask.recvs:
                return
            if isinstance(ask, CommStep) and ask.sends:
                self.sent, answer = ask.sends[0].frame, []
            else:
                answer = yield ask
