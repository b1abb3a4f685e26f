"""Tells from the kind of a job whether it bears noise in its updates.

In classifiers, language models and fine-tunings, the data's own noise hides that of compression and
of local steps. A precise regression, a GAN or L-BFGS can end at a multiple of its loss; see
bench/results/jobs.md. A job needs evidence that it is of the first kind. Any other one is measured
for longer before it gets fewer bits, and takes local steps only if it has borne low-rank factors.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import LBFGS, Optimizer

from thinwire.local_steps.worker.held import training_in

CLASS_LOSS = re.compile(r"NllLoss|LogSoftmax|Logsumexp|(?<!Binary)Cross_?Entropy|Fused(Lin|Loss)")
"""Matches autograd's names for a cross-entropy over classes or tokens, but not a GAN's binary."""
MAX_NODES = 32
"""The maximum number of autograd nodes that are searched for an operation, from the loss on."""


def why_intolerant(
    optimizers: Sequence[Optimizer], models: Sequence[nn.Module], has_class_loss: bool
) -> str:
    """Returns why noise may harm a training; "" if it is of a kind that bears it.

    Args:
        optimizers: the optimizers, at their first step.
        models: the modules that hold their tensors.
        has_class_loss: whether the loss `ends_in` a `CLASS_LOSS`.
    """
    if any(isinstance(optimizer, LBFGS) for optimizer in optimizers):
        return "L-BFGS needs the same gradients as on one machine"
    if has_class_loss or _is_fine_tuning(optimizers, models):
        return ""
    return "the job is not a classifier, a language model or a fine-tuning"


def ends_in(losses: Any, operation: re.Pattern[str]) -> bool:
    """Returns whether the name of one of the last operations before these losses matches."""
    roots = losses if isinstance(losses, (list, tuple)) else (losses,)
    nodes = deque(getattr(loss, "grad_fn", None) for loss in roots)
    for _ in range(MAX_NODES):
        node = nodes.popleft() if nodes else None
        if node is None:
            continue
        if operation.search(node.name()):
            return True
        nodes.extend(parent for parent, _ in node.next_functions if parent is not None)
    return False


def _is_fine_tuning(optimizers: Sequence[Optimizer], models: Sequence[nn.Module]) -> bool:
    """Returns whether most weights are frozen, or a model has come from `from_pretrained`."""
    params = {id(p): p for model in models for p in model.parameters()}
    frozen = sum(p.numel() for p in params.values() if not p.requires_grad)
    if frozen > sum(p.numel() for optimizer in optimizers for p in training_in(optimizer)):
        return True
    configs = (getattr(module, "config", None) for model in models for module in model.modules())
    return any(getattr(config, "name_or_path", "") for config in configs)
