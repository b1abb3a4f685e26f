"""Lets each of a machine's several ranks query the other parts of a synchronous step.

They ask for the loss and its divisors, or for the outputs of a step that is split at the model.

A *part* is one machine's portion of a split step. Each query is an all-gather of *notes*, which are
short lists of numbers, through the run's store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property

from thinwire.base.system import REAL
from thinwire.base.warning import warn_once
from thinwire.coordination.membership.waits import OFFLINE_AFTER
from thinwire.coordination.store.calls import unless_stopped
from thinwire.coordination.store.driver import Driver
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry
from thinwire.script.join_mode.process.machine import own_identity, own_ranks
from thinwire.script.join_mode.process.store import open_driver
from thinwire.script.join_mode.split.other_parts import Collect, WayOfLosses
from thinwire.sync.group.notes import Notes
from thinwire.sync.group.stored_notes import NOTES, NoteFolder, Turn
from thinwire.transport.listener.messages import Follow

MIN_TIMEOUT = 30.0
"""A rank waits this many seconds for a note, plus twice the time since its previous part began."""
LOSS_NOT_RECEIVED = (
    "machine %d has not sent its part of the loss in time, so the others go on without it until it "
    "has caught up. Decisions based on the training loss may then differ between machines"
)


class RankQuestions:
    """Lets the splitter's queries go through the run's store.

    Args:
        registry: the optimizers of this process.
        leave_out: is told how long each query has taken.
    """

    def __init__(self, registry: OptimizerRegistry, leave_out: Callable[[float], None]) -> None:
        self._registry = registry
        self._leave_out = leave_out
        self._data = registry.data
        self._active_machines: list[int] = []
        self._notes = Notes(registry.data.machine)
        began_at = registry.data.splitter.began_at
        self._part_start_times = deque([began_at or REAL.monotonic()], maxlen=2)
        self._step_of_outputs: Turn | None = None

    def part_begins(self) -> None:
        """Runs before the script gets a part for which it may query the other machines."""
        self._part_start_times.append(REAL.monotonic())
        splitter = self._data.splitter
        plan = self._data.step_sampler.valid_plan(splitter.part.plan)
        has_others = len(plan.members) > 1 and not self._data.step_sampler.skims
        self._active_machines = plan.active_machines
        group = (*plan.active_machines, plan.members) if has_others else ()
        losses: WayOfLosses = "by notes" if len(plan.active_machines) > 1 else "in frames"
        self._data.other_parts.follow(group, self._swap, losses, self._post_bytes)

    @cached_property
    def _folder(self) -> NoteFolder:
        channel = launcher_channel()
        assert channel is not None
        return NoteFolder(own_identity(), own_ranks()[0], channel.view)

    @cached_property
    def _driver(self) -> Driver:
        ahead = 2 * self._data.machines * own_ranks()[1]
        driver = open_driver(follow=Follow((NOTES,), (NOTES,), ahead))
        driver.offline_after = OFFLINE_AFTER
        driver.has_joined = True
        return driver

    def _swap(self, topic: str, numbers: Sequence[float]) -> list[list[float]]:
        """Sends this rank's numbers on a topic, waits for the other parts, and returns the rows."""
        return self._notes.swap(self._step(), topic, numbers, self._all_gather)

    def _post_bytes(self, note: bytes) -> Collect:
        """Sends this rank's outputs of a model, and waits for those of the other machines."""
        # A script without a loader has no parts, so its first note stands for the step's start.
        if (step := self._step()) != self._step_of_outputs:
            self._step_of_outputs = step
            self.part_begins()
        notes = self._all_gather(note) if self._data.other_parts.group else {}
        return lambda: notes

    def _step(self) -> Turn:
        return Turn(max(self._registry.numbers, default=0), self._registry.script_steps())

    def _all_gather(self, note: bytes) -> dict[int, bytes]:
        start_time = REAL.monotonic()
        # A slower machine also evaluates and saves for longer.
        timeout = MIN_TIMEOUT + 2 * (start_time - self._part_start_times[0])
        gathering = self._folder.all_gather(self._step(), self._active_machines, note, timeout)
        notes = self._driver.drive(unless_stopped(gathering)) or {}
        self._leave_out(REAL.monotonic() - start_time)
        if self._folder.missed and own_ranks()[0] == 0:
            warn_once("machines-differ", LOSS_NOT_RECEIVED % min(self._folder.missed))
        return notes
