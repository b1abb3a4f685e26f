"""Decides whether a loader feeds training, and checks that against what the script does next.

A script asks for a loader's length, and fetches a first batch, before its purpose can be observed.
A *sweep* is one iteration over a loader. If it is *sharded*, each machine gets only some batches.
Only a *trainer* (Hugging Face's `Trainer` or Lightning) declares which loader trains. In any other
script there are two heuristics:

    length   sharded if the loader has fed training, or is likely to; see `_is_likely_to_train`
    a sweep  expected to train if the same source line has fed training before, or if its loop
             calls `backward`

A sweep is sharded only once training is seen to follow its batches. So an evaluation loses no batch
to a wrong guess. A wrong length cannot be taken back, so the log warns of it.
"""

from __future__ import annotations

import inspect
import linecache
import math
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from operator import length_hint
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.utils.data import IterableDataset, SequentialSampler

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import divides_by_result, has_loop_ahead, loop_calls
from thinwire.base.warning import log_warning
from thinwire.script.join_mode.watch.activity import Activity, EventCounts
from thinwire.script.join_mode.watch.advice import own_data_hint
from thinwire.script.loops import LIBRARY_PACKAGES

CallStack = tuple[tuple[str, int], ...]
"""The file names and line numbers that lead to a call, innermost first."""
ReadMode = Literal["own", "dispatched", "split"]
"""How the ranks of a machine read a loader.

With "own", each rank reads its own batch. With "dispatched", the first rank reads a batch for each
rank. With "split", one batch is split among the ranks.
"""
PROGRESS_BAR_PACKAGES = ("tqdm", "rich", "fastprogress", "alive_progress", "progressbar")
"""Packages that ask for a length only to draw a progress bar."""
TRAINER_PACKAGES = ("transformers", "lightning", "pytorch_lightning")
PRINT_STATEMENT = re.compile(r"""\s*(f["']|([\w.]+\.)?(print|info|debug|write)\()""")
"""Matches the start of a source line that only prints or logs a length."""


class Prospect(Enum):
    """How likely a sweep is to train, before the script has done anything with its batches."""

    UNLIKELY = auto()
    EXPECTED = auto()
    CERTAIN = auto()

    @property
    def is_expected(self) -> bool:
        """Whether the sweep is expected to train, or certain to."""
        return self is not Prospect.UNLIKELY

    @property
    def is_certain(self) -> bool:
        """Whether the sweep is certain to train."""
        return self is Prospect.CERTAIN


