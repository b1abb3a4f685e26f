"""Lets all machines skip a step whose gradient is not finite on any of them.

The script sees NaN in all gradients, so its `GradScaler` skips the step, and lowers its scale. A
machine without a scaler calls its optimizer anyway, and no hook can cancel that call.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy

from torch.optim import Optimizer

from thinwire.base.warning import log_warning
from thinwire.join_mode.steps.frames import GradientInfo
from thinwire.replica.devices import copy_to_host
from thinwire.replica.held import params_of
from thinwire.trainers.rollouts import tensors_in

MAX_OWN_OVERFLOWS = 8
"""A machine leaves if it alone overflows so often in a row, and no loss scale is the cause."""
MAX_SKIPS = 32
"""A scaler needs fewer steps in a row to find its scale."""


@contextmanager
def without_effect(optimizer: Optimizer) -> Iterator[None]:
    """Surrounds a step that must change neither weights nor state. It leaves gradients of 0."""
    grads = {p: p.grad for p in params_of(optimizer) if p.grad is not None}
    for grad in grads.values():
        grad.detach().zero_()
    with ExitStack() as stack:
        if type(optimizer).__module__.startswith("torch.optim."):
            # These leave out a tensor without a gradient. Others may fail, or count the step.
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
    values = [copy_to_host(each.detach()) for each in tensors]
    kept = {id(each): each for each in (*tensors, *params_of(optimizer))}
    state = deepcopy(dict(optimizer.state), kept)
    settings = [(each, dict(each)) for each in (vars(optimizer), *optimizer.param_groups)]
    yield
    for held, before in settings:
        held.clear()
        held.update(before)
    optimizer.state.clear()
    optimizer.state.update(state)
    for tensor, value in zip(tensors, values, strict=True):
        tensor.data.copy_(value)


class SkipWatch:
    """Follows the skipped steps of one optimizer, on the machine with this number."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._in_a_row = 0
        self._own_in_a_row = 0
        self._unexpected = 0

    def is_skipped(self, infos: Mapping[int, GradientInfo], step: int) -> bool:
        """Returns whether an exchange skips its step; warns unless a scaler explains that."""
        culprits = sorted(machine for machine, info in infos.items() if info.overflows)
        unscaled = [machine for machine in culprits if not infos[machine].is_scaled]
        is_own_fault = self._machine in unscaled and any(info.is_sent for info in infos.values())
        self._own_in_a_row = self._own_in_a_row + 1 if is_own_fault else 0
        self._in_a_row = self._in_a_row + 1 if culprits else 0
        if unscaled or self._in_a_row > MAX_SKIPS:
            self._unexpected += 1
            if math.log10(self._unexpected).is_integer():
                log_warning(
                    "non-finite",
                    "all machines skip step %d, since the gradient of machines %s is not finite "
                    "(%d such steps so far). If that repeats, check the data and the precision, "
                    "or lower the learning rate", step, culprits, self._unexpected,
                )  # fmt: skip
        return bool(culprits)

    @property
    def why_leave(self) -> str:
        """Why this machine keeps the others from training; "" if it does not."""
        if self._own_in_a_row < MAX_OWN_OVERFLOWS:
            return ""
        return (
            "this machine leaves the run, since its gradient was not finite in "
            f"{self._own_in_a_row} steps in a row, while that of another machine was. Give it the "
            "precision of the others, or float32"
        )
