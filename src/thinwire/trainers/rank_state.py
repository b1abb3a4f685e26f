"""Each rank's own state in the checkpoints of trainers, Accelerate and torch.distributed.

A trainer saves the model and one optimizer's state. But residuals, and local steps since the last
round, differ between ranks.
"""

from __future__ import annotations

import logging
import pickle
from contextlib import suppress
from pathlib import Path
from typing import Any

import fsspec
import torch
import torch.distributed as dist

from thinwire.errors import ConfigError
from thinwire.optimizer import LocalSGD
from thinwire.runtime.agreed_model import LEARNED

LOG = logging.getLogger("thinwire")
UNREADABLE = (RuntimeError, EOFError, ValueError, pickle.UnpicklingError)
"""What torch raises for a file that was cut short or altered."""
OWN_STEPS = "own_steps"
"""The key of the number of local steps since the last round, in such a file."""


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
                LOG.warning("%s cannot be read, as if it were not there: %s", file, error)
    found = [state is not None] * N
    if N > 1:
        dist.all_gather_object(found, found[0])
    if missing := [other for other, there in enumerate(found) if not there]:
        if rank == 0:
            LOG.warning(
                "%s is not there, or its like on ranks %s: all ranks go on from the checkpoint's "
                "model, rounds begin anew, and what was not sent yet is lost. Where the files lie "
                "on several machines, bring those of all ranks together in one place%s",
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
    saved_by, workers = state["settings"].get("N"), rounds.worker.place[1]
    if saved_by != workers:
        if rounds.worker.members.is_first:
            LOG.warning(
                "%s was saved by %s workers, and %d train now: all go on from the checkpoint's "
                "model, rounds begin anew, and what was not sent yet is lost",
                file, saved_by, workers,
            )  # fmt: skip
        return False
    if OWN_STEPS in state:
        state["local"] = state.pop(OWN_STEPS)
    try:
        rounds.load_state_dict(state)
    except ConfigError as error:
        raise ConfigError(
            f"{file}: {error}. To go on with other settings, remove the thinwire-*.pt files from "
            "the checkpoint: rounds then begin anew from its model"
        ) from error
    if rounds.worker.summary is not None:
        rounds.worker.summary.forget_start()
    if rounds.worker.members.is_first:
        LOG.info("resumed from %s, after round %d", file, rounds.round)
    return True


def write_own_state(file: Path, rounds: LocalSGD) -> None:
    """Writes this rank's own state beside a trainer's checkpoint.

    Args:
        file: a local path. If the process is killed while writing, there is no such file.
        rounds: what `attach` returned.
    """
    state = rounds.state_dict()
    if LEARNED in state:
        # The checkpoint's model is the agreed one, without local steps. So an older version, which
        # does not know the other keys, continues from that model, with all ranks in step.
        state |= {"local": 0, OWN_STEPS: state["local"]}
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
