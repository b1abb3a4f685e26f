"""Adds up the time that thinwire's hooks take in a script's steps, for the speed-up."""

from __future__ import annotations

from thinwire.base.system import REAL


class OwnTime:
    """A stopwatch for `with` blocks, which may be nested. It adds no frame to their calls.

    Attributes:
        seconds: of all blocks that have ended.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._depth = 0
        self._began = 0.0

    def total(self) -> float:
        """Returns `seconds`, with those of a block that is running."""
        return self.seconds + (REAL.monotonic() - self._began if self._depth else 0.0)

    def __enter__(self) -> None:
        if not self._depth:
            self._began = REAL.monotonic()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self.seconds += REAL.monotonic() - self._began


OWN_TIME = OwnTime()
