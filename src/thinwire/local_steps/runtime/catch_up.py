"""How a worker that was behind, or away, continues from the state of its group."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.compress.pending import RESIDUAL_PART, rounded
from thinwire.algorithm.exchange import Feedback
from thinwire.algorithm.in_place import uninterrupted
from thinwire.algorithm.ledger import fold
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.outer import OuterState
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, header, unseal
from thinwire.algorithm.serialization.reader import Floats, Reader, as_tensor
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine

STATE_PART = 0xFFE1
"""The part number of the message that brings a worker the whole state when it is behind."""
HISTORY = 1 << 20
"""The maximum size in bytes of a run's history, which is enough for some ten thousand quorums."""


@dataclass(frozen=True, eq=False)
class StateTransfer:
    """The state that is sent to a worker that is behind.

    Args:
        history: the group's record of its rounds, as plain data.
        anchor: (d,) float32, the global model.
        outer: the outer step's state.
        buffers: (b,) float32, the model's shared buffers.
    """

    history: Any
    anchor: Tensor
    outer: OuterState
    buffers: Tensor

    @staticmethod
    def of(worker: Worker, history: Any) -> StateTransfer:
        """Returns a worker's current state, without copying its tensors."""
        state, history = worker.state, {**history, **worker.monitor.to_json()}
        return StateTransfer(history, state.anchor, state.outer, worker.shared.common)

    @property
    def max_bytes(self) -> int:
        """The maximum size of this state's frame, in bytes."""
        tensors = (self.anchor, *self.outer.values(), self.buffers)
        return HEADER + 8 + HISTORY + sum(t.numel() * t.element_size() for t in tensors)

    def pieces(self, run: int, rank: int) -> tuple[Bytes, ...]:
        """Returns this state's frame in pieces; host tensors are not copied."""
        meta = json.dumps(self.history).encode()
        tensors = (self.anchor, *(self.outer[name] for name in sorted(self.outer)), self.buffers)
        body: list[Bytes] = [len(meta).to_bytes(8, "little"), meta, *map(host.bytes_of, tensors)]
        return header(Kind.VECTOR, Address(run, 0, rank, STATE_PART), tuple(body)), *body

    def seal(self, run: int, rank: int) -> bytes:
        """Returns this state's frame, as sent by `rank` in the run with fingerprint `run`."""
        host.make_room()
        return b"".join(self.pieces(run, rank))

    def unseal(self, frame: Bytes, run: int, rank: int) -> ReceivedState:
        """Decodes a received frame into a state with the same shapes as this one.

        Raises:
            FrameError: the frame is truncated or altered, or holds another model.
        """
        _, body = unseal(frame, Address(run, 0, rank, STATE_PART), Kind.VECTOR)
        reader = Reader(body, f"frame from rank {rank}, its state")
        n = int.from_bytes(reader.take(8, "length"), "little")
        try:
            meta = json.loads(bytes(reader.take(n, "history")))
        except (ValueError, RecursionError):
            reader.fail("its history is not JSON")
        anchor = reader.many_floats(len(self.anchor), "anchor")
        outer = {name: _like(reader, self.outer[name], name) for name in sorted(self.outer)}
        buffers = reader.floats(len(self.buffers), "buffers")
        reader.end()
        return ReceivedState(meta, anchor, outer, host.to_device(buffers, self.buffers.device))


@dataclass(frozen=True, eq=False)
class ReceivedState:
    """A `StateTransfer` that has arrived and is valid; long vectors may still be in the frame."""

    history: Any
    anchor: Floats | Tensor
    outer: dict[str, Floats | Tensor]
    buffers: Tensor

    def into(self, state: RoundState, overwrite: bool) -> RoundState:
        """Returns `state` with the received anchor and outer state.

        Args:
            state: the worker's own state.
            overwrite: whether to reuse the memory of its vectors, as in-place rounds do.
        """

        def read(new: Floats | Tensor, old: Tensor) -> Tensor:
            place = old if overwrite else host.like(old)
            return new.copy_to(place) if isinstance(new, Floats) else place.copy_(new)

        outer = {
            name: read(new, state.outer[name]) if isinstance(new, Floats) else new
            for name, new in self.outer.items()
        }
        return replace(state, anchor=read(self.anchor, state.anchor), outer=outer)


