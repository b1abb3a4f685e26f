"""Each rank's own state in the checkpoints of trainers, Accelerate and torch.distributed.

A trainer saves the model and one optimizer's state. But residuals, and local steps since the last
round, differ between ranks.
"""

from __future__ import annotations

import io
import logging
import os
import pickle
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import fsspec
import torch
import torch.distributed as dist

from thinwire.base import tensor_file
from thinwire.base.files import durable_file, lock, make_folder
from thinwire.base.volumes import open_lock_of_folder
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.agreed_loads import LEARNED
from thinwire.local_steps.runtime.group import GROUP
from thinwire.local_steps.runtime.state_dict import ORIGIN

LOG = logging.getLogger("thinwire")
OWN_STEPS = "own_steps"
"""The key, in a rank's state file, of the number of local steps since the last round."""
SAVED_BY = "saved_by"
"""The key of the worker's name in its group."""
SAVED_POSITION = "saved_position"
"""The key of the run's position, in local steps."""
OF_TRAINER = "trainer"
"""The key of the trainer's own counters and schedules, as bytes of a tensor file. With them the
files of one machine are enough to resume, if the machine with the whole checkpoint is lost."""
_LOCKED: dict[Path, int] = {}


def read_state(file: Path, with_values: bool = True) -> Any:
    """Returns the content of a rank's file, as `tensor_file.load` does."""
    with file.open("rb") as opened:
        return tensor_file.load(opened, with_values, with_classes=True)


def own_state(file: str) -> Any:
    """Loads the state that a rank saved beside a trainer's checkpoint; None if it cannot be read.

    Args:
        file: a path or URL.
    """
    system, path = fsspec.url_to_fs(file)
    if not system.exists(path):
        return None
    with system.open(path, "rb") as opened:
        try:
            return tensor_file.load(opened, with_classes=True)
        except ValueError as error:
            log_warning(
                "damaged-file", "%s cannot be read, and is treated as missing: %s", file, error
            )
            return None


def resume_rounds(rounds: LocalSGD, file: str, others: Iterable[str] = ()) -> bool:
    """Resumes a trainer's rounds from the state that this rank saved beside a checkpoint.

    It sends nothing. Call it after the checkpoint's model was loaded, or before.

    Args:
        rounds: the object that `attach` returned.
        file: the path or URL of this rank's state file.
        others: files of other ranks in that checkpoint; one of them serves if `file` is missing.

    Returns:
        Whether this rank has loaded a state. If not, it takes a peer's before its first step.

    Raises:
        ConfigError: the checkpoint was saved under other settings.
    """
    state = own_state(file)
    for other in others if state is None and rounds.worker.members.resumes_together else ():
        if (state := own_state(other)) is not None:
            file = other
            break
    try:
        return load_own_state(rounds, state, file)
    except ConfigError as error:
        raise ConfigError(
            f"{file}: {error}. To resume with other settings, remove the thinwire-*.pt files from "
            "the checkpoint: the rounds then restart from its model"
        ) from error


def load_own_state(
    rounds: LocalSGD, state: dict[str, Any] | None, file: str, problem: str = ""
) -> bool:
    """Loads a state that was saved beside a checkpoint, and returns True; or logs why it does not.

    Args:
        rounds: the object that `attach` returned.
        state: the content of `file`; None if it is missing.
        file: the state file's name, for the log.
        problem: why the state does not belong to the checkpoint, as the end of a sentence.
    """
    problem = "is missing" if state is None else problem or of_others(state, rounds)
    if state is None or problem:
        log_warning("partial-resume", "%s %s: %s", file, problem, without_own_state(rounds))
        rounds.resumer.trainer_resumes(lacks=True)
        return False
    if OWN_STEPS in state:
        state["local"] = state.pop(OWN_STEPS)
    rounds.load_state_dict(state)
    rounds.resumer.trainer_resumes(lacks=False)
    if rounds.worker.summary is not None:
        rounds.worker.summary.forget_start()
    if rounds.worker.members.is_first:
        LOG.info("resumed from %s, after round %d", file, rounds.round)
    return True


