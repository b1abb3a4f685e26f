"""Executes the store calls that a protocol's coroutines yield, and retries the calls that fail.

A coroutine yields a request from calls.py, such as `Get`, and `Driver.drive` sends the answer back.
The store is a folder, an object store, or a *listener*: a machine that serves its folder on a port.
The *launcher* is this machine's `thinwire run` process, which may tell the machine to stop.
"""

from __future__ import annotations

import errno
import math
import sys
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from threading import Event, main_thread
from typing import Any, Protocol

from thinwire.base.backoff import doubling
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.store import Store, lasts
from thinwire.base.system import REAL, System
from thinwire.base.wait_log import LONG_WAIT, MAX_LINE_INTERVAL
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import (
    REMINDER_INTERVAL,
    Bind,
    Create,
    FreeBytes,
    Names,
    Offline,
    Pause,
    Probe,
    Remove,
    Stopped,
    StoreCoroutine,
    StoreOp,
)
from thinwire.errors import ConfigError, TransportError
from thinwire.transport.listener.messages import Follow

PARALLEL_CALLS = 8
"""The maximum number of objects that are read or removed at the same time."""
MIN_BACKOFF = 0.5
MAX_BACKOFF = 30.0
"""The range of seconds before a failed call is retried."""
MAX_BACKOFF_OF_PORT = 2.0
"""The maximum backoff for a listener's store, in seconds. Clients must reconnect soon after a
listener returns, since rounds continue without absent machines."""
RENEWAL_TIMEOUT = 5.0
"""Seconds for which a call that the store refuses is retried with renewed credentials."""
NOT_RETRIED = (ConfigError, AttributeError, LookupError, NameError, ArithmeticError)
"""Errors that indicate a mistake rather than an outage."""
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
STOP_GRACE = 1.0
"""Seconds that a coroutine may still take once its machine was told to stop."""
MAX_SILENCE = 30.0
"""The maximum seconds for which a store is assumed to have been down when a call first fails."""
SLOW_CALL = 1.0
"""The seconds from which a store call may be logged as the reason for a long wait."""
MAY_BE_LARGE = ("rounds/", "pieces/", "frozen/", "state/", "rest/", "ends/", "states/")
"""The folders whose objects may be large enough to count as a transfer; see layout.py."""
STOPPED = "this machine was told to stop while it waited for the run"


class Signals(Protocol):
    """The queries that a driver makes to its machine's launcher."""

    def is_stopping(self) -> bool:
        """Returns whether the machine was told to stop."""

    def view(self) -> object:
        """Returns a value that changes when a pause should end."""


def followed(N: int) -> Follow:
    """Returns the folders that a listener pushes to each of N workers that take local steps.

    Reads of those folders need no round trip, so a round waits only for its writes.
    """
    names = ("lives", "rounds", "lists", "state", "rest", "settings", "ends", "wants", "links")
    # `Bucket` refuses a wrong N only after it has opened its store.
    ahead = 3 * (N + 1) if isinstance(N, int) else 0  # Three rounds of N updates and a manifest.
    return Follow(names, ("rounds", "lists", "links"), ahead)


def followed_steps(N: int) -> Follow:
    """Returns the folders that a listener pushes to each of N workers with synchronous steps."""
    return Follow(("steps",), ("steps",), 3 * (N + 1))


class _StopDeadline:
    """The time at which one coroutine must end, once its machine was told to stop.

    Attributes:
        start_time: the time of the coroutine's first wait.
        log_after: the seconds after `start_time` from which a slow store call is logged.
    """

    def __init__(self, launcher: Signals, system: System, grace: Callable[[], float]) -> None:
        self._launcher = launcher
        self._system = system
        self._grace = grace
        self._stopping_since = math.inf
        self.start_time = math.inf
        self.log_after = LONG_WAIT

    def seconds_left(self) -> float:
        """Returns the seconds until the deadline; infinity until the machine is told to stop."""
        now = self._system.monotonic()
        self.start_time = min(self.start_time, now)
        if self._launcher.is_stopping():
            self._stopping_since = min(self._stopping_since, now)
        return self._stopping_since + self._grace() - now

    def wait(self, event: Event | None, timeout: float, unless: Callable[[], bool]) -> bool:
        """Like `System.wait`, but ends at the deadline."""
        end = self._system.monotonic() + timeout
        if self.seconds_left() == math.inf:
            if self._system.wait(event, timeout, lambda: unless() or self._launcher.is_stopping()):
                return True
            if unless():
                return False
        timeout = min(self.seconds_left(), end - self._system.monotonic())
        return self._system.wait(event, max(0.0, timeout), unless)


