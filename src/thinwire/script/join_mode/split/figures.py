"""Warns about a loop that may compare a count from its part of a batch with a whole size.

A *part* is this machine's samples of a batch, and a *figure* is a count or a metric of them. No
value of such a count is right for all scripts: some divide it by the number of samples that they
have received, and others by the dataset's size. A Python number does not record its origin, so this
module watches for reads of these values from tensors. It does so only during the first parts, and
then removes its patches from `Tensor`. A loop that also counts its own samples gets no warning,
unless whole_sizes.py finds a division by the size of the dataset or of a whole batch.

These reads count as figures:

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
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.reads import has_had_pass
from thinwire.script.join_mode.split.script_frames import TRAINERS, frames_outside, is_of_library
from thinwire.script.join_mode.split.terms import Factor, LossGraph
from thinwire.script.join_mode.split.values import SEARCHED_FRAMES
from thinwire.script.join_mode.split.whole_sizes import WholeSizes, may_divide_by
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.content import tensors_of

WATCHED_PARTS = 128
"""The number of parts to watch, since a loop may report only on every hundredth step."""
COUNT_THEIR_SAMPLES = (*TRAINERS, "keras")
"""Packages that divide each metric by the number of samples that they have received."""
SIZES = ("__len__", "size", "shape", "numel")
PREDICTIONS = ("argmax", "topk", "numpy", "tolist", "cpu")
REDUCTIONS = ("sum", "mean")
COMPARISONS = ("__eq__", "eq", "__sub__")
"""Methods that compare predictions with labels, even if a function like `torch.sum` then sums."""
READS = ("item", "__float__", "detach")
FULLY_WATCHED_PARTS = 8
"""After this many parts, sizes are watched only from the loss to the next batch, since every layer
reads sizes."""
SCALARS = (*READS, "__int__", "__radd__", "__iadd__")
PARTIAL_FIGURE = (
    "%s, of which this machine has only a part. So len(x), a count of hits and a sum over samples "
    "are too small, and a metric is wrong if it compares one of them with the size of the dataset "
    "or of a whole batch%s. You can trust any evaluation%s. A metric that is divided by the loop's "
    "own sample count is an estimate from this machine's samples. For exact metrics, use "
    "thinwire.connect"
)
WITH_WHOLE_LOSS = (
    ", or with a summed loss",
    ", and loss.item(), which is the whole step's once the first step has ended",
)
_ATTRIBUTES = vars(Tensor)
"""A live view of the attributes that `Tensor` itself defines."""


class _Watched:
    """A `Tensor` attribute that reports its use. Access on the class returns torch's original."""

    def __init__(
        self, name: str, report: Callable[[str, Tensor, FrameType], None], ignored: Set[CodeType]
    ) -> None:
        self._ignored = ignored
        self.name = name
        self._report = report
        self._was_on_tensor = False
        self._original: Any = None

    def install(self) -> None:
        name = self.name
        if _ATTRIBUTES.get(name) is self:
            return
        self._was_on_tensor = name in _ATTRIBUTES
        self._original = next(vars(cls)[name] for cls in Tensor.__mro__ if name in vars(cls))
        setattr(Tensor, name, self)

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if type(tensor) is Tensor and not torch.compiler.is_compiling():
            frame = sys._getframe(1)
            if frame.f_code not in self._ignored:
                self._report(self.name, tensor, frame)
        return self._original.__get__(tensor, owner)

    def remove(self) -> None:
        if _ATTRIBUTES.get(self.name) is not self:
            return
        if self._was_on_tensor:
            setattr(Tensor, self.name, self._original)
        else:
            delattr(Tensor, self.name)


