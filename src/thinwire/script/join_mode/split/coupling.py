"""Uses autograd to detect a loss that couples the samples of a batch, and so changes if it is cut.

The probing backward passes cover only the operations after the model's layers, and accumulate no
gradients. Any one of three findings suffices:

    the gradient of one sample's output changes with other samples' outputs
    a row and a column of a matrix each come from the outputs of several samples
    row i of such a matrix has column i as its target, as with keys that get no gradient
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from math import inf, prod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge

from thinwire.script.join_mode.split.graph import (
    Output,
    grad_operands,
    is_function_of_weights,
    is_layer,
    outputs_before,
)

MAX_ENTRIES = 1 << 24
"""A loss with a larger tensor is not probed, since the copies might not fit into memory."""
MAX_PROBES = 4
"""The maximum number of tensors that each kind of probe examines."""
MIN_ROWS_OF_DIAGONAL = 4
"""The minimum number of rows for the diagonal check, since fewer labels may ascend by chance."""
VIEWS = (1, 2, 3)
"""The number of times that a model may get each sample within one tensor."""


class BatchShape(NamedTuple):
    """The shape of the batch from which a loss is computed.

    Args:
        samples: the number of samples in the batch.
        lengths: the first dimension of each tensor, and the product of its first two dimensions.
    """

    samples: int
    lengths: Collection[int] = ()

    def fits(self, length: int) -> bool:
        """Returns whether a dimension of this length may count the batch's samples."""
        is_known = length in self.lengths and length % self.samples == 0
        return is_known or length / self.samples in VIEWS


def couples_samples(loss: Tensor, batch: BatchShape, may_probe: bool = True) -> bool:
    """Returns whether a loss has terms that depend on more than one sample.

    Args:
        loss: a scalar, whose backward pass has not run.
        batch: the shape of the batch from which the loss is computed.
        may_probe: False if no extra backward pass may run, so that only graph shapes are used.
    """
    if loss.grad_fn is None or batch.samples < 2:
        return False
    edges = list(outputs_before([Output(loss.grad_fn)], lambda node: not is_layer(node)))
    squares = [out for out in edges if _is_square(out, batch) and not is_layer(out.node)]
    if not may_probe or max(prod(out.shape) for out in edges) > MAX_ENTRIES:
        return any(map(_is_product_of_outputs, squares))
    layers = [out for out in edges if is_layer(out.node) and not is_function_of_weights(out)]
    outputs = [out for out in layers if out.shape and batch.fits(out.shape[0])]
    for probe in (_has_diagonal, _has_mixed_rows, _has_cross_terms):
        # Some operations have no second derivative, and a checkpoint may allow no such pass.
        with suppress(RuntimeError, TypeError, AttributeError), torch.enable_grad():
            if probe(_Head(loss, batch.samples, outputs, squares[:MAX_PROBES])):
                return True
    return False


class _Head(NamedTuple):
    """The end of a loss's graph, which the probes examine.

    Args:
        loss, samples: see `couples_samples`.
        outputs: the results of the last layers that have a row for each sample.
        squares: the later tensors whose first two dimensions may both count samples.
    """

    loss: Tensor
    samples: int
    outputs: Sequence[Output]
    squares: Sequence[Output]

    def gradients(self, targets: Sequence[Output], **options: Any) -> Sequence[Tensor | None]:
        """Returns the loss's gradients, scaled down since a scaler's factor might overflow them."""
        size = self.loss.detach().abs().nan_to_num(1, 1).clamp(min=1)
        return _backward(self.loss, 1 / size, targets, **options)

    def is_spread(self, gradient: Tensor | None) -> bool:
        """Returns whether a gradient is nonzero in the rows of more than one sample."""
        if gradient is None:
            return False
        is_set = gradient.isfinite() & (gradient != 0)
        # Sequences may have their samples in the second dimension.
        is_second = gradient.dim() > 2 and gradient.shape[1] == self.samples
        sample_dims = (0, 1) if is_second else (0,)
        rows = (is_set.transpose(0, dim) for dim in sample_dims)
        # One sample owns len(view) / samples of the rows.
        return all(
            view.reshape(len(view), -1).any(1).sum() * self.samples > len(view) for view in rows
        )


def _backward(
    start: Any, gradient: Tensor, ends: Sequence[Output], **options: Any
) -> Sequence[Tensor | None]:
    if not ends:
        return ()
    edges: Any = [GradientEdge(*end) for end in ends]
    grads: Sequence[Tensor | None] = torch.autograd.grad(
        [start], edges, [gradient], retain_graph=True, allow_unused=True, **options
    )
    return grads


def _is_square(output: Output, batch: BatchShape) -> bool:
    return len(output.shape) > 1 and all(map(batch.fits, output.shape[:2]))


def _is_product_of_outputs(square: Output) -> bool:
    return len(grad_operands(square.node)) == 2 and square.node.name().startswith(("Mm", "Cdist"))


def _has_diagonal(head: _Head) -> bool:
    """Returns whether the rows' targets (their lowest gradients) lie on a diagonal of a matrix."""
    for gradient in head.gradients([square for square in head.squares if len(square.shape) == 2]):
        if gradient is not None and len(gradient) >= MIN_ROWS_OF_DIAGONAL:
            strides = set(gradient.argmin(1).diff().tolist())
            if len(strides) == 1 and min(strides) > 0:
                return True
    return False


def _has_mixed_rows(head: _Head) -> bool:
    """Returns whether a matrix's first row and first column each depend on several samples."""
    for square, gradient in zip(head.squares, head.gradients(head.squares), strict=True):
        if gradient is None:
            continue
        row = _probe_at(gradient, 0)
        column = _probe_at(gradient.transpose(0, 1), 0).transpose(0, 1)
        passes = (_backward(GradientEdge(*square), probe, head.outputs) for probe in (row, column))
        if all(any(map(head.is_spread, grads)) for grads in passes):
            return True
    return False


def _has_cross_terms(head: _Head) -> bool:
    """Returns whether the second derivative links one sample's output to other samples' outputs."""
    # A pass to an earlier layer would cross the later ones, which takes memory and hits BatchNorm.
    operands = (operand for output in head.outputs for operand in grad_operands(output.node))
    earlier = {edge.node for edge in outputs_before(operands, lambda _: True, inf)}
    last = [output for output in head.outputs if output.node not in earlier]
    for gradient in head.gradients(last, create_graph=True)[:MAX_PROBES]:
        if gradient is None or not gradient.requires_grad:
            continue
        # Probe the sample or token with the largest gradient, since one without a label has none.
        leading_dims = 2 if gradient.dim() > 2 else 1
        sizes = gradient.detach().abs().reshape(*gradient.shape[:leading_dims], -1)
        largest = torch.unravel_index(sizes.sum(-1).argmax(), sizes.shape[:-1])
        if any(map(head.is_spread, _backward(gradient, _probe_at(gradient, largest), last))):
            return True
    return False


def _probe_at(template: Tensor, index: Any) -> Tensor:
    """Returns zeros, with unequal numbers at an index. Equal values would cancel in a softmax."""
    probe = torch.zeros_like(template, requires_grad=False)
    shape = probe[index].shape
    numbers = torch.arange(1, prod(shape) + 1, device=template.device).sin()
    probe[index] = numbers.reshape(shape).to(template.dtype)
    return probe
