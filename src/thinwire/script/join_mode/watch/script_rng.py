"""Preserves the random numbers that a script would generate without thinwire.

    the first machine, alone    the RNG state is never switched
    a first step, if it splits  the same holds on all machines, so that they can compare its result
    steps with other machines   each machine uses its own state, as in generators.py
    between those steps         the script's state continues, for each RNG that the steps do not use

Steps are *split* if all machines read the same batches, and each computes a part of every step.
A machine that joins late cannot compute the script's state, since it has not generated the random
numbers of the earlier steps. So at the start and the end of each epoch, all machines adopt the
state of the first machine to reach that point.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from thinwire.base.global_rngs import HOST_RNGS, States, host_states, is_same_state, set_host_states
from thinwire.script.join_mode.watch.generators import (
    IsolatedRNGState,
    RNGSwitcher,
    Seeds,
    derived_state,
)

MAX_AGREED_EPOCHS = 1024
"""Later epochs derive their order from the seed, since a script may begin one in every step."""
Agree = Callable[[int, States], States]
"""Maps the id of a point in the script and this machine's RNG states to the run's RNG states."""


class ScriptRNG:
    """Replaces `RNGSwitcher` in runs where all machines take the script's original steps.

    Args:
        machine: this machine's index.
        keeps_state: returns whether training must use the script's own state.
        splits_steps: returns whether all machines read the same batches.
        agree: fetches the run's RNG states from the store, or stores this machine's if it is first.

    Attributes:
        is_per_machine: whether the script is training, even if that needed no switch of RNG state.
    """

    def __init__(
        self,
        machine: int,
        keeps_state: Callable[[], bool],
        splits_steps: Callable[[], bool],
        agree: Agree,
    ) -> None:
        self.is_per_machine = False
        self._switcher = RNGSwitcher(machine)
        self._keeps_state = keeps_state
        self._splits_steps = splits_steps
        self._agree = agree
        # While the per-machine states are active: the script's saved states, and the initial values
        # of the per-machine states.
        self._script_states: States = []
        self._initial_states: States = []

    def is_current(self) -> bool:
        """Returns whether `to_per_machine` would change nothing."""
        if self._switcher.is_per_machine:
            return self.is_per_machine and self._switcher.is_current()
        return self.is_per_machine and self._keeps_state()

    def to_per_machine(self) -> None:
        """Activates the per-machine RNG state, unless the script's own must stay."""
        self.is_per_machine = True
        if self._switcher.is_per_machine:
            self._switcher.to_per_machine()
        elif not self._keeps_state():
            self._script_states = host_states()
            self._switcher.to_per_machine()
            self._initial_states = host_states()

    def to_shared(self, seeds: Seeds) -> None:
        """Continues the script's state of each RNG that no step has used, and seeds the others."""
        self.is_per_machine = False
        if not self._switcher.is_per_machine:
            return
        kept_states = {}
        rows = zip(HOST_RNGS, self._script_states, self._initial_states, strict=True)
        for rng, state, initial in rows:
            if self._splits_steps() and is_same_state(rng.get_state(), initial):
                kept_states[rng.name] = state
        self._switcher.to_shared(seeds, kept_states)

    def reseed_shared(self, seeds: Seeds) -> None:
        """Reseeds after an evaluation, except with split steps, whose RNGs stay in sync in it."""
        if not self._splits_steps():
            self._switcher.reseed_shared(seeds)

    def keeps_order(self, epoch: int) -> bool:
        """Returns whether an epoch is shuffled with the script's own RNG state."""
        return self._splits_steps() and epoch < MAX_AGREED_EPOCHS

    def agree(self, point: int) -> None:
        """Sets the script's RNG state to the run's, at a point with the same id on all machines."""
        self._set_states(self._agree(point, self._states()))

    def agree_on_generator(self, generator: torch.Generator, point: int) -> None:
        """Like `agree`, for a sampler's own generator, which a resumed script has seeded anew."""
        _, *others = self._states()  # The first of `HOST_RNGS` is a generator of torch, too.
        state, *_ = self._agree(point, [generator.get_state(), *others])
        generator.set_state(state)

    def for_source(self, seeds: Seeds) -> IsolatedRNGState:
        """Returns a copy of the run's RNG state for a sampler.

        When the sampler generates random numbers, the script's state advances, too.
        """
        self.agree(seeds[0])
        states = self._states()
        return IsolatedRNGState(seeds, states, partial(self._advance, dict(enumerate(states))))

    def _advance(self, before: dict[int, object], after: States) -> None:
        """Moves the script's state on, for each RNG that a sampler has just drawn from.

        Args:
            before: the sampler's previous state of each RNG that the script still follows, by its
                index in `HOST_RNGS`. It is updated in place.
            after: the sampler's current states.
        """
        for index in [n for n, state in before.items() if not is_same_state(state, after[n])]:
            states = self._states()
            if is_same_state(states[index], before.pop(index)):
                states[index] = before[index] = after[index]
            else:  # The script uses this RNG, too, and must not repeat the sampler's numbers.
                states[index] = derived_state(states, index)
            self._set_states(states)

    def _states(self) -> States:
        """Returns the script's own states, whether they are active or saved."""
        return list(self._script_states) if self._switcher.is_per_machine else host_states()

    def _set_states(self, states: States) -> None:
        if self._switcher.is_per_machine:
            self._script_states = states
        else:
            set_host_states(states)
