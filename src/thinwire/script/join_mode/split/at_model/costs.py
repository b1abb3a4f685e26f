"""Measures what a split at the model costs beyond a split in the loader."""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import NamedTuple

from thinwire.base.system import REAL
from thinwire.base.units import format_size
from thinwire.script.join_mode.split.at_model.notes import Traffic

JUDGED_STEPS = 5
MAX_SHARE = 0.3
"""A cause is named if it takes more than this share of most of the latest `JUDGED_STEPS` steps."""
OTHER_BATCHES = (
    "the machines get different batches, as from augmentations that are not seeded, so each "
    "computes the outputs of all rows"
)
SLOW_LOADER = "each machine loads the whole batch, which takes {:.0%} of a step"
LARGE_OUTPUTS = "the script needs {} of the model's outputs whole, which takes {:.0%} of a step"
NOT_COMPILED = "the model returns a mean loss, so its parts cannot use compiled code"


class StepCost(NamedTuple):
    """The costs of one step.

    Args:
        seconds: its duration.
        loading: the seconds for which the script has waited for its loaders.
        traffic: what its notes have cost.
        is_eager: whether some call could not use its compiled code.
    """

    seconds: float
    loading: float
    traffic: Traffic
    is_eager: bool = False


class CostWatch:
    """Names the first cause that keeps split calls from gaining time.

    Attributes:
        latest: the costs of the latest step.
    """

    def __init__(self) -> None:
        self.latest = StepCost(0.0, 0.0, Traffic())
        self._steps: deque[StepCost] = deque(maxlen=JUDGED_STEPS)
        self._began_at = REAL.monotonic()
        self._loading = 0.0
        self._runs_eagerly = False
        self._has_named_cause = False

    def batch_is_loaded(self, seconds: float) -> None:
        """Records the time for which the script has waited for a training batch."""
        self._loading += seconds

    def compiled_call_runs_eagerly(self) -> None:
        """Records that a split call cannot use its compiled code."""
        self._runs_eagerly = True

    def step_ends(self, traffic: Traffic, was_split: bool) -> str:
        """Returns the cause, when it first shows; otherwise ""."""
        now = REAL.monotonic()
        self.latest = StepCost(now - self._began_at, self._loading, traffic, self._runs_eagerly)
        self._began_at = now
        self._loading = 0.0
        if self._has_named_cause or not was_split:
            return ""
        self._steps.append(self.latest)
        if len(self._steps) < JUDGED_STEPS:
            return ""
        cause = self._cause()
        self._steps.clear()
        self._has_named_cause = bool(cause)
        return cause

    def _cause(self) -> str:
        steps = self._steps
        if all(step.traffic.has_other_batch for step in steps):
            return OTHER_BATCHES
        size = median(step.traffic.size for step in steps)
        gathering = median(step.traffic.seconds / step.seconds for step in steps)
        if gathering > MAX_SHARE:
            return LARGE_OUTPUTS.format(format_size(round(size)), gathering)
        loading = median(step.loading / step.seconds for step in steps)
        if loading > MAX_SHARE:
            return SLOW_LOADER.format(loading)
        return NOT_COMPILED if self._runs_eagerly else ""
