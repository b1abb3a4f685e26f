"""Checks that the parts of a batch have the gradients that they have in the whole batch.

The batch's rows are divided into two parts. The head runs as recorded, and then with other values
in one part. The gradient for the other part's rows must stay the same, apart from the divisor of
each mean, by which a split step weights its parts. Those divisors must add up.

The shapes, the labels and the random numbers are equal in all passes, and no layer runs. So neither
dropout nor BatchNorm adds noise, and the tolerance is that of a single rounding.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.operations import outside_transforms
from thinwire.script.join_mode.split.at_model.state import generators_of, seeded
from thinwire.script.join_mode.split.loss_check.head import Head, Role, Value
from thinwire.script.join_mode.split.terms import LossGraph, Term
from thinwire.script.join_mode.watch.generators import host_states, set_host_states

MIN_TOLERANCE = 1e-5
NOISE_FACTOR = 3.0
"""A gradient may change this many times as much as between two equal passes on a GPU."""
DIVISOR_TOLERANCE = 1e-3
MAX_VALUE = 1e4
"""A larger value is a mask, or would overflow in float16."""
MIN_TRIALS = 3
TRIALS_OF_SMALL_HEAD = 12
SMALL_HEAD = 1 << 18
"""A head with at most this many elements in its inputs gets more trials. One trial may miss a
coupling that only selects samples, since the other values may select the same ones."""
PARTS = (0, 1)


class Unchecked(Exception):
    """A head cannot be repeated, so nothing is known about its loss. The text says why."""


class _Rows(NamedTuple):
    """The dimension of a tensor that has its rows, and the indices of each part's rows in it."""

    dim: int
    of_part: Sequence[Tensor]


class _Repeat(NamedTuple):
    """The gradient for each input that has rows, and the divisor of each term of the loss."""

    gradients: dict[Value, Tensor]
    divisors: list[float]


def parts_add_up(head: Head, samples: int) -> bool:
    """Returns whether a loss treats each of its samples by itself, and leaves no trace.

    Raises:
        Unchecked: the check is not possible.
    """
    if any(value.role is Role.UNKNOWN for value in head.inputs):
        raise Unchecked("some of it is computed outside Python")
    rows = _rows_of_inputs(head.inputs, samples)
    if not any(value.requires_grad for value in rows):
        return True  # Such a loss is a penalty on the weights.
    states = host_states()
    try:
        with outside_transforms(), torch.enable_grad():
            # A head may have used the number of elements that a mask selects as a constant.
            with suppress(RuntimeError, IndexError, ValueError):
                return _Repeats(head, rows, samples, keeps_choices=False).add_up()
            return _Repeats(head, rows, samples, keeps_choices=True).add_up()
    except Exception as error:
        raise Unchecked(f"it fails for other outputs ({type(error).__name__})") from error
    finally:
        set_host_states(states)


def _rows_of_inputs(inputs: Sequence[Value], samples: int) -> dict[Value, _Rows]:
    """Returns the rows of the inputs that are to get other values."""
    rows: dict[Value, _Rows] = {}
    ragged: dict[Value, _Rows] = {}
    for value in inputs:
        shape = (samples,) if value.role is Role.MEAN else value.shape
        is_real = value.content is not None and value.content.is_floating_point()
        if value.role is Role.DATA:
            # A matrix may hold keys, or a label for each pair of samples.
            has_keys = is_real and len(shape) > 1 and samples in shape[:2]
            if has_keys or shape[:2] == (samples, samples):
                rows[value] = _Rows(shape.index(samples), _regular_parts(samples, samples))
        elif value.role is Role.WEIGHT or not (is_real and shape):
            continue
        elif samples in shape[: 2 if len(shape) > 2 else 1]:  # A sequence may have time first.
            rows[value] = _Rows(shape.index(samples), _regular_parts(samples, samples))
        elif shape[0] % samples == 0:
            rows[value] = _Rows(0, _regular_parts(shape[0], samples))
        else:
            ragged[value] = _Rows(0, _distant_parts(shape[0]))
    return rows if any(value.requires_grad for value in rows) else rows | ragged


