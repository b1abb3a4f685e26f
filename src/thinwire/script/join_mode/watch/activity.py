"""Tracks whether a script is training or evaluating, and switches its RNG state to match.

During training each machine needs its own random numbers, for dropout and augmentation. At all
other times the machines need the same ones, so that dataset splits and initial weights are equal.

A *sweep* is one iteration over a loader, and a *stream* is an `IterableDataset`. The `on_*` methods
are called as the script fetches batches, runs backward passes, and steps.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import current_thread, main_thread
from typing import NamedTuple, Protocol
from weakref import WeakSet, ref

import torch
from torch import nn

from thinwire.base.global_rngs import HOST_RNGS
from thinwire.base.private_apis.torch import in_backward, is_capturing
from thinwire.script.join_mode.watch.fit import Fit
from thinwire.script.join_mode.watch.generators import (
    IsolatedRNGState,
    RNGSwitcher,
    Seeds,
    derive_seed,
)
from thinwire.script.join_mode.watch.script_rng import ScriptRNG

MAX_STEPS_AFTER_LOADER_END = 4
"""A loader that prefetches is exhausted at most this many steps before its epoch ends."""
MAX_SEED_PURPOSES = 64
"""`new_seeds` keeps call counts for this many purposes. Older ones belong to finished epochs."""


class EventCounts(NamedTuple):
    """The script's backward passes, optimizer steps, evaluation forwards and fetched batches."""

    backward: int = 0
    steps: int = 0
    eval_forwards: int = 0
    fetches: int = 0


_INDEX_OF_EVENT = {name: index for index, name in enumerate(EventCounts._fields)}


class SavedPosition(NamedTuple):
    """The position in the data that a checkpoint stores.

    Args:
        epochs: the number of training sweeps that had begun, not counting unfinished ones.
        head: for an unfinished stream, the checksum of the first batch of its latest group, which
            is a run of consecutive batches that the machines divide.
        fetches: the number of batches that the unfinished sweep had yielded.
        seed: torch's seed if the per-machine RNG state was active; otherwise 0.
        machines: the number of machines that the data was sharded over; 0 if unsharded or unknown.
    """

    epochs: int = 0
    head: int = 0
    fetches: int = 0
    seed: int = 0
    machines: int = 0


class Checkpoints(Protocol):
    """Knows what the script's optimizers have loaded."""

    def loaded_position(self) -> SavedPosition | None:
        """Returns the data position of a checkpoint loaded since the last step, if there is one."""


