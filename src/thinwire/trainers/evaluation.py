"""Makes a program that knows nothing of rounds evaluate the model that it would save.

Between two steps each call of a trained module shows what the program is doing:

    gradients on, in train mode     it trains: the model holds this rank's own weights
    gradients off, in eval mode     it evaluates: the model holds the agreed weights
    anything else                   it evaluates, unless it does so in every step, as for a target

A pass that makes training data, such as a rollout, is no evaluation in any mode; see rollouts.py.
The agreed weights stay until training continues, so an export after an evaluation reads them, too.
A model's weights are never swapped between its forward pass and its backward pass, nor during its
optimizer's step, which includes the closure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cached_property
from math import inf
from typing import Any

import torch
from torch import nn

from thinwire.base.private_apis.torch import (
    BeforeCall,
    BeforeCalls,
    in_backward,
    never_compiled,
    untraced,
)
from thinwire.trainers.hooked import HookedRounds
from thinwire.trainers.rollouts import Rollouts


class Evaluation:
    """Puts the agreed weights into models while they are evaluated between two steps.

    Attributes:
        called: a wrapper calls it with its module and the arguments, before a forward pass.
        rollouts: tells the passes that make training data.
        before_look: functions that are called before it judges what the program does.
    """

    def __init__(self) -> None:
        self._all: dict[HookedRounds, _Trained] = {}
        # By the identity of a module: its watcher, and the optimizers that train some of it.
        self._parts: dict[int, tuple[BeforeCall, list[_Trained]]] = {}
        self.called = never_compiled(self._called)
        self.rollouts, self._makes_data = Rollouts(), False
        self._early: list[BeforeCall] = []
        self.before_look: list[Callable[[], None]] = []

    def watch_early(self, model: nn.Module) -> None:
        """Watches a model until training begins: a policy's first rollout comes before that."""
        for part in model.modules():
            self._early.append(BeforeCall(part, self.called))
            self._early[-1].start()

    def stop_watching_early(self) -> None:
        """Undoes `watch_early`."""
        while self._early:
            self._early.pop().stop()

    def add(
        self, rounds: HookedRounds, models: Sequence[nn.Module], params: Sequence[torch.Tensor] = ()
    ) -> None:
        """Watches the parts of these models that hold `params`, by default those of the rounds."""
        params = params or [p for _, p in rounds.worker.named]
        ours = {id(p) for p in params}
        trained = self._all[rounds] = _Trained(rounds, models, self.rollouts)
        self.stop_watching_early()
        # All parts, since methods such as `generate` call them by themselves.
        for part in dict.fromkeys(m for model in models for m in model.modules()):
            if held := [p for p in part.parameters() if id(p) in ours]:
                watcher, owners = self._parts.setdefault(
                    id(part), (BeforeCall(part, self.called), [])
                )
                owners.append(trained)
                trained.watchers[id(part)] = watcher
                if id(part) in trained.whole and hasattr(part, "module"):
                    trained.whole.add(id(part.module))
                if not part.training and any(p.grad is not None for p in held):
                    trained.in_eval_mode.add(id(part))
        ran = never_compiled(lambda _: self._backward_ran(trained))
        for p in (params[0], params[-1]):
            trained.undo.callback(p.register_post_accumulate_grad_hook(ran).remove)  # type: ignore[no-untyped-call]

    def remove(self, rounds: HookedRounds) -> None:
        """Stops watching what these rounds train."""
        trained = self._all.pop(rounds)
        trained.rest()
        trained.undo.close()
        for part in trained.watchers:
            self._parts[part][1].remove(trained)
            if not self._parts[part][1]:
                del self._parts[part]

    def watch(self) -> None:
        """Starts to watch for an evaluation; after a step it does so by itself."""
        for trained in self._all.values():
            trained.watch()

    def rest(self) -> None:
        """Puts back this rank's own weights, and stops watching."""
        for trained in self._all.values():
            trained.rest()

    def begin(self) -> None:
        """Puts the agreed weights into all models, unless they are there."""
        for trained in self._all.values():
            trained.show(again=True)

    def put_back(self) -> None:
        """Puts back this rank's own weights, where a model holds the agreed ones."""
        for trained in self._all.values():
            trained.put_back()

    def show(self, rounds: HookedRounds) -> None:
        """Puts the agreed weights into what these rounds train, until training continues."""
        if self._all[rounds].watching:
            self._all[rounds].show(again=True)

    def is_in_graph(self, rounds: HookedRounds) -> bool:
        """Returns whether a forward pass of what these rounds train waits for its backward pass."""
        return rounds in self._all and self._all[rounds].in_graph

    def drop_graph(self, rounds: HookedRounds) -> None:
        """Records that the last forward pass will get no backward pass."""
        self._all[rounds].graph_is_gone()

    def has_scored(self, rounds: HookedRounds) -> bool:
        """Returns whether the program has evaluated what these rounds train since the last step."""
        return rounds in self._all and self._all[rounds].scored

    def mode_is_eval(self, module: nn.Module) -> None:
        """Begins an evaluation, since the program has called `eval()` of a module."""
        self.catch_up()
        for trained in self._owners(module):
            # Unwatched, as in a trainer's step, no training pass would put the weights back.
            if trained.watching and trained.may_swap and id(module) not in trained.in_eval_mode:
                trained.evaluation_begins()
                trained.show(again=True)

    def trains(self, module: nn.Module) -> bool:
        """Returns whether a call of this module would now be a forward pass of training."""
        if not torch.is_grad_enabled():
            return False
        # A critic in eval mode gives its gradient to the model that has run before it.
        in_graph = any(trained.in_graph for trained in self._all.values())
        in_eval = any(id(module) in trained.in_eval_mode for trained in self._owners(module))
        return module.training or in_graph or in_eval

    def catch_up(self) -> None:
        """Ends the steps that have raised, and calls the functions in `before_look`."""
        for rounds in self._all:
            rounds.cycle.notice_exception()
        for call in tuple(self.before_look):
            call()

    def _owners(self, module: nn.Module) -> list[_Trained]:
        return self._parts[id(module)][1] if id(module) in self._parts else []

    def _called(self, module: nn.Module, inputs: Any) -> None:
        if in_backward():
            return  # Activation checkpointing repeats a forward pass.
        with untraced():
            self.catch_up()
        owners, with_grad = self._owners(module), torch.is_grad_enabled()
        if self.trains(module) or (with_grad and not owners):
            self.stop_watching_early()
            with untraced():
                self.rollouts.trains_on(inputs)
                for trained in owners:
                    trained.train(inputs)
            return
        with untraced():
            if inputs is not None:
                may = not (with_grad or any(trained.in_graph for trained in owners))
                self._makes_data = may and self.rollouts.makes_data(module, inputs)
            for trained in owners:
                trained.look(module, self._makes_data)

    def _backward_ran(self, trained: _Trained) -> None:
        trained.note_modes()
        for each in self._all.values():
            # A frozen model gets no gradient that would tell of its own backward pass.
            if each is trained or (each.in_graph and each.frozen):
                each.graph_is_gone()