def _regular_parts(length: int, samples: int) -> list[Tensor]:
    """Divides a dimension that has the same number of entries for each sample.

    A sample's entries may follow each other, as tokens do, or be a batch apart, as views are. So an
    entry is in a part only if both orders put it there.
    """
    # The parity of a number's bits parts many pairs at any distance, unlike a half or a stride.
    part_of_sample = host.ints([sample.bit_count() % 2 for sample in range(samples)])
    adjacent = part_of_sample.repeat_interleave(length // samples)
    apart = part_of_sample.repeat(length // samples)
    return [((adjacent == part) & (apart == part)).nonzero()[:, 0] for part in PARTS]


def _distant_parts(length: int) -> list[Tensor]:
    """Returns the first and the last quarter of a dimension, such as the nodes of some graphs."""
    quarter = -(-length // 4) if length > 1 else 0
    indices = torch.arange(length, device=host.CPU)
    return [indices[:quarter], indices[length - quarter :]]


class _Repeats:
    """Runs a head forward and backward, with other values in some parts."""

    def __init__(
        self, head: Head, rows: dict[Value, _Rows], samples: int, keeps_choices: bool
    ) -> None:
        self._head = head
        self._keeps_choices = keeps_choices
        self._rows = rows
        self._samples = samples
        self._ranges = {value: _range_of(value) for value in rows}
        self._tolerance = MIN_TOLERANCE
        self._seed_of_loss: Tensor | None = None

    def add_up(self) -> bool:
        whole = self._run(changed=())
        divisors = []
        is_small = sum(math.prod(value.shape) for value in self._head.inputs) <= SMALL_HEAD
        for trial in range(TRIALS_OF_SMALL_HEAD if is_small else MIN_TRIALS):
            part = trial % 2
            other = self._run([1 - part], whole.divisors, draw=trial // 2)
            if not all(self._is_same(value, part, whole, other) for value in whole.gradients):
                return False
            divisors += [other.divisors] if trial < len(PARTS) else []
        if divisors == [whole.divisors] * len(PARTS):
            return True
        # A divisor that depends on the outputs, such as a count of sure samples, must be a sum.
        terms = zip(whole.divisors, self._run(changed=PARTS).divisors, *divisors, strict=True)
        tolerance = max(DIVISOR_TOLERANCE, self._tolerance)
        return all(
            # A divisor of 1 may be a guard against an empty part, as in `max(count, 1)`.
            1 in (a, b, c, d) or not abs(a + b - c - d) > tolerance * abs(a + b)
            for a, b, c, d in terms
        )

    def _is_same(self, value: Value, part: int, whole: _Repeat, other: _Repeat) -> bool:
        dim, of_part = self._rows[value]
        indices = of_part[part].to(value.device)
        expected = whole.gradients[value].index_select(dim, indices).float()

        def error_of(repeat: _Repeat) -> float:
            found = repeat.gradients[value].index_select(dim, indices).float()
            return float((found - expected).nan_to_num_(0, 0, 0).norm())

        excess = error_of(other) - self._tolerance * float(expected.nan_to_num(0, 0, 0).norm())
        # A comparison with NaN is false, so an overflow proves nothing.
        return not (excess > 0 and excess > NOISE_FACTOR * error_of(self._run(changed=())))

    def _run(
        self, changed: Collection[int], whole_divisors: Sequence[float] = (), draw: int = 0
    ) -> _Repeat:
        """Runs the head.

        Args:
            changed: the parts that get other values.
            whole_divisors: the divisors to which the terms' gradients are scaled.
            draw: selects the other values. An odd number mirrors those of the number before it.
        """
        leaves = {value: self._changed(value, changed, draw) for value in self._rows}
        with_grad = {v: leaf.requires_grad_() for v, leaf in leaves.items() if v.requires_grad}
        with ExitStack() as stack:
            for device in {value.device for value in self._head.inputs}:
                stack.enter_context(seeded(generators_of(device), 0))
                if torch.amp.is_autocast_available(device.type):  # type: ignore[attr-defined, unused-ignore]
                    stack.enter_context(torch.autocast(device.type, enabled=False))
            inputs = {value: _own_input(value, leaves.get(value)) for value in self._head.inputs}
            loss = self._head.run(inputs, self._keeps_choices)
            if loss.grad_fn is None:
                return _Repeat({}, [])
            terms = LossGraph(loss).terms
            divisors = [*map(_divisor_of, terms)]
            for term, own, whole in zip(terms, divisors, whole_divisors, strict=False):
                if own and whole and own != whole:
                    term.node.register_prehook(partial(_scale, own / whole))
                    self._allow_for_rounding(leaves.values())
            if self._seed_of_loss is None:  # A scaler's factor might overflow the gradients.
                self._seed_of_loss = 1 / loss.data.abs().nan_to_num(1, 1).clamp(min=1)
            grad = inspect.unwrap(torch.autograd.grad)  # This is no pass of the script.
            grads = grad(loss, [*with_grad.values()], self._seed_of_loss, materialize_grads=True)
        return _Repeat(dict(zip(with_grad, grads, strict=True)), divisors)

    def _allow_for_rounding(self, tensors: Iterable[Tensor]) -> None:
        """Widens the tolerance, since the gradients of these tensors get another factor."""
        roundings = (2 * torch.finfo(t.dtype).eps for t in tensors if t.requires_grad)
        self._tolerance = max([self._tolerance, *roundings])

    def _changed(self, value: Value, parts: Collection[int], draw: int) -> Tensor:
        """Returns a copy of an input, with other values in some parts."""
        assert value.content is not None
        tensor = value.content.to(value.device)
        tensor = (tensor.expand(self._samples) if value.role is Role.MEAN else tensor).clone()
        dim, of_part = self._rows[value]
        seed = len(PARTS) * ([*self._rows].index(value) + draw // 2 * len(self._rows))
        for part in parts:
            indices = of_part[part].to(value.device)
            rows = tensor.index_select(dim, indices)
            if rows.is_floating_point():
                generator = torch.Generator(value.device).manual_seed(seed + part)
                low, high = self._ranges[value]
                rows.uniform_(low, high, generator=generator)
                if draw % 2:  # A statistic moves the other way, so a threshold cannot hide it.
                    rows = rows.neg_().add_(low + high).clamp_(low, high)
            else:
                rows = rows.roll(1, 1)
            tensor.index_copy_(dim, indices, rows)
        return tensor


def _range_of(value: Value) -> tuple[float, float]:
    """Returns the bounds of an input's other values, which keep a probability valid."""
    assert value.content is not None
    if not value.content.numel():
        return 0.0, 1.0
    low, high = map(float, value.content.float().nan_to_num(0, 0, 0).aminmax())
    return max(min(low, 0.0), -MAX_VALUE), min(max(high, 1.0), MAX_VALUE)


def _own_input(value: Value, leaf: Tensor | None) -> Tensor:
    """Returns an input that the head may change in place."""
    assert value.content is not None
    if leaf is None:
        is_read_only = value.role is Role.WEIGHT and not value.writes
        return value.content.to(value.device, copy=not is_read_only)
    if value.role is Role.MEAN:
        return leaf.mean()
    return leaf.clone() if value.writes else leaf


def _divisor_of(term: Term) -> float:
    divisors = [factor.value for factor in term.factors if factor.divides]
    return math.prod(map(float, [1 if term.entries is None else term.entries, *divisors]))


def _scale(factor: float, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    return tuple(each if each is None else each * factor for each in gradients)
