"""Lets all machines skip a step whose gradient is not finite on any of them.

The script sees NaN in all gradients, so its `GradScaler` skips the step, and lowers its scale. A
machine without a scaler calls its optimizer anyway, and no hook can cancel that call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy

from torch.optim import Optimizer

from thinwire.local_steps.worker.devices import copy_to_host
from thinwire.local_steps.worker.held import params_of
from thinwire.trainers.rollouts import tensors_in


@contextmanager
def without_effect(optimizer: Optimizer) -> Iterator[None]:
    """Keeps a step in this context from changing weights or state. It leaves gradients of 0."""
    grads = {p: p.grad for p in params_of(optimizer) if p.grad is not None}
    for grad in grads.values():
        grad.detach().zero_()
    with ExitStack() as stack:
        if type(optimizer).__module__.startswith("torch.optim."):
            # These optimizers skip a tensor without a gradient. Others may fail, or count the step.
            for p, grad in grads.items():
                p.grad = None
                stack.callback(setattr, p, "grad", grad)
        else:
            stack.enter_context(_undone(optimizer))
        yield


@contextmanager
def _undone(optimizer: Optimizer) -> Iterator[None]:
    """Restores an optimizer and its weights afterwards, from a copy on the host."""
    trained = [p for p in params_of(optimizer) if p.requires_grad]
    tensors = [*trained, *tensors_in([optimizer.state, optimizer.param_groups])]
    values = [copy_to_host(tensor.detach()) for tensor in tensors]
    # As the memo of `deepcopy`, this keeps the tensors themselves; `values` restores their data.
    uncopied = {id(tensor): tensor for tensor in (*tensors, *params_of(optimizer))}
    state = deepcopy(dict(optimizer.state), uncopied)
    settings = [(options, dict(options)) for options in (vars(optimizer), *optimizer.param_groups)]
    yield
    for live_dict, saved_dict in settings:
        live_dict.clear()
        live_dict.update(saved_dict)
    optimizer.state.clear()
    optimizer.state.update(state)
    for tensor, value in zip(tensors, values, strict=True):
        tensor.data.copy_(value)
