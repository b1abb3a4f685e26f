"""The private names of transformers that thinwire uses, and what it reads from the call stack."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

from thinwire.base.private_apis import Library
from thinwire.errors import ConfigError

TRANSFORMERS = Library("transformers", "5.27.1")
SAVE_CHECKPOINT = "_save_checkpoint"
"""The trainer's method that writes a checkpoint; its arguments are the model and the trial."""
RUN_EPOCH = "_run_epoch"
"""The trainer's method for one epoch. Without it, a late machine takes a step in each."""
LOG_SAVE_EVALUATE = "_maybe_log_save_evaluate"
"""The trainer's method that does what its `control` asks for, after a step or an epoch."""
COUNT_TOKENS = "_track_num_input_tokens"
"""The trainer's method that counts the tokens of all ranks. Older versions do not have it; then
the callback warns that counting tokens makes each step wait."""
SAVES_HERE = "should_save_on_this_rank"
"""A model's method that lets rank 0 alone write weights, even if the trainer asks another rank to.
Versions without it do as they are asked."""
_SAVING = "save each rank's state in the trainer's checkpoints"


def calling_trainer(callback: object) -> Any:
    """Returns the trainer that is calling a callback; callbacks are not told.

    Raises:
        ConfigError: no trainer that has this callback is on the call stack.
    """
    for frame in _frames_of_trainer(callback):
        return frame.f_locals["self"]
    raise ConfigError(
        "ThinwireCallback must be passed to transformers.Trainer(callbacks=[...]). In a loop of "
        "your own, use thinwire.attach(model, optimizer, ...)"
    )


def resumed_checkpoint(callback: object) -> str:
    """Returns the `resume_from_checkpoint` of the trainer that is calling a callback.

    Raises:
        ConfigError: no method of the trainer on the call stack has a path under that name.
    """
    name = "resume_from_checkpoint"
    for frame in _frames_of_trainer(callback):
        # An outer method may hold True, which only an inner one turns into a path.
        if isinstance(path := frame.f_locals.get(name), str | os.PathLike):
            return str(path)
    raise TRANSFORMERS.error(
        f"checkpoint path in the variable {name} of Trainer.train, although global_step is not 0",
        "find each rank's state to resume from",
    )


def _frames_of_trainer(callback: object) -> Iterator[FrameType]:
    """Yields the running methods of the trainer that has this callback, the innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        handler = getattr(frame.f_locals.get("self"), "callback_handler", None)
        if any(one is callback for one in getattr(handler, "callbacks", ())):
            yield frame
        frame = frame.f_back


def check_saving(trainer: Any) -> None:
    """Raises a ConfigError if the trainer's checkpoints could not hold each rank's state."""
    for name in (SAVE_CHECKPOINT, "_get_output_dir"):
        TRANSFORMERS.need(trainer, name, _SAVING)


def folder_of_checkpoints(trainer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Path:
    """Returns the folder in which a call of `SAVE_CHECKPOINT` with these arguments saves."""
    trial = kwargs.get("trial", args[1] if len(args) > 1 else None)
    return Path(TRANSFORMERS.need(trainer, "_get_output_dir", _SAVING)(trial))


def savers_on_rank_0_alone(trainer: Any) -> list[Any]:
    """Returns the trainer's models whose `SAVES_HERE` would overrule `save_on_each_node`."""
    models = trainer.model.modules() if trainer.args.save_on_each_node else ()
    return [model for model in models if hasattr(type(model), SAVES_HERE)]


def around_wrap_model(trainer: Any, around: Callable[..., Any]) -> None:
    """Makes the trainer call `around(its own method, ...)` to wrap its model in DDP."""
    if hasattr(trainer, "_wrap_model"):
        trainer._wrap_model = partial(around, trainer._wrap_model)
    else:
        TRANSFORMERS.warn("Trainer._wrap_model", "rank 0 sends its whole model at the start")


def count_as_logged(trainer: Any, skipped: int) -> None:
    """Keeps skipped steps out of the means of the loss that the trainer logs."""
    if skipped and not hasattr(trainer, "_globalstep_last_logged"):
        TRANSFORMERS.warn(
            "Trainer._globalstep_last_logged",
            "the first loss logged after skipped steps is too low",
        )
    # Older versions have only the first of these counts.
    for count in ("_globalstep_last_logged", "_initial_global_step"):
        if hasattr(trainer, count):
            setattr(trainer, count, getattr(trainer, count) + skipped)


def waiting_calls(trainer: Any) -> dict[str, Any]:
    """Returns the functions in which a trainer waits for other ranks, each with its holder.

    Each version has only some of them. They serve only to name a long wait in the log.
    """
    module = sys.modules["transformers.trainer"]
    holders = {"_nested_gather": trainer, "nested_gather": module, "store_flos": trainer}
    return {name: holder for name, holder in holders.items() if hasattr(holder, name)}
