"""Each rank's own state, in a file beside the checkpoint that a Lightning trainer writes for all.

`FILE.thinwire-RANK` is beside FILE, on a disk or in a store that fsspec reaches. It is written
whole or not at all. If `last.ckpt` is a link, the files beside it are links, too. When a checkpoint
is removed, so are the files beside it.
"""

from __future__ import annotations

import logging
import os
import posixpath
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import fsspec
import torch
import torch.distributed as dist
from fsspec.implementations.local import LocalFileSystem

from thinwire.base.store import equal_parts
from thinwire.optimizer import LocalSGD
from thinwire.trainers.rank_state import OWN_STEPS, of_others, own_state, without_own_state

LOG = logging.getLogger("thinwire")
SAVED_AT = "global_step"
"""The key of the trainer's step at which a state was saved."""


def beside(checkpoint: str, rank: int) -> str:
    """Returns the path or URL of a rank's own file."""
    return f"{checkpoint}.thinwire-{rank}"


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
            torch.save(states, file)
        return
    # If the process is killed while it writes, the previous file is still there when it restarts.
    # If the path is a link, this replaces the link, and not the file that it points to.
    part = f"{path}.part"
    torch.save(states, part)
    os.replace(part, path)


def read(
    checkpoint: str, rank: int, rounds: LocalSGD, global_step: int | None
) -> list[dict[str, Any]] | None:
    """Returns the states that this rank saved beside a checkpoint, if all ranks find theirs.

    Args:
        checkpoint: the trainer's file, as a path or URL; the same on all ranks.
        rank: this rank.
        rounds: of one of the optimizers that are resumed.
        global_step: the step at which the trainer saved the checkpoint, if known.

    Returns:
        One state for each optimizer. None on all ranks if any rank's file is missing, or was saved
        at another step or by other workers; the log of rank 0 names the reason.
    """
    states = own_state(_found(checkpoint, rank))
    if not states:
        return None
    problem = ""
    for state in states:
        if OWN_STEPS in state:
            state["local"] = state.pop(OWN_STEPS)
        # Files that older versions wrote hold no step.
        step = state.pop(SAVED_AT, global_step)
        if others := of_others(state, rounds):
            problem = others
        elif step != global_step:
            # For example after a crash between writing the two files.
            problem = f"is of step {step}, and the checkpoint itself of step {global_step}"
    problems = [problem]
    if dist.is_initialized():
        problems *= dist.get_world_size()
        dist.all_gather_object(problems, problem)
    if not any(problems):
        return list(states)
    if rank == 0:
        first = next(r for r, problem in enumerate(problems) if problem)
        LOG.warning(
            "%s %s: %s", beside(checkpoint, first), problems[first], without_own_state(rounds)
        )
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
        os.symlink(target, place)


def _found(checkpoint: str, rank: int) -> str:
    """Returns the path of this rank's own file, beside the checkpoint or beside its link target."""
    system, path = fsspec.url_to_fs(checkpoint)
    if isinstance(system, LocalFileSystem) and not os.path.exists(beside(path, rank)):
        return beside(os.path.realpath(path), rank)
    return beside(checkpoint, rank)
