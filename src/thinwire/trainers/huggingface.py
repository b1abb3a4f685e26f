"""Rounds in Hugging Face's `Trainer`: `Trainer(..., callbacks=[ThinwireCallback(**preset)])`.

Under `torchrun` the trainer wraps the model in DistributedDataParallel by itself. `attach` stops
that wrapper from sending gradients between workers.

Between two rounds each rank's parameters hold local steps of its own. But the trainer and other
callbacks evaluate and save the model that all ranks agree on: each rank has it already, so this
takes no round, and training then continues with exactly the same numbers. A trainer also saves,
logs and evaluates outside of callback events, so `ThinwireCallback` wraps these methods of the
trainer during training:

    training_step      what is evaluated outside of it is the agreed model (`Evaluation`)
    evaluate, predict  the same, from their first line on
    _save_checkpoint   saves the agreed model, and beside it each rank's own state (`OwnFiles`)
    log                adds rounds and bytes for TensorBoard, W&B and all others
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from thinwire.base.log import warn
from thinwire.errors import ConfigError
from thinwire.replica.summary import LOG
from thinwire.trainers.attach import Attached, attach, check_trainer
from thinwire.trainers.rank_state import remove_own_state, resume_rounds, write_own_state

AVERAGES_TOKENS = "average_tokens_across_devices"
COLLECTS = ("gather", "gather_for_metrics", "pad_across_processes", "reduce")
"""The methods of an Accelerator that collect values from all ranks."""


def last_checkpoint(folder: str | Path) -> str | None:
    """Returns a trainer's newest complete checkpoint for `resume_from_checkpoint`, or None.

    `get_last_checkpoint` of transformers also returns one that a crash or Ctrl-C left unfinished.

    Args:
        folder: the trainer's `output_dir`; it need not exist.
    """
    complete = []
    for checkpoint in Path(folder).glob("checkpoint-*"):
        try:
            # The trainer writes this file after the model and the optimizer.
            state = json.loads((checkpoint / "trainer_state.json").read_bytes())
            complete.append((state["global_step"], str(checkpoint)))
        except (OSError, ValueError, KeyError):
            LOG.warning("%s is skipped: it has no complete trainer_state.json", checkpoint)
    return max(complete)[1] if complete else None


class ThinwireCallback:
    """Makes a `Trainer` take H local steps between compressed rounds.

    The trainer evaluates, saves and returns the model that all ranks agree on. Each rank's own
    state is in the trainer's checkpoints, as `thinwire-RANK.pt`, and `resume_from_checkpoint` loads
    it. The trainer's logs show the number of rounds, and the bytes that this rank has sent.

    Args:
        settings: as `LocalSGD` takes them: a preset, `late`, ...

    Attributes:
        rounds: what `thinwire.attach` returned, from the beginning of training on.

    Example:
        >>> import thinwire as tw
        >>> rounds = ThinwireCallback(**tw.qsparse_local_sgd(H=8))
        >>> # Trainer(model, args, train_dataset=data, callbacks=[rounds]).train()
    """

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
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
        """Makes each rank read streamed data itself; else rank 0 would send every batch to all."""
        # A search of hyperparameters creates new accelerators from the arguments.
        for loading in (self._trainer()[0].accelerator.dataloader_config, args.accelerator_config):
            if loading.dispatch_batches is None:
                loading.dispatch_batches = False

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Attaches to the optimizer that the trainer has made.

        Raises:
            ConfigError: this version of transformers does not show it.
        """
        if missing := [name for name in ("model", "optimizer") if given.get(name) is None]:
            version = getattr(sys.modules.get("transformers"), "__version__", "of this version")
            raise ConfigError(
                f"transformers {version} tells its callbacks of no {missing[0]} when training "
                "begins, and ThinwireCallback needs it; 4.46 and newer do: pip install -U "
                "'thinwire[hf]'"
            )
        # Training that ended by an exception has not called on_train_end. This also happens when a
        # trainer looks for a batch size that fits, and starts again with the same optimizer.
        self._to_undo.close()
        trainer, checkpoint = self._trainer()
        for name in ("require_backward_grad_sync", "require_forward_param_sync"):
            # If training continues without this callback, gradients must be averaged again.
            if (before := getattr(trainer.model_wrapped, name, None)) is not None:
                self._to_undo.callback(setattr, trainer.model_wrapped, name, before)
        self.rounds = attach(given["model"], given["optimizer"], **self._settings)
        self._to_undo.callback(self.rounds.detach)
        check_trainer(self.rounds)
        self._files = OwnFiles(args, state)
        if state.global_step:
            file = self._files.to_resume(checkpoint)
            resume_rounds(self.rounds, str(file))
        self._follow(trainer)
        if self.rounds.worker.members.is_first and args.world_size > 1:
            for traffic in what_remains(trainer, self.rounds):
                warn(traffic)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Puts back this rank's own weights, if the agreed ones were evaluated before this step."""
        assert self._evaluation is not None
        self._evaluation.put_back()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Runs a last round after the last step, so that the final evaluation is of its result."""
        assert self.rounds is not None
        assert self._evaluation is not None
        # All ranks come here together only at the planned end. A rank that is stopped earlier, as
        # by a signal, first writes its checkpoint, and runs the last round when training ends.
        if state.global_step >= state.max_steps and self.rounds.worker.ahead:
            self._evaluation.put_back()
            self.rounds.sync()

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
        self.rounds.leave()
        self._files.remove_old(ended=True)
        self._to_undo.close()

    def _trainer(self) -> tuple[Any, str | None]:
        """Returns the trainer that called this, and the checkpoint that it resumes from.

        Callbacks are given neither, so this looks through the stack of calls.
        """
        frame = sys._getframe(1)
        while frame is not None:
            caller = frame.f_locals.get("self")
            handler = getattr(caller, "callback_handler", None)
            if any(one is self for one in getattr(handler, "callbacks", ())):
                return caller, frame.f_locals.get("resume_from_checkpoint")
            frame = frame.f_back  # type: ignore[assignment]
        raise ConfigError(
            "ThinwireCallback was called by no transformers.Trainer that has it among its "
            "callbacks; in a loop of your own use thinwire.attach(model, optimizer, ...)"
        )

    def _follow(self, trainer: Any) -> None:
        """Makes the trainer evaluate and save the agreed model, and log rounds, until it ends."""
        assert self.rounds is not None
        self._evaluation = Evaluation(self.rounds, trainer.model)
        self._to_undo.callback(self._evaluation.rest)
        if getattr(trainer.args, AVERAGES_TOKENS, False):
            # The trainer would count the tokens of all ranks at every step, and scale its loss for
            # gradients that are then averaged. Those of local steps are not.
            self._to_undo.enter_context(replaced(trainer.args, AVERAGES_TOKENS, False))
        # This callback is called last, to see what others have requested at the same event. The
        # list is new, since the trainer is going through the old one right now.
        handler = trainer.callback_handler
        handler.callbacks = [*(one for one in handler.callbacks if one is not self), self]
        steps = LocalSteps(trainer, self.rounds)
        self._wrap(trainer, "compute_loss", steps.compute_loss)
        self._wrap(trainer, "training_step", partial(self._train, steps))
        if hasattr(trainer, "_track_num_input_tokens"):
            self._wrap(trainer, "_track_num_input_tokens", steps.count_tokens)
        for name in ("evaluate", "predict"):
            self._wrap(trainer, name, self._evaluate)
        self._wrap(trainer, "_save_checkpoint", partial(self._save, trainer))
        self._wrap(trainer, "log", self._log)
        self._evaluation.watch()

    def _wrap(self, trainer: Any, name: str, around: Callable[..., Any]) -> None:
        method = getattr(trainer, name)
        wrapped = wraps(method)(partial(around, method))
        self._to_undo.enter_context(replaced(trainer, name, wrapped))

    def _train(
        self, steps: LocalSteps, training_step: Callable[[], Any], *args: Any, **kwargs: Any
    ) -> Any:
        assert self._evaluation is not None
        self._evaluation.rest()
        try:
            return steps.watched(partial(training_step, *args, **kwargs))
        finally:
            self._evaluation.watch()

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self._evaluation is not None
        self._evaluation.begin()
        return evaluate(*args, **kwargs)

    def _save(self, trainer: Any, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self.rounds is not None
        assert self._files is not None
        with self.rounds.agreed_model():
            saved = save(*args, **kwargs)
        if not trainer.args.save_only_model:
            trial = kwargs.get("trial", args[1] if len(args) > 1 else None)
            self._files.write(Path(trainer._get_output_dir(trial)), self.rounds)
        return saved

    def _log(self, log: Callable[..., Any], logs: Any, *args: Any, **kwargs: Any) -> Any:
        self._add_rounds(logs)
        return log(logs, *args, **kwargs)

    def _add_rounds(self, logs: dict[str, Any]) -> None:
        if self.rounds is not None:
            stats = self.rounds.stats
            sent = sum(stats.sent.values())
            logs |= {"rounds": self.rounds.round, "sent_megabytes": round(sent / 1e6, 3)}
            logs["link_megabytes"] = round(stats.link / 1e6, 3)
            if stats.fewer_than_ddp is not None:
                logs["fewer_than_ddp"] = round(stats.fewer_than_ddp, 2)


class Evaluation:
    """Puts the agreed weights into a model while it is evaluated between two steps.

    An evaluation begins when the trainer or any other code calls the model, or a part of it, in
    eval mode without gradients. It lasts until the next step.

    Args:
        rounds: what `attach` returned.
        model: the model that is trained.
    """

    def __init__(self, rounds: Attached, model: nn.Module) -> None:
        self._rounds = rounds
        self._parts = {id(module) for module in model.modules()}
        self._shown: AbstractContextManager[None] | None = None
        self._hook: Any = None

    def watch(self) -> None:
        """Starts to watch for an evaluation."""
        if self._hook is None:
            # One hook for all modules, since `generate` calls parts of a model by themselves. While
            # the trainer computes gradients there is no hook, so it slows nothing down.
            self._hook = register_module_forward_pre_hook(self._called)

    def begin(self) -> None:
        """Puts the agreed weights into the model, unless they are there."""
        if self._shown is None:
            self._shown = self._rounds.agreed_model()
            # Copies made in inference mode could not be written to later.
            with torch.inference_mode(False):
                self._shown.__enter__()

    def rest(self) -> None:
        """Puts back this rank's own weights, and stops watching."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        self.put_back()

    def put_back(self) -> None:
        """Puts back this rank's own weights, if the model holds the agreed ones."""
        shown, self._shown = self._shown, None
        if shown is not None:
            shown.__exit__(None, None, None)

    def _called(self, module: nn.Module, _: Any) -> None:
        if id(module) not in self._parts:
            return
        if torch.is_grad_enabled():
            if module.training:
                # A trainer with a loop of its own computes gradients.
                self.put_back()
        elif not module.training:
            self.begin()


