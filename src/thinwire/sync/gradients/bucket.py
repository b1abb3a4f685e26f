"""A gradient bucket: the tensors that are encoded together, and their residuals.

The *residual* is what earlier steps have not sent yet. It is the codec's only state, takes two
bytes per parameter, and is never shared between machines. A bucket holds no gradients: kernels
read and write them where they are.

A *piece* is a whole tensor, or a part of one that is too large for a bucket. A *body* is an encoded
bucket, and consists of *blocks* of `BLOCK` elements. In a step, the codec encodes the result of
`read`. Once the other machines' bodies have arrived, it writes the mean inside `writing`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.kernels.conventions import PARAM_DTYPES
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.kernels.gradient_tiles import Factor
from thinwire.kernels.operands import Operands
from thinwire.sync.gradients.partition import Piece

RESIDUAL_DTYPE = torch.bfloat16


class BucketGradient(NamedTuple):
    """A bucket's gradient, in the form that kernels take.

    Args:
        tensors: the gradient of each piece; None counts as zeros.
        factor: multiplies them, such as the number of tokens divided by the loss scale.
    """

    tensors: Sequence[Tensor | None]
    factor: Factor = 1.0


def new_residuals(lengths: Sequence[int], device: torch.device) -> list[Tensor]:
    """Returns a flat residual of zeros for each of some tensors, in a single allocation."""
    padded = [BLOCK * blocks_of(length) for length in lengths]
    # The allocation is in float32, and each of its elements holds two bfloat16.
    memory = host.untouched_zeros(max(BLOCK, sum(padded)) // 2, device).view(RESIDUAL_DTYPE)
    parts = torch.split(memory[: sum(padded)], padded) if lengths else ()
    return [part[:length] for part, length in zip(parts, lengths, strict=True)]


class Bucket:
    """Some pieces of tensors, with their residuals.

    Args:
        pieces: at least one, in the order of a body. A part of a tensor is alone in its bucket.
        residuals: the flat residual of each tensor, by the index that the pieces name.
        is_unbiased: how scales are fitted; see scales.py.

    Attributes:
        residuals: for each piece, its slice of its tensor's residual.
        residual_operands: the same, for kernels.
        entries: the number of elements of the pieces, each rounded up to whole blocks.
        device: the device of the residuals and of the bodies.
    """

    def __init__(
        self, pieces: Sequence[Piece], residuals: Sequence[Tensor], is_unbiased: bool
    ) -> None:
        self.is_unbiased = is_unbiased
        self.pieces = pieces
        self.residuals = [residuals[piece.tensor][piece.span] for piece in pieces]
        self.residual_operands = Operands(self.residuals)
        self.entries = BLOCK * sum(blocks_of(piece.shape.entries) for piece in pieces)
        self.device = self.residuals[0].device
        # Whether the bucket holds only a part of a tensor.
        self._is_split = len(self.residuals[0]) < len(residuals[pieces[0].tensor])

    def read(self, gradients: Sequence[Tensor | None], factor: Factor) -> BucketGradient:
        """Returns the gradients for a kernel, given the whole gradient of each piece's tensor.

        A gradient is copied only if it is on another device, has gaps, or has an unusual type.
        """
        if self._is_split:
            (whole,), (piece,) = gradients, self.pieces
            gradients = [None if whole is None else whole.detach().reshape(-1)[piece.span]]
        operands = Operands(gradients)
        if not operands.are_plain(PARAM_DTYPES, self.device):
            operands = Operands(g if g is None else self._for_kernel(g) for g in gradients)
        return BucketGradient(operands, factor)

    @contextmanager
    def writing(
        self,
        gradients: Sequence[Tensor | None],
        factor: Factor,
        earlier: BucketGradient | None = None,
    ) -> Iterator[BucketGradient]:
        """Like `read`. What the `with` block writes into the result ends up in `gradients`.

        `earlier` is a result of `read` whose copies are still valid, and are not made again.
        """
        if earlier is None:
            readable = self.read(gradients, factor)
        else:
            # Read only the gradients that were None in `earlier`, and reuse all others.
            copies = earlier.tensors
            unread = [
                g if copy is None else None for g, copy in zip(gradients, copies, strict=True)
            ]
            pairs = zip(self.read(unread, factor).tensors, copies, strict=True)
            readable = BucketGradient([new if old is None else old for new, old in pairs], factor)
        yield readable
        for gradient, written in zip(gradients, readable.tensors, strict=True):
            if gradient is not written and gradient is not None and written is not None:
                self._write_back(gradient.detach(), written)

    def _for_kernel(self, gradient: Tensor) -> Tensor:
        """Returns a gradient itself if kernels can use it as it is, and otherwise a copy."""
        if gradient.is_sparse:
            raise ConfigError(
                "a gradient has become sparse after the first step, and only dense ones can be "
                "averaged. Pass sparse=False, or take local steps with --sync updates"
            )
        is_plain = type(gradient) is Tensor and gradient.dtype in PARAM_DTYPES
        if is_plain and gradient.device == self.device and gradient.is_contiguous():
            return gradient
        dtype = gradient.dtype if gradient.dtype in PARAM_DTYPES else torch.float32
        return torch.empty(gradient.shape, dtype=dtype, device=self.device).copy_(gradient.detach())

    def _write_back(self, gradient: Tensor, written: Tensor) -> None:
        if self._is_split:
            whole = gradient.contiguous()
            whole.view(-1)[self.pieces[0].span].copy_(written)
            written = whole
        gradient.copy_(written)  # Nothing is copied if both are the same memory.
