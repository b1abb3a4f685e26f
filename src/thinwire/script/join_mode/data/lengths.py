"""Computes the `len(loader)` that a script sees: a shard's length, if the loader will train."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from thinwire.script.join_mode.data.division import DataDivision, drops_last
from thinwire.script.join_mode.data.records import SweepRecord
from thinwire.script.join_mode.split.cuts import MIN_SAMPLES
from thinwire.script.join_mode.split.policy import SplitPolicy
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import (
    LoaderRole,
    LoaderRoles,
    only_shows_length,
    purpose_of_length,
)

TRAINER_MODULES = ("lightning.pytorch", "pytorch_lightning", "transformers.trainer")


class LoaderLengths:
    """Answers each `len(loader)` of one process.

    Attributes:
        given: the number of answers so far.
        has_promised: whether the script may rely on a sharded length that it was given.
    """

    def __init__(
        self,
        division: DataDivision,
        sweeps: SweepRecord,
        roles: LoaderRoles,
        activity: Activity,
        policy: SplitPolicy,
    ) -> None:
        self.given = 0
        self.has_promised = False
        self._division = division
        self._sweeps = sweeps
        self._roles = roles
        self._activity = activity
        self._policy = policy

    def length(self, loader: Any, full_length: Callable[[], int], skips: int = 0) -> int:
        """Returns the `len(loader)` that the script sees.

        Args:
            loader: the loader.
            full_length: returns its unsharded number of batches, including those that it skips.
            skips: how many batches it skips at its start.
        """
        self.given += 1
        with self._sweeps.inside_loader:
            batches = full_length()
        if self._division.sharding_enabled and not self._sweeps.is_nested:
            batches = self._own_length(loader, batches)
        return max(0, batches - skips)

    def _own_length(self, loader: Any, batches: int) -> int:
        role = self._roles.of(loader)
        sweep = self._sweeps.latest_of(role)
        trains = None if sweep is None else sweep.is_training_sweep()
        if not self._roles.should_shard_length(role, trains):
            return batches
        # A split loader keeps its length, except in a mean over the batches that it has yielded.
        if self._keeps_length(role):
            is_for_mean = role.assigned_batches and purpose_of_length(role) == "mean"
            return role.assigned_batches if is_for_mean else batches
        purpose = "count" if self._roles.declared_accumulation else purpose_of_length(role)
        if sweep is not None and trains:
            epoch = sweep.epoch
        elif purpose == "mean":  # The mean is over the epoch that has just ended.
            epoch = self._activity.epochs - 1
        else:
            epoch = self._activity.epochs
        batches = self._division.sharded_length(role, max(0, epoch), batches, drops_last(loader))
        role.sharded_length_is_given(batches, is_relied_on=purpose == "count")
        self.has_promised |= purpose == "count"
        return batches

    def _keeps_length(self, role: LoaderRole) -> bool:
        """Returns whether the script gets the full length of a loader that may train."""
        division = self._division
        if division.wants_split and not division.plans and not role.declared:
            # Delay the choice if possible: the model, or the trainer's window, may come later.
            if only_shows_length():
                return True
            may_get_trainer = not sys.modules.keys().isdisjoint(TRAINER_MODULES)
            if may_get_trainer and role.batch_size < MIN_SAMPLES * self._policy.machines:
                role.full_length_is_given(self._activity.counts.steps)
                return True
        return division.is_split(role)
