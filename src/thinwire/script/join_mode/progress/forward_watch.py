"""Notices that a script runs a model which thinwire does not watch, such as its EMA copy.

Hooks on all modules would slow every step, and break compiled graphs. So a thread looks at the
main thread's stack now and then. A forward pass counts as progress, so that a long evaluation is
not reported as a hang.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable
from types import CodeType, FrameType

from torch import nn

from thinwire.base.system import REAL

INTERVAL = 2.0
"""Seconds between two inspections of the stack."""
Stack = list[tuple[CodeType, int]]
_FILE_OF_MODULE = nn.Module.modules.__code__.co_filename


class ForwardWatch:
    """Calls `on_progress` when a thread is in a forward pass and its stack has changed."""

    def __init__(
        self, thread: int, steps: Callable[[], int], on_progress: Callable[[], None]
    ) -> None:
        self._thread = thread
        self._steps = steps
        self._last_steps = steps()
        self._on_progress = on_progress
        self._last_stack: Stack = []

    def start(self) -> None:
        """Starts a background thread that calls `look` until the main thread ends."""
        threading.Thread(target=self._run, name="thinwire-forward-watch", daemon=True).start()

    def _run(self) -> None:
        while threading.main_thread().is_alive():
            self.look()
            REAL.sleep(INTERVAL)

    def look(self) -> None:
        """Inspects the stack once, unless the script's step count already shows progress."""
        if self._steps() != self._last_steps:
            self._last_steps = self._steps()
            return
        stack = _call_stack(_current_frame(self._thread))
        # A forward pass runs inside `nn.Module._call_impl`.
        is_in_module = any(
            code.co_filename == _FILE_OF_MODULE and "call" in code.co_name for code, _ in stack
        )
        if is_in_module and stack != self._last_stack:
            self._on_progress()
        self._last_stack = stack


def _current_frame(thread: int) -> FrameType | None:
    # Python locks its list of threads during this call, and a finalizer might need that lock.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames().get(thread)
    finally:
        if was_enabled:
            gc.enable()


def _call_stack(frame: FrameType | None) -> Stack:
    stack = []
    while frame is not None:
        stack.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return stack
