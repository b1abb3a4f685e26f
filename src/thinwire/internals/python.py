"""The private names of Python itself that thinwire uses."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from importlib import import_module
from types import FrameType
from typing import Any


def variables_of(frame: FrameType) -> list[Any]:
    """Returns the values of a running function's variables."""
    return list(frame.f_locals.values())


def when_main_thread_ends(call: Callable[[], None]) -> None:
    """Like `atexit.register`, but while thread pools still work, which clients of S3 need."""
    import_module("concurrent.futures.thread")  # Its own function must come after this one.
    getattr(threading, "_register_atexit", atexit.register)(call)
