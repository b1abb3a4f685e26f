"""A round in place: what `one_round` does, bit for bit, without a vector of the model's size.

The exchange receives and checks all frames, and writes nothing. Then the result is applied to
residual, anchor, outer state and parameters, one tile after another.
"""

from __future__ import annotations

import signal
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeGuard

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.one_round import RoundState
from thinwire.base import host
from thinwire.base.flat import Difference, Spans
from thinwire.exchange import Exchange, RoundContext
from thinwire.exchange.outcome import Outcome, Streaming, Tile
from thinwire.outer import Average, Outer, OuterState, shapes_directions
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
    averages = at_once and isinstance(outer, Average)
    means = _WholeTensors(outcome.ctx) if shapes_directions(outer) else None
    for tile in outcome.tiles(summed=not averages):
        if at_once and isinstance(outer, Average) and tile.result.is_plain:
            own = u.piece(tile.low, tile.high).for_kernels()
            assert own is not None
            count = tile.result.count
            kernels.active(device).apply_updates(own, tile.sent, tile.updates, count, outer.lr)
            continue
        tile.update_residual(u)
        ready = [(tile.low, tile.mean())] if means is None else means.shaped(tile, outer)
        for low, mean in ready:
            at = slice(low, low + len(mean))
            outer.step_in_place(delta.anchor[at], mean, {name: v[at] for name, v in held.items()})
            if not late:
                delta.write_anchor(at.start, at.stop)
        # Before the next tile's mean takes memory.
        ready, mean = [], host.empty(0)
    for p in delta.tensors if at_once else ():
        # Kernels write behind torch's back, and a graph that holds the old values must notice.
        torch.autograd.graph.increment_version(p)


class _WholeTensors:
    """Collects the means of tiles until they cover a tensor; holds one tensor at a time."""

    def __init__(self, ctx: RoundContext) -> None:
        self._spans, self._device = ctx.spans, ctx.device
        self._open = host.empty(0)

    def shaped(self, tile: Tile, outer: Outer) -> Iterator[tuple[int, Tensor]]:
        """Yields where each tensor begins that ends in this tile, and its shaped direction."""
        spans, mean, starts = self._spans, tile.mean(), self._spans.offsets
        for t in range(bisect_right(starts, tile.low) - 1, bisect_left(starts, tile.high)):
            low, high = max(starts[t], tile.low), min(starts[t + 1], tile.high)
            whole = mean[low - tile.low : high - tile.low]
            if len(whole) < spans.sizes[t]:
                if low == starts[t]:
                    self._open = host.empty(spans.sizes[t], device=self._device)
                self._open[low - starts[t] : high - starts[t]] = whole
                if high < starts[t + 1]:
                    return
                whole, self._open = self._open, host.empty(0)
            one = Spans(spans.names[t : t + 1], spans.shapes[t : t + 1], spans.shares[t : t + 1])
            outer.shape_direction(whole, one)
            yield starts[t], whole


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
