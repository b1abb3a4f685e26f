"""Keeps the random numbers that a script would draw without thinwire.

    a first machine, alone    nothing is switched
    steps with others         use a state for each machine, as in generators.py
    between those steps       the script's own state continues, unless the steps draw from that RNG

A machine that comes late cannot compute that state, since it has not drawn the earlier steps'
numbers. So at the start and the end of an epoch, all take that of the first machine to get there.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from thinwire.script.join_mode.watch.generators import (
    HOST_RNGS,
    IsolatedRNGState,
    RNGSwitcher,
    Seeds,
    States,
    derived_state,
    host_states,
    is_same_state,
    set_host_states,
)

MAX_AGREED_EPOCHS = 1024
"""Later epochs derive their order from the seed, since a script may begin one in every step."""
Agree = Callable[[int, States], States]
"""Takes the name of a point in the script and this machine's states; returns the run's."""


class ScriptRNG:
    """Stands in for an `RNGSwitcher`, where all machines take the script's own steps.

    Args:
        machine: this machine's index.
        is_alone: returns whether it is the run's first and only machine.
        splits_steps: returns whether all machines read the same batches.
        agree: reaches the run's store.

    Attributes:
        is_per_machine: whether the script trains, also if nothing was switched for that.
    """

    def __init__(
        self,
        machine: int,
        is_alone: Callable[[], bool],
        splits_steps: Callable[[], bool],
        agree: Agree,
    ) -> None:
        self.is_per_machine = False
        self._switcher = RNGSwitcher(machine)
        self._is_alone = is_alone
        self._splits_steps = splits_steps
        self._agree = agree
        # While the switcher's own states are active: the script's, and how those have begun.
        self._kept: States = []
        self._undrawn: States = []

    def is_current(self) -> bool:
        """Returns whether `to_per_machine` would change nothing."""
        if self._switcher.is_per_machine:
            return self.is_per_machine and self._switcher.is_current()
        return self.is_per_machine and self._is_alone()

    def to_per_machine(self) -> None:
        """Activates this machine's own state, unless it is alone."""
        self.is_per_machine = True
        if self._switcher.is_per_machine:
            self._switcher.to_per_machine()
        elif not self._is_alone():
            self._kept = host_states()
            self._switcher.to_per_machine()
            self._undrawn = host_states()

    def to_shared(self, seeds: Seeds) -> None:
        """Continues the script's state of each RNG that no step has used, and seeds the others."""
        self.is_per_machine = False
        if not self._switcher.is_per_machine:
            return
        kept = {}
        for rng, state, undrawn in zip(HOST_RNGS, self._kept, self._undrawn, strict=True):
            if self._splits_steps() and is_same_state(rng.get_state(), undrawn):
                kept[rng.name] = state
        self._switcher.to_shared(seeds, kept)

    def reseed_shared(self, seeds: Seeds) -> None:
        """Runs after an evaluation, in which machines with split steps have drawn alike."""
        if not self._splits_steps():
            self._switcher.reseed_shared(seeds)

    def keeps_order(self, epoch: int) -> bool:
        """Returns whether an epoch is shuffled by the script's own state."""
        return self._splits_steps() and epoch < MAX_AGREED_EPOCHS

    def agree(self, point: int) -> None:
        """Gives the script the run's state at a point that all machines name alike."""
        self._set_states(self._agree(point, self._states()))

    def for_source(self, seeds: Seeds) -> IsolatedRNGState:
        """Returns a copy of the run's state for a sampler, whose draws advance the script's."""
        self.agree(seeds[0])
        states = self._states()
        return IsolatedRNGState(seeds, states, partial(self._advance, dict(enumerate(states))))

    def _advance(self, before: dict[int, object], after: States) -> None:
        for index in [n for n, state in before.items() if not is_same_state(state, after[n])]:
            states = self._states()
            if is_same_state(states[index], before.pop(index)):
                states[index] = before[index] = after[index]
            else:  # The script draws from it, too, and must not repeat the sampler's numbers.
                states[index] = derived_state(states, index)
            self._set_states(states)

    def _states(self) -> States:
        return list(self._kept) if self._switcher.is_per_machine else host_states()

    def _set_states(self, states: States) -> None:
        if self._switcher.is_per_machine:
            self._kept = states
        else:
            set_host_states(states)
