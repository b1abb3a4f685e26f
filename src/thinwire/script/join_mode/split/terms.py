"""Inspects a loss's autograd graph to find how the loss reduces its samples to one number.

    loss = sum over its terms of  factors * (sum over samples) / divisors

Autograd has saved the divisors for the backward pass, so they are exactly what the script used.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import compress
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import saved_in
from thinwire.script.join_mode.split.graph import Output, depends_on_samples, grad_operands

LINEAR = (
    "Add", "Sub", "Rsub", "Neg", "Mul", "Div", "ToCopy", "Clone", "Alias", "View", "Reshape",
    "Squeeze", "Unsqueeze", "Stack", "Cat", "Select", "Unbind", "AsStrided", "Copy", "CopySlices",
)  # fmt: skip
"""Autograd's names for the operations by which a loss is put together from its terms."""
MAX_TERMS = 64
"""A tensor with more elements than this is assumed to hold samples rather than loss terms."""
MAX_SCALARS = 4 * MAX_TERMS
"""A loss's graph is read only up to this many scalar operations."""
IS_LOSS_SCALE = "thinwire.is_loss_scale"
"""The metadata key that marks the autograd node of a `GradScaler`'s multiplication."""
MEAN = 1
SUM = 2
"""torch's numbers for the `reduction` of a loss function."""
MAX_KNOWN = 256
KnownTerms = dict[object, list[bool]]
"""Caches the slow check of which terms depend on samples, by a loss's operations and shapes."""


class Factor(NamedTuple):
    """A scalar that multiplies a term, or divides it.

    Args:
        node: the autograd node of the multiplication or division.
        value: the scalar, which is a tensor only if the script has passed a tensor.
        divides: whether the scalar is a divisor.
    """

    node: Any
    value: float | Tensor
    divides: bool


class Term(NamedTuple):
    """One sum or mean over samples.

    Args:
        node: the autograd node of the reduction.
        entries: the number of elements or the total weight that a mean divides by; None for a sum.
        factors: the scalars that multiply or divide the term, starting from the loss.
    """

    node: Any
    entries: float | Tensor | None
    factors: tuple[Factor, ...]


class LossGraph:
    """The terms of a loss. An opaque operation, such as a compiled function, yields no terms.

    Args:
        loss: a scalar tensor.
        known: a cache from earlier losses at the same position in a step; updated in place.

    Attributes:
        terms: the sums and means of the loss, in an order that depends only on the script's code.
        scalars: the autograd nodes of the loss, of its terms, and of all operations between them.
    """

    def __init__(self, loss: Tensor, known: KnownTerms | None = None) -> None:
        self._known_terms = {} if known is None else known
        self.scalars: list[Any] = []
        self.terms = [] if loss.grad_fn is None else list(self._terms(loss.grad_fn, ()))

    @cached_property
    def kind(self) -> tuple[str, ...]:
        """The operation names of `scalars`, except those that depend on the machine's precision."""
        return tuple(_op_name(node) for node in self.scalars if not _depends_on_precision(node))

    def places(self, nodes: Container[Any]) -> dict[Any, int]:
        """Numbers the given nodes of `scalars`, consistently across machines of any precision."""
        places: dict[Any, int] = {}
        place = 0
        for index, node in enumerate(self.scalars):
            if node in nodes:
                # A cast gets its operand's number. Nodes that other machines may lack get negative
                # numbers.
                is_apart = IS_LOSS_SCALE in node.metadata or place in places.values()
                places[node] = -1 - index if is_apart else place
            if not _depends_on_precision(node):
                place += 1
        return places

    @cached_property
    def of_samples(self) -> list[Term]:
        """The terms that depend on samples, which excludes penalties on the weights."""
        key = self.kind, tuple(grad_operands(term.node)[0].shape for term in self.terms)
        flags = self._known_terms.get(key) or [depends_on_samples(term.node) for term in self.terms]
        if len(self._known_terms) < MAX_KNOWN:
            self._known_terms[key] = flags
        return list(compress(self.terms, flags))

    def ignore_zero_weights(self) -> None:
        """Makes backward passes treat a mean's weight of 0 as 1, as a warm-up later may."""
        sums = (term for term in self.terms if term.entries is None)
        excluded = {factor.node for term in sums for factor in term.factors}
        for factor in (factor for node in self.scalars for factor in scalar_factor(node)):
            if not (factor.divides or factor.node in excluded) and factor.value == 0:
                factor.node.register_hook(_pass_through)

    def _terms(self, node: Any, factors: tuple[Factor, ...]) -> Iterator[Term]:
        """Yields the terms that lead to `node`; `factors` lie between that node and the loss."""
        if node in self.scalars or len(self.scalars) > MAX_SCALARS:
            return
        self.scalars.append(node)
        operands = grad_operands(node)
        name = _op_name(node)
        reduction = saved_in(node, "reduction")
        if name in LINEAR:
            factors = (*factors, *scalar_factor(node))
            for operand in operands:
                yield from self._terms(operand.node, factors)
        elif operands and (name in ("Sum", "Mean") or reduction in (MEAN, SUM)):
            # A reduction of a few elements may only add up terms, as in `stack(losses).sum()`.
            may_hold_terms = reduction is None and prod(operands[0].shape) <= MAX_TERMS
            scalar_count = len(self.scalars)
            if may_hold_terms and (inner := list(self._terms(operands[0].node, factors))):
                yield from inner
                return
            del self.scalars[scalar_count:]  # Undo that search.
            if _reduces_first_dimension(node, operands[0]):
                yield _new_term(node, operands[0], factors)


