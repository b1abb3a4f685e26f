"""The script's side of the channel, which keeps file access out of the training steps.

One thread reads what the launcher writes, and writes the script's status. It polls quickly while
machines join or leave, or the script waits. During steady training each side sees the other's
changes up to `STEADY_POLL_SECONDS` late. `has` and `was_signalled` always check the folder itself.
"""

from __future__ import annotations

import atexit
import os
from collections import deque
from pathlib import Path
from threading import Event, RLock
from typing import NamedTuple

from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import ClusterView, FolderChannel, Status

POLL_SECONDS = 0.05
STEADY_POLL_SECONDS = 0.5
SETTLING_SECONDS = 3.0
"""After a change of the view or of a flag, polling stays fast for this many seconds."""


class _Snapshot(NamedTuple):
    """The folder's contents at the last poll."""

    view: ClusterView
    is_stopping: bool
    is_notified: bool
    traffic: tuple[int, int]


class PolledChannel(FolderChannel):
    """A `FolderChannel` that a background thread polls.

    Before `start` is called, and in a forked child, it accesses the folder directly.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._polling_process: int | None = None  # A process ID; None before `start`, 0 if closed.
        self._lock = RLock()  # A signal's handler sets flags, too.
        self._is_closed = Event()
        self._unwritten: deque[Status] = deque(maxlen=1)
        self._waits_since = 0.0
        self._snapshot = _Snapshot(ClusterView({}), False, False, (0, 0))

    def start(self) -> None:
        """Starts the polling thread, unless it has already been started."""
        if self._polling_process is not None:
            return
        self._poll()
        self._polling_process = os.getpid()
        atexit.register(self.close)
        REAL.start_thread(self._run, "thinwire-channel")

    def close(self) -> None:
        """Writes the last status, and ends the thread."""
        if self._is_polling:
            atexit.unregister(self.close)
            with self._lock:
                self._poll()
                self._polling_process = 0
                self._is_closed.set()
        super().close()

    def mark(self, flag: str, text: str = "") -> None:
        super().mark(flag, text)
        self._refresh()

    def unmark(self, flag: str) -> None:
        super().unmark(flag)
        self._refresh()

    def view(self) -> ClusterView:
        return self._snapshot.view if self._is_polling else super().view()

    def is_stopping(self) -> bool:
        return self._snapshot.is_stopping if self._is_polling else super().is_stopping()

    def is_notified(self) -> bool:
        return self._snapshot.is_notified if self._is_polling else super().is_notified()

    def traffic(self) -> tuple[int, int]:
        return self._snapshot.traffic if self._is_polling else super().traffic()

    def report(self, status: Status) -> None:
        if not self._is_polling:
            super().report(status)
            return
        with self._lock:
            self._unwritten.clear()
            self._waits_since = status.waits_since
            super().report(status)

    def report_soon(self, status: Status) -> None:
        if self._is_polling:
            self._unwritten.append(status)  # The thread writes the values as of its next poll.
        else:
            super().report(status)

    @property
    def _is_polling(self) -> bool:
        return self._polling_process == os.getpid()

    def _run(self) -> None:
        changed_at = REAL.monotonic()
        interval = POLL_SECONDS
        while not REAL.wait(self._is_closed, interval):
            before = self._snapshot._replace(traffic=(0, 0))  # Traffic does not count as a change.
            self._refresh()
            now = REAL.monotonic()
            if self._snapshot._replace(traffic=(0, 0)) != before:
                changed_at = now
            # `_waits_since` is 0 unless the script waits for other machines.
            is_waiting = self._waits_since > 0 and now - POLL_SECONDS > self._waits_since
            is_steady = now - changed_at > SETTLING_SECONDS and not is_waiting
            interval = STEADY_POLL_SECONDS if is_steady else POLL_SECONDS

    def _refresh(self) -> None:
        with self._lock:
            if self._is_polling:
                self._poll()

    def _poll(self) -> None:
        with self._lock:
            if self._unwritten:
                status = Status(**vars(self._unwritten.pop()))
                self._waits_since = status.waits_since
                super().report(status)
            self._snapshot = _Snapshot(
                super().view(), super().is_stopping(), super().is_notified(), super().traffic()
            )
