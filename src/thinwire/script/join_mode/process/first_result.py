"""The result of a process's first step, by which two machines compare their behavior.

Every machine computes that step whole, with the script's own random numbers. If the weights, the
batch and those numbers were equal, the results must be about equal, too. An untrained model has
nearly the same loss for any input, so the direction of the gradient is compared as well.
training_check.py records the result, and recipe.py stores and compares it.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.global_rngs import HOST_RNGS
from thinwire.base.heap import reachable_from_stack
from thinwire.base.private_apis.torch import dtype_of_output, is_capturing
from thinwire.local_steps.worker.held import training_in
from thinwire.script.checks.bases import Bases
from thinwire.script.join_mode.split.graph import Output, outputs_before
from thinwire.sync.reducer.checksums import are_finite, is_dense
from thinwire.sync.state.drift import sample_of

LOSS_TOLERANCE = 0.05
"""Half precision may change a loss by this fraction of its value, or of 1 if it is smaller."""
WEIGHT_TOLERANCE = 0.01
"""Weights count as equal if they differ by this fraction, which covers a cast to bfloat16."""
SMALLEST_WEIGHT = 1e-6
COMPARED_MATRICES = 4
MIN_COSINE = 0.8
"""One of the last `COMPARED_MATRICES` gradients must have this cosine with the other machine's.

Earlier layers are left out, since a deep network amplifies the rounding errors in them.
"""


class FirstLoss(NamedTuple):
    """The loss of the first backward pass, and the dtypes at the end of its graph.

    Args:
        value: the loss, without the scale.
        dtypes: the names of those dtypes.
        scaler, scale: the script's `GradScaler` or None, and its scale in that pass.
    """

    value: float = math.nan
    dtypes: str = ""
    scaler: Any = None
    scale: float = 1.0

    @property
    def has_overflowed(self) -> bool:
        """Whether the scaler has skipped steps since, so that the gradients are another batch's."""
        return self.scaler is not None and self.scaler.get_scale() < self.scale

    @staticmethod
    def of(losses: Any, scaler: Any) -> FirstLoss:
        """Reads the first argument of a backward pass. `scaler` is a `GradScaler`, or None."""
        loss = losses[0] if isinstance(losses, list | tuple) and len(losses) == 1 else losses
        is_scalar = isinstance(loss, Tensor) and is_dense(loss) and loss.numel() == 1
        if not is_scalar or loss.grad_fn is None or loss.is_complex() or is_capturing():
            return FirstLoss()
        outputs = outputs_before([Output(loss.grad_fn)], lambda _: True)
        dtypes = {str(dtype_of_output(*output)) for output in outputs}
        scale = 1.0 if scaler is None else scaler.get_scale()
        return FirstLoss(float(loss.data) / scale, " ".join(sorted(dtypes)), scaler, scale)