def _like(reader: Reader, like: Tensor, what: str) -> Floats | Tensor:
    if like.dtype == torch.float32:
        if like.dim() == 1:
            return reader.many_floats(len(like), what)
        value = reader.floats(like.numel(), what)
    else:
        raw = as_tensor(reader.take(like.numel() * like.element_size(), what))
        value = raw.view(like.dtype)
    return host.to_device(value.reshape(like.shape), like.device)


def catch_up(
    worker: Worker,
    round: Round | None,
    received: ReceivedState,
    number: int,
    settle: Callable[[Tensor | None], None] | None = None,
) -> CommCoroutine[None]:
    """Gives a worker the group's state; the local steps of its round go into its residual.

    Args:
        worker: the worker that is behind, or new.
        round: the worker's round, whose local steps nobody has received; None if it has none.
        received: the group's state.
        number: the number of rounds that the received state has completed.
        settle: may correct the residual in place, after the local steps were added to it.
    """
    settings, kept = worker.settings, worker.state.exchange_state.get("residual")
    # A script that catches Ctrl-C and saves must not find its local steps in the residual, too.
    with uninterrupted(), worker.lock:
        residual = None if kept is None else kept.float()
        if round is not None:
            _keep_local_steps(worker, round, residual)
        if settle is not None:
            settle(residual)
        if kept is not None and residual is not None and residual is not kept:
            kept.copy_(rounded(residual, worker.key(number).of_part(RESIDUAL_PART + 1)))
            if settings.ledger is not None:
                settings.ledger.forget(residual - kept)
        state = replace(worker.state, round=number)
        read = partial(
            received.into, state, settings.exchange.in_place and settings.outer.by_pieces
        )
        if round is None:
            worker.restore(read(), received.buffers)
        else:
            round.restore(read, received.buffers)
    yield from (round or worker).broadcast_in_site()
    yield from worker.monitor.catch_up(received.history, worker.anchor, worker.site, worker.at_site)


def apply_own_update(worker: Worker, round: Round, buffers: Tensor) -> CommCoroutine[None]:
    """Ends a round without other workers: the whole update and the residual move the anchor."""
    with uninterrupted(), worker.lock:
        kept = worker.state.exchange_state["residual"]
        residual = kept.float()
        _keep_local_steps(worker, round, residual)

        def moved() -> RoundState:
            worker.anchor.sub_(residual)
            kept.zero_()
            return replace(worker.state, round=worker.round + 1)

        round.restore(moved, buffers)
    worker.monitor.forget()
    yield from round.broadcast_in_site()


def _keep_local_steps(worker: Worker, round: Round, residual: Tensor | None) -> None:
    """Adds a round's update to the residual, in place; without a residual the update is lost."""
    settings, learned = worker.settings, round.learned()
    if settings.ledger is not None:
        settings.ledger.book(fold(settings.exchange, learned[:], worker.state.exchange_state)[1])
    if residual is not None:
        feedback = getattr(settings.exchange, "feedback", Feedback())
        feedback.unsent(learned, {"residual": residual}).keep_unsent()
    round.forget_local_steps()


def resumed(worker: Worker, saved: RoundState, sent_since: bool, name: str) -> RoundState:
    """Returns the group's state, with a saved residual unless a part of it was sent since.

    Args:
        worker: a worker that has rejoined, and holds the group's state.
        saved: the state that the worker had saved.
        sent_since: whether the group has received an update of this worker since.
        name: the worker's name, for the log.
    """
    now, residual = worker.state, saved.exchange_state.get("residual")
    if residual is None:
        return now
    if sent_since:
        if worker.site.rank == 0:
            log_warning(
                "partial-resume",
                "%s: its saved residual is of an older round and is dropped: a part of it was "
                "sent since", name,
            )  # fmt: skip
        return now
    return booked(worker, replace(now, exchange_state={**now.exchange_state, "residual": residual}))


def booked(worker: Worker, state: RoundState) -> RoundState:
    """Records the residual of a resumed state in the worker's ledger, and returns the state."""
    if worker.settings.ledger is not None and "residual" in state.exchange_state:
        worker.settings.ledger.start = host.to_cpu(state.exchange_state["residual"]).double()
    return state
