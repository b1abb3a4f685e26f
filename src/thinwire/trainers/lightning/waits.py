"""Warns once if a program makes all ranks wait for each other at every step."""

from __future__ import annotations

import sys
from types import FrameType

from thinwire.base.log import warn

IN_A_ROW = 3
"""How many batches in a row must have a wait before the program is warned."""
HINTS = {
    "reduce": "Values logged with sync_dist=True do so: log them with on_step=False and "
    "on_epoch=True, or without sync_dist",
    "broadcast": "Timer() and ModelCheckpoint(train_time_interval=...) do so: have the timer look "
    "once an epoch, and checkpoints follow steps or epochs",
    "all_gather": "Gather once an epoch what you need",
}
"""How a program can avoid the wait, by the strategy's method that it calls."""


class Waits:
    """Warns once if the program makes ranks wait for each other at every step."""

    def __init__(self) -> None:
        self._row, self._waited, self._warned = 0, False, False

    def step(self) -> None:
        """Notes that a batch begins."""
        self._row, self._waited = (self._row + 1 if self._waited else 0), False

    def note(self, method: str) -> None:
        """Notes that all ranks wait for each other during a batch.

        Args:
            method: the strategy's method that was called.
        """
        self._waited = True
        if self._row < IN_A_ROW - 1 or self._warned:
            return
        if (caller := _caller()) is None or ".tuner." in caller.f_globals["__name__"]:
            # Lightning's search for a learning rate needs this, for some steps.
            return
        self._warned = True
        warn(
            f"all ranks wait for each other at every step, as {method}() of the strategy is called "
            f"in {caller.f_code.co_name} ({caller.f_code.co_filename}, line {caller.f_lineno}): "
            f"rounds then save bytes, but no waiting. {HINTS[method]}"
        )


def _caller() -> FrameType | None:
    """Returns the frame that called for the wait, outside thinwire, torch and Lightning's core."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _passes_on(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    return frame


def _passes_on(module: str) -> bool:
    inside = (".strategies.", ".trainer.", ".core.")
    ours = module.partition(".")[0] in ("thinwire", "torch", "torchmetrics", "contextlib")
    return ours or ("lightning" in module and any(part in f"{module}." for part in inside))
