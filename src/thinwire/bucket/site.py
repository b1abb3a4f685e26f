"""A worker of a bucket as a whole: its ranks hold one replica, and the first talks to the store.

    each rank compresses its part --> the first rank: one frame of all parts --> the store
    each rank applies its part    <-- of each listed update, the parts that it needs <--'

So anchor and residual stay on the ranks' cards, and only frames cross the host. Workers with any
numbers of ranks train together: a frame says which entries its parts cover.

The first rank calls the methods of `WholeWorker` from inside `lead`. Each makes the other ranks
call the same method, so the protocol need not know whether there are any.

Cost: to store or load a state, the first rank holds the anchor and any outer momentum on its host.
An outer step that needs whole tensors, such as `Isotropic`, runs there in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from hashlib import sha256
from typing import Any, TypeVar
from weakref import ref

import torch
from torch import Tensor, nn

from thinwire.algorithm.one_round import Exchanged, RoundState
from thinwire.algorithm.stats import RoundReport
from thinwire.base import flat, host, piecewise
from thinwire.base.host import Bytes
from thinwire.base.schedules import HSchedule
from thinwire.bucket.orders import Orders
from thinwire.exchange import Gather, RoundContext
from thinwire.exchange.consensus import DIGEST, Info
from thinwire.exchange.partial_gather import GatherListed, over_a_bucket
from thinwire.outer import Adopt
from thinwire.replica.membership import RankInGroup
from thinwire.replica.parameters import tensors_of
from thinwire.replica.site import all_in_site, is_sharded, local
from thinwire.replica.statistics import statistics_in
from thinwire.replica.whole import Parts
from thinwire.replica.worker import Worker
from thinwire.replica.writes import is_quantized
from thinwire.runtime.catch_up import ReceivedState, StateTransfer, catch_up
from thinwire.runtime.handshake import handshake, join_site
from thinwire.runtime.round import PendingRound, Round
from thinwire.transport.base import CommCoroutine, CommStep, Recv, Send, at_site, sendrecv
from thinwire.wire.frame import HEADER, Address
from thinwire.wire.parts import Sharding, UpdateParts

R = TypeVar("R")
Confirm = Callable[[PendingRound], PendingRound]


class WholeWorker:
    """All ranks of one worker; they make it together.

    If a method's argument has a default, only the first rank gives it.

    Args:
        worker: this rank's.
        N: the most workers of the run.

    Raises:
        ConfigError: the ranks' settings or tensors differ.

    Attributes:
        round: the worker's round that is running.
        sharding: how the ranks divide the model.
        stages: the schedule that the run has chosen for H="auto". The worker's own settings get it
            only between rounds: beside a late one, its ranks would take it at different steps.
    """

    def __init__(self, worker: Worker, N: int) -> None:
        # A program may keep its group, which must not keep the worker's state.
        self._worker, self._N, self._orders = ref(worker), N, Orders()
        site = worker.site
        self._run(join_site(worker))
        self._parts = self._run(Parts.of(worker.named, site, worker.at_site))
        self.sharding = Sharding.of(worker.whole_spans, self._parts.boxes)
        trained = {id(p) for _, p in worker.named}
        held = [(n, t) for n, t in tensors_of(worker.given) if id(t) not in trained]
        self._sharded = [(n, t) for n, t in held if is_sharded(t) and not is_quantized(local(t))]
        self._frozen = self._run(Parts.of(self._sharded, site, worker.at_site))
        worker.stats.speaks = site.size > 1 and site.rank == 0
        self.round: Round | None = None
        self.stages: list[list[int]] | None = None
        self._attempt: _Attempt | None = None
        self._digest: str | None = None
        # On the first rank, the whole state for an outer step that cannot run on parts.
        self._whole: RoundState | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        worker = self._worker()
        assert worker is not None
        return worker

    @property
    def H(self) -> HSchedule:
        """The run's schedule of local steps."""
        settings = self.worker.settings
        auto = settings.auto_stages
        return auto.then(self.stages) if auto and self.stages else settings.H

    # The first rank and the others.

    def lead(self, act: Callable[[], Any], round: Round | None = None) -> Any:
        """Calls `act` on the first rank, and returns its result, as JSON, on all.

        Args:
            act: may call the other methods.
            round: this rank's, if they run one.
        """
        self.round = round
        try:
            present, result = self._orders.lead(
                self.worker, lambda: self._with_present(act()), self._obey
            )
        finally:
            self._drop_attempt()
            self.round = None
        self.worker.count_workers(present)
        return result

    def _with_present(self, result: Any) -> list[Any]:
        return [self.worker.present, result]

    def _for_all(self, method: Callable[..., Any], **given: Any) -> AbstractContextManager[None]:
        known = {"present": self.worker.present, "stages": self.stages}
        return self._orders.for_all(self.worker, {"call": method.__name__, "given": given, **known})

    def _obey(self, order: Info) -> None:
        self.worker.count_workers(order["present"])
        self.stages = order["stages"]
        getattr(self, order["call"])(**order["given"])

    def _run(self, coroutine: CommCoroutine[R]) -> R:
        return self.worker.run_coroutine(coroutine)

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

    def start(self, stored: Mapping[str, Any] | None) -> Info:
        """Takes the earlier defaults of a stored run; returns the hello of one whole worker."""
        worker, sums = self.worker, {}
        with self._for_all(self.start, stored=stored):
            if stored is not None:
                worker.resume_as(stored)
            if worker.site.size == 1:
                return handshake(worker)
            # Machines join after a forward pass, in which each rank has seen its own batch.
            worker.shared.write(self._run(self._as_first(worker.shared.common)))
            self._run(worker.broadcast_in_site())  # This also renews their agreed copies.
            start = self._hash()
            self._each_frozen(lambda name, whole: sums.update({name: piecewise.checksum(whole)}))
            if self._steps_on_first and (anchor := self._gathered(worker.anchor)) is not None:
                self._whole = RoundState(anchor, {}, worker.settings.outer.init(anchor), 0)
        if "problem" in (own := handshake(worker)):
            return own
        own["settings"].pop("shards")
        # Without the entries that this rank exchanges.
        own |= {"start": start, "tensors": [described[:4] for described in own["tensors"]]}
        still = ([*t[:4], f"{sums[t[0]]:08x}" if t[0] in sums else t[4]] for t in worker.sums)
        return own | {"still": list(still)}

    def begin_empty_round(self) -> Round:
        """Returns a round without local steps, in which a new worker applies those of others."""
        with self._for_all(self.begin_empty_round):
            self.round = Round.of(self.worker, self.worker.round, 0, 0, False)
            return self.round

    def end_empty_round(self) -> None:
        """Gives each rank the others' entries, after that round has replayed some of the run's."""
        assert self.round is not None
        with self._for_all(self.end_empty_round):
            self._run(self.round.broadcast_in_site())

    # A round.

    def encode(self, rank: int, run: int, posts: bool) -> bytes:
        """Begins an attempt at the round; returns the worker's update, or b"" unless it `posts`.

        Raises:
            NonFiniteError: the update holds a NaN or an infinity.
        """
        worker, round = self.worker, self.round
        assert round is not None
        with self._for_all(self.encode, rank=rank, run=run, posts=posts):
            self._drop_attempt()
            agreed = over_a_bucket(worker.settings.exchange)
            assert isinstance(agreed, Gather)
            self._attempt = attempt = _Attempt(Address(run, worker.round, rank))
            exchange = GatherListed(
                agreed.feedback, agreed.bound, self._N, posts, lambda: attempt.weights, self
            )
            place = RankInGroup(rank, 1, run)
            attempt.coroutine = round.attempt(place, exchange, self._confirmed, replays=not posts)
            self._run(attempt.resume(None))
            return self._run(self._joined(attempt)) if posts else b""

    def _joined(self, attempt: _Attempt) -> CommCoroutine[bytes]:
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
        with self._for_all(self._apply, lengths=lengths, counts=counts, weights=weights):
            coming = {n: Recv(0, length) for rank, n, length in lengths if rank == site.rank}
            if sends or coming:
                came = self._run(at_site(sendrecv(sends, tuple(coming.values()))))
                frames = frames or dict(zip(coming, came, strict=True))
            answer = [(frames or {}).get(n, b"") for n in range(self._N)]
            if counts:
                answer[attempt.address.rank] = attempt.sent
            attempt.weights, self._digest = tuple(weights), None
            self._run(attempt.resume(answer))
            self._drop_attempt()

    def _confirmed(self, tried: PendingRound) -> CommCoroutine[PendingRound]:
        worker, attempt = self.worker, self._attempt
        assert attempt is not None
        tried = attempt.confirm(tried)
        noted, *_ = yield from self.collect(tried.noted)
        shared = tried.shared if tried.shared is None else (yield from self._as_first(tried.shared))
        tried = replace(tried, noted=noted, shared=shared)
        if not self._steps_on_first or (exchanged := tried.exchanged) is None:
            return tried
        own, held = exchanged.result
        direction = yield from self._parts.gathered(own, worker.at_site)
        if self._whole is not None and direction is not None:
            ctx = replace(exchanged.ctx, spans=worker.whole_spans, device=host.CPU)
            step = Exchanged(self._whole, exchanged.delta, (direction, {}), exchanged.outer, ctx)
            self._whole = step.as_new_vectors()
        anchor = self._whole.anchor if self._whole else None
        yield from self._parts.scatter(anchor, own, worker.at_site)
        return replace(tried, exchanged=replace(exchanged, result=(own, held), outer=Adopt()))

    @property
    def _steps_on_first(self) -> bool:
        """Whether the outer step needs the whole model; on parts, it would depend on the ranks."""
        outer = self.worker.settings.outer
        return self.worker.site.size > 1 and (outer.shapes or not outer.by_pieces)

    def _as_first(self, buffers: Tensor) -> CommCoroutine[Tensor]:
        """Returns the running statistics that the first rank gives."""
        if (statistics := statistics_in(self.worker.shared)) is None:
            return buffers
        return (yield from statistics.in_site(buffers, self.worker.at_site))

    def _drop_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.coroutine.close()
        self._attempt = None

    def give_up_round(self) -> None:
        """Ends the round with the model as it was before its local steps."""
        worker, round = self.worker, self.round
        assert round is not None
        with self._for_all(self.give_up_round):
            self._drop_attempt()
            round.restore(lambda: worker.state, worker.shared.common)
            self._run(round.broadcast_in_site())
            round.set_report(RoundReport(round.number, 0, 0, 0, 0, False))

    # The whole model.

    def digest(self) -> str:
        """Returns the `digest` of the whole anchor."""
        if self._digest is None:
            self._compute_digest()
        assert self._digest is not None
        return self._digest

    def _compute_digest(self) -> None:
        with self._for_all(self._compute_digest):
            self._digest = self._hash()[:DIGEST]

    def _hash(self) -> str:
        worker, hashed = self.worker, sha256()

        def add(_: int, whole: Tensor) -> None:
            for piece in piecewise.bytes_of(whole):
                hashed.update(piece)

        own = flat.pieces(worker.anchor, worker.params)
        self._run(self._parts.gather_each(own, add, worker.at_site))
        return hashed.hexdigest()

    def like_state(self) -> StateTransfer:
        """Returns a state with the shapes of the whole one."""
        state = self._whole or self.worker.state
        if self.worker.site.size == 1 or self._whole is not None:
            return StateTransfer({}, state.anchor, state.outer, host.empty(0))
        vector = host.zeros(1).expand(self.sharding.whole.d)
        return StateTransfer({}, vector, dict.fromkeys(state.outer, vector), host.empty(0))

    def state(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns the whole anchor and the whole state of the outer step."""
        state = self._whole or self.worker.state
        if self.worker.site.size == 1 or self._whole is not None:
            return state.anchor, state.outer
        anchor, *outer = self._gather_state()
        return anchor, dict(zip(state.outer, outer, strict=True))

    def _gather_state(self) -> list[Tensor]:
        state = self.worker.state
        with self._for_all(self._gather_state):
            wholes = map(self._gathered, (state.anchor, *state.outer.values()))
            return [whole for whole in wholes if whole is not None]

    def _gathered(self, own: Tensor) -> Tensor | None:
        return self._run(self._parts.gathered(own, self.worker.at_site))

    def take(self, number: int, history: Any, state: ReceivedState | None = None) -> None:
        """Continues from a stored state; the local steps of a round go into the residual."""
        with self._for_all(self.take, number=number, history=history):
            self._drop_attempt()
            self._digest = None
            if self.worker.site.size > 1:
                state = self._run(self._own_part(history, state))
            assert state is not None
            self._run(catch_up(self.worker, self.round, state, number))

    def _own_part(self, history: Any, state: ReceivedState | None) -> CommCoroutine[ReceivedState]:
        worker, own = self.worker, self.worker.state
        if state is not None and self._whole is not None:
            self._whole = state.into(self._whole, overwrite=False)
        # A round still needs the old anchor, for its local steps.
        anchor = own.anchor if self.round is None else host.like(own.anchor)
        yield from self._parts.scatter(state.anchor[:] if state else None, anchor, worker.at_site)
        outer: dict[str, Any] = dict(own.outer)
        for name in () if self._steps_on_first else own.outer:
            outer[name] = host.like(anchor)
            yield from self._parts.scatter(
                state.outer[name][:] if state else None, outer[name], worker.at_site
            )
        buffers = yield from self._as_first(state.buffers if state else worker.shared.common)
        return ReceivedState(history, anchor, outer, buffers)

    def with_whole_shards(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns frozen tensors; those that are sharded are put together on the host."""
        wholes = self._gather_frozen() if self._sharded else {}
        return {name: wholes.get(id(tensor), tensor) for name, tensor in tensors.items()}

    def _gather_frozen(self) -> dict[int, Tensor]:
        sharded, wholes = dict(self._sharded), dict[int, Tensor]()

        def keep(name: str, whole: Tensor) -> None:
            like = sharded[name]
            wholes[id(like)] = nn.Parameter(whole.view(like.shape), requires_grad=False)

        with self._for_all(self._gather_frozen):
            self._each_frozen(keep)
        return wholes

    def _each_frozen(self, take: Callable[[str, Tensor], None]) -> None:
        """Calls `take` on the first rank with each sharded tensor that does not train, whole."""
        worker, sharded = self.worker, self._sharded
        own = worker.site.pieces(sharded)
        self._run(
            self._frozen.gather_each(own, lambda t, w: take(sharded[t][0], w), worker.at_site)
        )

    def model(self) -> Tensor:
        """Returns the model's parameters and then its running statistics, as one float32 vector."""
        worker, d = self.worker, self.sharding.whole.d
        statistics, own = statistics_in(worker.shared), host.empty(0)
        if statistics is not None:
            own = statistics.with_layers(statistics.changed(statistics.read()))
        with self._for_all(self.model):
            whole = torch.cat([host.empty(0 if worker.site.rank else d), own])
            place = None if worker.site.rank else whole[:d]
            self._run(self._parts.gather(worker.params, place, worker.at_site))
        return whole

    def write_model(self, whole: Tensor | None = None) -> None:
        """Writes what `model` returns into the model; each rank gets only its own entries."""
        worker, d = self.worker, self.sharding.whole.d
        with self._for_all(self.write_model):
            own = host.empty(worker.spans.d)
            self._run(
                self._parts.scatter(None if whole is None else whole[:d], own, worker.at_site)
            )
            worker.write(own)
        if whole is not None and (statistics := statistics_in(worker.shared)) is not None:
            statistics.write(whole[d:])

    def share_model(self) -> None:
        """Gives each rank the others' entries, and the first's statistics; all ranks call this."""
        worker = self.worker
        if worker.site.size > 1 and (statistics := statistics_in(worker.shared)) is not None:
            own = statistics.with_layers(statistics.changed(statistics.read()))
            statistics.write(self._run(self._as_first(own)))
        self._run(worker.broadcast_in_site())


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
