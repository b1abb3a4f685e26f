"""The loaders of this process, and each pass over one."""

from __future__ import annotations

import functools
import math
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from itertools import chain, islice
from operator import length_hint
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch.utils.data import get_worker_info

from thinwire.base.log import LOG
from thinwire.internals.torch import is_restoring_loader
from thinwire.script.joined.data.activity import Activity, Clock
from thinwire.script.joined.data.generators import Generators, PrivateDraws, mixed
from thinwire.script.joined.data.roles import (
    WAY_OUT,
    LoaderRole,
    LoaderRoles,
    is_first_rank,
    stack_of_script,
)
from thinwire.script.joined.data.split import Dealer, Split, fits, rotated

HEAD = 4
"""A saved pass holds its first so many batches, from which a sampler's own state continues."""
BETWEEN = 4
"""If the script fetches more batches of other loaders between two of one, its steps are theirs."""
NO_PLACE = [-1, 0, 0, 0]
"""What a checkpoint keeps of the data between two epochs; see `LoaderPass.saved_place`."""
HELD = 64
"""After so many batches without training, a pass is no longer expected to train."""


class MachineShape(NamedTuple):
    """A machine's ranks, the batch size of each (0 if unknown), and its batches in a step."""

    ranks: int
    batch: int = 0
    accumulates: int = 1


class DataPlace(NamedTuple):
    """Where a machine is in its training data, as the machines compare it.

    Args:
        size: of the dataset.
        classes: a checksum of the dataset's names of classes.
        batch: the loader's batch size.
        optimizer, began: the `Clock` at which the pass began.
        steps: those since.
        group: the number of the group of batches that the last one belongs to.
        head: a checksum of that group's first sample; 0 if there is none.
    """

    size: int
    classes: int
    batch: int
    optimizer: int
    began: int
    steps: int
    group: int
    head: int


class MachineData:
    """Gives this machine its part of each loader that trains.

    Args:
        machine: its number.
        machines: how many the run has.
        divides: False leaves all data to each machine, in an order of its own.
        shapes: given this machine's batch size and batches in a step, returns the shapes with which
            all machines have begun. Its first call waits for them.

    Attributes:
        trained: the samples that this machine has trained on, until somebody resets the count.
        epochs: the passes that have trained and ended.
        lines: by its line, the newest role of each loader that was divided.
        latest: a weak reference to the pass that has last given a batch to train on.
    """

    def __init__(
        self,
        machine: int,
        machines: int,
        divides: bool,
        shapes: Callable[[int, int], Sequence[MachineShape]],
    ) -> None:
        self.machine, self.machines, self._shapes = machine, machines, shapes
        self.divides = divides and machines > 1
        self.activity = Activity(Generators(machine) if machines > 1 else None)
        self.roles = LoaderRoles(self.activity)
        self.trained = self.epochs = 0
        self.lines: dict[str, LoaderRole] = {}
        self.latest: Callable[[], LoaderPass | None] = lambda: None
        self.open: WeakKeyDictionary[LoaderRole, ref[LoaderPass]] = WeakKeyDictionary()
        self._thread = threading.local()
        self._known: Sequence[MachineShape] = ()

    def shapes(self, role: LoaderRole | None = None) -> Sequence[MachineShape]:
        """Returns the shapes by which the data is divided; the first call waits for the others."""
        if not self._known:
            role = (role or self.roles.largest()) if self.divides else None
            shapes = self._shapes(*((role.batch, role.accumulates) if role else (0, 1)))
            if not (all(s.batch for s in shapes) and fits([math.prod(s) for s in shapes])):
                shapes = [MachineShape(s.ranks) for s in shapes]
            if len({s.accumulates for s in shapes}) == 1:
                shapes = [s._replace(accumulates=1) for s in shapes]
            self._known = shapes
        return self._known

    def split(self, role: LoaderRole) -> Split:
        """Returns this machine's part of a loader."""
        shapes = self.shapes(role)
        if role.reading == "split":
            return Split(self.machine, [1] * len(shapes))
        own = shapes[self.machine]
        batches = own.accumulates * (own.ranks if role.reading == "dispatched" else 1)
        samples = [s.ranks * (s.batch or 1) * s.accumulates for s in shapes]
        return Split(self.machine, samples, max(batches, role.repeats))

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

    # What `internals.torch.watch_loaders` calls.

    def loader_made(self, loader: Any) -> None:
        """Notes a new loader."""
        if not self.is_nested:
            self.roles.of(loader)
            self.activity.note_seed()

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
            if self.roles.divides_length(role, None if begun is None else begun.verdict):
                batches = self.split(role).length(batches, _drops_last(loader))
        return max(0, batches - skips)

    def begin(self, loader: Any, source: Any, skips: int = 0) -> LoaderPass | None:
        """Returns a pass over a loader's sampler of batches, or over the batches of its stream."""
        return None if self.is_nested else LoaderPass(self, loader, source, skips)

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
        if role.batch:
            together = round(role.batch * _readers(role) / split.fraction)
            text += f"; a batch of all machines together has {together:,} samples"
        LOG.info("the loader of %s trains, so it is divided: %s", role.line, text)
        if 0 < whole * split.fraction < 1:
            text = f"has %d batches, too few to divide. Make them smaller. {WAY_OUT}"
            self.roles.warn(role, text, whole)


