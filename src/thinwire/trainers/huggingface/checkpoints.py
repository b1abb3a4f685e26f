"""A trainer's checkpoints: the newest complete one, and each rank's own files in them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch.distributed as dist

from thinwire.replica.summary import LOG
from thinwire.trainers.attach import Attached
from thinwire.trainers.rank_state import remove_own_state, write_own_state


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
