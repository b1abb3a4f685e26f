"""What trainers can do better than a plain loop: end with a round, and stop when the run has."""

from __future__ import annotations

from contextlib import ExitStack
from functools import cache, wraps
from importlib import import_module
from typing import Any

import torch

from thinwire.base.command import command_options
from thinwire.machines.phases import Phase
from thinwire.machines.script import script
from thinwire.trainers.follow import Follower
from thinwire.trainers.huggingface.pace import Pace
from thinwire.trainers.patch import replaced
from thinwire.trainers.rank_state import own_folder


class InTrainer:
    """A callback of Hugging Face's `Trainer`, which also skips the steps that a machine has missed.

    Args:
        trainer: the trainer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._undo = trainer, ExitStack()
        self._pace: Pace | None = None
        self._phase = Phase()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("on_"):
            return lambda *_, **__: None
        raise AttributeError(name)

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        """Claims the folder of checkpoints, and lets all of a step see the weights that train."""
        self._undo.close()
        self._pace, step = None, self._trainer.training_step
        if args.should_save and args.save_strategy != "no":
            self._undo.enter_context(own_folder(args.output_dir, _name(), "output_dir"))

        @wraps(step)
        def trains(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            script().evaluation.rest()
            for rounds in script().rounds:
                rounds.trains_on(inputs)
            return step(model, inputs, *args, **kwargs)

        self._undo.enter_context(replaced(self._trainer, "training_step", trains))

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Moves the trainer's count of steps to the run's."""
        for rounds in script().rounds[-1:]:
            if self._pace is None or self._phase != rounds.phase:
                self._pace = Pace(self._trainer, Follower(rounds, 0, False, False))
                self._phase = rounds.phase
            self._pace.skip(control, taken=1)
            rounds.taken = state.global_step + 1

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Runs the last round before the last evaluation and checkpoint."""
        if self._pace is not None:
            self._pace.set_rate()
        if state.global_step >= state.max_steps:
            _sync()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Ends training with one model on all machines."""
        _finish()
        self._undo.close()


class InLightning:
    """The methods of a callback of Lightning."""

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Runs the last round before the last validation and checkpoint."""
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if trainer.global_step == trainer.max_steps or (last_epoch and trainer.is_last_batch):
            _sync()
        ends = [each.front.step for each in script().rounds if each.ended and each.front]
        trainer.should_stop |= bool(ends) and trainer.estimated_stepping_batches <= min(ends)

    def on_train_end(self, *_: Any) -> None:
        """Ends training with one model on all machines."""
        _finish()

    def __reduce__(self) -> tuple[Any, ...]:
        # Its class is made for one of Lightning's two packages, and "ddp_spawn" pickles it.
        return _in_lightning, (type(self).__bases__[-1],)


def plug_into(trainer: Any) -> None:
    """Gives a trainer of Hugging Face or of Lightning its callback."""
    if hasattr(trainer, "callback_handler"):
        trainer.add_callback(InTrainer(trainer))
        return
    package = type(trainer.fit_loop).__module__.partition(".loops.")[0]
    _count_whole(trainer.validate_loop.__class__)
    trainer.callbacks.insert(0, _in_lightning(import_module(package).Callback))


@cache
def _count_whole(loop: Any) -> None:
    """Makes Lightning count all batches of an evaluation, since it reads no more than that."""
    loop.setup_data = torch.no_grad()(loop.setup_data)


def _in_lightning(base: type) -> Any:
    return type("ThinwireCallback", (InLightning, base), {})()


def _name() -> str:
    return f"machine {command_options()['join']['machine']}"


def _sync() -> None:
    for rounds in script().rounds:
        if rounds.worker.ahead:
            rounds.sync()


def _finish() -> None:
    for rounds in list(script().rounds):
        script().release(rounds, finish=True)
