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
MAX_BUFFERS = 256
SKETCH_ENTRIES = 8
"""A check has about so many weights, and of up to so many buffers a sketch of this size."""
LARGEST_ENTRY = 1e30
"""A larger one belongs to a mask, and counts as 0."""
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
    sketches = _values([_sketch(each) for each in _spread(buffers, MAX_BUFFERS)])
    return ReplicaCheck(
        step=step,
        optimizer=optimizer,
        is_finite=are_finite(weights),
        codec=checksum_of_tensors([sizes]),
        model=checksum_of_tensors([*weights, *buffers]),
        weights=_values([_sample(each, SAMPLE_ENTRIES // len(chosen)) for each in chosen]),
        buffers=[sketches[n : n + SKETCH_ENTRIES] for n in range(0, len(sketches), SKETCH_ENTRIES)],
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
    """Returns whether these tensors hold neither NaN nor +inf. A weight of -inf is a mask."""
    return all(_values([(piece < math.inf).all() for piece in _pieces(tensors)]))


def _is_plain(tensor: Tensor) -> bool:
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_dense and tensor.numel() > 0 and not tensor.is_meta


def _pieces(tensors: Iterable[Tensor]) -> list[Tensor]:
    plain = filter(_is_plain, tensors)
    return [piece for tensor in plain for piece in piecewise.pieces(tensor, PIECE_ENTRIES)]


def _spread(tensors: Sequence[Tensor], most: int) -> list[Tensor]:
    real = [t for t in tensors if _is_plain(t) and not (t.is_complex() or t.is_quantized)]
    return real[:: max(1, math.ceil(len(real) / most))]


def _without_masks(tensor: Tensor) -> Tensor:
    values = tensor.float()
    return values.where(values.abs() < LARGEST_ENTRY, 0.0)


def _sample(tensor: Tensor, entries: int) -> Tensor:
    # An odd stride does not stay in one column.
    return _without_masks(tensor.detach().reshape(-1)[:: tensor.numel() // entries | 1][:entries])


def _sketch(tensor: Tensor) -> Tensor:
    """Returns sums of all entries with fixed signs: a step may write only a few rows."""
    sums = torch.zeros(SKETCH_ENTRIES, dtype=torch.float32, device=tensor.device)
    for piece in _pieces([tensor]):
        values = _without_masks(piece.reshape(-1))
        values = nn.functional.pad(values, (0, -len(values) % SKETCH_ENTRIES))
        places = torch.arange(len(values), device=tensor.device)
        is_negative = places.mul_(places).mul_(40_503).bitwise_and_(1 << 19).bool()
        sums += torch.where(is_negative, -values, values).view(-1, SKETCH_ENTRIES).sum(0)
    return sums


def _values(tensors: Sequence[Tensor]) -> list[float]:
    """Returns all entries of small tensors, with a single wait for their GPU."""
    if not tensors:
        return []
    return torch.cat([each.reshape(-1).to(tensors[0].device) for each in tensors]).tolist()
