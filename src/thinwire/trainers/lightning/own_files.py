"""Each rank's own state, in a file beside the checkpoint that a Lightning trainer writes for all.

`FILE.thinwire-RANK` is beside FILE, on a disk or in a store that fsspec reaches. It is written
whole or not at all. If `last.ckpt` is a link, the files beside it are links, too. When a checkpoint
is removed, so are the files beside it.
"""

from __future__ import annotations

import glob
import os
import pickletools
import posixpath
import shutil
import zipfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import fsspec
import torch
from fsspec.implementations.local import LocalFileSystem
from torch import nn

from thinwire.base import tensor_file
from thinwire.base.files import durable_file
from thinwire.base.private_apis.lightning import asked_for_last
from thinwire.base.store import equal_parts
from thinwire.base.upgrades import upgrade_lightning_states
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.trainers.newest import (
    Checkpoint,
    bring_files,
    newest_checkpoint,
    only_own_files,
    orphans,
)
from thinwire.trainers.rank_state import global_place, load_own_state, own_state, run_in
from thinwire.trainers.rebuild import rebuilt

SUFFIX = ".thinwire-"
WAY_OUT = "To restart the rounds from this checkpoint, delete its files .thinwire-*"
SAVED_AT = "global_step"
"""The key of the trainer's step at which a state was saved."""


def beside(checkpoint: str, rank: int) -> str:
    """Returns the path or URL of a rank's own file."""
    return f"{checkpoint}{SUFFIX}{rank}"


def write(
    checkpoint: str, rank: int, states: list[dict[str, Any]], global_step: int, options: Any = None
) -> None:
    """Writes a rank's own states, one for each optimizer.

    Args:
        checkpoint: the trainer's file, as a path or URL.
        rank: this rank.
        states: the state of each optimizer's rounds.
        global_step: the trainer's step.
        options: options for the store, as the trainer was given them.
    """
    for state in states:
        state[SAVED_AT] = global_step
    own = beside(checkpoint, rank)
    system, path = fsspec.url_to_fs(own, **{**equal_parts(own), **(options or {})})
    system.makedirs(posixpath.dirname(path), exist_ok=True)
    if not isinstance(system, LocalFileSystem):
        # A store shows a file only when all of it is there.
        with system.open(path, "wb") as file:
            tensor_file.save(states, file)
        return
    with durable_file(Path(path), part=Path(f"{path}.part")) as file:
        tensor_file.save(states, file)


def resume(checkpoint: str, rank: int, rounds: Sequence[LocalSGD], global_step: int | None) -> bool:
    """Loads the states that this rank saved beside a checkpoint; returns whether it has any.

    Args:
        checkpoint: the trainer's file, as a path or URL.
        rank: this rank.
        rounds: of each optimizer.
        global_step: the step at which the trainer saved the checkpoint, if known.

    Raises:
        ConfigError: they were saved with other settings, or for other optimizers.
    """
    file = _found(checkpoint, rank)
    states = own_state(file) or [None] * len(rounds)
    if len(states) < len(rounds):
        raise ConfigError(
            f"{checkpoint} was saved with {len(states)} optimizers, and the module now makes "
            f"{len(rounds)}. {WAY_OUT}"
        )
    loaded = []
    for each, state in zip(rounds, upgrade_lightning_states(states, len(rounds)), strict=True):
        # Files that older versions wrote hold no step.
        step = global_step if state is None else state.pop(SAVED_AT, global_step)
        # For example after a crash between writing the two files.
        other = f"is of step {step}, and the checkpoint itself of step {global_step}"
        try:
            loaded.append(load_own_state(each, state, file, other if step != global_step else ""))
        except ConfigError as error:
            raise ConfigError(f"{checkpoint}: {error}. {WAY_OUT}") from error
    return all(loaded)


def same_checkpoint(trainer: Any, given: Any, folder: Path, group: object) -> tuple[Any, str]:
    """Brings the newest checkpoint that any rank was given to all ranks; all must call it.

    Args:
        trainer: at the start of a fit.
        given: this rank's `ckpt_path`, or None.
        folder: gets the files that this rank lacks.
        group: as `LocalSGD` takes it.

    Returns:
        The file that this rank loads, or None; and the path beside which its own states are.

    Raises:
        ConfigError: ranks' own files are all that is left of a run, and the fit would start anew.
    """
    found: list[Checkpoint] = []
    tops = [Path(c.dirpath) for c in trainer.checkpoint_callbacks if getattr(c, "dirpath", None)]

    def find(path: Any, own: Any = None) -> Checkpoint | None:
        if path:
            step, files = _step_in(str(path)) or 0, _own_files(str(own or path))
            found.append(Checkpoint(str(own or path), step, run_in(files.values())))
        return next(iter(found), None)

    if (best := newest_checkpoint(partial(find, given))) is None:
        saved = (str(file) for top in tops for file in top.glob(f"*{SUFFIX}*[0-9]"))
        left = {Path(file.rpartition(SUFFIX)[0]) for file in saved}
        if not (lost := orphans((p.name for p in left), (p.name for p in left if p.exists()))):
            return None, ""
        given = folder / "rebuilt.ckpt"

        def rebuild() -> Checkpoint | None:
            path = _rebuild(left, trainer.lightning_module, given)
            return None if path is None else find(given, path)

        if not asked_for_last(trainer) or (best := newest_checkpoint(rebuild)) is None:
            way_out = (
                'give fit() ckpt_path="last" to resume from these files; if you did, they do not '
                "suffice, so bring the checkpoint back. For a new run, give another dirpath"
            )
            raise only_own_files(lost, way_out)
    has = bool(found) and found[0].step == best.step
    if "://" in best.path:
        return (given if has else best.path), best.path
    # Each rank has written its file beside rank 0's path, on its own machine.
    paths = [
        *(str(top / Path(best.path).name) for top in tops),
        best.path,
        *(each.path for each in found if has),
    ]
    own = {
        rank: file
        for path in paths
        for rank, file in _own_files(path).items()
        if _step_in(str(file)) in (best.step, None)
    }
    copied, rank = folder / Path(best.path).name, global_place()[0]
    seen = {f"{SUFFIX}{other}": file for other, file in own.items()}
    seen |= {"": Path(given)} if has else {}

    def needs(rank: int, names: Sequence[str]) -> list[str]:
        return [name for name in names if name in ("", f"{SUFFIX}{rank}")]

    came = bring_files(seen, needs, lambda name: Path(f"{copied}{name}"), group)
    mine = f"{SUFFIX}{rank}"
    base = str(copied) if mine in came else str(own.get(rank, paths[-1])).removesuffix(mine)
    return (str(copied) if "" in came else given), base