class LocalSteps:
    """Keeps a trainer's steps from waiting for other ranks.

    TRL's trainers collect figures for their logs from all ranks, several times a step. Here they
    get only this rank's own. What other trainers send in a step may be part of their loss, so they
    still send it, with a warning.

    Args:
        trainer: the trainer, when it begins to train.
        rounds: attached to its optimizer.
    """

    def __init__(self, trainer: Any, rounds: Attached) -> None:
        self._name, self._accelerator = type(trainer).__name__, trainer.accelerator
        self._only_logs = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
        self._warns = (
            rounds.worker.members.is_first and dist.is_available() and dist.is_initialized()
        )
        self._steps_to_watch = 3

    def compute_loss(
        self, compute: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any
    ) -> Any:
        """Computes the loss of a step as the trainer does."""
        if not (self._only_logs and model.training):
            return compute(model, *args, **kwargs)
        if self._warns:
            self._warns = False
            warn(
                f"{self._name} collects figures for its logs, such as num_tokens, from all ranks "
                "several times a step, and waits for the link each time. With ThinwireCallback it "
                "logs those of rank 0 alone"
            )
        with ExitStack() as collecting:
            for name in COLLECTS:
                collecting.enter_context(replaced(self._accelerator, name, _as_alone))
            return compute(model, *args, **kwargs)

    def count_tokens(self, count: Callable[..., Any], *args: Any) -> Any:
        """Counts the tokens of a batch as if all ranks had as many as this one."""
        ranks = self._accelerator.num_processes
        with replaced(self._accelerator, "gather", lambda tokens: tokens.expand(ranks)):
            return count(*args)

    def watched(self, training_step: Callable[[], Any]) -> Any:
        """Runs a step; if one of the first few sends something between ranks, warns once."""
        if not self._warns or not self._steps_to_watch:
            return training_step()
        self._steps_to_watch -= 1
        before = collectives()
        result = training_step()
        if collectives() != before:
            self._steps_to_watch = 0
            warn(
                f"{self._name} sends something between ranks in each of its steps, so every local "
                "step waits for the link. Look for gather, gather_for_metrics or all_reduce in "
                "its compute_loss and training_step, and leave out what the loss does not need"
            )
        return result


