"""The full model of a bucket worker, gathered on its first rank from the shards of all its ranks.

The store holds unsharded model checkpoints, so that workers with any number of ranks can read them.

Cost: to save or load a checkpoint, the first rank holds the anchor and any outer momentum in host
memory. An outer step that needs full tensors, such as `Isotropic`, runs there in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.exchange.consensus import DIGEST, Info
from thinwire.algorithm.one_round import Exchanged, RoundState
from thinwire.algorithm.outer import Adopt
from thinwire.algorithm.serialization.parts import Sharding
from thinwire.base import flat, host, piecewise
from thinwire.base.private_apis.torch import is_sharded
from thinwire.local_steps.runtime.catch_up import ReceivedState, StateTransfer
from thinwire.local_steps.runtime.handshake import handshake
from thinwire.local_steps.runtime.round import PendingRound
from thinwire.local_steps.store_rounds.orders import RemoteCalls
from thinwire.local_steps.worker.parameters import tensors_of
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.statistics import statistics_in
from thinwire.local_steps.worker.whole import Parts
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import is_quantized
from thinwire.transport.ranks.base import CommCoroutine


class WholeModel:
    """Gathers, hashes and scatters one worker's model. All its ranks must construct it together.

    The first rank calls the methods from inside `RemoteCalls.run_on_first_rank`, unless a method
    says that all ranks call it. If an argument has a default, only the first rank passes it.

    Attributes:
        sharding: how the model is sharded across the ranks.
    """

    def __init__(self, calls: RemoteCalls) -> None:
        self._calls = calls
        worker = calls.worker
        self._parts = calls.run(Parts.of(worker.named, worker.site, worker.at_site))
        self.sharding = Sharding.of(worker.whole_spans, self._parts.boxes)
        trained = {id(param) for _, param in worker.named}
        frozen = [(name, t) for name, t in tensors_of(worker.given) if id(t) not in trained]
        self._frozen_sharded = [
            (name, t) for name, t in frozen if is_sharded(t) and not is_quantized(local(t))
        ]
        self._frozen_parts = calls.run(Parts.of(self._frozen_sharded, worker.site, worker.at_site))
        self._digest: str | None = None
        # Only the first rank has this, and only for an outer step that cannot run on shards.
        self._full_state: RoundState | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        return self._calls.worker

    # Joining a run.

    def start(self, stored: Mapping[str, Any] | None) -> Info:
        """Adopts the earlier defaults of a stored run, and returns the whole worker's handshake."""
        worker = self.worker
        checksums: dict[str, int] = {}

        def add_checksum(name: str, full: Tensor) -> None:
            checksums[name] = piecewise.checksum(full)

        with self._calls.on_all_ranks(self.start, stored=stored):
            if stored is not None:
                worker.resume_as(stored)
            if worker.site.size == 1:
                return handshake(worker)
            # A machine joins after a forward pass, in which each rank has seen its own batch, so
            # the running statistics of its ranks differ.
            worker.shared.write(self._calls.run(self.broadcast_statistics(worker.shared.common)))
            # This also refreshes the ranks' copies of the global model.
            self._calls.run(worker.broadcast_in_site())
            anchor_hash = self._hash_anchor()
            self._for_each_frozen(add_checksum)
            if self._needs_full_outer_step:
                anchor = self._gather_vector(worker.anchor)
                if anchor is not None:
                    self._full_state = RoundState(anchor, {}, worker.settings.outer.init(anchor), 0)
        info = handshake(worker)
        if "problem" in info:
            return info
        # Other workers may be sharded differently, so nothing may describe this rank's shard.
        info["settings"].pop("shards")
        info["start"] = anchor_hash
        # The later fields say which entries this rank exchanges.
        info["tensors"] = [description[:4] for description in info["tensors"]]
        frozen = []
        for description in worker.sums:
            name = description[0]
            checksum = f"{checksums[name]:08x}" if name in checksums else description[4]
            frozen.append([*description[:4], checksum])
        return info | {"still": frozen}

    # The outer step of a round.

    def with_outer_step(self, pending: PendingRound) -> CommCoroutine[PendingRound]:
        """Runs the outer step on the first rank if it needs full tensors. All ranks call this."""
        worker = self.worker
        exchanged = pending.exchanged
        if not self._needs_full_outer_step or exchanged is None:
            return pending
        shard, exchange_state = exchanged.result
        direction = yield from self._parts.gathered(shard, worker.at_site)
        if self._full_state is not None and direction is not None:
            ctx = replace(exchanged.ctx, spans=worker.whole_spans, device=host.CPU)
            step = Exchanged(
                self._full_state, exchanged.delta, (direction, {}), exchanged.outer, ctx
            )
            self._full_state = step.as_new_vectors()
        anchor = self._full_state.anchor if self._full_state else None
        # This overwrites the shard of the direction with that of the new anchor, for `Adopt`.
        yield from self._parts.scatter(anchor, shard, worker.at_site)
        exchanged = replace(exchanged, result=(shard, exchange_state), outer=Adopt())
        return replace(pending, exchanged=exchanged)

    @property
    def _needs_full_outer_step(self) -> bool:
        """Whether the outer step needs the full model, since it would depend on the sharding."""
        outer = self.worker.settings.outer
        if self.worker.site.size == 1:
            return False
        return outer.shapes or not outer.by_pieces

    def broadcast_statistics(self, buffers: Tensor) -> CommCoroutine[Tensor]:
        """Returns the first rank's running statistics. All ranks call this."""
        statistics = statistics_in(self.worker.shared)
        if statistics is None:
            return buffers
        return (yield from statistics.in_site(buffers, self.worker.at_site))

    # The anchor and the state of the outer optimizer.

    def digest(self) -> str:
        """Returns the `digest` of the full anchor."""
        if self._digest is None:
            self._compute_digest()
        assert self._digest is not None
        return self._digest

    def invalidate_digest(self) -> None:
        """Drops the cached digest, because the anchor is about to change. All ranks call this."""
        self._digest = None

    def _compute_digest(self) -> None:
        with self._calls.on_all_ranks(self._compute_digest):
            self._digest = self._hash_anchor()[:DIGEST]

    def _hash_anchor(self) -> str:
        """Returns on the first rank the SHA-256 of the full anchor, gathered tensor by tensor."""
        worker = self.worker
        hasher = sha256()

        def add(_: int, full: Tensor) -> None:
            for piece in piecewise.bytes_of(full):
                hasher.update(piece)

        shards = flat.pieces(worker.anchor, worker.params)
        self._calls.run(self._parts.gather_each(shards, add, worker.at_site))
        return hasher.hexdigest()

    def like_state(self) -> StateTransfer:
        """Returns a template with the shapes of a full model checkpoint."""
        state = self._full_state or self.worker.state
        if self.worker.site.size == 1 or self._full_state is not None:
            return StateTransfer({}, state.anchor, state.outer, host.empty(0))
        # Only the shape matters, so an expanded scalar saves the memory.
        vector = host.zeros(1).expand(self.sharding.whole.d)
        return StateTransfer({}, vector, dict.fromkeys(state.outer, vector), host.empty(0))

    def state(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns the full anchor and the full state of the outer optimizer."""
        state = self._full_state or self.worker.state
        if self.worker.site.size == 1 or self._full_state is not None:
            return state.anchor, state.outer
        anchor, *outer = self._gather_state()
        return anchor, dict(zip(state.outer, outer, strict=True))

    def copy_state(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Like `state`, but on the host, in memory that no round overwrites."""
        anchor, outer = self.state()
        is_shared = self.worker.site.size == 1 or self._full_state is not None
        copies = {name: value.to(host.CPU, copy=is_shared) for name, value in outer.items()}
        return anchor.to(host.CPU, copy=is_shared), copies

    def write_statistics(self, values: Tensor | None = None) -> None:
        """Gives all ranks these running statistics, before the first round."""
        worker = self.worker
        with self._calls.on_all_ranks(self.write_statistics):
            own = worker.shared.common if values is None else values
            worker.shared.write(self._calls.run(self.broadcast_statistics(own)))
            self._calls.run(worker.broadcast_in_site())

    def keep_alive(self) -> None:
        """Tells the other ranks that the first one still works, so that their wait starts anew."""
        with self._calls.on_all_ranks(self.keep_alive):
            pass

    def _gather_state(self) -> list[Tensor]:
        state = self.worker.state
        with self._calls.on_all_ranks(self._gather_state):
            vectors = map(self._gather_vector, (state.anchor, *state.outer.values()))
            return [vector for vector in vectors if vector is not None]

    def _gather_vector(self, shard: Tensor) -> Tensor | None:
        """Returns the full vector on the first rank, and None on the other ranks."""
        return self._calls.run(self._parts.gathered(shard, self.worker.at_site))

    def scatter_state(
        self, history: Any, state: ReceivedState | None, in_round: bool
    ) -> CommCoroutine[ReceivedState]:
        """Returns this rank's shard of the first rank's checkpoint `state`. All ranks call this."""
        worker = self.worker
        current = worker.state
        if state is not None and self._full_state is not None:
            self._full_state = state.into(self._full_state, overwrite=False)
        # A round in progress still needs the old anchor, to compute the delta of its local steps.
        anchor = host.like(current.anchor) if in_round else current.anchor
        yield from self._parts.scatter(state.anchor[:] if state else None, anchor, worker.at_site)
        outer: dict[str, Any] = dict(current.outer)
        # If the first rank runs the outer step, only it needs the outer optimizer's state.
        if not self._needs_full_outer_step:
            for name in current.outer:
                outer[name] = host.like(anchor)
                yield from self._parts.scatter(
                    state.outer[name][:] if state else None, outer[name], worker.at_site
                )
        buffers = state.buffers if state else worker.shared.common
        buffers = yield from self.broadcast_statistics(buffers)
        return ReceivedState(history, anchor, outer, buffers)

    # The model's own tensors.

    def with_whole_shards(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns these frozen tensors, with the sharded ones gathered in host memory."""
        full_by_id = self._gather_frozen() if self._frozen_sharded else {}
        return {name: full_by_id.get(id(tensor), tensor) for name, tensor in tensors.items()}

    def write_frozen(self, number: int, full: Tensor | None = None) -> None:
        """Overwrites one of the worker's `frozen` tensors on all ranks, before the first round."""
        worker = self.worker
        named = worker.frozen[number : number + 1]
        tensor = named[0][1]
        with self._calls.on_all_ranks(self.write_frozen, number=number), torch.no_grad():
            if worker.site.size == 1:
                assert full is not None
                local(tensor).detach().copy_(full)
            else:
                parts = self._calls.run(Parts.of(named, worker.site, worker.at_site))
                wholes = None if full is None else [full]
                self._calls.run(parts.scatter(wholes, worker.site.pieces(named), worker.at_site))
                self._calls.run(worker.site.broadcast_in_site([tensor], worker.at_site))

    def accept_frozen(self) -> None:
        """Takes the frozen tensors as they are now for those of the run."""
        with self._calls.on_all_ranks(self.accept_frozen):
            self.worker.writes.frozen.accept()

    def _gather_frozen(self) -> dict[int, Tensor]:
        """Returns on the first rank each frozen sharded tensor in full, by that tensor's `id`."""
        sharded_by_name = dict(self._frozen_sharded)
        full_by_id: dict[int, Tensor] = {}

        def keep(name: str, full: Tensor) -> None:
            sharded = sharded_by_name[name]
            full_by_id[id(sharded)] = nn.Parameter(full.view(sharded.shape), requires_grad=False)

        with self._calls.on_all_ranks(self._gather_frozen):
            self._for_each_frozen(keep)
        return full_by_id

    def _for_each_frozen(self, callback: Callable[[str, Tensor], None]) -> None:
        """Gathers each frozen sharded tensor, and passes it to `callback` on the first rank."""
        worker = self.worker

        def call_with_name(index: int, full: Tensor) -> None:
            name, _ = self._frozen_sharded[index]
            callback(name, full)

        shards = worker.site.pieces(self._frozen_sharded)
        self._calls.run(self._frozen_parts.gather_each(shards, call_with_name, worker.at_site))

    def model(self) -> Tensor:
        """Returns the model's parameters and then its running statistics, as one float32 vector."""
        worker = self.worker
        d = self.sharding.whole.d
        is_first_rank = worker.site.rank == 0
        statistics = statistics_in(worker.shared)
        buffers = host.empty(0)
        if statistics is not None:
            buffers = statistics.with_layers(statistics.changed(statistics.read()))
        with self._calls.on_all_ranks(self.model):
            full = torch.cat([host.empty(d if is_first_rank else 0), buffers])
            params = full[:d] if is_first_rank else None
            self._calls.run(self._parts.gather(worker.params, params, worker.at_site))
        return full

    def write_model(self, full: Tensor | None = None) -> None:
        """Writes a vector as `model` returns it into the model; each rank gets only its shard."""
        worker = self.worker
        d = self.sharding.whole.d
        with self._calls.on_all_ranks(self.write_model):
            shard = host.empty(worker.spans.d)
            params = None if full is None else full[:d]
            self._calls.run(self._parts.scatter(params, shard, worker.at_site))
            worker.write(shard)
        if full is None:
            return
        statistics = statistics_in(worker.shared)
        if statistics is not None:
            statistics.write(full[d:])

    def broadcast_model(self) -> None:
        """Broadcasts each rank's entries and the first rank's statistics. All ranks call this."""
        worker = self.worker
        if worker.site.size > 1:
            statistics = statistics_in(worker.shared)
            if statistics is not None:
                buffers = statistics.with_layers(statistics.changed(statistics.read()))
                statistics.write(self._calls.run(self.broadcast_statistics(buffers)))
        self._calls.run(worker.broadcast_in_site())
