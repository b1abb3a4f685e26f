"""Computes a `ReplicaCheck`, and compares the checks of a group's members.

A *check* summarizes one machine's model in a checksum, a *sample* of its weights at fixed places,
and a *sketch* (a few sums) of each buffer. Its *moves* are the sample's changes since the previous
check.

All members apply the same gradient, but their optimizers may round differently. So weights are
compared by distance, and a difference that no rounding explains is a *fault*: the script has
changed its model by something that only one machine has, such as its samples.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from thinwire.sync.reducer.checksums import (
    are_finite,
    checksum_of_tensors,
    entries_of,
    is_dense,
    small_pieces,
)
from thinwire.sync.reducer.frames import ReplicaCheck

SAMPLE_ENTRIES = 256
MAX_BUFFERS = 256
SKETCH_ENTRIES = 8
"""A check samples about `SAMPLE_ENTRIES` weights, and sketches up to `MAX_BUFFERS` buffers in
`SKETCH_ENTRIES` numbers each."""
LARGEST_ENTRY = 1e30
"""A larger element belongs to a mask, and counts as 0."""
FLOAT32_ROUNDING = 1e-6
"""The relative error that one optimizer step may leave in a float32 weight."""
MOVE_TOLERANCE = 0.1
"""An optimizer that computes in half precision may be off by this fraction of its step."""
COMPARED_TOGETHER = 16
"""Moves are compared in runs of this many samples, so that large tensors hide no small one."""
BUFFER_TOLERANCE = 0.03
"""A buffer that differs by more than this fraction of its norm is beyond bfloat16 rounding."""
FROZEN_TOLERANCE = 0.01
"""Merging an adapter into a frozen weight, and out again, changes it by less than this fraction."""
MOVES_DIFFER = (
    "the machines' weights keep moving apart by more than rounding can explain. The script must be "
    "changing them by its own samples or random numbers, or by gradients that it has copied before "
    "they were averaged"
)
BUFFERS_DIFFER = (
    "the model keeps writing buffers or frozen weights that depend on each machine's samples. If "
    "they do not affect the training, pass --set buffers=local"
)


class Drift(NamedTuple):
    """How the members differ from the reference, which is the first member with finite weights.

    Args:
        reference: the reference member's check.
        broken: the members that need a whole new state, each with the reason.
        differing: the other members whose tensors are not bit-identical to the reference's.
        weights: the largest distance between their weight samples and the reference's sample.
        buffers: the largest such distance for any one buffer, relative to the buffer's norm.
        fault: describes a difference that no rounding explains; "" if there is none.
    """

    reference: ReplicaCheck
    broken: Mapping[int, str]
    differing: Sequence[int]
    weights: float
    buffers: float
    fault: str = ""


class FrozenWeights:
    """Notices frozen parameters that the script changes without an optimizer, as in a codebook."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        frozen = [p for p in params if not p.requires_grad and _is_plain_float(p)]
        self._params = _spread(frozen, MAX_BUFFERS)
        self._first_samples = [_sample(p, SAMPLE_ENTRIES) for p in self._params]

    def samples_if_changed(self, trained: Container[Tensor] = ()) -> list[Tensor]:
        """Returns a sample of each parameter, to compare like buffers; none if all are unchanged.

        `trained` has the parameters that some optimizer has trained meanwhile, as in a GAN.
        """
        samples = []
        excesses = []
        for p, first in zip(self._params, self._first_samples, strict=True):
            if p.requires_grad or p in trained or not _is_plain_float(p):
                continue
            sample = _sample(p, SAMPLE_ENTRIES).to(first.device)
            if sample.shape == first.shape:  # An offloaded parameter may have left a placeholder.
                samples.append(sample)
                excesses.append(((sample - first).norm() - FROZEN_TOLERANCE * first.norm())[None])
        return samples if any(excess > 0 for excess in entries_of(excesses)) else []


def _is_plain_float(p: Tensor) -> bool:
    return type(p) is nn.Parameter and p.is_floating_point() and not p.is_meta and p.numel() > 0


def compared_buffers(buffers: Iterable[Tensor], statistics: Iterable[Tensor]) -> list[Tensor]:
    """Returns the buffers that a check covers. `statistics` are averaged in every step instead."""
    averaged = set(map(id, statistics))
    # A count of batches is an integer scalar, and differs with a machine's micro-batches.
    compared = (buffer for buffer in buffers if buffer.dim() or buffer.is_floating_point())
    return [buffer for buffer in compared if id(buffer) not in averaged]


