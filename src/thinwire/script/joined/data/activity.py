"""What a script is doing, and the random numbers that go with it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import NamedTuple
from weakref import WeakSet

import torch
from torch import nn

from thinwire.internals.torch import in_backward, is_capturing
from thinwire.script.joined.data.generators import Generators, mixed

Clock = tuple[int, int]
"""An optimizer's number and its steps, also those before a resume; all machines count alike."""
SELDOM = 8
"""A script that draws its own batches gets common generators once in so many steps at most."""
LAST_STEPS = 4
"""A loader that reads ahead ends so many steps before its epoch does, at most."""


class Counts(NamedTuple):
    """How often a script has run a backward pass, stepped, scored, and fetched any batch."""

    backward: int = 0
    steps: int = 0
    scores: int = 0
    fetches: int = 0


class Activity:
    """Follows a script between training and all else, and switches its generators.

    Args:
        generators: None on a machine that is the only one.

    Attributes:
        counts: since the process began.
        models: those of the script's optimizers.
        has_new_optimizer: whether no step has followed the newest optimizer, or the start.
        has_loader: whether some loader has trained.
        has_rollouts: whether the script has trained on what its model has made.
        loaded: returns the clock of a checkpoint that no step has followed, and its place in the
            data; None without one.
    """

    def __init__(self, generators: Generators | None) -> None:
        self._generators, self.counts = generators, Counts()
        self.models: WeakSet[nn.Module] = WeakSet()
        self.has_new_optimizer, self.has_loader, self.has_rollouts = True, False, False
        self.loaded: Callable[[], tuple[Clock, list[int]] | None] = lambda: None
        self._clock: Clock = (0, 0)
        self._seed: int | None = None
        self._has_parted, self._common_at, self._epoch_ends = False, -SELDOM, 0
        self._uses: Counter[object] = Counter()

    def count(self, what: str) -> None:
        """Adds one to a field of `counts`."""
        self.counts = self.counts._replace(**{what: getattr(self.counts, what) + 1})

    @property
    def clock(self) -> Clock:
        """Where the script is."""
        return loaded[0] if (loaded := self.loaded()) else self._clock

    @property
    def is_evaluating(self) -> bool:
        """Whether all models that train are in eval mode."""
        return bool(self.models) and not any(model.training for model in self.models)

    def note_seed(self) -> None:
        """Takes torch's seed for the script's, until it trains or may have restored a generator."""
        if self._seed is None or not (self._has_parted or self.loaded()):
            self._seed = torch.initial_seed()

    def new_seed(self, *purpose: object) -> int:
        """Returns a seed that is equal on all machines, and another one at each call."""
        self.note_seed()
        self._uses[purpose] += 1
        return mixed(self._seed, purpose, self._uses[purpose])

    def reuse_seed(self, *purpose: object) -> None:
        """Makes `new_seed` repeat its last answer for this purpose."""
        self._uses[purpose] -= 1

    # Events.

    def backward_begins(self) -> None:
        """Notes a backward pass; one in eval mode may be an attack, or a saliency map."""
        if not self.is_evaluating:
            self.count("backward")
            self.trains()

    def stepped(self, clock: Clock) -> None:
        """Notes a step of an optimizer that has rounds."""
        self.count("steps")
        self.trains()  # A step may come without a backward pass, or in eval mode.
        self._clock, self.has_new_optimizer = clock, False
        self._uses.clear()
        if self._epoch_ends:
            self._epoch_ends -= 1
            self._to_common()

    def batch_trains(self) -> None:
        """Notes that the script fetches a batch to train on."""
        self._epoch_ends = 0
        self.trains()

    def epoch_ends(self, at_once: bool) -> None:
        """Notes that a loader which trains has ended, or will with the batch that it now gives."""
        self._epoch_ends = LAST_STEPS
        if at_once:
            self._to_common()

    def trains(self) -> None:
        """Gives the script this machine's own random numbers."""
        if self._generators is not None and self._may_switch():
            if not self._has_parted:
                self.note_seed()
            self._has_parted = True
            self._generators.to_own()

    def pauses(self) -> None:
        """Gives the script common random numbers, for an evaluation or a new model."""
        # Without a loader, the next batch or rollout may be drawn before training is seen to go on.
        rarely = self.counts.steps >= self._common_at + SELDOM and not self.has_rollouts
        if self.has_loader or rarely:
            self._to_common()

    def _to_common(self) -> None:
        if self._generators is not None and self._generators.are_own and self._may_switch():
            self._common_at = self.counts.steps
            self._generators.to_common(self.new_seed(self.clock))

    def _may_switch(self) -> bool:
        # Activation checkpointing has set the generators for a part of its backward pass.
        return current_thread() is main_thread() and not (in_backward() or is_capturing())
