"""This machine as a worker of a run: its group, its ranks, and the shapes of all machines."""

from __future__ import annotations

import os
import re

import torch.distributed as dist

from thinwire.base.backoff import doubling
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.bucket.calls import REMINDER, SHORTEST, Create, Get, Pause, StoreCoroutine
from thinwire.bucket.group import Bucket
from thinwire.bucket.layout import inside_place
from thinwire.bucket.notes import Notes
from thinwire.errors import ConfigError
from thinwire.replica.worker import Worker
from thinwire.replica.writes import Change
from thinwire.runtime.round import Round
from thinwire.script.joined.data.loaders import MachineShape
from thinwire.script.joined.phases import Phase

AT_START = 600.0
"""Seconds for which a new run waits for all its machines."""
EVERY = 100
"""Rounds between two stored models: the default's updates then weigh about as much as these."""
ACROSS = (
    "this command spans several machines, but with --join or --listen each machine runs its own. "
    "Give each the command that works on it alone, such as `torchrun --standalone "
    "--nproc-per-node 8 train.py`"
)


class MachineGroup(Bucket):
    """A bucket whose workers are the machines of `thinwire run --join`.

    Args:
        phase: each optimizer of the script, and each of its phases, has a run of its own.
    """

    auto_by_default = True
    word = "machine"
    notes: Notes

    def __init__(self, phase: Phase) -> None:
        given = command_options()["join"]
        where = inside_place(given["where"], phase.folder)
        super().__init__(where, given["machine"], given["machines"], every=EVERY)
        self.phase, self.founder = phase, phase.founder
        self.notes = Notes(self.rank)
        if not given["own_data"]:
            self.skip_first_checksum()  # Notes compare the batches, which dropout cannot hide.

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds this machine to the run; it then holds the run's newest model."""
        yield from super().joining(worker)
        self._look_ahead()

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a round of this machine."""
        yield from super().rounds(round)
        self._look_ahead()

    def _look_ahead(self) -> None:
        """Finds out whether machines that have left have begun the next phase."""
        if self.notes.news.get("ended") or (self._lists.last and self._lists.last.left):
            self.notes.news["next"] = self.phase.successor()

    def model_changed(self, worker: Worker, change: Change, fresh: bool) -> None:
        """Lets a write travel with the next update; refuses other tensors than before."""
        if change.names != worker.spans.names:
            raise ConfigError(
                f"{self.name}, round {worker.round}: {change.described(worker.spans.names)}, which "
                "machines cannot follow with this optimizer. Make a new one at that point"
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


def shapes_of_machines(batch: int, accumulates: int) -> list[MachineShape]:
    """Returns the shape with which each machine has begun, given this one's; waits for all."""
    machine, (rank, size) = MachineGroup(Phase()), own_ranks()
    own = MachineShape(size, batch, accumulates)
    return machine.drive(_shapes(machine.rank, machine.N, rank, own))


def _shapes(
    machine: int, N: int, rank: int, own: MachineShape
) -> StoreCoroutine[list[MachineShape]]:
    names, text = tuple(f"machines/ranks/{each}" for each in range(N)), " ".join(map(str, own))
    yield Create(names[machine], text.encode())
    began, pauses, remind = (yield Pause(0)), doubling(SHORTEST, 1.0), 5.0
    while None in (stored := (yield Get(names))):
        missing = [each for each in range(N) if stored[each] is None]
        if (waited := (yield Pause(next(pauses))) - began) > AT_START:
            for each in missing:
                yield Create(names[each], text.encode())
        elif waited > remind and rank == 0:
            remind += REMINDER
            LOG.info(
                "machine %d waits for machines %s to start; in %.0f s it begins without them",
                machine, missing, AT_START - waited,
            )  # fmt: skip
    # Up to format 5, an object holds the number of ranks alone.
    shapes = (re.fullmatch(rb"[1-9]\d{0,5}( \d{1,9} [1-9]\d{0,5})?", each) for each in stored)
    return [MachineShape(*map(int, found[0].split())) if found else own for found in shapes]