@dataclass(eq=False)
class LoaderRole:
    """The properties of a loader, and the observations of how the script uses it.

    Args:
        source_line: the script's file and line that created the loader.
        size: the length of its dataset, or of the subset that its sampler reads; 0 if unknown.
        batch_size: its batch size; 0 if it has none.
        repeats: how often its sampler or its stream repeats each batch.
        shuffles: whether its sampler may yield the data in any order.
        is_stream: whether its dataset is an `IterableDataset`.
        created_at_step: the script's step count when it was created.
        trains: whether it has fed training; None until it was read.
        declared: whether a trainer has declared it as its training loader; None if undeclared.
        accumulates: the batches per optimizer step, if a trainer has declared them.
        read_mode: how the ranks of this machine read it.
        prefetches_last_batch: whether it is exhausted before the script gets its last batch, as
            Accelerate's loaders are.
        stays_unsharded: whether it trains unsharded, because the script has seen its full length.
        last_eval_sweep: if its last sweep did not train, the step count at the end of that sweep,
            and the callers of the function that read it.
        training_functions: the script's functions that were on the stack when it fed training.
        sweep_trained: for each call stack that has read it, whether that sweep trained.
        length_is_sharded: for each call stack that has asked for its length, whether to shard that
            length. This is learned from the sweep that followed.
        unverified_lengths: the lengths that no sweep has followed yet. For each call stack, whether
            the length was sharded, and the step count at that time.
        single_batch_sweep: if its last sweep has yielded one batch, as in `next(iter(loader))`,
            the call stack of that sweep and the event counts at that batch.
        sharded_length: the last sharded length that it has reported; 0 if there is none.
        told_length: the last sharded length, if the script may rely on it and no sweep has
            confirmed it yet; otherwise 0.
        has_own_length: whether its class computes its length itself, without torch's `__len__`.
        group_size: how many samples of a batch belong together, as the answers to a prompt do.
        is_split: whether all machines read all its batches, and split each step; None if undecided.
        is_read: whether this very loader has yielded a batch, and not only a copy of it.
        has_lists: whether a batch sampler yields the indices of its batches.
        seen_batch_size: the size of the largest of that sampler's first batches; 0 before they are
            read.
        assigned_batches: the number of batches that its last sweep yielded, if Accelerate's
            accumulation windows were split; otherwise 0.
    """

    source_line: str
    size: int
    batch_size: int
    repeats: int
    shuffles: bool
    is_stream: bool
    created_at_step: int
    trains: bool | None = None
    declared: bool | None = None
    accumulates: int = 1
    read_mode: ReadMode = "own"
    prefetches_last_batch: bool = False
    stays_unsharded: bool = False
    last_eval_sweep: tuple[int, CallStack] | None = None
    training_functions: set[CodeType] = field(default_factory=set)
    sweep_trained: dict[CallStack, bool] = field(default_factory=dict)
    length_is_sharded: dict[CallStack, bool] = field(default_factory=dict)
    unverified_lengths: dict[CallStack, tuple[bool, int]] = field(default_factory=dict)
    single_batch_sweep: tuple[CallStack, EventCounts] | None = None
    sharded_length: int = 0
    told_length: int = 0
    has_own_length: bool = False
    group_size: int = 1
    is_split: bool | None = None
    is_read: bool = False
    has_lists: bool = False
    seen_batch_size: int = 0
    assigned_batches: int = 0

    # What its library does with it.

    def set_prepared(self, read_mode: ReadMode | None) -> None:
        """Records that Accelerate has prepared it, and how the ranks read it if that is special."""
        self.prefetches_last_batch = True
        self.read_mode = read_mode or self.read_mode

    def set_group_size(self, samples: int) -> None:
        """Records how many samples of a batch belong together."""
        self.group_size = samples

    def set_assigned_batches(self, batches: int) -> None:
        """Records how many batches its last sweep has yielded, if windows were split; else 0."""
        self.assigned_batches = batches

    # What its sweeps have shown.

    def set_split(self, is_split: bool) -> None:
        """Records whether it is split. A split loader keeps its length, even if it trains."""
        self.is_split = is_split
        if is_split:
            self.unverified_lengths.clear()

    def set_seen_batch_size(self, samples: int) -> None:
        """Records the size of its batch sampler's first batches."""
        self.seen_batch_size = samples

    def set_repeats(self, repeats: int) -> None:
        """Records how often its stream repeats each batch."""
        self.repeats = repeats

    def batch_is_read(self, sweep: tuple[CallStack, EventCounts] | None) -> None:
        """Records a batch. `sweep` is the value of `single_batch_sweep`."""
        self.is_read = True
        self.single_batch_sweep = sweep

    # The lengths that the script has got.

    def computes_own_length(self) -> None:
        """Records that its class computes its length without torch's `__len__`."""
        self.has_own_length = True

    def sharded_length_is_given(self, batches: int, is_relied_on: bool) -> None:
        """Records a sharded length, and whether the script may count its batches by it."""
        self.sharded_length = batches
        if is_relied_on:
            self.told_length = batches

    def full_length_is_given(self, steps: int) -> None:
        """Records that the running line gets its full length, before it is known to be split."""
        self.unverified_lengths[stack_of_script()] = False, steps