def _pass_through(for_operands: Sequence[Any], for_result: Sequence[Tensor]) -> tuple[Any, ...]:
    return tuple(g if g is None else for_result[0].reshape_as(g).to(g) for g in for_operands)


def mark_loss_scale(scaled: Any) -> None:
    """Marks the autograd node of a loss that a `GradScaler` has scaled."""
    if isinstance(scaled, Tensor) and scaled.grad_fn is not None:
        node: Any = scaled.grad_fn
        node.metadata[IS_LOSS_SCALE] = True


def _depends_on_precision(node: Any) -> bool:
    return _op_name(node) == "ToCopy" or IS_LOSS_SCALE in node.metadata


def _op_name(node: Any) -> str:
    return _operation_in(node.name())


@lru_cache(1024)
def _operation_in(name: str) -> str:
    return name.rpartition("::")[2].partition("Backward")[0]  # "MulBackward0" gives "Mul".


def _reduces_first_dimension(node: Any, operand: Output) -> bool:
    rank = len(operand.shape)
    # Autograd shows a negative dimension as an unsigned 64-bit number, so restore its sign.
    dims = [(dim + (1 << 63)) % (1 << 64) - (1 << 63) for dim in saved_in(node, "dim") or [0]]
    return rank > 0 and any(dim % rank == 0 for dim in dims)


def _new_term(node: Any, operand: Output, factors: tuple[Factor, ...]) -> Term:
    if _op_name(node) == "Sum":
        inner = [factor for scaling in _scalings(operand) for factor in scalar_factor(scaling)]
        return Term(node, None, (*factors, *inner))
    if saved_in(node, "reduction") == SUM:
        return Term(node, None, factors)
    # The divisor of a cross-entropy includes the class weights, and excludes ignored labels.
    weight = saved_in(node, "total_weight")
    return Term(node, prod(operand.shape) if weight is None else weight, factors)


def _scalings(output: Output) -> Iterator[Any]:
    """Yields the operations that have multiplied a tensor by constants, the last one first."""
    while _op_name(output.node) in ("Mul", "Div", "Neg") and len(grad_operands(output.node)) == 1:
        yield output.node
        output = grad_operands(output.node)[0]


def _constant_operand(node: Any) -> Any:
    """Returns the constant operand of a product or a quotient; None if there is none."""
    name = _op_name(node)
    if name not in ("Mul", "Div") or len(grad_operands(node)) != 1:
        return None
    if node.next_functions[0][0] is not None:  # The left operand has the gradient.
        return saved_in(node, "other")
    return saved_in(node, "self") if name == "Mul" else None


def scalar_factor(node: Any) -> Sequence[Factor]:
    """Returns the scalar by which an operation multiplies or divides, if it has one."""
    value = _constant_operand(node)
    if isinstance(value, Tensor):
        if value.numel() != 1:
            return ()
        value = float(value) if _was_number(value) else value.detach().reshape(())
    if value is None:
        return ()
    return [Factor(node, value, divides=_op_name(node) == "Div")]


def _was_number(value: Tensor) -> bool:
    """Returns whether a tensor wraps a Python number, which never determines a result's dtype."""
    narrow = torch.float16 if value.is_floating_point() else torch.int8
    if value.dtype == narrow:
        return False
    return narrow == torch.result_type(value, value.new_empty((), dtype=narrow))


def has_normalized_weights(term: Term) -> bool:
    """Returns whether a sum is a weighted mean, since its weights add up to one."""
    constants = map(_constant_operand, _scalings(grad_operands(term.node)[0]))
    weights = (value for value in constants if isinstance(value, Tensor) and value.numel() > 1)
    return any(abs(float(weight.sum()) - 1) < 0.01 for weight in weights)
