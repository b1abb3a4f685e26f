"""Reads the end of an autograd graph: the operations between a model's layers and its loss."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from math import prod
from typing import Any, NamedTuple

from torch.autograd.function import BackwardCFunction

from thinwire.base.private_apis.torch import shape_of_output

MAX_NODES = 256
"""The maximum number of operations before a loss that are searched."""
MAX_HOPS = 3
"""The most operations between a weight and its layer, which may cast, transpose and reshape it."""
LAYERS = ("Convolution", "BatchNorm", "LayerNorm")
"""Parts of autograd's names for operations that are layers even if their weights are frozen."""


class Output(NamedTuple):
    """One result of an operation, as an edge of the graph."""

    node: Any
    number: int = 0

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the output tensor."""
        return shape_of_output(self.node, self.number)


def grad_operands(node: Any) -> list[Output]:
    """Returns the operands of an operation that require a gradient."""
    return [Output(*edge) for edge in node.next_functions if edge[0] is not None]


def outputs_before(
    last: Iterable[Output], passes: Callable[[Any], bool], max_nodes: float = MAX_NODES
) -> Iterator[Output]:
    """Yields `last` and earlier outputs breadth-first, through the nodes that `passes` accepts."""
    queue = deque(last)
    seen = set(queue)
    while queue:
        output = queue.popleft()
        yield output
        if len(seen) < max_nodes and passes(output.node):
            new = [edge for edge in dict.fromkeys(grad_operands(output.node)) if edge not in seen]
            seen.update(new)
            queue.extend(new)


def weights_of(node: Any) -> list[Any]:
    """Returns the trained tensors that an operation takes."""
    weights = []
    for operand in grad_operands(node):
        earlier = operand.node
        # Go back through operations that have one operand and keep its size.
        for _ in range(MAX_HOPS):
            if len(earlier.next_functions) == 1 and earlier.next_functions[0][0] is not None:
                # An embedding takes only its weight, too, but its result has another size.
                is_same_size = prod(grad_operands(earlier)[0].shape) == prod(operand.shape)
                earlier = grad_operands(earlier)[0].node if is_same_size else earlier
        # Only a leaf's `AccumulateGrad` node has a `variable`.
        if hasattr(earlier, "variable") and earlier.variable.numel() > 1:
            weights.append(earlier.variable)
    return weights


def is_layer(node: Any) -> bool:
    """Returns whether an operation belongs to a model, or is opaque."""
    is_known = any(name in node.name() for name in LAYERS)
    return is_known or isinstance(node, BackwardCFunction) or bool(weights_of(node))


def is_function_of_weights(output: Output) -> bool:
    """Returns whether an output is only a transformed weight, such as a normalized weight."""
    if "mm" in output.node.name().lower():
        return False  # With as many samples as features, a product has its weight's size.
    return any(weight.numel() == prod(output.shape) for weight in weights_of(output.node))


def depends_on_samples(node: Any) -> bool:
    """Returns whether a loss term depends on the samples, unlike a penalty on the weights."""
    operands = outputs_before(grad_operands(node), lambda n: not is_layer(n))
    return any(is_layer(output.node) and not is_function_of_weights(output) for output in operands)
