"""Stops a trainer's own traffic between ranks where possible, and warns about the rest."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import nn

from thinwire.base.heap import KEEPS_GRADIENTS
from thinwire.base.private_apis.transformers import COUNT_TOKENS, around_wrap_model, waiting_calls
from thinwire.base.private_apis.trl import ONLY_FOR_LOGS
from thinwire.base.schedules import H_at, Stages
from thinwire.local_steps.worker.summary import LOG
from thinwire.trainers.attach import Attached
from thinwire.trainers.patch import replaced
from thinwire.trainers.rank_state import global_place
from thinwire.trainers.start import broadcasts, without_broadcast
from thinwire.transport.ranks.waits import waiting

COLLECTS = ("gather", "gather_for_metrics", "pad_across_processes", "reduce")
"""The methods of an Accelerator that collect values from all ranks."""


def keep_model_home(trainer: Any, callback: object) -> None:
    """Makes a trainer wrap its model in DDP without sending it, while it has this callback."""
    around_wrap_model(trainer, partial(_wrap_at_home, trainer, callback))


def _wrap_at_home(trainer: Any, callback: object, wrap: Any, *args: Any, **named: Any) -> Any:
    # Older versions make the handler in this call, just before the Accelerator uses it.
    model, accelerator = wrap(*args, **named), trainer.accelerator
    if (handler := accelerator.ddp_handler) is not None:
        ours = any(one is callback for one in trainer.callback_handler.callbacks)
        usual = getattr(handler, "usual", handler)
        accelerator.ddp_handler = without_broadcast(handler) if ours else usual
    return model


@contextmanager
def name_waits(trainer: Any) -> Iterator[None]:
    """Makes the trainer's own long waits for other ranks show in the log."""
    waits = waiting_calls(trainer)
    waits |= dict.fromkeys(("gather", "pad_across_processes"), trainer.accelerator)
    with ExitStack() as stack:
        for name, holder in waits.items():
            if (call := getattr(holder, name, None)) is not None:
                watched = waiting(f"in the trainer's {name}()")(call)
                stack.enter_context(replaced(holder, name, watched))
        yield


class LocalSteps:
    """Keeps a trainer's steps from waiting for other ranks.

    TRL's trainers gather metrics for their logs from all ranks, several times a step. Here they get
    only this rank's values. Values that other code sends in a step may be part of its loss, also in
    a subclass of these trainers. So those are still sent, with a warning.

    Args:
        trainer: the trainer, when it begins to train.
        rounds: the `LocalSGD` that is attached to the trainer's optimizer.
    """

    def __init__(self, trainer: Any, rounds: Attached) -> None:
        self._name, self._accelerator = type(trainer).__name__, trainer.accelerator
        self._logs = any(kind.__module__ in ONLY_FOR_LOGS for kind in type(trainer).__mro__)
        self._warns = rounds.worker.members.is_first and global_place()[1] > 1
        self._warned_of_logs = False

    def compute_loss(
        self, compute: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any
    ) -> Any:
        """Computes the loss of a step as the trainer does."""
        if not (self._logs and model.training):
            return compute(model, *args, **kwargs)
        with ExitStack() as collecting:
            for name in COLLECTS:
                collect = partial(self._collect, getattr(self._accelerator, name))
                collecting.enter_context(replaced(self._accelerator, name, collect))
            return compute(model, *args, **kwargs)

    def _collect(self, collect: Callable[..., Any], value: Any, *args: Any, **named: Any) -> Any:
        """Returns a logged metric unchanged, and collects any other value from all ranks."""
        if sys._getframe(1).f_globals.get("__name__") not in ONLY_FOR_LOGS:
            return collect(value, *args, **named)
        if self._warns and not self._warned_of_logs:
            self._warned_of_logs = True
            LOG.info(
                "%s logs num_tokens, entropy and its other figures of a step for rank 0 alone, so "
                "that no step waits for the link", self._name,
            )  # fmt: skip
        return value

    def count_tokens(self, count: Callable[..., Any], *args: Any) -> Any:
        """Counts the tokens of a batch as if all ranks had as many as this one."""
        ranks = self._accelerator.num_processes
        with replaced(self._accelerator, "gather", lambda tokens: tokens.expand(ranks)):
            return count(*args)


def what_remains(trainer: Any, rounds: Attached) -> list[str]:
    """Returns warnings about the traffic that the trainer still causes, each with a way to stop it.

    Args:
        trainer: the trainer, when it begins to train.
        rounds: the `LocalSGD` that is attached to the trainer's optimizer.
    """
    args, found = trainer.args, []
    # thinwire's own wrapper sends only what differs.
    wrapped = isinstance(trainer.model_wrapped, nn.parallel.DistributedDataParallel)
    wrapped = wrapped and not hasattr(type(trainer.model_wrapped), KEEPS_GRADIENTS)
    own_site = rounds.worker.site.size > 1 and not rounds.worker.site.formed
    if wrapped and not own_site and broadcasts(trainer.accelerator.ddp_handler):
        found.append(
            "the trainer has sent rank 0's whole model to all ranks. To send only what differs, "
            "pass ThinwireCallback to Trainer(callbacks=[...])"
        )
    if type(trainer.callback_handler.train_dataloader).__name__ == "DataLoaderDispatcher":
        found.append(
            "rank 0 reads the training data and sends every batch to all other ranks. To have each "
            "rank read its own, give TrainingArguments accelerator_config={'dispatch_batches': "
            "False}"
        )
    counts = getattr(args, "include_num_input_tokens_seen", "no") not in ("no", False, None)
    if counts and not hasattr(trainer, COUNT_TOKENS):
        found.append(
            "the trainer counts the tokens of all ranks at every step, and each local step waits "
            "for that. Leave include_num_input_tokens_seen out of TrainingArguments to end it"
        )
    steps, H = trainer.state.logging_steps, rounds.H
    H = H_at(H, 0) if isinstance(H, Stages) else H
    if args.logging_strategy == "steps" and isinstance(H, int) and steps < H:
        # At every step the rounds would name the same line a second time.
        rounds.traffic.named |= steps == 1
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
