"""When a snapshot is taken: at which step the next is due, and whether that step is complete."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from thinwire.algorithm.fragments import steps_to
from thinwire.base.arguments import whole
from thinwire.base.schedules import H_at, Timed
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD


class Default(int):
    """A default number; `is` distinguishes it from the same number given by the program."""


ROUNDS = Default(50)
FARTHEST = 100_000
"""How many rounds to look ahead for the step of the next snapshot; this takes some 50 ms."""


@dataclass(frozen=True)
class RoundEnd:
    """The end of a round, where a snapshot may be due.

    Args:
        count: rounds done; local steps if workers send at times of their own (`Asynchronous`).
        step: local steps done.
    """

    count: int
    step: int


@dataclass(frozen=True)
class Interval:
    """The distance from one snapshot to the next, in rounds or in local steps.

    Args:
        rounds: rounds between snapshots; None if `steps` is given.
        steps: local steps between snapshots, or None. Each snapshot is written at the end of the
            round that reaches its step, since another number of workers can resume only from there.
    """

    rounds: int | None
    steps: int | None

    @staticmethod
    def given(every: int, every_steps: int | None) -> Interval:
        """Returns the interval for the arguments that a program gives.

        Raises:
            ConfigError: both are given, or one is not a whole number of at least 1.

        Example:
            >>> Interval.given(ROUNDS, 400)
            Interval(rounds=None, steps=400)
        """
        for name, value in (("every", every), ("every_steps", every_steps)):
            if value is not None:
                whole("Snapshots", name, value, 1, 1 << 40)
        if every_steps is None:
            return Interval(int(every), None)
        if every is not ROUNDS:
            raise ConfigError(
                f"Snapshots: every={every} and every_steps={every_steps} are both given. every "
                "counts rounds, and every_steps counts local steps: give one of them"
            )
        return Interval(None, every_steps)

    def __str__(self) -> str:
        return f"{self.steps} steps" if self.rounds is None else f"{self.rounds} rounds"

    def is_over(self, last: RoundEnd, now: RoundEnd) -> bool:
        """Returns whether a snapshot is due at the end of a round.

        Args:
            last: the end of the previous round.
            now: the end of this round.
        """
        if self.steps is not None:
            return now.step // self.steps > last.step // self.steps
        assert self.rounds is not None
        return now.count // self.rounds > last.count // self.rounds

    def next_step(self, last: RoundEnd, optimizer: LocalSGD) -> int | None:
        """Returns the step after which the next snapshot is due, if that is known already.

        Args:
            last: the end of the last round.
            optimizer: its H gives the length of rounds.

        Returns:
            The step, or None: H or `late` is "auto", rounds end by the clock (`Timed`), the
            program's own H fails for a later round, or the step is over `FARTHEST` rounds away.
        """
        settings = optimizer.worker.settings
        if settings.late == "auto" or settings.stages or isinstance(settings.H, Timed):
            return None
        for _ in range(FARTHEST):
            try:
                steps = steps_of_round(optimizer, last.count)
            except ConfigError:
                return None
            now = RoundEnd(last.count + 1, last.step + steps)
            if self.is_over(last, now):
                return now.step
            last = now
        return None


def last_end(optimizer: LocalSGD, step: int, local: int) -> RoundEnd:
    """Returns where the last round ended, for a run that starts or resumes.

    Args:
        optimizer: the run's optimizer.
        step: local steps done.
        local: local steps since the last round began.
    """
    if optimizer.exchange.sync_mode == "scheduled":
        return RoundEnd(step, step)
    runner = optimizer.runner
    ended, count = step - local, optimizer.round
    # With `late`, a round ends that many steps after it began, and more rounds may be on their way.
    ended += optimizer.worker.settings.late_at(max(0, count - 1))
    for round in range(count, runner.begun):
        ended -= steps_of_round(optimizer, round)
    return RoundEnd(count, ended)


def steps_of_round(optimizer: LocalSGD, round: int) -> int:
    """Returns the local steps between the end of the previous round and the end of this one."""
    if optimizer.exchange.sync_mode == "scheduled":
        return 1
    parts = optimizer.worker.settings.fragments
    return steps_to(round, H_at(optimizer.H, round // parts), parts)


# Finds out whether a run is between two steps: only there is a snapshot of it correct.


class WholeSteps:
    """Notices when the program starts a step, and whether it has called `after_step` since.

    Args:
        optimizer: the run's optimizer.
    """

    def __init__(self, optimizer: LocalSGD) -> None:
        self._optimizer, self._round = optimizer, optimizer.round
        # The hook refers to the list only: with the optimizer it would keep a finished run in
        # memory.
        self._open: list[bool] = []
        hook = partial(_begin, self._open)
        self._hook = optimizer.inner.register_step_pre_hook(hook)

    def ended(self) -> None:
        """Notes that the step is complete."""
        self._open.clear()
        self._round = self._optimizer.round

    @property
    def is_amid(self) -> bool:
        """Whether a step has begun and is not complete."""
        return bool(self._open)

    def problem(self) -> str | None:
        """Returns why a run could not resume from a snapshot taken now, or None if it could."""
        if self.is_amid:
            return "a step was started, and after_step() was not called after it"
        # A last round, by sync() or finish(), may change the model.
        if self._optimizer._agreed.model.program_wrote and self._optimizer.round == self._round:
            return (
                "the program has written other weights into the model since then. Call close() "
                "before you do that"
            )
        return None

    def forget(self) -> None:
        """Removes the hook from the inner optimizer."""
        self._hook.remove()


def _begin(
    steps: list[bool], inner: torch.optim.Optimizer, args: tuple[Any, ...], more: dict[str, Any]
) -> None:
    # torch.distributed.checkpoint steps an optimizer with a rate of 0 to have it create its state.
    if not steps and any("lr" not in group or group["lr"] != 0 for group in inner.param_groups):
        steps.append(True)
