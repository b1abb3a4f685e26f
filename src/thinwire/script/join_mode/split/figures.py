"""Warns of a loop that computes a figure from its part of a batch, such as a count of hits.

No value of such a count is right for all scripts: some divide it by the samples that they have
received, and others by the dataset's size. A Python number has no history, so this watches where
one is read from a tensor. It does so only during the first parts, and then leaves `Tensor` alone.

    after the backward pass    the size or the values of a tensor with a row for each sample,
                               or a sum over the samples that is no term of the loss
    before it                  a prediction, a scalar without a gradient, or a size that the loop
                               keeps in a variable or reads after its loss
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Set
from itertools import islice
from math import prod
from threading import current_thread, main_thread
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.python import names_of
from thinwire.base.warning import log_warning
from thinwire.script.join_mode.split.others import OtherParts
from thinwire.script.join_mode.split.reads import has_had_pass
from thinwire.script.join_mode.split.script_frames import TRAINERS, frames_outside, is_of_library
from thinwire.script.join_mode.split.terms import Factor, LossGraph
from thinwire.script.join_mode.split.values import SEARCHED_FRAMES
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.content import tensors_of

WATCHED_PARTS = 128
"""A loop may report only in every hundredth step."""
COUNT_THEIR_SAMPLES = (*TRAINERS, "keras")
"""These divide each metric by the samples that they have received."""
SIZES = ("__len__", "size", "shape", "numel")
PREDICTIONS = ("argmax", "topk", "numpy", "tolist", "cpu")
REDUCTIONS = ("sum", "mean")
COMPARISONS = ("__eq__", "eq", "__sub__")
"""A prediction meets its labels in these, also if a function such as `torch.sum` then adds up."""
READS = ("item", "__float__", "detach")
FULLY_WATCHED_PARTS = 8
"""After so many parts, sizes are watched only from the loss to the next batch, since every layer
reads sizes."""
SCALARS = (*READS, "__int__", "__radd__", "__iadd__")
PARTIAL_FIGURE = (
    "%s, of which this machine has only a part. So len(x), a count of hits and a sum over samples "
    "are too small, and a figure is wrong if it compares one of them with the size of the dataset "
    "or of a whole batch%s. You can trust any evaluation%s. A count over the samples that the loop "
    "has counted itself is this machine's estimate. For exact figures, use thinwire.connect"
)
WITH_WHOLE_LOSS = (
    ", or with a summed loss",
    ", and loss.item(), which is the whole step's once the first step has ended",
)
_ATTRIBUTES = vars(Tensor)
"""A live view of the attributes that `Tensor` itself defines."""


class _Watched:
    """An attribute of `Tensor` that reports its use. The class itself still shows torch's."""

    def __init__(
        self, name: str, report: Callable[[str, Tensor, FrameType], None], ignored: Set[CodeType]
    ) -> None:
        self._ignored = ignored
        self.name = name
        self._report = report
        self._was_own = False
        self._before: Any = None

    def install(self) -> None:
        name = self.name
        if _ATTRIBUTES.get(name) is self:
            return
        self._was_own = name in _ATTRIBUTES
        self._before = next(vars(each)[name] for each in Tensor.__mro__ if name in vars(each))
        setattr(Tensor, name, self)

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if type(tensor) is Tensor and not torch.compiler.is_compiling():
            frame = sys._getframe(1)
            if frame.f_code not in self._ignored:
                self._report(self.name, tensor, frame)
        return self._before.__get__(tensor, owner)

    def remove(self) -> None:
        if _ATTRIBUTES.get(self.name) is not self:
            return
        if self._was_own:
            setattr(Tensor, self.name, self._before)
        else:
            delattr(Tensor, self.name)


