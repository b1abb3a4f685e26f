"""Follows a script that updates its weights without `torch.optim`, as Keras and fastai do.

Its steps call no hook. So a step is taken to begin after a backward pass, and to have ended when
the weights have changed by the next time that the script uses the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base.warning import log_warning
from thinwire.optimizer import trained_with_rounds
from thinwire.replica.held import params_of
from thinwire.replica.probe import Behaviour
from thinwire.replica.writes import Writes
from thinwire.runtime.state_hooks import HookOfOneModel
from thinwire.script.rounds import ScriptRounds

BY_HAND = (
    "the script updates its weights without torch.optim, so thinwire finds its steps by watching "
    "the weights, and knows neither the learning rate nor the weight decay. A torch.optim "
    "optimizer learns faster with rounds: in fastai give opt_func=partial(OptimWrapper, "
    "opt=torch.optim.AdamW), and in Keras use the PyTorch training loop of its guide"
)
COPIES = (
    "the model's other weights change, but no torch.optim optimizer steps them, and rounds cannot "
    "follow that here. If the optimizer holds copies, give it the model's own parameters"
)
PATIENCE = 1024
"""Backward passes within which a script is expected to step; some accumulate hundreds."""


class ManualStepFinder:
    """Finds weights that keep changing from one backward pass to a later one.

    Attributes:
        others_step: whether an optimizer without rounds has stepped meanwhile.
    """

    def __init__(self) -> None:
        self._writes, self._passes, self._changes, self.others_step = Writes(), 0, 0, False

    @property
    def is_looking(self) -> bool:
        """Whether it has seen backward passes, and may still find such weights."""
        return 0 < self._passes < PATIENCE

    def changing(self, losses: Any, optimizers: Sequence[Any]) -> list[Tensor]:
        """Returns the weights behind these losses if most have changed twice; once may be a load.

        It looks only at every call whose number is a power of two.

        Args:
            losses: as `torch.autograd.backward` takes them.
            optimizers: those whose weights are known to change.
        """
        self._passes += 1
        if self._passes & (self._passes - 1):
            return []
        # Also those of a trainer's plug-in, or of rounds that the script has made itself.
        stepped = {id(p) for each in optimizers for p in params_of(each)} | trained_with_rounds()
        nodes = [
            getattr(t, "grad_fn", None) for t in ([losses] if torch.is_tensor(losses) else losses)
        ]
        seen, named = set(), []
        while nodes:
            if (node := nodes.pop()) is not None and node not in seen:
                seen.add(node)
                nodes += [before for before, _ in node.next_functions]
                p = getattr(node, "variable", None)
                # FSDP frees the memory of whole weights after a forward pass.
                if type(p) is nn.Parameter and p.data_ptr() and id(p) not in stepped:
                    named.append(("", p))
        self._changes = (self._changes + 1) * (len(self._writes.found(named)) == len(named) > 0)
        self._writes.note(named)
        return [p for _, p in named] if self._changes > 1 else []


class ManualSteps(torch.optim.Optimizer):
    """Stands for the script's own update of these parameters."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        super().__init__(params, {})
        # `undoes=None` makes the worker check that the steps do not overwrite the rounds.
        self.stands_for = Behaviour("the script updates the weights itself", undoes=None)
        self.rounds: ScriptRounds | None = None
        self._writes = Writes()

    def backward_ended(self, rounds: ScriptRounds) -> None:
        """Begins a local step, unless the script only accumulates gradients for one."""
        if rounds is not self.rounds:
            if self.rounds is None and rounds.worker.members.is_first:
                log_warning("unusual-optimizer", BY_HAND)
            self.rounds, hook = rounds, _BeforeState(self)
            rounds.evaluation.before_look.append(self.look)
            rounds.on_detach.callback(rounds.evaluation.before_look.remove, self.look)
            for module in (m for model in rounds.models for m in model.modules()):
                rounds.remove_at_detach(nn.Module.register_state_dict_pre_hook(module, hook))  # type: ignore[no-untyped-call]
        if not rounds.is_stepping:
            rounds.manual_step_begins()
            self._writes.note(rounds.worker.named)

    def look(self) -> None:
        """Ends the local step if the weights have changed."""
        rounds = self.rounds
        if rounds is not None and rounds.is_stepping and self._writes.found(rounds.worker.named):
            # The script may be evaluating already, and a round's tensors are written to later.
            with torch.inference_mode(False), torch.no_grad():
                rounds.manual_step_ends()


class _BeforeState(HookOfOneModel[ManualSteps]):
    def __call__(self, *_: Any) -> None:
        if (steps := self._agreed()) is not None:
            steps.look()
