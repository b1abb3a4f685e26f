"""Detects the steps of a script that updates its weights without `torch.optim`, as Keras does.

Such steps, which fastai takes too, call no optimizer hook. So a step is assumed to begin after a
backward pass, and to have ended if the weights have changed when the script next uses the model.

A *round* is the exchange in which the machines combine their updates after some local steps.
An optimizer *with rounds* takes part in these exchanges, and a `ScriptRounds` runs them for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base.warning import log_warning
from thinwire.local_steps.optimizer import trained_with_rounds
from thinwire.local_steps.runtime.state_hooks import HookOfOneModel
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.probe import Behaviour
from thinwire.local_steps.worker.writes import Writes
from thinwire.script.rounds import ScriptRounds

MANUAL_STEPS_WARNING = (
    "the script updates its weights without torch.optim, so thinwire finds its steps by watching "
    "the weights, and knows neither the learning rate nor the weight decay. A torch.optim "
    "optimizer learns faster when machines sync only every few steps: in fastai give "
    "opt_func=partial(OptimWrapper, opt=torch.optim.AdamW), and in Keras use the PyTorch training "
    "loop of its guide"
)
STEPS_COPIES_ERROR = (
    "the model's other weights change, but no torch.optim optimizer steps them, and rounds cannot "
    "follow that here. If the optimizer holds copies, give it the model's own parameters"
)
"""The end of an error that begins with one parameter's name, as in "'fc.weight' and the model's
other weights change". It is for optimizers that step copies, which the script then copies back."""
MAX_PASSES_WITHOUT_STEP = 1024
"""The most backward passes that a script is expected to run before it steps. Some scripts
accumulate gradients over hundreds."""


class ManualStepFinder:
    """Finds weights that keep changing from one backward pass to a later one.

    Attributes:
        other_optimizer_stepped: whether an optimizer without rounds has stepped meanwhile.
    """

    def __init__(self) -> None:
        self._writes = Writes()
        self._passes = 0
        self._consecutive_changes = 0
        self.other_optimizer_stepped = False

    @property
    def is_searching(self) -> bool:
        """Whether the finder has seen backward passes, and may still find changing weights."""
        return 0 < self._passes < MAX_PASSES_WITHOUT_STEP

    def changing_params(self, losses: Any, optimizers: Sequence[Any]) -> list[Tensor]:
        """Returns the parameters in the losses' graph, if most have changed twice in a row.

        A single change may be a loaded checkpoint. To keep the cost low, only the calls whose
        number is a power of two do the check.

        Args:
            losses: the first argument of `torch.autograd.backward`.
            optimizers: optimizers whose parameters are known to change, and are left out.
        """
        self._passes += 1
        is_power_of_two = self._passes.bit_count() == 1
        if not is_power_of_two:
            return []
        # Also leave out the parameters of a trainer's plug-in, or of the script's own rounds.
        stepped = {
            id(p) for optimizer in optimizers for p in params_of(optimizer)
        } | trained_with_rounds()
        roots = [losses] if torch.is_tensor(losses) else losses
        nodes = [getattr(t, "grad_fn", None) for t in roots]
        seen: set[Any] = set()
        named_params: list[tuple[str, Tensor]] = []
        while nodes:
            node = nodes.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            nodes += [parent for parent, _ in node.next_functions]
            p = getattr(node, "variable", None)
            # FSDP frees the memory of unsharded weights after a forward pass.
            if type(p) is nn.Parameter and p.data_ptr() and id(p) not in stepped:
                named_params.append(("", p))
        # This returns all parameters if most have changed.
        changed = self._writes.found(named_params)
        if named_params and len(changed) == len(named_params):
            self._consecutive_changes += 1
        else:
            self._consecutive_changes = 0
        self._writes.note(named_params)
        return [p for _, p in named_params] if self._consecutive_changes > 1 else []


class ManualSteps(torch.optim.Optimizer):
    """A placeholder optimizer that represents the script's own update of these parameters."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        super().__init__(params, {})
        # The worker probes an optimizer to learn its `Behaviour`, unless `stands_for` declares it.
        # `doubt` says why the updates must not be scaled up. `undoes=None` means that a step may
        # overwrite the result of a round, so the worker checks for that.
        self.stands_for = Behaviour(doubt="the script updates the weights itself", undoes=None)
        self.rounds: ScriptRounds | None = None
        self._writes = Writes()
        self._end_plain_step: Callable[[Any], None] | None = None

    @property
    def is_in_plain_step(self) -> bool:
        """Whether a step without rounds has begun, and has not changed the weights yet."""
        return self._end_plain_step is not None

    def plain_step_begins(self, on_end: Callable[[Any], None]) -> None:
        """Begins a step on a machine that trains alone, and calls `on_end(self)` when it ends."""
        self._end_plain_step = on_end
        self._writes.note(self._named_params())

    def _named_params(self) -> list[tuple[str, Tensor]]:
        return [("", p) for p in params_of(self)]

    def backward_ended(self, rounds: ScriptRounds) -> None:
        """Begins a local step, unless the script is still accumulating gradients for one."""
        if rounds is not self.rounds:
            if self.rounds is None and rounds.worker.members.is_first:
                log_warning("unusual-optimizer", MANUAL_STEPS_WARNING)
            self.rounds = rounds
            hook = _StateDictPreHook(self)
            # These callbacks run before thinwire decides whether the script is evaluating a model.
            rounds.evaluation.before_look.append(self.end_step_if_changed)
            rounds.on_detach.callback(
                rounds.evaluation.before_look.remove, self.end_step_if_changed
            )
            for module in (m for model in rounds.models for m in model.modules()):
                rounds.remove_at_detach(nn.Module.register_state_dict_pre_hook(module, hook))  # type: ignore[no-untyped-call]
        if not rounds.is_stepping:
            rounds.manual_step_begins()
            self._writes.note(rounds.worker.named)

    def end_step_if_changed(self) -> None:
        """Ends the local step if the weights have changed since it began."""
        if (on_end := self._end_plain_step) is not None and self._writes.found(
            self._named_params()
        ):
            self._end_plain_step = None
            on_end(self)
        rounds = self.rounds
        if rounds is not None and rounds.is_stepping and self._writes.found(rounds.worker.named):
            # The script may already be in inference mode. Tensors that a round creates there
            # could not be updated in place later.
            with torch.inference_mode(False), torch.no_grad():
                rounds.manual_step_ends()


class _StateDictPreHook(HookOfOneModel[ManualSteps]):
    """Ends a pending manual step before `state_dict()` reads the weights."""

    def __call__(self, *_: Any) -> None:
        if (steps := self._owner()) is not None:
            steps.end_step_if_changed()
