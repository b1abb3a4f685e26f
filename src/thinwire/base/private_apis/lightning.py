"""The private names of Lightning that thinwire uses."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from thinwire.base.private_apis import Library

SYNC_MODULE = "_sync_module_states"
"""The function of `strategies.ddp` that sends rank 0's whole model to all ranks."""


def _library() -> Library:
    # `lightning` and `pytorch_lightning` have the same content.
    old = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
    return Library("pytorch_lightning" if old else "lightning", "2.6.6")


def loops_of(module: Any) -> tuple[Any, Any]:
    """Returns the classes of the fit loop and the evaluation loop, from the trainer's module."""
    fit, evaluation = (
        _library().need(module, name, "shard the data") for name in ("_FitLoop", "_EvaluationLoop")
    )
    return fit, evaluation


def zero_grad_of(trainer: Any) -> Callable[[int, Any], Callable[[], None] | None]:
    """Returns Lightning's factory of `zero_grad` closures; it takes a batch index and optimizer."""
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    make: Callable[[int, Any], Any] = _library().need(loop, "_make_zero_grad_fn", "split steps")
    return make


def backend_and_timeout(strategy: Any) -> tuple[str, Any]:
    """Returns the settings with which a `DDPStrategy` would make its process group."""
    need, purpose = _library().need, "make the process group under torchrun"
    backend = need(strategy, "_get_process_group_backend", purpose)()
    return backend, need(strategy, "_timeout", purpose)


def check_sync_module(ddp: Any) -> None:
    """Warns if the module `strategies.ddp` has no `SYNC_MODULE` that could be replaced."""
    if not hasattr(ddp, SYNC_MODULE):
        _library().warn(f"ddp.{SYNC_MODULE}", "rank 0 may send its whole model before each test")


def around_restore(trainer: Any, choose: Callable[[Any], Any]) -> None:
    """Makes the trainer load `choose(path)` in place of its `ckpt_path`, once."""
    name, purpose = "_restore_modules_and_callbacks", "resume all ranks from one checkpoint"
    connector = _library().need(trainer, "_checkpoint_connector", purpose)
    vars(connector).pop(name, None)
    restore = _library().need(connector, name, purpose)

    def restore_chosen(path: Any = None, *more: Any, **named: Any) -> Any:
        del vars(connector)[name]
        return restore(choose(path) if trainer.state.fn == "fit" else path, *more, **named)

    setattr(connector, name, restore_chosen)


def asked_for_last(trainer: Any) -> bool:
    """Returns whether the running `fit` got ckpt_path="last"; the trainer does not record it."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_locals.get("self") is trainer and frame.f_locals.get("ckpt_path") == "last":
            return True
        frame = frame.f_back
    return False


def batches_that_stepped(trainer: Any) -> int:
    """Returns the number of batches after which this trainer itself has taken a step."""
    loop = trainer.fit_loop.epoch_loop
    return int(_library().need(loop, "_batches_that_stepped", "follow the run's position"))


def count_as_stepped(trainer: Any, steps: int) -> None:
    """Adds skipped steps to `batches_that_stepped`, which loggers use as their step axis."""
    trainer.fit_loop.epoch_loop._batches_that_stepped = batches_that_stepped(trainer) + steps


def skips_backward(trainer: Any) -> bool:
    """Returns whether StochasticWeightAveraging has switched off the backward pass."""
    if not hasattr(trainer.fit_loop, "_skip_backward"):
        kinds = {kind.__name__ for one in trainer.callbacks for kind in type(one).__mro__}
        if "StochasticWeightAveraging" in kinds:
            raise _library().error("fit_loop._skip_backward", "run StochasticWeightAveraging")
    return bool(getattr(trainer.fit_loop, "_skip_backward", False))


def can_replace_sigterm(trainer: Any) -> bool:
    """Returns whether the trainer's handler of SIGTERM can be replaced; warns if it cannot."""
    library, effect = _library(), "all ranks may wait for each other at every step"
    signals = getattr(trainer, "_signal_connector", None)
    if not all(hasattr(signals, name) for name in ("_sigterm_notifier_fn", "received_sigterm")):
        library.warn("Trainer._signal_connector._sigterm_notifier_fn", effect)
        return False
    # Older versions do not broadcast.
    broadcasts = [int(number) for number in re.findall(r"\d+", library.version)[:2]] >= [2, 6]
    if broadcasts and not hasattr(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor"):
        library.warn("epoch_loop._broadcast_sigterm_tensor", effect)
        return False
    return True


class Sigterm:
    """Replaces a trainer's handler of SIGTERM, and its broadcast of the signal at every step.

    Args:
        trainer: a trainer for which `can_replace_sigterm` is True.
        handler: the new handler.
    """

    def __init__(self, trainer: Any, handler: Callable[[int, FrameType | None], None]) -> None:
        self._signals, self._epochs = trainer._signal_connector, trainer.fit_loop.epoch_loop
        self._signals._sigterm_notifier_fn = handler
        self._epochs._broadcast_sigterm_tensor = self._send_nothing

    def stop_trainer(self) -> None:
        """Makes the trainer stop after this step, as it does after a SIGTERM."""
        self._signals.received_sigterm = True

    def restore(self) -> None:
        """Restores Lightning's own methods."""
        vars(self._signals).pop("_sigterm_notifier_fn", None)
        vars(self._epochs).pop("_broadcast_sigterm_tensor", None)

    def _send_nothing(self) -> None:
        """Replaces Lightning's broadcast at every step."""


def scaler_of_fabric(optimizer: Any) -> Any:
    """Returns the `GradScaler` of an optimizer that Fabric has set up; None without one."""
    strategy = _library().need(optimizer, "_strategy", "find Fabric's loss scale")
    return getattr(strategy.precision, "scaler", None)


def ddp_arguments(strategy: Any) -> dict[str, Any]:
    """Returns the arguments that a `DDPStrategy` was given for DDP, apart from its ranks."""
    given = _library().need(strategy, "_ddp_kwargs", "pass DDP its arguments")
    return {name: value for name, value in given.items() if name != "process_group"}