class SourceReader:
    """Reads a sampler of batches, or a stream, with generators that are equal on all machines.

    Attributes:
        draws: those generators; None leaves the global ones in place.
        saved: how the source began, from which a `StatefulDataLoader` repeats it.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        self.draws: PrivateDraws | None = None
        self.saved: dict[str, Any] = {}
        self._batches: Iterator[Any] | None = None

    def drawing(self) -> AbstractContextManager[None]:
        """Returns a context in which the global generators are the source's."""
        return nullcontext() if self.draws is None else self.draws.active()

    def __call__(self, batches: int) -> list[Any]:
        """Returns so many further batches; fewer at the end."""
        with self.drawing():
            # A chain never asks a source again that has ended; some would start anew.
            self._batches = self._batches or chain(self._source)
            return list(islice(self._batches, batches))

    def begin(self, seed: int | None, of_iterator: Any = None) -> None:
        """Starts a sampler, and notes how; its iterator first loads a state, if one is given."""
        with self.drawing():
            batches = iter(self._source)
            if of_iterator is not None:
                batches.load_state_dict(of_iterator)
            head = list(islice(batches, HEAD))
        # Not sooner: until its first batch, a sampler may have the state of the epoch before.
        states = [getattr(each, "state_dict", lambda: None)() for each in (self._source, batches)]
        self.saved = {"epochs": 0, "seed": seed, "head": head, "states": deepcopy(states)}
        self._batches = chain(head, batches)

    def repeat(self, saved: dict[str, Any]) -> None:
        """Starts a sampler as `begin` once did."""
        self.saved, (of_source, of_iterator) = saved, deepcopy(saved["states"])
        self.draws = None if saved["seed"] is None else PrivateDraws(saved["seed"])
        with self.drawing():
            if of_source is not None:
                self._source.load_state_dict(of_source)
            batches = iter(self._source)
            if of_iterator is not None:
                batches.load_state_dict(of_iterator)
            if saved["states"] == [None, None]:
                list(islice(batches, HEAD))
            self._batches = chain(saved["head"], list(islice(batches, 1)), batches)

    def rotate(self, length: int, fraction: float) -> None:
        """Makes the rest of the source begin at a fraction of so many batches."""
        self._batches = rotated(self._batches or chain(self._source), length, fraction)


