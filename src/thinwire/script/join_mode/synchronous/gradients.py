"""Finds the moment at which a step's gradient is complete, before the script looks at it.

    split micro-batches    after the backward pass of this machine's last micro-batch
    any other loop         after as many backward passes as its earlier steps have had
    at the latest          before `clip_grad_*`, `unscale_` or the optimizer's step

A guess that is too early costs a second exchange, but no accuracy: adding further gradients to a
mean and averaging again gives the full mean. A guess that is too late is detected from the values
of the gradients.

The *marks* of the gradients are their norms or version counters, which show a later write.
"""

from __future__ import annotations

from collections import defaultdict

import torch
from torch import Tensor
from torch.optim import Optimizer

from thinwire.base.private_apis.torch import norm_each, versions_of
from thinwire.local_steps.worker.held import params_of

MAX_PASSES_OF_BATCH = 32
"""With more backward passes per batch, the script is assumed to cache its batches.

The end of a batch then says nothing about the end of a step.
"""


class PassCounter:
    """Learns how many backward passes one optimizer's steps have.

    steps.py calls `exchange_begins` before the machines average a gradient, and `step_ends` after
    the step. `passes` is always the process's total count.

    Args:
        passes: the number of backward passes that the process has run so far.
    """

    def __init__(self, passes: int) -> None:
        self._usual_count = 0
        self._latest = 0
        self._at_step = passes
        self._at_exchange = -1
        # The positions within a batch of the backward passes that have completed a step, and the
        # position of the pass before the last exchange.
        self._completing_indices: set[int] = set()
        self._in_batch = 0

    def step_ends(self) -> None:
        """Records a step that ended at the last exchange.

        The usual number of passes changes only after two consecutive steps with a new number.
        """
        count = self._at_exchange - self._at_step
        if not self._usual_count or count == self._latest:
            self._usual_count = count
        self._latest = count
        self._completing_indices.add(min(self._in_batch, MAX_PASSES_OF_BATCH))
        self._at_step = self._at_exchange

    def is_last(self, passes: int) -> bool:
        """Returns whether the pass that has just ended should be a step's last."""
        # A script may have skipped the step after the last exchange.
        return passes - max(self._at_step, self._at_exchange) == self._usual_count

    def may_complete(self, in_batch: int) -> bool:
        """Returns False if the `in_batch`-th pass of a batch has so far served another optimizer.

        A skipped or failed pass shifts the count that `is_last` uses, and on one machine only.
        """
        return in_batch in self._completing_indices or not 0 < in_batch < MAX_PASSES_OF_BATCH

    def has_new_passes(self, passes: int) -> bool:
        """Returns whether a backward pass has run since the last exchange."""
        return passes != self._at_exchange

    def exchange_begins(self, passes: int, in_batch: int = 0) -> None:
        """Records an exchange after `passes` backward passes, `in_batch` of them for this batch."""
        self._at_exchange = passes
        self._in_batch = in_batch


class GradientMarks:
    """Notices if the script writes an optimizer's gradients, without waiting for a GPU.

    Args:
        optimizer: the optimizer whose gradients are watched.
        reads_values: whether to compare their norms. Otherwise a write to `grad.data` goes unseen.
    """

    def __init__(self, optimizer: Optimizer, reads_values: bool = True) -> None:
        self._reads_values = reads_values
        self._norms = _gradient_norms(optimizer) if reads_values else []
        self._versions = [] if reads_values else _gradient_versions(optimizer)

    def have_changed(self, optimizer: Optimizer) -> bool:
        """Returns whether the script has modified the gradients since the marks were taken."""
        if not self._reads_values:
            return self._versions != _gradient_versions(optimizer)
        if not self._norms:
            return False
        norms = _gradient_norms(optimizer)
        # Norms that were not finite are ignored, since NaN never equals itself.
        return len(norms) != len(self._norms) or any(
            before.shape != now.shape or bool((before.isfinite() & (before != now)).any())
            for before, now in zip(self._norms, norms, strict=True)
        )


def _gradient_versions(optimizer: Optimizer) -> list[int]:
    grads = [p.grad for p in params_of(optimizer) if p.grad is not None]
    return [*map(id, grads), *versions_of(grads)]


def _gradient_norms(optimizer: Optimizer) -> list[Tensor]:
    grads_by_type = defaultdict(list)
    for grad in (p.grad for p in params_of(optimizer)):
        if type(grad) is Tensor and grad.layout == torch.strided and grad.is_floating_point():
            grads_by_type[grad.device, grad.dtype].append(grad)
    with torch.no_grad():
        return [norm_each(grads) for grads in grads_by_type.values()]
