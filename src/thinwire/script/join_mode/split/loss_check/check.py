"""Checks that the parts of a batch have the gradients that they have in the whole batch.

The batch's rows are divided into two parts. A head runs as recorded, and then with other values in
one part. With other outputs of the layers, the other part's gradient must stay the same. With other
samples, no entry of a gradient or of a layer's input may depend on both parts. A gradient may
change by the divisor of each mean, by which a split step weights its parts. Those must add up.

The shapes and the random numbers are equal in all passes, and no layer runs. So neither dropout nor
BatchNorm adds noise, and the tolerance is that of a single rounding.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from thinwire.base import host
from thinwire.base.private_apis.operations import outside_transforms
from thinwire.script.join_mode.split.at_model.state import generators_of, seeded
from thinwire.script.join_mode.split.loss_check.head import Head, Role, Value
from thinwire.script.join_mode.split.loss_check.parts import (
    PARTS,
    Rows,
    Variations,
    ragged_rows,
    rows_of_outputs,
    rows_of_samples,
)
from thinwire.script.join_mode.split.terms import LossGraph, Term
from thinwire.script.join_mode.watch.generators import host_states, set_host_states

MIN_TOLERANCE = 1e-5
NOISE_FACTOR = 3.0
"""A result may change this many times as much as between two equal passes on a GPU."""
MIN_TRIALS = 3
TRIALS_OF_SMALL_HEAD = 12
SMALL_HEAD = 1 << 18
"""A head with at most this many elements in its inputs gets more trials. One trial may miss a
coupling that only selects samples, since the other values may select the same ones."""
MAX_KEPT_ELEMENTS = 1 << 22
PROJECTIONS = 4
"""Of a gradient with more elements, this many random projections of the last dimension are kept."""
OTHER_SIZES = (RuntimeError, IndexError, ValueError)
"""The errors of a head that has kept the size of a masked tensor as a constant."""


class Unchecked(Exception):
    """A head cannot be repeated, so nothing is known about its loss. The text says why."""


class _Repeat(NamedTuple):
    """The gradient for each output that has rows, and the divisor of each term of the loss."""

    gradients: dict[Value, Tensor]
    divisors: list[float]


def parts_add_up(head: Head, samples: int) -> bool:
    """Returns whether a loss treats each of its samples by itself, and leaves no trace.

    Raises:
        Unchecked: the check is not possible.
    """
    if any(value.role is Role.UNKNOWN for value in head.inputs):
        raise Unchecked("some of it is computed outside Python")
    outputs = rows_of_outputs(head.direct_inputs, samples)
    if not any(value.requires_grad for value in outputs):
        outputs = ragged_rows(head.inputs) | outputs
    compared = {value: rows for value, rows in outputs.items() if value.requires_grad}
    if not compared:
        return True  # Such a loss is a penalty on the weights.
    try:
        if fields := rows_of_samples(head.inputs, samples):
            with suppress(*OTHER_SIZES):
                if not _Repeats(head, Variations(fields, samples), compared).add_up_by_entries():
                    return False
        repeats = partial(_Repeats, head, Variations(outputs, samples), compared)
        with suppress(*OTHER_SIZES):
            return repeats(keeps_choices=False).add_up_by_rows()
        return repeats(keeps_choices=True).add_up_by_rows()
    except Exception as error:
        raise Unchecked(f"it fails for other outputs ({type(error).__name__})") from error


def mixes_samples(head: Head, samples: int) -> bool:
    """Returns whether some entry of a layer's input depends on several samples, as with Mixup."""
    outputs = [value for value in head.inputs if value.role is Role.OUTPUT]
    rows = rows_of_samples(head.inputs, samples) | rows_of_outputs(outputs, samples)
    variations = Variations(rows, samples)

    def run(changed: Collection[int] = (), draw: int = 0) -> Tensor:
        copies = {value: variations.varied_copy(value, changed, draw) for value in rows}
        with _isolated(head):
            return head.run(_inputs(head, copies), keeps_choices=False).detach()

    # The loss's check decides whether a step can be checked at all.
    with suppress(Exception):
        dependence = _Dependence(run(), run())
        for part, draw in _trials(head):
            dependence.add(part, run([part], draw), tolerance=0)
        return dependence.has_entry_of_both_parts
    return False