class LoaderPass(Iterator[Any]):
    """One pass over a loader. Its iterator takes indices from here, and asks `fetch` for a batch.

    Args:
        data: this process's.
        loader: the loader.
        source: its sampler of batches; of a stream, an iterator over its batches.
        skips: how many of this machine's batches it has trained on already.

    Attributes:
        trains: whether training has followed its batches.
    """

    def __init__(self, data: MachineData, loader: Any, source: Any, skips: int) -> None:
        self._data, self._activity, self.role = data, data.activity, data.roles.of(loader)
        role, self._stack = self.role, (*stack_of_script(), ("", torch.is_grad_enabled()))
        self._expected, self._sure = data.roles.expects_training(role, self._stack)
        self._reader, self._skips, self._drop_last = (
            SourceReader(source),
            skips,
            _drops_last(loader),
        )
        self._dealer = self._new_dealer(self._expected)
        with data.outermost(), suppress(TypeError, NotImplementedError):
            self._whole = 0
            self._whole = len(loader) if role.is_stream else length_hint(source)
        self._classes = checksum_of(repr(getattr(loader.dataset, "classes", "")))
        self.trains = self._has_begun = self._has_ended = self._is_rotated = False
        self._issued = self._fetches = self._samples = 0
        self._then, self._had_grad = self._activity.counts, True
        loaded = self._activity.loaded()
        # A script that resumes amid an epoch gets that epoch's order again.
        self._saved_place = loaded[1] if loaded else []
        self._began: Clock = self._activity.clock
        if self._saved_place and self._saved_place[0] >= 0:
            self._began = self._saved_place[0], self._saved_place[1]
        self._may_skip, self._first_step = loaded is not None, self._activity.clock[1]
        self._steps_before = self._activity.counts.steps
        if not self._sure:
            self._activity.pauses()

    def _new_dealer(self, expected: bool) -> Dealer:
        split, role = functools.partial(self._data.split, self.role), self.role
        patience = HELD if role.is_stream else math.inf
        return Dealer(self._reader, split, self._drop_last, expected and self.is_divided, patience)

    @property
    def is_divided(self) -> bool:
        """Whether this pass is shortened if it trains."""
        return self._data.divides and not self.role.stays_whole

    @property
    def verdict(self) -> bool | None:
        """Whether this pass trains; None if it has ended, or if that is not known yet."""
        if self._has_ended or not (self.trains or (self._fetches > 2 and not self._expected)):
            return None
        return self.trains

    @functools.cached_property
    def _seed(self) -> int:
        seed = self._activity.new_seed(self.role.size, self._began)
        # A stream cannot be rotated, so only its draws can give it an order of its own.
        return (
            mixed(seed, self._data.machine) if self.role.is_stream and not self.is_divided else seed
        )

    def seed_of_workers(self, drawn: int, is_own: bool) -> int:
        """Returns the seed of the loader's workers, given the one that torch has drawn.

        Args:
            drawn: that seed.
            is_own: whether it comes from a generator of the loader, and not from the global one.
        """
        if self.role.is_stream and self.is_divided:  # All machines must read the same stream.
            return drawn if is_own or not self._expected else self._seed
        return (drawn + (self._data.machine << 16) * self._expected) % (1 << 63)

    def _begin(self, of_iterator: Any = None) -> None:
        """Starts the source, unless it has been started."""
        if self._has_begun:
            return
        self._has_begun, reader, role = True, self._reader, self.role
        reader.draws = PrivateDraws(self._seed) if self._expected else None
        if not role.is_stream:
            reader.begin(self._seed if self._expected else None, of_iterator)
        if self._expected and not self._sure and role.shuffles and _ascends(reader.saved["head"]):
            # Predictions must keep their order, also those of a sampler that is not known.
            self._dealer = self._new_dealer(expected=False)
        elif self._expected:
            # A script that resumes passes over batches without training, and counts its own.
            self._divide(at_once=(self._may_skip and self._sure) or self._skips > 0)
        self._pass_over(self._skips)

    def _divide(self, at_once: bool) -> None:
        if self.is_divided and at_once and not self._dealer.trains:
            self._dealer.confirm()
        elif not (self.is_divided or self._is_rotated or self.role.is_stream):
            self._is_rotated = True
            self._reader.rotate(
                self._whole - self._issued, self._data.machine / self._data.machines
            )

    def _pass_over(self, batches: int) -> None:
        for _ in islice(self._dealer, batches):
            self._dealer.keeps()
            self._issued += 1

    def __next__(self) -> Any:
        self._begin()
        batch = next(self._dealer)
        self._issued += 1
        return batch

    def fetch(self, take: Callable[[], Any]) -> Any:
        """Returns the script's next batch; `take` returns the next one that the loader has made."""
        data, activity = self._data, self._activity
        if self.role.is_stream and not self._fetches and is_restoring_loader():
            self._begin()
            with self._reader.drawing():  # It reads up to its saved place, the end of a group.
                return take()
        if data.is_nested:  # Its iterator was made outside, but another loader's dataset reads it.
            self._dealer.expect_none()
        elif not self.trains and self._has_trained():
            self._confirm()
        elif not (self.trains or self._sure) and (
            self._fetches > HELD or not torch.is_grad_enabled()
        ):
            # A sampler without an end would else never come to the batches of the others.
            self._expected = False
            self._dealer.expect_none()
        if (self.trains or self._sure) and not data.is_nested:
            activity.batch_trains()
        try:
            with data.outermost():
                batch = self._next_kept(
                    functools.partial(next, self) if self.role.is_stream else take
                )
        except StopIteration:
            self._end(is_complete=True)
            raise
        if not data.is_nested:
            self._fetched()
        return batch

    def _next_kept(self, take: Callable[[], Any]) -> Any:
        while True:
            try:
                batch = take()
            except StopIteration:
                raise
            except Exception:
                self._dealer.keeps()  # The script may catch the error of one batch, and go on.
                raise
            if self._dealer.keeps():
                return batch

    def _has_trained(self) -> bool:
        """Returns whether the script has trained on the last batch."""
        then, now, role = self._then, self._activity.counts, self.role
        if not self._fetches:
            # Each pass of a script with `next(iter(loader))` in its step has one batch.
            if role.single is None or role.single[0] != self._stack:
                return False
            then = role.single[1]
            if now.steps - then.steps > BETWEEN:
                return False
        others = now.fetches - then.fetches
        # Backward passes alone may be an attack on test data, and an evaluation may keep its pass.
        is_sign = now.steps > then.steps or (
            now.backward > then.backward and (self._expected or role is self._data.roles.largest())
        )
        may_score = now.scores > then.scores or (others > 0 and not self._had_grad)
        return is_sign and (self._sure or (others <= BETWEEN and (self._expected or not may_score)))

    def _confirm(self) -> None:
        data, role = self._data, self.role
        if role.passes.get(self._stack) is False and self._may_skip and self.is_divided:
            data.roles.warn(
                role,
                "has yielded all its batches to a pass that did not train. If that was to skip "
                f"batches after a resume, the script has counted too many. {WAY_OUT}",
            )
        data.roles.pass_trains(role, self._stack)
        self.trains = self._activity.has_loader = True
        self._begin()
        # What a sampler draws from now on must be equal on all machines, too.
        self._reader.draws = self._reader.draws or PrivateDraws(self._seed)
        with data.outermost():
            self._divide(at_once=True)
        if self.is_divided:
            data.name_division(role, self._whole, self._drop_last)
            data.trained += self._samples
        elif role.is_stream and data.divides:
            self._activity.has_loader = False  # So that the machines compare their batches.

    def _fetched(self) -> None:
        data, role, activity = self._data, self.role, self._activity
        activity.count("fetches")
        self._then, self._had_grad = activity.counts, torch.is_grad_enabled()
        self._fetches += 1
        data.open[role], role.single = ref(self), None
        if self._fetches == 1:
            role.single = self._stack, activity.counts
        # The batches before a pass is seen to train count when it is.
        samples = role.batch * _readers(role)
        self._samples = (self._samples + samples) * (not self._may_skip) or samples
        if not self.trains:
            return
        data.latest = ref(self)
        if self.is_divided:
            data.trained += samples
            self._look_for_repeat()
        if self._fetches + self._skips == self._length:
            activity.epoch_ends(at_once=False)

    @functools.cached_property
    def _length(self) -> int:
        if self.is_divided:
            return self._data.split(self.role).length(self._whole, self._drop_last)
        return self._whole

    def _look_for_repeat(self) -> None:
        """Warns if a stream that was resumed comes to batches that have trained already."""
        if not self.role.is_stream or len(self._saved_place) < 4:
            return
        head, fetches = self._saved_place[2:]
        if head and self._fetches <= fetches and checksum_of(self._dealer.last.head) == head:
            self._data.roles.warn(
                self.role,
                "has resumed its stream at an earlier place than it had reached, so samples train "
                "twice. All machines read the whole stream: count the samples of all of them, or "
                f"save the stream's own state. {WAY_OUT}",
            )

    def _end(self, is_complete: bool) -> None:
        if self._has_ended or self._data.is_nested:
            return
        self._has_ended, data, role = True, self._data, self.role
        if self.trains:
            data.epochs += is_complete
            if is_complete or self._fetches > 1:
                self._activity.epoch_ends(at_once=True)
        elif self._dealer.trains:  # It was skipped, and the next may be the one to resume.
            self._activity.reuse_seed(role.size, self._began)
        elif is_complete or self._fetches > BETWEEN:
            self._activity.pauses()
            data.roles.pass_was_whole(role, self._stack)
            if (self._dealer.is_reordered or self._is_rotated) and not role.shuffles:
                text = "was expected to train, and has yielded its batches in another order. To"
                data.roles.warn(role, f"{text} predict, read it under torch.no_grad(). {WAY_OUT}")

    def __del__(self) -> None:
        with suppress(Exception):  # Python may be shutting down.
            if self._fetches:
                self._end(is_complete=False)

    # Its place in the data.

    def place(self) -> DataPlace:
        """Returns where the script is in this pass."""
        role, last, split = self.role, self._dealer.last, self._data.split(self.role)
        # Batches of a stream look different if they have other sizes.
        is_alike = not role.is_stream or len(set(self._data.shapes())) == 1
        return DataPlace(
            role.size * is_alike,
            self._classes,
            role.batch,
            *self._began,
            self._first_step - self._began[1] + self._activity.counts.steps - self._steps_before,
            last.number // split.period,
            checksum_of(last.head, 64 if role.is_stream else 1) * (is_alike and last.number >= 0),
        )

    def saved_place(self) -> list[int]:
        """Returns what a checkpoint keeps: when this pass began, and a stream's last group."""
        is_over = self._has_ended or self._fetches + self._skips == self._length
        head = checksum_of(self._dealer.last.head) if self.role.is_stream else 0
        return NO_PLACE if is_over else [*self._began, head, self._fetches]

    def state_dict(self) -> dict[str, Any]:
        """Returns its place, for a `StatefulDataLoader`."""
        self._begin()
        trains = self.trains or self._dealer.trains or self._sure
        return {"began": self._reader.saved, "yielded": self._issued, "trains": trains}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved place, also from one that was saved without thinwire."""
        if "began" not in state:
            self._begin(state)
            return
        self._has_begun, self._expected, self._sure = True, state["trains"], state["trains"]
        if state["began"]:
            self._reader.repeat(state["began"])
        self._dealer = self._new_dealer(self._expected)
        if self._expected:
            self._data.roles.pass_trains(self.role, self._stack)
            self._divide(at_once=True)
        self._skips = state["yielded"]
        self._pass_over(self._skips)


def _readers(role: LoaderRole) -> int:
    """Returns how many ranks of this machine read a batch of their own at a time."""
    is_several = role.reading == "own" and dist.is_available() and dist.is_initialized()
    return dist.get_world_size() if is_several else 1


def _drops_last(loader: Any) -> bool:
    return bool(getattr(loader.batch_sampler, "drop_last", False))


def _ascends(batches: list[Any]) -> bool:
    indices = [i for batch in batches for i in (batch if isinstance(batch, list) else [batch])]
    return (
        len(indices) > HEAD and all(type(i) is int for i in indices) and indices == sorted(indices)
    )


def checksum_of(batch: Any, most: int = 1024) -> int:
    """Returns a checksum of the first integers or texts in a batch; 0 if it has none.

    Floats are left out, since two processors may compute them differently.

    Example:
        >>> checksum_of([7, 8], 1) == checksum_of(torch.tensor([7, 9]), 1) != checksum_of([0.5])
        True
    """

    def values(held: Any) -> Iterator[Any]:
        if isinstance(held, Mapping | list | tuple):
            for each in held.values() if isinstance(held, Mapping) else held:
                yield from values(each)
        elif hasattr(held, "tolist") and hasattr(held, "reshape"):
            with suppress(RuntimeError):  # Sparse and nested tensors have no flat form.
                yield from values(cast(Any, held).reshape(-1)[:most].tolist())
        elif isinstance(held, int | str):
            yield held

    found = list(islice(values(batch), most))
    return zlib.crc32(repr(found).encode(errors="replace")) | 1 if found else 0