def of_others(state: dict[str, Any], rounds: LocalSGD) -> str:
    """Returns why this worker cannot load a saved state, as the end of a sentence; else ""."""
    members, name = rounds.worker.members, rounds.runner.group.name
    saved_by = state["settings"].get("N", members.N)
    if state.get(SAVED_BY, name) != name:
        return f"was saved by {state[SAVED_BY] or 'a process group'}, not by {name or 'this rank'}"
    if members.fixed:
        return "was saved in another kind of group" if GROUP in state else ""
    if saved_by != members.N or (GROUP not in state and members.N):
        return "was saved in another kind of group"
    return ""


def without_own_state(rounds: LocalSGD) -> str:
    """Returns log text that says how a rank resumes if its saved state cannot be used."""
    if not rounds.worker.members.resumes_together:
        start = "this worker resumes from its group's model"
    elif rounds.worker.members.has_peers:
        start = (
            "this rank takes the state of the rounds from a peer. If no peer has it, the rounds "
            "restart from the checkpoint's model"
        )
    else:
        start = "the rounds restart from the checkpoint's model"
    return f"{start}. Updates that it had not sent yet are lost"


def run_in(files: Iterable[Path]) -> str:
    """Returns the identifier of a checkpoint's run, or "" if its files do not record one.

    Args:
        files: the state files of any ranks in the checkpoint.
    """
    for file in files:
        with suppress(OSError, KeyError, IndexError, ValueError):
            saved = read_state(file, with_values=False)
            return str((saved[-1] if isinstance(saved, list) else saved)[ORIGIN])
    return ""


def state_of(rounds: LocalSGD, of_trainer: object = None) -> dict[str, Any]:
    """Returns this rank's own state, as it is saved beside a trainer's checkpoint.

    Args:
        rounds: the object that `attach` returned.
        of_trainer: the trainer's own state (see `OF_TRAINER`); None to leave it out.
    """
    state, file = rounds.state_dict(), io.BytesIO()
    if of_trainer is not None and rounds.worker.members.fixed and rounds.worker.members.has_peers:
        # Lightning leaves out hyperparameters that cannot be pickled; this must not fail either.
        with suppress(AttributeError, TypeError, pickle.PicklingError):
            tensor_file.save(of_trainer, file)
            state[OF_TRAINER] = torch.frombuffer(bytearray(file.getvalue()), dtype=torch.uint8)
    if LEARNED in state:
        # The checkpoint's model is the global one, without local steps. So an older version, which
        # does not know the other keys, continues from that model, with all ranks in step.
        state |= {"local": 0, OWN_STEPS: state["local"]}
    return {**state, SAVED_BY: rounds.runner.group.name, SAVED_POSITION: rounds.position}


def saved_position(file: Path, otherwise: int) -> int:
    """Returns the run's position saved in a file of `write_own_state`, or else `otherwise`."""
    with suppress(OSError, KeyError, ValueError):
        return int(read_state(file, with_values=False)[SAVED_POSITION])
    return otherwise


@contextmanager
def own_folder(folder: str | Path, name: str, argument: str) -> Iterator[None]:
    """Keeps other workers out of a folder for checkpoints, during a `with` block.

    Workers without a process group each believe that they are rank 0: in one folder they would
    overwrite and remove each other's files. Disks without locks, and URLs, are not checked.

    Args:
        folder: the checkpoint folder, which is created if it does not exist.
        name: this worker's name, for the error message.
        argument: the argument by which the program named the folder, for the error message.

    Raises:
        ConfigError: another worker writes its checkpoints there.
    """
    path, handle, free = Path(folder).resolve(), None, True
    # A training that an error has ended may still hold the lock.
    if "://" not in str(folder) and path not in _LOCKED:
        with suppress(OSError):
            path.mkdir(parents=True, exist_ok=True)
            handle = _LOCKED[path] = open_lock_of_folder(path)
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


def write_own_state(file: Path, rounds: LocalSGD, of_trainer: object = None) -> None:
    """Writes this rank's own state beside a trainer's checkpoint.

    Args:
        file: a local path. If the process is killed while writing, there is no such file.
        rounds: the object that `attach` returned.
        of_trainer: the trainer's own state; see `OF_TRAINER`.
    """
    state = state_of(rounds, of_trainer)
    make_folder(file.parent)
    with durable_file(file, part=file.with_name(f"{file.name}.part")) as opened:
        tensor_file.save(state, opened)


def remove_own_state(file: Path, *beside: str) -> None:
    """Removes this rank's files from a checkpoint whose other files are on another disk.

    Args:
        file: this rank's state file.
        beside: the names of this rank's other files in that folder.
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
