"""The whole model of a bucket's worker, put together on its first rank from the ranks' parts.

The store holds whole states, so that workers with any numbers of ranks can read them.

Cost: to store or load a state, the first rank holds the anchor and any outer momentum on its host.
An outer step that needs whole tensors, such as `Isotropic`, runs there in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.one_round import Exchanged, RoundState
from thinwire.base import flat, host, piecewise
from thinwire.bucket.orders import Orders
from thinwire.exchange.consensus import DIGEST, Info
from thinwire.outer import Adopt
from thinwire.replica.parameters import tensors_of
from thinwire.replica.site import is_sharded, local
from thinwire.replica.statistics import statistics_in
from thinwire.replica.whole import Parts
from thinwire.replica.worker import Worker
from thinwire.replica.writes import is_quantized
from thinwire.runtime.catch_up import ReceivedState, StateTransfer
from thinwire.runtime.handshake import handshake
from thinwire.runtime.round import PendingRound
from thinwire.transport.base import CommCoroutine
from thinwire.wire.parts import Sharding


class WholeModel:
    """Gathers, hashes and scatters one worker's model; all its ranks make this object together.

    The first rank calls the methods from inside `Orders.lead`, unless a method says otherwise. If
    an argument has a default, only the first rank gives it.

    Attributes:
        sharding: how the ranks divide the model.
    """

    def __init__(self, orders: Orders) -> None:
        self._orders, worker = orders, orders.worker
        self._parts = orders.run(Parts.of(worker.named, worker.site, worker.at_site))
        self.sharding = Sharding.of(worker.whole_spans, self._parts.boxes)
        trained = {id(p) for _, p in worker.named}
        held = [(n, t) for n, t in tensors_of(worker.given) if id(t) not in trained]
        self._sharded = [(n, t) for n, t in held if is_sharded(t) and not is_quantized(local(t))]
        self._frozen = orders.run(Parts.of(self._sharded, worker.site, worker.at_site))
        self._digest: str | None = None
        # On the first rank, the whole state for an outer step that cannot run on parts.
        self._on_first: RoundState | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        return self._orders.worker

    # The start.

    def start(self, stored: Mapping[str, Any] | None) -> Info:
        """Adopts a stored run's earlier defaults; returns the handshake of the whole worker."""
        worker, sums = self.worker, {}
        with self._orders.for_all(self.start, stored=stored):
            if stored is not None:
                worker.resume_as(stored)
            if worker.site.size == 1:
                return handshake(worker)
            # A machine starts after a forward pass, in which each rank has seen its own batch.
            worker.shared.write(self._orders.run(self.as_on_first(worker.shared.common)))
            self._orders.run(worker.broadcast_in_site())  # This also renews their agreed copies.
            start = self._hash()
            self._each_frozen(lambda name, whole: sums.update({name: piecewise.checksum(whole)}))
            if self._steps_on_first and (anchor := self._gathered(worker.anchor)) is not None:
                self._on_first = RoundState(anchor, {}, worker.settings.outer.init(anchor), 0)
        if "problem" in (own := handshake(worker)):
            return own
        own["settings"].pop("shards")
        # Without the entries that this rank exchanges.
        own |= {"start": start, "tensors": [described[:4] for described in own["tensors"]]}
        still = ([*t[:4], f"{sums[t[0]]:08x}" if t[0] in sums else t[4]] for t in worker.sums)
        return own | {"still": list(still)}

    # A round's outer step.

    def with_outer_step(self, tried: PendingRound) -> CommCoroutine[PendingRound]:
        """Runs the outer step on the first rank if it needs whole tensors; all ranks call this."""
        worker = self.worker
        if not self._steps_on_first or (exchanged := tried.exchanged) is None:
            return tried
        own, held = exchanged.result
        direction = yield from self._parts.gathered(own, worker.at_site)
        if self._on_first is not None and direction is not None:
            ctx = replace(exchanged.ctx, spans=worker.whole_spans, device=host.CPU)
            step = Exchanged(self._on_first, exchanged.delta, (direction, {}), exchanged.outer, ctx)
            self._on_first = step.as_new_vectors()
        anchor = self._on_first.anchor if self._on_first else None
        yield from self._parts.scatter(anchor, own, worker.at_site)
        return replace(tried, exchanged=replace(exchanged, result=(own, held), outer=Adopt()))

    @property
    def _steps_on_first(self) -> bool:
        """Whether the outer step needs the whole model; on parts, it would depend on the ranks."""
        outer = self.worker.settings.outer
        return self.worker.site.size > 1 and (outer.shapes or not outer.by_pieces)

    def as_on_first(self, buffers: Tensor) -> CommCoroutine[Tensor]:
        """Returns the first rank's running statistics; all ranks call this."""
        if (statistics := statistics_in(self.worker.shared)) is None:
            return buffers
        return (yield from statistics.in_site(buffers, self.worker.at_site))

    # The state of the rounds.

    def digest(self) -> str:
        """Returns the `digest` of the whole anchor."""
        if self._digest is None:
            self._compute_digest()
        assert self._digest is not None
        return self._digest

    def forget_digest(self) -> None:
        """Notes that the anchor changes; all ranks call this."""
        self._digest = None

    def _compute_digest(self) -> None:
        with self._orders.for_all(self._compute_digest):
            self._digest = self._hash()[:DIGEST]

    def _hash(self) -> str:
        worker, hashed = self.worker, sha256()

        def add(_: int, whole: Tensor) -> None:
            for piece in piecewise.bytes_of(whole):
                hashed.update(piece)

        own = flat.pieces(worker.anchor, worker.params)
        self._orders.run(self._parts.gather_each(own, add, worker.at_site))
        return hashed.hexdigest()

    def like_state(self) -> StateTransfer:
        """Returns a state with the shapes of the whole one."""
        state = self._on_first or self.worker.state
        if self.worker.site.size == 1 or self._on_first is not None:
            return StateTransfer({}, state.anchor, state.outer, host.empty(0))
        vector = host.zeros(1).expand(self.sharding.whole.d)
        return StateTransfer({}, vector, dict.fromkeys(state.outer, vector), host.empty(0))

    def state(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns the whole anchor and the whole state of the outer step."""
        state = self._on_first or self.worker.state
        if self.worker.site.size == 1 or self._on_first is not None:
            return state.anchor, state.outer
        anchor, *outer = self._gather_state()
        return anchor, dict(zip(state.outer, outer, strict=True))

    def _gather_state(self) -> list[Tensor]:
        state = self.worker.state
        with self._orders.for_all(self._gather_state):
            wholes = map(self._gathered, (state.anchor, *state.outer.values()))
            return [whole for whole in wholes if whole is not None]

    def _gathered(self, own: Tensor) -> Tensor | None:
        return self._orders.run(self._parts.gathered(own, self.worker.at_site))

    def scatter_state(
        self, history: Any, state: ReceivedState | None, in_round: bool
    ) -> CommCoroutine[ReceivedState]:
        """Returns this rank's part of the first rank's `state`; all ranks call this."""
        worker, own = self.worker, self.worker.state
        if state is not None and self._on_first is not None:
            self._on_first = state.into(self._on_first, overwrite=False)
        # A round still needs the old anchor, for its local steps.
        anchor = host.like(own.anchor) if in_round else own.anchor
        yield from self._parts.scatter(state.anchor[:] if state else None, anchor, worker.at_site)
        outer: dict[str, Any] = dict(own.outer)
        for name in () if self._steps_on_first else own.outer:
            outer[name] = host.like(anchor)
            yield from self._parts.scatter(
                state.outer[name][:] if state else None, outer[name], worker.at_site
            )
        buffers = yield from self.as_on_first(state.buffers if state else worker.shared.common)
        return ReceivedState(history, anchor, outer, buffers)

    # The model's own tensors.

    def with_whole_shards(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns frozen tensors; those that are sharded are put together on the host."""
        wholes = self._gather_frozen() if self._sharded else {}
        return {name: wholes.get(id(tensor), tensor) for name, tensor in tensors.items()}

    def _gather_frozen(self) -> dict[int, Tensor]:
        sharded, wholes = dict(self._sharded), dict[int, Tensor]()

        def keep(name: str, whole: Tensor) -> None:
            like = sharded[name]
            wholes[id(like)] = nn.Parameter(whole.view(like.shape), requires_grad=False)

        with self._orders.for_all(self._gather_frozen):
            self._each_frozen(keep)
        return wholes

    def _each_frozen(self, take: Callable[[str, Tensor], None]) -> None:
        """Calls `take` on the first rank with each sharded tensor that does not train, whole."""
        worker, sharded = self.worker, self._sharded
        own = worker.site.pieces(sharded)
        self._orders.run(
            self._frozen.gather_each(own, lambda t, w: take(sharded[t][0], w), worker.at_site)
        )

    def model(self) -> Tensor:
        """Returns the model's parameters and then its running statistics, as one float32 vector."""
        worker, d = self.worker, self.sharding.whole.d
        statistics, own = statistics_in(worker.shared), host.empty(0)
        if statistics is not None:
            own = statistics.with_layers(statistics.changed(statistics.read()))
        with self._orders.for_all(self.model):
            whole = torch.cat([host.empty(0 if worker.site.rank else d), own])
            into = None if worker.site.rank else whole[:d]
            self._orders.run(self._parts.gather(worker.params, into, worker.at_site))
        return whole

    def write_model(self, whole: Tensor | None = None) -> None:
        """Writes what `model` returns into the model; each rank gets only its own entries."""
        worker, d = self.worker, self.sharding.whole.d
        with self._orders.for_all(self.write_model):
            own = host.empty(worker.spans.d)
            self._orders.run(
                self._parts.scatter(None if whole is None else whole[:d], own, worker.at_site)
            )
            worker.write(own)
        if whole is not None and (statistics := statistics_in(worker.shared)) is not None:
            statistics.write(whole[d:])

    def broadcast_model(self) -> None:
        """Sends each rank's entries and the first rank's statistics to all; all ranks call this."""
        worker = self.worker
        if worker.site.size > 1 and (statistics := statistics_in(worker.shared)) is not None:
            own = statistics.with_layers(statistics.changed(statistics.read()))
            statistics.write(self._orders.run(self.as_on_first(own)))
        self._orders.run(worker.broadcast_in_site())
