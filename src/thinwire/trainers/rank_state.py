"""Each rank's own state in the checkpoints of trainers, Accelerate and torch.distributed.

A trainer saves the model and one optimizer's state. But residuals, and local steps since the last
round, differ between ranks.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import fsspec
import torch
import torch.distributed as dist

from thinwire.base.files import lock
from thinwire.errors import ConfigError
from thinwire.optimizer import LocalSGD
from thinwire.runtime.agreed_model import LEARNED
from thinwire.runtime.group import GROUP

LOG = logging.getLogger("thinwire")
UNREADABLE = (RuntimeError, EOFError, ValueError, pickle.UnpicklingError)
"""What torch raises for a file that was cut short or altered."""
OWN_STEPS = "own_steps"
"""The key of the number of local steps since the last round, in such a file."""
SAVED_BY = "saved_by"
"""The key of the worker's name in its group."""
SAVED_POSITION = "saved_position"
"""The key of the run's position, in local steps."""
_LOCKED: dict[Path, int] = {}


def own_state(file: str, way_out: str = "") -> Any:
    """Reads the state that this rank saved beside a trainer's checkpoint; all ranks do, or none.

    Args:
        file: a path or URL, of this rank.
        way_out: further advice for the log, if a rank lacks its file.

    Returns:
        The saved state, or None if some rank lacks its file; rank 0 then logs a warning.
    """
    system, path = fsspec.url_to_fs(file)
    rank, N = global_place()
    state = None
    if system.exists(path):
        with system.open(path, "rb") as opened:
            try:
                state = torch.load(opened, map_location="cpu", weights_only=True)
            except UNREADABLE as error:
                LOG.warning("%s cannot be read, and is treated as missing: %s", file, error)
    found = [state is not None] * N
    if N > 1:
        dist.all_gather_object(found, found[0])
    if missing := [other for other, there in enumerate(found) if not there]:
        if rank == 0:
            LOG.warning(
                "%s, or the matching file, is missing on ranks %s: all ranks resume from the "
                "checkpoint's model, the rounds restart, and updates that were not sent yet are "
                "lost. If the files are on several machines, bring those of all ranks together in "
                "one place%s",
                file, missing, way_out,
            )  # fmt: skip
        return None
    return state


def resume_rounds(rounds: LocalSGD, file: str, way_out: str = "") -> bool:
    """Resumes a trainer's rounds from the state that this rank saved beside a checkpoint.

    All ranks must call it, after they have loaded the checkpoint's model or before.

    Args:
        rounds: what `attach` returned.
        file: a path or URL, of this rank.
        way_out: further advice for the log, if a rank lacks its file.

    Returns:
        Whether they were resumed. If not, all ranks start new rounds from the model, and rank 0
        logs why.

    Raises:
        ConfigError: the checkpoint was saved under other settings.
    """
    if (state := own_state(file, way_out)) is None:
        return False
    if problem := of_others(state, rounds):
        if rounds.worker.members.is_first:
            LOG.warning("%s %s: %s", file, problem, without_own_state(rounds))
        return False
    if OWN_STEPS in state:
        state["local"] = state.pop(OWN_STEPS)
    try:
        rounds.load_state_dict(state)
    except ConfigError as error:
        raise ConfigError(
            f"{file}: {error}. To resume with other settings, remove the thinwire-*.pt files from "
            "the checkpoint: the rounds then restart from its model"
        ) from error
    if rounds.worker.summary is not None:
        rounds.worker.summary.forget_start()
    if rounds.worker.members.is_first:
        LOG.info("resumed from %s, after round %d", file, rounds.round)
    return True


def of_others(state: dict[str, Any], rounds: LocalSGD) -> str:
    """Returns why a saved state is not this worker's, as the end of a sentence; else ""."""
    members, name = rounds.worker.members, rounds.runner.group.name
    saved_by = state["settings"].get("N", members.N)
    if state.get(SAVED_BY, name) != name:
        return f"was saved by {state[SAVED_BY] or 'a process group'}, not by {name or 'this rank'}"
    if saved_by != members.N and members.fixed:
        return f"was saved by {saved_by} workers, and {members.N} train now"
    if saved_by != members.N or (not members.fixed and GROUP not in state and members.N):
        return "was saved in another kind of group"
    return ""


def without_own_state(rounds: LocalSGD) -> str:
    """Returns what becomes of a resumed training whose saved rounds cannot be used."""
    if rounds.worker.members.fixed:
        start = "all ranks resume from the checkpoint's model, the rounds restart"
    else:
        start = "this worker resumes from its group's model"
    return f"{start}, and updates that were not sent yet are lost"


def state_of(rounds: LocalSGD) -> dict[str, Any]:
    """Returns this rank's own state, as it is saved beside a trainer's checkpoint."""
    state = rounds.state_dict()
    if LEARNED in state:
        # The checkpoint's model is the agreed one, without local steps. So an older version, which
        # does not know the other keys, continues from that model, with all ranks in step.
        state |= {"local": 0, OWN_STEPS: state["local"]}
    return {**state, SAVED_BY: rounds.runner.group.name, SAVED_POSITION: rounds.position}


def saved_position(file: Path, otherwise: int) -> int:
    """Returns the run's position when a file of `write_own_state` was written, if it tells."""
    with suppress(OSError, KeyError, *UNREADABLE):
        return int(torch.load(file, "cpu", weights_only=True, mmap=True)[SAVED_POSITION])
    return otherwise


@contextmanager
def own_folder(folder: str | Path, name: str, argument: str) -> Iterator[None]:
    """Keeps other workers out of a folder for checkpoints, during a `with` block.

    Workers without a process group each believe that they are rank 0: in one folder they would
    overwrite and remove each other's files. Disks without locks, and URLs, are not checked.

    Args:
        folder: is made if it does not exist.
        name: this worker's.
        argument: by which the program has named the folder.

    Raises:
        ConfigError: another worker writes its checkpoints there.
    """
    path, handle, free = Path(folder).resolve(), None, True
    # A training that an error has ended may still hold the lock.
    if "://" not in str(folder) and path not in _LOCKED:
        with suppress(OSError):
            path.mkdir(parents=True, exist_ok=True)
            handle = _LOCKED[path] = os.open(path, os.O_RDONLY)
            free = lock(handle)
    try:
        if not free:
            raise ConfigError(
                f"another worker writes its checkpoints to {folder}, and {name} would overwrite "
                f"them. Without a process group each worker needs its own {argument}"
            )
        yield
    finally:
        if handle is not None:
            os.close(_LOCKED.pop(path))


def write_own_state(file: Path, rounds: LocalSGD) -> None:
    """Writes this rank's own state beside a trainer's checkpoint.

    Args:
        file: a local path. If the process is killed while writing, there is no such file.
        rounds: what `attach` returned.
    """
    state = state_of(rounds)
    file.parent.mkdir(parents=True, exist_ok=True)
    unfinished = file.with_name(f"{file.name}.part")
    torch.save(state, unfinished)
    unfinished.replace(file)


def remove_own_state(file: Path, *beside: str) -> None:
    """Removes this rank's files from a checkpoint whose other files are on another disk.

    Args:
        file: its own state.
        beside: the names of its other files in that folder.
    """
    for name in (file.name, *beside):
        (file.parent / name).unlink(missing_ok=True)
    with suppress(OSError):  # Other ranks of this machine have files there, too.
        file.parent.rmdir()


def global_place() -> tuple[int, int]:
    """Returns this process's rank and the size of the default process group; 0 and 1 without."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    return 0, 1
