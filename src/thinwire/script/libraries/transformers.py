"""The patches of Hugging Face's `Trainer`."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial, wraps
from math import ceil
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from thinwire.base.command import command_options
from thinwire.script.libraries.torch import after_init, follower, machine_data, pace_of

if TYPE_CHECKING:
    from thinwire.trainers.huggingface.pace import Pace


def install(module: Any) -> None:
    """Gives each `Trainer` a callback; behind the prefix only one that would use DDP."""
    after_init(module.Trainer, _plug_into)


def _plug_into(trainer: Any) -> None:
    from thinwire.trainers.huggingface.callback import plug_into

    if command_options().get("join"):
        trainer.add_callback(JoinedCallback(trainer))
        for name in ("get_train_dataloader", "get_eval_dataloader", "get_test_dataloader"):
            # On the object, since many subclasses have methods of their own.
            setattr(trainer, name, partial(_declared_loader, trainer, name))
    else:
        plug_into(trainer)


def _declared_loader(trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    """Returns one of the trainer's loaders, and tells the machine whether it trains."""
    loader = getattr(type(trainer), name)(trainer, *args, **kwargs)
    if isinstance(inside := getattr(loader, "base_dataloader", loader), DataLoader):
        roles, trains = machine_data().roles, name == "get_train_dataloader"
        roles.declare(roles.of(inside), trains * trainer.args.gradient_accumulation_steps)
    return loader


class JoinedCallback:
    """Skips the steps that a machine has missed, logs its bytes, and ends with a round."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._undo = trainer, ExitStack()
        self._pace: Pace | None = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("on_"):
            return lambda *_, **__: None
        raise AttributeError(name)

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        """Claims the folder of checkpoints, and wraps the trainer's step and its log."""
        from thinwire.trainers.huggingface.callback import logged_figures
        from thinwire.trainers.patch import replaced
        from thinwire.trainers.rank_state import own_folder

        self._undo.close()
        machine_data().counts_epochs = args.max_steps <= 0
        self._pace, step, log = None, self._trainer.training_step, self._trainer.log
        if args.should_save and args.save_strategy != "no":
            name = f"machine {command_options()['join']['machine']}"
            self._undo.enter_context(own_folder(args.output_dir, name, "output_dir"))

        @wraps(step)
        def trains(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            follower().evaluation.rest()  # Every pass of a step sees the weights that train.
            for call in (c for rounds in follower().rounds for c in rounds.on_training_pass):
                call(inputs)
            return step(model, inputs, *args, **kwargs)

        @wraps(log)
        def logs(figures: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
            for rounds in follower().rounds[-1:]:
                figures |= logged_figures(rounds)
            return log(figures, *args, **kwargs)

        self._undo.enter_context(replaced(self._trainer, "training_step", trains))
        self._undo.enter_context(replaced(self._trainer, "log", logs))

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Moves the trainer's count of steps to the run's."""
        from thinwire.trainers.follow import StepSkipper
        from thinwire.trainers.huggingface.pace import Pace

        for rounds in follower().rounds[-1:]:
            if self._pace is None or self._pace.skipper.rounds is not rounds:
                self._pace = Pace(self._trainer, StepSkipper(rounds, 0, False, False))
            pace_of(rounds).lead(self._pace.skipper, state.max_steps)
            self._pace.skip(control, taken=1)
            rounds.taken = ceil((state.global_step + 1) * (pace_of(rounds).scale or 1))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Runs the last round before the last evaluation and checkpoint."""
        if self._pace is not None:
            self._pace.set_rate()
        if state.global_step >= state.max_steps:
            follower().sync()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Ends training with one model on all machines."""
        follower().finish()
        self._undo.close()
