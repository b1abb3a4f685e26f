"""What a trainer itself sends between ranks: stops what it can, and names the rest."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

import torch.distributed as dist
from torch import nn

from thinwire.base.log import warn
from thinwire.trainers.attach import Attached
from thinwire.trainers.patch import replaced

COLLECTS = ("gather", "gather_for_metrics", "pad_across_processes", "reduce")
"""The methods of an Accelerator that collect values from all ranks."""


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


def _as_alone(value: Any, *_: Any, **__: Any) -> Any:
    """Returns the value itself, as the methods of an Accelerator with one process do."""
    return value