class OwnFiles:
    """This rank's own states, each in a checkpoint folder of the trainer's.

    The trainer removes old checkpoints where it writes them: on the first machine, or on a disk
    that machines share. Elsewhere each rank removes its own files, by the same rules.

    Args:
        args: the trainer's `TrainingArguments`.
        state: the trainer's.
    """

    def __init__(self, args: Any, state: Any) -> None:
        self._args, self._state = args, state
        alone = not (dist.is_available() and dist.is_initialized())
        rank = 0 if alone else dist.get_rank()
        self._name = f"thinwire-{rank}.pt"
        self._draws = "rng_state.pth" if args.world_size <= 1 else f"rng_state_{rank}.pth"
        self._run = Path(args.output_dir)

    def to_resume(self, checkpoint: str | None) -> Path:
        """Returns the file to resume from: in the checkpoint, or where this rank had written it."""
        own = self._run / f"checkpoint-{self._state.global_step}" / self._name
        if checkpoint is None or (own.exists() and not Path(checkpoint, self._name).exists()):
            return own
        return Path(checkpoint, self._name)

    def write(self, run: Path, rounds: Attached) -> None:
        """Writes the state into the checkpoint that the trainer has just written.

        Args:
            run: the folder of its checkpoints.
            rounds: the rounds to save.
        """
        self._run = run
        # Before the new one is written: if this rank is killed now, all ranks still have one.
        self.remove_old()
        write_own_state(run / f"checkpoint-{self._state.global_step}" / self._name, rounds)

    def remove_old(self, ended: bool = False) -> None:
        """Removes what `save_total_limit` no longer allows, where the trainer does not.

        Args:
            ended: whether training has ended. If only one checkpoint is allowed, the trainer then
                keeps the best one.
        """
        limit = self._args.save_total_limit
        if limit is None or limit <= 0:
            return
        files = self._run.glob(f"checkpoint-*/{self._name}")
        held = sorted(
            (file for file in files if not (file.parent / "trainer_state.json").exists()),
            key=lambda file: file.stat().st_mtime,
        )
        best = Path(self._state.best_model_checkpoint or "").name
        kept = [file for file in held if file.parent.name == best]
        if not (ended and limit == 1 and kept):
            kept = list({*kept, *held[-1:]})
        others = [file for file in held if file not in kept]
        for file in others[: max(0, len(held) - max(limit, len(kept)))]:
            remove_own_state(file, self._draws)


