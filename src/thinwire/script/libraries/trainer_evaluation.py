"""Distributes the evaluations of Hugging Face's `Trainer` across the machines.

The trainer's own loop still sees every batch, in order. Only its `prediction_step` returns what
another machine has computed, so metrics, callbacks and early stopping work as on one machine.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from importlib import import_module
from itertools import islice
from typing import Any

from thinwire.base import host
from thinwire.base.log import LOG
from thinwire.script.join_mode.synchronous.evaluation import WINDOW, SharedEvaluation
from thinwire.script.libraries.torch import joined_world
from thinwire.sync.reducer.checksums import checksum_of_tensors
from thinwire.trainers.patch import replaced

EVALUATION_METHODS = ("evaluation_loop", "prediction_step", "compute_loss")
"""Methods in which a subclass may collect metrics, as TRL's trainers do. In a distributed
evaluation, those metrics would miss the batches of other machines."""


def evaluation_loop(trainer: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    """Runs the trainer's `evaluation_loop`, distributed across the machines if possible."""
    loop = type(trainer).evaluation_loop
    shared = _shared_evaluation(trainer) if hasattr(dataloader, "end_of_dataloader") else None
    if shared is None:
        return loop(trainer, dataloader, *args, **kwargs)
    loader = _SharedLoader(dataloader, trainer, shared)
    with ExitStack() as undo:
        undo.enter_context(replaced(trainer, "prediction_step", loader.prediction_step))
        # Logits are reduced before they are sent.
        undo.enter_context(replaced(trainer, "preprocess_logits_for_metrics", None))
        undo.callback(setattr, trainer.callback_handler, "eval_dataloader", dataloader)
        return loop(trainer, loader, *args, **kwargs)


def _shared_evaluation(trainer: Any) -> SharedEvaluation | None:
    session = joined_world().session
    if session is None or not session.can_share_evaluation:
        return None
    for name in EVALUATION_METHODS:
        owner = type(trainer) if name == "evaluation_loop" else trainer
        module = getattr(inspect.unwrap(getattr(owner, name)), "__module__", "")
        if not str(module).startswith("transformers."):
            _log_unshared(type(trainer).__name__, name)
            return None
    name = f"the evaluation at step {trainer.state.global_step}"
    if not trainer.is_in_train:  # The script may have loaded other weights.
        trained = (p for p in trainer.model.parameters() if p.requires_grad)
        name += f" of {checksum_of_tensors(trained)}"
    return session.shared_evaluation(name)


@cache
def _log_unshared(trainer: str, method: str) -> None:
    LOG.info("each machine runs whole evaluations, since %s overrides %s", trainer, method)


class _SharedLoader:
    """Wraps Accelerate's loader, and reads `WINDOW` batches ahead."""

    def __init__(self, loader: Any, trainer: Any, shared: SharedEvaluation) -> None:
        self._loader = loader
        self._shared = shared
        self._device = trainer.args.device
        self._step = trainer.prediction_step
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._window: list[Any] = []
        self._index = 0
        self._results: dict[int, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader
        source = iter(loader)
        while window := self._read_window(source):
            self._window = window
            is_last = loader.end_of_dataloader
            for self._index, batch in enumerate(window):
                # Accelerate uses this flag to truncate gathered results to the last batch's size.
                loader.end_of_dataloader = is_last and self._index == len(window) - 1
                yield batch

    def _read_window(self, source: Iterator[Any]) -> list[Any]:
        self._window.clear()
        window = []
        for batch in islice(source, WINDOW):
            window.append(batch)
            if self._loader.end_of_dataloader:
                break  # After exhaustion, Accelerate would read that flag from the training loader.
        return window

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Returns the loss, the reduced logits and the labels of the batch that was yielded."""
        send_to_device = import_module("accelerate.utils").send_to_device

        def compute(batch: Any) -> Any:
            loss, logits, labels = self._step(model, batch, *args, **kwargs)
            if logits is not None and self._preprocess is not None:
                logits = self._preprocess(logits, labels)
            return loss, logits, labels

        if not self._index:
            self._results = self._shared.results(
                self._window, lambda batch: send_to_device(compute(batch), host.CPU)
            )
        if self._index in self._results:
            return send_to_device(self._results.pop(self._index), self._device)
        return compute(inputs)
