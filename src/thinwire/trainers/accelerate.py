"""The part of `attach` that handles an optimizer which an Accelerator has prepared.

Where workers have no process group, it gives each worker its own order of the training data, and
keeps the prepared schedulers at the run's position.

Accelerate saves the model, the optimizer and whatever was registered for checkpointing once, as
rank 0 has them. But each rank has its own unsent updates and its own optimizer state. So each rank
writes them into the same folder itself, as `thinwire-RANK.pt`, and reads them from there.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import RandomSampler

from thinwire.base.heap import objects_of
from thinwire.base.private_apis.accelerate import (
    check_lists,
    loaders,
    optimizers,
    registered_objects,
    schedulers,
)
from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.group import Share
from thinwire.trainers.follow import StepSkipper, advance
from thinwire.trainers.order import reorder, reseed
from thinwire.trainers.rank_state import (
    global_place,
    own_folder,
    remove_own_state,
    resume_rounds,
    saved_position,
    write_own_state,
)
from thinwire.trainers.start import broadcasts, unequal


def hooks_of_accelerator(
    rounds: LocalSGD,
    accelerator: Any,
    number: int,
    sent: int,
    reorders: bool,
    after_step: list[Callable[[], None]] | None,
) -> list[Any]:
    """Makes the Accelerator that prepared an optimizer save and load its rounds, too.

    Args:
        rounds: the `LocalSGD` that is attached to the optimizer.
        accelerator: the Accelerator that prepared the optimizer.
        number: the optimizer's index among the Accelerator's optimizers.
        sent: the bytes of the model that the Accelerator has broadcast to all ranks.
        reorders: whether a worker without a process group gets its own order of the data.
        after_step: the list of callbacks after each step. It gets one that makes the schedulers
            follow the run; None if they should not follow it.

    Returns:
        The hooks; call `remove()` of each when the rounds end.

    Raises:
        ConfigError: the Accelerator does not know of the other ranks, so it gives each all data.
    """
    ranks, in_group = global_place()[1], rounds.worker.members.fixed
    if in_group and ranks > 1 and accelerator.num_processes == 1 and loaders(accelerator):
        raise ConfigError(
            f"{ranks} ranks train together, but each is set up as a single process: all would "
            "train on the same data and write the same files. Without GPUs, pass use_cpu=True to "
            "TrainingArguments, or cpu=True to Accelerator"
        )
    each = rounds.worker.site.size if rounds.worker.site.formed else 1
    if after_step is not None and 1 < ranks == len(rounds.runner.group.global_ranks) * each:
        _warn_of_start(accelerator, rounds, sent)
    if reorders and (share := rounds.runner.group.share()) is not None:
        _reorder_training_data(accelerator, rounds, share)
    schedules, hooks = None, []
    if after_step is not None and not rounds.worker.members.fixed:
        schedules = _Schedules(rounds, accelerator)
        after_step.append(schedules.stepped)
        # Accelerate has no hook after `load_state`, and the rate must be right for the next step.
        hooks.append(rounds.inner.register_step_pre_hook(schedules.skip))
    kept = _Kept(rounds, accelerator, number, schedules)
    return [
        *hooks,
        kept,
        accelerator.register_save_state_pre_hook(kept.save),
        accelerator.register_load_state_pre_hook(kept.load),
    ]


def sent_model(accelerator: Any, wrappers: Sequence[torch.nn.Module]) -> int:
    """Returns the bytes that DDP wrappers have broadcast when they were made.

    Args:
        accelerator: the Accelerator that made the wrappers, or None.
        wrappers: the DDP wrappers.
    """
    sent = bool(wrappers) and (accelerator is None or broadcasts(accelerator.ddp_handler))
    return sum(p.nbytes for wrapper in wrappers for p in wrapper.parameters()) if sent else 0


def _warn_of_start(accelerator: Any, rounds: LocalSGD, sent: int) -> None:
    """Warns if `prepare` has sent the model, or the ranks' loaders have unequal lengths."""
    try:
        batches = len(loaders(accelerator)[0])
    except (IndexError, TypeError):
        batches = None
    difference = unequal("batches in its first loader", batches)
    if not rounds.worker.members.is_first:
        return
    if difference:
        warn(
            "uneven-end",
            f"{difference}: all ranks must take the same number of steps, or one waits forever",
        )
    if sent:
        warn(
            "extra-traffic",
            f"accelerator.prepare() has sent rank 0's whole model, {sent / 1e6:,.1f} MB, to all "
            "ranks. To send only what differs, call "
            "thinwire.accelerate.skip_broadcast(accelerator) before it",
        )


def _reorder_training_data(accelerator: Any, rounds: LocalSGD, share: Share) -> None:
    """Reorders the loaders that shuffle, and the first prepared one while the model trains."""
    model = rounds.worker.given

    def trains() -> bool:
        # Predictions must keep the order of their data.
        return torch.is_grad_enabled() and getattr(model, "training", True)

    for number, loader in enumerate(loaders(accelerator)):
        if isinstance(getattr(loader.batch_sampler, "sampler", None), RandomSampler):
            reorder(loader, share)
        elif number == 0:
            reorder(loader, share, trains)
    reseed(share)


