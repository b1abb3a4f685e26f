"""Applies a round's outcome to residual, anchor, outer state and parameters, tile by tile."""

from __future__ import annotations

import signal
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.outcome import Outcome, Tile
from thinwire.algorithm.outer import Average, Evened, Nesterov, Outer, OuterState
from thinwire.base import host
from thinwire.base.flat import Difference, Spans


def apply(
    outcome: Outcome,
    anchor: Tensor,
    outer: Outer,
    held: OuterState,
    params: Difference | None = None,
    share: float = 1.0,
) -> None:
    """Overwrites the outcome's residual, the anchor, the outer state and the parameters.

    Args:
        outcome: what the round has received.
        anchor: (d,) float32.
        outer: the outer step; it must work `by_pieces`.
        held: the outer step's state.
        params: its tensors are set to the new anchor; None leaves the parameters alone.
        share: a factor on the direction that the outer step gets.
    """
    u, ctx = outcome.u, outcome.ctx
    # Kernels cannot read an evened update, so they then write only anchor and parameters.
    apart = params is not None and params.evened is not None and ctx.device == host.CPU
    written = Pending(Difference(anchor, params.tensors)) if params and apart else u
    fused = _kernel(outer, held, ctx.device) if share == 1 and params and written.is_plain else None
    means = _WholeTensors(ctx) if outer.shapes else None
    for tile in outcome.tiles(summed=apart or fused is None):
        if fused is not None and tile.result.is_plain:
            if apart:
                tile.update_residual(u)
            fused(written.piece(tile.low, tile.high).for_kernels(), tile)
            continue
        # The residual first, since u is computed from the old anchor.
        tile.update_residual(u)
        ready = [(tile.low, tile.mean())] if means is None else means.shaped(tile, outer)
        for low, mean in ready:
            at = slice(low, low + len(mean))
            if share != 1:
                mean.mul_(host.float_(share))
            outer.step_in_place(anchor[at], mean, {name: v[at] for name, v in held.items()})
            if params is not None:
                params.write_anchor(at.start, at.stop)
        # Frees this tile's mean before the next one takes memory.
        ready, mean = [], host.empty(0)
    for p in params.tensors if fused and params is not None else ():
        # Kernels write behind torch's back, and a graph that holds the old values must notice.
        torch.autograd.graph.increment_version(p)


def _kernel(
    outer: Outer, held: OuterState, device: torch.device
) -> Callable[[Any, Tile], None] | None:
    """Returns a function that does all of `apply` for a tile in one pass, if this step has one.

    It reads and writes each vector once, which takes a third of the time.
    """
    table = kernels.active(device)
    if type(outer) is Average:
        return lambda u, t: table.apply_updates(u, t.sent, t.updates, t.result.count, outer.lr)
    if type(outer) is Evened:
        return lambda u, t: table.apply_updates(u, t.sent, t.updates, t.result.count, 1.0)
    if type(outer) is Nesterov and device == host.CPU:
        b, lr, mu = held["momentum"], outer.lr, outer.momentum
        return lambda u, t: table.apply_with_momentum(
            u, t.sent, t.updates, t.result.count, lr, b[t.low : t.high], mu
        )
    return None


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
