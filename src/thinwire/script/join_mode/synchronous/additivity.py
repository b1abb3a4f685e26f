"""Checks that the gradients of a step's parts add up to the gradient of the whole step.

A *part* is the portion of a step's batch that one machine computes. The parts add up if thinwire
has weighted the loss of each gradient, and the script has done nothing with a part's gradient but
add it to others. If either is in doubt, one machine must train alone.

The checks of `backward()` cover an optimizer's first step. A script that copies a part's gradient
in a later step drives the machines' weights apart, which sync/state/drift.py detects. The results
of `torch.autograd.grad` are checked in every step, since they are averaged only after the script
has assigned them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.optim import Optimizer

from thinwire.base.private_apis.torch import untransformed
from thinwire.local_steps.worker.held import params_of
from thinwire.script.checks.weights import sample_elements
from thinwire.script.join_mode.synchronous.gradients import GradientMarks
from thinwire.sync.reducer.checksums import is_dense
from thinwire.sync.state.drift import sample_of

SAMPLED_ELEMENTS = 16
"""The number of elements of each gradient that are compared with a result of `autograd.grad`."""
TOLERANCE = 1e-4
"""The relative error that adding gradients in another order may cause, in float32."""
NO_LOSS = (
    "the script sets gradients that come from no backward() and no single torch.autograd.grad or "
    "torch.func.grad of a loss, so nothing shows how the parts of a batch would add up"
)
COMBINES_PASSES = (
    "the script computes several gradients of one batch and combines them itself, as in gradient "
    "surgery, so the parts of a batch would not add up"
)
MOVES_WEIGHTS = (
    "the script changes its weights between two backward passes of one batch, as in SAM, so the "
    "parts of a batch would not add up"
)
CHANGES_RESULTS = (
    "the script changes the results of torch.autograd.grad before its step, so the parts of a "
    "batch would not add up. Assign them unchanged, and clip with torch.nn.utils.clip_grad_norm_"
)
BYPASSES_LIBRARY = (
    "the script computes the gradients of its micro-batches without accelerator.backward(), which "
    "is what weights each machine's share"
)


class FirstStep:
    """Watches what a script does between the backward passes of an optimizer's first step.

    Attributes:
        marks: the marks of the optimizer's gradients after the last pass; None before the first.
        has_unweighted_pass: whether the last pass has run outside a library's accumulation.
    """

    def __init__(self) -> None:
        self.marks: GradientMarks | None = None
        self.has_unweighted_pass = False
        self._batch = -1
        self._weights: list[float] = []
        self._has_cleared_gradients = False
        self._has_moved_weights = False

    def pass_begins(self, optimizer: Optimizer, batch: int, is_in_window: bool) -> None:
        """Runs before a backward pass.

        Args:
            optimizer: the optimizer that has yet to step.
            batch: the number of batches that the script has fetched.
            is_in_window: whether a library runs the pass, for one of a step's micro-batches.
        """
        self.has_unweighted_pass = not is_in_window
        if self.marks is not None and batch == self._batch:
            self._has_cleared_gradients |= self.marks.have_changed(optimizer)
            self._has_moved_weights |= self._weights != sample_of(params_of(optimizer))
        self._batch = batch

    def pass_ends(self, optimizer: Optimizer) -> None:
        """Runs after a backward pass."""
        self.marks = GradientMarks(optimizer)
        self._weights = sample_of(params_of(optimizer))

    def why_not_additive(self, optimizer: Optimizer) -> str:
        """Returns why the gradient for the step cannot be a sum of parts; "" if it can."""
        if self._has_moved_weights:
            return MOVES_WEIGHTS
        # Clearing alone is harmless: an adversarial attack discards the weights' gradients.
        is_rewritten = self.marks is not None and self.marks.have_changed(optimizer)
        return COMBINES_PASSES if self._has_cleared_gradients and is_rewritten else ""


@dataclass
class _ResultSum:
    """The results of `autograd.grad` for one weight since its last exchange.

    Args:
        sample: the sum of some elements of each result.
        batch: the count of fetched batches at the latest call.
        calls: the number of calls.
        repeats_batch: whether two calls have had the same batch.
    """

    sample: Tensor
    batch: int
    calls: int = 1
    repeats_batch: bool = False


class GradResults:
    """Compares the gradients that a script has assigned with the results of `autograd.grad`.

    Attributes:
        sums: the results since the last exchange, by the address of their weight.
    """

    def __init__(self) -> None:
        self.sums: dict[int, _ResultSum] = {}

    def add(self, inputs: Iterable[Tensor], results: Iterable[Tensor | None], batch: int) -> None:
        """Records the results of one call, which may have run inside `torch.func.grad`."""
        for weight, result in zip(inputs, results, strict=True):
            if result is None or not is_dense(result):
                continue
            address = untransformed(weight).data_ptr()
            sample = untransformed(_sample(result))
            if (earlier := self.sums.get(address)) is None:
                self.sums[address] = _ResultSum(sample, batch)
                continue
            earlier.sample = untransformed(earlier.sample + sample)
            earlier.calls += 1
            earlier.repeats_batch |= batch == earlier.batch
            earlier.batch = batch

    def why_not_additive(self, params: Sequence[Tensor]) -> str:
        """Returns why these weights' gradients are no sum or mean of the results, or ""."""
        pairs = [(p.grad, self.sums.get(p.data_ptr())) for p in params]
        if any(results.repeats_batch for _, results in pairs if results is not None):
            return COMBINES_PASSES
        assigned = [(grad, results) for grad, results in pairs if grad is not None and results]
        if not assigned:
            return ""
        device = assigned[0][0].device
        found = torch.cat([_sample(grad).to(device) for grad, _ in assigned])
        total = torch.cat([results.sample.to(device) for _, results in assigned])
        calls = max(results.calls for _, results in assigned)
        tolerance = max(TOLERANCE, *(calls * torch.finfo(grad.dtype).eps for grad, _ in assigned))
        # The script may assign the sum or the mean of the results. A comparison with NaN is false,
        # so an overflow proves nothing.
        error = torch.minimum((found - total).norm(), (calls * found - total).norm())
        return CHANGES_RESULTS if error > tolerance * total.norm() else ""

    def forget_unassigned(self, optimizers: Iterable[Optimizer], batch: int) -> None:
        """Discards the results of earlier batches that the script has only looked at."""
        if not any(map(has_gradient, optimizers)):
            self.sums = {
                address: each for address, each in self.sums.items() if each.batch == batch
            }

    def check_and_forget(self, optimizer: Optimizer) -> str:
        """Returns `why_not_additive` for an optimizer's weights, and discards their results."""
        params = params_of(optimizer)
        reason = self.why_not_additive(params)
        for p in params:
            self.sums.pop(p.data_ptr(), None)
        return reason


def has_gradient(optimizer: Optimizer) -> bool:
    """Returns whether any of an optimizer's gradients is nonzero."""
    return any(p.grad is not None and bool(p.grad.any()) for p in params_of(optimizer))


def _sample(gradient: Tensor) -> Tensor:
    return sample_elements(gradient, SAMPLED_ELEMENTS).float()
