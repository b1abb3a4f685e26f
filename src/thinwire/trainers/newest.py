"""Brings the newest checkpoint that any rank was given to all ranks, before a trainer loads it.

The trainer then restores its own step, schedule and position in the data on every rank, as if all
machines shared a disk. local_steps/runtime/offers.py has the rule that chooses the checkpoint.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from thinwire.algorithm.exchange.chain import stream
from thinwire.algorithm.stats import Stats
from thinwire.base.files import durable_file, make_folder
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, SnapshotError
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.runtime.offers import (
    Offer,
    deliveries,
    newest,
    of_different_runs,
    ranks_named,
    saved_sets,
)
from thinwire.local_steps.runtime.transfer import reader_of
from thinwire.local_steps.worker.connect import transport_of
from thinwire.trainers.rank_state import global_place
from thinwire.trainers.values import all_gather_values
from thinwire.transport.ranks import CommCoroutine, Private
from thinwire.transport.ranks.run import run_coroutine
from thinwire.transport.ranks.waits import waiting


@dataclass(frozen=True)
class Checkpoint:
    """A trainer's checkpoint that a rank was asked to resume from.

    Args:
        path: the checkpoint's path on that rank's machine.
        step: the trainer's step in the checkpoint.
        run: the identifier of the checkpoint's run; "" if it has none.
        rank: the rank that was given the checkpoint.
    """

    path: str
    step: int
    run: str = ""
    rank: int = 0


def resume_together(group: object) -> bool:
    """Returns whether a trainer with this `group=` has other ranks that must resume as it does."""
    return global_place()[1] > 1 and not isinstance(group, Group)


def newest_checkpoint(find: Callable[[], Checkpoint | None]) -> Checkpoint | None:
    """Returns the newest of all ranks' checkpoints, or None if none has one; all must call it.

    Args:
        find: returns this rank's checkpoint. If it fails, and no rank has one, its error is raised.

    Raises:
        ConfigError: the checkpoints are of different runs.
    """
    own, error = None, None
    try:
        own = find()
    except (OSError, ValueError) as problem:
        error = problem
    found = _of_all((own and (own.path, own.step, own.run), error and str(error)))
    given = [replace(Checkpoint(*each), rank=rank) for rank, (each, _) in enumerate(found) if each]
    if not given and (problems := [(r, text) for r, (_, text) in enumerate(found) if text]):
        raise error or ConfigError("rank {}: {}".format(*problems[0]))
    offers = [Offer(each.rank, each.step, each.step, run=each.run) for each in given]
    if (two := of_different_runs(offers)) is not None:
        one, other = (f"rank {o.holder} resumes from {found[o.holder][0][0]}" for o in two)
        raise ConfigError(
            f"{one}, and {other}, but these are checkpoints of different runs. Nothing was "
            "deleted: give each rank a checkpoint of the run that you want, or none"
        )
    if not offers:
        return None
    holders = [offer.holder for offer in newest(saved_sets(offers)).offers]
    best = next(each for each in given if each.rank == holders[0])
    rank, behind = global_place()[0], [r for r in range(len(found)) if r not in holders]
    if error is not None:
        log_warning("damaged-file", "rank %d cannot read its checkpoint: %s", rank, error)
    if behind and rank in (0, *behind):
        log_warning(
            "missing-checkpoint",
            "%s found no checkpoint or an older one: all ranks resume from step %d, with rank "
            "%d's %s", ranks_named(behind), best.step, best.rank, best.path,
        )  # fmt: skip
    return best


def orphans(own: Iterable[str], whole: Iterable[str]) -> set[str]:
    """Returns the checkpoints of which only ranks' own files are left; all ranks must call it.

    Args:
        own: the names of the checkpoints of which this rank sees per-rank files.
        whole: the names of the complete checkpoints that this rank sees. If any rank sees one, no
            checkpoint counts as lost.
    """
    found = _of_all((list(own), list(whole)))
    return set() if any(each for _, each in found) else {n for names, _ in found for n in names}


def only_own_files(names: Iterable[str], way_out: str) -> ConfigError:
    """Returns the error of a trainer that would start afresh beside ranks' files of a run."""
    return ConfigError(
        f"no rank sees a whole checkpoint, but some see their own files of {sorted(names)[-1]}, "
        f"and the run would start from the beginning. Nothing was deleted: {way_out}"
    )


