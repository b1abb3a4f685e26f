"""Tracks a gradient from its first batch to the optimizer's step.

A batch without `all_reduce` has either added to the gradient, or has been left out. A machine can
join, and a state can be stored, only where no gradient is pending.

An *exchange* is the machines' averaging of their gradients in `all_reduce`. For each batch,
`Session` calls `batch_begins`, and then one of these sequences:

    batch_ends_unreduced                               without `all_reduce`
    exchange_begins, gradient_is_reduced, step_ends    in a step
    exchange_begins, batch_is_left_out                 if the machines drop the batch
"""

from __future__ import annotations

from dataclasses import dataclass
from weakref import ref

from torch import Tensor

from thinwire.base.private_apis.torch import versions_of
from thinwire.sync.common.objects import Objects
from thinwire.sync.reducer.checksums import checksum_of_tensors


@dataclass
class Share:
    """The part of a step that this machine computes.

    Args:
        items: the number of micro-batches or samples in the whole step.
        indices: the indices of this machine's items.
        adds_up: whether the gradients of the items are summed; else they are averaged.
        counts: False if the machine only repeats an item, since a loop cannot step without data.
        copies: the number of machines that compute these items, if there are too few to split.
    """

    items: int
    indices: list[int]
    adds_up: bool
    counts: bool = True
    copies: int = 1

    @property
    def fraction(self) -> float:
        return len(self.indices) / self.items

    @property
    def samples(self) -> float:
        """The weight of this machine's gradient. The weights of all machines add up to `items`."""
        return len(self.indices) / self.copies


class Accumulation:
    """Tracks the gradient of one machine's loop.

    Attributes:
        batches: the number of batches since the last exchange, including the current one.
        passes: the number of earlier batches whose gradients have not been reduced yet.
        length: the number of batches that the last exchange has accumulated.
        is_whole: whether this machine has computed all samples of the unreduced batches.
        is_pending: whether a gradient awaits the optimizer's step.
        is_manual: whether the loop updates its weights without `optimizer.step()`.
    """

    def __init__(self, objects: Objects) -> None:
        self.batches = 0
        self.passes = 0
        self.length = 1
        self.is_whole = True
        self.is_pending = False
        self.is_manual = not objects.has_optimizer
        self._objects = objects
        self._weight = 1.0  # This machine's fraction of the latest batch.
        self._has_user_weight = False
        self._has_stepped = False
        self._checksum_of_weights = 0
        # The gradients before the current batch; a change shows that it had a backward pass.
        self._gradients: list[ref[Tensor]] = []
        self._versions: list[int] = []

    @property
    def expects_exchange(self) -> bool:
        """Whether the current batch is probably the last one of its step."""
        return self.passes + 1 >= self.length

    def restart(self) -> None:
        """Starts from the gradients that a loaded state has left, which cover whole batches."""
        self.is_pending = bool(self._objects.gradients())
        self.passes = int(self.is_pending)
        self.batches = 0
        self.is_whole = True
        self._weight = 1.0

    def batch_begins(self, share: Share) -> None:
        """Runs before the loop gets its share of a batch, or of a step's micro-batches."""
        self.batches += 1
        self.is_whole = share.fraction == 1 and (self.is_whole or not self.passes)
        if share.adds_up:
            return
        gradients = self._objects.gradients()
        weight = share.samples / share.items
        if self.passes and weight != self._weight and not self._has_user_weight:
            # An exchange has one weight for each machine, which will be that of the last batch.
            for gradient in gradients:
                gradient.detach().mul_(self._weight / weight)
        self._weight = weight
        self._gradients = [ref(gradient) for gradient in gradients]
        self._versions = versions_of(gradients)

    def batch_ends_unreduced(self) -> None:
        """Runs after a batch without `all_reduce`."""
        gradients = self._objects.gradients()
        are_same = [id(gradient_ref()) for gradient_ref in self._gradients] == [*map(id, gradients)]
        if not gradients:
            self.passes = 0
            self.is_pending = False
        elif not (are_same and versions_of(gradients) == self._versions):
            self.passes += 1
            self.is_pending = True

    def exchange_begins(self) -> None:
        """Forgets the earlier batches if `zero_grad` has discarded their gradient since."""
        if self.passes and self._gradients:
            first_gradient = self._gradients[0]()
            if not any(gradient is first_gradient for gradient in self._objects.gradients()):
                self.passes = 0

    def loop_is_left(self) -> None:
        """Runs after a `break` before `all_reduce`. Other machines do not skip such a batch."""
        self.batch_ends_unreduced()
        self.batches = max(0, self.batches - 1)

    def gradient_is_reduced(self, has_user_weight: bool) -> None:
        """Runs after an exchange in which all machines were at the same batch."""
        if self.batches:
            self.length = self.passes + 1
        self.batches = 0
        self.passes = 0
        self._has_user_weight = has_user_weight
        if not (self._has_stepped or self.is_manual):
            self._checksum_of_weights = checksum_of_tensors(self._objects.trained()[:1])

    def batch_is_left_out(self) -> None:
        """Runs after an exchange that has discarded this machine's gradient."""
        self.passes = 0
        self.is_pending = False

    def step_ends(self, has_stepped: bool) -> None:
        """Runs after a batch with `all_reduce`; a step that had to be skipped counts, too."""
        self._has_stepped |= has_stepped
        if not (self._has_stepped or self.is_manual):
            # Such a loop may pass `connect` an optimizer that it never uses.
            checksum = checksum_of_tensors(self._objects.trained()[:1])
            self.is_manual = checksum != self._checksum_of_weights
        self.is_pending = not (has_stepped or self.is_manual)
