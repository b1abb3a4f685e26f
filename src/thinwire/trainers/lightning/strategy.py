"""The code of `ThinwireStrategy`, which extends Lightning's `DDPStrategy`."""

from __future__ import annotations

import atexit
import copy
import importlib
import itertools
import logging
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

import torch.distributed as dist
from torch import Tensor

from thinwire.base.log import warn
from thinwire.errors import ConfigError
from thinwire.trainers.attach import Attached, attach, check_trainer
from thinwire.trainers.lightning import own_files
from thinwire.trainers.lightning.averages import Averages, leave_agreed, was_written
from thinwire.transport.groups import init_process_group

WAY_OUT = "To begin the rounds anew from this checkpoint, delete its files .thinwire-*"
_DDPStrategy: Any = object
"""A placeholder: `ThinwireStrategy` adds Lightning's class, whose import takes seconds."""


class Strategy(_DDPStrategy):  # type: ignore[misc]
    """Makes a `Trainer` take H local steps between compressed rounds; the model stays unwrapped.

    Validation, tests and checkpoints use the model that all ranks agree on, without a round for
    that. Each rank's own state is in a file beside the checkpoint, `FILE.thinwire-RANK`, and is
    found again through `ckpt_path`.

    Args:
        process_group_backend: as for `DDPStrategy`.
        settings: as for `LocalSGD`: a preset, `late`, ...

    Attributes:
        rounds: for each optimizer of the last fit, the object that `thinwire.attach` returned, with
            its rounds and bytes.

    Example:
        >>> import thinwire as tw
        >>> method = tw.qsparse_local_sgd(H=8)
        >>> # Trainer(devices=4, strategy=ThinwireStrategy(**method)).fit(module, data)
    """

    strategy_name = "thinwire"
    package = "lightning.pytorch"

    def __init__(self, process_group_backend: str | None = None, **settings: Any) -> None:
        super().__init__(process_group_backend=process_group_backend)
        self._settings = settings
        self._trainer: Any = None
        self._trains = False
        self._resumed: tuple[str, int | None] = "", None
        self._removed: list[str] = []
        self._shown: ExitStack | None = None
        self._averages = Averages()
        self._waits = Waits()
        self._stop: Stop | None = None
        self.rounds: list[Attached] = []

    @classmethod
    def register_strategies(cls, strategy_registry: Any) -> None:
        """Registers nothing: this strategy needs settings, so a name cannot select it."""

    def configure_ddp(self) -> None:
        """Does nothing: the model stays unwrapped, and no gradients are sent."""

    def setup_distributed(self) -> None:
        """Makes the process group; workers that torchrun restarted do not wait for dead ones."""
        if dist.is_torchelastic_launched() and not dist.is_initialized():
            backend = self._get_process_group_backend()
            init_process_group(backend, self._timeout or dist.default_pg_timeout)
            if backend == "nccl":
                # Torch warns if the group is not destroyed at the end.
                atexit.register(dist.destroy_process_group)
        super().setup_distributed()

    # The start and the end of a fit.

    def setup(self, trainer: Any) -> None:
        """Attaches to the optimizers that the module has made for this fit; a test has none."""
        super().setup(trainer)
        if trainer.state.fn != "fit":
            return
        check_same_start(trainer)
        self._end_fit()
        self._trainer, self._trains, self.rounds = trainer, True, []
        if self.world_size > 1:
            check_apart(self.lightning_module, self.optimizers)
        # A single optimizer gets the whole module, so that its tensors have names.
        whole = len(self.optimizers) == 1
        for optimizer in self.optimizers:
            given = self.lightning_module if whole else params_of(optimizer)
            self.rounds.append(attach(given, optimizer, **self._settings))
            check_trainer(self.rounds[-1])
        callback = importlib.import_module(f"{self.package}.callbacks").Callback
        trainer.callbacks.insert(0, type("AgreedModelFirst", (First, callback), {})(self))
        if self.world_size > 1 and Stop.fits(trainer):
            self._stop = Stop(trainer, late=any(r.worker.settings.late for r in self.rounds))
        self._averages.follow(self.rounds, self.lightning_module, trainer.callbacks)

    def on_train_start(self) -> None:
        """Makes averages that callbacks created after `setup` follow the agreed model, too."""
        self._averages.follow(self.rounds, self.lightning_module, self._trainer.callbacks)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Checks before each step whether training must stop."""
        self._waits.step()
        if self._stop is not None:
            self._stop.look(sum(rounds.round for rounds in self.rounds))
        if batch_idx == 0 and only_looks(self._trainer):
            # A callback has put the average into the model.
            self.finish()

    def optimizer_step(self, optimizer: Any, closure: Any, *more: Any, **named: Any) -> Any:
        """Takes a step, unless the trainer only updates BatchNorm's statistics."""
        if only_looks(self._trainer):
            # Lightning calls this once at the end, with old gradients.
            return closure()
        return super().optimizer_step(optimizer, closure, *more, **named)

    def on_train_end(self) -> None:
        """Makes all ranks end with the same model, whether trained or written by a callback."""
        # Ask before the last round: rank 0 may hold the store, and exits soon after that.
        stops = self._stop is not None and self._stop.was_asked()
        self.finish()
        for rounds in self.rounds:
            rounds.leave()
        if stops:
            raise importlib.import_module(f"{self.package}.utilities.exceptions").SIGTERMException

    def teardown(self) -> None:
        """Detaches from the optimizers; `rounds` can still be read."""
        self._end_fit()
        super().teardown()

    def _end_fit(self) -> None:
        self.hide_agreed()
        self._averages.release()
        if self._stop is not None:
            self._stop.release()
        if self._trains:
            mine = [c for c in self._trainer.callbacks if isinstance(c, First)]
            self._trainer.callbacks = [c for c in self._trainer.callbacks if c not in mine]
            for rounds in self.rounds:
                if rounds.worker.ahead:
                    leave_agreed(rounds)
                rounds.detach()
        self._trains, self._stop = False, None

    # The model that all ranks agree on.

    @contextmanager
    def agreed_model(self) -> Iterator[None]:
        """Puts the model that all ranks agree on into the module during a `with` block.

        Use it in your own callbacks that read the model between two rounds; nothing is sent.
        """
        with ExitStack() as stack:
            for rounds in self.rounds if self._trains else []:
                stack.enter_context(rounds.agreed_model())
            yield

    def agree(self) -> None:
        """Runs a round for each optimizer with steps since its last one; call it on all ranks."""
        for rounds in self.rounds:
            if rounds.worker.ahead:
                rounds.sync()

    def finish(self) -> None:
        """Runs the last rounds, so that all ranks hold the same model; see `LocalSGD.finish`."""
        for rounds in self.rounds:
            rounds.finish(written=was_written(rounds))

    def finish_if_last(self) -> None:
        """Runs the last round if no further step will follow.

        So the model that is then validated and saved includes the last steps.
        """
        if not self.rounds or self._shown is not None or self._trainer.interrupted:
            return
        if not self._trains or is_last_step(self._trainer):
            self.finish()

    def show_agreed(self) -> None:
        """Puts the model that all ranks agree on into the module, until `hide_agreed`."""
        if self._trains and self._shown is None:
            self.finish_if_last()
            self._shown = ExitStack()
            self._shown.enter_context(self.agreed_model())

    def hide_agreed(self) -> None:
        """Puts this rank's own weights back into the module."""
        if self._shown is not None:
            self._shown.close()
        self._shown = None

    def on_validation_start(self) -> None:
        """Makes all ranks validate the same model."""
        self.show_agreed()

    def on_validation_end(self) -> None:
        """Makes each rank continue from its own weights."""
        self.hide_agreed()

    on_test_start = on_predict_start = on_validation_start
    on_test_end = on_predict_end = on_validation_end

    # Checkpoints, and each rank's own files beside them.

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns the state of the model that all ranks agree on; the trainer calls it on all."""
        self.finish_if_last()
        with self.agreed_model():
            state: dict[str, Any] = super().lightning_module_state_dict()
            # Rounds of a whole module return copies here. Others return the parameters themselves,
            # which hold local steps again when the file is written.
            return state if len(self.rounds) < 2 else copy.deepcopy(state)

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Writes the trainer's checkpoint, and each rank's own state beside it."""
        if self.rounds and not self._trainer.interrupted:
            # All ranks use rank 0's name: a metric in the name may differ between them.
            filepath = self.broadcast(str(filepath))
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if "optimizer_states" in checkpoint and self.rounds:
            states = [rounds.state_dict() for rounds in self.rounds]
            step = checkpoint["global_step"]
            own_files.write(str(filepath), self.global_rank, states, step, storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Removes a checkpoint and the files beside it; rank 0 decides which one."""
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            own_files.remove(str(filepath), range(self.world_size))
            self._removed.append(str(filepath))

    def load_checkpoint(self, checkpoint_path: Any, *more: Any, **named: Any) -> dict[str, Any]:
        """Loads a checkpoint, and remembers its path: this rank's own state is beside it."""
        read: dict[str, Any] = super().load_checkpoint(checkpoint_path, *more, **named)
        self._resumed = str(checkpoint_path), read.get("global_step")
        return read

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restores each rank's own state; if a rank's file is missing, all start new rounds.

        Raises:
            ConfigError: the state was saved with other settings, or for other optimizers.
        """
        super().load_optimizer_state_dict(checkpoint)
        path, step = self.broadcast(self._resumed)
        if not path or not self.rounds:
            return
        workers = self.rounds[0].worker.place[1]
        states = own_files.read(path, self.global_rank, workers, step)
        if states is None:
            return
        if len(states) < len(self.rounds):
            raise ConfigError(
                f"{path} was saved with {len(states)} optimizers, and the module now makes "
                f"{len(self.rounds)}. {WAY_OUT}"
            )
        # Older versions also saved the states of earlier fits; those of the last fit come last.
        for rounds, state in zip(self.rounds, states[-len(self.rounds) :], strict=True):
            try:
                rounds.load_state_dict(state)
            except ConfigError as error:
                raise ConfigError(f"{path}: {error}. {WAY_OUT}") from error

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Waits for all ranks; then each links or removes its files as rank 0 did checkpoints."""
        super().barrier(*args, **kwargs)
        if not self._trains or self._trainer.interrupted:
            return
        for callback in self._trainer.checkpoint_callbacks:
            if getattr(callback, "save_last", None) == "link" and callback.last_model_path:
                own_files.link(str(callback.last_model_path), self.global_rank)
        if self.num_nodes > 1:
            # Rank 0 does not see the disks of other machines.
            removed, self._removed = super().broadcast(self._removed), []
            for path in removed:
                own_files.remove(path, [self.global_rank])

    # Methods in which all ranks wait for each other.

    def reduce(self, *args: Any, **kwargs: Any) -> Any:
        """Does the same as in `DDPStrategy`; warns once if it is called at every step."""
        self._note_wait("reduce")
        return super().reduce(*args, **kwargs)

    def broadcast(self, *args: Any, **kwargs: Any) -> Any:
        """Does the same as in `DDPStrategy`; warns once if it is called at every step."""
        self._note_wait("broadcast")
        return super().broadcast(*args, **kwargs)

    def all_gather(self, *args: Any, **kwargs: Any) -> Any:
        """Does the same as in `DDPStrategy`; warns once if it is called at every step."""
        self._note_wait("all_gather")
        return super().all_gather(*args, **kwargs)

    def _note_wait(self, method: str) -> None:
        if self._trains and self.world_size > 1 and self.is_global_zero and self._trainer.training:
            self._waits.note(method)


class First:
    """Runs before all other callbacks, so that they see the model that all ranks agree on.

    Args:
        strategy: the trainer's strategy.
    """

    def __init__(self, strategy: Strategy) -> None:
        super().__init__()
        self._strategy = strategy

    def on_validation_start(self, *_: Any) -> None:
        """Puts the agreed model into the module, until the strategy's `on_validation_end`."""
        self._strategy.show_agreed()

    def on_train_epoch_end(self, *_: Any) -> None:
        """Runs the last round, if no step follows."""
        self._strategy.finish_if_last()

    def on_train_end(self, *_: Any) -> None:
        """Runs the last round, before callbacks put averages into the model."""
        self._strategy.finish()


def check_same_start(trainer: Any) -> None:
    """Raises a ConfigError if some ranks resume from a checkpoint and others start anew."""
    if trainer.world_size == 1:
        return
    found: list[Any] = [None] * trainer.world_size
    dist.all_gather_object(found, str(trainer.ckpt_path or ""))
    if any(found) and not all(found):
        there, lacking = next(filter(None, found)), found.index("")
        raise ConfigError(
            f"rank {lacking} has found no checkpoint, and others go on from {there}: bring the "
            "checkpoints of all machines together in one place, and start again"
        )


def check_apart(module: Any, optimizers: list[Any]) -> None:
    """Raises a ConfigError if two optimizers train the same parameter."""
    names = {id(p): name for name, p in module.named_parameters()}
    held: set[int] = set()
    for number, optimizer in enumerate(optimizers):
        ours = {id(p) for p in params_of(optimizer)}
        if both := ours & held:
            raise ConfigError(
                f"optimizer {number} also trains {names.get(min(both), 'a parameter')!r}, as one "
                "before it does: each has rounds of its own, and they would undo each other's. "
                "Give each parameter to one optimizer"
            )
        held |= ours


def params_of(optimizer: Any) -> list[Tensor]:
    """Returns the parameters of an optimizer."""
    return [p for group in optimizer.param_groups for p in group["params"]]


def is_last_step(trainer: Any) -> bool:
    """Returns whether a fit is known to take no further step."""
    fit, epoch = trainer.fit_loop, trainer.fit_loop.epoch_loop
    batch = epoch.batch_progress
    if only_looks(trainer):
        return True
    if batch.current.processed < batch.current.ready:
        return False
    steps, epochs = epoch.global_step, fit.epoch_progress.current.processed
    if trainer.should_stop and steps >= (fit.min_steps or 0) and epochs >= (fit.min_epochs or 0):
        return True
    if steps >= fit.max_steps > -1:
        return True
    epoch_ends = batch.is_last_batch or batch.current.ready >= trainer.num_training_batches
    return bool(epoch_ends and trainer.current_epoch + 1 >= fit.max_epochs > -1)


def only_looks(trainer: Any) -> bool:
    """Returns whether the trainer takes no more steps, and only updates BatchNorm's statistics.

    StochasticWeightAveraging ends with such an epoch if the model has BatchNorm.
    """
    return bool(getattr(trainer.fit_loop, "_skip_backward", False))


# Keeps ranks from waiting for each other at every step, as Lightning would make them do.  Lightning
# 2.6 broadcasts before every batch whether a rank got SIGTERM, so that all ranks stop together.
# Here the rank that gets the signal leaves a note in the store of the process group, and each rank
# looks there once a round. If the program itself makes ranks wait at every step, a warning says so
# once.

LOG = logging.getLogger("thinwire")
FITS = itertools.count()
"""Numbers the fits of this process, which all ranks run in the same order."""
IN_A_ROW = 3
"""How many batches in a row must have a wait before the program is warned."""
HINTS = {
    "reduce": "Values logged with sync_dist=True do so: log them with on_step=False and "
    "on_epoch=True, or without sync_dist",
    "broadcast": "Timer() and ModelCheckpoint(train_time_interval=...) do so: have the timer look "
    "once an epoch, and checkpoints follow steps or epochs",
    "all_gather": "Gather once an epoch what you need",
}
"""How a program can avoid the wait, by the strategy's method that it calls."""


class Stop:
    """Makes all ranks stop after the same step when one of them gets SIGTERM.

    A rank writes its note between two steps. The next round cannot end without this rank, so the
    note is there when it ends, and all ranks find it then.

    Args:
        trainer: Lightning's trainer.
        late: whether rounds run beside local steps: then the next one may end without this rank.
    """

    def __init__(self, trainer: Any, late: bool) -> None:
        self._trainer, self._ahead = trainer, 2 if late else 1
        self._signals, self._epochs = trainer._signal_connector, trainer.fit_loop.epoch_loop
        self._store = dist.distributed_c10d._get_default_store()
        self._note = f"thinwire/stop/{next(FITS)}"
        self._asked, self._seen = False, -1
        self._signals._sigterm_notifier_fn = self._notify
        self._epochs._broadcast_sigterm_tensor = self._send_nothing

    @staticmethod
    def fits(trainer: Any) -> bool:
        """Returns whether the group has a store, and Lightning the methods that `Stop` replaces."""
        signals = getattr(trainer, "_signal_connector", None)
        there = hasattr(signals, "_sigterm_notifier_fn")
        return there and dist.distributed_c10d._get_default_store() is not None

    def release(self) -> None:
        """Restores Lightning's own methods."""
        vars(self._signals).pop("_sigterm_notifier_fn", None)
        vars(self._epochs).pop("_broadcast_sigterm_tensor", None)

    def look(self, rounds: int) -> None:
        """Makes the trainer stop after this step if a rank got the signal; call it before each.

        Args:
            rounds: the number of rounds done so far.
        """
        if rounds != self._seen:
            self._seen = rounds
            if self._found() and int(self._store.get(self._note)) <= rounds:
                self._signals.received_sigterm = True
        if self._asked and not self._found():
            self._store.set(self._note, str(rounds + self._ahead))

    def was_asked(self) -> bool:
        """Returns whether this rank got the signal, or another has left a note."""
        return self._asked or self._found()

    def _found(self) -> bool:
        return bool(self._store.check([self._note]))

    def _notify(self, signum: int, _frame: FrameType | None) -> None:
        LOG.info("rank %d got signal %d: training stops", self._trainer.global_rank, signum)
        if not self._asked and (launcher := self._trainer.strategy.launcher) is not None:
            launcher.kill(signum)
        self._asked = True

    def _send_nothing(self) -> None:
        """Replaces Lightning's broadcast at every step."""


class Waits:
    """Warns once if the program makes ranks wait for each other at every step."""

    def __init__(self) -> None:
        self._row, self._waited, self._warned = 0, False, False

    def step(self) -> None:
        """Notes that a batch begins."""
        self._row, self._waited = (self._row + 1 if self._waited else 0), False

    def note(self, method: str) -> None:
        """Notes that all ranks wait for each other during a batch.

        Args:
            method: the strategy's method that was called.
        """
        self._waited = True
        if self._row < IN_A_ROW - 1 or self._warned:
            return
        if (caller := _caller()) is None or ".tuner." in caller.f_globals["__name__"]:
            # Lightning's search for a learning rate needs this, for some steps.
            return
        self._warned = True
        warn(
            f"all ranks wait for each other at every step, as {method}() of the strategy is called "
            f"in {caller.f_code.co_name} ({caller.f_code.co_filename}, line {caller.f_lineno}): "
            f"rounds then save bytes, but no waiting. {HINTS[method]}"
        )


def _caller() -> FrameType | None:
    """Returns the frame that called for the wait, outside thinwire, torch and Lightning's core."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _passes_on(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    return frame


def _passes_on(module: str) -> bool:
    inside = (".strategies.", ".trainer.", ".core.")
    ours = module.partition(".")[0] in ("thinwire", "torch", "torchmetrics", "contextlib")
    return ours or ("lightning" in module and any(part in f"{module}." for part in inside))
