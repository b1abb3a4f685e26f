"""Gives a script the whole step's loss if it reads one before the backward pass.

`item()` and `float()` then ask the other machines. A loss that is read after that pass needs no
question: see values.py.
"""

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import Any

import torch
from torch import Tensor

from thinwire.internals.torch import in_backward
from thinwire.script.joined.split.divisors import LossDivisors
from thinwire.script.joined.split.others import OtherParts, weighted_mean
from thinwire.script.joined.split.part import StepPart
from thinwire.script.joined.split.terms import LossGraph

MAX_READS = 8
"""So many scalars are made whole before one backward pass."""
_HAS_HAD_PASS = "thinwire"


class LossReads:
    """The scalars that a script reads of one part of a step.

    Args:
        others: have the other parts.
        present_part: returns this machine's, and whether it counts; None while nothing trains.
    """

    def __init__(
        self, others: OtherParts, present_part: Callable[[], tuple[StepPart, bool] | None]
    ) -> None:
        self._others = others
        self._present_part = present_part
        self._is_watching = False
        self._passes = 0
        # The graph's last node, and the whole value, of each scalar since the last pass.
        self._known: dict[object, float] = {}
        self._earlier: defaultdict[int, list[float]] = defaultdict(list)
        self._divisors: defaultdict[int, LossDivisors] = defaultdict(LossDivisors)

    def part_begins(self) -> None:
        """Runs before the script gets a part."""
        self._passes = 0
        self._known = {}
        self._earlier.clear()
        if self._others.group and not self._is_watching:
            self._is_watching = True
            for name in ("item", "__float__"):
                setattr(Tensor, name, self._reader(getattr(Tensor, name)))

    def pass_begins(self, graph: LossGraph) -> None:
        """Runs before the backward pass of a loss."""
        self._passes += 1
        self._known = {}
        for node in graph.scalars if self._is_watching else ():
            node.metadata[_HAS_HAD_PASS] = True

    def _reader(self, read: Callable[[Tensor], float]) -> Callable[[Tensor], float]:
        @functools.wraps(read)
        def whole_or_own(tensor: Tensor) -> float:
            own = read(tensor)
            if type(tensor) is not Tensor or torch.compiler.is_compiling() or not tensor.grad_fn:
                return own
            return self._whole(tensor, own)

        return whole_or_own

    def _whole(self, scalar: Tensor, own: float) -> float:
        if not self._others.group or _has_had_pass(scalar.grad_fn):
            return own
        if scalar.grad_fn in self._known:
            return self._known[scalar.grad_fn]
        may_ask = current_thread() is main_thread() and not in_backward()
        present = self._present_part() if may_ask and isinstance(own, float) else None
        if present is None or len(self._known) >= MAX_READS:
            return own
        graph = LossGraph(scalar)
        if not graph.is_of_samples or any(map(_has_had_pass, graph.scalars)):
            return own
        part, counts = present
        ask = self._of_micro_batch if part.shape is None else self._of_batch
        self._known[scalar.grad_fn] = ask(graph, own, part, part.fraction * counts)
        return self._known[scalar.grad_fn]

    def _of_batch(self, graph: LossGraph, own: float, part: StepPart, fraction: float) -> float:
        assert part.shape is not None
        samples = part.shape.samples
        whole = round(samples / part.fraction)
        divisor, scale = self._divisors[len(self._known)].of_value(graph, samples, whole)
        numbers = [samples, math.nan if divisor is None else divisor, scale * own]
        rows = self._others.rows(f"loss {graph.kind}", numbers, fraction)
        if not rows:
            return own
        all_samples, divisors, values = zip(*rows, strict=True)
        return weighted_mean(values, all_samples if any(map(math.isnan, divisors)) else divisors)

    def _of_micro_batch(
        self, graph: LossGraph, own: float, part: StepPart, fraction: float
    ) -> float:
        """The last one makes up for the earlier ones, so that their mean is the whole step's."""
        values = self._earlier[len(self._known)]
        before = sum(values)
        values.append(own)
        if self._passes + 1 != part.passes:
            return own
        numbers = [float(part.weight), (before + own) / len(values)]
        rows = self._others.rows(f"loss {graph.kind}", numbers, fraction)
        if not rows:
            return own
        weights, means = zip(*rows, strict=True)
        mean = weighted_mean(means, weights)
        return len(values) * mean - before if math.isfinite(before) else mean


def _has_had_pass(node: Any) -> bool:
    return _HAS_HAD_PASS in node.metadata
