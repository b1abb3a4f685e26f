"""Lets the optimizers that step inside one backward pass share their rounds.

To save the memory of gradients, torchtune and GaLore give each parameter an optimizer of its own,
which a hook steps. With separate rounds, a machine would wait for the link once per tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from weakref import ref

import torch
from torch import nn
from torch.optim import Optimizer

from thinwire.base.heap import objects_of
from thinwire.base.private_apis.torch import has_hook_after_gradient
from thinwire.local_steps.optimizer import LocalSGD, rounds_of
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.probe import Behaviour, Kind, probe
from thinwire.script.checks.settings import settings_of
from thinwire.script.loads import LOADED_STATES, ROUNDS_STATE_KEY, STEPS_IN_BACKWARD_KEY
from thinwire.script.rounds import ScriptRounds


def stepping_with(first: Optimizer, models: Sequence[nn.Module]) -> list[Optimizer]:
    """Returns the optimizers of these models that hooks step, in the order of their parameters."""
    params = dict.fromkeys(p for model in models for p in model.parameters() if p.requires_grad)
    order = {id(p): index for index, p in enumerate(params)}

    def is_like_first(candidate: Optimizer) -> bool:
        if isinstance(candidate, LocalSGD | BackwardSteps) or "param_groups" not in vars(candidate):
            return False
        tensors = params_of(candidate)
        if (
            rounds_of(candidate) is not None
            or not tensors
            or not all(id(p) in order for p in tensors)
        ):
            return False
        # A hook on the graph's node leaves no mark on its parameter.
        is_twin = type(candidate) is type(first) and len(tensors) == len(params_of(first)) == 1
        return is_twin or any(map(has_hook_after_gradient, tensors))

    found: list[Optimizer] = []
    covered: set[int] = set()
    # A trainer may also hold a placeholder for all parameters.
    candidates = filter(is_like_first, objects_of(Optimizer, params_of(first)[0]))
    for optimizer in (first, *sorted(candidates, key=lambda item: len(params_of(item)))):
        if covered.isdisjoint(map(id, params_of(optimizer))):
            covered.update(map(id, params_of(optimizer)))
            found.append(optimizer)
    return sorted(found, key=lambda optimizer: order.get(id(params_of(optimizer)[0]), -1))


class BackwardSteps(Optimizer):
    """A proxy for several optimizers that step inside one backward pass.

    The proxy's step lasts from the first step of any member to the end of the backward pass. The
    first member saves and loads the state of the rounds.
    """

    def __init__(self, members: Sequence[Optimizer]) -> None:
        super().__init__([{"params": params_of(member)} for member in members], {})
        # A closure hides the members, since rounds search an optimizer's attributes for optimizers.
        self._members: Callable[[], Sequence[Optimizer]] = lambda: members
        self._has_stale_gradients = False
        self._last_rounds: Callable[[], object] = lambda: None
        self.stands_for = _combined_behaviour(members)
        self.follow_members()
        members[0].register_state_dict_pre_hook(self._before_state)
        members[0].register_state_dict_post_hook(self._with_state)

    @property
    def is_stepping(self) -> bool:
        """Whether any member has stepped in the current backward pass."""
        rounds = rounds_of(self)
        return rounds is not None and rounds.cycle.is_stepping

    def follow_members(self) -> None:
        """Copies the members' parameter groups and state, which a checkpoint may have replaced."""
        members = self._members()
        self.param_groups = [group for member in members for group in member.param_groups]
        for member in members:
            self.state.update(member.state)
        if members[0] in LOADED_STATES:
            LOADED_STATES[self] = LOADED_STATES.pop(members[0])

    def _before_state(self, _: Optimizer) -> None:
        if isinstance(rounds := rounds_of(self), ScriptRounds):
            for call in rounds.before_evaluation:
                call()

    def _with_state(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        rounds = rounds_of(self)
        if isinstance(rounds, ScriptRounds):
            state = rounds.state_keeper.with_state(state)
            state.get(ROUNDS_STATE_KEY, {})[STEPS_IN_BACKWARD_KEY] = True
        return state

    def member_steps(self, member: Optimizer) -> None:
        """Begins the local step, unless another member has done so."""
        rounds = rounds_of(self)
        if isinstance(rounds, ScriptRounds) and not rounds.is_stepping:
            is_first_step = rounds is not self._last_rounds()
            self._last_rounds = ref(rounds)
            self._has_stale_gradients = is_first_step and rounds.state_keeper.has_other_weights
            rounds.manual_step_begins()
        if self._has_stale_gradients:
            # The gradients belong to the weights that the global model has just replaced.
            for p in params_of(member):
                if p.grad is not None:
                    p.grad.zero_()

    def backward_ended(self) -> None:
        """Ends the local step, and runs a round if one is due."""
        rounds = rounds_of(self)
        if isinstance(rounds, ScriptRounds) and rounds.is_stepping:
            self.follow_members()
            if all(p.grad is None for p in params_of(self)):
                rounds.worker.inner_watch.count_decay(of_all=True)  # Hooks freed the gradients.
            with torch.no_grad():
                rounds.manual_step_ends()


def _combined_behaviour(members: Sequence[Optimizer]) -> Behaviour:
    """Returns the optimizers' combined behaviour. Only one optimizer of each kind is probed."""
    probed: dict[str, Behaviour] = {}
    decays: set[Kind] = set()
    rounds_decay: set[Kind] = set()
    groups = 0
    for member in members:
        kind = repr((settings_of(member), [(p.dim(), p.dtype) for p in params_of(member)]))
        if kind not in probed:
            probed[kind] = probe(member)
        decays.update((groups + group, axes) for group, axes in probed[kind].decays)
        rounds_decay.update((groups + group, axes) for group, axes in probed[kind].rounds_decay)
        groups += len(member.param_groups)
    behaviours = list(probed.values())
    return replace(
        max(
            behaviours,
            key=lambda behaviour: (
                behaviour.undoes is not False,
                bool(behaviour.doubt),
                behaviour.persists,
            ),
        ),
        adaptive=all(behaviour.adaptive for behaviour in behaviours),
        takes_signs=any(behaviour.takes_signs for behaviour in behaviours),
        decays=frozenset(decays),
        rounds_decay=frozenset(rounds_decay),
        moves={
            place: moves for behaviour in behaviours for place, moves in behaviour.moves.items()
        },
        names=frozenset().union(*(behaviour.names for behaviour in behaviours)),
    )
