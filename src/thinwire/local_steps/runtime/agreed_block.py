"""Puts the agreed model into the parameters for a `with` block; see agreed_model.py."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from weakref import ref

import torch
from torch import Tensor

from thinwire.base import flat, host, piecewise
from thinwire.local_steps.runtime.consistency import agreed_by_all
from thinwire.local_steps.runtime.modes import Modes
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.runtime.step_cycle import StepCycle, Weights
from thinwire.local_steps.worker.writes import Samples, SinceStep


@dataclass
class Aside:
    """This worker's own tensors, kept while the model holds the agreed ones.

    Args:
        own: copies of them.
        shown: (d,) float32, what the parameters hold meanwhile.
        versions: the parameters' version counters, summed, after `shown` was written.
        changed: whether the program had written to the parameters since the last step.
        common: whether all workers see the same model.
        seen: the watched entries of the parameters, as the last step left them.
        kept: identities of the tensors that the program had written to, and that stay.
    """

    own: list[Tensor]
    shown: Tensor
    versions: int
    changed: bool
    common: bool
    seen: Samples
    kept: set[int]


class Block:
    """Swaps the agreed model into the parameters, and this worker's own back.

    Attributes:
        aside: this worker's own tensors; None while the parameters hold them.
    """

    def __init__(
        self, runner: RoundRunner, model: SinceStep, modes: Modes, cycle: StepCycle
    ) -> None:
        self._runner, self._worker, self._model, self._modes = runner, runner.worker, model, modes
        self._cycle = cycle
        self.aside: Aside | None = None
        self._uses_host_memory = False
        self._views: list[ref[Tensor]] = []

    @contextmanager
    def using_host_memory(self) -> Iterator[None]:
        """Makes a swap that begins meanwhile keep this worker's own tensors off the GPU."""
        self._uses_host_memory = True
        try:
            yield
        finally:
            self._uses_host_memory = False

    def keep_own_in(self, views: Sequence[Tensor]) -> None:
        """Makes these views of the worker's tensors keep its own values during the next swap."""
        self._views = list(map(ref, views))

    def _detach_views(self, own: list[Tensor]) -> None:
        views = [view for each in self._views if (view := each()) is not None]
        self._views = []
        pairs = zip(self._model.tensors(), own, strict=True) if views else ()
        copies = {(t.data_ptr(), t.shape): copy for t, copy in pairs}
        for view in views:
            view.data = copies.get((view.data_ptr(), view.shape), view)

    @contextmanager
    def shown(self, mean: bool = False, as_saved: bool = False) -> Iterator[None]:
        """Puts the agreed model into the parameters; see `LocalSGD.agreed_model`.

        Args:
            mean: as there.
            as_saved: shows what `state_dict` returns, so the program's own weights stay. This is
                for a program that does not know of the block.
        """
        worker = self._worker
        if not self.is_open:
            worker.writes.check_frozen(worker.settings, worker.round, agreed=not worker.ahead)
            self._show(mean, self._programs_own() if as_saved else set())
        self._cycle.swap_begins()
        try:
            yield
        finally:
            self._cycle.swap_ends()
            if not self.is_open:
                self._hide(unseen=as_saved)
                if worker.members.fixed:
                    worker.writes.check_frozen(worker.settings, worker.round, agreed=True)

    @property
    def is_open(self) -> bool:
        """Whether the program is inside such a block."""
        return self._cycle.weights is Weights.GLOBAL

    def _show(self, mean: bool, kept: set[int]) -> None:
        runner, worker = self._runner, self._worker
        runner.finish_begun()
        apart = mean and not worker.settings.exchange.replicates
        if not (worker.ahead or apart) or all(id(p) in kept for _, p in worker.named):
            return
        agreed = runner.run_coroutine(agreed_by_all(worker)) if apart else worker.agreed
        budget = worker.placement.budget
        fits = worker.settings.outer_on != "cpu" and budget.fits(self._model.tensors())
        there = None if fits and not self._uses_host_memory else host.CPU
        own = [t.detach().to(there or t.device, copy=True) for t in self._model.tensors()]
        self._detach_views(own)
        changed = self._model.program_wrote
        worker.write_agreed()
        if apart:
            flat.write(agreed, worker.params)
            params = [p for _, p in worker.named]
            runner.run_coroutine(worker.site.broadcast_in_site(params, worker.at_site))
        with torch.no_grad():
            for t, tensor, held in zip(
                self._model.identities(), self._model.tensors(), own, strict=True
            ):
                if t in kept:
                    tensor.copy_(held)
        worker.tracked.written()
        common = apart or worker.settings.in_step
        self.aside = Aside(
            own, agreed, self._model.versions(), changed, common, self._model.writes.seen, kept
        )
        self._model.writes.note(worker.named)

    def _hide(self, unseen: bool) -> None:
        aside, self.aside = self.aside, None
        if aside is None:
            return
        stay = self._written_inside(aside)
        if 2 * len(stay) > len(self._worker.named):
            # The program has loaded other weights meanwhile: training continues from them.
            return
        # Statistics that the program had reset hold what it has measured since.
        left = stay | (aside.kept - self._model.layout.keys())
        with torch.no_grad():
            for t, tensor, own in zip(
                self._model.identities(), self._model.tensors(), aside.own, strict=True
            ):
                # A penalty on the weights may be in autograd's graph already, and would be refused
                # after a write that torch counts.
                place = tensor.data if unseen else tensor
                if t not in left:
                    flat.once_each(place).copy_(flat.once_each(own, like=tensor))
        if self._worker.ahead or not stay:
            self._worker.tracked.written()
        self._modes.restored()
        self._model.writes.seen = aside.seen
        if self._model.read:
            self._model.since_read.note(self._worker.named)
        if not (aside.changed or stay):
            self._model.versions_at_step = self._model.versions()

    def _written_inside(self, aside: Aside) -> set[int]:
        """Returns the parameters to which the program has given other values inside the block."""
        written = self._model.written()
        if self._model.versions() == aside.versions:
            return written
        # A program may have swapped averages in and out again, which also raises the versions.
        named = self._worker.named
        pieces = self._worker.site.pieces(named)
        parts = torch.split(aside.shown, [p.numel() for p in pieces])
        usual = self._model.writes.found(named, usual_too=True) - written
        return written | {
            id(p)
            for (_, p), part, piece in zip(named, parts, pieces, strict=True)
            if id(p) not in aside.kept | usual
            and not piecewise.equal(part.view(piece.shape), piece)
        }

    def _programs_own(self) -> set[int]:
        """Returns the tensors that an evaluation must find as the program has left them."""
        return self._model.written() | self._worker.shared.were_reset()

    def holds_own_weights(self) -> bool:
        """Returns whether the model holds this worker's local steps, and not the agreed weights."""
        return self._worker.ahead and self.aside is None and not self._model.holds_other_weights()

    @contextmanager
    def others_set_aside(self) -> Iterator[None]:
        """Lets a round run although the program has put other weights in, and restores them."""
        if not self._model.holds_other_weights():
            yield
            return
        held = [host.to_cpu(t.detach()).clone() for t in self._model.tensors()]
        self._runner.return_to_agreed()
        try:
            yield
        finally:
            for tensor, values in zip(self._model.tensors(), held, strict=True):
                flat.once_each(tensor.detach()).copy_(flat.once_each(values, like=tensor))

    def keep_saved(self) -> None:
        """Gives up the local steps since the last round, and keeps what `state_dict` gives."""
        self._runner.finish_begun()
        self._show(False, self._programs_own())
        self.aside = None
        self._runner.drop_local_steps()