class Activity:
    """Tracks when a script enters and leaves training, and switches its RNG state.

    Args:
        rng: switches the global RNGs; None if the run has only one machine.

    Attributes:
        counts: the events since the process started.
        models: the models that the script's optimizers train.
        has_new_optimizer: whether there was no step since the start, or since the newest optimizer
            was created.
        has_loader: whether some loader has fed training.
        has_training_batch: whether some loader was asked for a batch that is meant for training.
        has_rollouts: whether the script has trained on samples that its model generated.
        fit: the call of a trainer that runs the training loop; None if the script runs it.
    """

    def __init__(self, rng: RNGSwitcher | ScriptRNG | None) -> None:
        self.rng = rng
        self.counts = EventCounts()
        self.models: WeakSet[nn.Module] = WeakSet()
        self.has_new_optimizer = True
        self.has_loader = False
        self.has_training_batch = False
        self.has_rollouts = False
        self.fit: Fit | None = None
        self._checkpoints: Checkpoints | None = None
        self._has_used_per_machine_rng = False
        self._trains_in_eval_mode = False
        self._training_model: Callable[[], nn.Module | None] = lambda: None
        self._epochs = 0
        # After a loader has ended: how many further steps may still belong to its epoch.
        self._trailing_steps = 0
        # The index of the optimizer that stepped last, and its step count.
        self._last_step = (0, 0)
        self._resumed_from = SavedPosition()
        self._script_seeds: Seeds = []
        self._calls_by_purpose: dict[object, int] = {}

    def follow_checkpoints(self, checkpoints: Checkpoints) -> None:
        """Records that the script has an optimizer, which may load a checkpoint."""
        self._checkpoints = checkpoints

    def loaded_position(self) -> SavedPosition | None:
        """Returns the data position of a checkpoint loaded since the last step, if there is one."""
        return None if self._checkpoints is None else self._checkpoints.loaded_position()

    def on_new_optimizer(self) -> None:
        """Records that the script has created an optimizer for a model."""
        self.capture_script_seeds()
        self.has_new_optimizer = True

    def on_rollouts(self) -> None:
        """Records that the script has trained on samples that its model generated."""
        self.has_rollouts = True

    def on_fit_begin(self, fit: Fit) -> None:
        """Records that a trainer begins its training loop."""
        self.fit = fit

    def on_fit_end(self) -> None:
        """Records that the trainer's loop has ended."""
        self.fit = None

    def count(self, event: str) -> None:
        """Increments the field of `counts` that has this name."""
        counts = [*self.counts]
        counts[_INDEX_OF_EVENT[event]] += 1
        self.counts = EventCounts(*counts)

    @property
    def epochs(self) -> int:
        """The number of training sweeps that have begun, including those before a resume.

        This count is equal on all machines. The step count is not, since a machine may skip steps.
        """
        loaded = self.loaded_position()
        if loaded is not None and loaded != self._resumed_from:
            self._resumed_from = loaded
            self._epochs = loaded.epochs
        return self._epochs

    @property
    def is_evaluating(self) -> bool:
        """Whether all trained models are in eval mode, unless the script trains in that mode."""
        if self._trains_in_eval_mode or self._has_model_in_train_mode():
            return False
        return bool(self.models)

    def _has_model_in_train_mode(self) -> bool:
        # This runs several times per step, and iterating over a WeakSet is slow.
        model = self._training_model()
        if model is not None and model.training and model in self.models:
            return True
        model = next((module for module in self.models if module.training), None)
        if model is not None:
            self._training_model = ref(model)
        return model is not None

    def capture_script_seeds(self) -> None:
        """Captures the script's seeds, from which all shared seeds are derived.

        They are frozen once the script has trained, or has loaded a checkpoint that may have
        restored its RNG state. From then on the state can differ between machines.
        """
        if self._script_seeds and (self._has_used_per_machine_rng or self.loaded_position()):
            return
        # Each RNG gets its own seed: a script may seed one per rank, and another equally on all.
        torch_seed = torch.initial_seed()
        torch_seed_changed = self._script_seeds[:1] != [torch_seed]
        seeds = [torch_seed]
        for index, generator in enumerate(HOST_RNGS[1:], start=1):
            # The state counts only if it was just seeded, or if torch's seed has changed.
            if torch_seed_changed or generator.seed_marker() is not None:
                seeds.append(derive_seed(generator.state_bytes()))
            else:
                seeds.append(self._script_seeds[index])
        self._script_seeds = seeds

    def new_seeds(self, *purpose: object) -> Seeds:
        """Returns seeds that are equal on all machines, and different at each call."""
        self.capture_script_seeds()
        # Popping and inserting again keeps the dict ordered from least to most recently used.
        calls = self._calls_by_purpose.pop(purpose, 0) + 1
        self._calls_by_purpose[purpose] = calls
        if len(self._calls_by_purpose) > MAX_SEED_PURPOSES:
            oldest = next(iter(self._calls_by_purpose))
            del self._calls_by_purpose[oldest]
        return [derive_seed(seed, purpose, calls) for seed in self._script_seeds]

    def reuse_seeds(self, *purpose: object) -> None:
        """Makes the next call of `new_seeds` for this purpose repeat its last result."""
        self._calls_by_purpose[purpose] = self._calls_by_purpose.get(purpose, 1) - 1

    @property
    def script_rng(self) -> ScriptRNG | None:
        """The `ScriptRNG` that orders the current epoch; None if derived seeds order it."""
        if isinstance(self.rng, ScriptRNG) and self.rng.keeps_order(self.epochs):
            return self.rng
        return None

    def rng_of_source(self, seeds: Seeds) -> IsolatedRNGState:
        """Returns the RNG state under which all machines read a sampler or a stream."""
        script_rng = self.script_rng
        if script_rng is None or not _can_switch_rng():
            return IsolatedRNGState(seeds)
        return script_rng.for_source(seeds)

    # Training uses the per-machine RNG state.

    def on_backward(self) -> None:
        """Records a backward pass as a sign of training.

        Do not call it while `is_evaluating`: such a pass may compute an attack or a saliency map.
        """
        self.count("backward")
        self.use_per_machine_rng()

    def on_step(self, optimizer: int, steps: int) -> None:
        """Records an optimizer step, given the optimizer's index and its step count."""
        self.count("steps")
        self.use_per_machine_rng()  # A step may come without a backward pass.
        self._last_step = (optimizer, steps)
        self.has_new_optimizer = False
        self._trains_in_eval_mode = not self._has_model_in_train_mode()
        if self._trailing_steps:
            # The loader has ended, so any of these steps may be the last one of the epoch.
            self._trailing_steps -= 1
            self.use_shared_rng("epoch")

    def on_epoch_begin(self) -> None:
        """Records that a sweep over a loader is confirmed to feed training."""
        self._epochs = self.epochs + 1
        self.has_loader = True

    def on_training_batch(self) -> None:
        """Records that the script fetches a batch to train on."""
        self.has_training_batch = True
        self._trailing_steps = 0
        self.use_per_machine_rng()

    def on_epoch_end(self, immediately: bool) -> None:
        """Records the end of a training sweep.

        Args:
            immediately: False if the script has yet to train on the last batch.
        """
        self._trailing_steps = MAX_STEPS_AFTER_LOADER_END
        if immediately:
            self.use_shared_rng("epoch")

    def use_per_machine_rng(self) -> None:
        """Switches the global RNGs to this machine's own state."""
        if self.rng is not None and not self.rng.is_current() and _can_switch_rng():
            self.capture_script_seeds()
            self._has_used_per_machine_rng = True
            self.rng.to_per_machine()

    def resume_per_machine_rng(self) -> None:
        """Switches back to the per-machine RNG state, if training has used it before.

        Unlike `use_per_machine_rng`, it does nothing while that state is active. So it leaves
        alone a seed that the script has set in the meantime.
        """
        if self.rng is not None and self._has_used_per_machine_rng and not self.rng.is_per_machine:
            self.use_per_machine_rng()

    # Everything else uses the shared RNG state.

    def use_shared_rng(self, purpose: str = "pause") -> None:
        """Switches the global RNGs to the state that all machines share.

        Switches are counted separately for each purpose. So if only one machine calls `eval()`
        during an epoch, as when it repeats a failed step, the random numbers after that epoch do
        not change.
        """
        if self.rng is not None and self.rng.is_per_machine and _can_switch_rng():
            seeds = self._shared_seeds(purpose)
            self.rng.to_shared(seeds)
            if purpose == "epoch" and (script_rng := self.script_rng) is not None:
                script_rng.agree(seeds[0])

    def on_evaluation_begin(self, ends_visibly: bool) -> None:
        """Switches to the shared RNG state, if the return to training will be detected in time.

        A script without a loader may sample its next batches, or a rollout, right after its
        evaluation. With the shared state they would be equal on all machines.

        Args:
            ends_visibly: whether a call, such as `model.train()`, will signal the evaluation's end.
        """
        if self.has_loader or (ends_visibly and not self.has_rollouts):
            self.use_shared_rng()

    def on_evaluation_end(self) -> None:
        """Records the end of a sweep without training, or of an evaluation without a loader."""
        if not self.has_loader:
            if not self.has_new_optimizer:
                self.resume_per_machine_rng()
        elif self.rng is not None and _can_switch_rng():
            self.use_shared_rng()
            self.rng.reseed_shared(self._shared_seeds("evaluation"))

    def _shared_seeds(self, purpose: str) -> Seeds:
        # A script without a loader has no epochs, so its step marks its progress instead.
        return self.new_seeds(purpose, self.epochs or self._last_step)


def _can_switch_rng() -> bool:
    # During a backward pass, activation checkpointing may have set the RNG state to recompute.
    return current_thread() is main_thread() and not (in_backward() or is_capturing())
