"""Chooses how the steps of one sweep are split, and whether its batches are cut.

A *sweep* is one iteration over a loader. Its *cut* names the unit that the machines divide: it is
"micro-batch" or "sample" within each step, or "batch" if the steps cannot be split.
A loader is *declared* if a trainer has named it as its training loader.
"""

from __future__ import annotations

import torch

from thinwire.base.heap import one_search
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Slot
from thinwire.script.join_mode.data.guess import TrainingGuess
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.batches import BatchCutter
from thinwire.script.join_mode.watch.roles import LoaderRole, is_read_by_trainer


class SweepCut:
    """Holds the cut of one sweep.

    The order of calls is `choose` (repeatable), `choose_anew`, `confirm`; `stop` may come any time.

    Args:
        data: the objects that follow the script's data.
        role: the role of the sweep's loader.
        guess: tells whether the sweep trains.
        first: the *slot* of the first batch: its epoch, its index, and the batches per epoch.
        knows_places: False if another machine may give the same batch another index.

    Attributes:
        cut: how the steps are split; None until that is chosen, and always if they are not split.
        cutter: cuts each batch to this machine's samples; None if batches stay whole.
    """

    def __init__(
        self,
        data: MachineData,
        role: LoaderRole,
        guess: TrainingGuess,
        first: Slot,
        knows_places: bool,
    ) -> None:
        self.cut: Cut | None = None
        self.cutter: BatchCutter | None = None
        self._data = data
        self._choice = data.choice
        self._role = role
        self._guess = guess
        self._first = first
        self._knows_places = knows_places
        self._counts_at_start = data.activity.counts

    def choose(self) -> None:
        """Sets the cut if there is none yet, and the sweep's steps would be split in training."""
        division = self._data.division
        role = self._role
        if self.cut is None and division.divides(role):
            with one_search():
                if division.is_split(role):
                    self._set_cut()

    def _set_cut(self) -> Cut:
        role = self._role
        cut = self.cut = self._choice.cut_for(role, is_final=True)
        self._choice.sweep_begins(role, cut)
        self.cutter = None
        if cut.unit == "sample":
            self.cutter = BatchCutter(
                self._data.splitter, cut, role, self._first, self._knows_places
            )
            if self._may_cut_at_once():
                self.cutter.begin_cutting()
        return cut

    def _may_cut_at_once(self) -> bool:
        """Returns whether to cut batches before training is seen. Not cutting costs only time."""
        role = self._role
        activity = self._data.activity
        if not (self._guess.prospect.is_certain and torch.is_grad_enabled()):
            return False
        if role.declared:
            return is_read_by_trainer()
        # A loader created during training may be for validation, in a function that does both.
        if not (role.trains or activity.has_new_optimizer):
            return False
        # Samples cut from a stream cannot be delivered later, so its loop must have trained before.
        has_trained = role.sweep_trained.get(self._guess.stack, False)
        return not activity.is_evaluating and (has_trained or not role.is_stream)

    def choose_anew(self) -> None:
        """Chooses the cut again before the first batch, once the batches' size is known."""
        cut = self._set_cut()
        if cut.unit != "batch":
            self._data.step_sampler.use_cut(cut)
        elif self._data.activity.counts.steps:
            self._choice.steps_stay_whole(cut.reason)

    def confirm(self) -> None:
        """Commits to the cut, once the sweep is seen to train."""
        if self.cut is not None:
            self._choice.announce(self._role, self.cut)
        if self.cutter is not None:
            self.cutter.confirm()

    def stop(self) -> None:
        """Keeps all further batches whole, since another loader's dataset reads them."""
        self.cutter = None

    def check_cut_batches_train(self, min_batches: int) -> None:
        """Stops cutting if the script skips batches that are smaller than its batch size."""
        cutter = self.cutter
        if cutter is None or cutter.cut_batches < min_batches or self._role.declared:
            return
        now = self._data.activity.counts
        before = self._counts_at_start
        trained_batches = max(now.backward - before.backward, now.steps - before.steps)
        # The script has trained no more often than it got whole batches.
        if trained_batches <= self._guess.fetches - cutter.cut_batches:
            self._choice.keep_batches(
                f"the script has not trained on {cutter.cut_batches} batches that were cut, as if "
                "it skipped short ones"
            )
