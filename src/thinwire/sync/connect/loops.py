"""The loops over steps and over a loader. A machine that gets a state continues at its position.

A program may have several loops. On a newcomer, the loops that the run has completed yield nothing,
and the state is loaded again when the newcomer reaches the loop that the other machines are in.

An *iteration* is one run of a loop's body. To *meet* is to run the rendezvous before a step, which
may load a state. That replaces `replica.loop_position` by a new object, which `is` then detects.

For example, a newcomer meets the others in loop 1, and gets the state of index 40 in loop 3:

    loops 1 and 2    `is_behind`, so they yield nothing. The code between them runs as usual
    loop 3 begins    the state is loaded again, and the loader is opened at batch 40
    from then on     it meets before each iteration, like all other machines
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import torch

from thinwire.base.private_apis.torch import end_persistent_workers, has_persistent_workers
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.sync.common.batches import checksum_of_data
from thinwire.sync.connect.axes import unwrapped_loader
from thinwire.sync.connect.replica import AFTER_LOOP, LoopPosition, LoopReplica
from thinwire.sync.connect.session import Session

SKIPS_LOOPS = (
    "the run has completed loops that this program now passes without a step, but the code "
    "between them runs again. If they are epochs, write `for epoch in run.epochs(n)`"
)
OTHER_ORDER = (
    "this epoch begins with a different batch than it did in the run, so some samples are repeated "
    "and others left out. Shuffle in each epoch with a global generator, or with one that you pass "
    "to connect()"
)
STARTS_OVER = (
    "step %d has the data of the loop's first step, so an iterator seems to have started over. "
    "Choose the data by the step's number, or use run.batches()"
)
MAX_REPLAYS = 64
"""A loop that accumulates needs several iterations to reach `all_reduce` and assign its results."""
MAX_LOOPS_AFTER_END = 100_000
_END = object()


class Item(NamedTuple):
    """The value that a loop yields for one run of its body.

    Args:
        value: the step's number, or the whole batch.
        is_replay: whether the iteration must have no effect. A program that resumes after the last
            step of a loop makes such iterations until one calls `all_reduce`, since the code after
            the loop may read its variables.
    """

    value: Any
    is_replay: bool = False


class Loops:
    """The training loops of one program. `session` is None if it trains without a listener.

    Attributes:
        was_stopped: whether a request to stop, or the end of the run, has ended a loop.
        epochs_left: the number of epochs that follow the current one in `epochs`.
        is_in_epoch: whether the program is inside a loop over `epochs`.
        has_skipped: whether this machine has skipped some steps of the current loop.
        items_left: the number of steps or batches that follow the current one; None if unknown.
    """

    def __init__(self, replica: LoopReplica, session: Session | None) -> None:
        self.was_stopped = False
        self.epochs_left = 0
        self.is_in_epoch = False
        self.has_skipped = False
        self.items_left: int | None = None
        self._replica = replica
        self._session = session
        self._loop_count = 0  # The loops that this program has begun, so the current one's number.
        self._epochs_calls = 0
        # These epochs count only once the program continues, since an interrupt also ends a loop.
        self._ended_epochs: dict[int, tuple[int, int]] = {}
        self._skipped_loops = 0
        self._loops_after_end = 0
        self._is_met = False  # Whether the meeting before the next iteration has taken place.
        # A received state of a later loop, which is loaded again when that loop begins.
        self._state: Mapping[str, Any] | None = None
        # The position at which the current loop has yielded last; a loaded state replaces it.
        self._yielded_at: LoopPosition | None = None
        self._has_yielded = False
        self._is_resumed_step = False
        self._generators: list[torch.Generator] = []

    @property
    def is_behind(self) -> bool:
        """Whether the run is in a later loop than the program."""
        return self._replica.loop_position.loop > self._loop_count

    def steps(self, start: int, stop: int) -> Iterator[Item]:
        """Yields the number of each step; the caller then calls `iteration_ends`."""
        self._loop_begins(start)
        while self._replica.loop_position.index < stop and self._meet():
            index = self._replica.loop_position.index
            if index < stop:
                self.items_left = (stop - start) * self.epochs_left + stop - index - 1
                self._iteration_begins(start)
                yield Item(index)
        if self._lacks_iteration(start):
            self._iteration_begins(start)
            yield Item(self._replica.loop_position.index - 1, is_replay=True)

    def batches(self, loader: Iterable[Any]) -> Iterator[Item]:
        """Yields each whole batch; the caller then calls `iteration_ends`."""
        self._loop_begins(0)
        self._generators = _loader_generators(unwrapped_loader(loader))
        length = None
        with suppress(TypeError):
            length = len(loader)  # type: ignore[arg-type]
        batches: Iterator[Any] = iter(())
        first_batch = _END  # Kept for a replay, if the loader is opened after its last batch.
        opened_at = None  # The replica's position object, which `iteration_ends` advances.
        while True:
            # No newcomer should read a whole epoch only to find its end.
            is_at_end = opened_at is not None and opened_at.index == length
            if not is_at_end:
                goes_on = self._meet()
                if not (goes_on or self._lacks_iteration(0)):
                    return
            position = self._replica.loop_position
            if position is not opened_at:  # A state has been loaded.
                batches, first_batch = self._open(loader, position)
                opened_at = position
            if (batch := next(batches, _END)) is _END:
                break
            first_batch = _END
            if self._session is not None and not position.first_data and not position.index:
                position.first_data = [checksum_of_data(batch)]
            self.items_left = length and (1 + self.epochs_left) * length - position.index - 1
            self._iteration_begins(0)
            yield Item(batch)
        if first_batch is not _END and self._lacks_iteration(0):
            self._iteration_begins(0)
            for _ in range(min(self._replica.loop_position.index, MAX_REPLAYS)):
                yield Item(first_batch, is_replay=True)

    def epochs(self, start: int, stop: int) -> Generator[int]:
        """Yields the number of each epoch that the run has not completed."""
        self._epochs_calls += 1
        call = self._epochs_calls
        if not self._loop_count:
            self._meet()
        epoch = start
        was_in_epoch = self.is_in_epoch
        try:
            while not self.was_stopped:
                if self.is_behind:
                    # Jump to the run's epoch, and count the loops before it as begun.
                    reached = self._replica.epochs.get(call, (start, 0))
                    epoch, self._loop_count = max((epoch, self._loop_count), reached)
                if epoch >= stop:
                    self._replica.starts.pop(call, None)
                    self._script_continues(AFTER_LOOP)
                    return
                self._replica.epochs[call] = epoch, self._loop_count
                self.epochs_left = stop - epoch - 1
                self.is_in_epoch = True
                self._script_continues(call)
                yield epoch
                epoch += 1
        finally:
            self.epochs_left = 0
            self.is_in_epoch = was_in_epoch
            self._ended_epochs[call] = stop, self._loop_count

    def meet_before_first_loop(self) -> None:
        """Meets the other machines if no loop has begun, and keeps the script's RNG state."""
        if not self._loop_count:
            rng = self._replica.rng()
            self._meet()
            if self.is_behind:
                self._replica.set_rng(rng)

    def check_data(self, data: Any) -> None:
        """Warns if the step after a resume or a join has the data of the loop's first step."""
        first_data = self._replica.loop_position.first_data
        if self._is_resumed_step:
            if len(set(first_data)) == 2 and checksum_of_data(data) == first_data[0]:
                log_warning("partial-resume", STARTS_OVER, self._replica.position)
        elif len(first_data) < 2:
            first_data.append(checksum_of_data(data))

    def iteration_ends(self, is_step: bool) -> None:
        """Counts the item that was yielded last; `is_step` if it has reduced a gradient."""
        self._replica.loop_position.advance(is_step)
        self._is_met = False

    def position_after_loop(self, is_step: bool = False, is_over: bool = True) -> LoopPosition:
        """Returns the position at which the program has left the current loop.

        Args:
            is_step: whether the last iteration is a step that has not been counted yet.
            is_over: False if the program may enter the loop again.
        """
        position = self._replica.loop_position
        return replace(
            position,
            steps=position.steps + is_step,
            index=position.index + is_step,
            is_over=is_over and not self.was_stopped,
            loader_rng=[generator.get_state() for generator in self._generators],
        )

    def loop_ends(self) -> None:
        """Runs when the script's code after a loop begins."""
        self._script_continues(AFTER_LOOP)

    def program_ends(self) -> None:
        """Marks all loops as complete, even after an early stop, so a resume takes no step."""
        self._replica.epochs |= self._ended_epochs
        position = self._replica.loop_position
        self._replica.loop_position = LoopPosition(
            position.steps, max(position.loop, self._loop_count + 1)
        )

    def _script_continues(self, key: int) -> None:
        """Gives the script's own code the RNG state that it had in the run, as for a shuffle.

        A program that is not behind records that state instead. `key` is the number of the call of
        `epochs` whose epoch begins, or `AFTER_LOOP`.
        """
        replica = self._replica
        if self._session is None:
            return
        if self._session.catch_up.first_step and key == AFTER_LOOP:
            self._hold_output_if_behind(self._session)
        if not self.is_behind:
            replica.starts[key] = replica.rng()
        elif key in replica.starts and (
            key != AFTER_LOOP or replica.loop_position.loop == self._loop_count + 1
        ):
            replica.set_rng(replica.starts[key])

    def _hold_output_if_behind(self, session: Session) -> None:
        """Holds back what the program writes after a loop, if the run has taken steps since."""
        position = self._replica.loop_position
        # At index 0, the run has taken no step in its current loop yet.
        last_loop_with_steps = position.loop if position.index else position.loop - 1
        has_later_steps = last_loop_with_steps > self._loop_count
        if has_later_steps:
            session.catch_up.hold_output()
        else:
            session.catch_up.end(self._replica.position)

    def _loop_begins(self, start: int) -> None:
        """Counts a new loop, and sets its position to index `start`, or to that of a held state.

        A state is held if it was received while the program was in an earlier loop than the run.
        If the run has already completed the new loop, the position stays unchanged.

        Raises:
            ConfigError: the program keeps starting loops after the run has ended.
        """
        self._loop_count += 1
        self._replica.epochs |= self._ended_epochs
        self._has_yielded = False
        self.has_skipped = False
        self._generators = []
        if self.was_stopped:
            self._loops_after_end += 1
        if self._loops_after_end > MAX_LOOPS_AFTER_END:
            raise ConfigError(
                "the run has ended, but the program keeps starting loops. Break out of the outer "
                "loop if run.stopped"
            )
        if self._session is not None:
            self._replica.variables.loop_begins()
        if self.is_behind:
            self._skipped_loops += 1
            if self._skipped_loops == 1:
                log_warning("partial-resume", SKIPS_LOOPS)
            return
        if self._state is None:
            steps = max(self._replica.loop_position.steps, start)
            self._replica.loop_position = self._yielded_at = LoopPosition(
                steps, self._loop_count, index=start
            )
        else:
            self._load(self._state)  # A scheduler may have stepped since.
            self._state = None
        if self._session is not None:
            self._session.step_may_begin()

    def _iteration_begins(self, start: int) -> None:
        position = self._replica.loop_position
        self._is_resumed_step = position is not self._yielded_at and position.index > start
        if self._session is not None and position is not self._yielded_at:
            self._session.catch_up.end(self._replica.position)
            self._session.loop_continues(self._is_resumed_step)
        self.has_skipped |= self._is_resumed_step and not position.is_over
        self._yielded_at = position
        self._has_yielded = True

    def _lacks_iteration(self, start: int) -> bool:
        """Returns whether the run has taken steps in the current loop, but this program has not."""
        is_here = not (self.is_behind or self.was_stopped)
        return is_here and not self._has_yielded and self._replica.loop_position.index > start

    def _meet(self) -> bool:
        """Meets the other machines, and loads any new state. Returns False if the loop must end."""
        session = self._session
        if session is None:
            return True
        # Neither a newcomer nor a stored state could have the gradient that is accumulating.
        if session.accumulation.is_pending and self._replica.loop_position is self._yielded_at:
            return not self._replica.loop_position.is_over
        while not (self._is_met or self._is_over() or session.is_stopping):
            state = session.meet()
            self._is_met = state is None
            if state is not None:
                self._load(state)
                self._state = state if self.is_behind else None
                if not self.is_behind:
                    session.step_may_begin()
        self.was_stopped = session.is_stopping
        return not (self._is_over() or self.was_stopped)

    def _is_over(self) -> bool:
        return self.is_behind or self._replica.loop_position.is_over

    def _load(self, state: Mapping[str, Any]) -> None:
        assert self._session is not None
        self._session.load(state, self._loop_count)

    def _open(self, loader: Iterable[Any], position: LoopPosition) -> tuple[Iterator[Any], Any]:
        """Returns an epoch's batches from a position on, and its first batch if that is skipped."""
        if self._session is None:
            return iter(loader), _END
        replica = self._replica
        inner = unwrapped_loader(loader)
        # Workers that persist draw their seed only for a loader's first epoch.
        has_workers = has_persistent_workers(inner)
        current_rng = replica.rng()
        if not position.epoch_rng:  # The epoch is new: record how it begins, for later machines.
            generator_states = [generator.get_state() for generator in self._generators]
            position.epoch_rng = current_rng | {
                "loader": generator_states,
                "has workers": has_workers,
            }
            return iter(loader), _END
        # Repeat the run's epoch: with the same workers and RNG state, up to the same batch.
        if position.epoch_rng["has workers"] and not has_workers:
            iter(inner)  # Starts the workers.
        elif has_workers and not position.epoch_rng["has workers"]:
            end_persistent_workers(inner)
        replica.set_rng(position.epoch_rng)
        self._set_generators(position.epoch_rng["loader"])
        batches = iter(loader)
        if not (position.index or position.is_over):
            return batches, _END
        first_batch = next(batches, _END)
        if (
            position.first_data
            and first_batch is not _END
            and checksum_of_data(first_batch) != position.first_data[0]
        ):
            log_warning("partial-resume", OTHER_ORDER)
        if position.is_over:
            self._set_generators(position.loader_rng)
            batches = iter(())
        for _ in islice(batches, max(0, position.index - 1)):  # `first_batch` is already read.
            self._session.tracker.shows_life()
        replica.set_rng(current_rng)
        return batches, first_batch

    def _set_generators(self, states: Iterable[torch.Tensor]) -> None:
        for generator, state in zip(self._generators, states, strict=False):
            generator.set_state(state)


def _loader_generators(loader: Any) -> list[torch.Generator]:
    holders = loader, getattr(loader, "sampler", None)
    generators = (getattr(holder, "generator", None) for holder in holders)
    return [generator for generator in generators if isinstance(generator, torch.Generator)]
