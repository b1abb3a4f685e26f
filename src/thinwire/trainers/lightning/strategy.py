"""The code of `ThinwireStrategy`, which extends Lightning's `DDPStrategy`."""

from __future__ import annotations

import atexit
import copy
import importlib
import math
import shutil
from abc import ABC
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import torch.distributed as dist
from torch.utils.data import DataLoader

from thinwire.base.private_apis.lightning import (
    SYNC_MODULE,
    around_restore,
    backend_and_timeout,
    check_sync_module,
    ddp_arguments,
)
from thinwire.local_steps.resolve import RANKS, resolve_ranks
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.worker.site import Site
from thinwire.trainers.attach import Attached, PluggedIn, check_trainer
from thinwire.trainers.epochs import trainer_closes_epoch
from thinwire.trainers.follow import skipper_of
from thinwire.trainers.lightning import own_files
from thinwire.trainers.lightning.averages import Averages, leave_agreed, step_unless_only_looking
from thinwire.trainers.lightning.checks import (
    check_apart,
    check_one_optimizer,
    params_of,
)
from thinwire.trainers.lightning.pace import Pace, is_last_step, last_step, only_looks
from thinwire.trainers.lightning.stop import Stop
from thinwire.trainers.newest import resume_together
from thinwire.trainers.order import reorder, reseed, share_of
from thinwire.trainers.patch import replaced
from thinwire.trainers.rank_state import own_folder, state_of
from thinwire.trainers.site_ddp import SIGNATURE, SiteDDP
from thinwire.trainers.sites import with_sites
from thinwire.trainers.start import broadcast_differing, check_same_steps, with_other_parameters
from thinwire.transport.ranks.groups import init_process_group
from thinwire.transport.ranks.waits import waiting

FEWER_WAITS = (
    "Values logged with sync_dist=True do so: log them with on_step=False and on_epoch=True. So do "
    "Timer() and ModelCheckpoint(train_time_interval=...): let them follow steps or epochs"
)
_DDPStrategy: Any = ABC
"""A placeholder: `ThinwireStrategy` adds Lightning's class, whose import takes seconds. With the
same base as that class, a `DDPStrategy` can become a `ThinwireStrategy` in place."""


