"""`WriteWatch`: when a worker checks for the script's writes, and which it rejects or logs."""

from __future__ import annotations

import torch

from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.outer import Evened
from thinwire.base.flat import unwrapped_name
from thinwire.base.log import LOG
from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.parameters import Given, Part
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Named
from thinwire.local_steps.worker.writes.changes import Change, Edited, TrackedModel
from thinwire.local_steps.worker.writes.edits import Edits
from thinwire.local_steps.worker.writes.frozen import FrozenWatch

NO_SURE_STEP = ". To write right after a round, give a number for H, such as `thinwire run --H 8`"


class WriteWatch:
    """Checks the script's writes to one worker's model.

    Args:
        given: the model or its parameters.
        inner: the inner optimizer.

    Attributes:
        edits: the writes to trained weights between steps.
        frozen: detects writes to the weights that no round updates.
    """

    def __init__(self, given: Given, inner: torch.optim.Optimizer) -> None:
        self._is_part, self._inner = isinstance(given, Part), inner
        self.edits = Edits()
        self._just_loaded = self._warned_of_frozen = self._logged_edits = False

    def start(self, members: Membership, tracked: TrackedModel, frozen: Named) -> None:
        """Watches these trained and frozen tensors from now on, for a worker of this group."""
        self._members, self._tracked = members, tracked
        self.frozen = FrozenWatch(frozen, self._inner)

    def state_loaded(self) -> None:
        """Records that the script has loaded a checkpoint, which may have other frozen weights."""
        self._just_loaded = True

    def find_change(
        self,
        settings: Settings,
        state: RoundState,
        ahead: bool,
        before: Change | None,
        edited: Edited,
    ) -> Change | None:
        """Returns the tensors that the script has loaded, frozen or added since the last round.

        Args:
            settings: the worker's settings.
            state: the worker's round state.
            ahead: whether the model holds local steps.
            before: the change that an earlier call has found since that round.
            edited: tensors to compare in any case, since the script has edited them before. Torch
                does not count a write through `.data`.

        Raises:
            ConfigError: see `check_frozen`.
        """
        # Where workers come and go, each write counts, and a warning can wait for the next round.
        may_wait = not self._members.fixed and settings.watch.frozen == "warn"
        if (self._tracked.fresh or not ahead or self._just_loaded) and not may_wait:
            self.check_frozen(settings, state.round, agreed=True)
        self._just_loaded = False
        return self._tracked.look(state.anchor, not ahead, before, edited)

    def check_frozen(self, settings: Settings, round: int, agreed: bool) -> None:
        """Checks that the frozen weights are still equal on all workers.

        Args:
            settings: the worker's settings; `Watch.frozen` chooses an error, a warning or neither.
            round: the worker's round, for the error.
            agreed: whether the model has held the global weights since the last call. Any value
                that a script computes from them is equal on all workers.

        Raises:
            ConfigError: the script has given this worker frozen weights of its own.
        """
        members = self._members
        if not self.frozen or settings.watch.frozen == "ignore" or self._warned_of_frozen:
            return
        fixed_H = NO_SURE_STEP if settings.stages else ""
        if agreed and members.fixed:
            self.frozen.accept()
        elif (name := self.frozen.written()) is None:
            return
        elif settings.watch.frozen == "warn":
            self._warned_of_frozen = True
            if members.is_first:
                warn(
                    "per-rank-tensors",
                    f"the frozen tensor {unwrapped_name(name)!r} is written to while the model "
                    "holds local steps, as a teacher that follows the student is. So each rank "
                    f"has its own, and a saved model has that of the rank that saves it{fixed_H}",
                )
        else:
            why = (
                "while the model held local steps of this worker, so it now differs between "
                "workers. Merge or copy weights right after a round, after optimizer.sync(), or "
                "inside `with optimizer.agreed_model():`"
                if members.fixed
                else "and workers that are away or come later cannot follow. Merge weights before "
                "LocalSGD is made, in a new run"
            )
            raise ConfigError(
                f"rank {members.together.rank}, round {round}: the frozen tensor {name!r} was "
                f"written to {why}. If each worker may have its own, give "
                f"watch=tw.Watch(frozen='ignore'){fixed_H}"
            )

    def follows_edits(self, settings: Settings) -> bool:
        """Returns whether rounds must distinguish the script's writes from optimizer updates."""
        return self._members.has_peers and (isinstance(settings.outer, Evened) or self._is_part)

    def agrees_on_edits(self, settings: Settings) -> bool:
        """Returns whether all workers can apply a write to the global model together."""
        return self._members.fixed and settings.in_step and settings.ledger is None

    def expects_edits(self, settings: Settings) -> bool:
        """Returns whether all ranks will probably repeat their last write, as with a mask."""
        return bool(self.edits.last) and self.edits.alike and self.agrees_on_edits(settings)

    def log_edits(self) -> None:
        """Logs once that the script writes to the model in every round."""
        if self._members.is_first and not self._logged_edits:
            self._logged_edits = True
            names = [unwrapped_name(n) for n, p in self._tracked.named if id(p) in self.edits.last]
            LOG.info(
                "the program writes to %r%s between steps. Such updates are sent as they are, and "
                "H='auto' overlaps no rounds", names[0],
                f" and {len(names) - 1} more tensors" * (len(names) > 1),
            )  # fmt: skip
