"""Communication that runs beside local steps, one piece after another.

A coroutine that starts such a piece yields a `Begin` and continues; after an `Await` the result is
there. The caller that runs the coroutine decides how: in a thread (`WorkThread`) or in virtual
time. If one process runs all ranks in lock-step, `inline` runs the piece at once. The messages are
the same, and so are the bits.
"""

from __future__ import annotations

import atexit
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from thinwire.base import host
from thinwire.base.streams import Context
from thinwire.base.system import REAL, System, Thread
from thinwire.transport.ranks.base import CommCoroutine, CommOp

LAST_WORDS = 60.0
"""Seconds that a program which ends without an error waits for the round in flight."""
GLANCE = 0.1


@dataclass(eq=False)
class Work[R]:
    """Communication that was started, named like the `Work` of `torch.distributed`.

    Args:
        coroutine: the messages to send and receive.

    Attributes:
        error: the error that ended the work, if it failed.
    """

    coroutine: CommCoroutine[R]
    error: BaseException | None = None
    _result: list[R] = field(default_factory=list)
    _over: threading.Event = field(default_factory=threading.Event)

    @staticmethod
    def ended(result: R) -> Work[R]:
        """Returns a piece of work that has already ended with this result."""
        work = Work[R](_nothing())
        work.end(result)
        return work

    def is_completed(self) -> bool:
        """Returns whether the work has ended, with or without an error."""
        return self._over.is_set()

    def run(self, drive: Callable[[CommCoroutine[R]], R]) -> None:
        """Runs the work's coroutine to its end with `drive`; an error is kept for `wait`."""
        try:
            self.end(drive(self.coroutine))
        except BaseException as error:
            self.fail(error)

    def inline(self) -> CommCoroutine[None]:
        """Like `run`, but inside another coroutine."""
        try:
            self.end((yield from self.coroutine))
        except Exception as error:
            self.fail(error)

    def end(self, result: R) -> None:
        """Stores the result and marks the work as ended."""
        self._result.append(result)
        self._over.set()

    def fail(self, error: BaseException) -> None:
        """Stores the error and marks the work as ended."""
        self.error = error
        self._over.set()

    def join(self, system: System = REAL) -> None:
        """Waits until the work has ended."""
        system.wait(self._over)

    def wait(self) -> R:
        """Waits until the work has ended; returns its result or raises its error."""
        self.join()
        if self.error is not None:
            raise self.error
        return self._result[0]


def _nothing() -> CommCoroutine[Any]:
    yield from ()


@dataclass(frozen=True)
class Begin:
    """A request to run work beside the next local steps, after all work that began earlier.

    Args:
        work: the work to run.
        stream: gives the work its own stream on the device; None to use the local steps' streams.
    """

    work: Work[Any]
    stream: Context | None = None


@dataclass(frozen=True)
class Await:
    """A request to wait until this work has ended."""

    work: Work[Any]


WorkOp = CommOp | Begin | Await
"""The requests that a coroutine may yield if it starts work beside the local steps."""
type WorkCoroutine[R] = Generator[WorkOp, Any, R]


def inline[R](coroutine: WorkCoroutine[R]) -> CommCoroutine[R]:
    """Runs each piece of work where it begins, for callers that cannot run any beside."""
    answer: Any = None
    try:
        while True:
            op = coroutine.send(answer)
            answer = None
            if isinstance(op, Begin):
                yield from op.work.inline()
            elif not isinstance(op, Await):
                answer = yield op
    except StopIteration as stop:
        result: R = stop.value
        return result
    finally:
        coroutine.close()


class WorkThread:
    """Runs communication in a separate thread, in the order in which it began.

    The thread ends after its last piece. A program that ends normally waits for it, since other
    ranks need this one's messages; one that ends by an error, or by Ctrl-C, aborts it.

    Args:
        drive: runs a coroutine over a transport, and returns its result.
        abort: ends the waits of the thread.
        system: provides the clock, and starts the thread.

    Attributes:
        waited: seconds that local steps have waited for the thread.
    """

    def __init__(
        self,
        drive: Callable[[CommCoroutine[Any]], Any],
        abort: Callable[[], None],
        system: System = REAL,
    ) -> None:
        self._drive = drive
        self._abort = abort
        self._system = system
        self.waited = 0.0
        self._lock = threading.Lock()
        self._left: deque[tuple[Work[Any], Context]] = deque()
        self._thread: Thread | None = None

    def beside[R](self, coroutine: WorkCoroutine[R]) -> CommCoroutine[R]:
        """Runs a coroutine here, and the work that it begins in the thread."""
        answer: Any = None
        try:
            while True:
                op = coroutine.send(answer)
                answer = None
                if isinstance(op, Begin):
                    self._begin(op.work, op.stream or host.streams())
                elif isinstance(op, Await):
                    began = self._system.monotonic()
                    op.work.join(self._system)
                    self.waited += self._system.monotonic() - began
                else:
                    # All ranks keep the same order, so work that has begun comes first.
                    self.finish()
                    answer = yield op
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            coroutine.close()

    def finish(self) -> None:
        """Waits until all work that has begun has ended; results and errors are kept."""
        with self._lock:
            left = list(self._left)
        for work, _ in left:
            work.join(self._system)

    def end(self) -> None:
        """Ends the thread when the program ends."""
        thread = self._thread
        if thread is None:
            return
        if not hasattr(sys, "last_value"):
            thread.join(LAST_WORDS)
        # If a thread still waits in the backend when the process exits, a signal kills the process.
        while thread.is_alive():
            self._abort()
            thread.join(GLANCE)

    def _begin(self, work: Work[Any], streams: Context) -> None:
        with self._lock:
            self._left.append((work, streams))
            if self._thread is None:
                # A daemon, since the interpreter waits for all other threads before `end` runs.
                self._thread = self._system.start_thread(self._run, "thinwire-rounds")
                atexit.register(self.end)

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._left:
                    self._thread = None
                    atexit.unregister(self.end)
                    return
                work, streams = self._left[0]
            work.run(partial(self._drive_on, streams))
            with self._lock:
                self._left.popleft()

    def _drive_on(self, streams: Context, coroutine: CommCoroutine[Any]) -> Any:
        # The work counts as ended only after this block, whose end may wait for the device.
        with streams():
            return self._drive(coroutine)
