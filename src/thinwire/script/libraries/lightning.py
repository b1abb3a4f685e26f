"""Patches Lightning's `Trainer`."""

from __future__ import annotations

from contextlib import ExitStack
from functools import cache, partial, wraps
from importlib import import_module
from math import ceil, inf
from typing import TYPE_CHECKING, Any

import torch

from thinwire.base.command import command_options
from thinwire.base.private_apis.lightning import loops_of
from thinwire.script.libraries.torch import (
    Call,
    after_init,
    follower,
    get_step_counter,
    joined_world,
    machine_data,
    newest_rounds,
    patch,
)

if TYPE_CHECKING:
    from thinwire.script.join_mode.watch.roles import LoaderRole
    from thinwire.script.libraries.windows.lightning import FitWindows
    from thinwire.trainers.follow import Skipper
    from thinwire.trainers.lightning.pace import Pace


def install(module: Any) -> None:
    """Gives each `Trainer` a `ThinwireStrategy` in DDP mode, or a callback in join mode."""
    after_init(module.Trainer, _plug_into)
    if command_options().get("join"):
        # This cannot wait for a `Trainer`: the processes that "ddp_spawn" starts construct none.
        _patch_loops(*loops_of(import_module(module.Trainer.__module__)))
        _patch_metrics(module.Trainer)


def span_machines(module: Any, machines: int, ranks: int) -> None:
    """Makes each `Trainer` use all ranks of a job, which its script cannot know of."""

    @patch(module.Trainer, "__init__")
    def init(original: Call, trainer: Any, /, **kwargs: Any) -> None:
        if kwargs.get("strategy", "auto") == "auto":
            kwargs["strategy"] = "ddp"
        original(trainer, **{**kwargs, "num_nodes": machines, "devices": ranks})


@cache
def _patch_metrics(trainer_class: Any) -> None:
    """Gives callbacks and schedulers the metrics of whole steps, so that all machines agree."""
    original_getter = trainer_class.callback_metrics.fget

    def callback_metrics(trainer: Any) -> Any:
        metrics = original_getter(trainer)
        splitter = machine_data().splitter
        if machine_data().activity.fit is not None and splitter.shares_losses:
            scalars = {name: float(value) for name, value in metrics.items() if _is_scalar(value)}
            means = splitter.whole_metrics(scalars)
            for name, mean in means.items():
                metrics[name] = torch.full_like(metrics[name], mean)
        return metrics

    trainer_class.callback_metrics = property(wraps(original_getter)(callback_metrics))


def _is_scalar(metric: Any) -> bool:
    is_plain = type(metric) is torch.Tensor and not metric.requires_grad
    return is_plain and metric.numel() == 1 and metric.is_floating_point()


def _plug_into(trainer: Any) -> None:
    if command_options().get("join"):
        package = type(trainer.fit_loop).__module__.partition(".loops.")[0]
        trainer.callbacks.insert(0, _callback(import_module(package).Callback))
    else:
        from thinwire.trainers.lightning import plug_into

        plug_into(trainer)


@cache
def _patch_loops(fit_loop: Any, evaluation_loop: Any) -> None:
    # Lightning evaluates on no more batches than it counts here. Under `no_grad`, a loader reports
    # its unsharded length.
    evaluation_loop.setup_data = torch.no_grad()(evaluation_loop.setup_data)

    # The loaders whose length or iterator Lightning takes here are the training loaders.
    @patch(fit_loop, "setup_data")
    def setup_data(original: Call, loop: Any) -> None:
        from thinwire.script.libraries.windows.lightning import loop_of

        # A schedule may change the accumulation during a fit, but not how its steps are split.
        if machine_data().activity.fit is None:
            machine_data().loops.declare(loop_of(loop.trainer))
        with machine_data().roles.declaring(loop.trainer.accumulate_grad_batches):
            _set_up_shard(original, loop)


