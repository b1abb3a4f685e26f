"""The loaders of this process: their lengths, and this machine's part of each."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.utils.data import get_worker_info

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.script.joined.data.activity import Activity, SavedPosition
from thinwire.script.joined.data.generators import Generators
from thinwire.script.joined.data.roles import (
    WAY_OUT,
    LoaderRole,
    LoaderRoles,
    is_first_rank,
    samplers_of,
    use_of_length,
)
from thinwire.script.joined.data.split import Plan, Split, fits, lengths_in, splits_in
from thinwire.script.joined.speeds.ratio import SLOWEST, Work


class MachineShape(NamedTuple):
    """A machine's ranks, the batch size of each (0 if unknown), and its batches in a step."""

    ranks: int
    batch: int = 0
    accumulates: int = 1

    @property
    def samples(self) -> int:
        """A number in proportion to the samples of one of its steps."""
        return self.ranks * (self.batch or 1) * self.accumulates


class DataPosition(NamedTuple):
    """Where a machine is in its training data, as the machines compare it.

    Args:
        size: of the dataset.
        classes: a checksum of the dataset's names of classes.
        batch: the loader's batch size.
        began: the passes that had trained before this one.
        steps: those in this pass, as the fastest machine counts them; -1 if it was resumed.
        group: the number of the group of batches that the last one belongs to.
        head: a checksum of that group's first sample; 0 if there is none.
    """

    size: int
    classes: int
    batch: int
    began: int
    steps: int
    group: int
    head: int


class OpenPass(Protocol):
    """What is asked of a `LoaderPass` from outside."""

    role: LoaderRole
    trains: bool
    began: int

    def verdict(self) -> bool | None: ...

    @property
    def batches_given(self) -> int: ...

    def batches_of_fastest(self) -> int: ...

    def unread(self, ahead: float) -> list[int]: ...

    @property
    def is_divided(self) -> bool: ...

    def position(self) -> DataPosition: ...

    def batches(self) -> tuple[int, int]: ...

    def saved_position(self) -> SavedPosition | None: ...


