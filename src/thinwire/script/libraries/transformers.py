"""Patches Hugging Face's `Trainer`."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from functools import partial, wraps
from math import ceil, inf, isnan
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

from torch.utils.data import DataLoader

from thinwire.base.command import command_options
from thinwire.base.private_apis.trl import set_token_count, token_count, waiting_metrics
from thinwire.script.libraries.torch import (
    after_init,
    follower,
    get_step_counter,
    joined_world,
    machine_data,
    newest_rounds,
)

if TYPE_CHECKING:
    from thinwire.script.libraries.windows.transformers import TrainerWindows
    from thinwire.trainers.follow import Skipper
    from thinwire.trainers.huggingface.pace import Pace


def install(module: Any) -> None:
    """Gives each `Trainer` a callback; in DDP mode, only a trainer that would use DDP."""
    after_init(module.Trainer, _plug_into)


def _plug_into(trainer: Any) -> None:
    from thinwire.trainers.huggingface.callback import plug_into

    if command_options().get("join"):
        from thinwire.script.libraries.trainer_evaluation import evaluation_loop

        trainer.add_callback(JoinedCallback(trainer))
        for name in ("get_train_dataloader", "get_eval_dataloader", "get_test_dataloader"):
            # The instance is patched, not the class, since many subclasses override these methods.
            setattr(trainer, name, partial(_get_dataloader, trainer, name))
        trainer.evaluation_loop = partial(evaluation_loop, trainer)
    else:
        plug_into(trainer)


def _get_dataloader(trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    """Calls the trainer's method `name`, and records whether its loader is for training."""
    loader = getattr(type(trainer), name)(trainer, *args, **kwargs)
    base_loader = getattr(loader, "base_dataloader", loader)
    if isinstance(base_loader, DataLoader):
        roles = machine_data().roles
        is_training = name == "get_train_dataloader"
        batches_per_step = trainer.args.gradient_accumulation_steps if is_training else 0
        roles.declare(roles.of(base_loader), batches_per_step)
        roles.of(base_loader).set_group_size(getattr(trainer, "num_generations", None) or 1)
        if is_training:
            from thinwire.script.libraries.windows.transformers import loop_of

            machine_data().loops.declare(loop_of(trainer))
    return loader


class _TokensAt(NamedTuple):
    """TRL's count of tokens after so many steps."""

    step: int
    tokens: int


