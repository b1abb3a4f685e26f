"""Tracks the script's use of its model since the last step; see runtime/agreed_model.py."""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import Protocol

from torch import Tensor, nn

from thinwire.base.private_apis.torch import versions_of
from thinwire.base.warning import WarningName, warn
from thinwire.local_steps.worker.buffers import SharedBuffers
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Named, local
from thinwire.local_steps.worker.writes.samples import Writes
from thinwire.local_steps.worker.writes.watch import WriteWatch


class WatchedWorker(Protocol):
    """The attributes that `SinceStep` reads from a `Worker`, whose module imports this package."""

    members: Membership
    settings: Settings
    shared: SharedBuffers
    writes: WriteWatch

    @property
    def named(self) -> Named: ...


class SinceStep:
    """A worker's tensors, and the script's reads and writes of them since the last step or round.

    Args:
        worker: holds the tensors.
        module: their module, if `LocalSGD` was given one.

    Attributes:
        writes: detects values that the script has written.
        versions_at_step: `versions` after the last step; None before the first.
        read: whether the script has read a `state_dict`; `since_read` detects writes after that.
        was_loaded: whether the script has loaded a state dict into the model.
        scored_own: whether the script has run the model without gradients on this worker's own
            weights, although it does not know of `agreed_model()`.
        warned: the warnings that were issued in this run.
    """

    def __init__(self, worker: WatchedWorker, module: nn.Module | None) -> None:
        self._worker, self.module = worker, module
        self.writes = Writes(norms=worker.writes.follows_edits(worker.settings))
        self.since_read = Writes()
        self.versions_at_step: int | None = None
        self.read = self.was_loaded = self.scored_own = self._looked = False
        self.warned: set[str] = set()
        self._laid_out: tuple[Named, dict[int, slice]] = ([], {})

    def stepped(self, watched: bool) -> None:
        """Resets the tracking after a step or round; samples the values only if `watched`."""
        self.versions_at_step = self.versions()
        self.read = self.was_loaded = self.scored_own = self._looked = False
        self._worker.writes.edits.ignores_next = False
        if watched:
            self.writes.note(self._worker.named)

    def warn(self, name: WarningName, text: str, of_all: bool = True) -> None:
        """Warns once. With `of_all` every rank does the same, so only the first one warns."""
        if text not in self.warned and (self._worker.members.is_first or not of_all):
            self.warned.add(text)
            warn(name, text)

    def written(self) -> set[int]:
        """Returns the ids of the parameters whose values the script has changed.

        Inside `shown` these are the writes since the block began, else those since the last step.
        """
        return self.writes.found(self._worker.named)

    def holds_other_weights(self) -> bool:
        """Returns whether the script has overwritten all parameters."""
        return len(self.written()) == len(self._worker.named)

    @property
    def program_wrote(self) -> bool:
        """Whether the script has written to the parameters since the last step or round."""
        if self.versions_at_step is None:
            return False
        return self.versions_at_step != self.versions() or self.holds_other_weights()

    def continues_from_other_weights(self) -> bool:
        """Returns whether training is about to continue from other weights than the last step's.

        Writes of the size of a few steps, as Lookahead makes them, are part of a local update.
        """
        # Check only once per step, since on a GPU it synchronizes.
        looked, self._looked = self._looked, True
        named = self._worker.named
        if looked or len(self.writes.found(named, sparse_too=False)) < len(named):
            return False
        if others := self.was_loaded or self.writes.are_far(named):
            self._worker.writes.edits.add(*self.writes.step_begins(named))
            self.writes.forget_usual()
        return others

    def tensors(self) -> list[Tensor]:
        """Returns this rank's local tensors of the parameters, and the shared buffers."""
        worker = self._worker
        worker.shared.follow_assigned()
        return [*(local(p) for _, p in worker.named), *map(local, worker.shared.whole)]

    def identities(self) -> list[int]:
        """Returns the ids of the model's own tensors, in the order of `tensors`."""
        return [*(id(p) for _, p in self._worker.named), *map(id, self._worker.shared.whole)]

    def versions(self) -> int:
        """Returns the sum of the parameters' version counters, which torch bumps on each write."""
        return sum(versions_of([p for _, p in self._worker.named]))

    @property
    def layout(self) -> dict[int, slice]:
        """Each tensor's slice of the anchor, by `id(tensor)`."""
        named, site = self._worker.named, self._worker.members.site
        if self._laid_out[0] is not named:
            ends = accumulate((piece.numel() for piece in site.pieces(named)), initial=0)
            entries = {id(p): slice(*at) for (_, p), at in zip(named, pairwise(ends), strict=True)}
            self._laid_out = named, entries
        return self._laid_out[1]
