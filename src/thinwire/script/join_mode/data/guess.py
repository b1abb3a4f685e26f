"""Guesses whether a script trains on the batches of one sweep, until it is seen to."""

from __future__ import annotations

import torch

from thinwire.script.join_mode.data.records import SweepRecord
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import LoaderRole, LoaderRoles, Prospect, stack_of_script

MAX_INTERLEAVED_BATCHES = 4
"""The most batches that other loaders may yield between two batches of a training loader.

Beyond that, the steps in between are attributed to the other loaders.
"""
MAX_BATCHES_WITHOUT_STEP = 64
"""After this many batches without training, a sweep is no longer expected to train."""


class TrainingGuess:
    """Collects the evidence of one sweep: what the script does between two of its batches.

    Attributes:
        stack: the script's source lines that have begun the sweep, and the grad mode.
        prospect: the guess.
        is_confirmed: whether a step or a backward pass has followed one of the batches.
        fetches: the number of batches that the script has received.
    """

    def __init__(
        self, role: LoaderRole, roles: LoaderRoles, activity: Activity, sweeps: SweepRecord
    ) -> None:
        self._role = role
        self._roles = roles
        self._activity = activity
        self._sweeps = sweeps
        # The grad mode is part of the key, since one source line may both train and evaluate.
        self.stack = (*stack_of_script(), ("", torch.is_grad_enabled()))
        self.prospect = roles.prospect_of(role, self.stack)
        self.is_confirmed = False
        self.fetches = 0
        self._counts_at_last_fetch = activity.counts
        self._grad_at_last_fetch = True

    def guess_again(self) -> None:
        """Renews the guess, since the script may have created its iterator before its loop."""
        self.prospect = self._roles.prospect_of(self._role, self.stack)

    def assume(self, trains: bool) -> None:
        """Replaces the guess by what is known."""
        self.prospect = Prospect.CERTAIN if trains else Prospect.UNLIKELY

    def confirm(self) -> None:
        """Records that the sweep trains."""
        self._roles.record_training_sweep(self._role, self.stack)
        self.is_confirmed = True

    def batch_is_fetched(self) -> None:
        """Records that the script is about to receive a batch."""
        counts = self._counts_at_last_fetch = self._activity.counts
        self._grad_at_last_fetch = torch.is_grad_enabled()
        self.fetches += 1
        self._role.batch_is_read((self.stack, counts) if self.fetches == 1 else None)

    def looks_like_evaluation(self) -> bool:
        """Returns whether an uncertain sweep should no longer be expected to train."""
        return self.fetches > MAX_BATCHES_WITHOUT_STEP or not torch.is_grad_enabled()

    def has_trained_on_last_batch(self) -> bool:
        """Returns whether the script has trained on the last batch of this loader."""
        role = self._role
        prospect = self.prospect
        before = self._counts_at_last_fetch
        now = self._activity.counts
        if not self.fetches:
            # A script that calls `next(iter(loader))` in each step has sweeps of one batch. There
            # the last batch is that of the previous sweep from the same call stack.
            if role.single_batch_sweep is None:
                return False
            stack, before = role.single_batch_sweep
            if stack != self.stack or now.steps - before.steps > MAX_INTERLEAVED_BATCHES:
                return False

        # A backward pass without a step is weaker evidence: it may be an attack on test data.
        has_stepped = now.steps > before.steps
        has_trusted_backward = now.backward > before.backward and (
            prospect.is_expected or role is self._roles.likeliest_training_loader()
        )
        if not (has_stepped or has_trusted_backward):
            return False
        if prospect.is_certain:
            return True

        # The training may belong to another loader, though several loaders may take turns.
        other_batches = now.fetches - before.fetches
        if other_batches > max(MAX_INTERLEAVED_BATCHES, len(self._sweeps.open_sweeps())):
            return False
        # An evaluation may keep its iterator open while the script trains on other data.
        has_evaluated = now.eval_forwards > before.eval_forwards
        may_be_evaluation = has_evaluated or (other_batches > 0 and not self._grad_at_last_fetch)
        return prospect.is_expected or not may_be_evaluation