class Driver:
    """Runs coroutines over a store.

    Args:
        store: the store that holds the objects.
        timeout: the seconds for which a failing call is retried.
        launcher: if given, a signal to stop ends every wait with `Stopped`.
        system: provides the clock and the threads.

    Attributes:
        has_joined: whether the worker has joined. Until then a refused call is not retried.
        offline_after: the seconds of failures after which a call ends with `Offline`.
        is_offline: whether every call raises `Offline` immediately.
        stop_grace: the seconds that a coroutine may still take once its machine was told to stop.
        logs_slow_calls: whether to log a coroutine that has waited long, during a slow call.
        failed: whether the last call has ended with an error.
        outages: the number of times that the store has answered again after failing.
        on_transfer: called with True when a call that may move many bytes begins, and with False
            when that call ends or fails.
    """

    def __init__(
        self, store: Store, timeout: float, launcher: Signals | None = None, system: System = REAL
    ) -> None:
        self.store = store
        self.timeout = timeout
        self.system = system
        self.has_joined = False
        self.offline_after = math.inf
        self.is_offline = False
        self.stop_grace = STOP_GRACE
        self.logs_slow_calls = False
        self.failed = False
        self.outages = 0
        self.on_transfer: Callable[[bool], None] = lambda is_moving: None
        self._launcher = launcher
        self._has_reached_store = launcher is not None  # A launcher reaches the store first.
        self._warned_of_removal = False
        # Shared by all calls, since calls from several threads run into the same outage.
        self._warned_of_outage_at: float | None = None
        self._pool = system.thread_pool(PARALLEL_CALLS, "thinwire-bucket")

    def mark_joined(self, offline_after: float) -> None:
        """Sets `has_joined`, so that refused calls are retried, and sets `offline_after`."""
        self.has_joined = True
        self.offline_after = offline_after

    def drive[R](self, coroutine: StoreCoroutine[R]) -> R:
        """Makes the store calls that a coroutine yields, and returns its result.

        Raises:
            ConfigError: the store refuses a call, or cannot be reached on the first call.
            TransportError: the store has failed for `timeout` seconds.
        """
        if sys.is_finalizing():  # A call from a finalizer would wait for threads that are gone.
            coroutine.close()
            raise Stopped("Python is shutting down")
        answer_to: Callable[[StoreOp], Any] = self._answer
        if self._launcher is not None:
            deadline = _StopDeadline(self._launcher, self.system, lambda: self.stop_grace)
            answer_to = partial(self._answer_unless_stopped, self._launcher, deadline)
        try:
            request = next(coroutine)
            while True:
                try:
                    answer = answer_to(request)
                except Stopped as stopped:
                    request = coroutine.throw(stopped)
                else:
                    request = coroutine.send(answer)
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            coroutine.close()

    def close(self) -> None:
        """Shuts down the driver's threads, and closes the store's connections."""
        self.store.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _answer_unless_stopped(
        self, launcher: Signals, deadline: _StopDeadline, request: StoreOp
    ) -> Any:
        """Returns the answer to a request; raises `Stopped` once the deadline has passed."""
        if isinstance(request, Pause) and not request.seconds:  # This only reads the clock.
            return self.system.monotonic()
        if deadline.seconds_left() <= 0:
            raise Stopped(STOPPED)
        if isinstance(request, Pause):
            view = launcher.view()
            changes = self.store.changes
            if deadline.wait(changes, request.seconds, lambda: launcher.view() != view):
                assert changes is not None
                changes.clear()
            return self.system.monotonic()
        # Half of all calls list a folder that a listener pushes, which is cheaper without a thread.
        if isinstance(request, Names) and not (self.is_offline or self.failed):
            names = self.store.names_at_hand(request.folder)
            if names is not None:
                return names
        answer: Future[Any] = Future()
        done = Event()

        def call() -> None:
            try:
                answer.set_result(self._answer(request))
            except BaseException as error:
                answer.set_exception(error)
            done.set()

        try:
            # No client can be interrupted mid-transfer, so use a thread that can be abandoned.
            self.system.start_thread(call, "thinwire-store")
        except RuntimeError:  # Python is shutting down.
            call()
        while not deadline.wait(done, self._seconds_to_log(deadline), lambda: False):
            if deadline.seconds_left() <= 0:
                raise Stopped(STOPPED)
            self._log_slow_call(deadline)
        return answer.result()

    def _seconds_to_log(self, deadline: _StopDeadline) -> float:
        if not self.logs_slow_calls:
            return math.inf
        return max(SLOW_CALL, deadline.start_time + deadline.log_after - self.system.monotonic())

    def _log_slow_call(self, deadline: _StopDeadline) -> None:
        waited = self.system.monotonic() - deadline.start_time
        deadline.log_after = waited + min(waited, MAX_LINE_INTERVAL)
        if self.logs_slow_calls and not self._warned_of_outage_at:
            LOG.info("waiting for %s to complete a request (%.0f s so far)", self.store, waited)

    def _answer(self, request: StoreOp) -> Any:
        """Executes one request, and returns the value to send back into the coroutine.

        Calls that read, write or list objects are retried; a removal is tried only once.

        Raises:
            Offline: the driver is offline, or the store has failed for `offline_after` seconds.
        """
        store = self.store
        if isinstance(request, Pause):
            self._pause(request.seconds)
            return self.system.monotonic()
        if self.is_offline:
            raise Offline(f"this machine trains without {store}")
        if isinstance(request, Bind):
            return store.bind(request.run, request.but)
        if isinstance(request, Probe):
            return self._retried(f"write {request.name}", partial(store.probe, request.name))
        if isinstance(request, Create):
            create = partial(self._create, request)
            return self._retried(
                f"write {request.name}", partial(self._call_as_transfer, request.name, create)
            )
        if isinstance(request, Names):
            return self._retried(f"list {request.folder}/", partial(store.names, request.folder))
        if isinstance(request, FreeBytes):
            return self._retried("report its free space", store.free_bytes)
        if isinstance(request, Remove):
            return self._remove(request.names)
        # The request is a `Get`. A retry keeps the objects that were already read.
        objects: dict[str, bytes | None] = {}
        read = partial(self._read, request.names, objects)
        self._retried(
            f"read {', '.join(request.names[:3])}",
            partial(self._call_as_transfer, request.names[-1] if request.names else "", read),
        )
        return [objects[name] for name in request.names]

    def _create(self, request: Create) -> bool:
        pieces = (request.data,) if isinstance(request.data, bytes) else request.data
        try:
            return self.store.create_of(request.name, pieces)
        except OSError as error:
            if request.waits_for_room or error.errno not in DISK_FULL_ERRNOS:
                raise
            return False

    def _call_as_transfer[R](self, name: str, call: Callable[[], R]) -> R:
        if not name.startswith(MAY_BE_LARGE):
            return call()
        self.on_transfer(True)
        try:
            return call()
        finally:
            self.on_transfer(False)

    def _pause(self, seconds: float) -> None:
        """Waits for `seconds`, or until the store reports a new object."""
        changes = self.store.changes
        if seconds and self.system.wait(changes, seconds):
            assert changes is not None
            changes.clear()

    def _read(self, names: tuple[str, ...], objects: dict[str, bytes | None]) -> None:
        """Reads the named objects that are not yet in `objects`, and adds them to it.

        Only the caller retries, so that no thread of the pool keeps a program from ending.
        """
        missing = [name for name in names if name not in objects]
        # A last round may run while the program exits, when thread pools take no more work.
        if len(missing) == 1 or not main_thread().is_alive():
            for name in missing:
                objects[name] = self.store.get(name)
            return
        reads = {name: self._pool.submit(self.store.get, name) for name in missing}
        wait(reads.values())
        for name, read in reads.items():
            if read.exception() is None:
                objects[name] = read.result()
        for read in reads.values():
            read.result()  # Raises the first error, now that the successful reads are kept.

    def _remove(self, names: tuple[str, ...]) -> bool:
        """Tries once to remove objects and then folders; training does not depend on it."""
        try:
            objects = [[name] for name in names if not name.endswith("/")]
            map_function = self._pool.map if main_thread().is_alive() else map
            list(map_function(self.store.remove, objects))
            self.store.remove([name for name in names if name.endswith("/")])
        except Exception as error:
            if self.store.restarts and isinstance(error, ConnectionError):
                return False  # The next call reports the outage; the next clean-up removes them.
            if not self._warned_of_removal:
                log_warning(
                    "cannot-write",
                    "%s: old objects such as %s cannot be removed (%s). Training continues, and "
                    "the bucket grows: allow workers to delete, or let old objects expire",
                    self.store, names[0], self.store.explain(error),
                )  # fmt: skip
            self._warned_of_removal = True
            return False
        return True

    def _retried[R](self, action: str, call: Callable[[], R]) -> R:
        """Calls the store until it answers, refuses, or has failed for `timeout` seconds.

        A *refusal* is an error that waiting does not cure, such as a denied permission. `action`
        describes the call in error messages.
        """
        start_time = self.system.monotonic()
        down_since = math.inf
        has_retried = False
        refused_since: float | None = None
        backoff = doubling(MIN_BACKOFF, MAX_BACKOFF_OF_PORT if self.store.restarts else MAX_BACKOFF)
        self.failed = True
        while True:
            try:
                result = call()
                break
            except NOT_RETRIED:
                raise
            except Exception as error:
                # The error itself is not passed on: its text may hold a password.
                reason = self.store.explain(error)
                is_refusal = lasts(error)
            now = self.system.monotonic()
            if self._launcher is not None and self._launcher.is_stopping():
                raise Stopped(STOPPED)
            if not is_refusal:
                refused_since = None
            elif refused_since is None:
                refused_since = now
            if self._is_unusable(refused_since, now):
                raise ConfigError(
                    f"{self.store} cannot be used: {reason} (when asked to {action}). Check that "
                    "it exists, and that this worker's credentials are valid and may read, write "
                    "and list there. `thinwire doctor` with the store's URL tests each permission"
                )
            # A long upload may have run for most of the call's time.
            down_since = min(down_since, max(start_time, now - MAX_SILENCE))
            if now - down_since >= self.offline_after:
                raise Offline(f"{self.store} has not answered for {now - down_since:.0f} s")
            if now - start_time >= self.timeout:
                is_join_mode = self._launcher is not None or "join" in command_options()
                patience_hint = "" if is_join_mode else ", or pass a larger patience= to Bucket"
                raise TransportError(
                    f"{self.store} has failed for {now - start_time:.0f} s to {action}: {reason}. "
                    f"Start this worker again when the store is back{patience_hint}"
                )
            has_retried = True
            warned_at = self._warned_of_outage_at
            if warned_at is None or now - warned_at > REMINDER_INTERVAL:
                self._warned_of_outage_at = now
                log_warning(
                    "unreachable", "%s: does not answer (%s); trying again", self.store, reason
                )
            self.system.sleep(min(next(backoff), self.timeout))
            self.store.renew()
        self._has_reached_store = True
        self.failed = False
        if has_retried:
            self.outages += 1
        if has_retried and self._warned_of_outage_at is not None:
            self._warned_of_outage_at = None
            log_warning("unreachable", "%s: answers again", self.store)
        return result

    def _is_unusable(self, refused_since: float | None, now: float) -> bool:
        """Returns whether a failed call indicates a wrong location or wrong credentials."""
        # Only a store that `restarts`, as a listener does, may be down at the very first call.
        if not (self._has_reached_store or self.store.restarts):
            return True
        if refused_since is None:
            return False
        # Credentials that have worked before may only have expired.
        return not self.has_joined or now - refused_since >= RENEWAL_TIMEOUT
