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

    def is_like_first(other: Optimizer) -> bool:
        if isinstance(other, LocalSGD | BackwardSteps) or "param_groups" not in vars(other):
            return False
        held = params_of(other)
        if rounds_of(other) is not None or not held or not all(id(p) in order for p in held):
            return False
        # A hook on the graph's node leaves no mark on its parameter.
        is_twin = type(other) is type(first) and len(held) == len(params_of(first)) == 1
        return is_twin or any(map(has_hook_after_gradient, held))

    found: list[Optimizer] = []
    covered: set[int] = set()
    # A trainer may also hold a placeholder for all parameters.
    others = filter(is_like_first, objects_of(Optimizer, params_of(first)[0]))
    for each in (first, *sorted(others, key=lambda other: len(params_of(other)))):
        if covered.isdisjoint(map(id, params_of(each))):
            covered.update(map(id, params_of(each)))
            found.append(each)
    return sorted(found, key=lambda each: order.get(id(params_of(each)[0]), -1))


class BackwardSteps(Optimizer):
    """A proxy for several optimizers that step inside one backward pass.

    The proxy's step lasts from the first step of any member to the end of the backward pass. The
    first member saves and loads the state of the rounds.
    """

    def __init__(self, members: Sequence[Optimizer]) -> None:
        super().__init__([{"params": params_of(each)} for each in members], {})
        # A closure hides the members, since rounds search an optimizer's attributes for optimizers.
        self._members: Callable[[], Sequence[Optimizer]] = lambda: members
        self._has_stale_gradients = False
        self._last_rounds: Callable[[], object] = lambda: None
        self.stands_for = _behaviour_of(members)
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
        self.param_groups = [group for each in members for group in each.param_groups]
        for each in members:
            self.state.update(each.state)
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


def _behaviour_of(members: Sequence[Optimizer]) -> Behaviour:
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
    seen = list(probed.values())
    return replace(
        max(seen, key=lambda each: (each.undoes is not False, bool(each.doubt), each.persists)),
        adaptive=all(each.adaptive for each in seen),
        takes_signs=any(each.takes_signs for each in seen),
        decays=frozenset(decays),
        rounds_decay=frozenset(rounds_decay),
        moves={place: moves for each in seen for place, moves in each.moves.items()},
        names=frozenset().union(*(each.names for each in seen)),
    )