class LoaderRoles:
    """Keeps the roles of this process's loaders, and guesses which of them feed training.

    `should_shard_length` guesses at `len(loader)`, and `prospect_of` at `iter(loader)`. Later,
    `record_training_sweep` or `record_eval_sweep` checks the guesses against what has happened.

    Attributes:
        declared_accumulation: while a trainer sets up its training loader, its batches per step;
            otherwise 0.
        newest_declared: the last training loader that a trainer declared, until the trainer ends.
        length_was_used: whether the script got a sharded length early enough to build a learning
            rate schedule from it.
    """

    def __init__(self, activity: Activity) -> None:
        self._activity = activity
        self.declared_accumulation = 0
        self.newest_declared: LoaderRole | None = None
        self.length_was_used = False
        self._roles: WeakKeyDictionary[Any, LoaderRole] = WeakKeyDictionary()
        # The last few loaders from each call stack, for scripts that recreate theirs in each epoch.
        self._recent_roles: dict[tuple[CallStack, bool], list[LoaderRole]] = {}
        self._warned: set[tuple[str, str]] = set()

    def of(self, loader: Any) -> LoaderRole:
        """Returns a loader's role. A new loader inherits the observations of a similar one."""
        role = self._roles.get(loader)
        if role is None:
            role = self._new_role(loader)
            self._roles[loader] = role
        return role

    def has(self, loader: Any) -> bool:
        """Returns False for a loader that is still being constructed, or serves another loader."""
        return loader in self._roles

    def _new_role(self, loader: Any) -> LoaderRole:
        """Creates a new loader's role, which inherits what is known about an equivalent loader."""
        stack = stack_of_script()
        is_stream = isinstance(loader.dataset, IterableDataset)
        samplers = sampler_chain(loader)
        innermost = samplers[-1]
        batch_sizes = (getattr(sampler, "batch_size", None) for sampler in samplers)
        is_sequential = isinstance(innermost, SequentialSampler | range | list)
        role = LoaderRole(
            source_line=format_source_line(stack),
            size=length_hint(getattr(innermost, "indices", ())) or length_hint(loader.dataset),
            batch_size=next((size for size in batch_sizes if type(size) is int), 0),
            repeats=int(getattr(innermost, "repeat_count", 1)),  # TRL repeats batches for rollouts.
            shuffles=not is_stream and bool(getattr(innermost, "shuffle", not is_sequential)),
            is_stream=is_stream,
            created_at_step=self._activity.counts.steps,
            has_lists=loader.batch_sampler is not None and not is_stream,
        )
        recent = self._recent_roles.setdefault((stack, role.shuffles), [])
        already_read = [r for r in recent if r.trains is not None]
        same_dataset = [r for other, r in self._roles.items() if other.dataset is loader.dataset]
        equivalent = [
            candidate
            for candidate in same_dataset
            if _signature(candidate) == _signature(role)
            and (candidate in recent or not already_read)
        ]
        if equivalent:
            # Accelerate creates a new loader of the same dataset, to prepare it or to skip batches.
            original = equivalent[-1]
            role = replace(
                original,
                sweep_trained=dict(original.sweep_trained),
                length_is_sharded={},
                unverified_lengths={},
                told_length=0,
                has_own_length=False,
                is_read=False,
            )
        elif already_read:
            # Of the loaders from this call stack, take the closest in size; in a tie, the newest.
            closest = min(reversed(already_read), key=lambda r: abs(r.size - role.size))
            role.trains = closest.trains
            role.sweep_trained = dict(closest.sweep_trained)
        recent[:] = [*recent[-3:], role]
        return role

    def declare(self, role: LoaderRole, accumulates: int) -> None:
        """Records a loader's batches per step as a trainer declares them; 0 for an evaluation."""
        role.declared = role.trains = accumulates > 0
        role.accumulates = max(1, accumulates)
        if role.declared:
            self.newest_declared = role

    @contextmanager
    def declaring(self, accumulates: int) -> Iterator[None]:
        """Declares each loader that a block measures or iterates as a trainer's training loader."""
        self.declared_accumulation = accumulates
        try:
            yield
        finally:
            self.declared_accumulation = 0

    def declared_loaders(self) -> list[Any]:
        """Returns the declared training loaders that have yielded a batch."""
        return [loader for loader, role in self._roles.items() if role.declared and role.is_read]

    def forget_declared(self) -> None:
        """Clears the declarations when a trainer ends, since the script may reuse its loaders."""
        for role in self._roles.values():
            role.declared = None
        self.newest_declared = None

    def likeliest_training_loader(self) -> LoaderRole | None:
        """Returns the role of the loader that is most likely to feed training, if there is one."""
        roles = [role for role in self._roles.values() if role.trains is not False]
        return max(roles, key=lambda r: (bool(r.trains), r.shuffles, r.size), default=None)

    def _is_likely_to_train(self, role: LoaderRole) -> bool:
        """Returns whether a loader is expected to feed training."""
        activity = self._activity
        if role.trains:
            return True
        # A loader that was read without training may still train if the optimizer has not stepped
        # yet. For example, a script may first compute the mean of its training data.
        is_settled = role.declared is False or not activity.has_new_optimizer
        if role.trains is False and is_settled:
            return False
        rivals = [r for r in self._roles.values() if r.trains is not False and r is not role]
        if not role.shuffles and any(rival.shuffles for rival in rivals):
            return False
        rival_sizes = (_size_as_rival(r, role) for r in rivals if r.shuffles == role.shuffles)
        is_largest = (role.size or math.inf) >= max(rival_sizes, default=0)
        if not role.shuffles or role.trains is False:
            return is_largest and activity.has_new_optimizer

        # A shuffling loader that was never read needs two of: largest, new, model in train mode.
        is_new = activity.has_new_optimizer or role.created_at_step == activity.counts.steps
        is_in_train_mode = not activity.is_evaluating
        if is_largest:
            # One sign is enough. The model may be in eval mode, if it is pretrained or evaluated
            # first. And the loader may be old, if the script creates a later phase's up front.
            return is_new or is_in_train_mode
        # A smaller loader needs both other signs, as when a script fine-tunes on less data.
        return is_new and is_in_train_mode

    # Lengths.

    def should_shard_length(self, role: LoaderRole, open_sweep_trains: bool | None) -> bool:
        """Returns whether the script gets a sharded length, and records the guess to verify later.

        Args:
            role: the loader's role.
            open_sweep_trains: whether a running sweep over the loader trains; None if unknown.
        """
        if self.declared_accumulation:
            self.declare(role, self.declared_accumulation)
        if role.stays_unsharded:
            return False
        if open_sweep_trains is not None or self.declared_accumulation:
            return open_sweep_trains is not False
        activity = self._activity
        frame = frame_of_script()
        stack = stack_of_script()
        if frame is None or role.declared is False:
            return bool(role.trains)
        follows_eval_sweep = _is_next_to_eval_sweep(role, activity.counts.steps, stack)
        # A mean such as `total / len(loader)` needs the length of the sweep that has just ended.
        if (follows_eval_sweep or role.trains) and divides_by_result(frame):
            return not follows_eval_sweep
        if not torch.is_grad_enabled():
            return False
        is_sharded = role.length_is_sharded.get(stack)
        if is_sharded is None:
            is_sharded = self._is_likely_to_train(role) and not self._is_about_to_evaluate(role)
            if _uses_length(frame) and not role.declared:
                role.unverified_lengths[stack] = is_sharded, activity.counts.steps
                if is_sharded and follows_eval_sweep and not role.trains:
                    self._warn_of_sharded_length(role, stack)
        if is_sharded and activity.has_new_optimizer and _uses_length(frame):
            self.length_was_used = True
        return is_sharded

    def _is_about_to_evaluate(self, role: LoaderRole) -> bool:
        """Returns whether a training loader's length is requested ahead of an evaluation loop."""
        activity = self._activity
        if not activity.is_evaluating or activity.has_new_optimizer or role.declared:
            return False
        if not role.training_functions:
            return False
        frames = (f for f in script_frames() if f.f_code not in role.training_functions)
        return any(map(has_loop_ahead, frames))

    def _warn_of_sharded_length(self, role: LoaderRole, stack: CallStack) -> None:
        self.warn(
            role,
            "has yielded all its batches to a loop that does not train, but %s got the length of "
            "this machine's part. A mean over that length is too large: count the batches, or ask "
            f"for the length under torch.no_grad(). {own_data_hint()}",
            format_source_line(stack),
        )

    def check_length(self, role: LoaderRole, batches: int) -> None:
        """Warns if the batch count of a whole training sweep differs from the reported length."""
        reported_length = role.told_length
        role.told_length = 0  # A sampler may have another length in the next epoch.
        if reported_length not in (0, batches):
            self.warn(
                role,
                "has yielded %d batches in an epoch, but its length was %d. What the script does "
                "at its last batch, such as validating or saving, may be left out. Let `__len__` "
                f"count the batches of a whole epoch. {own_data_hint()}",
                batches,
                reported_length,
            )

    # Sweeps.

    def prospect_of(self, role: LoaderRole, stack: CallStack) -> Prospect:
        """Returns how likely a sweep that starts now is to train."""
        if self.declared_accumulation:
            self.declare(role, self.declared_accumulation)
        grad_enabled = torch.is_grad_enabled()
        known_to_train = role.sweep_trained.get(stack)
        if known_to_train is None and role.declared is not None:
            known_to_train = role.declared and grad_enabled
        if known_to_train is not None:
            return Prospect.CERTAIN if known_to_train else Prospect.UNLIKELY
        is_likely = self._is_likely_to_train(role)
        calls_backward = loop_calls(sys._getframe(1), "backward")
        may_train = grad_enabled and not self._activity.is_evaluating
        if role.shuffles:
            if calls_backward and is_likely:
                return Prospect.CERTAIN
            # A wrong guess only changes an order that is random anyway, so one sign is enough.
            is_expected = calls_backward or (is_likely and may_train)
            return Prospect.EXPECTED if is_expected else Prospect.UNLIKELY
        is_certain = calls_backward and may_train and (is_likely or role.trains is None)
        return Prospect.CERTAIN if is_certain else Prospect.UNLIKELY

    def record_training_sweep(self, role: LoaderRole, stack: CallStack) -> None:
        """Records that a sweep feeds training, and verifies the lengths that were given earlier."""
        for length_stack, (was_sharded, _) in role.unverified_lengths.items():
            role.length_is_sharded[length_stack] = True
            if not was_sharded:
                if not role.trains:
                    role.stays_unsharded = True  # The script may rely on getting that many batches.
                if role.stays_unsharded:
                    consequence = "So it is not sharded, and each machine trains on all of it."
                else:
                    consequence = "A schedule that was made from that length is too long."
                self.warn(
                    role,
                    "trains, but %s got its unsharded length. %s Create the loader with "
                    f"shuffle=True, and call len() before the first step. {own_data_hint()}",
                    format_source_line(length_stack),
                    consequence,
                )
        role.unverified_lengths.clear()
        role.trains = True
        role.sweep_trained[stack] = True
        role.last_eval_sweep = None
        role.training_functions.update(frame.f_code for frame in script_frames())

    def record_eval_sweep(self, role: LoaderRole, stack: CallStack) -> None:
        """Records that a sweep ended without training, and verifies the lengths given earlier."""
        steps = self._activity.counts.steps
        role.trains = bool(role.trains)
        role.sweep_trained[stack] = False
        # A generator or a progress bar may lie between the loader and the function that reads it.
        readers = [frame for frame in script_frames() if not _is_iterator_wrapper(frame)]
        # `[1:]` drops the reading function, so that any of its lines matches later.
        role.last_eval_sweep = steps, _call_stack(readers)[1:]
        for length_stack, (was_sharded, asked_at_step) in list(role.unverified_lengths.items()):
            was_for_this_sweep = _is_next_to_eval_sweep(role, asked_at_step, length_stack)
            may_train = role.trains or self._is_likely_to_train(role)
            if was_sharded and (was_for_this_sweep or not may_train):
                self._warn_of_sharded_length(role, length_stack)
            if was_for_this_sweep or not (role.trains and was_sharded):
                # If the loader is still likely to train, its length may have been for a schedule.
                role.length_is_sharded[length_stack] = may_train and not role.trains
                del role.unverified_lengths[length_stack]

    def warn(self, role: LoaderRole, text: str, *values: object) -> None:
        """Logs a warning about a loader, once for each source line that creates loaders."""
        if (role.source_line, text) not in self._warned and is_first_rank():
            self._warned.add((role.source_line, text))
            log_warning("loader-guess", f"the loader of %s {text}", role.source_line, *values)


