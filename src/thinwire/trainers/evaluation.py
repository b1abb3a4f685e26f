"""Makes a program that knows nothing of rounds evaluate the model that it would save.

Between two steps each call of a trained module shows what the program is doing:

    gradients on, in train mode     it trains: the model holds this rank's own weights
    in eval mode                    it evaluates: the model holds the agreed weights
    gradients off, in train mode    it evaluates, unless it does so in every step, as for a target

The agreed weights stay until training continues, so an export after an evaluation reads them, too.
Nothing is swapped between a forward pass and its backward pass.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from math import inf

import torch
from torch import nn

from thinwire.internals.torch import BeforeCall, never_compiled
from thinwire.trainers.attach import Attached


class Evaluation:
    """Puts the agreed weights into models while they are evaluated between two steps."""

    def __init__(self) -> None:
        self._watched: dict[Attached, tuple[list[BeforeCall], ExitStack]] = {}
        self._shown: ExitStack | None = None
        self._watching = self._in_graph = self._trained = False
        # Identities of modules that train in eval mode, to turn dropout off or by mistake.
        self._train_in_eval: set[int] = set()
        # Calls without gradients in train mode: in this step, and in the last two. Those before the
        # first step are not known.
        self._passes, self._earlier = inf, deque([inf], maxlen=2)
        self.called = never_compiled(self._called)

    def add(self, rounds: Attached, models: Sequence[nn.Module]) -> None:
        """Watches the parts of these models that the rounds train."""
        params = [p for _, p in rounds.worker.named]
        trained = {id(p) for p in params}
        # All parts, since methods such as `generate` call them by themselves.
        modules = dict.fromkeys(m for model in models for m in model.modules())
        parts = [m for m in modules if any(id(p) in trained for p in m.parameters())]
        undo, ran = ExitStack(), never_compiled(lambda _: self._backward_ran(models))
        for p in (params[0], params[-1]):
            undo.callback(p.register_post_accumulate_grad_hook(ran).remove)  # type: ignore[no-untyped-call]
        undo.callback(self._train_in_eval.difference_update, [*map(id, modules)])
        if any(p.grad is not None for p in params):
            self._note_modes(models)
        self._passes, self._earlier = inf, deque([inf], maxlen=2)
        for calls, call in ((rounds.before_step, self._steps), (rounds.after_step, self.watch)):
            calls.append(call)
            undo.callback(calls.remove, call)
        self.rest()
        self._watched[rounds] = [BeforeCall(part, self.called) for part in parts], undo

    def remove(self, rounds: Attached) -> None:
        """Stops watching what these rounds train."""
        self.rest()
        self._watched.pop(rounds)[1].close()

    def watch(self) -> None:
        """Starts to watch for an evaluation."""
        if not self._watching:
            self._watching = True
            for watchers, _ in self._watched.values():
                for watcher in watchers:
                    watcher.start()

    def rest(self) -> None:
        """Puts back this rank's own weights, and stops watching, so that training is not slowed."""
        if self._watching:
            self._watching = False
            for watchers, _ in reversed(self._watched.values()):
                for watcher in watchers:
                    watcher.stop()
        self.put_back()

    def begin(self) -> None:
        """Puts the agreed weights into the model, unless they are there."""
        if self._shown is None:
            self._shown = ExitStack()
            # Copies made in inference mode could not be written to later.
            with torch.inference_mode(False):
                for rounds in self._watched:
                    self._shown.enter_context(rounds.saved_model())

    def put_back(self) -> None:
        """Puts back this rank's own weights, if the model holds the agreed ones."""
        shown, self._shown = self._shown, None
        if shown is not None:
            shown.close()

    def mode_is_eval(self, module: nn.Module) -> None:
        """Begins an evaluation, since the program has called `eval()` of a module."""
        if not (self._in_graph or id(module) in self._train_in_eval):
            self.begin()

    def trains(self, module: nn.Module) -> bool:
        """Returns whether a call of this module would now be a forward pass of training."""
        return torch.is_grad_enabled() and (module.training or id(module) in self._train_in_eval)

    def _called(self, module: nn.Module) -> None:
        if self.trains(module):
            self.rest()
            self._in_graph = self._trained = True
            return
        self._passes += module.training and not self._in_graph
        if not self._in_graph and (not module.training or self._passes > min(self._earlier)):
            self.begin()
        elif self._shown is None:
            for rounds in self._watched:
                rounds.note_own_score()

    def _backward_ran(self, models: Sequence[nn.Module]) -> None:
        self._in_graph, self._trained = False, True
        self._note_modes(models)
        self.watch()

    def _note_modes(self, models: Sequence[nn.Module]) -> None:
        """Notes models that get gradients in eval mode."""
        for model in models:
            if not model.training and id(model) not in self._train_in_eval:
                self._train_in_eval.update(map(id, model.modules()))

    def _steps(self) -> None:
        self.put_back()
        if self._trained:
            # Not again for a second optimizer of the same step.
            self._earlier.append(self._passes)
        self._passes, self._in_graph, self._trained = 0, False, False
