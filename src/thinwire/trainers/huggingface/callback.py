"""Rounds in Hugging Face's `Trainer`: `Trainer(..., callbacks=[ThinwireCallback(**preset)])`.

Under `torchrun` the trainer wraps the model in DistributedDataParallel by itself. `attach` stops
that wrapper from sending gradients between workers; each machine is one worker.

Between two rounds each rank's parameters hold local steps of its own. But the trainer and other
callbacks evaluate and save the global model: each rank has it already, so this takes no round, and
training then continues with exactly the same numbers. A trainer also saves, logs and evaluates
outside of callback events, so `ThinwireCallback` wraps these methods of the trainer during
training:

    training_step      evaluations outside of this method use the global model (`Evaluation`)
    evaluate, predict  use the global model from their first line on
    _save_checkpoint   saves the global model, and beside it each rank's own state (`OwnFiles`)
    log                adds rounds and bytes for TensorBoard, W&B and all others
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

from torch import nn

from thinwire.base.private_apis.transformers import (
    COUNT_TOKENS,
    SAVE_CHECKPOINT,
    SAVES_HERE,
    calling_trainer,
    check_saving,
    folder_of_checkpoints,
    resumed_checkpoint,
    savers_on_rank_0_alone,
)
from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.trainers.attach import Attached, PluggedIn, check_trainer
from thinwire.trainers.epochs import trainer_closes_epoch
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.follow import skipper_of
from thinwire.trainers.huggingface.checkpoints import OwnFiles, train_together
from thinwire.trainers.huggingface.pace import Pace
from thinwire.trainers.huggingface.traffic import (
    LocalSteps,
    keep_model_home,
    name_waits,
    what_remains,
)
from thinwire.trainers.order import reorder, reseed, share_of
from thinwire.trainers.patch import replaced
from thinwire.trainers.rank_state import own_folder, resume_rounds
from thinwire.trainers.start import check_same_steps, with_other_parameters

AVERAGES_TOKENS = "average_tokens_across_devices"


class ThinwireCallback:
    """Makes a `Trainer` take H local steps between compressed rounds.

    The trainer evaluates, saves and returns the global model. Each rank's own state is in the
    trainer's checkpoints, as `thinwire-RANK.pt`, and `resume_from_checkpoint` loads it. The
    trainer's logs show the number of rounds, and the bytes that this rank has sent.

    Args:
        reorder: in a bucket, a quorum or a hub, whether this worker reads the training data in an
            order of its own, and has its own seed for dropout; see `thinwire.own_order`.
        follow: in the same setups, whether this worker skips the steps that the run has taken
            without it, so that it has the other workers' learning rate and ends with them.
        settings: as `LocalSGD` takes them: a preset, `group`, `late`, ...; and `ranks_per_worker`,
            how many ranks are one worker, with DDP among them: by default those of a machine.

    Attributes:
        rounds: the object that `thinwire.attach` returned, from the beginning of training on.

    Example:
        >>> import thinwire as tw
        >>> rounds = ThinwireCallback(**tw.qsparse_local_sgd(H=8))
        >>> # Trainer(model, args, train_dataset=data, callbacks=[rounds]).train()
    """

    def __init__(self, *, reorder: bool = True, follow: bool = True, **settings: Any) -> None:
        self._settings, self._reorders, self._follows = settings, reorder, follow
        self._pace: Pace | None = None
        self.rounds: Attached | None = None
        self._evaluation: Evaluation | None = None
        self._files: OwnFiles | None = None
        self._to_undo = ExitStack()

    def __getattr__(self, name: str) -> Any:
        # So this has all methods of a `TrainerCallback`, whatever its version, and does not import
        # that class, which takes seconds.
        if name.startswith("on_"):
            return _nothing
        raise AttributeError(f"ThinwireCallback has no attribute {name!r}")

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Keeps rank 0 from sending its model, and every batch of a stream, to all ranks."""
        self.prepare(calling_trainer(self))

    def prepare(self, trainer: Any) -> None:
        """Sets up a trainer like `on_init_end`; call it if this callback is added afterwards."""
        train_together(trainer, self._settings.get("group"))
        # A search of hyperparameters creates new accelerators from the arguments.
        for loading in (trainer.accelerator.dataloader_config, trainer.args.accelerator_config):
            if loading.dispatch_batches is None:
                loading.dispatch_batches = False
        if self._settings.get("site") is None:
            # Inside a site DDP does its usual work, over a fast network.
            keep_model_home(trainer, self)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Attaches to the optimizer that the trainer has made.

        Raises:
            ConfigError: this version of transformers does not pass the model or the optimizer.
        """
        if missing := [name for name in ("model", "optimizer") if given.get(name) is None]:
            version = getattr(sys.modules.get("transformers"), "__version__", "of this version")
            raise ConfigError(
                f"transformers {version} passes its callbacks no {missing[0]} when training "
                "begins, and ThinwireCallback needs it; 4.46 and newer do: pip install -U "
                "transformers accelerate"
            )
        # Training that ended by an exception has not called on_train_end. This also happens when a
        # trainer looks for a batch size that fits, and starts again with the same optimizer.
        self._to_undo.close()
        trainer = calling_trainer(self)
        # Both calls must come before the first message to other workers.
        checkpoint = resumed_checkpoint(self) if state.global_step else None
        check_saving(trainer)
        share = share_of(self._settings.get("group"))
        if share is not None and args.should_save and args.save_strategy != "no":
            self._to_undo.enter_context(own_folder(args.output_dir, share.name, "output_dir"))
        check_same_steps("steps to take", state.max_steps)
        if "epoch" in (args.eval_strategy, args.save_strategy, args.logging_strategy):
            check_same_steps("batches in an epoch", _length(given.get("train_dataloader")))
        trained = with_other_parameters(given["model"], given["optimizer"])
        # Reordering and following are done below: this callback knows the data and the scheduler.
        self.rounds = PluggedIn(
            trained, given["optimizer"], reorder=False, follow=False, **self._settings
        )
        self._to_undo.callback(self.rounds.detach)
        check_trainer(self.rounds)
        if isinstance(reference := getattr(trainer, "ref_model", None), nn.Module):
            # TRL can let it follow the policy, which holds local steps between two rounds.
            self.rounds.worker.writes.frozen.add("ref_model", reference)
        self._files, anew = OwnFiles(args, state), not state.global_step
        resumed = not anew and resume_rounds(self.rounds, str(self._files.to_resume(checkpoint)))
        if not anew:
            # Now, so that a rank without a file of its own begins with a peer's state.
            self.rounds.resumer.compare_start()
        if share is not None and self._reorders:
            reorder(trainer.callback_handler.train_dataloader, share)
            reseed(share)
        self._wrap_methods(trainer)
        self._pace = None
        if self._follows and (run := skipper_of(self.rounds, state.global_step, resumed, anew)):
            self._pace = Pace(trainer, run)
            self._pace.skip(control)
            self._pace.set_rate()
            if state.global_step >= state.max_steps:
                # The trainer checks whether it must stop only after a step, or without a batch.
                control.should_training_stop = True
                self._wrap(trainer, "get_batch_samples", lambda *_, **__: ([], None))
        self.rounds.runner.expect_end(state.max_steps - state.global_step)
        if self.rounds.worker.members.is_first and args.world_size > 1:
            for traffic in what_remains(trainer, self.rounds):
                warn("extra-traffic", traffic)

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Skips the steps of the rounds that this worker has missed."""
        if self._pace is not None:
            self._pace.skip(control, taken=1)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Runs a closing round, so that the evaluation or the checkpoint after it has all steps."""
        assert self.rounds is not None
        assert self._evaluation is not None
        if self._pace is not None:
            self._pace.set_rate()
        # All ranks come here together only at the planned end. A rank that is stopped earlier, as
        # by a signal, first writes its checkpoint, and runs the last round when training ends.
        is_last = state.global_step >= state.max_steps and self.rounds.worker.ahead
        if is_last or self._closes_epoch(args, state):
            self._evaluation.put_back()
            self.rounds.sync()

    def _closes_epoch(self, args: Any, state: Any) -> bool:
        assert self.rounds is not None
        # Then `on_train_begin` has checked that the epochs of all ranks are equally long.
        reads_model = "epoch" in (args.eval_strategy, args.save_strategy)
        if not (reads_model and state.epoch and state.epoch % 1 == 0):
            return False
        return trainer_closes_epoch(self.rounds.runner, round(state.global_step / state.epoch))

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        """Adds rounds and bytes to the trainer's logs."""
        for held in (logs, state.log_history[-1] if state.log_history else None):
            if held is not None:
                self._add_rounds(held)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Ends training with one model on all ranks, and detaches from the optimizer."""
        assert self.rounds is not None
        assert self._evaluation is not None
        assert self._files is not None
        self._evaluation.put_back()
        self.rounds.finish()
        if self._pace is not None:
            self._pace.end()
        self.rounds.leave()
        self._files.remove_old(ended=True)
        self._to_undo.close()

    def _wrap_methods(self, trainer: Any) -> None:
        """Makes the trainer evaluate and save the global model, and log rounds, until it ends."""
        assert self.rounds is not None
        self._evaluation = Evaluation()
        self._evaluation.add(self.rounds, [trainer.model])
        self._to_undo.callback(self._evaluation.remove, self.rounds)
        self.rounds.traffic.way_out = (
            f"Look for gather, gather_for_metrics or all_reduce in {type(trainer).__name__}'s "
            "compute_loss and training_step, and leave out what the loss does not need"
        )
        if getattr(trainer.args, AVERAGES_TOKENS, False):
            # The trainer would count the tokens of all ranks at every step, and scale its loss for
            # gradients that are then averaged. The gradients of local steps are not averaged.
            self._to_undo.enter_context(replaced(trainer.args, AVERAGES_TOKENS, False))
        # This callback is called last, to see what others have requested at the same event. The
        # list is new, since the trainer is going through the old one right now.
        handler = trainer.callback_handler
        handler.callbacks = [*(one for one in handler.callbacks if one is not self), self]
        steps = LocalSteps(trainer, self.rounds)
        if trainer.args.world_size > 1:
            self._to_undo.enter_context(name_waits(trainer))
        self._wrap(trainer, "compute_loss", steps.compute_loss)
        self._wrap(trainer, "training_step", self._train)
        if hasattr(trainer, COUNT_TOKENS):
            self._wrap(trainer, COUNT_TOKENS, steps.count_tokens)
        for name in ("evaluate", "predict"):
            self._wrap(trainer, name, self._evaluate)
        self._wrap(trainer, SAVE_CHECKPOINT, partial(self._save, trainer))
        self._wrap(trainer, "log", self._log)
        self._evaluation.watch()

    def _wrap(self, trainer: Any, name: str, around: Callable[..., Any]) -> None:
        method = getattr(trainer, name)
        wrapped = wraps(method)(partial(around, method))
        self._to_undo.enter_context(replaced(trainer, name, wrapped))

    def _train(self, training_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self._evaluation is not None
        self._evaluation.rest()
        try:
            return training_step(*args, **kwargs)
        finally:
            self._evaluation.watch()

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self._evaluation is not None
        self._evaluation.begin()
        return evaluate(*args, **kwargs)

    def _save(self, trainer: Any, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self.rounds is not None
        assert self._files is not None
        with self.rounds.saved_model(), ExitStack() as each_node:
            for model in savers_on_rank_0_alone(trainer):
                each_node.enter_context(replaced(model, SAVES_HERE, lambda asked: asked))
            saved = save(*args, **kwargs)
        if not trainer.args.save_only_model:
            run = folder_of_checkpoints(trainer, args, kwargs)
            self._files.write(run, self.rounds, trainer.lr_scheduler)
        return saved

    def _log(self, log: Callable[..., Any], logs: Any, *args: Any, **kwargs: Any) -> Any:
        self._add_rounds(logs)
        return log(logs, *args, **kwargs)

    def _add_rounds(self, logs: dict[str, Any]) -> None:
        if self.rounds is not None:
            logs |= logged_figures(self.rounds)


def logged_figures(rounds: LocalSGD) -> dict[str, float]:
    """Returns the rounds and bytes that a trainer's logs show."""
    stats = rounds.stats
    figures = {"rounds": rounds.round, "sent_megabytes": round(stats.on_link()[0] / 1e6, 3)}
    figures["link_megabytes"] = round(stats.link / 1e6, 3)
    if stats.fewer_than_ddp is not None:
        figures["fewer_than_ddp"] = round(stats.fewer_than_ddp, 2)
    return figures


def plug_into(trainer: Any) -> None:
    """Gives a trainer that would use DDP a `ThinwireCallback`, unless it runs rounds already."""
    sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
    has_one = any(isinstance(one, ThinwireCallback) for one in trainer.callback_handler.callbacks)
    has_rounds = has_one or isinstance(trainer.optimizer, LocalSGD)
    if trainer.args.world_size > 1 and not (sharded or has_rounds):
        trainer.add_callback(callback := ThinwireCallback(way="plug-in"))
        callback.prepare(trainer)


def _length(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:
        return None


def _nothing(*_: Any, **__: Any) -> None:
    """Ignores an event of the trainer."""
