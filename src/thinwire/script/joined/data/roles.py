"""Decides whether a loader trains, and checks that against what the script then does with it.

A script asks for a loader's length, and fetches a first batch, before either can be known. Only a
trainer can tell. Otherwise there are two guesses:

    length   divided if the loader has trained, or is the likely one; see `LoaderRoles._is_likely`
    a pass   expected to train if its line has trained before, or its loop calls `backward`

A pass is divided only once training is seen to follow its batches. So a wrong guess costs no batch
of an evaluation. A wrong length cannot be taken back, and the log warns of it.
"""

from __future__ import annotations

import inspect
import linecache
import math
import re
import sys
from dataclasses import dataclass, field, replace
from operator import length_hint
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.utils.data import IterableDataset, SequentialSampler

from thinwire.base.warning import log_warning
from thinwire.internals.python import divides_by_result, has_loop_ahead, loop_calls
from thinwire.script.joined.data.activity import Activity, Counts

Stack = tuple[tuple[str, int], ...]
"""The files and lines that lead to a call, from the inside out."""
Reading = Literal["own", "dispatched", "split"]
"""What a machine reads for a step: each rank a batch, the first one for each rank, or one batch."""
PASS_ON = ("torch", "thinwire", "accelerate", "torchdata", "contextlib")
"""Packages that use a loader only because their caller does."""
BARS = ("tqdm", "rich", "fastprogress", "alive_progress", "progressbar")
"""Packages that ask for a length only to draw it."""
PRINTS = re.compile(r"""\s*(f["']|([\w.]+\.)?(print|info|debug|write)\()""")
"""The start of a line that only shows a length."""
WAY_OUT = "With --own-data nothing is divided: each machine reads all data, in an order of its own"


@dataclass(eq=False)
class LoaderRole:
    """What is known of a loader.

    Args:
        line: the script's file and line that has made it.
        size: of its dataset, or of the subset that its sampler reads; 0 if that has none.
        batch: its batch size; 0 if it has none.
        repeats: how often its sampler repeats each batch.
        shuffles: whether its sampler may yield the data in any order.
        is_stream: whether its dataset is an `IterableDataset`.
        made_at: the steps that the script had taken by then.
        trains: whether it has trained; None until it was read.
        declared: what a trainer has said of that, if anything.
        accumulates: the batches of a step, if a trainer has said so.
        reading: how the ranks of this machine read it.
        reads_ahead: whether it ends before the script has had its last batch, as Accelerate's does.
        stays_whole: whether it trains undivided, since the script has had its whole length.
        last_whole: if its last pass has not trained: the steps before its end, and its callers.
        trained_in: the script's functions that were running when it trained.
        passes: for each `Stack` that has read it, whether that has trained.
        lengths: for each `Stack` that has asked for its length, whether training followed.
        unchecked: the answers that no pass has followed yet, and the steps before each.
        single: where and when a pass has last ended after one batch, as `next(iter(...))` does.
    """

    line: str
    size: int
    batch: int
    repeats: int
    shuffles: bool
    is_stream: bool
    made_at: int
    trains: bool | None = None
    declared: bool | None = None
    accumulates: int = 1
    reading: Reading = "own"
    reads_ahead: bool = False
    stays_whole: bool = False
    last_whole: tuple[int, Stack] | None = None
    trained_in: set[CodeType] = field(default_factory=set)
    passes: dict[Stack, bool] = field(default_factory=dict)
    lengths: dict[Stack, bool] = field(default_factory=dict)
    unchecked: dict[Stack, tuple[bool, int]] = field(default_factory=dict)
    single: tuple[Stack, Counts] | None = None


