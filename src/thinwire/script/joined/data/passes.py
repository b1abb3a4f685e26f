"""One pass over a loader: what it is expected to be, what it turns out to be, and its position."""

from __future__ import annotations

import functools
import math
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from itertools import chain, islice
from operator import length_hint
from typing import Any, cast
from weakref import ref

import torch

from thinwire.internals.torch import cloned, is_restoring_loader
from thinwire.script.joined.data.activity import SavedPosition
from thinwire.script.joined.data.generators import ON_HOST, PrivateDraws, Seeds, mixed
from thinwire.script.joined.data.loaders import DataPosition, MachineData, drops_last, readers_of
from thinwire.script.joined.data.roles import WAY_OUT, LoaderRole, stack_of_script
from thinwire.script.joined.data.split import Dealer, Split, lengths_in, rotated

HEAD = 4
"""A saved pass holds its first so many batches, from which a sampler's own state continues."""
BETWEEN = 4
"""If more batches of other loaders come between two of one, the steps are attributed to those."""
HELD = 64
"""After so many batches without training, a pass is no longer expected to train."""


class SourceReader:
    """Reads a sampler of batches, or a stream, with generators that are equal on all machines.

    Args:
        source: the sampler or the stream.
        copies: whether to copy each batch before it reads the next.

    Attributes:
        draws: those generators; None leaves the global ones as they are.
        saved: how the source began, from which a `StatefulDataLoader` repeats it.
    """

    def __init__(self, source: Any, copies: bool) -> None:
        self._source, self._copies = source, copies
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
            read = islice(self._batches, batches)
            return list(map(cloned, read) if self._copies and batches > 1 else read)

    def begin(self, seeds: Seeds | None, of_iterator: Any = None) -> None:
        """Starts a sampler, and notes how; its iterator first loads a state, if one is given."""
        with self.drawing():
            batches = iter(self._source)
            if of_iterator is not None:
                batches.load_state_dict(of_iterator)
            head = list(islice(batches, HEAD))
        # Not sooner: until its first batch, a sampler may have the state of the epoch before.
        states = [getattr(each, "state_dict", lambda: None)() for each in (self._source, batches)]
        self.saved = {"seed": seeds, "head": head, "states": deepcopy(states)}
        self._batches = chain(head, batches)

    def repeat(self, saved: dict[str, Any]) -> None:
        """Starts a sampler as `begin` once did."""
        self.saved, (of_source, of_iterator) = saved, deepcopy(saved["states"])
        # An earlier release has saved one seed for all generators.
        seeds = [seed] * len(ON_HOST) if isinstance(seed := saved["seed"], int) else seed
        self.draws = PrivateDraws(seeds) if seeds else None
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
        began: the `Activity.epochs` before it.
    """

    def __init__(self, data: MachineData, loader: Any, source: Any, skips: int) -> None:
        self._data, self._activity, self.role = data, data.activity, data.roles.of(loader)
        self._stack = (*stack_of_script(), ("", torch.is_grad_enabled()))
        # Without collation or workers, a stream may fill the same buffer for each batch.
        copies = self.role.is_stream and loader.batch_size is None and not loader.num_workers
        self._reader, self._drop_last = SourceReader(source, copies), drops_last(loader)
        self._is_stateful = hasattr(loader, "state_dict")
        self._classes = checksum_of(repr(getattr(loader.dataset, "classes", "")))
        with data.outermost(), suppress(TypeError, NotImplementedError):
            self._whole = 0
            self._whole = len(loader) if self.role.is_stream else length_hint(source)
        self.trains = self._has_begun = self._has_ended = self._is_rotated = False
        self._issued = self._fetches = self._samples = 0
        self._counted = -1, 0  # The number of plans with which its length was counted, and that.
        self._then, self._had_grad, self._skips = self._activity.counts, True, skips
        # A script that resumes amid an epoch gets that epoch's order again.
        self._resumed, self.began = self._activity.loaded(), self._activity.epochs
        self._steps_before = self._activity.counts.steps
        # The machines that are left learn of one that is away in the same round.
        self._turn = data.turns.get(self.role.line, 0) + 1 if data.away else 0
        self._guess()
        if not self._sure:
            self._activity.evaluation_begins(ends_visibly=True)

    def _guess(self) -> None:
        self._expected, self._sure = self._data.roles.expects_training(self.role, self._stack)
        self._dealer = self._new_dealer(self._expected)

    def _new_dealer(self, expected: bool) -> Dealer:
        # Not a method: the dealer would keep this pass alive, whose end `__del__` notes.
        split = functools.partial(_split_at, self._data, self.role, self.began, self._turn)
        patience = HELD if self.role.is_stream else math.inf
        return Dealer(self._reader, split, self._drop_last, expected and self.is_divided, patience)

    @property
    def is_divided(self) -> bool:
        """Whether this pass is shortened if it trains."""
        return self._data.divides and not self.role.stays_whole

    def verdict(self) -> bool | None:
        """Returns whether this pass trains; None if it has ended, or if that is not known yet."""
        if self._has_ended:
            return None
        if not self.trains and self._has_trained():
            self._confirm()
        if self.trains or self._sure:
            return True
        return False if self._fetches > 2 and not self._expected else None

    @functools.cached_property
    def _seeds(self) -> Seeds:
        seeds, role = self._activity.new_seeds(self.role.size, self.began), self.role
        if not self.is_divided:
            return [mixed(seed, self._data.machine) for seed in seeds]
        restored = self._resumed is not None and self._resumed.seed == torch.initial_seed()
        # A script that restores its generators amid a stream expects new draws, not the old ones.
        anew = restored and role.is_stream and not role.declared
        return (
            [mixed(seed, self._resumed and self._resumed.fetches) for seed in seeds]
            if anew
            else seeds
        )

    def seed_of_workers(self, drawn: int, is_own: bool) -> int:
        """Returns the seed of the loader's workers, given the one that torch has drawn.

        Args:
            drawn: that seed.
            is_own: whether it comes from a generator of the loader, and not from the global one.
        """
        if self.role.is_stream and self.is_divided:  # All machines must read the same stream.
            return drawn if is_own or not self._expected else self._seeds[0]
        return (drawn + (self._data.machine << 16) * self._expected) % (1 << 63)

    @contextmanager
    def starting_stream(self) -> Iterator[None]:
        """Surrounds the `__iter__` of a stream, which may shuffle, or start other loaders."""
        if self._expected:
            self._begin()
        with self._data.outermost(), self._reader.drawing():
            yield

    def _begin(self, of_iterator: Any = None) -> None:
        """Starts the source, unless it has been started."""
        if self._has_begun:
            return
        self._has_begun, reader, role = True, self._reader, self.role
        reader.draws = PrivateDraws(self._seeds) if self._expected else None
        if not role.is_stream and (self._expected or self._is_stateful):
            reader.begin(self._seeds if self._expected else None, of_iterator)
        if self._expected and not self._sure and role.shuffles and _ascends(reader.saved["head"]):
            # Predictions must keep their order, also those of a sampler that is not known.
            self._dealer = self._new_dealer(expected=False)
        elif self._expected:
            # A script that resumes passes over batches without training, and counts its own.
            self._divide(at_once=(self._resumed is not None and self._sure) or self._skips > 0)
        self._pass_over(self._skips)

    def _divide(self, at_once: bool) -> None:
        if self.is_divided and at_once and not self._dealer.trains:
            self._dealer.confirm()
        elif not (self.is_divided or self._is_rotated or self.role.is_stream):
            self._is_rotated = True
            # A sampler that repeats itself for ever may have no length.
            batches = self._whole or math.ceil(self.role.size / (self.role.batch or 1))
            self._reader.rotate(batches - self._issued, self._data.machine / self._data.machines)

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
        if not (self._has_begun or self._sure):
            self._guess()  # Its iterator may have been made ahead of the loop.
        if self.role.is_stream and not self._fetches and is_restoring_loader():
            self._begin()
            with self._reader.drawing():  # It reads up to its saved position, the end of a group.
                return take()
        if data.is_nested:  # Its iterator was made outside, but another loader's dataset reads it.
            self._dealer.expect_none()
        elif not self.trains and self._has_trained():
            self._confirm()
        elif not (self.trains or self._sure) and self._seems_to_score():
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

    def _seems_to_score(self) -> bool:
        return self._fetches > HELD or not torch.is_grad_enabled()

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
        # Several loaders may take turns.
        is_near = others <= max(BETWEEN, len(self._data.open_passes()))
        return is_sign and (self._sure or (is_near and (self._expected or not may_score)))

    def _confirm(self) -> None:
        data, role = self._data, self.role
        if role.passes.get(self._stack) is False and self._resumed and self.is_divided:
            data.roles.warn(
                role,
                "has yielded all its batches to a pass that did not train. If that was to skip "
                f"batches after a resume, the script has skipped too few of this machine's "
                f"batches. {WAY_OUT}",
            )
        data.roles.pass_trains(role, self._stack)
        self.trains, data.turns[role.line] = True, self._turn
        self._activity.epoch_begins()
        self._begin()
        # What a sampler draws from now on must be equal on all machines, too.
        self._reader.draws = self._reader.draws or PrivateDraws(self._seeds)
        with data.outermost():
            self._divide(at_once=True)
        if self.is_divided:
            data.name_division(role, self._whole, self._drop_last)
            data.trained += self._samples
        # An undivided stream cannot be rotated, so it may be equal on all machines.
        data.compares_batches = role.is_stream and not self.is_divided

    def _fetched(self) -> None:
        data, role, activity = self._data, self.role, self._activity
        activity.count("fetches")
        self._then, self._had_grad = activity.counts, torch.is_grad_enabled()
        self._fetches += 1
        data.open[role], role.single = ref(self), None
        if self._fetches == 1:
            role.single = self._stack, activity.counts
        # The batches before a pass is seen to train count when it is.
        samples = role.batch * readers_of(role)
        self._samples = (self._samples + samples) * (self._resumed is None) or samples
        last = self._dealer.last
        if len(data.plans) > 1 and last.is_own and last.number >= 0:
            data.reached = self.began, int(last.number / data.split(role).unit)
        if not self.trains:
            return
        data.latest = ref(self)
        if self.is_divided:
            data.trained += samples
            self._look_for_repeat()
        if self._fetches + self._skips == self._length:
            activity.epoch_ends(at_once=False)

    @property
    def _length(self) -> int:
        data = self._data
        if not self.is_divided:
            return self._whole
        if self._counted[0] != len(data.plans):
            length = data.length_of(self.role, self.began, self._whole, self._drop_last)
            self._counted = len(data.plans), length
        return self._counted[1]

    def _look_for_repeat(self) -> None:
        """Warns if a stream that was resumed comes to batches that have trained already."""
        head, fetches = (self._resumed or SavedPosition())[1:3]
        if head and self._fetches <= fetches and checksum_of(self._dealer.last.head) == head:
            self._data.roles.warn(
                self.role,
                "has resumed its stream at an earlier position than before, so samples train "
                "twice. All machines read the whole stream: count the samples of all of them, or "
                f"save the stream's own state. {WAY_OUT}",
            )

    def _end(self, is_complete: bool) -> None:
        if self._has_ended or self._data.is_nested:
            return
        data, role = self._data, self.role
        if self._sure and not (self.trains or is_complete) and self._has_trained():
            self._confirm()  # A trainer has fetched all batches of the epoch for one step.
        self._has_ended = True
        if self.trains:
            data.epochs += is_complete
            if is_complete or self._fetches > 1:
                self._activity.epoch_ends(at_once=True)
            for call in tuple(data.on_epoch_end) if is_complete and self.is_divided else ():
                call(self)
        elif self._dealer.trains:  # It was skipped, and the next may be the one to resume.
            self._activity.reuse_seeds(role.size, self.began)
        elif is_complete or self._fetches > BETWEEN:
            self._activity.evaluation_ends()
            data.roles.pass_was_whole(role, self._stack)
            if (self._dealer.is_reordered or self._is_rotated) and not role.shuffles:
                text = "was expected to train, and has yielded its batches in another order. To"
                data.roles.warn(role, f"{text} predict, read it under torch.no_grad(). {WAY_OUT}")

    def __del__(self) -> None:
        with suppress(Exception):  # Python may be shutting down.
            if self._fetches:
                self._end(is_complete=False)

    # Its position in the data.

    def position(self) -> DataPosition:
        """Returns where the script is in this pass."""
        role, last, split = self.role, self._dealer.last, self._data.split(self.role)
        # Batches of a stream look different if they have other sizes.
        is_alike = not role.is_stream or len(set(self._data.shapes())) == 1
        steps = self._activity.counts.steps - self._steps_before
        return DataPosition(
            role.size * is_alike,
            self._classes,
            role.batch,
            self.began,
            -1 if self._resumed else steps * max(split.steps) // split.steps[split.machine],
            last.number // split.period,
            checksum_of(last.head, 64 if role.is_stream else 1) * (is_alike and last.number >= 0),
        )

    @property
    def batches_given(self) -> int:
        """How many batches the script has had of it."""
        return self._fetches

    def batches_of_fastest(self) -> int:
        """Returns how many batches the fastest machine has had, once this pass has ended."""
        splits = self._data.splits(self.role, self.began)
        each = lengths_in(splits, self._dealer.read, self._drop_last)
        return sum(n * max(s.steps) // s.steps[s.machine] for s, n in each)

    def unread(self, ahead: float) -> list[int]:
        """Returns the epoch and the place of the first batch that so many further ones leave."""
        split = self._data.split(self.role)
        read = self._dealer.read + ahead / split.fraction
        epochs, read = divmod(read, self._whole) if self._whole else (0, read)
        return [self.began + int(epochs), math.ceil(read / split.unit)]

    def batches(self) -> tuple[int, int]:
        """Returns the batches that this pass has left, and those that it has in all; or zeros."""
        return max(0, self._length - self._fetches - self._skips), self._length

    def saved_position(self) -> SavedPosition | None:
        """Returns what a checkpoint keeps of this pass; None unless it trains, and has more."""
        is_over = self._has_ended or self._fetches + self._skips == self._length
        if is_over or not self.trains:
            return None
        head = checksum_of(self._dealer.last.head) if self.role.is_stream else 0
        return SavedPosition(self.began, head, self._fetches)

    def state_dict(self) -> dict[str, Any]:
        """Returns its position, for a `StatefulDataLoader`."""
        self._begin()
        trains = self.trains or self._dealer.trains or self._sure
        turn = {"turn": self._turn} if self._turn else {}
        return {"began": self._reader.saved, "yielded": self._issued, "trains": trains, **turn}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from a saved position, also from one that was saved without thinwire."""
        if "began" not in state:
            self._begin(state)
            return
        self._has_begun, self._expected, self._sure = True, state["trains"], state["trains"]
        self._turn = state.get("turn", 0)
        if state["began"]:
            self._reader.repeat(state["began"])
        self._dealer = self._new_dealer(self._expected)
        if self._expected:
            self._data.roles.pass_trains(self.role, self._stack)
            self._divide(at_once=True)
        self._skips = state["yielded"]
        self._pass_over(self._skips)


def _split_at(data: MachineData, role: LoaderRole, epoch: int, turn: int, read: int) -> Split:
    return [split for first, split in data.splits(role, epoch, turn).items() if first <= read][-1]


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


def begin_pass(data: MachineData, loader: Any, source: Any, skips: int = 0) -> LoaderPass | None:
    """Returns a pass over a loader; None if another loader's dataset reads it."""
    return None if data.is_nested else LoaderPass(data, loader, source, skips)
