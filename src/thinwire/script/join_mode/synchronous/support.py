"""Checks whether a machine can take synchronous steps, and explains why if it cannot.

With *synchronous* steps (`--sync gradients`) the machines average every gradient. With *local*
steps (`--sync updates`) they exchange their changes of the weights every few steps.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from thinwire.base.command import SETTINGS, command_options
from thinwire.base.private_apis.torch import in_backward, is_sharded
from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.backward_steps import BackwardSteps
from thinwire.script.join_mode.requested import asked_for
from thinwire.script.manual_steps import ManualSteps
from thinwire.trainers.site_join import OPEN_BLOCKS

NEEDS_LOCAL_STEPS = (
    "{}. To train on several machines, start a new run with --sync updates: its local steps give "
    "a different model"
)


def setting(name: str) -> object:
    """Returns the value of `--set` with this name, or None if it was not given."""
    return command_options().get("settings", {}).get(name)


def warn_of_unused_settings() -> None:
    """Warns of each `--set` option that has no effect on synchronous steps."""
    for name in SETTINGS:
        if name not in ("outer_on", "buffers") and setting(name) is not None:
            warn_once(
                "unused-option",
                f"--set {name} applies only to local steps, so it has no effect while the run "
                "takes synchronous ones. Leave it out, or add --sync updates",
            )


def why_unsupported(optimizer: Optimizer, models: Sequence[nn.Module], has_launcher: bool) -> str:
    """Returns why an optimizer whose steps are split cannot take them synchronously, or ""."""
    params = params_of(optimizer)
    if not has_launcher:
        return "the script and its launcher run on separate hosts"
    if isinstance(optimizer, ManualSteps):
        return "the script updates its weights without an optimizer"
    if isinstance(optimizer, BackwardSteps) or in_backward():
        return "the optimizer steps inside the backward pass"
    if isinstance(optimizer, LBFGS):
        return "LBFGS depends on the loss of each machine's own samples"
    if _is_sharded(optimizer):
        return "the model or its optimizer is sharded among a machine's ranks"
    if not all(type(p) in (Tensor, nn.Parameter) and not p.is_complex() for p in _trained(params)):
        return "some weights are complex, or of a tensor subclass"
    # A table may get its first gradient in a later step.
    tables = (m for model in models for m in model.modules() if getattr(m, "sparse", None) is True)
    has_table = any(p.requires_grad for table in tables for p in table.parameters())
    if has_table or any(p.grad is not None and p.grad.is_sparse for p in params):
        return "some gradients are sparse"
    if OPEN_BLOCKS:
        return "ranks may run out of inputs in a join() block"
    return ""


def can_catch_up(optimizer: Optimizer) -> bool:
    """Returns whether a script could load the run's state, and fast-forward to its step."""
    is_stand_in = isinstance(optimizer, ManualSteps | BackwardSteps)
    return not (is_stand_in or in_backward() or _is_sharded(optimizer) or OPEN_BLOCKS)


def _is_sharded(optimizer: Optimizer) -> bool:
    is_zero = type(optimizer).__name__ == "ZeroRedundancyOptimizer"
    return is_zero or any(map(is_sharded, params_of(optimizer)))


def _trained(params: Sequence[Tensor]) -> list[Tensor]:
    return [p for p in params if p.requires_grad]


def differences_to_one_machine(has_batch_norm: bool) -> str:
    """Returns the log message on why the trained model differs from a single machine's model."""
    causes = "rounded gradients and random numbers (as in dropout)"
    if has_batch_norm:
        causes = "rounded gradients, random numbers (as in dropout) and per-machine BatchNorm"
    return f"{causes} make the model differ from one machine's"


def refuse_if_asked(reason: str) -> None:
    """Raises a ConfigError if the command insists on synchronous steps."""
    if asked_for() == "gradients":
        raise ConfigError(f"--sync gradients cannot work, since {reason}. Leave that option out")
