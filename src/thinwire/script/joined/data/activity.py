"""What a script is doing, and the random numbers that go with it."""

from __future__ import annotations

from collections.abc import Callable
from threading import current_thread, main_thread
from typing import NamedTuple
from weakref import WeakSet

import torch
from torch import nn

from thinwire.internals.torch import in_backward, is_capturing
from thinwire.script.joined.data.generators import ON_HOST, Generators, Seeds, mixed

LAST_STEPS = 4
"""A loader that reads ahead ends so many steps before its epoch does, at most."""
PURPOSES = 64
"""The uses of so many seeds are counted; earlier ones belong to epochs that are over."""


class Counts(NamedTuple):
    """How often a script has run a backward pass, stepped, scored, and fetched any batch."""

    backward: int = 0
    steps: int = 0
    scores: int = 0
    fetches: int = 0


class SavedPosition(NamedTuple):
    """What a checkpoint keeps of the data.

    Args:
        epochs: the passes that had begun to train, without those that were still open.
        head: of an open stream, a checksum of its last group of batches.
        fetches: the batches that this stream had given.
        seed: torch's, if the generators were the machine's own; else 0.
    """

    epochs: int = 0
    head: int = 0
    fetches: int = 0
    seed: int = 0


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
        loaded: returns the position in a checkpoint that no step has followed; None without one.
    """

    def __init__(self, generators: Generators | None) -> None:
        self.generators, self.counts = generators, Counts()
        self.models: WeakSet[nn.Module] = WeakSet()
        self.has_new_optimizer, self.has_loader, self.has_rollouts = True, False, False
        self.loaded: Callable[[], SavedPosition | None] = lambda: None
        self._has_parted = self._steps_in_eval_mode = False
        self._epochs = self._last_steps = 0
        self._step, self._resumed = (0, 0), SavedPosition()
        self._seeds: Seeds = []
        self._uses: dict[object, int] = {}

    def count(self, what: str) -> None:
        """Adds one to a field of `counts`."""
        self.counts = self.counts._replace(**{what: getattr(self.counts, what) + 1})

    @property
    def epochs(self) -> int:
        """The passes that have begun to train, also before a resume.

        Unlike steps, which a machine may skip, all machines count these alike.
        """
        if (loaded := self.loaded()) is not None and loaded != self._resumed:
            self._resumed, self._epochs = loaded, loaded.epochs
        return self._epochs

    @property
    def is_evaluating(self) -> bool:
        """Whether all models that train are in eval mode, and have not trained in that mode."""
        in_eval_mode = bool(self.models) and not any(model.training for model in self.models)
        return in_eval_mode and not self._steps_in_eval_mode

    def note_seeds(self) -> None:
        """Takes the script's seeds, until it trains or may have restored its generators."""
        if self._seeds and (self._has_parted or self.loaded()):
            return
        # One for each generator: a script may seed its ranks apart in one, and alike in another.
        is_new = self._seeds[:1] != [torch.initial_seed()]
        self._seeds = [torch.initial_seed()] + [
            mixed(each.content()) if is_new or each.mark() is not None else self._seeds[number]
            for number, each in enumerate(ON_HOST)
            if number
        ]

    def new_seeds(self, *purpose: object) -> Seeds:
        """Returns seeds that are equal on all machines, and other ones at each call."""
        self.note_seeds()
        uses = self._uses[purpose] = self._uses.pop(purpose, 0) + 1
        if len(self._uses) > PURPOSES:
            del self._uses[next(iter(self._uses))]
        return [mixed(seed, purpose, uses) for seed in self._seeds]

    def reuse_seeds(self, *purpose: object) -> None:
        """Makes `new_seeds` repeat its last answer for this purpose."""
        self._uses[purpose] = self._uses.get(purpose, 1) - 1

    # Training.

    def backward_begins(self) -> None:
        """Notes a backward pass; one in eval mode may be an attack, or a saliency map."""
        if not self.is_evaluating:
            self.count("backward")
            self.trains()

    def stepped(self, optimizer: int, steps: int) -> None:
        """Notes a step, given the number of its optimizer and that one's count."""
        self.count("steps")
        self.trains()  # A step may come without a backward pass.
        self._step, self.has_new_optimizer = (optimizer, steps), False
        self._steps_in_eval_mode = not any(model.training for model in self.models)
        if self._last_steps:
            self._last_steps -= 1
            self.pauses()

    def epoch_begins(self) -> None:
        """Notes that a pass over a loader is seen to train."""
        self._epochs, self.has_loader = self.epochs + 1, True

    def batch_trains(self) -> None:
        """Notes that the script fetches a batch to train on."""
        self._last_steps = 0
        self.trains()

    def epoch_ends(self, at_once: bool) -> None:
        """Notes the end of a pass that trains; not `at_once` if its last batch has yet to train."""
        self._last_steps = LAST_STEPS
        if at_once:
            self.pauses()

    def trains(self) -> None:
        """Gives the script this machine's own random numbers."""
        if self.generators is not None and _may_switch():
            self.note_seeds()
            self._has_parted = True
            self.generators.to_own()

    def trains_again(self) -> None:
        """Like `trains`, after a pause; it leaves alone a seed that the script has set since."""
        if self.generators is not None and self._has_parted and not self.generators.are_own:
            self.trains()

    # All else.

    def pauses(self) -> None:
        """Gives the script the random numbers that are common to all machines."""
        if self.generators is not None and self.generators.are_own and _may_switch():
            self.generators.to_common(self._common_seeds("pause"))

    def evaluation_begins(self, ends_visibly: bool) -> None:
        """Pauses, if training is sure to be noticed before it draws again.

        A script without a loader may draw its next batches, or a rollout, right after its
        evaluation. They would be equal on all machines.

        Args:
            ends_visibly: whether a call will tell of the evaluation's end.
        """
        if self.has_loader or (ends_visibly and not self.has_rollouts):
            self.pauses()

    def evaluation_ends(self) -> None:
        """Notes the end of a pass that has not trained, or of an evaluation without a loader."""
        if not self.has_loader:
            if not self.has_new_optimizer:
                self.trains_again()
        elif self.generators is not None and _may_switch():
            self.pauses()
            self.generators.renew_common(self._common_seeds("evaluation"))

    def _common_seeds(self, purpose: str) -> Seeds:
        return self.new_seeds(purpose, self.epochs or self._step)


def _may_switch() -> bool:
    # Activation checkpointing has set the generators for a part of its backward pass.
    return current_thread() is main_thread() and not (in_backward() or is_capturing())
