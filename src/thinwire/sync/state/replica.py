"""The interface through which synchronous steps access a machine's training state.

A *replica* is one machine's copy of the weights and the optimizer state. The *leader* is the member
with the lowest number among the machines that step together; it admits newcomers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Protocol

from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.state.states import Steps

Content = Literal["weights", "state", "export"]
"""The contents of a stored state. "weights" is the trained weights and the buffers, "state" adds
the optimizer state, and "export" adds the frozen weights to that."""


class Replica(Protocol):
    """The callbacks that a `Manager` is given."""

    @property
    def can_skip(self) -> bool:
        """Whether the script can jump to the run's step, and need not fast-forward to it."""

    @property
    def steps(self) -> Steps:
        """The number of steps that the script has taken with each optimizer."""

    @property
    def position(self) -> int:
        """The number of steps that the current weights have been trained for.

        This is the sum of `steps` over all optimizers, or less while the weights come from a
        received state that lags behind those counts.
        """

    def digest(self) -> int:
        """Returns a checksum of the state that must be equal on all machines.

        It covers the weights and the optimizers' state.
        """

    def signature(self) -> Mapping[str, str]:
        """Describes what this machine trains. The leader checks that with `mismatch`."""

    def mismatch(self, signature: Mapping[str, str], machine: int) -> str:
        """Returns why this machine cannot take synchronous steps with `machine`; otherwise ""."""

    def entries(self, content: Content) -> dict[str, Any]:
        """Returns the entries of this machine's `TrainingState`."""

    def costs(self, machines: int) -> StepCosts:
        """Estimates the compute time and gradient size of one step that `machines` machines share.

        The link's costs are left out.
        """

    def estimates(self) -> TrainingEstimates:
        """Returns estimates about the training as a whole, such as the number of steps left.

        Together with `costs`, they decide whether another machine would speed up the run.
        """

    def is_finite(self) -> bool:
        """Returns whether all trained weights are finite."""
