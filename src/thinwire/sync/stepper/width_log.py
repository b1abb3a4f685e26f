"""Counts the steps at each width, and logs changes of the width.

A *width* is the number of bits that each gradient element may take on the link. summary.py uses a
`WidthLog` for its messages to the user.
"""

from __future__ import annotations

from collections import Counter

from thinwire.base.log import detail, routine
from thinwire.coordination.machine.channel import CompressionStatus
from thinwire.sync.gradients.widths import SAFE_BITS
from thinwire.sync.harm.guard import Guard


class WidthLog:
    """Follows the exchanges of one training."""

    def __init__(self) -> None:
        self._steps: Counter[float] = Counter()
        self._logged_bits = 0.0

    def exchange_ends(self, bits: float, is_step: bool) -> None:
        """Records an exchange; `is_step` unless it is a later one of the same step."""
        if not self._logged_bits:
            self._logged_bits = bits
            routine("the machines take synchronous steps with %g-bit gradients", bits)
        self._steps[bits] += 1 if is_step else 0

    def log_choice(self, bits: float, guard: Guard) -> None:
        """Logs the width that the group has chosen, if it has changed."""
        if bits == self._logged_bits:
            return
        reason = "which are as fast on this link"
        if self._logged_bits < guard.min_bits:
            reason = "as --min-bits asks" if guard.asked_bits else "since fewer may raise the loss"
        elif bits < self._logged_bits:
            reason = "which are faster on this link"
            if bits < SAFE_BITS and not guard.asked_bits:
                reason += ", and cost this job little"
        detail("switching to %g-bit gradients, %s", bits, reason)
        self._logged_bits = bits

    def status(self) -> CompressionStatus:
        """Returns the steps at each width so far."""
        used = +self._steps  # Drops the widths without a step.
        return CompressionStatus(dict(sorted(used.items(), reverse=True)))