def what_remains(trainer: Any, rounds: Attached) -> list[str]:
    """Returns warnings about what the trainer itself still sends, each with a way to stop it.

    Args:
        trainer: the trainer, when it begins to train.
        rounds: attached to its optimizer.
    """
    args, found = trainer.args, []
    if type(trainer.callback_handler.train_dataloader).__name__ == "DataLoaderDispatcher":
        found.append(
            "rank 0 reads the training data and sends every batch to all other ranks. To have each "
            "rank read its own, give TrainingArguments accelerator_config={'dispatch_batches': "
            "False}"
        )
    counts = getattr(args, "include_num_input_tokens_seen", "no") not in ("no", False, None)
    if counts and not hasattr(trainer, "_track_num_input_tokens"):
        found.append(
            "the trainer counts the tokens of all ranks at every step, and each local step waits "
            "for that. Leave include_num_input_tokens_seen out of TrainingArguments to end it"
        )
    steps, H = trainer.state.logging_steps, rounds.H
    if args.logging_strategy == "steps" and isinstance(H, int) and steps < H:
        found.append(
            f"logging_steps={steps} collects the loss of all ranks more often than there are "
            f"rounds (H={H}), and ranks wait for each other each time. {H} or a multiple of it "
            "costs no time"
        )
    if logits := _logits_of_a_token(trainer):
        found.append(
            f"for compute_metrics each evaluation sends {logits} numbers a token to all ranks. "
            "Give Trainer preprocess_logits_for_metrics=lambda logits, labels: logits.argmax(-1), "
            "or whatever your metrics need of them, and it sends that alone"
        )
    return found


def _logits_of_a_token(trainer: Any) -> int:
    """Returns how many logits of each token an evaluation sends to all ranks."""
    args = trainer.args
    evaluates = args.eval_strategy != "no" and trainer.compute_metrics is not None
    if not evaluates or args.prediction_loss_only or getattr(args, "predict_with_generate", False):
        return 0
    if trainer.preprocess_logits_for_metrics is not None:
        return 0
    head = getattr(trainer.model, "get_output_embeddings", lambda: None)()
    return 0 if head is None else len(head.weight)


def collectives() -> int:
    """Returns how often the default process group has been used; 0 if it does not count that."""
    count = getattr(dist.group.WORLD, "_get_sequence_number_for_group", int)
    with suppress(RuntimeError):
        return int(count())
    return 0


@contextmanager
def replaced(holder: Any, name: str, value: Any) -> Iterator[None]:
    """Replaces an attribute of an object until the block ends."""
    own, held = name in vars(holder), vars(holder).get(name)
    setattr(holder, name, value)
    try:
        yield
    finally:
        if own:
            setattr(holder, name, held)
        else:
            delattr(holder, name)


def _as_alone(value: Any, *_: Any, **__: Any) -> Any:
    """Returns the value itself, as the methods of an Accelerator with one process do."""
    return value


def _nothing(*_: Any, **__: Any) -> None:
    """Ignores an event of the trainer."""
