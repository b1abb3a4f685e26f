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
    outer_state: OuterState,
    params: Difference | None = None,
    share: float = 1.0,
) -> None:
    """Overwrites the outcome's residual, the anchor, the outer state and the parameters.

    Args:
        outcome: the updates that the round has received.
        anchor: (d,) float32.
        outer: the outer step, whose `by_pieces` must be True.
        outer_state: the outer step's state.
        params: holds the parameters to set to the new anchor; None leaves them unchanged.
        share: a factor on the direction that the outer step gets.
    """
    u, ctx = outcome.u, outcome.ctx
    # Kernels cannot read an orthogonalized update, so they then write only anchor and parameters.
    separate_residual = params is not None and params.evened is not None and ctx.device == host.CPU
    written = Pending(Difference(anchor, params.tensors)) if params and separate_residual else u
    fused = (
        _fused_kernel(outer, outer_state, ctx.device)
        if share == 1 and params and written.is_plain
        else None
    )
    means = _WholeTensors(ctx) if outer.shapes else None
    for tile in outcome.tiles(summed=separate_residual or fused is None):
        if fused is not None and tile.result.is_plain:
            if separate_residual:
                tile.update_residual(u)
            fused(written.piece(tile.low, tile.high).for_kernels(), tile)
            continue
        # Update the residual first, since u is computed from the old anchor.
        tile.update_residual(u)
        ready = [(tile.low, tile.mean())] if means is None else means.shaped(tile, outer)
        for low, mean in ready:
            elements = slice(low, low + len(mean))
            if share != 1:
                mean.mul_(host.float_(share))
            outer.step_in_place(
                anchor[elements], mean, {name: v[elements] for name, v in outer_state.items()}
            )
            if params is not None:
                params.write_anchor(elements.start, elements.stop)
        # Frees this tile's mean before the next one takes memory.
        ready, mean = [], host.empty(0)
    for p in params.tensors if fused and params is not None else ():
        # Autograd does not see a kernel's writes, but a graph that saved the old values must.
        torch.autograd.graph.increment_version(p)


def _fused_kernel(
    outer: Outer, outer_state: OuterState, device: torch.device
) -> Callable[[Any, Tile], None] | None:
    """Returns a function that does all of `apply` for a tile in one loop; None if there is none.

    The function reads and writes each vector once, which takes a third of the time.
    """
    table = kernels.active(device)
    if type(outer) is Average:
        return lambda u, t: table.apply_updates(u, t.sent, t.updates, t.result.count, outer.lr)
    if type(outer) is Evened:
        return lambda u, t: table.apply_updates(u, t.sent, t.updates, t.result.count, 1.0)
    if type(outer) is Nesterov and device == host.CPU:
        b, lr, mu = outer_state["momentum"], outer.lr, outer.momentum
        return lambda u, t: table.apply_with_momentum(
            u, t.sent, t.updates, t.result.count, lr, b[t.low : t.high], mu
        )
    return None


class _WholeTensors:
    """Collects the means of tiles until they cover a tensor; holds one tensor at a time."""

    def __init__(self, ctx: RoundContext) -> None:
        self._spans, self._device = ctx.spans, ctx.device
        self._partial_tensor = host.empty(0)

    def shaped(self, tile: Tile, outer: Outer) -> Iterator[tuple[int, Tensor]]:
        """Yields the offset and the shaped direction of each tensor that ends in this tile."""
        spans, mean, starts = self._spans, tile.mean(), self._spans.offsets
        for t in range(bisect_right(starts, tile.low) - 1, bisect_left(starts, tile.high)):
            low, high = max(starts[t], tile.low), min(starts[t + 1], tile.high)
            direction = mean[low - tile.low : high - tile.low]
            if len(direction) < spans.sizes[t]:
                if low == starts[t]:
                    self._partial_tensor = host.empty(spans.sizes[t], device=self._device)
                self._partial_tensor[low - starts[t] : high - starts[t]] = direction
                if high < starts[t + 1]:
                    return
                direction, self._partial_tensor = self._partial_tensor, host.empty(0)
            tensor_spans = Spans(
                spans.names[t : t + 1], spans.shapes[t : t + 1], spans.shares[t : t + 1]
            )
            outer.shape_direction(direction, tensor_spans)
            yield starts[t], direction


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defers Ctrl-C until the body of the `with` statement has ended."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    interrupted_frames = []
    signal.signal(signal.SIGINT, lambda number, frame: interrupted_frames.append(frame))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        for frame in interrupted_frames:
            handler(signal.SIGINT, frame)
