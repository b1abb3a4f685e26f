"""Each rank's own rounds in what Accelerate saves: `accelerator.save_state` and `load_state`.

Accelerate saves the model, the optimizer and whatever was registered for checkpointing once, as
rank 0 has them. What a rank has not sent yet is its own, and so are its optimizer's moments. So
each rank writes them into the same folder itself, as `thinwire-RANK.pt`, and reads them from there.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import torch

from thinwire.base.heap import objects_of
from thinwire.errors import ConfigError
from thinwire.optimizer import LocalSGD
from thinwire.trainers.rank_state import (
    global_place,
    remove_own_state,
    resume_rounds,
    write_own_state,
)


def hooks_of_accelerator(rounds: LocalSGD) -> list[Any]:
    """Makes the Accelerator that prepared an optimizer save and load its rounds, too.

    Args:
        rounds: attached to the optimizer.

    Returns:
        The hooks; call `remove()` of each when the rounds end. Empty if there is no Accelerator.

    Raises:
        ConfigError: the Accelerator does not know of the other ranks, so it gives each all data.
    """
    accelerator, number = _accelerator_of(rounds.inner)
    if accelerator is None:
        return []
    ranks, in_group = global_place()[1], rounds.worker.members.fixed
    if in_group and ranks > 1 and accelerator.num_processes == 1 and accelerator._dataloaders:
        raise ConfigError(
            f"{ranks} ranks train together, but each is set up as a single process: all would "
            "train on the same data and write the same files. Without GPUs, pass use_cpu=True to "
            "TrainingArguments, or cpu=True to Accelerator"
        )
    kept = _Kept(rounds, accelerator, number)
    return [
        accelerator.register_save_state_pre_hook(kept.save),
        accelerator.register_load_state_pre_hook(kept.load),
    ]


class _Kept:
    """Writes and reads this rank's own state in the folders of an Accelerator.

    Args:
        rounds: the rounds to save.
        accelerator: the one that saves the rest.
        number: the optimizer's number among those that the Accelerator has prepared.
    """

    def __init__(self, rounds: LocalSGD, accelerator: Any, number: int) -> None:
        self._rounds, self._accelerator = rounds, accelerator
        rank = accelerator.process_index
        self._name = f"thinwire-{rank}.pt" if number == 0 else f"thinwire-{rank}-{number}.pt"
        self._draws = f"random_states_{rank}.pkl"

    def save(self, _models: Any, _weights: Any, folder: str) -> None:
        """Writes this rank's state before Accelerate writes the rest."""
        self._leave_out()
        self._remove_old(Path(folder).parent)
        write_own_state(Path(folder, self._name), self._rounds)

    def load(self, _models: Any, folder: str) -> None:
        """Reads this rank's state; what Accelerate reads after it does not overwrite it."""
        registered = self._accelerator._custom_objects
        written = [f for f in Path(folder).iterdir() if re.match(r"custom_checkpoint_\d+", f.name)]
        if any(one is self._rounds for one in registered) and len(written) == len(registered):
            # An older version let Accelerate write this state, so Accelerate reads it, too.
            return
        self._leave_out()
        resume_rounds(self._rounds, str(Path(folder, self._name)))

    def _leave_out(self) -> None:
        # Where the program has registered the rounds, Accelerate would give those of rank 0 to all.
        registered = self._accelerator._custom_objects
        registered[:] = [one for one in registered if one is not self._rounds]

    def _remove_old(self, run: Path) -> None:
        """Removes what `total_limit` no longer allows; Accelerate does so on one machine only."""
        project = self._accelerator.project_configuration
        if not project.automatic_checkpoint_naming or project.total_limit is None:
            return
        files = run.glob(f"checkpoint_*/{self._name}")
        held = [file for file in files if not (file.parent / "random_states_0.pkl").exists()]
        held.sort(key=lambda file: int(file.parent.name.rpartition("_")[2]))
        for file in held[: max(0, len(held) + 1 - project.total_limit)]:
            remove_own_state(file, self._draws)


def _accelerator_of(inner: torch.optim.Optimizer) -> tuple[Any, int]:
    """Returns the Accelerator that has prepared an optimizer, and its number among those it has.

    An optimizer does not refer to its Accelerator, so this looks through all objects of the
    program.
    """
    kind = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    if kind is None:
        return None, 0
    for held in objects_of(kind):
        for number, prepared in enumerate(held._optimizers):
            if getattr(prepared, "optimizer", None) is inner:
                return held, number
    return None, 0
