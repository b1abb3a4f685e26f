"""Gives a script the whole step's loss if it reads one before the backward pass.

`item()`, `float()`, `detach()`, `isnan()` and comparisons then query the other machines, so that
all take the same branch. A loss that is read after the backward pass needs no query: see values.py.

A *part* is this machine's samples or micro-batches of a step. Scalars are matched by the order of
their reads, so all machines are assumed to read the same scalars in the same order.
"""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from threading import current_thread, main_thread
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import in_backward, is_capturing
from thinwire.script.join_mode.split.addends import watch_sums
from thinwire.script.join_mode.split.divisors import LossDivisors
from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.methods import patch_function, patch_scalars
from thinwire.script.join_mode.split.other_parts import OtherParts, weighted_mean
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.scalars import ScalarPart, whole_scalar
from thinwire.script.join_mode.split.script_frames import is_of_library
from thinwire.script.join_mode.split.terms import LossGraph

TESTS = ("isnan", "isinf", "isfinite")
COMPARISONS = ("__gt__", "__ge__", "__lt__", "__le__")
MAX_READS = 8
"""The maximum number of scalars that get their whole-step value before one backward pass."""
COMPARED_PASSES = 4
"""The number of initial passes whose loss factors are compared, which synchronizes with the GPU."""
_HAS_HAD_PASS = "thinwire.has_had_pass"
_WHOLE = "thinwire.whole"
"""Keys in the metadata of autograd's nodes, which keep no graph alive."""