class FigureWatch:
    """Watches the script's own loop for metrics of partial batches, and warns at most once.

    `StepSplitter` calls `part_begins`, `backward_ended` after each pass, and then `part_ends`.
    """

    def __init__(self, activity: Activity, other_parts: OtherParts) -> None:
        self._activity = activity
        self._other_parts = other_parts
        self._watched: list[_Watched] = []
        # The functions whose uses of a tensor are not metrics of the script's loop.
        self._ignored: set[CodeType] = set()
        self._parts_left = WATCHED_PARTS
        self._is_open = False
        self._has_loss = False
        self._has_had_pass = False
        # Whether a per-sample tensor has been detached since the last backward pass.
        self._has_detached = False
        # The sample and token counts of all parts so far, since a loader may be read ahead.
        self._lengths: set[int] = set()
        self._sizes_read: dict[CodeType, tuple[int, str]] = {}
        self._counts: dict[str, int] = {}
        self._finding = ""  # The start of the warning, once a figure was read.
        self._whole_sizes = WholeSizes()
        self._counts_own_samples = False
        self._has_summed_loss = False

    @property
    def is_over(self) -> bool:
        """Whether watching has ended."""
        return not self._parts_left

    def part_begins(self, batch: Any, samples: int, whole_sizes: WholeSizes) -> None:
        """Starts to watch a part, before the script gets it."""
        if not self._parts_left:
            return
        if not self._watched:
            names = (*SIZES, *PREDICTIONS, *REDUCTIONS, *COMPARISONS, *SCALARS)
            self._watched = [_Watched(name, self._is_used, self._ignored) for name in names]
        watches_sizes = self._parts_left > WATCHED_PARTS - FULLY_WATCHED_PARTS
        for watched in self._watched:
            if watched.name in SIZES and not watches_sizes:
                watched.remove()
            elif _ATTRIBUTES.get(watched.name) is not watched:
                watched.install()  # reads.py overwrites some patches when other machines join.
        self._parts_left -= 1
        self._whole_sizes = whole_sizes
        tokens = (tensor for tensor in tensors_of(batch) if not tensor.is_floating_point())
        self._lengths |= {samples, *(prod(t.shape[:2]) for t in tokens)}
        self._is_open = True
        self._has_loss = False
        self._has_had_pass = False
        self._has_detached = False
        self._sizes_read = {}

    def part_ends(self) -> None:
        """Ends the part when the script fetches from any loader, and warns about a finding."""
        self._is_open = False
        # Only the first step shows whether the script gets the whole step's loss.
        if self._finding and self._watched and not self._activity.has_new_optimizer:
            self._parts_left = 0
            if self._may_be_wrong():
                loss_phrases = WITH_WHOLE_LOSS if self._other_parts.losses != "none" else ("", "")
                log_warning("inexact-split", PARTIAL_FIGURE, self._finding, *loss_phrases)
        while self._watched and not self._parts_left:
            self._watched.pop().remove()

    def _may_be_wrong(self) -> bool:
        if self._has_summed_loss or not self._counts_own_samples:
            return True
        return may_divide_by(self._whole_sizes)

    def loss_is_sum(self, is_partial: bool) -> None:
        """Records that the loss is a sum, and whether the script sees only this machine's part."""
        self._has_summed_loss = True
        if is_partial:
            self._finding = self._finding or "the loss is a sum over a batch"

    def backward_ended(self) -> None:
        """Checks whether the loop has stored a size, rather than only shaping a tensor with it."""
        self._has_had_pass = True
        self._has_detached = False
        self._watch_sizes()
        if not (self._is_open and self._sizes_read):
            return
        for frame in islice(frames_outside(()), SEARCHED_FRAMES):
            if frame.f_code in self._sizes_read:
                size, finding = self._sizes_read[frame.f_code]
                counts = {n: value for n, value in names_of(frame).items() if type(value) is int}
                variables = (name for name in counts if name in _variable_names(frame.f_code))
                if any(counts[n] - self._counts.get(n, 0) == size for n in variables):
                    self._finding = self._finding or finding
                    self._counts_own_samples = True
                self._counts |= counts

    def _watch_sizes(self) -> None:
        for watched in self._watched[: len(SIZES)]:  # `part_begins` puts the sizes first.
            watched.install()

    def _is_used(self, name: str, tensor: Tensor, frame: FrameType) -> None:
        """Records a finding if a use of a tensor looks like a metric of a partial batch.

        Args:
            name: the `Tensor` attribute that is being accessed.
            tensor: the tensor on which it is accessed.
            frame: the stack frame that accesses the attribute.
        """
        if frame.f_code.co_name == "forward" or is_of_library(frame, COUNT_THEIR_SAMPLES):
            self._ignored.add(frame.f_code)
            return
        if not self._is_open or current_thread() is not main_thread():
            return
        is_metric = "metric" in str(frame.f_globals.get("__name__"))  # It may be an nn.Module.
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
            self._finding = self._finding or finding
            self._counts_own_samples |= name in (*SIZES, "mean")

    def _is_count(self, name: str, scalar: Tensor) -> bool:
        """Returns whether this use of a tensor reads a count or a sum over the part's samples."""
        if scalar.dim():
            self._has_detached |= name == "detach" and len(scalar) in self._lengths
            return False
        if self._has_had_pass and name in READS and scalar.grad_fn is not None:
            return _is_further_sum(scalar)
        if name == "detach":
            return False
        # No graph shows what the scalar sums, as with a loss computed from detached outputs.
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
    """Returns whether a scalar is a sum over the part's samples that does not belong to a loss.

    A loss is exempt, since it gets the whole step's value.
    """
    graph = LossGraph(scalar)
    if any(map(has_had_pass, graph.scalars)):
        return False
    sums = (term for term in graph.of_samples if term.entries is None)
    # A divisor that is a tensor, such as a mask's sum, turns a sum into a mean.
    return any(not any(map(_is_counted_divisor, term.factors)) for term in sums)


def _is_counted_divisor(factor: Factor) -> bool:
    return factor.divides and isinstance(factor.value, Tensor)


def _is_inside_torch(frame: FrameType | None) -> bool:
    """Returns whether a frame runs inside `torch.nn`, `torch.optim` or `torch.autograd`."""
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith(
            ("torch.nn.", "torch.optim.", "torch.autograd")
        ):
            return True
        frame = frame.f_back
    return False


def _variable_names(code: CodeType) -> tuple[str, ...]:
    return code.co_names if code.co_name == "<module>" else (*code.co_varnames, *code.co_cellvars)