class LoaderRoles:
    """The roles of this process's loaders.

    Attributes:
        declaring: while a trainer sets up its training loader, the batches of its steps; else 0.
        length_was_used: whether the script has had a divided length in time for a schedule.
    """

    def __init__(self, activity: Activity) -> None:
        self._activity, self.declaring, self.length_was_used = activity, 0, False
        self._roles: WeakKeyDictionary[Any, LoaderRole] = WeakKeyDictionary()
        # The last few loaders of each `Stack`, for scripts that make theirs anew in each epoch.
        self._made: dict[tuple[Stack, bool], list[LoaderRole]] = {}
        self._warned: set[tuple[str, str]] = set()

    def of(self, loader: Any) -> LoaderRole:
        """Returns a loader's role; a new loader takes that of one like it."""
        if (role := self._roles.get(loader)) is None:
            role = self._roles[loader] = self._new_role(loader)
        return role

    def _new_role(self, loader: Any) -> LoaderRole:
        stack, is_stream = stack_of_script(), isinstance(loader.dataset, IterableDataset)
        samplers = samplers_of(loader)
        sizes = (getattr(each, "batch_size", None) for each in samplers)
        in_order = isinstance(samplers[-1], SequentialSampler | range | list)
        role = LoaderRole(
            line=line_of(stack),
            size=length_hint(getattr(samplers[-1], "indices", ())) or length_hint(loader.dataset),
            batch=next((size for size in sizes if type(size) is int), 0),
            repeats=int(getattr(samplers[-1], "repeat_count", 1)),  # TRL's, for rollouts.
            shuffles=not is_stream and bool(getattr(samplers[-1], "shuffle", not in_order)),
            is_stream=is_stream,
            made_at=self._activity.counts.steps,
        )
        made, kind = self._made.setdefault((stack, role.shuffles), []), _kind_of(role)
        read = [each for each in made if each.trains is not None]
        twins = [r for other, r in self._roles.items() if other.dataset is loader.dataset]
        if twins := [
            each for each in twins if _kind_of(each) == kind and (each in made or not read)
        ]:
            # Accelerate makes a new loader of the same data, to prepare it or to skip batches.
            role = replace(twins[-1], passes={**twins[-1].passes}, lengths={}, unchecked={})
        elif read:
            nearest = min(read[::-1], key=lambda each: abs(each.size - role.size))
            role.trains, role.passes = nearest.trains, {**nearest.passes}
        made[:] = [*made[-3:], role]
        return role

    def declare(self, role: LoaderRole, accumulates: int) -> None:
        """Notes a trainer's word: so many batches of a loader make a step; 0 if it only scores."""
        role.declared = role.trains = accumulates > 0
        role.accumulates = max(1, accumulates)

    def forget_declared(self) -> None:
        """Notes that a trainer has finished; the script may now use its loaders for anything."""
        for role in self._roles.values():
            role.declared = None

    def largest(self) -> LoaderRole | None:
        """Returns the loader that is most likely to train, if there is one."""
        roles = [role for role in self._roles.values() if role.trains is not False]
        return max(roles, key=lambda r: (bool(r.trains), r.shuffles, r.size), default=None)

    def _is_likely(self, role: LoaderRole) -> bool:
        """Returns whether a loader is expected to train."""
        activity, steps = self._activity, self._activity.counts.steps
        # One that was read without training may yet train, as after a pass for the data's mean.
        is_settled = role.declared is False or not activity.has_new_optimizer
        if role.trains or (role.trains is False and is_settled):
            return bool(role.trains)
        rivals = [r for r in self._roles.values() if r.trains is not False and r is not role]
        if not role.shuffles and any(rival.shuffles for rival in rivals):
            return False
        # A further fold may be a little smaller than the one before.
        sizes = (
            (r.size or (math.inf if r.trains else 0)) / (2 if r.made_at < role.made_at else 1)
            for r in rivals
            if r.shuffles == role.shuffles
        )
        is_largest = (role.size or math.inf) >= max(sizes, default=0)
        if not role.shuffles or role.trains is False:
            return is_largest and activity.has_new_optimizer
        is_new = activity.has_new_optimizer or role.made_at == steps
        return is_largest + is_new + (not activity.is_evaluating) >= 2

    # Lengths.

    def divides_length(self, role: LoaderRole, open_trains: bool | None) -> bool:
        """Returns whether the script is to get a divided length, and notes that for the check.

        Args:
            role: the loader's.
            open_trains: whether a pass over it that is under way trains; None if that is not known.
        """
        if self.declaring:
            self.declare(role, self.declaring)
        if role.stays_whole or open_trains is not None or self.declaring:
            return not role.stays_whole and open_trains is not False
        frame, stack, activity = frame_of_script(), stack_of_script(), self._activity
        if frame is None or role.declared is False:
            return bool(role.trains)
        after_whole = _is_beside_whole(role, activity.counts.steps, stack)
        # As in `total / len(loader)`, right after a pass.
        if (after_whole or role.trains) and divides_by_result(frame):
            return not after_whole
        if not torch.is_grad_enabled():
            return False
        if (divides := role.lengths.get(stack)) is None:
            # A function that scores the training data asks before its loop.
            scores = activity.is_evaluating and not (activity.has_new_optimizer or role.declared)
            others = (each for each in _frames() if each.f_code not in role.trained_in)
            scores = scores and any(map(has_loop_ahead, others))
            divides = self._is_likely(role) and not (scores and role.trained_in)
            if _uses_length(frame) and not role.declared:
                role.unchecked[stack] = divides, activity.counts.steps
                if divides and after_whole and not role.trains:
                    self._warn_of_length(role, stack)
        self.length_was_used |= divides and activity.has_new_optimizer and _uses_length(frame)
        return divides

    def _warn_of_length(self, role: LoaderRole, stack: Stack) -> None:
        self.warn(
            role,
            "has yielded all its batches to a pass that does not train, but %s got the length of "
            "this machine's part. A mean over that length is too large: count the batches, or ask "
            f"for the length under torch.no_grad(). {WAY_OUT}",
            line_of(stack),
        )

    # Passes.

    def expects_training(self, role: LoaderRole, stack: Stack) -> tuple[bool, bool]:
        """Returns whether a pass that begins now is expected to train, and whether that is sure."""
        if self.declaring:
            self.declare(role, self.declaring)
        with_grad, known = torch.is_grad_enabled(), role.passes.get(stack)
        if known is None and role.declared is not None:
            known = role.declared and with_grad
        if known is not None:
            return known, known
        is_likely, calls = self._is_likely(role), loop_calls(sys._getframe(1), "backward")
        may_train = with_grad and not self._activity.is_evaluating
        sure = calls and (may_train and (is_likely or role.trains is None))
        if role.shuffles:  # Its order means little, so one sign is enough.
            return calls or (is_likely and may_train), calls and is_likely
        return sure, sure

    def pass_trains(self, role: LoaderRole, stack: Stack) -> None:
        """Notes that training has followed a pass's batches, and checks the lengths before it."""
        for asked, (divided, _) in role.unchecked.items():
            role.lengths[asked] = True
            if not divided:
                role.stays_whole |= not role.trains  # The script may count on so many batches.
                self.warn(
                    role,
                    "trains, but %s got its undivided length. %s Create the loader with "
                    f"shuffle=True, and call len() before the first step. {WAY_OUT}",
                    line_of(asked),
                    "So it is not divided, and each machine trains on all of it."
                    if role.stays_whole
                    else "A schedule that was made from that length is too long.",
                )
        role.unchecked.clear()
        role.trains, role.passes[stack], role.last_whole = True, True, None
        role.trained_in.update(frame.f_code for frame in _frames())

    def pass_was_whole(self, role: LoaderRole, stack: Stack) -> None:
        """Notes that a pass has ended without training, and checks the lengths before it."""
        steps = self._activity.counts.steps
        role.trains, role.passes[stack] = bool(role.trains), False
        # A generator or a bar may lie between the loader and the function that reads it.
        readers = (frame for frame in _frames() if not _is_passing_on(frame))
        role.last_whole = steps, _stack_of(list(readers))[1:]
        for asked, (divided, when) in list(role.unchecked.items()):
            is_near = _is_beside_whole(role, when, asked)
            if divided and (is_near or not (role.trains or self._is_likely(role))):
                self._warn_of_length(role, asked)
            if is_near or not (role.trains and divided):
                # One that is still likely may have been asked for a schedule.
                role.lengths[asked] = not role.trains and self._is_likely(role)
                del role.unchecked[asked]

    def warn(self, role: LoaderRole, text: str, *values: object) -> None:
        """Logs a warning about a loader, once for its line."""
        if (role.line, text) not in self._warned and is_first_rank():
            self._warned.add((role.line, text))
            log_warning("loader-guess", f"the loader of %s {text}", role.line, *values)


