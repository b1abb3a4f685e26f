"""Decides when all machines skip a step, and when one machine causes too many skips.

A step is skipped if some machine's frame (its metadata) reports a gradient that is not finite.
"""

from __future__ import annotations

import math

from thinwire.base.warning import log_warning
from thinwire.sync.reducer.frames import Frames

MAX_OWN_OVERFLOWS = 8
"""A machine leaves if it alone overflows this many times in a row, without a loss scale."""
MAX_SKIPS = 32
"""A `GradScaler` needs fewer consecutive skipped steps than this to find its scale."""


class SkipWatch:
    """Tracks the skipped steps of one optimizer. `machine` is this machine's number."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._consecutive_skips = 0
        self._consecutive_local_overflows = 0
        self._unexpected_skips = 0

    def is_skipped(self, frames: Frames, step: int) -> bool:
        """Returns whether an exchange skips its step; warns unless a scaler explains that."""
        if not frames.overflows:
            self._consecutive_local_overflows = 0
            self._consecutive_skips = 0
            return False
        infos = frames.infos
        culprits = sorted(machine for machine, info in infos.items() if info.overflows)
        unscaled = [machine for machine in culprits if not infos[machine].is_scaled]
        is_own_fault = self._machine in unscaled and any(info.is_sent for info in infos.values())
        self._consecutive_local_overflows = (
            self._consecutive_local_overflows + 1 if is_own_fault else 0
        )
        self._consecutive_skips += 1
        if unscaled or self._consecutive_skips > MAX_SKIPS:
            self._unexpected_skips += 1
            if math.log10(self._unexpected_skips).is_integer():  # The 1st, 10th, 100th, ...
                log_warning(
                    "non-finite",
                    "all machines skip step %d, since the gradient of machines %s is not finite "
                    "(%d such steps so far). If that repeats, check the data and the precision, "
                    "or lower the learning rate", step, culprits, self._unexpected_skips,
                )  # fmt: skip
        return True

    @property
    def why_leave(self) -> str:
        """The reason why this machine keeps the others from training, or "" if it does not."""
        if self._consecutive_local_overflows < MAX_OWN_OVERFLOWS:
            return ""
        return (
            "this machine leaves the run, since its gradient was not finite in "
            f"{self._consecutive_local_overflows} steps in a row, while another machine's was. "
            "Use the same precision as on the other machines, or float32"
        )
