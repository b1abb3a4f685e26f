"""Makes the calls that a bucket's coroutines ask for, and tries again while the store fails."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from threading import Thread, main_thread
from typing import Any, Protocol, TypeVar

from thinwire.base.backoff import doubling
from thinwire.base.store import Store, lasts
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    REMINDER_INTERVAL,
    Bind,
    Create,
    Names,
    Pause,
    Probe,
    Remove,
    Stopped,
    StoreCoroutine,
    StoreOp,
)
from thinwire.errors import ConfigError, TransportError
from thinwire.port.messages import Follow

R = TypeVar("R")
AT_ONCE = 8
"""Objects that are read or removed at the same time."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 30.0
"""Seconds before a call that failed is tried again."""
LONGEST_FOR_A_PORT = 2.0
"""A listener that returns must soon have its clients back: rounds go on without absent ones."""
RENEWAL = 5.0
"""Seconds for which a call that the store refuses is tried again, with renewed credentials."""
MISTAKES = (ConfigError, AttributeError, LookupError, NameError, ArithmeticError)
"""Errors that mean a mistake, not a store that is away."""
LAST_SECOND = 1.0
"""Seconds that a coroutine may still take once its machine was told to stop."""
GLANCE = 0.1
"""Seconds between two questions to the launcher."""
STOPPED = "this machine was told to stop while it waited for the run"


class Signals(Protocol):
    """What a driver asks the launcher of its machine."""

    def is_stopping(self) -> bool:
        """Returns whether the machine was told to stop."""

    def news(self) -> object:
        """Returns a value that changes when a pause should end."""


def followed(N: int) -> Follow:
    """Returns what a listener sends to each of N workers, so that a round waits only to write."""
    names = ("lives", "rounds", "lists", "state", "rest", "settings", "ends")
    # `Bucket` refuses a wrong N only after it has opened its store.
    return Follow(names, ("rounds", "lists"), ahead=3 * (N + 1) if isinstance(N, int) else 0)