def _size_as_rival(rival: LoaderRole, role: LoaderRole) -> float:
    """Returns the size that `role` must reach to count as at least as large as `rival`."""
    size: float = rival.size
    if not size and rival.trains:
        size = math.inf
    # An older loader counts half: a cross-validation fold may be a little smaller than the last.
    is_older = rival.created_at_step < role.created_at_step
    return size / (2 if is_older else 1)


def _is_next_to_eval_sweep(role: LoaderRole, steps: int, stack: CallStack) -> bool:
    """Returns whether a call is in the same function and step as the loader's last evaluation."""
    if role.last_eval_sweep is None:
        return False
    eval_step, callers = role.last_eval_sweep
    if eval_step != steps:
        return False
    # Stacks are innermost first, so the callers must be the end of this one.
    return len(stack) > len(callers) and stack[len(stack) - len(callers) :] == callers


def _signature(role: LoaderRole) -> tuple[object, ...]:
    return role.shuffles, role.batch_size, role.size


def is_first_rank() -> bool:
    """Returns whether this process is its machine's rank 0, or has no process group."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank() == 0
    return True


def local_ranks() -> int:
    """Returns the number of ranks in this machine."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


def is_read_by_trainer() -> bool:
    """Returns False if the script reads a trainer's loader itself, as to compute its mean."""
    frames = [*script_frames()]
    # `Trainer` fetches its batches in this method, which a script may override.
    if any(frame.f_code.co_name == "get_batch_samples" for frame in frames):
        return True
    return any(package_of(frame) in TRAINER_PACKAGES for frame in frames[:1])