class _Dependence:
    """Finds the entries of a result that depend on each part, wherever the result has its rows.

    Args:
        whole: the result for the recorded inputs.
        second_whole: the result of an equal pass, which shows a GPU's noise.
    """

    def __init__(self, whole: Tensor, second_whole: Tensor) -> None:
        self._whole = whole
        self._noise = NOISE_FACTOR * _largest(self._distance(second_whole))
        self._entries_of_part = [torch.zeros_like(whole, dtype=torch.bool) for _ in PARTS]

    def add(self, part: int, varied: Tensor, tolerance: float) -> None:
        """Records the result for other values in a part. `tolerance` is a relative error."""
        if varied.shape == self._whole.shape:
            limit = self._noise + tolerance * _largest(self._whole)
            self._entries_of_part[part] |= self._distance(varied) > limit

    @property
    def has_entry_of_both_parts(self) -> bool:
        first, second = self._entries_of_part
        return bool((first & second).any())

    def _distance(self, result: Tensor) -> Tensor:
        # An overflow proves nothing.
        return (result.float() - self._whole).nan_to_num_(0, 0, 0).abs_()


def _largest(tensor: Tensor) -> float:
    return float(tensor.float().nan_to_num(0, 0, 0).abs_().max()) if tensor.numel() else 0.0


def _trials(head: Head) -> Iterator[tuple[int, int]]:
    """Yields the part that gets other values in each trial, and the draw of those values."""
    is_small = sum(math.prod(value.shape) for value in head.inputs) <= SMALL_HEAD
    for trial in range(TRIALS_OF_SMALL_HEAD if is_small else MIN_TRIALS):
        yield 1 - trial % 2, trial // 2


@contextmanager
def _isolated(head: Head) -> Iterator[None]:
    """Gives each pass of a head the same random numbers and modes, and leaves no trace."""
    with ExitStack() as stack:
        stack.callback(set_host_states, host_states())
        stack.enter_context(outside_transforms())
        stack.enter_context(torch.enable_grad())
        for device in head.devices:
            stack.enter_context(seeded(generators_of(device), 0))
            if torch.amp.is_autocast_available(device.type):  # type: ignore[attr-defined, unused-ignore]
                stack.enter_context(torch.autocast(device.type, enabled=False))
        yield


class _Repeats:
    """Runs a loss's head forward and backward, with other values in some parts.

    Args:
        head: the head.
        variations: provides the other values.
        compared: the inputs whose gradients are compared, and their rows.
        keeps_choices: see `Head.run`.
    """

    def __init__(
        self,
        head: Head,
        variations: Variations,
        compared: Mapping[Value, Rows],
        keeps_choices: bool = False,
    ) -> None:
        self._head = head
        self._variations = variations
        self._compared = compared
        self._keeps_choices = keeps_choices
        self._tolerance = MIN_TOLERANCE
        self._seed_of_loss: Tensor | None = None
        self._whole = self._run(changed=())
        # The divisors with the first draw of each part.
        self._varied_divisors: list[list[float]] = []

    def add_up_by_rows(self) -> bool:
        """Returns whether no part's gradient changes with the other part's values."""
        for part, varied in self._varied_passes():
            if any(self._has_changed(value, 1 - part, varied) for value in varied.gradients):
                return False
        return self._divisors_add_up()

    def add_up_by_entries(self) -> bool:
        """Returns whether no entry of a gradient changes with both parts' values."""
        second_whole = self._run(changed=())
        dependences = {
            value: _Dependence(gradient, second_whole.gradients[value])
            for value, gradient in self._whole.gradients.items()
        }
        for part, varied in self._varied_passes():
            for value, gradient in varied.gradients.items():
                dependences[value].add(part, gradient, self._tolerance)
        is_coupled = any(each.has_entry_of_both_parts for each in dependences.values())
        return not is_coupled and self._divisors_add_up()

    def _varied_passes(self) -> Iterator[tuple[int, _Repeat]]:
        for part, draw in _trials(self._head):
            varied = self._run([part], self._whole.divisors, draw)
            if not draw:
                self._varied_divisors.append(varied.divisors)
            yield part, varied

    def _divisors_add_up(self) -> bool:
        """Returns whether each divisor that varies is a sum, as a count of labels is."""
        whole = self._whole.divisors
        if self._varied_divisors == [whole] * len(PARTS):
            return True
        both_varied = self._run(changed=PARTS).divisors
        return all(
            # A divisor of 1 may be a guard against an empty part, as in `max(count, 1)`.
            1 in (a, b, c, d) or not abs(a + b - c - d) > self._tolerance * abs(a + b)
            for a, b, c, d in zip(whole, both_varied, *self._varied_divisors, strict=True)
        )

    def _has_changed(self, value: Value, part: int, varied: _Repeat) -> bool:
        rows = self._compared[value]
        expected = rows.select(self._whole.gradients[value], part).float()

        def error_in(repeat: _Repeat) -> float:
            found = rows.select(repeat.gradients[value], part).float()
            return float((found - expected).nan_to_num_(0, 0, 0).norm())

        excess = error_in(varied) - self._tolerance * float(expected.nan_to_num(0, 0, 0).norm())
        # A comparison with NaN is false, so an overflow proves nothing.
        return excess > 0 and excess > NOISE_FACTOR * error_in(self._run(changed=()))

    def _run(
        self, changed: Collection[int], whole_divisors: Sequence[float] = (), draw: int = 0
    ) -> _Repeat:
        """Runs the head.

        Args:
            changed: the parts that get other values.
            whole_divisors: the divisors to which the terms' gradients are scaled.
            draw: selects the other values.
        """
        with _isolated(self._head):
            copied = {**self._variations.rows, **self._compared}
            copies = {value: self._variations.varied_copy(value, changed, draw) for value in copied}
            edges = [_begin_graph(copies[value]) for value in self._compared]
            dtypes = [copies[value].dtype for value in self._compared]
            shapes = [copies[value].shape for value in self._compared]
            loss = self._head.run(_inputs(self._head, copies), self._keeps_choices)
            del copies  # The backward pass needs their memory.
            if loss.grad_fn is None:
                return _Repeat({}, [])
            graph = LossGraph(loss)
            graph.ignore_weights(up_to=1)
            divisors = [*map(_total_divisor, graph.terms)]
            for term, own, whole in zip(graph.terms, divisors, whole_divisors, strict=False):
                if own and whole and own != whole:
                    term.node.register_prehook(partial(_scale, own / whole))
                    self._allow_for_rounding(dtypes)
            if self._seed_of_loss is None:  # A scaler's factor might overflow the gradients.
                self._seed_of_loss = 1 / loss.data.abs().nan_to_num(1, 1).clamp(min=1)
            grad = inspect.unwrap(torch.autograd.grad)  # This is no pass of the script.
            grads = grad(loss, edges, self._seed_of_loss, allow_unused=True)
            gradients = {
                value: _condensed(torch.zeros(shape, device=value.device) if each is None else each)
                for value, shape, each in zip(self._compared, shapes, grads, strict=True)
            }
        return _Repeat(gradients, divisors)

    def _allow_for_rounding(self, dtypes: Iterable[torch.dtype]) -> None:
        """Widens the tolerance, since gradients of these types get another factor."""
        roundings = (2 * torch.finfo(dtype).eps for dtype in dtypes)
        self._tolerance = max([self._tolerance, *roundings])


