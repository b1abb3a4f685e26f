"""A working buffer and a codec for several tensors, each of which begins a new block."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import copy_each, norm_each, zero_each
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.sync.gradients.codec import GradientCodec


class TensorFeedback(NamedTuple):
    """One tensor's part of a codec's state, as flat vectors."""

    residual: Tensor
    sizes: Tensor


class PaddedGradients:
    """The gradients of several tensors as one float32 vector, with zeros between them.

    No block spans two tensors. So what a tensor decodes to depends neither on the order of the
    tensors nor on which of them share a vector.

    Args:
        shapes: the shapes of the tensors.
        device: the device of the vector.
        order: the indices of the tensors, in the order in which the vector holds them.

    Attributes:
        vector: the working buffer, for the methods of `codec`.
        codec: the codec for `vector`.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], device: torch.device, order: Sequence[int] | None = None
    ) -> None:
        self._spans = [slice(0)] * len(shapes)
        end = 0
        for index in range(len(shapes)) if order is None else order:
            self._spans[index] = slice(end, end + shapes[index].numel())
            end += BLOCK * blocks_of(shapes[index].numel())
        # A codec needs at least one element, even if all tensors are empty.
        self.vector = host.zeros(max(BLOCK, end), device)
        self._views = [
            self.vector[span].view(shape) for span, shape in zip(self._spans, shapes, strict=True)
        ]
        gaps = [self.vector[span.stop : BLOCK * blocks_of(span.stop)] for span in self._spans]
        self._gaps = [gap if len(gap) else None for gap in gaps]
        if not end:
            self._gaps[-1] = self.vector
        self.codec = GradientCodec(len(self.vector), self.vector.device)

    def feedback(self) -> list[TensorFeedback]:
        """Returns views of each tensor's state."""
        codec = self.codec
        return [TensorFeedback(codec.residual[span], codec.sizes[span]) for span in self._spans]

    def return_to_residual(self, index: int, weight: float, where: Tensor | None = None) -> None:
        """Moves a tensor's mean, which no optimizer will get, back into its residual.

        Args:
            index: the tensor's index.
            weight: this member's part of the sum, as a multiple of the mean.
            where: one bool on the device; if it is not set, nothing changes.
        """
        span = self._spans[index]
        mean = self.vector[span]
        returned = mean if where is None else mean.where(where, 0)
        self.codec.residual[span].add_(returned, alpha=weight)
        if where is not None:
            mean.masked_fill_(where, 0)

    def norms(self) -> Tensor:
        """Returns the norm of each tensor in the vector."""
        return norm_each(self._views)

    def span(self, tensors: range) -> slice:
        """Returns the slice of the vector that holds some adjacent tensors and their padding."""
        spans = self._spans[tensors.start : tensors.stop]
        start = min(span.start for span in spans)
        return slice(start, BLOCK * blocks_of(max(start + 1, *(span.stop for span in spans))))

    def read(self, gradients: Sequence[Tensor | None], first: int = 0) -> None:
        """Copies gradients of any floating-point dtype into the vector; None counts as zeros.

        Args:
            gradients: the gradients of all tensors, or of consecutive tensors.
            first: the index of the first of those tensors.
        """
        indices = slice(first, first + len(gradients))
        views = self._views[indices]
        copy_each(*_present(views, gradients))
        # A skipped step has left NaN in the gaps.
        unwritten = [gap for gap in self._gaps[indices] if gap is not None]
        unwritten += [
            view for view, gradient in zip(views, gradients, strict=True) if gradient is None
        ]
        if unwritten:
            zero_each(unwritten)

    def read_piece(self, gradient: Tensor | None, index: int, span: slice) -> None:
        """Like `read`, for a span of the vector that belongs to the one tensor with this index."""
        start = self._spans[index].start
        piece = self.vector[span]
        filled = 0
        if gradient is not None:
            source = gradient.reshape(-1)[span.start - start : span.stop - start]
            filled = len(source)
            piece[:filled].copy_(source)
        piece[filled:].zero_()

    def write(self, gradients: Sequence[Tensor | None]) -> None:
        """Copies the vector into the gradients that exist."""
        views, present = _present(self._views, gradients)
        copy_each(present, views)


def _present(
    views: Sequence[Tensor], gradients: Sequence[Tensor | None]
) -> tuple[list[Tensor], list[Tensor]]:
    present_views = [
        view for view, gradient in zip(views, gradients, strict=True) if gradient is not None
    ]
    return present_views, [gradient for gradient in gradients if gradient is not None]