class _Trained:
    """The weights that one optimizer trains, and what the program does with them.

    Args:
        rounds: of that optimizer.
        models: the modules that hold the weights.
        rollouts: follows the passes that make training data.

    Attributes:
        watchers: by the identity of each part of these modules.
        whole: identities of these modules, and of what they only wrap.
        in_eval_mode: identities of parts that train in eval mode, without dropout or by mistake.
        in_graph: whether a forward pass waits for its backward pass.
        frozen: whether the weights were frozen in that forward pass.
        scored: whether they were evaluated since the last step.
        watching: whether the watchers run.
        undo: removes the hooks.
    """

    def __init__(
        self, rounds: HookedRounds, models: Sequence[nn.Module], rollouts: Rollouts
    ) -> None:
        self._rounds, self._models, self._rollouts = rounds, models, rollouts
        self._step = rollouts.step
        self.watchers: dict[int, BeforeCall] = {}
        self.whole = set(map(id, models))
        self.in_eval_mode: set[int] = set()
        self.in_graph = self.frozen = self.scored = self.watching = False
        self._shown: ExitStack | None = None
        # Calls that may be evaluations: in this step, and in the last two. Those before the first
        # step are not known.
        self._passes, self._earlier = inf, deque([inf], maxlen=2)
        self.undo = ExitStack()
        for calls, call in (
            (rounds.before_step, self._steps),
            (rounds.after_step, self.watch),
            (rounds.cycle.on_abandoned, self.graph_is_gone),
        ):
            calls.append(call)
            self.undo.callback(calls.remove, call)

    @cached_property
    def _all_watchers(self) -> BeforeCalls:
        return BeforeCalls(list(self.watchers.values()))

    @property
    def may_swap(self) -> bool:
        """Whether neither autograd nor the optimizer needs this rank's own weights."""
        return not (self._rounds.is_stepping or self.in_graph)

    def graph_is_gone(self) -> None:
        """Notes that no forward pass waits for its backward pass any more."""
        if self.in_graph or not self.watching:
            self.watch()
        self.in_graph = False

    def watch(self) -> None:
        """Starts to watch the calls of all parts."""
        self.watching = True
        self._all_watchers.start()

    def rest(self) -> None:
        """Puts back this rank's own weights, and stops watching, so that training is not slowed."""
        if self.watching:
            self.watching = False
            self._all_watchers.stop()
        self.put_back()

    def train(self, inputs: Any) -> None:
        """Notes a forward pass of training."""
        for call in self._rounds.on_training_pass:
            call(inputs)
        self.rest()
        self.in_graph = True
        self.frozen = not any(p.requires_grad for _, p in self._rounds.worker.named)

    def look(self, module: nn.Module, makes_data: bool) -> None:
        """Shows the agreed weights for a call that does not train, if it is an evaluation."""
        for call in self._rounds.on_other_pass:
            call()
        unsure = module.training or torch.is_grad_enabled()
        self._passes += unsure and not self.in_graph
        if makes_data:
            self.put_back()
            for call in self._rounds.on_rollout:
                call()
            if self._rollouts.feeding is None and not self.scored:
                self._rounds.note_own_score()
            return
        if not self.may_swap or (unsure and self._passes <= min(self._earlier)):
            if not self.scored:
                self.put_back()
                self._rounds.note_own_score()
            return
        self.evaluation_begins()
        first, self.scored = not self.scored, True
        self.show(again=id(module) in self.whole)
        if first:
            self._rounds.name_own_average()
            for call in self._rounds.on_score:
                call()

    def evaluation_begins(self) -> None:
        """Lets a last round run before the program scores anything."""
        if not self.scored:
            for call in self._rounds.before_evaluation:
                call()

    def show(self, again: bool) -> None:
        """Puts the agreed weights into the model.

        Args:
            again: whether to look if the program has since taken out weights of its own.
        """
        if again and self._shown is not None and self._rounds.holds_own_weights():
            self.put_back()
        if self._shown is None:
            self._shown = ExitStack()
            # Copies made in inference mode could not be written to later.
            with torch.inference_mode(False):
                self._shown.enter_context(self._rounds.saved_model())

    def put_back(self) -> None:
        """Puts back this rank's own weights, if the model holds the agreed ones."""
        shown, self._shown = self._shown, None
        if shown is not None:
            shown.close()

    def note_modes(self) -> None:
        """Notes models that get gradients in eval mode."""
        for model in self._models:
            if not model.training and id(model) not in self.in_eval_mode:
                self.in_eval_mode.update(map(id, model.modules()))

    def _steps(self) -> None:
        self.put_back()
        self._step += 1
        self._rollouts.stepped(self._step)
        self._earlier.append(self._passes)
        self._passes, self.in_graph, self.scored = 0, False, False