def _begin_graph(tensor: Tensor) -> GradientEdge:
    """Makes a tensor require a gradient. Unlike a leaf, it is not kept in memory by its graph."""
    return get_gradient_edge(tensor.add_(tensor.new_zeros(()).requires_grad_()))


def _condensed(gradient: Tensor) -> Tensor:
    """Returns a gradient, or for a large one a few sums that change with any of its entries."""
    if gradient.numel() <= MAX_KEPT_ELEMENTS or gradient.dim() < 2:
        return gradient
    *leading, columns = gradient.shape
    if columns <= PROJECTIONS:
        return gradient
    generator = torch.Generator(host.CPU).manual_seed(0)
    weights = torch.randn(
        PROJECTIONS, columns, generator=generator, dtype=torch.float32, device=host.CPU
    )
    weights = weights.to(gradient.device)
    # A matrix product might round to TensorFloat-32. Chunks keep the temporary tensors small.
    chunks = gradient.reshape(-1, 1, columns).chunk(8 * PROJECTIONS)
    sums = [(chunk.float().nan_to_num(0, 0, 0) * weights).sum(2) for chunk in chunks]
    return torch.cat(sums).view(*leading, PROJECTIONS)


def _inputs(head: Head, copies: Mapping[Value, Tensor]) -> dict[Value, Tensor]:
    """Returns inputs that a head may change in place."""
    inputs = {}
    for value in head.inputs:
        assert value.content is not None
        copy = copies.get(value)
        if copy is None:
            is_read_only = value.role is Role.WEIGHT and not value.writes
            inputs[value] = value.content.to(value.device, copy=not is_read_only)
        elif value.role is Role.MEAN:
            inputs[value] = copy.mean()
        else:
            inputs[value] = copy.clone() if value.writes else copy
    return inputs


def _total_divisor(term: Term) -> float:
    divisors = [factor.value for factor in term.factors if factor.divides]
    return math.prod(map(float, [1 if term.entries is None else term.entries, *divisors]))


def _scale(factor: float, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    return tuple(each if each is None else each * factor for each in gradients)
