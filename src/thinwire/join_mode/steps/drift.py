"""Takes a `ReplicaCheck`, and says what the checks of a group show.

All members apply the same gradient, but their optimizers may round differently. So weights are
compared by distance. Only the codec's sizes need equal bits, since a body is decoded with them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import piecewise
from thinwire.join_mode.steps.frames import ReplicaCheck

SAMPLE_ENTRIES = 256
MAX_BUFFERS = 64
BUFFER_ENTRIES = 16
"""A check has about so many weights, and of up to so many buffers so many entries each."""
PIECE_ENTRIES = 1 << 18
"""The temporaries of a check stay this small, since the GPU may be full."""


class Drift(NamedTuple):
    """How the members differ from the first of them that is sound.

    Args:
        reference: that one's check.
        broken: the members that need a whole new state, each with the reason.
        differing: the others whose bits differ.
        weights: the largest distance between their samples and the reference's.
        buffers: the same for any one buffer, as a share of its norm.
    """

    reference: ReplicaCheck
    broken: Mapping[int, str]
    differing: Sequence[int]
    weights: float
    buffers: float


def check_of(
    step: int, optimizer: int, weights: Sequence[Tensor], buffers: Sequence[Tensor], sizes: Tensor
) -> ReplicaCheck:
    """Returns the check of an optimizer's tensors, and of the sizes of its codec."""
    chosen = _spread(weights, SAMPLE_ENTRIES)
    samples = _samples(chosen, SAMPLE_ENTRIES // max(1, len(chosen)))
    return ReplicaCheck(
        step=step,
        optimizer=optimizer,
        is_finite=are_finite(weights),
        codec=checksum_of_tensors([sizes]),
        model=checksum_of_tensors([*weights, *buffers]),
        weights=[value for sample in samples for value in sample],
        buffers=_samples(_spread(buffers, MAX_BUFFERS), BUFFER_ENTRIES),
    )


def drift_in(checks: Mapping[int, ReplicaCheck]) -> Drift | None:
    """Returns what one exchange shows; None unless two checks can be compared."""
    taken = {machine: check for machine, check in sorted(checks.items()) if check.step}
    reference = next((check for check in taken.values() if check.is_finite), None)
    if reference is None or len(taken) < 2:
        return None
    broken = {}
    differing = []
    weights = 0.0
    buffers = 0.0
    for machine, check in taken.items():
        if not check.is_finite:
            broken[machine] = "its weights are not finite"
        elif check.codec != reference.codec:
            broken[machine] = "its codec's state differs, so that it decodes other gradients"
        elif check.model != reference.model:
            differing.append(machine)
            weights = max(weights, distance(check.weights, reference.weights))
            buffers = max([buffers, *map(_relative_distance, check.buffers, reference.buffers)])
    return Drift(reference, broken, differing, weights, buffers)


def distance(first: Sequence[float], second: Sequence[float]) -> float:
    """Returns the Euclidean distance of two samples."""
    return math.hypot(*(a - b for a, b in zip(first, second, strict=False)))


def _relative_distance(first: Sequence[float], second: Sequence[float]) -> float:
    norm = max(math.hypot(*first), math.hypot(*second))
    return distance(first, second) / norm if norm else 0.0


def checksum_of_tensors(tensors: Iterable[Tensor]) -> int:
    """Returns a number that changes with any bit of these tensors. Their device computes it."""
    sums = []
    for piece in _pieces(tensors):
        kind = {2: torch.int16, 4: torch.int32}.get(piece.element_size(), torch.uint8)
        words = piece.reshape(-1).contiguous().view(kind).int()
        # In a plain sum, one entry that is rounded up would hide one that is rounded down.
        sums.append((2 * words).add_(1).mul_(words).sum(dtype=torch.int32))
    return crc32(repr(_values(sums)).encode()) | 1


def are_finite(tensors: Iterable[Tensor]) -> bool:
    """Returns whether these tensors hold neither a NaN nor an infinity."""
    return all(_values([piece.isfinite().all() for piece in _pieces(tensors)]))


def _is_plain(tensor: Tensor) -> bool:
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_dense and tensor.numel() > 0 and not tensor.is_meta


def _pieces(tensors: Iterable[Tensor]) -> list[Tensor]:
    plain = filter(_is_plain, tensors)
    return [piece for tensor in plain for piece in piecewise.pieces(tensor, PIECE_ENTRIES)]


def _spread(tensors: Sequence[Tensor], most: int) -> list[Tensor]:
    real = [t for t in tensors if _is_plain(t) and not (t.is_complex() or t.is_quantized)]
    return real[:: max(1, math.ceil(len(real) / most))]


def _samples(tensors: Sequence[Tensor], entries: int) -> list[list[float]]:
    # An odd stride does not stay in one column.
    strided = (t.detach().reshape(-1)[:: t.numel() // entries | 1][:entries] for t in tensors)
    # A mask or an observer may hold infinities.
    samples = [each.float().nan_to_num(0.0, 0.0, 0.0) for each in strided]
    values = iter(_values(samples))
    return [[next(values) for _ in range(len(sample))] for sample in samples]


def _values(tensors: Sequence[Tensor]) -> list[float]:
    """Returns all entries of small tensors, with a single wait for their GPU."""
    if not tensors:
        return []
    return torch.cat([each.reshape(-1).to(tensors[0].device) for each in tensors]).tolist()
