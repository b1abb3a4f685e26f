"""Gives one sweep its random numbers: the same order on all machines, but other augmentations."""

from __future__ import annotations

from functools import cached_property
from threading import current_thread, main_thread

import torch

from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.generators import Seeds, derive_seed
from thinwire.script.join_mode.watch.roles import LoaderRole


class SweepSeeds:
    """Derives the seeds of a sweep's sampler or stream, and that of its loader's workers.

    Args:
        data: the objects that follow the script's data.
        role: the role of the sweep's loader.
        epoch: the number of training sweeps before this one.
        resumed_from: the position of a checkpoint that the script has just loaded, if any.
    """

    def __init__(
        self, data: MachineData, role: LoaderRole, epoch: int, resumed_from: SavedPosition | None
    ) -> None:
        self._data = data
        self._role = role
        self._epoch = epoch
        self._resumed_from = resumed_from
        self._has_agreed = False

    @cached_property
    def of_source(self) -> Seeds:
        """The seeds of the sampler or the stream."""
        role = self._role
        seeds = self._data.activity.new_seeds(role.size, self._epoch)
        if not self._data.division.divides(self._role):
            return [derive_seed(seed, self._data.machine) for seed in seeds]
        resumed = self._resumed_from
        if resumed is None:
            return seeds
        # A script that restores its RNG state in the middle of a stream expects new random numbers,
        # and not those from the start of the stream again.
        has_restored_rng = resumed.seed == torch.initial_seed()
        if has_restored_rng and role.is_stream and not role.declared:
            return [derive_seed(seed, resumed.fetches) for seed in seeds]
        return seeds

    def agree_on_rng(self) -> None:
        """Adopts the run's RNG state, so that all machines draw the same seed for the workers."""
        script_rng = self._data.activity.script_rng
        if script_rng is not None and current_thread() is main_thread():
            script_rng.agree(derive_seed(self.of_source[0], "workers"))
            self._has_agreed = True

    def agree_on_generator(self, generator: object) -> None:
        """Adopts the run's state of a sampler's own generator, if it has one of torch."""
        script_rng = self._data.activity.script_rng
        if script_rng is None or current_thread() is not main_thread():
            return
        if isinstance(generator, torch.Generator) and generator.device.type == "cpu":
            script_rng.agree_on_generator(generator, derive_seed(self.of_source[0], "generator"))

    def of_workers(self, base_seed: int, has_own_generator: bool) -> int:
        """Returns the base seed for the workers of a sweep that is expected to train.

        Args:
            base_seed: the base seed that torch has chosen.
            has_own_generator: whether it comes from the loader's `generator`, not the global RNG.
        """
        if self._role.is_stream and self._data.division.divides(self._role):
            return base_seed if has_own_generator or self._has_agreed else self.of_source[0]
        if self._data.choice.splits_at_model:  # All machines augment the whole batch.
            return base_seed
        # torch adds a worker's id to the base seed, so the machines are 2**16 apart.
        return (base_seed + (self._data.machine << 16)) % (1 << 63)