def _is_beside_whole(role: LoaderRole, steps: int, stack: Stack) -> bool:
    """Returns whether a call is of the same function and step as a pass that has not trained."""
    if role.last_whole is None or role.last_whole[0] != steps:
        return False
    callers = role.last_whole[1]
    return len(stack) > len(callers) and stack[len(stack) - len(callers) :] == callers


def _kind_of(role: LoaderRole) -> tuple[object, ...]:
    return role.shuffles, role.batch, role.size


def is_first_rank() -> bool:
    """Returns whether this process speaks for its machine."""
    return not (dist.is_available() and dist.is_initialized() and dist.get_rank())


def _frames() -> list[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    found = []
    while frame is not None:
        if _package_of(frame) not in PASS_ON:
            found.append(frame)
        frame = frame.f_back
    return found


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def frame_of_script() -> FrameType | None:
    """Returns the innermost frame of the script that has led here."""
    return next(iter(_frames()), None)


def stack_of_script() -> Stack:
    """Returns the script's lines that have led here."""
    return _stack_of(_frames())


def _stack_of(frames: list[FrameType]) -> Stack:
    return tuple((frame.f_code.co_filename, frame.f_lineno) for frame in frames)


def _is_passing_on(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR) or _package_of(frame) in BARS


def line_of(stack: Stack) -> str:
    """Returns the innermost line for the log, such as `train.py:12`."""
    return f"{Path(stack[0][0]).name}:{stack[0][1]}" if stack else "the script"


def _uses_length(frame: FrameType) -> bool:
    """Returns False for a progress bar, a `print`, and `list(loader)`, which reserves memory."""
    source = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    asks = "len" in source if source else "len" in frame.f_code.co_names
    return asks and _package_of(frame) not in BARS and not PRINTS.match(source)


def use_of_length(role: LoaderRole) -> Literal["bar", "mean", "count"]:
    """Returns why the script asks for a length: to draw it, to divide by it, or for anything."""
    frame = frame_of_script()
    if frame is not None and _package_of(frame) in BARS:
        return "bar"
    is_after = frame is not None and role.trains and role.trained_in and divides_by_result(frame)
    return "mean" if is_after else "count"


def samplers_of(holder: Any) -> list[Any]:
    """Returns a loader, and its samplers from the outside in."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(holder, name, None)) is not None:
            return [holder, *samplers_of(inner)]
    return [holder]
