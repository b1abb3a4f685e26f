"""Divides the rows of a head's tensors into two parts, and gives one part other values."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.script.join_mode.split.loss_check.head import Role, Value

PARTS = (0, 1)
MAX_VALUE = 1e4
"""A larger value is a mask, or would overflow in float16."""


class Rows(NamedTuple):
    """The dimension of a tensor that has its rows, and the indices of each part's rows in it."""

    dim: int
    of_part: Sequence[Tensor]

    def select(self, tensor: Tensor, part: int) -> Tensor:
        """Returns one part of a tensor."""
        return tensor.index_select(self.dim, self.of_part[part].to(tensor.device))


def rows_of_samples(inputs: Sequence[Value], samples: int) -> dict[Value, Rows]:
    """Returns the rows of those inputs that the loader has yielded.

    Other samples may not fit an output without a row for each sample, such as that of the selected
    tokens. An index could then be out of range, which a GPU does not survive. So none is returned.
    """
    shapes = (value.shape for value in inputs if value.role is Role.OUTPUT and value.shape)
    if not all(samples in shape[:2] for shape in shapes):
        return {}
    rows = Rows(0, _regular_parts(samples, samples))
    fields = (value for value in inputs if value.role is Role.SAMPLES)
    return {value: rows for value in fields if value.shape[0] == samples}


def rows_of_outputs(inputs: Sequence[Value], samples: int) -> dict[Value, Rows]:
    """Returns the rows of the layers' outputs, and of matrices that may hold keys for them."""
    rows: dict[Value, Rows] = {}
    for value in inputs:
        shape = (samples,) if value.role is Role.MEAN else value.shape
        if value.role is Role.DATA:
            # A matrix may also hold a label for each pair of samples.
            has_keys = _is_real(value) and len(shape) > 1 and samples in shape[:2]
            if has_keys or shape[:2] == (samples, samples):
                rows[value] = Rows(shape.index(samples), _regular_parts(samples, samples))
        elif value.role not in (Role.OUTPUT, Role.MEAN) or not (_is_real(value) and shape):
            continue
        elif samples in shape[: 2 if len(shape) > 2 else 1]:  # A sequence may have time first.
            rows[value] = Rows(shape.index(samples), _regular_parts(samples, samples))
        elif shape[0] % samples == 0:
            rows[value] = Rows(0, _regular_parts(shape[0], samples))
    return rows


def ragged_rows(inputs: Sequence[Value]) -> dict[Value, Rows]:
    """Returns the first and the last quarter of each output, such as the nodes of some graphs."""
    rows = {}
    for value in inputs:
        if value.role is Role.OUTPUT and _is_real(value) and value.shape:
            length = value.shape[0]
            quarter = -(-length // 4) if length > 1 else 0
            indices = torch.arange(length, device=host.CPU)
            rows[value] = Rows(0, [indices[:quarter], indices[length - quarter :]])
    return rows


def _is_real(value: Value) -> bool:
    return value.content is not None and value.content.is_floating_point()


def _regular_parts(length: int, samples: int) -> list[Tensor]:
    """Divides a dimension that has the same number of entries for each sample.

    A sample's entries may follow each other, as tokens do, or be a batch apart, as views are. So an
    entry is in a part only if both orders put it there.
    """
    # The parity of a number's bits parts many pairs at any distance, unlike a half or a stride.
    part_of_sample = host.ints([sample.bit_count() % 2 for sample in range(samples)])
    part_of_sample[-1] = 1  # This also parts the two ends, which a flip pairs.
    adjacent = part_of_sample.repeat_interleave(length // samples)
    strided = part_of_sample.repeat(length // samples)
    return [((adjacent == part) & (strided == part)).nonzero()[:, 0] for part in PARTS]


class Variations:
    """Makes copies of a head's inputs, with other values in some parts.

    Args:
        rows: the rows of the inputs that vary.
        samples: the number of samples in the batch.

    Attributes:
        rows: see above.
    """

    def __init__(self, rows: Mapping[Value, Rows], samples: int) -> None:
        self.rows = rows
        self._samples = samples
        self._bounds = {value: _bounds(value) for value in rows if value.role is not Role.SAMPLES}

    def varied_copy(self, value: Value, parts: Collection[int], draw: int) -> Tensor:
        """Returns a copy of an input. `draw` selects the other values of the given parts."""
        assert value.content is not None
        original = value.content.to(value.device)
        tensor = (original.expand(self._samples) if value.role is Role.MEAN else original).clone()
        if (rows := self.rows.get(value)) is None:
            return tensor
        for part in parts:
            selected = rows.select(tensor, part)
            if value.role is Role.SAMPLES:
                # Copies of a real sample are valid, and change each statistic of the batch.
                other_rows = rows.of_part[1 - part]
                selected[:] = original[int(other_rows[draw % len(other_rows)])]
            elif selected.is_floating_point():
                self._fill_randomly(selected, value, part, draw)
            else:
                selected = selected.roll(1, 1)
            tensor.index_copy_(rows.dim, rows.of_part[part].to(value.device), selected)
        return tensor

    def _fill_randomly(self, tensor: Tensor, value: Value, part: int, draw: int) -> None:
        seed = len(PARTS) * ([*self.rows].index(value) + draw // 2 * len(self.rows)) + part
        low, high = self._bounds[value]
        tensor.uniform_(low, high, generator=torch.Generator(value.device).manual_seed(seed))
        # An odd draw mirrors the one before it, so that a threshold cannot hide a statistic.
        if draw % 2:
            tensor.neg_().add_(low + high).clamp_(low, high)


def _bounds(value: Value) -> tuple[float, float]:
    """Returns the bounds of an input's other values, which keep a probability valid."""
    assert value.content is not None
    if not value.content.numel():
        return 0.0, 1.0
    low, high = map(float, value.content.float().nan_to_num(0, 0, 0).aminmax())
    return max(min(low, 0.0), -MAX_VALUE), min(max(high, 1.0), MAX_VALUE)
