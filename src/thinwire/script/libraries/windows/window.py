"""Selects and runs this machine's share of the micro-batches of one step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any

from torch import Tensor

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Slot
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.ways import OpenWindow
from thinwire.script.join_mode.watch.content import samples_in
from thinwire.script.join_mode.watch.roles import LoaderRole, local_ranks


def window_cut(data: MachineData, role: LoaderRole | None) -> Cut | None:
    """Returns how a loader's steps are split, if they are split by micro-batch; otherwise None."""
    if role is None or not data.division.is_split(role):
        return None
    cut = data.choice.cut_for(role, is_final=True)
    return cut if cut.unit == "micro-batch" else None


def drop_batches(data: MachineData, role: LoaderRole, source: Iterator[Any], count: int) -> int:
    """Drops up to `count` training batches, loading as few as possible; returns how many."""
    with data.samples.uncounted():
        # A sweep begins with its first batch.
        dropped = sum(1 for _ in islice(source, min(1, count)))
        # A trainer that has resumed reads a copy of its loader, which has a role of its own.
        latest = data.sweeps.latest_of(role) if dropped else None
        if latest is not None and len(data.roles.declared_loaders()) == 1:
            dropped += latest.skip(count - dropped)
        dropped += sum(1 for _ in islice(source, count - dropped))
    return dropped


class Window:
    """Divides a step's micro-batches, at least one, between this machine and the others.

    Attributes:
        local_batches: the micro-batches that this machine runs.
        other_batches: the remaining micro-batches.
        is_padded: whether `other_batches` contains padding, which is not part of the step.
        scale: the factor that turns a loss divided by the number of all micro-batches into a mean
            over this machine's micro-batches.
    """

    def __init__(self, data: MachineData, cut: Cut, step: int, batches: Sequence[Any]) -> None:
        self._data = data
        self._cut = cut
        self._open = OpenWindow()
        self.is_padded = False
        # Local steps wait only at the end of a round, so turns even out an odd micro-batch.
        rotates = not data.choice.needs_steady_rows
        select, self._plan = data.step_sampler.assign(cut, Slot(0, step), rotates)
        is_whole = data.choice.is_in_whole_first_step
        indices = set(range(len(batches)) if is_whole else select(len(batches)))
        self._is_copy = is_whole and data.machine != min(self._plan.active_machines)
        self.local_batches = [batch for n, batch in enumerate(batches) if n in indices]
        self.other_batches = [batch for n, batch in enumerate(batches) if n not in indices]
        self.scale = len(batches) / len(self.local_batches)

    def pad(self, length: int) -> None:
        """Pads the window to `length` with micro-batches that are not run."""
        self.is_padded = length > len(self.local_batches) + len(self.other_batches)
        self.other_batches += self.local_batches[:1] * (
            length - len(self.local_batches) - len(self.other_batches)
        )
        self.scale = length / len(self.local_batches)

    def in_order(self) -> list[tuple[Any, bool]]:
        """Returns the micro-batches to give the trainer, each with whether it is run here.

        The last one is run here, since the trainer steps its optimizer after that one.
        """
        local_batches = [(batch, True) for batch in self.local_batches]
        return [
            *local_batches[:-1],
            *((batch, False) for batch in self.other_batches),
            *local_batches[-1:],
        ]

    def begin(self, role: LoaderRole, tokens: int | Tensor | None = None) -> None:
        """Records that training on this window begins.

        Args:
            role: the role of the training loader.
            tokens: the number of tokens in this machine's micro-batches, if the loss is a mean
                over tokens.
        """
        data = self._data
        samples = sum(samples_in(batch, role.batch_size) for batch in self.local_batches)
        data.samples.add_trained(0 if self._is_copy else samples * local_ranks())
        passes = len(self.local_batches)
        weight = passes if tokens is None else tokens
        latest = data.sweeps.latest_of(role)
        place = () if latest is None else latest.place
        part = StepPart(1 / self.scale, weight, self._plan, passes=passes, place=place)
        self._open = data.splitter.window_begins(self._cut, part)

    @property
    def lacks_other_parts(self) -> bool:
        """Whether the machines that were to run `other_batches` have left."""
        return self._open.lacks_other_parts

    def backward(self, run: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Runs a library's backward pass for one of this machine's micro-batches."""
        self._open.pass_begins()
        try:
            return run(loss * self.scale, *args, **kwargs)
        finally:
            self._open.pass_ends()
