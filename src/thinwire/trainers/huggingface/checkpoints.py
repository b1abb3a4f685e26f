"""A trainer's checkpoints: the newest complete one, and each rank's own files in them."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial, wraps
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from thinwire.base.files import durable_file, write_atomically
from thinwire.base.warning import log_warning
from thinwire.trainers.attach import Attached
from thinwire.trainers.newest import (
    Checkpoint,
    bring_files,
    newest_checkpoint,
    only_own_files,
    orphans,
    resume_together,
)
from thinwire.trainers.rank_state import global_place, remove_own_state, run_in, write_own_state
from thinwire.trainers.rebuild import rebuilt

STATE = "trainer_state.json"
"""The trainer writes this file after the model and the optimizer."""
RESUME = "resume_from_checkpoint"
COPY = "resumed-"
"""With a step, names the folder of a checkpoint that was copied or rebuilt to resume from."""
OF_RANK = re.compile(r"(?:thinwire-|rng_state_)(\d+)\.pth?")


def last_checkpoint(folder: str | Path) -> str | None:
    """Returns a trainer's newest complete checkpoint for `resume_from_checkpoint`, or None.

    `get_last_checkpoint` of transformers also returns one that a crash or Ctrl-C left unfinished.

    Args:
        folder: the trainer's `output_dir`; it need not exist.
    """
    complete = []
    for checkpoint in Path(folder).glob("checkpoint-*"):
        try:
            state = json.loads((checkpoint / STATE).read_bytes())
            complete.append((state["global_step"], str(checkpoint)))
        except (OSError, ValueError, KeyError):
            log_warning(
                "damaged-file", "%s is skipped: it has no complete trainer_state.json", checkpoint
            )
    return max(complete)[1] if complete else None


def train_together(trainer: Any, group: object) -> None:
    """Makes `trainer.train` resume all ranks from the newest checkpoint that any rank was given."""
    train = trainer.train

    @wraps(train)
    def together(*given: Any, **named: Any) -> Any:
        if not resume_together(group):
            return train(*given, **named)
        # False if the program does not ask to resume, and None if it has found nothing.
        own = given[0] if given else named.pop(RESUME, False)
        path = same_checkpoint(trainer, own, group)
        trained = train(path, *given[1:], **named) if given or path else train(**named)
        if path is not None and Path(path).name.startswith(COPY):
            shutil.rmtree(path, ignore_errors=True)
        return trained

    trainer.train = together


def same_checkpoint(trainer: Any, given: str | Path | bool | None, group: object) -> str | None:
    """Returns this rank's folder of the newest checkpoint that any rank was given, or None.

    All ranks must call it. Files that a rank lacks are copied into its `output_dir`.

    Args:
        trainer: the trainer, before it trains.
        given: this rank's `resume_from_checkpoint`.
        group: as `LocalSGD` takes it.
    """
    run, found = Path(trainer.args.output_dir), list[Checkpoint]()

    def find(path: str | Path | bool | None) -> Checkpoint | None:
        if not (path := last_checkpoint(run) if path is True else path):
            return None
        step = json.loads(Path(str(path), STATE).read_bytes()).get("global_step", 0)
        found.append(Checkpoint(str(path), step, run_in(Path(str(path)).glob("thinwire-*.pt"))))
        return found[0]

    if (best := newest_checkpoint(partial(find, given))) is None:
        left = [*run.glob("checkpoint-*/thinwire-*.pt"), *run.glob(f"{COPY}*/{STATE}")]
        own = [] if given is False else left
        whole = run.glob(f"checkpoint-*/{STATE}")
        if not (lost := orphans(*({file.parent.name for file in each} for each in (own, whole)))):
            return None if given is not True else _none_found(run)
        if (best := newest_checkpoint(lambda: find(_rebuild(trainer)))) is None:
            way_out = "bring the checkpoint back, or start a new run in another output_dir"
            raise only_own_files(lost, way_out)
    written = run / f"checkpoint-{best.step}"
    has = bool(found) and found[0].step == best.step
    # A copy in the trainer's own folders would never be removed on machines where it saves none.
    folder = Path(found[0].path) if has else run / f"{COPY}{best.step}"
    foreign = best.run and run_in(written.glob("thinwire-*.pt")) not in ("", best.run)
    seen = {
        name: file
        for top in ((folder,) if foreign else (written, folder))
        for file in top.rglob("*")
        if file.is_file() and file.suffix != ".part"
        if OF_RANK.fullmatch(name := file.relative_to(top).as_posix()) or (has and top == folder)
    }

    def needs(rank: int, names: Sequence[str]) -> list[str]:
        own = [n for n in names if (of := OF_RANK.fullmatch(n)) is None or int(of[1]) == rank]
        # With this file the folder counts as complete.
        return sorted(own, key=lambda name: name == STATE)

    bring_files(seen, needs, folder.joinpath, group)
    draws = f"rng_state_{global_place()[0]}.pth"
    if folder.name.startswith(COPY) and draws in seen and not (folder / draws).exists():
        shutil.copyfile(seen[draws], folder / draws)
    for step, copy in _by_step(run, COPY).items():
        if step < best.step:
            shutil.rmtree(copy, ignore_errors=True)
    return str(folder)


def _by_step(run: Path, prefix: str) -> dict[int, Path]:
    """Returns the folders that are named by a prefix and a step."""
    ends = ((folder.name.removeprefix(prefix), folder) for folder in run.glob(f"{prefix}*"))
    return {int(end): folder for end, folder in ends if end.isdigit()}


def _none_found(run: Path) -> NoReturn:
    raise ValueError(f"No valid checkpoint found in output directory ({run}), on any rank")


def _rebuild(trainer: Any) -> Path | None:
    """Returns a folder to resume from, made of the newest ranks' files that this rank sees."""
    run = Path(trainer.args.output_dir)
    copies = {step: copy for step, copy in _by_step(run, COPY).items() if (copy / STATE).exists()}
    for step in sorted({*_by_step(run, "checkpoint-"), *copies}, reverse=True):
        if step in copies:
            return copies[step]
        if held := rebuilt(sorted(run.glob(f"checkpoint-{step}/thinwire-*.pt")), trainer.model):
            (folder := run / f"{COPY}{step}").mkdir(exist_ok=True)
            content = {
                "pytorch_model.bin": held.weights,
                "optimizer.pt": held.optimizers[0],
                "scheduler.pt": held.of_trainer["scheduler"],
            }
            for name, value in content.items():
                # Other ranks of this machine write the same.
                part = folder / f"{name}.{global_place()[0]}.part"
                with durable_file(folder / name, part=part) as file:
                    torch.save(value, file)
            write_atomically(folder / STATE, held.of_trainer["state"].encode())
            log_warning(
                "missing-checkpoint",
                "no rank sees a whole checkpoint: %s is made of ranks' own files",
                folder,
            )
            return folder
    return None