def _rebuild(lost: Iterable[Path], module: nn.Module, file: Path) -> Path | None:
    """Writes the newest of these checkpoints anew, from the files beside it; returns which."""

    def step(path: Path) -> int:
        return max((_step_in(str(f)) or 0 for f in _own_files(str(path)).values()), default=0)

    for path in sorted(lost, key=step, reverse=True):
        own = [f for f in _own_files(str(path)).values() if _step_in(str(f)) == step(path)]
        if held := rebuilt(own, module):
            weights = {**module.state_dict(), **held.weights}
            content = {"state_dict": weights, "optimizer_states": held.optimizers}
            file.parent.mkdir(parents=True, exist_ok=True)
            with durable_file(file) as opened:
                torch.save({**held.of_trainer, **content}, opened)
            log_warning(
                "missing-checkpoint",
                "no rank sees %s: the fit resumes from the ranks' files beside it",
                path,
            )
            return path
    return None


def _own_files(checkpoint: str) -> dict[int, Path]:
    """Returns the ranks' files beside a checkpoint of this machine, or beside its link's target."""
    found: dict[int, Path] = {}
    for path in (Path(checkpoint).resolve(), Path(checkpoint)):
        for file in path.parent.glob(f"{glob.escape(path.name)}{SUFFIX}*"):
            if (rank := file.name.rpartition("-")[2]).isdigit() and file.exists():
                found[int(rank)] = file
    return found


def _step_in(file: str) -> int | None:
    """Returns the trainer's step in a checkpoint or a rank's file, without reading its tensors.

    Returns None if it holds none, is cut short, or was written by a plug-in in another format.

    Raises:
        FileNotFoundError: there is no such file.
    """
    with suppress(IsADirectoryError, LookupError, ValueError, zipfile.BadZipFile):
        with fsspec.open(file, "rb") as opened:
            if tensor_file.is_tensor_file(opened):
                return int(tensor_file.load(opened, with_values=False)[0][SAVED_AT])
        with fsspec.open(file, "rb") as opened, zipfile.ZipFile(opened) as archive:
            (name,) = (name for name in archive.namelist() if name.endswith("/data.pkl"))
            # Not torch.load: a checkpoint may hold objects, whose code must not run here.
            values = [value for op, value, _ in pickletools.genops(archive.read(name))
                      if "PUT" not in op.name and op.name != "MEMOIZE"]  # fmt: skip
        step = values[values.index(SAVED_AT) + 1]
        return step if isinstance(step, int) else None
    return None


def remove(checkpoint: str, ranks: Iterable[int]) -> None:
    """Removes these ranks' own files beside a checkpoint, if there are any."""
    for rank in ranks:
        system, path = fsspec.url_to_fs(beside(checkpoint, rank))
        with suppress(FileNotFoundError):
            system.rm_file(path)


def link(checkpoint: str, rank: int) -> None:
    """Makes this rank's own file a link, too, if the checkpoint is a link to another one."""
    system, path = fsspec.url_to_fs(checkpoint)
    if not isinstance(system, LocalFileSystem) or not os.path.islink(path):
        return
    target, place = beside(os.readlink(path), rank), beside(path, rank)
    if os.path.islink(place) and os.readlink(place) == target:
        return
    if os.path.exists(os.path.join(os.path.dirname(place), target)):
        with suppress(FileNotFoundError):
            os.remove(place)
        try:
            os.symlink(target, place)
        except OSError:  # Windows lets few users make links.
            shutil.copyfile(os.path.join(os.path.dirname(place), target), place)


def _found(checkpoint: str, rank: int) -> str:
    """Returns the path of this rank's own file, beside the checkpoint or beside its link target."""
    system, path = fsspec.url_to_fs(checkpoint)
    if isinstance(system, LocalFileSystem) and not os.path.exists(beside(path, rank)):
        return beside(os.path.realpath(path), rank)
    return beside(checkpoint, rank)