class Strategy(_DDPStrategy):  # type: ignore[misc]
    """Makes a `Trainer` take H local steps between compressed rounds.

    With several machines the ranks of each are one worker, with DDP among them.

    Validation, tests and checkpoints use the global model, without running a round for that. Each
    rank's own state is in a file beside the checkpoint, `FILE.thinwire-RANK`, and is found again
    through `ckpt_path`.

    Args:
        process_group_backend: as for `DDPStrategy`.
        reorder: in a bucket, a quorum or a hub, whether this worker reads the training data in an
            order of its own, and has its own seed for dropout; see `thinwire.own_order`.
        follow: in the same setups, whether this worker skips the steps that the run has taken
            without it, so that it has the other workers' learning rate and ends with them.
        settings: as for `LocalSGD`: a preset, `group`, `late`, ...; `ranks_per_worker`, for workers
            of that many ranks in place of machines; and DDP's arguments, such as `static_graph`.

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
    model: Any

    def __init__(
        self,
        process_group_backend: str | None = None,
        *,
        reorder: bool = True,
        follow: bool = True,
        **settings: Any,
    ) -> None:
        # A module need not use all its parameters in a step, as on a single machine.
        of_ddp = {"find_unused_parameters": not settings.get("static_graph")}
        of_ddp |= {n: settings.pop(n) for n in list(settings) if n in SIGNATURE.parameters}
        super().__init__(process_group_backend=process_group_backend, **of_ddp)
        self.configure_rounds(settings, reorder, follow)

    def configure_rounds(
        self, settings: dict[str, Any], reorder: bool = True, follow: bool = True
    ) -> None:
        """Initializes all attributes that this class adds to a `DDPStrategy`."""
        self._settings, self._reorders, self._follows = dict(settings), reorder, follow
        self._size = resolve_ranks(self._settings.pop(RANKS, None))
        self._of_fit = self._settings
        self._share = share_of(settings.get("group"))
        self._pace: Pace | None = None
        self._folders = ExitStack()
        self._loaded = self._left = False
        self._trainer: Any = None
        self._trains = False
        self._resumed: tuple[str, int | None] = "", None
        self._beside = ""
        self._received: Path | None = None
        self._removed: list[str] = []
        self._shown: ExitStack | None = None
        self._averages = Averages()
        self._stop: Stop | None = None
        self.rounds: list[Attached] = []

    @classmethod
    def register_strategies(cls, strategy_registry: Any) -> None:
        """Registers nothing: this strategy needs settings, so a name cannot select it."""

    def configure_ddp(self) -> None:
        """Wraps the model in DDP over this rank's machine; a worker of one rank needs none."""
        self._of_fit = with_sites(self._settings, self._size)
        if isinstance(site := self._of_fit.get("site"), Site):
            self.model = SiteDDP(self.model, site, ddp_arguments(self))
            self.model.prepare()

    def setup_distributed(self) -> None:
        """Makes the process group; workers that torchrun restarted do not wait for dead ones."""
        self.set_world_ranks()
        if self.world_size == 1 and isinstance(self._settings.get("group"), Group):
            # Lightning would open a port for this one rank, perhaps the one of another worker.
            return
        if dist.is_torchelastic_launched() and not dist.is_initialized():
            backend, timeout = backend_and_timeout(self)
            init_process_group(backend, timeout or dist.default_pg_timeout)
            if backend == "nccl":
                # Torch warns if the group is not destroyed at the end.
                atexit.register(dist.destroy_process_group)
        super().setup_distributed()

    # The start and the end of a fit.

    def setup_environment(self) -> None:
        """Makes the process group, and a fit resume from the newest checkpoint of any rank."""
        super().setup_environment()
        self._beside = ""
        if resume_together(self._settings.get("group")):
            around_restore(self.lightning_module.trainer, self._same_checkpoint)

    def _same_checkpoint(self, given: Any) -> Any:
        trainer, group = self.lightning_module.trainer, self._settings.get("group")
        # On the disk of the run, since a checkpoint may not fit into the temporary folder.
        top = trainer.default_root_dir if "://" not in trainer.default_root_dir else gettempdir()
        self._received = Path(top, f"thinwire-received-{self.global_rank}")
        path, self._beside = own_files.same_checkpoint(trainer, given, self._received, group)
        return path

    def setup(self, trainer: Any) -> None:
        """Attaches to the optimizers that the module has made for this fit; a test has none."""
        # Before a test Lightning sends rank 0's whole model to all ranks.
        ddp = importlib.import_module(f"{self.package}.strategies.ddp")
        check_sync_module(ddp)
        with replaced(ddp, SYNC_MODULE, broadcast_differing):
            super().setup(trainer)
        if trainer.state.fn != "fit":
            return
        self._end_fit()
        self._trainer, self._trains, self.rounds = trainer, True, []
        self._loaded = self._left = False
        if isinstance(self._settings.get("group"), Group):
            check_one_optimizer(self.optimizers, self._settings["group"])
        if self._share is not None and self.is_global_zero:
            for folder in {getattr(c, "dirpath", None) for c in trainer.checkpoint_callbacks} - {
                None
            }:
                argument = "default_root_dir, or dirpath of ModelCheckpoint"
                self._folders.enter_context(own_folder(str(folder), self._share.name, argument))
        if self.world_size > 1:
            check_apart(self.lightning_module, self.optimizers)
        # A single optimizer gets the whole module, so that its tensors have names.
        whole = len(self.optimizers) == 1
        for optimizer in self.optimizers:
            module = self.lightning_module
            given = with_other_parameters(module, optimizer) if whole else params_of(optimizer)
            self.rounds.append(PluggedIn(given, optimizer, ranks_per_worker=1, **self._of_fit))
            self.rounds[-1].average_beside([self.model])
            self.rounds[-1].traffic.way_out = FEWER_WAITS
            check_trainer(self.rounds[-1])
        callback = importlib.import_module(f"{self.package}.callbacks").Callback
        trainer.callbacks.insert(0, type("AgreedModelFirst", (First, callback), {})(self))
        if self.world_size > 1 and Stop.fits(trainer):
            self._stop = Stop(trainer, late=any(r.worker.settings.overlaps for r in self.rounds))
        self._averages.follow(self.rounds, self.lightning_module, trainer.callbacks)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Gives a worker without a process group its own order of the training data."""
        if self._share is not None and self._reorders and self.lightning_module.trainer.training:
            # A copy: the program may validate or predict with the same loader.
            dataloader = copy.copy(dataloader) if isinstance(dataloader, DataLoader) else dataloader
            reorder(dataloader, self._share)
        return dataloader

    def on_train_start(self) -> None:
        """Starts at the run's position; makes callbacks' weight averages track the global model."""
        trainer = self._trainer
        check_same_steps("steps to take", last_step(trainer))
        self._averages.follow(self.rounds, self.lightning_module, trainer.callbacks)
        if self._share is not None and self._reorders:
            reseed(self._share)
        step, anew = trainer.global_step, not trainer.ckpt_path
        for rounds in self.rounds if self._follows else ():
            if run := skipper_of(rounds, step, self._loaded, anew):
                self._pace = Pace(trainer, run)
        self.keep_pace()
        # With several optimizers, Lightning counts the steps of all of them.
        if len(self.rounds) == 1 and self.lightning_module.automatic_optimization:
            self.rounds[0].runner.expect_end(last_step(trainer) - trainer.global_step)

    def keep_pace(self) -> None:
        """Skips the steps of the rounds that this worker has missed."""
        if self._pace is not None:
            self._pace.skip()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Checks before each step whether training must stop."""
        if self._stop is not None:
            self._stop.look(sum(rounds.round for rounds in self.rounds))
        if batch_idx == 0 and only_looks(self._trainer):
            # A callback has put the average into the model.
            self.finish()

    def optimizer_step(self, optimizer: Any, closure: Any, *more: Any, **named: Any) -> Any:
        """Takes a step, unless the trainer only updates BatchNorm's statistics."""
        step = super().optimizer_step
        return step_unless_only_looking(self._trainer, step, optimizer, closure, *more, **named)

    def on_train_end(self) -> None:
        """Makes all ranks end with the same model, whether trained or written by a callback."""
        # Ask before the last round: rank 0 may hold the store, and exits soon after that.
        stops = self._stop is not None and self._stop.was_asked()
        self.finish()
        if self._pace is not None:
            self._pace.end()
        for rounds in self.rounds:
            rounds.leave()
        self._left = not all(rounds.worker.members.fixed for rounds in self.rounds)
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
        self._folders.close()
        self._trains, self._stop, self._pace = False, None, None

    # The global model.

    @contextmanager
    def agreed_model(self) -> Iterator[None]:
        """Puts the global model into the module during a `with` block.

        Use it in your own callbacks that read the model between two rounds; nothing is sent.
        """
        with ExitStack() as stack:
            for rounds in self.rounds if self._trains else []:
                stack.enter_context(rounds.agreed_model())
            yield

    def agree(self) -> None:
        """Runs a round for each optimizer that has stepped since its last round.

        Call it on all ranks.
        """
        for rounds in self.rounds:
            if rounds.worker.ahead:
                rounds.sync()

    def finish(self) -> None:
        """Runs the last rounds, so that all ranks hold the same model; see `LocalSGD.finish`."""
        # A worker that has left its group can no longer ask the others.
        for rounds in () if self._left else self.rounds:
            rounds.finish()

    def finish_if_last(self) -> None:
        """Runs the last round if no further step will follow.

        So the model that is then validated and saved includes the last steps.
        """
        if not self.rounds or self._shown is not None or self._trainer.interrupted:
            return
        if not self._trains or is_last_step(self._trainer):
            self.finish()

    def close_epoch(self) -> None:
        """Runs a closing round if the last batch has ended an epoch that deserves one."""
        trainer = self._trainer
        batches = trainer.num_training_batches
        # `on_train_start` has checked that all ranks' epochs are equal only if their number is set.
        is_common = trainer.max_steps == -1 and trainer.max_epochs != -1 and math.isfinite(batches)
        if is_common and trainer.is_last_batch and self._shown is None:
            steps = math.ceil(batches / trainer.accumulate_grad_batches)
            for rounds in self.rounds:
                if trainer_closes_epoch(rounds.runner, steps):
                    rounds.sync()

    def show_agreed(self) -> None:
        """Puts the global model into the module, until `hide_agreed`."""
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
        """Returns the state of the global model; the trainer calls this on all ranks."""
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
            rest = {
                k: v for k, v in checkpoint.items() if k not in ("state_dict", "optimizer_states")
            }
            states = [
                state_of(rounds, rest if rounds is self.rounds[0] else None)
                for rounds in self.rounds
            ]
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
        """Restores each rank's own state; a rank whose file is missing takes a peer's.

        Raises:
            ConfigError: the state was saved with other settings, or for other optimizers.
        """
        super().load_optimizer_state_dict(checkpoint)
        (path, step), beside, self._beside = self._resumed, self._beside, ""
        if not path or not self.rounds:
            return
        # A tuner restores its own checkpoint during a fit, under rank 0's name.
        beside = beside or self.broadcast(path)
        self._loaded = own_files.resume(beside, self.global_rank, self.rounds, step)
        for rounds in self.rounds:
            rounds.resumer.compare_start()
        if self._received is not None:
            shutil.rmtree(self._received, ignore_errors=True)

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Waits for all ranks; then each links or removes its files to match the checkpoints."""
        with self._waiting("barrier"):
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
        """Calls `DDPStrategy.reduce`, and logs a long wait."""
        with self._waiting("reduce"):
            return super().reduce(*args, **kwargs)

    def broadcast(self, *args: Any, **kwargs: Any) -> Any:
        """Calls `DDPStrategy.broadcast`, and logs a long wait."""
        with self._waiting("broadcast"):
            return super().broadcast(*args, **kwargs)

    def all_gather(self, *args: Any, **kwargs: Any) -> Any:
        """Calls `DDPStrategy.all_gather`, and logs a long wait."""
        with self._waiting("all_gather"):
            return super().all_gather(*args, **kwargs)

    def _waiting(self, method: str) -> AbstractContextManager[None]:
        return waiting(f"in Lightning's {method}()") if self.world_size > 1 else nullcontext()


class First:
    """A callback that runs before all others, so that they see the global model.

    Args:
        strategy: the trainer's strategy.
    """

    def __init__(self, strategy: Strategy) -> None:
        super().__init__()
        self._strategy = strategy

    def on_validation_start(self, *_: Any) -> None:
        """Puts the global model into the module, until the strategy's `on_validation_end`."""
        self._strategy.show_agreed()

    def on_train_batch_end(self, *_: Any) -> None:
        """Moves the trainer to the run's position, and may end its epoch with a round."""
        self._strategy.keep_pace()
        self._strategy.close_epoch()

    def on_train_epoch_end(self, *_: Any) -> None:
        """Runs the last round, if no step follows."""
        self._strategy.finish_if_last()

    def on_train_end(self, *_: Any) -> None:
        """Runs the last round, before callbacks put averages into the model."""
        self._strategy.finish()