class FirstResult(NamedTuple):
    """The inputs and the outputs of a first step.

    Args:
        step: the optimizer's step count before that step.
        seed: the seed of torch's generator.
        weights, frozen: samples of the trained and of the other parameters.
        batch: a digest of the batch; 0 if the step was split, or the batch could not be read.
        random_numbers: a checksum of the generators' states after the step's backward passes.
        loss: the loss of the first backward pass.
        gradients: a sample of the gradient of each of the last trained matrices.
        bases: the result of `bases_beside` at step 0 of synchronous steps; otherwise empty.
    """

    step: int
    seed: int
    weights: Sequence[float]
    frozen: Sequence[float]
    batch: int
    random_numbers: int
    loss: float
    gradients: Sequence[Sequence[float]]
    bases: Bases = {}  # noqa: RUF012

    @staticmethod
    def of(
        optimizer: Optimizer, models: Sequence[nn.Module], step: int, batch: int, loss: FirstLoss
    ) -> FirstResult:
        """Returns the result of the step for which an optimizer has its gradients."""
        trained = training_in(optimizer)
        trained_ids = set(map(id, trained))
        frozen = [p for model in models for p in model.parameters() if id(p) not in trained_ids]
        matrices = [p.grad for p in trained if p.grad is not None and p.dim() > 1]
        matrices = matrices[-COMPARED_MATRICES:]
        if loss.has_overflowed or not are_finite(matrices):
            matrices = []
        return FirstResult(
            step=step,
            seed=torch.initial_seed(),
            weights=rounded_sample(trained),
            frozen=rounded_sample(frozen),
            batch=batch,
            random_numbers=_checksum_of_generators(trained[:1], loss.dtypes),
            loss=loss.value,
            gradients=[rounded_sample([grad]) for grad in matrices],
        )

    def why_incomparable(self, other: FirstResult) -> str:
        """Returns why another machine's first step need not have the same result; or ""."""
        if self.step != other.step:
            return "they have begun at different steps"
        if not (are_equal(self.weights, other.weights) and self.weights):
            return "they have begun with different weights"
        if not are_equal(self.frozen, other.frozen):
            return "they have different frozen weights"
        if not self.batch or self.batch != other.batch:
            return "their first batches are not bit-identical"
        if self.random_numbers != other.random_numbers:
            return "their devices or their seeds give different random numbers"
        return ""

    def difference(self, other: FirstResult) -> str:
        """Describes how a comparable result differs from this one; "" if they are about equal."""
        cause = "with the same weights, batch and random numbers"
        if abs(self.loss - other.loss) > LOSS_TOLERANCE * max(1, abs(self.loss), abs(other.loss)):
            return f"{cause}, the loss is {self.loss:.4g} here, and {other.loss:.4g} there"
        cosines = map(_cosine, self.gradients, other.gradients)
        cosine = max(filter(math.isfinite, cosines), default=1.0)
        if cosine < MIN_COSINE:
            return f"{cause}, the gradients point in different directions (cosine {cosine:.2f})"
        return ""


def rounded_sample(tensors: Sequence[Tensor]) -> list[float]:
    """Returns some elements of the tensors, with few digits."""
    return [float(f"{value:.4g}") for value in sample_of(tensors)]


def are_equal(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether two samples of weights differ by no more than their precision."""
    return len(first) == len(second) and all(
        math.isclose(a, b, rel_tol=WEIGHT_TOLERANCE, abs_tol=SMALLEST_WEIGHT)
        for a, b in zip(first, second, strict=True)
    )


def _cosine(first: Sequence[float], second: Sequence[float]) -> float:
    """Returns NaN if a sample is zero, as after an overflow, or for LoRA's first factor."""
    norms = math.hypot(*first) * math.hypot(*second)
    product = sum(a * b for a, b in zip(first, second, strict=False))
    return product / norms if norms and len(first) == len(second) else math.nan


def _checksum_of_generators(weights: Sequence[Tensor], dtypes: str) -> int:
    """Returns a checksum that is equal on two machines only if they have drawn the same numbers."""
    states: list[object] = [rng.state_bytes() for rng in HOST_RNGS]
    generators = reachable_from_stack(torch.Generator)
    for device in (weight.device for weight in weights if not weight.is_cpu):
        if device.type == "cuda":
            generators.append(torch.cuda.default_generators[device.index])
        else:
            states.append((device.type, torch.__version__, dtypes))
    # The order of the script's own generators varies, and so does the number of unused ones.
    states += sorted({_numbers_of(generator, dtypes) for generator in generators} - {""})
    return zlib.crc32(repr(states).encode())


def _numbers_of(generator: torch.Generator, dtypes: str) -> str:
    """Describes the numbers that a generator has given; "" if it has given none."""
    device = generator.device
    if device.type != "cuda":
        unused = torch.Generator(device).manual_seed(generator.initial_seed())
        state = generator.get_state()
        return "" if state.equal(unused.get_state()) else str(zlib.crc32(state.numpy().tobytes()))
    if not (offset := generator.get_offset()):
        return ""
    # How a kernel maps a seed to its elements depends on all of these.
    gpu = torch.cuda.get_device_name(device)
    return repr((generator.initial_seed(), offset, gpu, torch.__version__, dtypes))
