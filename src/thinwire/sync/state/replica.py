"""What synchronous steps need of a machine's training."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Protocol

from thinwire.sync.costs.admission import Outlook
from thinwire.sync.costs.choice import StepCosts
from thinwire.sync.state.states import Steps

Content = Literal["weights", "state", "export"]
"""What is stored: the trained weights and the buffers; also the optimizers' state; or also the
frozen weights."""


class Replica(Protocol):
    """The callbacks that a `Manager` is given."""

    can_skip: bool
    """Whether its script can skip steps."""

    @property
    def steps(self) -> Steps:
        """Those that its script has taken."""

    @property
    def position(self) -> int:
        """The steps that are in its weights."""

    def digest(self) -> int:
        """Returns a checksum of its weights, its optimizers' state, and its codecs' sizes."""

    def signature(self) -> Mapping[str, str]:
        """Returns what a leader compares before it admits this machine."""

    def mismatch(self, signature: Mapping[str, str], machine: int) -> str:
        """Returns why it cannot take synchronous steps with that machine; else ""."""

    def entries(self, content: Content) -> dict[str, Any]:
        """Returns those of its `TrainingState`."""

    def costs(self, machines: int) -> StepCosts:
        """Returns what a step of so many machines would cost, without a link."""

    def outlook(self) -> Outlook:
        """Returns what decides whether a further machine pays."""

    def is_finite(self) -> bool:
        """Returns whether all its trained weights are."""
