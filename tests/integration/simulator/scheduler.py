"""Threads that take turns in virtual time. Each is a greenlet, so a run is deterministic."""

from __future__ import annotations

import heapq
import math
import random
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from itertools import count

from greenlet import greenlet

from thinwire.base.system import System


class Killed(BaseException):
    """Unwinds a thread whose process has died. No call of such a thread has any effect."""


class Scheduler:
    """The virtual clock, and all that is due at some time."""

    def __init__(self) -> None:
        self.now = 0.0
        self.current: Thread | None = None
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._is_running = False

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def stop(self) -> None:
        """Ends `run` after the present event."""
        self._is_running = False

    def run(self, until: float) -> None:
        events = self._events
        self._is_running = True
        while self._is_running and events and events[0][0] <= until:
            self.now, _, action = heapq.heappop(events)
            action()


class Node:
    """The threads of one machine, which share its clocks and are suspended together."""

    def __init__(self, scheduler: Scheduler, name: str, clock_offset: float = 0.0) -> None:
        self.scheduler = scheduler
        self.name = name
        self.clock_offset = clock_offset
        self.paused_at = 0.0
        self.paused_until = 0.0
        self.waiting: dict[Thread, Callable[[], bool]] = {}

    @property
    def is_paused(self) -> bool:
        return self.scheduler.now < self.paused_until

    def notify(self) -> None:
        """Wakes the threads whose conditions have come true."""
        for thread in [thread for thread, holds in self.waiting.items() if holds()]:
            thread.wake_after(0.0)


class Thread:
    """One thread of a process."""

    def __init__(self, process: Process, target: Callable[[], None]) -> None:
        self.process = process
        self._node = process.node
        self._scheduler = process.node.scheduler
        self._target = target
        self._greenlet = greenlet(self._run)
        self._turn = 0  # Wake-ups of earlier turns are stale.
        self._interrupt: BaseException | None = None
        self._has_ended = False
        process.threads[self] = None
        self.wake_after(0.0)

    def _run(self) -> None:
        try:
            if self.process.is_alive:
                self._target()
        except Killed:
            pass
        finally:
            self._has_ended = True
            del self.process.threads[self]

    def is_alive(self) -> bool:
        return not self._has_ended

    def join(self, timeout: float | None = None) -> None:
        self.process.wait_until(lambda: self._has_ended, math.inf if timeout is None else timeout)

    def interrupt(self, error: BaseException) -> None:
        """Raises an error in this thread, as a signal's handler does."""
        self._interrupt = error
        self.wake_after(0.0)

    def wake_after(self, seconds: float) -> None:
        self._node.waiting.pop(self, None)
        self._turn += 1
        turn = self._turn
        self._scheduler.after(seconds, lambda: self._resume(turn))

    def _resume(self, turn: int) -> None:
        if turn != self._turn or self._has_ended:
            return
        if self._node.is_paused and self.process.is_alive:
            self.wake_after(self._node.paused_until - self._scheduler.now)
            return
        self._node.waiting.pop(self, None)
        self._scheduler.current = self
        self._greenlet.parent = greenlet.getcurrent()
        self._greenlet.switch()
        self._scheduler.current = None
        self._node.notify()

    def block(self, timeout: float, condition: Callable[[], bool] | None) -> None:
        """Lets other threads run, until the condition holds or the time is up."""
        self.process.check_alive()
        if timeout < math.inf:
            self.wake_after(timeout)
        else:
            self._turn += 1
        if condition is not None:
            self._node.waiting[self] = condition
        self._greenlet.parent.switch()
        self.process.check_alive()
        if self._interrupt is not None:
            error, self._interrupt = self._interrupt, None
            raise error


class Process(System):
    """A process on a node, and the `System` that the product's code gets in it."""

    def __init__(self, node: Node, name: str, seed: int) -> None:
        self.node = node
        self.name = name
        self.is_alive = True
        self.threads: dict[Thread, None] = {}
        self.on_exit: list[Callable[[], None]] = []
        self._scheduler = node.scheduler
        self._random = random.Random(seed)

    def kill(self) -> None:
        """Ends all its threads. If the caller is one of them, it must `check_alive` next."""
        if not self.is_alive:
            return
        self.is_alive = False
        for thread in self.threads:
            thread.wake_after(0.0)
        for call in self.on_exit:
            call()
        self.node.notify()

    def check_alive(self) -> None:
        if not self.is_alive:
            raise Killed

    def wait_until(self, condition: Callable[[], bool], timeout: float = math.inf) -> None:
        if timeout > 0 and not condition():
            self._scheduler.current.block(timeout, condition)

    # What the product asks for.

    def monotonic(self) -> float:
        return self._scheduler.now + self.node.clock_offset

    def time(self) -> float:
        return 1.8e9 + self._scheduler.now

    def sleep(self, seconds: float) -> None:
        self._scheduler.current.block(seconds, None)

    def wait(
        self,
        event: threading.Event | None,
        timeout: float = math.inf,
        unless: Callable[[], bool] | None = None,
    ) -> bool:
        is_set = bool if event is None else event.is_set
        self.wait_until(is_set if unless is None else lambda: is_set() or unless(), timeout)
        return is_set()

    def start_thread(self, target: Callable[[], None], name: str) -> Thread:
        self.check_alive()
        return Thread(self, target)

    def thread_pool(self, size: int, name: str) -> Executor:
        return _InOrder()

    def random_bytes(self, count: int) -> bytes:
        return self._random.randbytes(count)


class _InOrder(Executor):
    """Makes the calls of a pool one after another; they would share one link anyway."""

    def submit(self, call, /, *args, **named) -> Future:
        future = Future()
        try:
            future.set_result(call(*args, **named))
        except Exception as error:
            future.set_exception(error)
        return future
