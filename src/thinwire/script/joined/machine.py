"""This machine as a worker of a run: its group, its ranks, and the shapes of all machines."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch.distributed as dist

from thinwire.base.backoff import doubling
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    MIN_POLL,
    REMINDER_INTERVAL,
    Create,
    Get,
    Names,
    Pause,
    StoreCoroutine,
)
from thinwire.bucket.group import Bucket
from thinwire.bucket.layout import SETTINGS, inside_place
from thinwire.bucket.manifests import DEFAULT_WAIT
from thinwire.bucket.membership import RoundMembership
from thinwire.bucket.metadata import Notes
from thinwire.errors import ConfigError
from thinwire.replica.worker import Worker
from thinwire.replica.writes import Change
from thinwire.runtime.round import Round
from thinwire.script.joined.channel import HALTED, STOPPING, Channel, launcher_channel
from thinwire.script.joined.data.loaders import MachineData, MachineShape
from thinwire.script.joined.data.split import Plan
from thinwire.script.joined.peers import PeerTracker, excused, holding, just_ended, seed_machine_of
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.speeds.first import Known, fixed_H, plans_at_start

AT_START = 600.0
"""Seconds for which a new run waits for all its machines."""
FOR_A_PAUSE = 10.0
"""Seconds for which a round waits for a machine that takes no steps, as in an evaluation."""
EVERY = 100
"""Rounds between two stored models: the default's updates then weigh about as much as these."""
ACROSS = (
    "this command spans several machines, but with --join or --listen each machine runs its own. "
    "Give each the command that works on it alone, such as `torchrun --standalone "
    "--nproc-per-node 8 train.py`"
)


