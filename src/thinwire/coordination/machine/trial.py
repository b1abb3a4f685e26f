"""The result of a *trial*, which is a short start of the user's command on one machine.

`thinwire plan COMMAND` starts the trial, and script/join_mode/trial/steps.py runs in its script.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

VARIABLE = "THINWIRE_TRIAL"
"""The environment variable with the file to which the script writes its `TrialResult`."""
MACHINE_COUNTS = (2, 4, 8)
"""A trial times one machine's part of a step for each of these numbers of machines."""


class TrialResult(NamedTuple):
    """The measurements of one trial.

    Args:
        parameters: the number of trained parameters.
        steps: the number of steps that were timed.
        total_steps: the length of the whole training; 0 if the script does not show it.
        parts: pairs of a fraction of a step and its mean seconds, in ascending order.
        items: the number of samples or micro-batches into which a step can be split.
        unit: the `Unit` of those items.
        capacity: the most machines that can share a step.
        why_alone: why steps cannot be split; "" if they can.
        why_local: why the script needs local steps; "" if it can take synchronous steps.
        coding: pairs of the bits per gradient element, and the seconds per step spent compressing.
        ranks: the number of ranks on this machine.
        device: the type of the device that trains.
        needed_bytes, free_bytes: the memory that thinwire adds on that device, and what is free.
        failure: why nothing could be measured; otherwise "".
        min_bits: the fewest bits that the job has tolerated.
        output_bytes: the bytes of the model's outputs that a split step gathers.
        output_waits: how often it waits for them.
        may_gain_in_loader: whether `--batch split` may be faster.
    """

    parameters: int = 0
    steps: int = 0
    total_steps: int = 0
    parts: Sequence[Sequence[float]] = ()
    items: int = 0
    unit: str = "batch"
    capacity: int = 1
    why_alone: str = ""
    why_local: str = ""
    coding: Sequence[Sequence[float]] = ()
    ranks: int = 1
    device: str = "cpu"
    needed_bytes: int = 0
    free_bytes: int = 0
    failure: str = ""
    min_bits: float = 4
    output_bytes: float = 0
    output_waits: float = 0
    may_gain_in_loader: bool = False

    @property
    def text(self) -> str:
        """The result as one line, which `read` parses."""
        return json.dumps(self)

    @staticmethod
    def read(text: str) -> TrialResult:
        """Parses the `text` of a result."""
        return TrialResult(*json.loads(text))

    @property
    def whole_seconds(self) -> float:
        """The mean duration of a whole step."""
        return self.parts[-1][1]
