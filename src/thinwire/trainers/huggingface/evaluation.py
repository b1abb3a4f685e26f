"""Makes whatever evaluates a trainer's model between two steps see the agreed one."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from thinwire.trainers.attach import Attached


class Evaluation:
    """Puts the agreed weights into a model while it is evaluated between two steps.

    An evaluation begins when the trainer or any other code calls the model, or a part of it, in
    eval mode without gradients. It lasts until the next step.

    Args:
        rounds: what `attach` returned.
        model: the model that is trained.
    """

    def __init__(self, rounds: Attached, model: nn.Module) -> None:
        self._rounds = rounds
        self._parts = {id(module) for module in model.modules()}
        self._shown: AbstractContextManager[None] | None = None
        self._hook: Any = None

    def watch(self) -> None:
        """Starts to watch for an evaluation."""
        if self._hook is None:
            # One hook for all modules, since `generate` calls parts of a model by themselves. While
            # the trainer computes gradients there is no hook, so it slows nothing down.
            self._hook = register_module_forward_pre_hook(self._called)

    def begin(self) -> None:
        """Puts the agreed weights into the model, unless they are there."""
        if self._shown is None:
            self._shown = self._rounds.agreed_model()
            # Copies made in inference mode could not be written to later.
            with torch.inference_mode(False):
                self._shown.__enter__()

    def rest(self) -> None:
        """Puts back this rank's own weights, and stops watching."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        self.put_back()

    def put_back(self) -> None:
        """Puts back this rank's own weights, if the model holds the agreed ones."""
        shown, self._shown = self._shown, None
        if shown is not None:
            shown.__exit__(None, None, None)

    def _called(self, module: nn.Module, _: Any) -> None:
        if id(module) not in self._parts:
            return
        if torch.is_grad_enabled():
            if module.training:
                # A trainer with a loop of its own computes gradients.
                self.put_back()
        elif not module.training:
            self.begin()