class OwnFiles:
    """Manages this rank's own state files in the trainer's checkpoint folders.

    The trainer removes old checkpoints where it writes them: on the first machine, or on a disk
    that machines share. Elsewhere each rank removes its own files, by the same rules.

    Args:
        args: the trainer's `TrainingArguments`.
        state: the trainer's `TrainerState`.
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

    def write(self, run: Path, rounds: Attached, scheduler: Any) -> None:
        """Writes this rank's state into the checkpoint that the trainer has just written.

        Args:
            run: the folder of the trainer's checkpoints.
            rounds: the rounds to save.
            scheduler: the trainer's learning-rate scheduler.
        """
        self._run = run
        # Before the new one is written: if this rank is killed now, all ranks still have one.
        self.remove_old()
        # The best checkpoint is on the machine that may be lost.
        known = {k: None if k.startswith("best_") else v for k, v in asdict(self._state).items()}
        of_trainer = {"state": json.dumps(known, default=str), "scheduler": scheduler.state_dict()}
        file = run / f"checkpoint-{self._state.global_step}" / self._name
        write_own_state(file, rounds, of_trainer)

    def remove_old(self, ended: bool = False) -> None:
        """Removes this rank's files beyond `save_total_limit`, where the trainer does not.

        Args:
            ended: whether training has ended. If only one checkpoint is allowed, the trainer then
                keeps the best one.
        """
        limit = self._args.save_total_limit
        if limit is None or limit <= 0:
            return
        files = self._run.glob(f"checkpoint-*/{self._name}")
        held = sorted(
            (file for file in files if not (file.parent / STATE).exists()),
            key=lambda file: file.stat().st_mtime,
        )
        best = Path(self._state.best_model_checkpoint or "").name
        kept = [file for file in held if file.parent.name == best]
        if not (ended and limit == 1 and kept):
            kept = list({*kept, *held[-1:]})
        others = [file for file in held if file not in kept]
        for file in others[: max(0, len(held) - max(limit, len(kept)))]:
            remove_own_state(file, self._draws)
