"""The ways to split a step, behind one interface.

    Split            no split: this machine computes whole steps, or none that count
    WindowSplit      each machine takes some of the micro-batches that a step accumulates
    LoaderSplit      the loader yields only this machine's samples of each batch
    ModelSplit       the script gets whole batches, and its model's calls are divided; see at_model/

choice.py decides which of them applies.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from thinwire.base.warning import warn_once
from thinwire.script.join_mode.split.divisors import LossDivisors, Weighing
from thinwire.script.join_mode.split.identities import TermNames
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.step import Step
from thinwire.script.join_mode.split.terms import LossGraph
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.roles import is_first_rank, local_ranks

INEXACT = (
    "%s, and local steps give each machine's part of a batch a single weight. So the parts are "
    "averaged as under DDP. The average is exact if a trainer or Accelerate accumulates "
    "micro-batches"
)
OTHER_TERMS = (
    "the parts of a batch have had different terms in their losses, as under `if mask.any():`, and "
    "in at least one step such a term was averaged as under DDP. To match one machine, compute "
    "each term in every step, with a mask; or use synchronous steps without --batch split"
)
UNWEIGHTED = Weighing()


class Split:
    """A way to divide a step among the machines. This base class divides nothing.

    A step calls `weigh` before each backward pass, and `parts_of` once its gradient is complete.
    If some machine's part is missing from the mean of the gradients, it calls `complete_mean`.
    """

    def parts_of(self, step: Step) -> Sequence[StepPart]:
        """Returns this machine's parts of a step, the newest first."""
        return step.trained_parts()

    def weigh(self, graph: LossGraph, part: StepPart, step: Step, counts: bool) -> Weighing:
        """Prepares the backward pass of a loss, and returns its weight among the machines.

        Args:
            graph: the graph of the loss.
            part: the part from which the loss is computed.
            step: the step, without this pass.
            counts: False if other machines train on the part's samples.
        """
        return UNWEIGHTED

    def complete_mean(self, counted: Sequence[int], params: Sequence[Tensor], scale: float) -> bool:
        """Adds the parts of machines that have left to a mean gradient, if that is possible.

        Args:
            counted: the machines whose gradients are in the mean.
            params: the weights that have the mean.
            scale: the factor by which the gradients were unscaled since the backward pass.

        Returns:
            Whether the ranks of this machine must average their gradients again. All of them get
            the same answer.
        """
        return False

    def why_unequal(self, losses: Sequence[float]) -> str:
        """Is told each machine's loss. Returns why they cannot share steps; "" if they can."""
        return ""

    def take_terms(self) -> int:
        """Returns the loss terms since the last call, for which other parts must have as many."""
        return 0

    def terms_have_differed(self) -> None:
        """Handles a step whose parts turned out, only afterwards, to have different loss terms."""


class OpenWindow:
    """This machine's micro-batches of one step, while a library runs them.

    Attributes:
        passes_left: the passes that follow the present one. It is None before the library's first
            pass, and after its last.
        lacks_other_parts: whether the machines with the other micro-batches have left.
    """

    def __init__(self, passes: int = 0) -> None:
        self.passes_left: int | None = None
        self.lacks_other_parts = False
        self._passes = passes

    def pass_begins(self) -> None:
        """Runs before the library's backward pass of a micro-batch."""
        self._passes -= 1
        self.passes_left = self._passes

    def pass_ends(self) -> None:
        """Runs after that pass."""
        if self._passes <= 0:
            self.passes_left = None

    def others_have_left(self) -> None:
        """Asks the library to run the other machines' micro-batches, too."""
        self.lacks_other_parts = True


class WindowSplit(Split):
    """Divides the micro-batches of a step. script/libraries/windows/ runs and weights them.

    Attributes:
        window: the micro-batches of the latest step.
    """

    def __init__(self) -> None:
        self.window = OpenWindow()

    def open_window(self, passes: int) -> OpenWindow:
        """Begins a step of which this machine runs so many micro-batches."""
        self.window = OpenWindow(passes)
        return self.window

    def complete_mean(self, counted: Sequence[int], params: Sequence[Tensor], scale: float) -> bool:
        if len(counted) == 1:  # Further passes in a group would need another exchange.
            self.window.others_have_left()
        return False


class LoaderSplit(Split):
    """Divides the samples of each batch. batches.py cuts them; this class weights their loss."""

    def __init__(self, activity: Activity, other_parts: OtherParts) -> None:
        self._divisors = LossDivisors(other_parts, TermNames(activity.models))
        self._activity = activity
        self._other_parts = other_parts

    def weigh(self, graph: LossGraph, part: StepPart, step: Step, counts: bool) -> Weighing:
        if not part.samples:
            return UNWEIGHTED
        divisors = self._divisors
        samples = part.samples
        whole = round(samples / part.fraction)
        is_first = not step.weights
        weighing = divisors.weigh(graph, samples, whole, is_first, counts, local_ranks() > 1)
        # The kind of steps is known only at the first step.
        may_ask = self._other_parts.is_open or self._activity.has_new_optimizer
        is_part = part.fraction < 1 and counts
        if divisors.why_inexact and is_part and not may_ask and is_first_rank():
            warn_once("inexact-split", INEXACT % divisors.why_inexact)
        if divisors.shares.is_ambiguous and is_first_rank():
            warn_once("inexact-split", OTHER_TERMS)
        return weighing

    def take_terms(self) -> int:
        return self._divisors.shares.take_terms()

    def terms_have_differed(self) -> None:
        self._divisors.shares.expect_other_terms()
        if is_first_rank():
            warn_once("inexact-split", OTHER_TERMS)
