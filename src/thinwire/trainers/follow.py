"""Keeps a trainer's step count at the run's position, in groups where workers wait for nobody.

A trainer takes its learning rate and its end from its own count. A worker that starts late, or
misses rounds, skips the steps of those rounds: it then has the others' rate, and ends with them.
"""

from __future__ import annotations

import logging
import warnings
from fractions import Fraction
from math import inf
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from thinwire.base.command import command_options
from thinwire.base.warning import log_warning
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.runtime.position import steps_of

LOG = logging.getLogger("thinwire")
ENDED: WeakKeyDictionary[Group, int] = WeakKeyDictionary()
"""For each group, the round at which the last training of this process ended in it."""


class Skipper(Protocol):
    """The interface through which a trainer's `Pace` learns how many steps to skip."""

    def behind(self, step: int, total: float) -> int:
        """Returns how many steps a trainer must skip, given its step count and its final count."""

    def end(self, total: float) -> None:
        """Notes that the training ends."""


class StepSkipper:
    """Tells a trainer how many steps to skip.

    Args:
        rounds: the `LocalSGD` that is attached to the trainer's optimizer.
        step: the trainer's count of steps.
        resumed: whether `rounds` has loaded a state, and so knows where that count was.
        anew: whether this training is a further one, and not one resumed from a checkpoint.
    """

    def __init__(self, rounds: LocalSGD, step: int, resumed: bool, anew: bool) -> None:
        self.rounds, runner = rounds, rounds.runner
        self._begins, self._usual = True, 0
        self._scale: Fraction | None = Fraction(1)
        if anew and runner.group in ENDED:
            runner.count_from(min(ENDED[runner.group], runner.run_rounds), step)
        lost = step - runner.position
        if lost <= 0:
            return
        due = steps_of(range(runner.begun, runner.begun + 1), rounds.worker)
        if lost < due and (resumed or not anew):
            # The checkpoint is from between two rounds. The next round comes when the others' does.
            runner.set_local_steps(lost)
        else:
            runner.count_from(runner.run_rounds, step)

    def follow(self, scale: Fraction | None, usual: int) -> None:
        """Sets the pace of a slower machine.

        Args:
            scale: the run's steps per step of the trainer's count; None if that is not known yet.
            usual: skips of up to this many steps at a time are not logged.
        """
        self._scale, self._usual = scale, usual

    def behind(self, step: int, total: float) -> int:
        """Returns the steps that a trainer must skip, and logs them.

        Args:
            step: the trainer's count of steps.
            total: the count at which it ends.
        """
        if self._scale is None:
            return 0
        position, name = self.rounds.position // self._scale, self.rounds.runner.group.name
        skipped = int(max(0, min(position, total) - step))
        begins, self._begins = self._begins, False
        if skipped and position >= total and begins:
            log_warning(
                "old-run",
                "%s: the run is at step %d already, and this training ends at step %d: it takes no "
                "step, and ends with the run's model. To train further, ask for more steps%s",
                name, position, total, ", or give follow=False" * ("join" not in command_options()),
            )  # fmt: skip
        elif skipped > self._usual and self.rounds.worker.site.rank == 0:
            LOG.info("%s: skips from step %d to %d, where the run is", name, step, step + skipped)
        return skipped

    def end(self, total: float) -> None:
        """Notes where a further training in this group begins; the run may be past it already."""
        runner = self.rounds.runner
        round, over = runner.run_rounds, runner.position - total
        while round and (over := over - steps_of(range(round - 1, round), runner.worker)) >= 0:
            round -= 1
        ENDED[runner.group] = round


def skipper_of(rounds: LocalSGD, step: int, resumed: bool, anew: bool) -> StepSkipper | None:
    """Returns a `StepSkipper`; None if no worker can miss a round."""
    members = rounds.worker.members
    return (
        None if members.fixed or not members.has_peers else StepSkipper(rounds, step, resumed, anew)
    )


def advance(scheduler: Any, steps: int, spare: int = 0) -> None:
    """Steps a learning-rate scheduler `steps` times, unless it follows a metric.

    Args:
        scheduler: any of `torch.optim.lr_scheduler`.
        steps: the number of steps to take.
        spare: steps that the program will take after these, also at the schedule's end.
    """
    if hasattr(scheduler, "patience"):
        return
    # OneCycleLR raises an error after its last step.
    left = getattr(scheduler, "total_steps", inf) - getattr(scheduler, "last_epoch", 0)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
        for _ in range(int(min(steps, left - spare))):
            scheduler.step()