class MachineData:
    """Gives this machine its part of each loader that trains.

    Args:
        machine: its number.
        machines: how many the run has.
        divides: False leaves all data to each machine, in an order of its own.
        shapes: given this machine's batch size and batches in a step, returns the shapes with which
            all machines have begun. Its first call waits for them.
        plans: returns the run's plans so far, given these shapes, and whether there is a loader.

    Attributes:
        trained: the samples that this machine has trained on, until somebody resets the count.
        epochs: the passes that have trained and ended.
        lines: by its line, the newest role of each loader that was divided.
        latest: a weak reference to the pass that has last given a batch to train on.
        open: a weak reference to the last pass of each loader.
        compares_batches: whether nothing is known to give the machines different batches.
        away: the machines that had stopped by the last round.
        turns: by its line, the `Split.turn` of each loader's last pass that has trained.
        plans: those of the run; none until `shapes` was called.
        reached: the epoch of the last batch that has trained, and its place there; see `Plan`.
        H: the steps of a round if the command has fixed them; else 0.
        has_promised_length: whether the script may count on a divided length.
        counts_epochs: whether the script is known to end with a loader; None before its first step.
        has_named_speeds: whether the log has given the right values of `--speed`.
        on_epoch_end: functions that get each divided pass which has trained to its end.
    """

    def __init__(
        self,
        machine: int,
        machines: int,
        divides: bool,
        shapes: Callable[[int, int], Sequence[MachineShape]],
        plans: Callable[[MachineData, Sequence[MachineShape], bool], list[Plan]],
    ) -> None:
        self.machine, self.machines, self._shapes = machine, machines, shapes
        self._plans, self.H, self._size = plans, 0, 0
        self.plans: list[Plan] = []
        self.reached = 0, 0
        self.has_promised_length = self.has_named_speeds = False
        self.counts_epochs: bool | None = None
        self.on_epoch_end: list[Callable[[OpenPass], None]] = []
        self.divides = divides and machines > 1
        self.activity = Activity(Generators(machine) if machines > 1 else None)
        self.roles = LoaderRoles(self.activity)
        self.trained = self.epochs = 0
        self.compares_batches = self.divides
        self.lines: dict[str, LoaderRole] = {}
        self.away: Sequence[int] = ()
        self.turns: dict[str, int] = {}
        self.latest: Callable[[], OpenPass | None] = lambda: None
        self.open: WeakKeyDictionary[LoaderRole, Callable[[], OpenPass | None]] = (
            WeakKeyDictionary()
        )
        self._thread = threading.local()
        self._known: Sequence[MachineShape] = ()

    def shapes(self, role: LoaderRole | None = None) -> Sequence[MachineShape]:
        """Returns the shapes by which the data is divided; the first call waits for the others."""
        if not self._known:
            role = (role or self.roles.largest()) if self.divides else None
            shapes = self._shapes(*((role.batch, role.accumulates) if role else (0, 1)))
            if not (all(s.batch for s in shapes) and fits([s.samples for s in shapes])):
                shapes = [MachineShape(s.ranks) for s in shapes]
            self._size = role.size if role and shapes[0].batch else 0
            for plan in self._plans(self, shapes, self.roles.largest() is not None):
                self.add_plan(plan)
            # Machines of unequal speed end an epoch together only if each has whole steps in it.
            if len({s.accumulates for s in shapes}) == 1 == len(set(self.plans[0].steps)):
                shapes = [s._replace(accumulates=1) for s in shapes]
            self._known = shapes
        return self._known

    def work(self, shapes: Sequence[MachineShape] = ()) -> Work:
        """Returns what a plan must suit."""
        return Work([s.samples for s in shapes or self.shapes()], self._size, self.H)

    @property
    def plan(self) -> Plan:
        """The plan of the last batch that has trained."""
        return [plan for plan in self.plans if (plan.epoch, plan.at) <= self.reached][-1]

    def add_plan(self, plan: Plan) -> None:
        """Takes a further plan of the run, and logs it."""
        before = self.plans[-1].steps if self.plans else (1,) * self.machines
        self.plans.append(plan)
        if not is_first_rank():
            return
        if set(filter(None, plan.steps)) != {1} or max(before) > 1:
            LOG.info(
                "by their %s speeds, the machines take steps in the ratio %s",
                plan.how, ":".join(map(str, plan.steps)),
            )  # fmt: skip
        for machine in (m for m, own in enumerate(plan.steps) if before[m] and not own):
            log_warning(
                "slow-machine",
                "machine %d is slow: by its %s speed, a step takes over %d times as long as on the "
                "fastest. It would only hold up the others, so it takes no part, and gets their "
                "model at the end. You may stop it", machine, plan.how, SLOWEST,
            )  # fmt: skip

    @property
    def divides_all(self) -> bool:
        """Whether each loader that has trained is divided."""
        return self.divides and not any(role.stays_whole for role in self.open)

    def split(self, role: LoaderRole) -> Split:
        """Returns this machine's part of a loader, where it is now."""
        return self._equal_split(role, 0).by(self.plan)

    def splits(self, role: LoaderRole, epoch: int, turn: int = 0) -> dict[int, Split]:
        """Returns this machine's parts in an epoch, each by the batch with which it begins."""
        return splits_in(self._equal_split(role, turn), tuple(self.plans), epoch)

    def length_of(self, role: LoaderRole, epoch: int, batches: int, drop_last: bool) -> int:
        """Returns this machine's batches in an epoch that has so many alone."""
        return sum(own for _, own in lengths_in(self.splits(role, epoch), batches, drop_last))

    def _equal_split(self, role: LoaderRole, turn: int) -> Split:
        shapes = self.shapes(role)
        if role.reading == "split":
            return Split(self.machine, (1,) * len(shapes), turn=turn)
        own = shapes[self.machine]
        batches = own.accumulates * (own.ranks if role.reading == "dispatched" else 1)
        return Split(
            self.machine, tuple(s.samples for s in shapes), max(batches, role.repeats), turn
        )

    @property
    def is_nested(self) -> bool:
        """Whether a loader is used by another one's dataset; only the outermost is divided."""
        return getattr(self._thread, "depth", 0) > 0 or get_worker_info() is not None

    @contextmanager
    def outermost(self) -> Iterator[None]:
        """Leaves the loaders that a block uses as they are."""
        self._thread.depth = getattr(self._thread, "depth", 0) + 1
        try:
            yield
        finally:
            self._thread.depth -= 1

    def loader_made(self, loader: Any) -> None:
        """Notes a new loader."""
        if not self.is_nested:
            self.roles.of(loader)
            self.activity.note_seeds()

    def length(self, loader: Any, whole: Callable[[], int], skips: int = 0) -> int:
        """Returns the length that the script gets, given a function that returns the loader's own.

        Args:
            loader: the loader.
            whole: counts the batches that it would yield alone, with those that it skips.
            skips: how many batches it skips at its start.
        """
        with self.outermost():
            batches = whole()
        if self.divides and not self.is_nested:
            role = self.roles.of(loader)
            begun = self.open[role]() if role in self.open else None
            trains = None if begun is None else begun.verdict()
            if self.roles.divides_length(role, trains):
                use = "count" if self.roles.declaring else use_of_length(role)
                self.has_promised_length |= use == "count"
                epoch = begun.began if begun and trains else self.activity.epochs - (use == "mean")
                batches = self.length_of(role, max(0, epoch), batches, drops_last(loader))
        return max(0, batches - skips)

    def open_passes(self) -> list[OpenPass]:
        """Returns the last pass of each loader, if the script still holds it."""
        return [each for weak in self.open.values() if (each := weak()) is not None]

    def saved_position(self) -> SavedPosition:
        """Returns what a checkpoint keeps of the data."""
        positions = filter(None, (each.saved_position() for each in self.open_passes()))
        position = min(positions, default=SavedPosition(self.activity.epochs))
        generators = self.activity.generators
        return position._replace(
            seed=torch.initial_seed() * bool(generators and generators.are_own)
        )

    def name_division(self, role: LoaderRole, whole: int, drop_last: bool) -> None:
        """Logs that a loader of so many batches is divided, once for each line of the script."""
        is_new, self.lines[role.line] = role.line not in self.lines, role
        if not (is_new and is_first_rank()):
            return
        split = self.split(role)
        text = f"this machine trains on {100 * split.fraction:.3g} % of its samples"
        if whole:
            text = (
                f"an epoch has {split.length(whole, drop_last):,} batches here, and {whole:,} alone"
            )
        if role.batch and len(set(self.plan.steps)) == 1:
            together = round(role.batch * readers_of(role) / split.fraction)
            text += f"; a batch of all machines together has {together:,} samples"
        LOG.info("the loader of %s trains, so it is divided: %s", role.line, text)
        if 0 < whole * split.fraction < 1 and self.plan.steps[self.machine]:
            text = f"has %d batches, too few to divide. Use a smaller batch size. {WAY_OUT}"
            self.roles.warn(role, text, whole)


def readers_of(role: LoaderRole) -> int:
    """Returns how many ranks of this machine read a batch of their own at a time."""
    is_several = role.reading == "own" and dist.is_available() and dist.is_initialized()
    return dist.get_world_size() if is_several else 1


def drops_last(loader: Any) -> bool:
    """Returns whether a loader leaves out its last batch if that is short."""
    # Not its innermost sampler, which may have that attribute for the ranks of the machine.
    return any(getattr(each, "drop_last", False) for each in samplers_of(loader)[:-1])
