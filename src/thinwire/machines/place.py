"""This machine's place in a run: its number, its group, and the sizes of all machines."""

from __future__ import annotations

import os
from functools import cache

import torch.distributed as dist

from thinwire.base.backoff import doubling
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.bucket.calls import REMINDER, SHORTEST, Create, Get, Pause, StoreCoroutine
from thinwire.bucket.group import Bucket
from thinwire.bucket.notes import Notes
from thinwire.errors import ConfigError
from thinwire.replica.changes import Change
from thinwire.replica.worker import Worker

AT_START = 600.0
"""Seconds for which a new run waits for all its machines."""
EVERY = 100
"""Rounds between two stored models: the default's updates then weigh about as much as these."""
ACROSS = (
    "this command spans several machines, but with --join or --listen each machine runs its own. "
    "Give each the command that works on it alone, such as `torchrun --standalone "
    "--nproc-per-node 8 train.py`"
)


class Machine(Bucket):
    """A bucket whose workers are the machines of `thinwire run --join`.

    Args:
        optimizer: which of the script's optimizers it serves; each has a run of its own.
    """

    auto_by_default = True
    word = "machine"
    notes: Notes

    def __init__(self, optimizer: int = 0) -> None:
        given = command_options()["join"]
        where = given["where"]
        if optimizer:
            path, mark, query = where.partition("?") if "://" in where else (where, "", "")
            where = f"{path}/optimizer-{optimizer}{mark}{query}"
        super().__init__(where, given["machine"], given["machines"], every=EVERY)
        self.notes = Notes(self.rank)
        self.skip_first_checksum()  # Notes compare the batches, which dropout cannot hide.

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Lets a write travel with the next update; refuses other tensors than before."""
        if change.names != worker.spans.names:
            raise ConfigError(
                f"{self.name}, round {worker.round}: {change.described(worker.spans.names)}, which "
                "machines that are away cannot follow. Make a new optimizer for the new stage"
            )


def own_ranks() -> tuple[int, int]:
    """Returns this process's rank in its machine, and the number of ranks there.

    Raises:
        ConfigError: its launcher has started ranks on other machines, too.
    """
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if int(os.environ.get("LOCAL_WORLD_SIZE", size)) < size:
        raise ConfigError(ACROSS)
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    return int(os.environ.get("RANK", "0")), size


@cache
def sizes_of_machines() -> tuple[int, ...]:
    """Returns the number of ranks with which each machine has begun; waits until all have."""
    machine = Machine()
    return machine.drive(_sizes(machine.rank, machine.N, *own_ranks()))


def _sizes(machine: int, N: int, rank: int, size: int) -> StoreCoroutine[tuple[int, ...]]:
    names, own = tuple(f"machines/ranks/{each}" for each in range(N)), str(size).encode()
    yield Create(names[machine], own)
    began, pauses, remind = (yield Pause(0)), doubling(SHORTEST, 1.0), 5.0
    while None in (sizes := (yield Get(names))):
        missing = [each for each in range(N) if sizes[each] is None]
        if (waited := (yield Pause(next(pauses))) - began) > AT_START:
            for each in missing:
                yield Create(names[each], own)
        elif waited > remind and rank == 0:
            remind += REMINDER
            LOG.info(
                "machine %d waits for machines %s to start; in %.0f s it begins without them",
                machine, missing, AT_START - waited,
            )  # fmt: skip
    return tuple(int(text) if text.isdigit() else size for text in sizes)