def _set_up_shard(setup_data: Call, loop: Any) -> None:
    """Sets up a fit's data. A shard shorter than `val_check_interval` validates once per epoch."""
    trainer = loop.trainer
    interval = trainer.val_check_interval
    counts_in_epochs = isinstance(interval, int) and trainer.check_val_every_n_epoch is not None
    if not (counts_in_epochs and machine_data().division.sharding_enabled):
        setup_data(loop)
        return
    trainer.val_check_interval = 1  # Lightning rejects an interval that is longer than the epoch.
    try:
        setup_data(loop)
    finally:
        trainer.val_check_interval = interval
    trainer.val_check_batch = min(interval, max(1, loop.max_batches))


class JoinedCallback:
    """Skips missed steps, lets averages follow the global model, and ends with one model."""

    def __init__(self) -> None:
        self._pace: Pace | None = None
        self._skipper: Skipper | None = None
        self._windows: FitWindows | None = None
        self._follow_averages: Call = lambda: None
        self._undo = ExitStack()

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Records the fit's step limit, and wraps its weight averages and its strategy."""
        from thinwire.script.join_mode.watch.fit import Fit
        from thinwire.script.libraries.trainer_state import LightningState
        from thinwire.trainers.lightning.averages import Averages, step_unless_only_looking
        from thinwire.trainers.lightning.pace import last_step
        from thinwire.trainers.patch import replaced

        self._undo.close()
        self._pace = None
        role = machine_data().roles.newest_declared
        _end_trials(module)
        self._split_steps(trainer, role)
        fit = Fit(
            state=LightningState(trainer),
            last_step=int(last) if (last := last_step(trainer)) < inf else 0,
            counts_epochs=trainer.max_steps == -1,
            can_skip=self._windows is not None and len(trainer.optimizers) == 1,
        )
        machine_data().activity.on_fit_begin(fit)
        if trainer.ckpt_path:
            joined_world().trainer_resumes(trainer.global_step)
        averages = Averages()
        self._follow_averages = partial(
            averages.follow, follower().rounds, module, trainer.callbacks
        )
        self._follow_averages()
        self._undo.callback(averages.release)
        strategy = trainer.strategy
        step = partial(step_unless_only_looking, trainer, strategy.optimizer_step)
        self._undo.enter_context(replaced(strategy, "optimizer_step", step))

    def _split_steps(self, trainer: Any, role: LoaderRole | None) -> None:
        from thinwire.script.libraries.windows.lightning import FitWindows, owns_window

        data = machine_data()
        self._windows = None
        if role is not None and data.division.wants_split:
            # The end of a tuner's trials has cleared the loader's declared role.
            data.roles.declare(role, role.accumulates)
            if data.division.train_on(role) and owns_window(trainer):
                self._windows = FitWindows(trainer, data, role, self._undo)

    def on_train_batch_start(self, trainer: Any, _module: Any, _batch: Any, index: int) -> None:
        """Starts to compare the trainer's step with the run's, once the optimizer has rounds."""
        from thinwire.trainers.lightning.pace import only_looks

        if index == 0:
            self._follow_averages()  # A callback may create its average when training starts.
            if only_looks(trainer):  # SWA has put its average into the model.
                _run_last_rounds()
        # Lightning adds up the steps of several optimizers, while the run counts them separately.
        if len(trainer.optimizers) != 1:
            return
        self._follow_skipper(trainer)

    def _follow_skipper(self, trainer: Any) -> None:
        from thinwire.trainers.lightning.pace import Pace

        epoch = 0.0 if self._windows is None else inf
        self._skipper = skipper = joined_world().skipper(self._skipper, epoch)
        if skipper is not None and self._pace is None:
            self._pace = Pace(trainer, skipper)
        elif skipper is not None and self._pace is not None:
            self._pace.skipper = skipper

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Skips ahead to the run's step, and runs the final round before the last validation."""
        from thinwire.trainers.lightning.pace import only_looks

        if trainer.is_last_batch and only_looks(trainer):
            # SWA has measured BatchNorm's statistics on this machine's shard.
            _run_last_rounds(written=True)
        self._skip_to_run_step(trainer)
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        # A fit that has skipped steps ends in an earlier epoch.
        has_skipped_to_end = self._pace is not None and self._pace.has_reached_end
        if (
            has_skipped_to_end
            or trainer.global_step == trainer.max_steps
            or (is_last_epoch and trainer.is_last_batch)
        ):
            follower().sync()
        # The fit stops if the run has already ended, at or after the fit's own last step.
        keepers: list[Any] = [rounds.state_keeper for rounds in follower().rounds]
        final_steps = [
            keeper.most_advanced.step
            for keeper in keepers
            if keeper.run_has_ended and keeper.most_advanced
        ]
        if final_steps and trainer.estimated_stepping_batches <= min(final_steps):
            trainer.should_stop = True

    def _skip_to_run_step(self, trainer: Any) -> None:
        """Advances the trainer past the steps that the run has taken without this machine.

        The skipped steps are also added to the rounds' step count, and to the `FitWindows` if the
        run splits its steps.
        """
        from thinwire.trainers.follow import StepSkipper

        rounds = newest_rounds()
        if len(trainer.optimizers) == 1:
            self._follow_skipper(trainer)  # The first step has revealed the run's position.
        skipper = self._skipper
        if skipper is None or self._pace is None:
            return
        if isinstance(skipper, StepSkipper):
            if skipper.rounds is not rounds:
                return
            get_step_counter(rounds).set_skipper_scale(skipper, self._pace.total)
        step_before = trainer.global_step
        self._pace.skip()
        if self._windows is not None and trainer.global_step > step_before:
            self._windows.skipped += trainer.global_step - step_before
            # Actions that were due during a missed round still run, as does the run's last save.
            is_arrival = not (
                isinstance(skipper, StepSkipper) and machine_data().division.is_member
            )
            self._windows.is_on_way = is_arrival and not self._pace.has_reached_end
        if rounds is not None:
            rounds.script_steps += trainer.global_step - step_before
            if (scale := get_step_counter(rounds).scale or 1) != 1:
                rounds.script_steps = ceil(trainer.global_step * scale)

    def on_train_end(self, trainer: Any, *_: Any) -> None:
        """Runs the last round, before other callbacks put their averages into the model."""
        from thinwire.trainers.patch import replaced

        _run_last_rounds()
        # Lightning calls the strategy after all callbacks and the module.
        end = partial(self._fit_ends, trainer.strategy.on_train_end)
        self._undo.enter_context(replaced(trainer.strategy, "on_train_end", end))

    def _fit_ends(self, strategy_hook: Call) -> None:
        """Ends training with the same model on all machines, even if a callback has written it."""
        strategy_hook()
        follower().finish()
        machine_data().activity.on_fit_end()
        if self._pace is not None:
            self._pace.end()
        self._pace = None
        self._windows = None
        self._follow_averages = lambda: None
        self._undo.close()

    def __reduce__(self) -> tuple[Any, ...]:
        # "ddp_spawn" pickles the callback, whose class is created at run time by `_callback`.
        return _callback, (type(self).__bases__[-1],)


def _run_last_rounds(written: bool = False) -> None:
    for rounds in follower().rounds:
        rounds.finish(written=written)


def _end_trials(module: Any) -> None:
    """Ends the rounds of a tuner's trials, which ran without callbacks, or of a failed fit."""
    params = set(map(id, module.parameters()))
    follower().end_plain(params)
    for rounds in list(follower().rounds):
        if any(id(p) in params for _, p in rounds.worker.named):
            follower().release(rounds, finish=True)


def _callback(base: type) -> Any:
    """Returns a `JoinedCallback` that derives from the `Callback` of either Lightning package."""
    return type("ThinwireCallback", (JoinedCallback, base), {})()
