"""Finds what each term contributes to a loss, for terms that are weighted differently in a part.

A *term* is one sum or mean over samples, and a *part* is one machine's portion of a batch. Autograd
does not save the operands of a sum. So once a script has such a loss, `+` and `-` on its scalars
are patched to record their operands in the metadata of the result's node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from functools import partial
from typing import Any

import torch
from torch import Tensor

from thinwire.script.join_mode.split.graph import Output, grad_operands, is_layer, outputs_before
from thinwire.script.join_mode.split.methods import patch_scalars
from thinwire.script.join_mode.split.terms import scalar_factor

_SIGNS = {"__add__": 1, "__radd__": 1, "__iadd__": 1, "__sub__": -1, "__isub__": -1}
_OPERANDS = "thinwire.operands"
Addends = dict[Any, float]
"""Maps each term's node to its contribution. The key None holds the sample-independent rest."""


def is_watching_sums() -> bool:
    """Returns whether `watch_sums` was called."""
    return "__add__" in vars(Tensor)


def watch_sums() -> None:
    """Records the operands of the script's scalar sums from now on."""
    if not is_watching_sums():
        for name, sign in _SIGNS.items():
            patch_scalars(name, partial(_add, sign))


def _add(sign: int, method: Any, scalar: Tensor, other: Any) -> Any:
    is_plain = type(other) in (int, float) or (type(other) is Tensor and other.numel() == 1)
    if torch.compiler.is_compiling() or not (is_plain and torch.is_grad_enabled()):
        return method(scalar, other)
    operands = [_operand_record(scalar, 1), _operand_record(other, sign)]
    result = method(scalar, other)
    if result.grad_fn is not None:
        result.grad_fn.metadata[_OPERANDS] = operands
    return result


def _operand_record(operand: Tensor | float, sign: int) -> tuple[bool, Tensor | float, int]:
    """Returns whether an operand has an autograd node, a copy of its value, and its sign."""
    if isinstance(operand, Tensor):
        return operand.requires_grad, operand.data.clone(), sign
    return False, operand, sign


def term_contributions(node: Any, value: float | None, terms: Collection[Any]) -> Addends | None:
    """Returns the contribution of each term to a scalar; None if that cannot be determined.

    Args:
        node: the scalar's autograd node.
        value: the scalar's value; None if it is not known.
        terms: the nodes of the sums and means over samples.
    """
    operand_nodes = [operand.node for operand in grad_operands(node)]
    if _OPERANDS in node.metadata:
        return _addends_of_sum(node.metadata[_OPERANDS], operand_nodes, terms)
    if node not in terms and (factors := scalar_factor(node)):
        addends = term_contributions(operand_nodes[0], None, terms)
        if addends is not None and (number := float(factors[0].value)):
            factor = 1 / number if factors[0].divides else number
            return {term: factor * addend for term, addend in addends.items()}
    # Any other operation is opaque, so its value can only be attributed to a single term.
    ancestors = outputs_before([Output(node)], lambda n: n not in terms and not is_layer(n))
    term_nodes = {output.node for output in ancestors if output.node in terms} or {None}
    return None if value is None or len(term_nodes) > 1 else {term_nodes.pop(): value}


def _addends_of_sum(
    operands: list[Any], nodes: list[Any], terms: Collection[Any]
) -> Addends | None:
    total: Addends = defaultdict(float)
    for has_node, value, sign in operands:
        addends = (
            term_contributions(nodes.pop(0), float(value), terms)
            if has_node
            else {None: float(value)}
        )
        if addends is None:
            return None
        for term, addend in addends.items():
            total[term] += sign * addend
    return total