class _Schedules:
    """Steps the prepared schedulers for the steps that the run has taken without this worker.

    Args:
        rounds: the `LocalSGD` that is attached to the optimizer.
        accelerator: the Accelerator that prepared the schedulers.

    Attributes:
        step: the steps that the schedulers know of, or will after the program has stepped them.
    """

    def __init__(self, rounds: LocalSGD, accelerator: Any) -> None:
        self._rounds, self._accelerator, self.step = rounds, accelerator, 0
        self._skipper = StepSkipper(rounds, 0, resumed=False, anew=False)
        self.skip()

    def loaded(self, step: int, resumed: bool) -> None:
        """Notes that Accelerate is about to load the schedulers as they were at this step."""
        self.step, self._skipper = step, StepSkipper(self._rounds, step, resumed, anew=False)

    def stepped(self) -> None:
        """Counts a step, and skips the steps of the rounds that this worker has missed."""
        self.step += 1
        self.skip()

    def skip(self, *_: Any) -> None:
        """Steps the schedulers up to the run's position."""
        skipped = self._skipper.behind(self.step, inf)
        self.step += skipped
        for prepared in schedulers(self._accelerator) if skipped else ():
            ours = any(each.optimizer is self._rounds.inner for each in prepared.optimizers)
            if ours and prepared.step_with_optimizer:
                # Accelerate steps a scheduler once for each process that has a batch.
                each = 1 if prepared.split_batches else self._accelerator.num_processes
                advance(prepared.scheduler, skipped * each, spare=1)


class _Kept:
    """Writes and reads this rank's own state in the folders of an Accelerator.

    Args:
        rounds: the rounds to save.
        accelerator: the Accelerator that saves the rest of the checkpoint.
        number: the optimizer's number among those that the Accelerator has prepared.
        schedules: the schedulers that follow the run, if any do.
    """

    def __init__(
        self, rounds: LocalSGD, accelerator: Any, number: int, schedules: _Schedules | None
    ) -> None:
        self._rounds, self._accelerator, self._schedules = rounds, accelerator, schedules
        rank = accelerator.process_index
        self._suffix = ".pt" if number == 0 else f"-{number}.pt"
        self._name = f"thinwire-{rank}{self._suffix}"
        self._claim, self._claimed = ExitStack(), ""
        self._draws = f"random_states_{rank}.pkl"

    def save(self, _models: Any, _weights: Any, folder: str) -> None:
        """Writes this rank's state before Accelerate writes the rest."""
        self._leave_out()
        file, name = Path(folder, self._name), self._rounds.runner.group.name
        if name and self._accelerator.is_main_process and folder != self._claimed:
            # It keeps the folder until it saves to another one: each worker saves at its own time.
            self._claim.close()
            self._claim.enter_context(own_folder(folder, name, "folder for save_state"))
            self._claimed = folder
        self._remove_old(Path(folder).parent)
        write_own_state(file, self._rounds)

    def load(self, _models: Any, folder: str) -> None:
        """Reads this rank's state; what Accelerate reads after it does not overwrite it."""
        registered = registered_objects(self._accelerator)
        written = [f for f in Path(folder).iterdir() if re.match(r"custom_checkpoint_\d+", f.name)]
        if any(one is self._rounds for one in registered) and len(written) == len(registered):
            # An older version let Accelerate write this state, so Accelerate reads it, too.
            return
        self._leave_out()
        file, others = Path(folder, self._name), self._of_others(Path(folder))
        resumed = resume_rounds(self._rounds, str(file), others)
        if self._schedules is not None:
            self._schedules.loaded(saved_position(file, self._rounds.position), resumed)

    def remove(self) -> None:
        """Lets other workers use the folder to which this one has saved last."""
        self._claim.close()

    def _of_others(self, folder: Path) -> list[str]:
        """Returns the files of this rank's counterparts, as after machines have changed ranks."""
        site, name = self._rounds.worker.site, re.compile(rf"thinwire-(\d+){self._suffix}")
        found = ((file, name.fullmatch(file.name)) for file in sorted(folder.iterdir()))
        return [str(file) for file, of in found if of and int(of[1]) % site.size == site.rank]

    def _leave_out(self) -> None:
        # If the program has registered the rounds, Accelerate would give rank 0's state to all.
        registered = registered_objects(self._accelerator)
        registered[:] = [one for one in registered if one is not self._rounds]

    def _remove_old(self, run: Path) -> None:
        """Removes this rank's files beyond `total_limit`; Accelerate prunes on one machine only."""
        project = self._accelerator.project_configuration
        if not project.automatic_checkpoint_naming or project.total_limit is None:
            return
        files = run.glob(f"checkpoint_*/{self._name}")
        held = [file for file in files if not (file.parent / "random_states_0.pkl").exists()]
        held.sort(key=lambda file: int(file.parent.name.rpartition("_")[2]))
        for file in held[: max(0, len(held) + 1 - project.total_limit)]:
            remove_own_state(file, self._draws)


def accelerator_of(inner: torch.optim.Optimizer) -> tuple[Any, int]:
    """Returns the Accelerator that prepared an optimizer, and the optimizer's index in it.

    An optimizer does not refer to its Accelerator, so this looks through all objects of the
    program.
    """
    kind = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    if kind is None:
        return None, 0
    # The Accelerator may be older than the optimizer, and frozen. Searching frozen objects has a
    # cost, so it comes second, and only if the program has made an Accelerator.
    made_one = getattr(sys.modules.get("accelerate.state"), "is_initialized", lambda: True)()
    for older in (inner, kind) if made_one else (inner,):
        for held in objects_of(kind, made_after=older):
            for number, prepared in enumerate(optimizers(held)):
                if getattr(prepared, "optimizer", None) is inner:
                    check_lists(held)
                    return held, number
    return None, 0
