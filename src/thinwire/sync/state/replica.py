"""The interface through which synchronous steps access a machine's training state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Protocol

from thinwire.sync.costs.admission import TrainingEstimates
from thinwire.sync.costs.choice import StepCosts
from thinwire.sync.state.states import Steps

Content = Literal["weights", "state", "export"]
"""The contents of a stored state. "weights" is the trained weights and the buffers, "state" adds
the optimizer state, and "export" adds the frozen weights to that."""


class Replica(Protocol):
    """The callbacks that a `Manager` is given."""

    can_skip: bool
    """Whether the script can skip steps."""

    @property
    def steps(self) -> Steps:
        """The number of steps that the script has taken with each optimizer."""

    @property
    def position(self) -> int:
        """The number of steps that the current weights have been trained for."""

    def digest(self) -> int:
        """Returns a checksum of the weights, the optimizers' state, and the codecs' sizes."""

    def signature(self) -> Mapping[str, str]:
        """Returns the description that a leader compares before it admits this machine."""

    def mismatch(self, signature: Mapping[str, str], machine: int) -> str:
        """Returns why this machine cannot take synchronous steps with `machine`; otherwise ""."""

    def entries(self, content: Content) -> dict[str, Any]:
        """Returns the entries of this machine's `TrainingState`."""

    def costs(self, machines: int) -> StepCosts:
        """Estimates the costs of a step that `machines` machines share, ignoring the link."""

    def estimates(self) -> TrainingEstimates:
        """Returns the estimates that decide whether another machine would speed up the run."""

    def is_finite(self) -> bool:
        """Returns whether all trained weights are finite."""
