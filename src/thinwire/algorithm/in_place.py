"""A round in place: what `one_round` does, bit for bit, without a vector of the model's size.

The exchange receives and checks all frames, and writes nothing. Then the result is applied to
residual, anchor, outer state and parameters, one tile after another.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeGuard

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.one_round import RoundState
from thinwire.base.flat import Difference
from thinwire.exchange import Exchange, RoundContext
from thinwire.exchange.outcome import Outcome, Streaming
from thinwire.outer import Average, Outer, OuterState
from thinwire.transport.base import CommCoroutine


def fits(exchange: Exchange, outer: Outer) -> TypeGuard[Streaming]:
    """Returns whether rounds of these settings can run in place.

    A subclass that has its own `round`, or only its own `step`, must get the whole vectors.
    """
    streams = isinstance(exchange, Streaming) and type(exchange).round is Streaming.round
    return streams and "step_in_place" in vars(type(outer))


def receive(
    state: RoundState,
    params: Sequence[Tensor],
    exchange: Streaming,
    outer: Outer,
    ctx: RoundContext,
    late: bool = False,
) -> CommCoroutine[Callable[[], None]]:
    """Runs the communication of a round, and returns the function that applies it.

    Args:
        state: what the last round has left; that function overwrites its vectors.
        params: the worker's parameters after its local steps; it sets them to the new anchor.
        exchange: how workers send updates to each other.
        outer: how the anchor moves.
        ctx: rank, N, round, key and compressor.
        late: whether `params` are copies that are needed later, and so are only read.

    Raises:
        NonFiniteError, FrameError: the round failed, and nothing was written.
    """
    delta = Difference(state.anchor, params)
    outcome = yield from exchange.receive(
        exchange.feedback.unsent(delta, state.exchange_state), ctx
    )
    return partial(_apply, outcome, delta, outer, state.outer, late)


def _apply(outcome: Outcome, delta: Difference, outer: Outer, held: OuterState, late: bool) -> None:
    u, device = outcome.u, outcome.ctx.device
    plain = (
        p.dtype == torch.float32 and p.device == device and p.is_contiguous() for p in delta.tensors
    )
    # The usual case has a kernel of its own, which reads and writes each vector once.
    at_once = not late and not u.is_halved and all(plain)
    for tile in outcome.tiles(summed=not (at_once and isinstance(outer, Average))):
        at = slice(tile.low, tile.high)
        if at_once and isinstance(outer, Average) and tile.result.is_plain:
            own = u.piece(tile.low, tile.high).for_kernels()
            assert own is not None
            count = tile.result.count
            kernels.active(device).apply_updates(own, tile.sent, tile.updates, count, outer.lr)
            continue
        tile.update_residual(u)
        outer.step_in_place(
            delta.anchor[at], tile.mean(), {name: v[at] for name, v in held.items()}
        )
        if not late:
            delta.write_anchor(tile.low, tile.high)
    for p in delta.tensors if at_once else ():
        # Kernels write behind torch's back, and a graph that holds the old values must notice.
        torch.autograd.graph.increment_version(p)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Holds Ctrl-C back until the body of a `with` statement has ended."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    pressed = []
    signal.signal(signal.SIGINT, lambda number, frame: pressed.append(frame))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        for frame in pressed:
            handler(signal.SIGINT, frame)