def script_frames() -> Iterator[FrameType]:
    """Yields the calling frames outside the packages in `LIBRARY_PACKAGES`, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if package_of(frame) not in LIBRARY_PACKAGES:
            yield frame
        frame = frame.f_back


def frame_of_script() -> FrameType | None:
    """Returns the script's innermost frame on the current call stack."""
    return next(script_frames(), None)


def stack_of_script() -> CallStack:
    """Returns the script's source lines on the current call stack."""
    return _call_stack([*script_frames()])


def _call_stack(frames: list[FrameType]) -> CallStack:
    return tuple((frame.f_code.co_filename, frame.f_lineno) for frame in frames)


def _is_iterator_wrapper(frame: FrameType) -> bool:
    is_generator = bool(frame.f_code.co_flags & inspect.CO_GENERATOR)
    return is_generator or package_of(frame) in PROGRESS_BAR_PACKAGES


def format_source_line(stack: CallStack) -> str:
    """Returns the innermost source line as the log shows it, such as `train.py:12`."""
    if not stack:
        return "the script"
    filename, line_number = stack[0]
    return f"{Path(filename).name}:{line_number}"


def _uses_length(frame: FrameType) -> bool:
    """Returns whether the frame's result may depend on the length that it asks for.

    It does not for a progress bar, a `print`, or `list(loader)`, which only reserves memory.
    """
    source = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    calls_len = "len" in source if source else "len" in frame.f_code.co_names
    if not calls_len or package_of(frame) in PROGRESS_BAR_PACKAGES:
        return False
    return not PRINT_STATEMENT.match(source)


def only_shows_length() -> bool:
    """Returns whether the script asks for a length to print it, or for a progress bar."""
    frame = frame_of_script()
    return frame is not None and not _uses_length(frame)


def purpose_of_length(role: LoaderRole) -> Literal["bar", "mean", "count"]:
    """Returns the use of a length: a progress bar, a mean over the last epoch, or a count."""
    frame = frame_of_script()
    if frame is None:
        return "count"
    if package_of(frame) in PROGRESS_BAR_PACKAGES:
        return "bar"
    if role.trains and role.training_functions and divides_by_result(frame):
        return "mean"
    return "count"


def sampler_chain(holder: Any) -> list[Any]:
    """Returns a loader followed by its nested samplers, outermost first."""
    for name in ("batch_sampler", "sampler"):
        inner = getattr(holder, name, None)
        if inner is not None:
            return [holder, *sampler_chain(inner)]
    return [holder]
