"""The loops over steps and over a loader. A machine that gets a state continues at its position.

A program may have several loops. On a newcomer, the loops that the run has completed yield nothing,
and the state is loaded again when the newcomer reaches the loop that the other machines are in.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

import torch

from thinwire.base.private_apis.torch import end_persistent_workers, has_persistent_workers
from thinwire.base.warning import log_warning
from thinwire.sync.connect.replica import LoopPosition, LoopReplica
from thinwire.sync.connect.rng import rng_state, set_rng_state
from thinwire.sync.connect.session import Session

SKIPS_LOOPS = (
    "the run has completed several loops that this program now passes without a step, but the code "
    "between them runs again. If they are epochs, write `for epoch in run.epochs(n)`"
)
_END = object()


class Loops:
    """The training loops of one program. `session` is None if it trains without a listener.

    Attributes:
        was_stopped: whether a request to stop has ended a loop.
        epochs_left: the number of epochs that follow the current one in `epochs`.
    """

    def __init__(self, replica: LoopReplica, session: Session | None) -> None:
        self.was_stopped = False
        self._replica = replica
        self._session = session
        self._loops = 0
        self._calls_of_epochs = 0
        # These epochs count only once the program continues, since an interrupt also ends a loop.
        self._ended_epochs: dict[int, tuple[int, int]] = {}
        self._skipped = 0
        self.epochs_left = 0
        self._is_met = False
        self._left: int | None = None
        self._state: Mapping[str, Any] | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the run is in a later loop than the program."""
        return self._replica.at.loop > self._loops

    def steps(self, start: int, stop: int) -> Iterator[int]:
        """Yields the number of each step; the caller then calls `step_ends`."""
        self._loop_begins(start)
        while self._replica.at.index < stop and self._meet():
            index = self._replica.at.index
            if index < stop:
                self._left = (stop - start) * self.epochs_left + stop - index - 1
                yield index

    def batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yields the whole batch of each step; the caller then calls `step_ends`."""
        self._loop_begins(0)
        length = None
        with suppress(TypeError):
            length = len(loader)  # type: ignore[arg-type]
        batches: Iterator[Any] = iter(())
        opened_at = None
        while True:
            # No newcomer should read a whole epoch only to find its end.
            is_at_end = opened_at is not None and opened_at.index == length
            if not (is_at_end or self._meet()):
                return
            at = self._replica.at
            if at is not opened_at:  # A state has been loaded.
                batches = self._open(loader, at)
                opened_at = at
            if (batch := next(batches, _END)) is _END:
                return
            self._left = length and (1 + self.epochs_left) * length - at.index - 1
            yield batch

    def epochs(self, count: int) -> Iterator[int]:
        """Yields the number of each epoch that the run has not completed."""
        self._calls_of_epochs += 1
        call = self._calls_of_epochs
        if not self._loops:
            self._meet()
        epoch = 0
        try:
            while not self.was_stopped:
                if self.is_behind:
                    reached = self._replica.epochs.get(call, (0, 0))
                    epoch, self._loops = max((epoch, self._loops), reached)
                if epoch >= count:
                    return
                self._replica.epochs[call] = epoch, self._loops
                self.epochs_left = count - epoch - 1
                yield epoch
                epoch += 1
        finally:
            self.epochs_left = 0
            self._ended_epochs[call] = count, self._loops

    def step_ends(self) -> None:
        """Counts the step that was yielded last."""
        self._replica.at.advance()
        self._is_met = False
        if self._session is not None:
            self._session.step_ends(self._left)

    def program_ends(self) -> None:
        """Marks all loops as complete, even after an early stop, so a resume takes no step."""
        self._replica.epochs |= self._ended_epochs
        at = self._replica.at
        self._replica.at = LoopPosition(at.steps, max(at.loop, self._loops + 1))

    def _loop_begins(self, start: int) -> None:
        self._loops += 1
        self._replica.epochs |= self._ended_epochs
        if self.is_behind:
            self._skipped += 1
            if self._skipped == 1:
                log_warning("partial-resume", SKIPS_LOOPS)
            return
        if self._state is None:
            steps = max(self._replica.at.steps, start)
            self._replica.at = LoopPosition(steps, self._loops, index=start)
        else:
            self._replica.load(self._state, self._loops)  # A scheduler may have stepped since.
            self._state = None

    def _meet(self) -> bool:
        """Meets the other machines, and loads any new state. Returns False if the loop must end."""
        session = self._session
        if session is None:
            return True
        while not (self._is_met or self.is_behind or session.is_stopping):
            state = session.meet()
            self._is_met = state is None
            if state is not None:
                self._replica.load(state, self._loops)
                self._state = state if self.is_behind else None
        self.was_stopped = session.is_stopping
        return not (self.is_behind or self.was_stopped)

    def _open(self, loader: Iterable[Any], at: LoopPosition) -> Iterator[Any]:
        """Returns an epoch's batches from a position on."""
        if self._session is None:
            return iter(loader)
        device = self._replica.objects.device
        generators = _generators_of(loader)
        # Workers that persist draw their seed only for a loader's first epoch.
        has_workers = has_persistent_workers(loader)
        present = rng_state(device)
        if not at.epoch_rng:
            own = [each.get_state() for each in generators]
            at.epoch_rng = present | {"loader": own, "has workers": has_workers}
            return iter(loader)
        if at.epoch_rng["has workers"] and not has_workers:
            iter(loader)
        elif has_workers and not at.epoch_rng["has workers"]:
            end_persistent_workers(loader)
        set_rng_state(at.epoch_rng, device)
        for generator, state in zip(generators, at.epoch_rng["loader"], strict=False):
            generator.set_state(state)
        batches = iter(loader)
        for _ in islice(batches, at.index):
            self._session.tracker.shows_life()
        set_rng_state(present, device)
        return batches


def _generators_of(loader: Any) -> list[torch.Generator]:
    holders = loader, getattr(loader, "sampler", None)
    found = (getattr(each, "generator", None) for each in holders)
    return [each for each in found if isinstance(each, torch.Generator)]