class FigureWatch:
    """Follows the script's own loop, and warns at most once.

    Attributes:
        has_read_loss: whether the loop has taken the value of a scalar with a graph.
    """

    def __init__(self, activity: Activity, others: OtherParts) -> None:
        self.has_read_loss = False
        self._activity = activity
        self._others = others
        self._watched: list[_Watched] = []
        # The functions whose uses of a tensor are no figures of the script's loop.
        self._ignored: set[CodeType] = set()
        self._parts_left = WATCHED_PARTS
        self._is_open = False
        self._has_loss = False
        self._has_had_pass = False
        self._has_detached = False  # A tensor of the samples, since the last backward pass.
        # The samples and the tokens of the parts so far, since a loader may be read ahead.
        self._lengths: set[int] = set()
        self._sizes_read: dict[CodeType, tuple[int, str]] = {}
        self._counts: dict[str, int] = {}
        self._finding = ""

    @property
    def is_over(self) -> bool:
        """Whether it watches no further part."""
        return not self._parts_left

    def part_begins(self, batch: Any, samples: int) -> None:
        """Runs before the script gets a part."""
        if not self._parts_left:
            return
        if not self._watched:
            names = (*SIZES, *PREDICTIONS, *REDUCTIONS, *COMPARISONS, *SCALARS)
            self._watched = [_Watched(name, self._is_used, self._ignored) for name in names]
        watches_sizes = self._parts_left > WATCHED_PARTS - FULLY_WATCHED_PARTS
        for each in self._watched:
            if each.name in SIZES and not watches_sizes:
                each.remove()
            elif _ATTRIBUTES.get(each.name) is not each:
                each.install()  # The patches in reads.py displace some, once other machines come.
        self._parts_left -= 1
        tokens = (each for each in tensors_of(batch) if not each.is_floating_point())
        self._lengths |= {samples, *(prod(each.shape[:2]) for each in tokens)}
        self._is_open = True
        self._has_loss = False
        self._has_had_pass = False
        self._has_detached = False
        self._sizes_read = {}

    def part_ends(self) -> None:
        """Runs when the script turns to any loader."""
        self._is_open = False
        # Only a step shows which loss the script gets.
        if self._finding and self._watched and not self._activity.has_new_optimizer:
            of_loss = WITH_WHOLE_LOSS if self._others.losses != "none" else ("", "")
            log_warning("inexact-split", PARTIAL_FIGURE, self._finding, *of_loss)
            self._parts_left = 0
        while self._watched and not self._parts_left:
            self._watched.pop().remove()

    def loss_is_partial_sum(self) -> None:
        """Takes a summed loss of which the script sees only its own part."""
        self._finding = self._finding or "the loss is a sum over a batch"

    def backward_ended(self) -> None:
        """Looks whether the loop has kept a size, and has not only shaped a tensor with it."""
        self._has_had_pass = True
        self._has_detached = False
        self._watch_sizes()
        if not (self._is_open and self._sizes_read):
            return
        for frame in islice(frames_outside(()), SEARCHED_FRAMES):
            if frame.f_code in self._sizes_read:
                size, finding = self._sizes_read[frame.f_code]
                counts = {n: each for n, each in names_of(frame).items() if type(each) is int}
                own = (name for name in counts if name in _variables_of(frame.f_code))
                if any(counts[n] - self._counts.get(n, 0) == size for n in own):
                    self._finding = self._finding or finding
                self._counts |= counts

    def _watch_sizes(self) -> None:
        for each in self._watched[: len(SIZES)]:
            each.install()

    def _is_used(self, name: str, tensor: Tensor, frame: FrameType) -> None:
        if frame.f_code.co_name == "forward" or is_of_library(frame, COUNT_THEIR_SAMPLES):
            self._ignored.add(frame.f_code)
            return
        if not self._is_open or self._finding or current_thread() is not main_thread():
            return
        is_metric = "metric" in str(frame.f_globals.get("__name__"))  # It may be a module, too.
        if self._activity.is_evaluating or (_is_inside_torch(frame) and not is_metric):
            return
        finding = f"line {frame.f_lineno} of {frame.f_code.co_filename} counts or measures a batch"
        if name in SCALARS:
            is_figure = self._is_count(name, tensor)
        elif not tensor.dim() or len(tensor) not in self._lengths:
            is_figure = False
        elif name in SIZES:
            self._sizes_read[frame.f_code] = len(tensor), finding
            is_figure = self._has_had_pass or self._has_loss or is_metric
        elif name in (*REDUCTIONS, *COMPARISONS):
            is_figure = self._has_had_pass and not tensor.requires_grad
        else:
            is_figure = True
        if is_figure:
            self._finding = finding

    def _is_count(self, name: str, scalar: Tensor) -> bool:
        if scalar.dim():
            self._has_detached |= name == "detach" and len(scalar) in self._lengths
            return False
        self.has_read_loss |= name in READS and scalar.requires_grad
        if self._has_had_pass and name in READS and scalar.grad_fn is not None:
            return _is_further_sum(scalar)
        if name == "detach":
            return False
        # It has no graph that would show what it sums, as in a loss of detached outputs.
        is_without_graph = self._has_detached or not torch.is_grad_enabled()
        if self._has_had_pass and name in READS and is_without_graph:
            return True
        # A float may be a loss that is added up, or the norm of the whole step's gradient.
        if self._has_had_pass or name in ("__radd__", "__iadd__"):
            return scalar.dtype == torch.int64
        if scalar.requires_grad:
            self._has_loss = True
            self._watch_sizes()
        return not scalar.requires_grad


def _is_further_sum(scalar: Tensor) -> bool:
    """Returns whether it adds up the part's samples, and is no loss, which has the whole step's."""
    graph = LossGraph(scalar)
    if any(map(has_had_pass, graph.scalars)):
        return False
    sums = (term for term in graph.of_samples if term.entries is None)
    # A divisor that is a tensor, such as a mask's sum, makes it a mean.
    return any(not any(map(_is_counted_divisor, term.factors)) for term in sums)


def _is_counted_divisor(factor: Factor) -> bool:
    return factor.divides and isinstance(factor.value, Tensor)


def _is_inside_torch(frame: FrameType | None) -> bool:
    """Returns whether a call serves a model, or an optimizer."""
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith(
            ("torch.nn.", "torch.optim.", "torch.autograd")
        ):
            return True
        frame = frame.f_back
    return False


def _variables_of(code: CodeType) -> tuple[str, ...]:
    return code.co_names if code.co_name == "<module>" else (*code.co_varnames, *code.co_cellvars)
