"""How a worker that was behind, or away, continues from the state of its group."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.ledger import fold
from thinwire.algorithm.one_round import RoundState
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.exchange import ExchangeState
from thinwire.outer import OuterState
from thinwire.replica.worker import Worker
from thinwire.runtime.round import Round
from thinwire.transport import CommCoroutine
from thinwire.wire.body import Reader, as_bytes, as_tensor
from thinwire.wire.frame import HEADER, Address, Kind, seal, unseal

LOG = logging.getLogger("thinwire")
STATE_PART = 0xFFE1
"""The part number of the message that brings a worker the whole state when it is behind."""
HISTORY = 1 << 20
"""The most bytes that the history of a run may have: some ten thousand quorums."""


@dataclass(frozen=True, eq=False)
class StateTransfer:
    """All that a worker that is behind receives.

    Args:
        history: what the group knows of its rounds, as plain data.
        anchor: (d,) float32.
        outer: the outer step's state.
        buffers: (b,) float32, the model's shared buffers.
    """

    history: Any
    anchor: Tensor
    outer: OuterState
    buffers: Tensor

    @staticmethod
    def of(worker: Worker, history: Any) -> StateTransfer:
        """Returns a worker's present state; it shares the worker's tensors."""
        state = worker.state
        return StateTransfer(history, state.anchor, state.outer, worker.shared.common)

    @property
    def max_bytes(self) -> int:
        """The largest size of its frame, in bytes."""
        tensors = (self.anchor, *self.outer.values(), self.buffers)
        return HEADER + 8 + HISTORY + sum(t.numel() * t.element_size() for t in tensors)

    def seal(self, run: int, rank: int) -> bytes:
        """Returns the frame with this state, sent by that rank in that run."""
        meta = json.dumps(self.history).encode()
        tensors = (self.anchor, *(self.outer[name] for name in sorted(self.outer)), self.buffers)
        body = b"".join((len(meta).to_bytes(8, "little"), meta, *map(as_bytes, tensors)))
        return seal(Kind.VECTOR, Address(run, 0, rank, STATE_PART), body)

    def unseal(self, frame: Bytes, run: int, rank: int) -> StateTransfer:
        """Returns the state in a received frame, in the shapes of this one.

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
        anchor = _like(reader, self.anchor, "anchor")
        outer = {name: _like(reader, self.outer[name], name) for name in sorted(self.outer)}
        buffers = _like(reader, self.buffers, "buffers")
        reader.end()
        return StateTransfer(meta, anchor, outer, buffers)


def _like(reader: Reader, like: Tensor, what: str) -> Tensor:
    if like.dtype == torch.float32:
        value = reader.floats(like.numel(), what)
    else:
        raw = as_tensor(reader.take(like.numel() * like.element_size(), what))
        value = raw.view(like.dtype)
    return host.to_device(value.reshape(like.shape), like.device)


def with_local_steps(worker: Worker, round: Round | None) -> ExchangeState:
    """Returns a worker's exchange state, with the steps of a round that it missed in the residual.

    Args:
        worker: is behind, or new.
        round: its round, whose local steps nobody has received; None if it has none.
    """
    held, settings = worker.state.exchange_state, worker.settings
    if round is None:
        return held
    held, entry = fold(settings.exchange, round.learned(), held)
    round.local_steps = 0
    if settings.ledger is not None:
        settings.ledger.book(entry)
    return held


def catch_up(
    worker: Worker, round: Round | None, received: StateTransfer, number: int, held: ExchangeState
) -> CommCoroutine[None]:
    """Gives a worker the group's state, in place of its own round's result if it has a round.

    Args:
        worker: is behind, or new.
        round: its round, or None.
        received: the group's state.
        number: the rounds that this state has done.
        held: the worker's own exchange state from now on; see `with_local_steps`.
    """
    taker = round or worker
    taker.restore(RoundState(received.anchor, held, received.outer, number), received.buffers)
    yield from taker.broadcast_in_site()


def resumed(worker: Worker, saved: RoundState, sent_since: bool, name: str) -> RoundState:
    """Returns the group's state, with a saved residual unless a part of it was sent since.

    Args:
        worker: has joined again, and holds the group's state.
        saved: the state that it had saved.
        sent_since: whether the group has received an update of this worker since.
        name: the worker's, for the log.
    """
    now, residual = worker.state, saved.exchange_state.get("residual")
    if residual is None:
        return now
    if sent_since:
        LOG.warning(
            "%s: its saved residual is of an older round and is dropped: a part of it was sent "
            "since", name,
        )  # fmt: skip
        return now
    return booked(worker, replace(now, exchange_state={**now.exchange_state, "residual": residual}))


def booked(worker: Worker, state: RoundState) -> RoundState:
    """Returns a state that a worker resumes from, after its ledger has noted the residual."""
    if worker.settings.ledger is not None and "residual" in state.exchange_state:
        worker.settings.ledger.start = host.to_cpu(state.exchange_state["residual"]).double()
    return state