def _is_called_by_library() -> bool:
    """Returns whether a library, rather than the script, is reading the scalar.

    Such reads are ignored: a trainer detaches every loss, and bases its decisions on its metrics.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame is not None and is_of_library(frame)


class LossReads:
    """Intercepts the loss scalars that a script reads during one part of a step.

    `StepSplitter` calls `part_begins` for each part, and `pass_begins` before each backward pass.

    Args:
        other_parts: queries the machines that compute the other parts.
        present_part: returns this machine's current part and whether it counts toward the step, or
            None during an evaluation.
        names: identifies loss terms across machines.
    """

    def __init__(
        self,
        other_parts: OtherParts,
        present_part: Callable[[], tuple[StepPart, bool] | None],
        names: TermNames | None = None,
    ) -> None:
        self._other_parts = other_parts
        self._present_part = present_part
        self._is_watching = False
        self._passes = 0
        self._compared_passes = 0
        self._factors: list[float] = []
        self._may_feed_loss = False
        self._reads = 0
        # Both are keyed by a read's number since the last backward pass or the part's start.
        self._earlier_values: defaultdict[int, list[float]] = defaultdict(list)
        self._divisors: defaultdict[int, LossDivisors] = defaultdict(
            partial(LossDivisors, names=names)
        )

    def part_begins(self) -> None:
        """Resets the state before the script gets a part, and patches `Tensor` if needed."""
        self._passes = 0
        self._reads = 0
        self._earlier_values.clear()
        if self._other_parts.shares_losses and not self._is_watching:
            self._is_watching = True
            for name in ("item", "__float__", "detach"):
                patch_scalars(name, self._read)
            for name in (*TESTS, *COMPARISONS):
                patch_scalars(name, self._test)
            for name in TESTS:
                patch_function(name, self._test)

    def pass_begins(self, graph: LossGraph) -> None:
        """Marks the scalars of a loss, just before its backward pass."""
        self._compare_factors(graph)
        self._passes += 1
        self._reads = 0
        for node in graph.scalars:
            node.metadata[_HAS_HAD_PASS] = True

    def _compare_factors(self, graph: LossGraph) -> None:
        """Detects a loss that is scaled by a value the script may have read, like `loss.item()`."""
        if self._compared_passes >= COMPARED_PASSES:
            return
        self._compared_passes += 1
        values = (float(factor.value) for term in graph.terms for factor in term.factors)
        factors = [value for value in values if not value.is_integer()]  # Integers are counts.
        self._may_feed_loss |= self._passes > 0 and factors != self._factors
        self._factors = factors

    def _read(self, method: Any, scalar: Tensor) -> Any:
        local_value = method(scalar)
        if torch.compiler.is_compiling() or scalar.grad_fn is None or _is_called_by_library():
            return local_value
        whole = self._whole_step_value(scalar)
        if whole is None:
            return local_value
        return torch.full_like(local_value, whole) if isinstance(local_value, Tensor) else whole

    def _test(self, method: Any, scalar: Tensor, *operands: Any) -> Any:
        if torch.compiler.is_compiling() or scalar.grad_fn is None or _is_called_by_library():
            return method(scalar, *operands)
        present = self._present_part()
        # Micro-batches keep their own loss, which is what a single machine would test.
        whole: float | None = None
        if present:
            part, _ = present
            whole = self._whole_step_value(scalar) if part.samples else None
        return method(scalar if whole is None else torch.full_like(scalar, whole), *operands)

    def _whole_step_value(self, scalar: Tensor) -> float | None:
        """Returns the whole step's value of a scalar; None if the local value should be used."""
        node: Any = scalar.grad_fn
        if not self._other_parts.shares_losses or _has_had_pass(node):
            return None
        if _WHOLE not in node.metadata:
            node.metadata[_WHOLE] = self._query_whole_value(scalar)
        whole: float | None = node.metadata[_WHOLE]
        return whole

    def _query_whole_value(self, scalar: Tensor) -> float | None:
        """Asks the other machines for a loss's value; None if the local value should be used."""
        may_ask = current_thread() is main_thread() and not (in_backward() or is_capturing())
        present = self._present_part() if may_ask and scalar.is_floating_point() else None
        if present is None or self._reads >= MAX_READS:
            return None
        graph = LossGraph(scalar)
        if not graph.is_of_samples or any(map(_has_had_pass, graph.scalars)):
            return None
        part, counts = present
        query = self._value_for_batch if part.samples else self._value_for_micro_batch
        self._reads += 1
        return query(graph, scalar.data.item(), part, part.fraction if counts else 0.0)

    def _value_for_batch(
        self, graph: LossGraph, value: float, part: StepPart, fraction: float
    ) -> float | None:
        samples = part.samples
        whole = round(samples / part.fraction)
        divisors = self._divisors[self._reads]
        watch_sums()  # If a later loss has a term that another part lacks, its value is needed.
        report = divisors.of_value(graph, value, samples, whole)
        if self._passes and abs(report.rest + sum(report.values) - value) > 0.01 * abs(value):
            return None  # The scalar has a sum, which may be over other samples, as in validation.
        parts = [*map(ScalarPart.of, self._other_parts.rows("loss", report.numbers(), fraction))]
        return whole_scalar(parts) if parts else None

    def _value_for_micro_batch(
        self, graph: LossGraph, value: float, part: StepPart, fraction: float
    ) -> float | None:
        """Returns a value for the last micro-batch's scalar, or None to use the local value.

        The value compensates for the earlier micro-batches, so that their mean is the whole step's.
        """
        values = self._earlier_values[self._reads]
        earlier_sum = sum(values)
        values.append(value)
        # A single machine would scale a micro-batch's loss by that micro-batch's own value.
        if self._passes + 1 != part.passes or self._may_feed_loss:
            return None
        numbers = [float(part.weight), (earlier_sum + value) / len(values)]
        rows = self._other_parts.rows(f"loss {graph.kind}", numbers, fraction)
        if not rows:
            return None
        weights, means = zip(*rows, strict=True)
        mean = weighted_mean(means, weights)
        return len(values) * mean - earlier_sum if math.isfinite(earlier_sum) else mean


def _has_had_pass(node: Any) -> bool:
    """Returns whether a scalar's node belongs to a loss whose backward pass has begun."""
    return _HAS_HAD_PASS in node.metadata
