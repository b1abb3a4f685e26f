"""The patches of Lightning's `Trainer`."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from math import ceil
from typing import TYPE_CHECKING, Any

import torch

from thinwire.base.command import command_options
from thinwire.internals.lightning import loops_of
from thinwire.script.libraries.torch import (
    Call,
    after_init,
    follower,
    machine_data,
    pace_of,
    patch,
)

if TYPE_CHECKING:
    from thinwire.trainers.lightning.pace import Pace


def install(module: Any) -> None:
    """Gives each `Trainer` a `ThinwireStrategy` in place of DDP's, or under `--join` a callback."""
    after_init(module.Trainer, _plug_into)
    if command_options().get("join"):
        # Now, since the processes that "ddp_spawn" starts make no trainer of their own.
        _patch_loops(*loops_of(import_module(module.Trainer.__module__)))


def _plug_into(trainer: Any) -> None:
    if command_options().get("join"):
        package = type(trainer.fit_loop).__module__.partition(".loops.")[0]
        trainer.callbacks.insert(0, _callback(import_module(package).Callback))
    else:
        from thinwire.trainers.lightning import plug_into

        plug_into(trainer)


@cache
def _patch_loops(fit: Any, evaluation: Any) -> None:
    # Lightning reads no more batches of an evaluation than it has counted here.
    evaluation.setup_data = torch.no_grad()(evaluation.setup_data)

    # The loaders that it counts or starts here are the ones that train.
    @patch(fit, "setup_data")
    def setup_data(set_up: Call, loop: Any) -> None:
        roles = machine_data().roles
        roles.declaring = loop.trainer.accumulate_grad_batches
        try:
            set_up(loop)
        finally:
            roles.declaring = 0


class JoinedCallback:
    """Skips the steps that a machine has missed, and ends with a round."""

    _pace: Pace | None = None

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Notes what the fit counts."""
        machine_data().counts_epochs = trainer.max_steps == -1

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Begins to compare the trainer's step with the run's, once there are rounds."""
        from thinwire.trainers.follow import StepSkipper
        from thinwire.trainers.lightning.pace import Pace

        # Lightning counts the steps of several optimizers together, and the run those of each.
        for rounds in follower().rounds[-1:] if len(trainer.optimizers) == 1 else ():
            if self._pace is None:
                self._pace = Pace(trainer, StepSkipper(rounds, 0, False, False))
            elif self._pace.skipper.rounds is not rounds:
                self._pace.skipper = StepSkipper(rounds, 0, False, False)

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Moves to the run's step, and runs the last round before the last validation."""
        for rounds in follower().rounds[-1:]:
            if self._pace is not None and self._pace.skipper.rounds is rounds:
                pace = pace_of(rounds)
                pace.lead(self._pace.skipper, self._pace.total)
                before = trainer.global_step
                self._pace.skip()
                rounds.taken += trainer.global_step - before
                if (pace.scale or 1) != 1:
                    rounds.taken = ceil(trainer.global_step * (pace.scale or 1))
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        # A fit that has skipped steps ends in an earlier epoch.
        is_last = self._pace is not None and self._pace.has_reached_end
        if (
            is_last
            or trainer.global_step == trainer.max_steps
            or (last_epoch and trainer.is_last_batch)
        ):
            follower().sync()
        keepers: list[Any] = [rounds.state_keeper for rounds in follower().rounds]
        ends = [each.front.step for each in keepers if each.run_has_ended and each.front]
        trainer.should_stop |= bool(ends) and trainer.estimated_stepping_batches <= min(ends)

    def on_train_end(self, *_: Any) -> None:
        """Ends training with one model on all machines."""
        follower().finish()
        if self._pace is not None:
            self._pace.end()
        self._pace = None

    def __reduce__(self) -> tuple[Any, ...]:
        # Its class is made for one of Lightning's two packages, and "ddp_spawn" pickles it.
        return _callback, (type(self).__bases__[-1],)


def _callback(base: type) -> Any:
    return type("ThinwireCallback", (JoinedCallback, base), {})()