def bring_files(
    seen: Mapping[str, Path],
    needs: Callable[[int, Sequence[str]], Sequence[str]],
    place: Callable[[str], Path],
    group: object,
) -> list[str]:
    """Copies the files of a checkpoint to the ranks that need them; all ranks must call it.

    Args:
        seen: by name, this rank's complete files of that checkpoint.
        needs: given a rank and the names that any rank sees, returns the names that the rank reads,
            in the order in which they are to arrive.
        place: returns where this rank puts a file of that name.
        group: as `LocalSGD` takes it; if it is `Private`, the files are encrypted with its key.

    Returns:
        The names of the files that this rank has received.

    Raises:
        SnapshotError: a rank could not read or write a file; on every rank.
    """
    found = _of_all({name: file.stat().st_size for name, file in seen.items()})
    names = sorted({name for sizes in found for name in sizes})
    holders = {name: [r for r, sizes in enumerate(found) if name in sizes] for name in names}
    wanted = [needs(rank, names) for rank in range(len(found))]
    rank = global_place()[0]
    order = {name: n for each in wanted for n, name in enumerate(reversed(each))}
    sends = sorted(deliveries(wanted, holders), key=lambda each: -order[each[0]])
    if not sends:
        return []

    def send_all() -> CommCoroutine[list[str]]:
        troubles: list[str] = []
        for name, holder, to in sends:
            if rank in (holder, *to):
                file = seen[name] if rank == holder else place(name)
                trouble = yield from _send(
                    file, found[holder][name], [holder, *to], rank, not troubles
                )
                troubles += [f"{file}: {trouble}"] if trouble else []
        return troubles

    transport = transport_of(_over_all_ranks(group), None)
    assert transport is not None
    troubles = _of_all(run_coroutine(send_all(), transport, Stats()))
    if failed := [f"rank {r}: {each[0]}" for r, each in enumerate(troubles) if each]:
        raise SnapshotError(
            f"a checkpoint could not be copied between ranks: {failed[0]}. Nothing was deleted: "
            "free some space if a disk is full, and start the run again"
        )
    return [name for name, _, to in sends if rank in to]


def _send(
    path: Path, size: int, chain: list[int], rank: int, keep: bool
) -> CommCoroutine[Exception | None]:
    """Sends or receives a file; a received file gets its name only if complete and if `keep`."""
    is_source = rank == chain[0]
    stores = keep and not is_source
    trouble: Exception | None = None
    with ExitStack() as stack:
        file: IO[bytes] = stack.enter_context(open(os.devnull, "r+b"))
        try:
            if is_source:
                file = stack.enter_context(open(path, "rb"))
            elif stores:
                make_folder(path.parent)
                # Several ranks of a machine may receive the same file.
                part = path.with_name(f"{path.name}.{rank}.part")
                file = stack.enter_context(durable_file(path, part=part))
        except OSError as error:
            trouble = error
        sent = stream(size, chain, rank, 0, reader_of(file), lambda _, data: file.write(data))
        trouble = (yield from sent) or trouble
        try:
            with stack.pop_all():  # An error in this block discards the received file.
                if trouble is not None:
                    raise trouble
                if stores and file.tell() != size:
                    raise OSError(f"only {file.tell()} of {size} bytes were written")
        except Exception as error:
            return error
    return None


def _over_all_ranks(group: object) -> Private | None:
    """Returns the default process group, with the key of this group if it has one."""
    if not isinstance(group, Private):
        return None
    return Private(None, group.key)


def _of_all(own: Any) -> list[Any]:
    with waiting("comparing the ranks' checkpoints"):
        return all_gather_values(own)
