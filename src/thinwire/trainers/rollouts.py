"""Tells a forward pass that makes training data, such as a rollout, from an evaluation.

Both run without gradients, and often in eval mode. So each line of the program that calls the model
is judged by its inputs. It makes training data if both of these hold:

    the next training pass gets the same inputs, or the line runs in every step
    its inputs are new each time, or it runs in train mode

An evaluation fails the first on held-out data, and the second on the training set. Only hashes of
the inputs are kept, and only the first times that a line runs.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base.callers import package_of
from thinwire.base.private_apis.torch import is_transformed

JUDGED = 3
"""A line's inputs are compared the first so many times that it runs between two training passes."""
IN_A_ROW = 3
"""A line runs in every step once it has done so for so many steps."""
MOST_ROWS, MOST_CALLS, COLUMNS = 1 << 20, 1 << 12, 256


@dataclass(eq=False)
class _Line:
    """A line that calls the model outside of training, with the lines that lead to it.

    Args:
        turns: in how many gaps between training passes it has run.
        feeds: whether a training pass has received its inputs.
        new: whether it has had inputs that it had not had before.
        step: the last step before which it ran.
        steps: for how many steps in a row it had done so.
        now: the hashes of its inputs in this gap.
        rows: their number.
        earlier: those of the gaps before.
    """

    turns: int = 0
    feeds: bool = False
    new: bool = False
    step: int = -2
    steps: int = 0
    now: list[Tensor] = field(default_factory=list)
    rows: int = 0
    earlier: Tensor | None = None

    def compare(self, hashes: Tensor) -> None:
        """Notes if most of these inputs are new."""
        if self.earlier is not None and not self.new:
            self.new = _fraction_known(hashes[:, None], self.earlier) < 0.5


class Rollouts:
    """Follows the lines that call a program's models.

    Attributes:
        feeding: a line that has made inputs for the next training pass, if one has run.
        step: the steps that the program has taken.
        have_trained: whether some line's inputs were trained on, or it has run in every step.
    """

    def __init__(self) -> None:
        self._lines: dict[object, _Line] = {}
        self._open: list[_Line] = []
        self.step, self.have_trained = 0, False
        self.feeding: _Line | None = None

    @property
    def is_first(self) -> bool:
        """Whether the program still trains on a rollout from before its first step."""
        return {line.step for line in self._lines.values() if line.feeds} == {0}

    def makes_data(self, module: nn.Module, inputs: Any) -> bool:
        """Returns whether a call without gradients, with these arguments, makes training data."""
        # One line may validate the model of each fold, on inputs that are new only to the line.
        line = self._lines.setdefault((id(module), *callers(sys._getframe(1))), _Line())
        if line not in self._open:
            self._open.append(line)
            line.turns += 1
        if line.step != self.step:
            line.steps, line.step = (line.steps + 1) * (line.step == self.step - 1), self.step
        room = line.turns <= JUDGED and line.rows < MOST_ROWS and len(line.now) < MOST_CALLS
        if room and (hashes := _hashes(inputs)) is not None:
            if not line.now:
                line.compare(hashes[:, -1])
            line.now.append(hashes[:, -1].clone())
            line.rows += len(hashes)
        # A line that has followed a rollout each time is a part of it, such as the next token.
        follows = self.feeding is not None and self.feeding.turns == line.turns
        makes = (line.feeds or follows or line.steps >= IN_A_ROW) and (line.new or module.training)
        self.have_trained |= makes
        if makes and line.feeds:
            self.feeding = line
        return makes

    def trains_on(self, inputs: Any) -> None:
        """Notes a forward pass of training, and its arguments."""
        lines, self._open, self.feeding = [line for line in self._open if line.now], [], None
        trained = _hashes(inputs) if lines else None
        for line in lines:
            seen = torch.cat([each.to(line.now[0].device) for each in line.now])
            line.compare(seen)
            line.feeds = line.feeds or (
                trained is not None and _fraction_known(trained, seen) >= 0.5
            )
            self.have_trained |= line.feeds
            seen = seen if line.earlier is None else torch.cat([line.earlier.to(seen.device), seen])
            line.now, line.rows, line.earlier = [], 0, seen if line.turns < JUDGED else None

    def stepped(self, steps: int) -> None:
        """Notes that an optimizer takes a step, and has then taken so many."""
        self.trains_on(None)
        self.step = max(self.step, steps)


def callers(frame: FrameType | None) -> Iterator[tuple[str, int]]:
    """Yields the program's own lines that lead to a frame."""
    while frame is not None:
        if package_of(frame) not in ("torch", "thinwire"):
            yield frame.f_code.co_filename, frame.f_lineno
        frame = frame.f_back


def tensors_in(inputs: Any) -> Iterator[Tensor]:
    """Yields the plain tensors among a module's arguments."""
    if isinstance(inputs, Tensor):
        plain = type(inputs) is Tensor and inputs.layout == torch.strided and not inputs.is_nested
        if (
            plain
            and inputs.numel()
            and not (inputs.is_complex() or inputs.is_meta or is_transformed(inputs))
        ):
            yield inputs
    elif isinstance(inputs, Mapping | list | tuple):
        for each in inputs.values() if isinstance(inputs, Mapping) else inputs:
            yield from tensors_in(each)


def _hashes(inputs: Any) -> Tensor | None:
    """Returns a row for each sample of the first batch among these; its last entry is the hash.

    Of tokens the row has the hash of each prefix, since a prompt is trained on with its answer.
    """
    if (x := max(tensors_in(inputs), key=lambda t: t.dim() > 1, default=None)) is None:
        return None
    x = torch.atleast_2d(x.detach())  # type: ignore[no-untyped-call]
    if x.device.type == "mps":  # Older versions of macOS have no `cumsum` or `isin` of int64.
        x = x.cpu()
    tokens = x.dim() == 2 and not x.is_floating_point()
    rows: Tensor = x.flatten(1) if x.dim() > 3 else x.flatten(0, -2)
    if not tokens:
        rows = rows[:, :: (rows.shape[1] // COLUMNS) | 1].float().contiguous().view(torch.int32)
    columns = torch.arange(1, rows.shape[1] + 1, device=rows.device) * 48271 % 2147483647
    sums = ((rows.long() + 1) * (columns * columns % 8388593)).cumsum(1)
    # A single token is no evidence: any batch begins with some that were seen.
    return sums[:, 1:] if tokens and rows.shape[1] > 1 else sums[:, -1:]


def _fraction_known(rows: Tensor, known: Tensor) -> float:
    """Returns the fraction of rows that hold one of the known hashes."""
    return float(torch.isin(rows, known.to(rows.device)).any(1).float().mean())