class JoinedCallback:
    """Skips the steps that a machine has missed, logs its traffic, and runs a final round."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._undo = ExitStack()
        self._pace: Pace | None = None
        self._skipper: Skipper | None = None
        self._steps_of_epoch = 0.0
        self._batches_of_epoch = 0
        self._has_skipped = False
        self._last_log = _TokensAt(0, 0)
        self._windows: TrainerWindows | None = None

    def __getattr__(self, name: str) -> Any:
        # The trainer calls every event on every callback, and this is not a `TrainerCallback`.
        if name.startswith("on_"):
            return lambda *_, **__: None
        raise AttributeError(name)

    def on_train_begin(self, args: Any, state: Any, *_: Any, **event_args: Any) -> None:
        """Claims the checkpoint folder, and wraps the trainer's `training_step` and `log`."""
        from thinwire.script.join_mode.watch.fit import Fit
        from thinwire.script.libraries.trainer_state import HuggingFaceState
        from thinwire.trainers.huggingface.callback import logged_figures
        from thinwire.trainers.patch import replaced
        from thinwire.trainers.rank_state import own_folder

        self._undo.close()
        self._pace = None
        original_step = self._trainer.training_step
        original_log = self._trainer.log
        if args.should_save and args.save_strategy != "no":
            name = f"machine {command_options()['join']['machine']}"
            self._undo.enter_context(own_folder(args.output_dir, name, "output_dir"))

        @wraps(original_step)
        def patched_step(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            # Every forward pass of a training step must use the local model, not the global one.
            follower().evaluation.rest()
            for rounds in follower().rounds:
                for callback in rounds.on_training_pass:
                    callback(inputs)
            tokens_before = token_count(self._trainer)
            loss = original_step(model, inputs, *args, **kwargs)
            if new_tokens := token_count(self._trainer) - tokens_before:
                # TRL has seen only this part. The next log replaces this estimate.
                fraction = machine_data().splitter.part.fraction or 1.0
                set_token_count(self._trainer, tokens_before + round(new_tokens / fraction))
            return loss

        @wraps(original_log)
        def patched_log(logs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
            if "loss" in logs:  # Only one machine may log anything else.
                self._share_metrics(state.global_step)
            rounds = newest_rounds()
            if rounds is not None:
                logs |= logged_figures(rounds)
            return original_log(logs, *args, **kwargs)

        self._undo.enter_context(replaced(self._trainer, "training_step", patched_step))
        self._undo.enter_context(replaced(self._trainer, "log", patched_log))
        self._split_steps(event_args.get("train_dataloader"))
        fit = Fit(
            state=HuggingFaceState(self._trainer),
            last_step=state.max_steps,
            counts_epochs=args.max_steps <= 0,
            can_skip=self._windows is not None,
        )
        machine_data().activity.on_fit_begin(fit)
        if not self._trainer.is_deepspeed_enabled:  # DeepSpeed keeps thinwire's state elsewhere.
            joined_world().trainer_resumes(state.global_step)

    def _share_metrics(self, step: int) -> None:
        """Makes the metrics that TRL is about to log cover whole steps."""
        trainer = self._trainer
        splitter = machine_data().splitter
        waiting = waiting_metrics(trainer)
        if not waiting:
            return
        last = self._last_log
        # A machine that has joined since the last log has counted other steps.
        new_tokens = f"tokens since step {last.step}"
        means = {name: fmean(values) for name, values in waiting.items() if values}
        means = {name: mean for name, mean in means.items() if not isnan(mean)}  # TRL skips NaNs.
        means[new_tokens] = token_count(trainer) - last.tokens
        if splitter.shares_losses:
            means |= splitter.whole_metrics(means)
        tokens = last.tokens + round(means.pop(new_tokens))
        waiting |= {name: [mean] for name, mean in means.items()}
        if tokens:
            set_token_count(trainer, tokens)
        self._last_log = _TokensAt(step, tokens)

    def _split_steps(self, loader: Any) -> None:
        """Decides whether this training splits its steps, and if so creates its `TrainerWindows`.

        `loader` is the trainer's training loader, which Accelerate may have wrapped.
        """
        from thinwire.script.libraries.windows.transformers import TrainerWindows

        data = machine_data()
        self._windows = None
        self._steps_of_epoch = 0.0
        self._batches_of_epoch = 0
        self._has_skipped = False
        prepared = loader
        loader = getattr(loader, "base_dataloader", loader)
        if isinstance(loader, DataLoader):
            role = data.roles.of(loader)
            if data.division.train_on(role) and hasattr(self._trainer, "get_batch_samples"):
                steps_of_epoch = inf
                with suppress(TypeError):  # A stream may have no length.
                    window = self._trainer.args.gradient_accumulation_steps
                    self._batches_of_epoch = len(prepared)
                    steps_of_epoch = ceil(self._batches_of_epoch / window)
                windows = TrainerWindows(self._trainer, data, role, steps_of_epoch, self._undo)
                self._windows = windows
                self._steps_of_epoch = inf if windows.fast_forwards_epochs else steps_of_epoch

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        """Tells the `TrainerWindows` that an epoch begins, if the run splits its steps."""
        if self._windows is not None:
            self._windows.epoch_begins()

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Advances the trainer's step counter to the run's step."""
        from thinwire.trainers.follow import StepSkipper
        from thinwire.trainers.huggingface.pace import Pace

        self._skipper = skipper = joined_world().skipper(self._skipper, self._steps_of_epoch)
        if skipper is None:
            return
        if self._pace is None or self._pace.skipper is not skipper:
            self._pace = Pace(self._trainer, skipper)
        rounds = newest_rounds()
        if isinstance(skipper, StepSkipper):
            get_step_counter(rounds).set_skipper_scale(skipper, state.max_steps)
        step_before = state.global_step
        # The trainer has not yet counted the step that it has just taken.
        self._pace.skip(control, taken=1)
        if self._windows is not None and state.global_step > step_before:
            self._has_skipped = True
            self._windows.skipped += state.global_step - step_before
            # Actions that were due during a missed round still run, as does the run's last save.
            is_arrival = not (
                isinstance(skipper, StepSkipper) and machine_data().division.is_member
            )
            self._windows.is_on_way = is_arrival and state.global_step + 1 < state.max_steps
        if rounds is not None:
            scale = get_step_counter(rounds).scale or 1
            rounds.script_steps = ceil((state.global_step + 1) * scale)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Runs the final round before the last evaluation and checkpoint."""
        if self._pace is not None:
            self._pace.set_rate()
        if self._has_skipped and self._batches_of_epoch:
            # The trainer counts only the batches that it has read itself.
            window = args.gradient_accumulation_steps
            epochs, steps = divmod(state.global_step, ceil(self._batches_of_epoch / window))
            state.epoch = epochs + steps * window / self._batches_of_epoch
        if state.global_step >= state.max_steps:
            follower().sync()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Ends training with the same model on all machines."""
        follower().finish()
        machine_data().activity.on_fit_end()
        self._windows = None
        self._undo.close()