class MachineGroup(Bucket):
    """A bucket whose workers are the machines of `thinwire run --join`.

    It adds what the launcher knows from the machines' records: whom a round need not wait for, who
    has the model, and that this machine must stop.

    Args:
        phase: each optimizer of the script, and each of its phases, has a run of its own.

    Attributes:
        on_round_end: functions that are called when a round has ended, in its own thread.
        left_out: the machines that are too slow to take part.
    """

    auto_by_default = True
    word = "machine"
    notes: Notes

    def __init__(self, phase: Phase) -> None:
        given = command_options()["join"]
        where = inside_place(given["where"], phase.folder)
        super().__init__(where, given["machine"], given["machines"], every=EVERY)
        self.phase, self.founder = phase, phase.founder
        self._life_of_launcher = given.get("life", 0)
        self.notes, self._launcher = Notes(self.rank), launcher_channel()
        self._driver.launcher = launcher = self._launcher
        is_port = self._driver.store.restarts
        self.refills = lambda: is_port or (launcher is not None and launcher.news().was_emptied)
        self._attendance = PeerTracker(self.rank, self.N)
        self._waited = 0.0
        self.left_out: set[int] = set()
        self.on_round_end: list[Callable[[], None]] = []
        self.notes.on_notes.append(self._attendance.take)
        if not given["own_data"]:
            self.skip_first_checksum()  # Notes compare the batches, which dropout cannot hide.

    def expected(self, ranks: set[int], roll: RoundMembership, waited: float) -> set[int]:
        """Leaves out the machines whose records say that they will not come."""
        if self._launcher is None:
            return ranks - self.left_out
        # Machines that evaluate at the same step need not take equally long for it.
        is_long = waited > max(FOR_A_PAUSE, max(self._steps_took, default=0.0) / 4)
        self._waited = waited
        peers = self._launcher.news().peers
        return self._attendance.expected(peers, ranks, roll, is_long) - self.left_out

    def finished(self) -> set[int]:
        """Adds the machines that have finished since this one's last round."""
        peers = {} if self._launcher is None else self._launcher.news().peers
        return super().finished() | {m for m, peer in peers.items() if peer.state == "finished"}

    def excused(self) -> set[int]:
        """Returns the machines whose absence a record explains."""
        if self._launcher is None:
            return self.left_out
        return excused(self._launcher.news().peers, self._waited < DEFAULT_WAIT / 2) | self.left_out

    def sits_out(self) -> bool:
        """Returns whether this machine is too slow to take part, and has not been told to stop."""
        if self.rank not in self.left_out:
            return False
        if self._launcher is not None and self._launcher.news().stop:
            self._launcher.mark(HALTED)
            self._launcher.mark(STOPPING)
        return True

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds this machine to the run; it then holds the run's newest model."""
        if self._launcher is not None:
            yield from self._wait_for_model(self._launcher)
            yield from self._choose_founder(self._launcher)
        yield from super().joining(worker)
        self._look_ahead()

    def _wait_for_model(self, launcher: Channel) -> StoreCoroutine[None]:
        """Returns once the store has a model, or no machine has one that it lacks."""
        began, pauses, remind = (yield Pause(0)), doubling(MIN_POLL, 1.0), 5.0
        while not (yield Names("state")):
            if not (holders := holding(launcher.news().peers, self.phase.folder)):
                return
            if (yield Pause(next(pauses))) - began > remind:
                remind += REMINDER_INTERVAL
                LOG.info(
                    "%s waits for machine %d, which has the run's model, and stores it at its "
                    "next round", self.name, holders[0],
                )  # fmt: skip

    def _choose_founder(self, launcher: Channel) -> StoreCoroutine[None]:
        """If there is no run yet, finds the machine with whose model it begins."""
        began, pauses = (yield Pause(0)), doubling(MIN_POLL, 1.0)
        # Only the first phase begins from what the scripts have loaded.
        own = None if self.phase.folder else self.notes.own.step - 1
        while SETTINGS not in (yield Names("")):
            is_late = (yield Pause(0)) - began > DEFAULT_WAIT
            found = seed_machine_of(launcher.news().peers, self.rank, self.founder, own, is_late)
            if found is not None:
                if found != self.founder and found == self.rank and own:
                    log_warning(
                        "missing-checkpoint",
                        "%s begins a new run from its checkpoint of step %d: machine %d has none",
                        self.name, own, self.founder,
                    )  # fmt: skip
                self.founder = found
                return
            yield Pause(next(pauses))

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a round of this machine."""
        if self._launcher is not None and self._launcher.has(HALTED):
            self._site.give_up_round()
        else:
            yield from self._take_part(round)
        for call in self.on_round_end:
            call()

    def _take_part(self, round: Round) -> StoreCoroutine[None]:
        launcher, notes = self._launcher, self.notes
        stop = launcher is not None and launcher.news().stop
        notes.own = replace(notes.own, life=self._life_of_launcher, stop=stop)
        yield from super().rounds(round)
        self._look_ahead()
        if launcher is None:
            return
        if self._attendance.has_stopped:
            launcher.mark(HALTED)
            launcher.mark(STOPPING)
        last = self._lists.last
        there = {*last.ranks, *last.left} if last else set(range(self.N))
        notes.news["away"] = self._attendance.away(launcher.news().peers, there)
        notes.news["stopping"] = launcher.is_stopping()

    def leave(self, worker: Worker) -> None:
        """Tells the others that this script has finished, unless a signal has ended it."""
        if self._launcher is None or not self._launcher.was_signalled():
            super().leave(worker)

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


def plans_of_run(data: MachineData, shapes: Sequence[MachineShape], has_loader: bool) -> list[Plan]:
    """Returns the run's plans so far, once all machines have a shape."""
    if data.machines == 1:
        return [Plan((1,))]
    data.H = fixed_H()
    plans = plans_at_start(data.machine, shapes, data.work(shapes), has_loader)
    return MachineGroup(Phase()).drive(plans)


def _shapes(
    machine: int, N: int, rank: int, own: MachineShape
) -> StoreCoroutine[list[MachineShape]]:
    names, text = tuple(f"machines/ranks/{each}" for each in range(N)), " ".join(map(str, own))
    known = Known.own()
    if N > 1:
        yield known.stored(machine)  # First, so that it is there when the shape is.
    yield Create(names[machine], text.encode())
    began, pauses, remind = (yield Pause(0)), doubling(MIN_POLL, 1.0), 5.0
    while None in (stored := (yield Get(names))):
        missing = [each for each in range(N) if stored[each] is None]
        launcher = launcher_channel()
        will_come = launcher is None or {*missing} - just_ended(launcher.news().peers)
        if (waited := (yield Pause(next(pauses))) - began) > AT_START or not will_come:
            for each in missing:
                yield known._replace(typed=0.0).stored(each)
                yield Create(names[each], text.encode())
        elif waited > remind and rank == 0:
            remind += REMINDER_INTERVAL
            LOG.info(
                "machine %d waits for machines %s to start; in %.0f s it begins without them",
                machine, missing, AT_START - waited,
            )  # fmt: skip
    # Up to format 5, an object holds the number of ranks alone.
    shapes = (re.fullmatch(rb"[1-9]\d{0,5}( \d{1,9} [1-9]\d{0,5})?", each) for each in stored)
    return [MachineShape(*map(int, found[0].split())) if found else own for found in shapes]
