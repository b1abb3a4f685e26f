"""The private names of Python itself that thinwire uses."""

from __future__ import annotations

import atexit
import dis
import functools
import inspect
import threading
from collections.abc import Callable
from importlib import import_module
from types import CodeType, FrameType
from typing import Any


def set_in_context(context: object, name: str, value: int) -> None:
    """Sets a property of an `ssl.SSLContext`, even if `truststore` has replaced that class.

    The setters of `ssl` look up the class by its name, and would then call themselves forever.
    """
    getattr(import_module("_ssl")._SSLContext, name).__set__(context, value)


def variables_of(frame: FrameType) -> list[Any]:
    """Returns the values of a running function's variables."""
    return list(frame.f_locals.values())


def names_of(frame: FrameType) -> dict[str, Any]:
    """Returns the variables that a running function sees, by name."""
    return {**frame.f_globals, **frame.f_locals}


def is_copy_of_locals(holder: object, frame: FrameType) -> bool:
    """Returns whether `holder` is a function's `locals()`, whose changes the function ignores."""
    if not (frame.f_code.co_flags & inspect.CO_OPTIMIZED and isinstance(holder, dict)):
        return False
    # `locals()` returns a new copy at each call.
    return len(holder) > 0 and holder.keys() == {*frame.f_locals}


def when_main_thread_ends(call: Callable[[], None]) -> None:
    """Like `atexit.register`, but while thread pools still work, which clients of S3 need."""
    import_module("concurrent.futures.thread")  # Its own function must come after this one.
    getattr(threading, "_register_atexit", atexit.register)(call)


@functools.lru_cache(256)
def _instructions(code: CodeType) -> list[dis.Instruction]:
    return list(dis.get_instructions(code))


def _coming(frame: FrameType) -> list[dis.Instruction]:
    """Returns the instruction that a frame runs now, and all after it."""
    every = _instructions(frame.f_code)
    # `f_lasti` may point into the cache behind its instruction.
    return every[sum(each.offset <= frame.f_lasti for each in every) - 1 :]


def divides_by_result(frame: FrameType) -> bool:
    """Returns whether a frame will divide by what its running call returns."""
    # Also in `total / max(1, len(loader))`.
    after = next((each for each in _coming(frame)[1:] if "CALL" not in each.opname), None)
    return after is not None and (after.argrepr in ("/", "/=") or "TRUE_DIVIDE" in after.opname)


def has_loop_ahead(frame: FrameType) -> bool:
    """Returns whether a frame has yet to come to a `for` loop."""
    return any(each.opname == "GET_ITER" for each in _coming(frame))


def loop_calls(frame: FrameType | None, name: str) -> bool:
    """Returns whether a `for` loop that now starts or fetches has a call of this name in its body.

    It looks at the loops of all calling frames, and into the global functions that a body names.
    """
    while frame is not None:
        # Ahead of a loop's first turn, a frame still evaluates the rest of `enumerate(...)`.
        for number, loop in enumerate(coming := _coming(frame)):
            if loop.opname == "FOR_ITER":
                body = [each for each in coming[number:] if each.offset < loop.argval]
                names = {each.argval for each in body if isinstance(each.argval, str)}
                codes = (getattr(frame.f_globals.get(each), "__code__", None) for each in names)
                if name in names.union(
                    *(code.co_names for code in codes if type(code) is CodeType)
                ):
                    return True
            if loop.opname.startswith(("FOR_ITER", "STORE", "POP", "RETURN", "JUMP", "YIELD")):
                break
        frame = frame.f_back
    return False