def make_drift_check(
    step: int, optimizer: int, weights: Sequence[Tensor], buffers: Sequence[Tensor]
) -> ReplicaCheck:
    """Returns the check of an optimizer's tensors."""
    dtypes = {weight.dtype for weight in weights if weight.is_floating_point()}
    sketches = entries_of([_sketch(buffer) for buffer in _spread(buffers, MAX_BUFFERS)])
    return ReplicaCheck(
        step=step,
        optimizer=optimizer,
        is_finite=are_finite(weights),
        model=checksum_of_tensors([*weights, *buffers]),
        weights=sample_of(weights),
        buffers=[sketches[n : n + SKETCH_ENTRIES] for n in range(0, len(sketches), SKETCH_ENTRIES)],
        epsilon=max([FLOAT32_ROUNDING, *(torch.finfo(dtype).eps for dtype in dtypes)]),
    )


def sample_of(weights: Sequence[Tensor]) -> list[float]:
    """Returns about `SAMPLE_ENTRIES` elements, from the same places on every machine."""
    sampled = _spread(weights, SAMPLE_ENTRIES)
    return entries_of([_sample(weight, SAMPLE_ENTRIES // len(sampled)) for weight in sampled])


def drift_in(checks: Mapping[int, ReplicaCheck]) -> Drift | None:
    """Compares the checks of one exchange; returns None unless two checks can be compared."""
    sorted_checks = dict(sorted(checks.items()))
    reference = next((check for check in sorted_checks.values() if check.is_finite), None)
    if reference is None or len(sorted_checks) < 2:
        return None
    broken = {}
    differing = []
    weights = 0.0
    buffers = 0.0
    for machine, check in sorted_checks.items():
        if not check.is_finite:
            broken[machine] = "its weights are not finite"
        elif check.model != reference.model:
            differing.append(machine)
            weights = max(weights, distance(check.weights, reference.weights))
            buffers = max([buffers, *map(_relative_distance, check.buffers, reference.buffers)])
    fault = ""
    if any(_have_moved_apart(sorted_checks[machine], reference) for machine in differing):
        fault = MOVES_DIFFER
    elif buffers > BUFFER_TOLERANCE:
        fault = BUFFERS_DIFFER
    return Drift(reference, broken, differing, weights, buffers, fault)


def _have_moved_apart(check: ReplicaCheck, reference: ReplicaCheck) -> bool:
    """Returns whether the same steps have moved two machines' weights differently."""
    if (check.since, check.step) != (reference.since, reference.step):
        return False
    rounding = (check.step - check.since) * max(check.epsilon, reference.epsilon)
    for start in range(0, min(len(check.moves), len(reference.moves)), COMPARED_TOGETHER):
        run = slice(start, start + COMPARED_TOGETHER)
        allowed = MOVE_TOLERANCE * math.hypot(*reference.moves[run])
        allowed += rounding * math.hypot(*reference.weights[run])
        if distance(check.moves[run], reference.moves[run]) > allowed:
            return True
    return False


def distance(first: Sequence[float], second: Sequence[float]) -> float:
    """Returns the Euclidean distance of two samples."""
    return math.hypot(*(a - b for a, b in zip(first, second, strict=False)))


def _relative_distance(first: Sequence[float], second: Sequence[float]) -> float:
    norm = max(math.hypot(*first), math.hypot(*second))
    return distance(first, second) / norm if norm else 0.0


def _spread(tensors: Sequence[Tensor], max_count: int) -> list[Tensor]:
    real = [t for t in tensors if is_dense(t) and not (t.is_complex() or t.is_quantized)]
    return real[:: max(1, math.ceil(len(real) / max_count))]


def _without_masks(tensor: Tensor) -> Tensor:
    values = tensor.float()
    return values.where(values.abs() < LARGEST_ENTRY, 0.0)


def _sample(tensor: Tensor, entries: int) -> Tensor:
    flat = tensor.detach().reshape(-1)
    stride = (tensor.numel() // entries) | 1  # An odd stride does not stay in one column.
    return _without_masks(flat[::stride][:entries])


def _sketch(tensor: Tensor) -> Tensor:
    """Returns sums of all elements with fixed signs, since a step may write only a few rows."""
    sums = torch.zeros(SKETCH_ENTRIES, dtype=torch.float32, device=tensor.device)
    for piece in small_pieces([tensor]):
        values = _without_masks(piece.reshape(-1))
        values = nn.functional.pad(values, (0, -len(values) % SKETCH_ENTRIES))
        indices = torch.arange(len(values), device=tensor.device)
        # One bit of a hash of the index gives random-looking signs, equal on all machines.
        is_negative = indices.mul_(indices).mul_(40_503).bitwise_and_(1 << 19).bool()
        sums += torch.where(is_negative, -values, values).view(-1, SKETCH_ENTRIES).sum(0)
    return sums
