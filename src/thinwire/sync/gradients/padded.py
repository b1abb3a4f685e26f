"""A working buffer and a codec for several tensors, each of which begins a new block."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import copy_each, zero_each
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.sync.gradients.codec import GradientCodec


class TensorFeedback(NamedTuple):
    """One tensor's part of a codec's state; both are flat."""

    residual: Tensor
    sizes: Tensor


class PaddedGradients:
    """The gradients of several tensors as one float32 vector, with zeros between them.

    No block spans two tensors. So what a tensor decodes to depends neither on the order of the
    tensors nor on which of them share a vector.

    Args:
        shapes: of the tensors.
        device: where they are.

    Attributes:
        vector: the working buffer, for the methods of `codec`.
        codec: has the vector's length.
    """

    def __init__(self, shapes: Sequence[torch.Size], device: torch.device) -> None:
        self._lengths = []
        for shape in shapes:
            self._lengths += [shape.numel(), blocks_of(shape.numel()) * BLOCK - shape.numel()]
        if not sum(self._lengths):
            self._lengths[-1] = BLOCK  # A codec needs an entry, even if all tensors are empty.
        self.vector = host.zeros(sum(self._lengths), device)
        parts = torch.split(self.vector, self._lengths)
        self._views = [part.view(shape) for part, shape in zip(parts[::2], shapes, strict=True)]
        self._gaps = [gap if len(gap) else None for gap in parts[1::2]]
        self.codec = GradientCodec(len(self.vector), self.vector.device)

    def feedback(self) -> list[TensorFeedback]:
        """Returns views of each tensor's state."""
        residuals = torch.split(self.codec.residual, self._lengths)[::2]
        sizes = torch.split(self.codec.sizes, self._lengths)[::2]
        return [TensorFeedback(*pair) for pair in zip(residuals, sizes, strict=True)]

    def span(self, tensors: range) -> slice:
        """Returns the entries of some tensors in a row, with the zeros after each."""
        return slice(*(sum(self._lengths[: 2 * end]) for end in (tensors.start, tensors.stop)))

    def read(self, gradients: Sequence[Tensor | None], first: int = 0) -> None:
        """Copies gradients of any floating-point dtype into the vector; None counts as zeros.

        Args:
            gradients: those of all tensors, or of consecutive ones.
            first: the index of the first of those tensors.
        """
        places = slice(first, first + len(gradients))
        views = self._views[places]
        copy_each(*_present(views, gradients))
        # A skipped step has left NaN in the gaps.
        unwritten = [gap for gap in self._gaps[places] if gap is not None]
        unwritten += [view for view, each in zip(views, gradients, strict=True) if each is None]
        if unwritten:
            zero_each(unwritten)

    def read_piece(self, gradient: Tensor | None, index: int, span: slice) -> None:
        """Like `read`, for a span of the vector that belongs to the one tensor with this index."""
        start = self.span(range(index, index + 1)).start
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
    kept = [view for view, each in zip(views, gradients, strict=True) if each is not None]
    return kept, [each for each in gradients if each is not None]