class Driver:
    """Runs coroutines over a store.

    Args:
        store: where the objects are.
        patience: seconds for which a call that fails is tried again.

    Attributes:
        launcher: if set, a signal to stop ends every wait with `Stopped`.
        settled: whether the worker has joined. Until then a store that refuses is not asked again.
        failed: whether the last call has ended with an error.
        outages: how often the store has answered again after it had failed.
    """

    def __init__(self, store: Store, patience: float) -> None:
        self.store, self.patience = store, patience
        self.settled = self.failed = self._reached = self._keeps_all = False
        self.outages = 0
        self.launcher: Signals | None = None
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="thinwire-bucket")

    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        """Makes the calls to the store that a coroutine asks for, and returns its result.

        Raises:
            ConfigError: the store refuses a call, or cannot be reached at the first one.
            TransportError: it has failed for `patience` seconds.
        """
        last = math.inf

        def must_end() -> bool:
            nonlocal last
            if self.launcher is not None and self.launcher.is_stopping():
                last = min(last, time.monotonic() + LAST_SECOND)
            return time.monotonic() > last

        try:
            ask = next(coroutine)
            while True:
                try:
                    answer = self._answer_unless(must_end, ask)
                except Stopped as stopped:
                    ask = coroutine.throw(stopped)
                else:
                    ask = coroutine.send(answer)
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            coroutine.close()

    def _answer_unless(self, must_end: Callable[[], bool], ask: StoreOp) -> Any:
        """Returns the answer to a request; raises `Stopped` as soon as the wait for it must end."""
        if self.launcher is None or ask == Pause(0):
            return self._answer(ask)
        if must_end():
            raise Stopped(STOPPED)
        if isinstance(ask, Pause):
            end, news = time.monotonic() + ask.seconds, self.launcher.news()
            while (left := end - time.monotonic()) > 0 and not self._pause(min(left, GLANCE)):
                if must_end() or self.launcher.news() != news:
                    break
            return time.monotonic()
        answer: Future[Any] = Future()

        def call() -> None:
            try:
                answer.set_result(self._answer(ask))
            except BaseException as error:
                answer.set_exception(error)

        try:
            # No client can be interrupted amid a transfer, so the call is left behind in a thread.
            Thread(target=call, name="thinwire-store", daemon=True).start()
        except RuntimeError:  # Python is shutting down.
            call()
        while not wait([answer], GLANCE).done:
            if must_end():
                raise Stopped(STOPPED)
        return answer.result()

    def _pause(self, seconds: float) -> bool:
        """Waits; returns True sooner if the store tells of a new object."""
        changes = self.store.changes
        if changes is None:
            time.sleep(seconds)
        elif seconds and changes.wait(seconds):
            changes.clear()
            return True
        return False

    def _answer(self, ask: StoreOp) -> Any:
        store = self.store
        if isinstance(ask, Pause):
            self._pause(ask.seconds)
            return time.monotonic()
        if isinstance(ask, Bind):
            return store.bind(ask.run, ask.but)
        if isinstance(ask, Probe):
            return self._patiently(f"write {ask.name}", lambda: store.probe(ask.name))
        if isinstance(ask, Create):
            pieces = (ask.data,) if isinstance(ask.data, bytes) else ask.data
            return self._patiently(f"write {ask.name}", lambda: store.create_of(ask.name, pieces))
        if isinstance(ask, Names):
            return self._patiently(f"list {ask.folder}/", lambda: store.names(ask.folder))
        if isinstance(ask, Remove):
            return self._removed(ask.names)
        objects: dict[str, bytes | None] = {}
        self._patiently(f"read {', '.join(ask.names[:3])}", lambda: self._read(ask.names, objects))
        return [objects[name] for name in ask.names]

    def _read(self, names: tuple[str, ...], objects: dict[str, bytes | None]) -> None:
        """Adds to `objects` those of these names that are not in it yet.

        Only the caller tries again, so that no thread keeps a program from ending.
        """
        missing = [name for name in names if name not in objects]
        # A last round may run while the program exits, when thread pools take no more work.
        if len(missing) == 1 or not main_thread().is_alive():
            for name in missing:
                objects[name] = self.store.get(name)
            return
        reads = {name: self._threads.submit(self.store.get, name) for name in missing}
        wait(reads.values())
        for name, read in reads.items():
            if read.exception() is None:
                objects[name] = read.result()
        for read in reads.values():
            read.result()

    def _removed(self, names: tuple[str, ...]) -> bool:
        """Tries once to remove objects and then folders; training does not depend on it."""
        try:
            objects = [[name] for name in names if not name.endswith("/")]
            each = self._threads.map if main_thread().is_alive() else map
            list(each(self.store.remove, objects))
            self.store.remove([name for name in names if name.endswith("/")])
        except Exception as error:
            if self.store.restarts and isinstance(error, ConnectionError):
                return False  # The next call reports it, and the next clean-up removes them.
            if not self._keeps_all:
                log_warning(
                    "cannot-write",
                    "%s: old objects such as %s cannot be removed (%s). Training continues, and "
                    "the bucket grows: allow workers to delete, or let old objects expire",
                    self.store, names[0], self.store.explain(error),
                )  # fmt: skip
            self._keeps_all = True
            return False
        return True

    def _patiently(self, what: str, call: Callable[[], R]) -> R:
        """Calls the store until it answers, refuses, or the patience has ended."""
        began, warned, refused = time.monotonic(), None, None
        longest = LONGEST_FOR_A_PORT if self.store.restarts else LONGEST_PAUSE
        pauses, self.failed = doubling(FIRST_PAUSE, longest), True
        while True:
            try:
                result = call()
                break
            except MISTAKES:
                raise
            except Exception as error:
                # The error itself is not passed on: its text may hold a password.
                why, now, lasting = self.store.explain(error), time.monotonic(), lasts(error)
            if self.launcher is not None and self.launcher.is_stopping():
                raise Stopped(STOPPED)
            refused = (now if refused is None else refused) if lasting else None
            if not (self._reached or self.store.restarts) or (
                refused is not None and now - refused >= RENEWAL * self.settled
            ):
                raise ConfigError(
                    f"{self.store} cannot be used: {why} (when asked to {what}). Check that it "
                    "exists, and that this worker's credentials are valid and may read, write and "
                    "list there; `thinwire doctor` with its URL tries each"
                )
            if now - began >= self.patience:
                raise TransportError(
                    f"{self.store} has failed for {now - began:.0f} s to {what}: {why}. Start this "
                    "worker again when the store is back, or give Bucket more patience="
                )
            if warned is None or now - warned > REMINDER_INTERVAL:
                warned = now
                log_warning(
                    "unreachable", "%s: does not answer (%s); trying again", self.store, why
                )
            time.sleep(min(next(pauses), self.patience))
            self.store.renew()
        self._reached, self.failed = True, False
        if warned is not None:
            self.outages += 1
            log_warning("unreachable", "%s: answers again", self.store)
        return result
