"""Watches the results of Python functions for a time."""

from __future__ import annotations

import atexit
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident
from types import CodeType, FrameType
from typing import Any

from thinwire.base.platforms import native

TOOL_ID = 4
"""Python reserves the IDs 0, 1, 2 and 5 for debuggers, coverage, profilers and optimizers."""


class ReturnWatch:
    """Reports each function that returns between `start` and `stop`, in the thread that started it.

    Only one watch can be on at a time.

    Args:
        observer: gets the function's frame and its result. If it returns False, that `return`
            statement is never reported again, and costs nothing more.
    """

    def __init__(self, observer: Callable[[FrameType, Any], bool]) -> None:
        self._observer = observer
        self._thread: int | None = None

    def start(self) -> None:
        """Begins to report, unless it has begun."""
        if self._thread is not None:
            return
        self._thread = get_ident()
        if sys.monitoring.get_tool(TOOL_ID) is None:
            sys.monitoring.use_tool_id(TOOL_ID, "thinwire")
            native.after_fork(_stop_events)  # A loader's worker would never stop it.
            atexit.register(_stop_events)  # No observer may run while Python takes modules apart.
        sys.monitoring.register_callback(TOOL_ID, sys.monitoring.events.PY_RETURN, self._report)
        sys.monitoring.set_events(TOOL_ID, sys.monitoring.events.PY_RETURN)

    def stop(self) -> None:
        """Stops reporting."""
        if self._thread is not None:
            self._thread = None
            _stop_events()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Reports nothing within a block."""
        was_on = self._thread is not None
        self.stop()
        try:
            yield
        finally:
            if was_on:
                self.start()

    def _report(self, code: CodeType, offset: int, result: Any) -> Any:
        # A variable for this call's own frame would form a cycle, which keeps the result alive.
        frame = getattr(inspect.currentframe(), "f_back", None)
        if get_ident() != self._thread or frame is None:
            return None
        return None if self._observer(frame, result) else sys.monitoring.DISABLE


def _stop_events() -> None:
    sys.monitoring.set_events(TOOL_ID, sys.monitoring.events.NO_EVENTS)
